//! The size of a device's pool of one-time prekeys.

use std::{fmt, time::Duration};

use oncekey_types::limits;

const DAY_S: u64 = 24 * 60 * 60;
const BATCH_MIN: u64 = 10;
const DEVIATIONS: u64 = 4;
const MARGIN: u64 = 4;

/// How fast a device's one-time prekeys are taken and how long it may be offline, from which a
/// [`PoolPlan`] follows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Demand {
    /// Fetches a day that take a one-time prekey: new contacts, and new devices of old ones.
    pub arrivals_per_day: u32,
    /// The longest absence to prepare for.
    pub offline: Duration,
    /// How often the device may upload while it is online.
    pub upload_every: Duration,
}

impl Default for Demand {
    /// 3 a day, two weeks away, one upload a day.
    fn default() -> Self {
        Self {
            arrivals_per_day: 3,
            offline: Duration::from_secs(14 * DAY_S),
            upload_every: Duration::from_secs(DAY_S),
        }
    }
}

impl Demand {
    /// Returns this demand with the arrival rate, rounded up, of a device whose pool lost `taken`
    /// keys in the time `over`.
    #[must_use]
    pub fn observed(self, taken: u32, over: Duration) -> Self {
        let per_day = u64::from(taken).saturating_mul(DAY_S).div_ceil(over.as_secs().max(1));
        Self { arrivals_per_day: u32::try_from(per_day).unwrap_or(u32::MAX), ..self }
    }

    /// Arrivals in the time `over`, rounded up.
    fn arrivals(self, over: Duration) -> u64 {
        u64::from(self.arrivals_per_day).saturating_mul(over.as_secs()).div_ceil(DAY_S)
    }
}

/// How many one-time prekeys a device keeps on the servers, and when it adds more.
///
/// Suppose that λ fetches a day take a key, that the device is offline for up to T days, and that
/// it uploads every U days while it is online:
///
/// ```text
/// expected  m = ⌈λ·T⌉
/// watermark W = m + ⌈4·√m⌉ + 4
/// batch     B = max(⌈λ·U⌉, 10), at most 200
/// target      = W + B, at most 1000
/// ```
///
/// Fetches by new contacts are independent, so their number in T days has a Poisson distribution
/// with mean m and standard deviation √m. The watermark adds four standard deviations, which
/// suffice for a large m, and a constant for a small m. So even a device that goes offline just
/// above the watermark runs out of keys in fewer than one of 10,000 absences of length T.
///
/// A pool holds at most 1,000 keys. If the formula needs more, the watermark is lowered, and
/// [`PoolPlan::covers_s`] says how long an absence the pool still covers. The formula does not
/// allow for an attacker who drains the pool; the servers' rate limits deal with that.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PoolPlan {
    /// At or below this count the device adds keys.
    pub watermark: u32,
    /// How many keys an upload adds when the pool is at the watermark.
    pub batch: u32,
    /// The count up to which the device fills its pool: `watermark + batch`, at most 1,000.
    pub target: u32,
    /// The absence, in seconds, for which a pool at the watermark suffices. It is shorter than
    /// [`Demand::offline`] if the watermark had to be lowered.
    pub covers_s: u64,
}

impl Default for PoolPlan {
    fn default() -> Self {
        Self::new(&Demand::default())
    }
}

impl PoolPlan {
    /// Computes the plan by the formula of [`PoolPlan`].
    pub fn new(demand: &Demand) -> Self {
        let pool_max = u64::try_from(limits::POOL_MAX).unwrap_or(u64::MAX);
        let upload_max = u64::try_from(limits::UPLOAD_MAX).unwrap_or(u64::MAX);

        let expected = demand.arrivals(demand.offline);
        let between_uploads = demand.arrivals(demand.upload_every);
        let batch = between_uploads.clamp(BATCH_MIN, upload_max);
        let wanted = watermark(expected);
        let watermark = wanted.min(pool_max - batch);
        let covers_s =
            if watermark == wanted { demand.offline.as_secs() } else { covered(demand, watermark) };

        let count = |number: u64| u32::try_from(number).unwrap_or(u32::MAX);
        Self {
            watermark: count(watermark),
            batch: count(batch),
            target: count(watermark + batch),
            covers_s,
        }
    }

    /// How many keys to add to a pool of `count`: none above the watermark.
    pub(crate) fn missing(&self, count: u32) -> u32 {
        if count > self.watermark { 0 } else { self.target - count }
    }
}

