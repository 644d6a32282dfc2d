//! The alarms about what this node has counted in the last quarter of an hour.
//!
//! The node samples its counters once a minute, and compares the oldest sample with the newest. An
//! alarm about a percentage also requires a minimum number of events, so that a few requests in a
//! quiet cluster cannot raise it.

use std::{collections::VecDeque, time::Duration};

use oncekey_api::{Code, alarm::Alarm};
use oncekey_raft::metrics::Histogram;
use tokio::time::Instant;

use super::kind::AlarmKind;
use crate::{
    app::{App, OLD_WRITE_AGE},
    telemetry::counters::Metrics,
};

const SAMPLE_EVERY: Duration = Duration::from_secs(60);
const SAMPLES_MAX: usize = 16;
/// The number of samples needed for any alarm. It suppresses alarms in a node's first minutes,
/// while the node catches up and leaders are rebalanced.
const SAMPLES_MIN: usize = 6;
const EVENTS_MIN: u64 = 100;
/// A backend whose clock is behind must be noticed even if it writes rarely.
const OLD_WRITES_MIN: u64 = 3;
/// A sync is slow above this duration. It must be a bucket bound of the histogram.
const SLOW_SYNC_US: u64 = 65_536;
/// A request is slow above this duration, which must be a bucket bound of the histogram. It is
/// about two seconds, which is several round trips between continents.
const SLOW_REQUEST_US: u64 = 1 << 21;
/// A signed prekey is old above this age. It must be a bucket bound of the histogram.
const OLD_SIGNED_PREKEY_S: u64 = 14 * 24 * 60 * 60;
/// How many elections a node may win per replica within the sampled period. A restart or a new node
/// causes one or two.
const ELECTIONS_MAX: u64 = 3;

#[derive(Default)]
pub(super) struct Trends {
    sampled_at: Option<Instant>,
    samples: VecDeque<Sample>,
}

/// The totals since the node started.
#[derive(Clone, Copy, Default)]
struct Sample {
    /// The requests for a one-time prekey that found the pool empty.
    exhausted: Ratio,
    /// The requests for a one-time prekey that got none because the caller was over a limit.
    withheld: Ratio,
    old_signed_prekeys: Ratio,
    slow_syncs: Ratio,
    slow_requests: Ratio,
    /// The requests that were refused for their credentials or by a rate limit.
    refused_requests: Ratio,
    /// The writes that were refused for their time, or of which a part was superseded.
    stale_writes: Ratio,
    /// The writes whose time was minutes behind, whether or not they were refused.
    old_writes: Ratio,
    elections_won: u64,
    replicas: u64,
}

#[derive(Clone, Copy, Default)]
struct Ratio {
    part: u64,
    whole: u64,
}

impl Ratio {
    /// Returns the share of the values in `histogram` that are above `bound`.
    fn above(histogram: &Histogram, bound: u64) -> Self {
        let distribution = histogram.distribution();
        let buckets_below = histogram.bounds().partition_point(|upper| *upper <= bound);
        Self {
            part: distribution.counts.iter().skip(buckets_below).sum(),
            whole: distribution.total(),
        }
    }

    /// The percentage since the `earlier` totals, if it reaches `percent_min` and is based on
    /// enough events.
    fn percent_since(self, earlier: Self, percent_min: u64) -> Option<u64> {
        self.percent_of_at_least(EVENTS_MIN, earlier, percent_min)
    }

    fn percent_of_at_least(self, events_min: u64, earlier: Self, percent_min: u64) -> Option<u64> {
        let part = self.part.saturating_sub(earlier.part);
        let whole = self.whole.saturating_sub(earlier.whole);
        let percent = (100 * part).checked_div(whole)?;
        (part >= events_min && percent >= percent_min).then_some(percent)
    }
}

impl Trends {
    pub(super) fn check(&mut self, app: &App) -> Vec<Alarm> {
        if self.sampled_at.is_none_or(|at| at.elapsed() >= SAMPLE_EVERY) {
            self.sampled_at = Some(Instant::now());
            self.add(sample(app));
        }
        self.alarms()
    }

    fn add(&mut self, sample: Sample) {
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back(sample);
    }

