//! Estimates the round trip to a node from its pings, as TCP does (RFC 6298).

use std::time::Duration;

/// Samples are capped at this, so that a node that has stalled does not get long timeouts.
const SAMPLE_MAX: Duration = Duration::from_secs(1);

/// The estimated round trip to one node. All values are zero until there is a sample.
#[derive(Clone, Copy, Default)]
pub(crate) struct RoundTrip {
    pub(crate) mean: Duration,
    deviation: Duration,
    /// The round trip without the time in queues and in busy nodes, like `min_rtt` of BBR. It falls
    /// to a shorter sample at once, and takes a few hundred samples to follow a path that has
    /// become longer.
    pub(crate) least: Duration,
}

impl RoundTrip {
    /// The estimate after the first `sample`.
    pub(crate) fn new(sample: Duration) -> Self {
        let mean = sample.min(SAMPLE_MAX);
        Self { mean, deviation: mean / 2, least: mean }
    }

    /// The estimate after one more `sample`.
    pub(crate) fn with(self, sample: Duration) -> Self {
        let sample = sample.min(SAMPLE_MAX);
        Self {
            mean: (self.mean * 7 + sample) / 8,
            deviation: (self.deviation * 3 + self.mean.abs_diff(sample)) / 4,
            least: sample.min((self.least * 255 + sample) / 256),
        }
    }

    /// How much later than expected a reply may come. TCP needs about one round trip to notice a
    /// lost packet and one to send it again.
    pub(crate) fn delay_max(self) -> Duration {
        2 * self.mean + 4 * self.deviation
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_follows_distance_and_jitter_but_not_a_node_that_stalls() {
        let after = |samples: [u64; 2]| {
            let samples = samples.map(Duration::from_millis).into_iter().cycle().take(100);
            samples.fold(RoundTrip::new(SAMPLE_MAX), RoundTrip::with).delay_max().as_millis()
        };
        assert_eq!(after([0, 0]), 0);
        assert_eq!(after([150, 150]), 300);
        assert!((480..540).contains(&after([100, 200])));
        assert_eq!(after([60_000, 60_000]), 2000);
    }

    #[test]
    fn the_least_follows_distance_but_not_load() {
        let after = |samples: &[u64]| {
            let samples = samples.iter().copied().map(Duration::from_millis).cycle().take(1000);
            samples.fold(RoundTrip::new(Duration::ZERO), RoundTrip::with).least.as_millis()
        };
        assert!(after(&[1, 80, 60, 90, 70, 50, 80]) < 5);
        assert!(after(&[150]) > 140);
    }
}
