//! A short-lived cache for the results of slow checks.
//!
//! ```text
//! verify(password, hash) -> 50 ms of bcrypt -> insert(digest(hash, password), until = now + 60 s)
//! verify(password, hash) -> get(digest(hash, password), now)                                         some microseconds
//! ```
//!
//! # Invariants
//! - The cache stores only an HMAC of the checked input, under a random per-process key. The input therefore cannot be guessed from a copy
//!   of the entries, and lookup timing reveals nothing about the entries.
//! - The cache never holds more than `entries_max` entries.

use std::collections::BTreeMap;
use std::sync::Mutex;

use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

use crate::runtime::environment;
use crate::util::sync::lock;

/// The key of an entry.
pub(in crate::state::auth) type Digest = [u8; 32];

/// A bounded cache with expiring entries. `Time` is the type of the expiry times.
pub(in crate::state::auth) struct Recent<T, Time> {
    mac: Hmac<Sha256>,
    entries_max: usize,
    entries: Mutex<BTreeMap<Digest, (T, Time)>>,
}

impl<T: Clone, Time: Ord + Copy> Recent<T, Time> {
    pub fn new(entries_max: usize) -> Recent<T, Time> {
        let mut key = [0; 64];
        for part in key.chunks_mut(8) {
            part.copy_from_slice(&environment::random().to_be_bytes());
        }
        Recent { mac: Hmac::new(&key.into()), entries_max, entries: Mutex::default() }
    }

    /// The digest of a sequence of parts. The boundaries between parts affect the result.
    pub fn digest(&self, parts: &[&[u8]]) -> Digest {
        let mut mac = self.mac.clone();
        for part in parts {
            mac.update(&(part.len() as u64).to_be_bytes());
            mac.update(part);
        }
        mac.finalize().into_bytes().into()
    }

    pub fn get(&self, digest: &Digest, now: Time) -> Option<T> {
        lock(&self.entries).get(digest).filter(|(_, until)| now < *until).map(|(value, _)| value.clone())
    }

    /// Inserts a value. When full, evicts expired entries; if that frees too few, clears the cache. Searching for the oldest entry on each
    /// insert would cost more than the checks it saves.
    pub fn insert(&self, digest: Digest, value: T, until: Time, now: Time) {
        let mut entries = lock(&self.entries);
        if entries.len() >= self.entries_max {
            entries.retain(|_, (_, until)| now < *until);
            if entries.len() > self.entries_max / 2 {
                entries.clear();
            }
        }
        entries.insert(digest, (value, until));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_expire_and_are_bounded() {
        let recent = Recent::new(4);
        let digest = |number: u32| recent.digest(&[&number.to_be_bytes()]);
        recent.insert(digest(1), "one", 10, 0);
        assert_eq!(recent.get(&digest(1), 9), Some("one"));
        assert_eq!(recent.get(&digest(1), 10), None);
        assert_eq!(recent.get(&digest(2), 9), None);
        for number in 2..=4 {
            recent.insert(digest(number), "other", 20, 0);
        }
        // Evicting the expired entry leaves three of four, which is more than half, so the cache is cleared.
        recent.insert(digest(5), "new", 20, 10);
        assert_eq!(lock(&recent.entries).len(), 1);
        assert_eq!(recent.get(&digest(5), 10), Some("new"));
        for number in 0..100 {
            recent.insert(digest(number), "other", 20 + number, number);
            assert!(lock(&recent.entries).len() <= 4);
            assert_eq!(recent.get(&digest(number), number), Some("other"));
        }
    }

    #[test]
    fn digests_differ_by_key_and_by_parts() {
        let one = Recent::<(), u8>::new(1);
        let other = Recent::<(), u8>::new(1);
        assert_eq!(one.digest(&[b"ab", b"c"]), one.digest(&[b"ab", b"c"]));
        assert_ne!(one.digest(&[b"ab", b"c"]), one.digest(&[b"a", b"bc"]));
        assert_ne!(one.digest(&[b"ab", b"c"]), other.digest(&[b"ab", b"c"]));
    }
}
