//! A table of bounded size that finds the heaviest of any number of keys: a weighted form of the Misra-Gries summary.
//!
//! The caller adds *weights*, such as bytes, to keys, and each key's *row* holds their sum. When the table is full, the lighter half of the
//! rows is evicted. The key of a new row may have been evicted before, so the row starts with the highest weight that was evicted so far. A
//! heavy key therefore ends up with a row even if its weight is added last, or in many small parts.
//!
//! # Invariants
//! - A key without a row has a total weight of at most [`HeavyHitters::evicted_weight`].
//! - That weight is at most the sum of all weights, divided by half of the capacity.
//!
//! # Caveats
//! Besides its weight, a row has a *value*, in which the caller keeps its own sums. The value covers only the time since the row was
//! inserted. For exact values, call [`HeavyHitters::recount`] and add the same input again.

#![allow(clippy::disallowed_types, reason = "the order decides only between rows of equal weight")]

use std::borrow::Borrow;
use std::collections::HashMap;
use std::hash::Hash;

use crate::runtime::throttle::{sort_yielding, yield_if_throttled};

pub(crate) struct HeavyHitters<K, V> {
    /// For each key, an upper bound of its weight, and its value.
    rows: HashMap<K, (u64, V)>,
    capacity: usize,
    evicted_weight: u64,
    is_recounting: bool,
}

impl<K: Ord + Hash, V: Default> HeavyHitters<K, V> {
    pub fn new(capacity: usize) -> Self {
        HeavyHitters { rows: HashMap::new(), capacity: capacity.max(2), evicted_weight: 0, is_recounting: false }
    }

    /// Adds to the weight of a key, and updates its value.
    pub fn add<Q>(&mut self, key: &Q, weight: u64, update: impl FnOnce(&mut V))
    where
        K: Borrow<Q>,
        Q: Eq + Hash + ToOwned<Owned = K> + ?Sized,
    {
        if let Some((sum, value)) = self.rows.get_mut(key) {
            *sum += weight;
            update(value);
        } else if !self.is_recounting {
            if self.rows.len() >= self.capacity {
                self.evict();
            }
            let mut value = V::default();
            update(&mut value);
            self.rows.insert(key.to_owned(), (self.evicted_weight + weight, value));
        }
    }

    fn evict(&mut self) {
        let mut weights: Vec<u64> = self.rows.values().map(|(weight, _)| *weight).collect();
        let (_, &mut median, heavier) = weights.select_nth_unstable(self.capacity / 2 - 1);

        // Of the rows with exactly the median weight, keep as many as belong to the heavier half.
        let mut ties = heavier.iter().filter(|weight| **weight == median);
        self.rows.retain(|_, (weight, _)| {
            yield_if_throttled();
            *weight > median || (*weight == median && ties.next().is_some())
        });
        self.evicted_weight = median;
    }

    /// The highest weight that a key without a row may have; 0 if no row was evicted.
    pub fn evicted_weight(&self) -> u64 {
        self.evicted_weight
    }

    /// Resets the weight and the value of each row, and ignores keys without a row from now on.
    pub fn recount(&mut self) {
        self.is_recounting = true;
        self.rows.values_mut().for_each(|row| *row = Default::default());
    }

    /// The rows, in the order of their keys.
    pub fn rows(&self) -> impl Iterator<Item = (&K, &V)> {
        let mut rows: Vec<_> = self.rows.iter().map(|(key, (_, value))| (key, value)).collect();
        sort_yielding(&mut rows, |one, other| one.0.cmp(other.0));
        rows.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_heavy_key_is_found_among_a_million() {
        const CAPACITY: usize = 64;
        const KEYS: u64 = 1_000_000;
        let feed = |table: &mut HeavyHitters<u64, u64>| {
            for number in 0..KEYS {
                let key = if number >= KEYS / 2 && number.is_multiple_of(10) { u64::MAX } else { number };
                table.add(&key, 1, |count| *count += 1);
                assert!(table.rows.len() <= CAPACITY);
            }
        };

        let mut table = HeavyHitters::new(CAPACITY);
        feed(&mut table);
        assert!(table.evicted_weight() <= KEYS / (CAPACITY as u64 / 2));

        table.recount();
        feed(&mut table);
        assert_eq!(table.rows().max_by_key(|(_, count)| **count), Some((&u64::MAX, &(KEYS / 20))));
    }
}