impl fmt::Display for PoolPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { watermark, batch, target, covers_s } = self;
        let lasts = Days(*covers_s);
        write!(f, "watermark {watermark}, batch {batch}, target {target}, lasts {lasts} away")
    }
}

/// Seconds, shown as days and hours.
struct Days(u64);

impl fmt::Display for Days {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} d {} h", self.0 / DAY_S, self.0 % DAY_S / 3600)
    }
}

/// The watermark for `expected` arrivals.
fn watermark(expected: u64) -> u64 {
    expected.saturating_add(deviations(expected)).saturating_add(MARGIN)
}

/// Four standard deviations, which is four times the square root of `expected`, rounded up.
fn deviations(expected: u64) -> u64 {
    let squared = expected.saturating_mul(DEVIATIONS * DEVIATIONS);
    let root = squared.isqrt();
    root + u64::from(root * root < squared)
}

/// The longest absence, in seconds, whose watermark is at most `held`.
fn covered(demand: &Demand, held: u64) -> u64 {
    let expected = (0..held).rev().find(|expected| watermark(*expected) <= held).unwrap_or(0);
    expected * DAY_S / u64::from(demand.arrivals_per_day.max(1))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn demand(arrivals_per_day: u32, offline_days: u64) -> Demand {
        let offline = Duration::from_secs(offline_days * DAY_S);
        Demand { arrivals_per_day, offline, ..Demand::default() }
    }

    /// P(N > k) for a Poisson variable of mean `m`.
    fn tail(m: f64, k: u32) -> f64 {
        let mut term = (-m).exp();
        let mut below = term;
        for i in 1..=k {
            term *= m / f64::from(i);
            below += term;
        }
        (1.0 - below).max(0.0)
    }

    #[test]
    fn a_device_at_the_watermark_runs_dry_in_less_than_one_of_ten_thousand_absences() {
        // Beyond 700 the first term is no longer a normal number.
        for expected in 1u32..=700 {
            let watermark = u32::try_from(watermark(expected.into())).unwrap();
            let dry = tail(f64::from(expected), watermark);
            assert!(dry < 1e-4, "{expected} expected, {watermark} held: {dry}");
        }
    }

    #[test]
    fn the_documented_example_comes_out() {
        let plan = PoolPlan::default();
        // m = 42, √(16·42) = 25.9…
        assert_eq!(plan, PoolPlan { watermark: 72, batch: 10, target: 82, covers_s: 14 * DAY_S });
        assert_eq!(plan.to_string(), "watermark 72, batch 10, target 82, lasts 14 d 0 h away");
        assert_eq!((plan.missing(73), plan.missing(72), plan.missing(0)), (0, 10, 82));
    }

    #[test]
    fn a_plan_that_the_limit_cuts_says_how_long_it_lasts() {
        let plan = PoolPlan::new(&demand(500, 30));
        assert_eq!(plan.target, 1000);
        assert_eq!(plan.batch, 200);
        let days = plan.covers_s as f64 / DAY_S as f64;
        // 800 = m + 4·√m + 4 has m = 690.
        assert!((1.3..1.4).contains(&days), "{days}");
    }

    #[test]
    fn a_rate_is_observed_and_rounded_up() {
        let week = Duration::from_secs(7 * DAY_S);
        assert_eq!(Demand::default().observed(70, week).arrivals_per_day, 10);
        assert_eq!(Demand::default().observed(71, week).arrivals_per_day, 11);
        assert_eq!(Demand::default().observed(0, week).arrivals_per_day, 0);
        assert_eq!(Demand::default().observed(1, Duration::ZERO).arrivals_per_day, 86_400);
    }

    proptest! {
        #[test]
        fn prop_a_plan_keeps_the_limits_and_grows_with_the_demand(
            rate: u32, more: u32, days in 0u64..10_000, upload_s: u32,
        ) {
            let upload_every = Duration::from_secs(upload_s.into());
            let demand = Demand { upload_every, ..demand(rate, days) };
            let plan = PoolPlan::new(&demand);
            prop_assert!(plan.target as usize <= limits::POOL_MAX);
            prop_assert!(plan.batch as usize <= limits::UPLOAD_MAX);
            prop_assert_eq!(plan.target, plan.watermark + plan.batch);
            prop_assert!(plan.covers_s <= days * DAY_S);
            let larger = Demand { arrivals_per_day: rate.saturating_add(more), ..demand };
            prop_assert!(PoolPlan::new(&larger).target >= plan.target);
            prop_assert!(PoolPlan::new(&larger).covers_s <= plan.covers_s);
        }
    }
}