    fn alarms(&self) -> Vec<Alarm> {
        let Some((first, last)) = self.samples.front().zip(self.samples.back()) else {
            return Vec::new();
        };
        let mut alarms =
            if self.samples.len() >= SAMPLES_MIN { between(first, last) } else { Vec::new() };

        // Old writes say more than stale ones, and a node's start does not cause them.
        let before =
            if self.samples.len() < SAMPLES_MAX { Ratio::default() } else { first.old_writes };
        if let Some(alarm) = old_writes(before, last.old_writes) {
            alarms.retain(|other| other.name != alarm.name);
            alarms.push(alarm);
        }
        alarms
    }
}

fn sample(app: &App) -> Sample {
    let report = app.node.report();
    let totals = report.totals;
    let requested = totals.issued + totals.exhausted + totals.withheld;
    let elections_won = app.node.shard_metrics().map(|(_, shard)| shard.leader_changes.total());

    let mut slow_requests = Ratio::default();
    for operation in &app.metrics.operations {
        let slow = Ratio::above(&operation.duration, SLOW_REQUEST_US);
        slow_requests.part += slow.part;
        slow_requests.whole += slow.whole;
    }
    // A device that gets no event stream polls instead, and loses nothing.
    let refused = app.metrics.problems(|code| matches!(code.status(), 401 | 429));
    let refused = refused.saturating_sub(app.streams.refused.total());

    Sample {
        slow_requests,
        refused_requests: Ratio { part: refused, whole: slow_requests.whole },
        stale_writes: stale_writes(&app.metrics),
        old_writes: Ratio {
            part: app.metrics.old_writes.total(),
            whole: app.metrics.timed_writes.total(),
        },
        exhausted: Ratio { part: totals.exhausted, whole: requested },
        withheld: Ratio { part: totals.withheld, whole: requested },
        old_signed_prekeys: Ratio::above(
            &app.node.metrics().signed_prekey_ages,
            OLD_SIGNED_PREKEY_S,
        ),
        slow_syncs: Ratio::above(&app.node.wal_times().sync, SLOW_SYNC_US),
        elections_won: elections_won.sum(),
        replicas: u64::try_from(report.shards.len()).unwrap_or(u64::MAX),
    }
}

fn stale_writes(metrics: &Metrics) -> Ratio {
    let refused = metrics.problems(|code| matches!(code, Code::ClockSkew | Code::StaleWrite));
    let superseded = metrics.superseded_publishes.total();
    Ratio { part: refused + superseded, whole: metrics.timed_writes.total() }
}

/// Writes from a clock that is behind succeed until a restore, which refuses them all.
fn old_writes(before: Ratio, now: Ratio) -> Option<Alarm> {
    let percent = now.percent_of_at_least(OLD_WRITES_MIN, before, 1)?;
    let detail = format!(
        "{percent} % of its writes have a time that is more than {} minutes behind. A backend's clock is behind, or \
         a retry queue is draining",
        OLD_WRITE_AGE.as_secs() / 60
    );
    Some(AlarmKind::StaleWrites.alarm("gets writes with old times", detail))
}

