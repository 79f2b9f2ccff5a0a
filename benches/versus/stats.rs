//! Statistics: latency histograms, error counts, medians and their spread.

use std::fmt;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::format::time;

/// Latencies in nanoseconds. A quantile has an error below 0.8 %; the maximum is exact.
pub struct Histogram {
    buckets: hdrhistogram::Histogram<u64>,
    max: Duration,
}

/// The summary of a [`Histogram`]; all zero if it is empty.
#[derive(Clone, Copy, Debug, Default)]
pub struct Latency {
    pub p50_us: f64,
    pub p99_us: f64,
    pub max_us: f64,
}

impl fmt::Display for Latency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "p50 {}, p99 {}, greatest {}", time(self.p50_us), time(self.p99_us), time(self.max_us))
    }
}

impl Default for Histogram {
    fn default() -> Self {
        // Covers every `u64`, so that recording never allocates during a measurement.
        Self { buckets: hdrhistogram::Histogram::new_with_max(u64::MAX, 2).expect("the bounds are valid"), max: Duration::ZERO }
    }
}

impl Histogram {
    pub fn record(&mut self, latency: Duration) {
        self.buckets.saturating_record(u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX));
        self.max = self.max.max(latency);
    }

    pub fn merge(&mut self, other: &Self) {
        self.buckets += &other.buckets;
        self.max = self.max.max(other.max);
    }

    pub fn latency(&self) -> Latency {
        let max_us = self.max.as_nanos() as f64 / 1e3;
        // hdrhistogram returns the upper end of a bucket; the middle has no bias.
        let quantile = |share| (self.buckets.median_equivalent(self.buckets.value_at_quantile(share)) as f64 / 1e3).min(max_us);
        Latency { p50_us: quantile(0.5), p99_us: quantile(0.99), max_us }
    }
}

/// The number of failed operations, and the first error.
#[derive(Clone, Debug, Default)]
pub struct Errors {
    pub count: u64,
    pub first: Option<String>,
}

impl Errors {
    pub fn record(&mut self, error: impl ToString) {
        self.count += 1;
        self.first.get_or_insert_with(|| error.to_string());
    }

    pub fn merge(&mut self, other: Self) {
        self.count += other.count;
        self.first = self.first.take().or(other.first);
    }
}

/// The end of a log line; empty without errors.
impl fmt::Display for Errors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.first.as_ref().map_or(Ok(()), |first| write!(f, ", {} ERRORS: {first}", self.count))
    }
}

/// The median of the values with their minimum and maximum.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Spread {
    pub median: f64,
    pub min: f64,
    pub max: f64,
}

impl Spread {
    /// Returns `None` if there are no values, or if any value is NaN.
    pub fn of(values: &[f64]) -> Option<Self> {
        let mut sorted = values.to_vec();
        sorted.sort_by(f64::total_cmp);
        let (min, max) = (*sorted.first()?, *sorted.last()?);
        let half = sorted.len() / 2;
        let upper = *sorted.get(half)?;
        let lower = if sorted.len().is_multiple_of(2) { *sorted.get(half - 1)? } else { upper };
        (min.is_finite() && max.is_finite()).then_some(Self { median: f64::midpoint(lower, upper), min, max })
    }
}

/// The median, or 0 for no values.
pub fn median(values: &[f64]) -> f64 {
    Spread::of(values).map_or(0.0, |spread| spread.median)
}

/// Uniform numbers: the same seed gives the same load, and a number costs a nanosecond.
pub struct Rng(SmallRng);

impl Rng {
    pub fn new(seed: u64) -> Self {
        Self(SmallRng::seed_from_u64(seed))
    }

    pub fn next(&mut self) -> u64 {
        self.0.random()
    }

    /// A number below `bound`, which must not be 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.0.random_range(0..bound)
    }
}

#[cfg(test)]
#[allow(unused)] // See main.rs.
mod tests {
    use super::*;

    #[test]
    fn quantiles() {
        let (mut histogram, mut slow) = (Histogram::default(), Histogram::default());
        assert_eq!(histogram.latency().p99_us, 0.0);
        (0..90).for_each(|_| histogram.record(Duration::from_millis(1)));
        (0..10).for_each(|_| slow.record(Duration::from_millis(20)));
        histogram.merge(&slow);
        let Latency { p50_us, p99_us, max_us } = histogram.latency();
        assert!((p50_us - 1000.0).abs() < 8.0 && (p99_us - 20_000.0).abs() < 160.0, "p50 {p50_us} us, p99 {p99_us} us");
        assert_eq!(max_us, 20_000.0);
    }

    #[test]
    fn spreads() {
        assert_eq!(Spread::of(&[]), None);
        assert_eq!(Spread::of(&[1.0, f64::NAN]), None);
        assert_eq!(Spread::of(&[3.0, 1.0, 2.0]), Some(Spread { median: 2.0, min: 1.0, max: 3.0 }));
        assert_eq!(median(&[4.0, 1.0, 2.0, 3.0]), 2.5);
    }

    #[test]
    fn random_numbers_cover_their_range() {
        let mut rng = Rng::new(0);
        let mut seen = [0_u32; 10];
        for _ in 0..10_000 {
            seen[usize::try_from(rng.below(10)).unwrap()] += 1;
        }
        assert!(seen.iter().all(|count| (800..1200).contains(count)), "{seen:?}");
    }
}
