//! Counters and histograms for metrics. Recording a value takes no lock and does not allocate.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    pub fn increment(&self) {
        self.add(1);
    }

    pub fn add(&self, number: u64) {
        self.0.fetch_add(number, Ordering::Relaxed);
    }

    pub fn total(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A histogram with fixed buckets.
#[derive(Debug)]
pub struct Histogram {
    bounds: &'static [u64],
    /// One per bound, and one for values above all bounds.
    counts: Box<[AtomicU64]>,
    sum: AtomicU64,
}

/// Bounds of a histogram of durations in microseconds: powers of two from 16 µs to 8.4 s.
pub const MICROSECONDS: &[u64] = &[
    16, 32, 64, 128, 256, 512, 1_024, 2_048, 4_096, 8_192, 16_384, 32_768, 65_536, 131_072,
    262_144, 524_288, 1_048_576, 2_097_152, 4_194_304, 8_388_608,
];

impl Histogram {
    /// An empty histogram with inclusive upper `bounds` in ascending order.
    pub fn new(bounds: &'static [u64]) -> Self {
        debug_assert!(bounds.is_sorted());
        let counts = (0..=bounds.len()).map(|_| AtomicU64::new(0)).collect();
        Self { bounds, counts, sum: AtomicU64::new(0) }
    }

    /// An empty histogram with the bounds [`MICROSECONDS`].
    pub fn of_durations() -> Self {
        Self::new(MICROSECONDS)
    }

    pub fn record(&self, value: u64) {
        let bucket = self.bounds.partition_point(|bound| *bound < value);
        self.counts[bucket].fetch_add(1, Ordering::Relaxed);
        self.sum.fetch_add(value, Ordering::Relaxed);
    }

    /// Records a duration in microseconds.
    pub fn record_duration(&self, duration: Duration) {
        self.record(u64::try_from(duration.as_micros()).unwrap_or(u64::MAX >> 1));
    }

    /// Records the microseconds that have passed since `start`.
    pub fn record_since(&self, start: Instant) {
        self.record_duration(start.elapsed());
    }

    /// The current content. Values that are recorded concurrently may be counted only in part.
    pub fn distribution(&self) -> Distribution {
        Distribution {
            counts: self.counts.iter().map(|count| count.load(Ordering::Relaxed)).collect(),
            sum: self.sum.load(Ordering::Relaxed),
        }
    }

    /// The inclusive upper bounds.
    pub fn bounds(&self) -> &'static [u64] {
        self.bounds
    }
}

/// The content of a [`Histogram`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Distribution {
    /// Number of values in each bucket; the last one is for values above all bounds.
    pub counts: Vec<u64>,
    pub sum: u64,
}

impl Distribution {
    /// The number of recorded values.
    pub fn total(&self) -> u64 {
        self.counts.iter().sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_are_inclusive() {
        let histogram = Histogram::new(&[0, 10, 20]);
        for value in [0, 1, 10, 11, 20, 21, 1000] {
            histogram.record(value);
        }
        let content = histogram.distribution();
        assert_eq!(content, Distribution { counts: vec![1, 2, 2, 2], sum: 1063 });
    }
}