/// Returns the alarms for what has happened between two samples.
fn between(first: &Sample, last: &Sample) -> Vec<Alarm> {
    let mut alarms = Vec::new();
    if let Some(percent) = last.exhausted.percent_since(first.exhausted, 10) {
        let detail = format!(
            "{percent} % of the one-time prekeys that were requested were unavailable, because devices do not upload as \
             fast as others fetch"
        );
        alarms.push(AlarmKind::PoolsExhausted.alarm("finds pools empty", detail));
    }
    if let Some(percent) = last.withheld.percent_since(first.withheld, 20) {
        let detail = format!(
            "callers are over their limits in {percent} % of the fetches. An attacker may be draining pools, or a client \
             fetches in a loop"
        );
        alarms.push(AlarmKind::PrekeyDepletion.alarm("withholds many one-time prekeys", detail));
    }
    if let Some(percent) = last.old_signed_prekeys.percent_since(first.old_signed_prekeys, 10) {
        let detail =
            format!("{percent} % are older than two weeks, and clients refuse expired ones");
        alarms.push(AlarmKind::SignedPrekeysOverdue.alarm("hands out old signed prekeys", detail));
    }

    if let Some(percent) = last.slow_requests.percent_since(first.slow_requests, 5) {
        let detail = format!("{percent} % of its requests take more than two seconds");
        alarms.push(AlarmKind::RequestsSlow.alarm("answers slowly", detail));
    }
    if let Some(percent) = last.refused_requests.percent_since(first.refused_requests, 25) {
        let detail =
            format!("{percent} % of its requests have no valid credentials or exceed a rate limit");
        alarms.push(AlarmKind::RequestsRefused.alarm("refuses many requests", detail));
    }
    if let Some(percent) = last.stale_writes.percent_since(first.stale_writes, 5) {
        let detail = format!(
            "{percent} % of its writes are refused because of their time. The clocks of a backend's instances \
             may differ, or it sends old requests"
        );
        alarms.push(
            AlarmKind::StaleWrites.alarm("gets many writes with a wrong or old time", detail),
        );
    }
    if let Some(percent) = last.slow_syncs.percent_since(first.slow_syncs, 1) {
        let detail = format!("{percent} % of its syncs take more than {} ms", SLOW_SYNC_US / 1000);
        alarms.push(AlarmKind::DiskSlow.alarm("has a slow disk", detail));
    }

    let elections_won = last.elections_won.saturating_sub(first.elections_won);
    if elections_won > ELECTIONS_MAX.saturating_mul(last.replicas.max(1)) {
        let detail = format!(
            "it has won {elections_won} elections within a quarter of an hour, and requests wait during each"
        );
        alarms.push(
            AlarmKind::FrequentElections.alarm("keeps gaining and losing leadership", detail),
        );
    }

    alarms
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(trends: &Trends) -> Vec<String> {
        trends.alarms().into_iter().map(|alarm| alarm.name).collect()
    }

    /// The totals after so many `minutes`, in each of which `part` of `whole` events were bad.
    fn after(minutes: u64, part: u64, whole: u64) -> Sample {
        let share = Ratio { part: minutes * part, whole: minutes * whole };
        Sample {
            exhausted: share,
            withheld: share,
            old_signed_prekeys: share,
            slow_syncs: share,
            slow_requests: share,
            refused_requests: share,
            stale_writes: share,
            old_writes: Ratio::default(),
            elections_won: share.part / 100,
            replicas: 1,
        }
    }

    #[test]
    fn a_trend_is_an_alarm_after_some_minutes_and_ends_a_quarter_of_an_hour_after_its_cause() {
        let mut trends = Trends::default();
        for minute in 0..=5 {
            assert_eq!(names(&trends), [""; 0]);
            trends.add(after(minute, 100, 400));
        }
        let all = "pools_exhausted prekey_depletion signed_prekeys_overdue requests_slow requests_refused stale_writes disk_slow frequent_elections";
        assert_eq!(names(&trends).join(" "), all);
        for _ in 0..15 {
            assert_ne!(names(&trends), [""; 0]);
            trends.add(after(5, 100, 400));
        }
        assert_eq!(names(&trends), [""; 0]);
    }

    #[test]
    fn a_small_share_or_a_few_events_are_no_alarm() {
        for (part, whole) in [(20, 10_000), (6, 6)] {
            let mut trends = Trends::default();
            (0..=15).for_each(|minute| trends.add(after(minute, part, whole)));
            assert_eq!(names(&trends), [""; 0], "{part} of {whole}");
        }
    }

    #[test]
    fn a_few_old_writes_are_an_alarm_within_a_minute() {
        for (part, whole, expected) in [(3, 3, &["stale_writes"][..]), (2, 2, &[]), (9, 1000, &[])]
        {
            let mut trends = Trends::default();
            trends.add(Sample { old_writes: Ratio { part, whole }, ..Sample::default() });
            assert_eq!(names(&trends), expected, "{part} of {whole}");
        }
    }

    #[test]
    fn a_write_is_stale_if_it_is_refused_for_its_time_or_superseded() {
        let metrics = Metrics::new(["publish_keys"].into_iter(), Vec::new());
        metrics.timed_writes.add(10);
        metrics.superseded_publishes.increment();
        for code in [Code::ClockSkew, Code::StaleWrite, Code::PoolFull] {
            metrics.replied(Some(0), Some(code), Duration::ZERO);
        }

        let Ratio { part, whole } = stale_writes(&metrics);
        assert_eq!((part, whole), (3, 10));
    }

    #[test]
    fn a_value_at_the_bound_is_not_above_it() {
        let syncs = Histogram::of_durations();
        for value in [1, SLOW_SYNC_US, SLOW_SYNC_US + 1, u64::MAX >> 2] {
            syncs.record(value);
        }
        let Ratio { part, whole } = Ratio::above(&syncs, SLOW_SYNC_US);
        assert_eq!((part, whole), (2, 4));
    }
}
