//! Determines the time, although the device's clock can be wrong and the servers can lie.
//!
//! A single wrong reading of the clock must not erase anything. So, as in TrueTime, a [`Time`] has
//! two values. The *estimate* follows the device's clock, and is used for everything that can be
//! undone. Irreversible actions, such as erasing a key or giving up on a message, need a
//! [`ConfirmedTime`], which only this module can create. The confirmed time advances in three ways:
//!
//! * To a time that both the device's clock and the servers have reached.
//! * By the time that has passed on both the device's clock and its monotonic clock.
//! * To an earlier estimate, once the clock has kept running from there for two weeks without being
//!   set back. This wait is the estimate's [`PROBATION`]. Without it, servers could keep secrets
//!   from being erased by never confirming the time. The price is that a clock that stays wrong is
//!   eventually trusted.
//!
//! Data that is timestamped while the clock is wrong would later seem too old, or never expire. So
//! when the clock is corrected, a [`Correction`] resets those timestamps.
//! `docs/adr/0029-confirmed-time.md` gives the reasons.

use std::time::Duration;

use oncekey_types::TimestampMs;
use serde::{Deserialize, Serialize};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// The largest difference between two clocks that both count as correct.
pub const CLOCK_TOLERANCE: Duration = Duration::from_secs(10 * 60);
/// How long the clock must keep running after a reading before that reading is confirmed without
/// the servers.
const PROBATION: Duration = DAY.saturating_mul(14);
/// The most that a gap between two readings adds to the running time. A long gap may mean that the
/// device was switched off, but also that the clock was set forward, and one such jump must not
/// complete a probation.
const STEP_MAX: Duration = DAY.saturating_mul(5);
/// The coarsest unit in which a timestamp is stored.
const TICK: Duration = Duration::from_secs(1);

/// A time that has certainly been reached. It cannot be made from a reading of a clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ConfirmedTime(TimestampMs);

impl ConfirmedTime {
    pub fn minus(self, time: Duration) -> Self {
        Self(TimestampMs(self.0.0.saturating_sub(TimestampMs(0).plus(time).0)))
    }

    pub fn has_reached(self, deadline: TimestampMs) -> bool {
        deadline <= self.0
    }

    pub fn timestamp(self) -> TimestampMs {
        self.0
    }
}

/// Whether a deadline has passed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Expiry {
    Pending,
    /// Only the device's clock says that the deadline has passed. The item must not be used any
    /// more, but must not be erased or given up yet.
    Unconfirmed,
    Passed,
}

/// What is known about the present time.
#[derive(Clone, Copy, Debug)]
pub struct Time {
    /// The estimate, for timestamps and schedules. It can be far ahead, but is never before
    /// `confirmed`.
    pub now: TimestampMs,
    pub confirmed: ConfirmedTime,
    /// Set while the device's clock shows a date far before `confirmed`, which cannot be right. The
    /// value is the estimate at which we noticed. The device may have been off for any length of
    /// time before that, so the age of earlier timestamps is unknown.
    pub set_back: Option<TimestampMs>,
}

/// What the clocks show at one moment.
#[derive(Clone, Copy)]
pub struct Reading {
    pub device: TimestampMs,
    pub servers: Option<TimestampMs>,
    /// The time since the last reading by the monotonic clock, which stands still while the device
    /// sleeps.
    pub elapsed: Duration,
}

/// The stored timestamps that are later than `after` are unreliable, and must be replaced by `now`.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Correction {
    pub after: TimestampMs,
    pub now: TimestampMs,
    /// The latest time that the wrong clock may have shown before it was corrected.
    pub highest: TimestampMs,
}

/// Turns readings of the clocks into a [`Time`]. This state need not be saved after every reading:
/// an older copy has an earlier confirmed time, which only delays erasures.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub struct Clock {
    last_reading: TimestampMs,
    now: TimestampMs,
    confirmed: TimestampMs,
    set_back: Option<TimestampMs>,
    /// The estimate that is on probation: it is confirmed when `running_time` reaches
    /// [`PROBATION`].
    candidate: TimestampMs,
    /// How long the clock has been seen to run since `candidate`.
    running_time: Duration,
    /// Timestamps up to this time are never moved forward by a correction. Otherwise repeated
    /// corrections could postpone the erasure of a secret forever.
    reliable_until: TimestampMs,
    /// The clock has gone back or has been behind the servers since it last agreed with them.
    may_be_behind: bool,
    correction: Option<Correction>,
}

impl Clock {
    pub fn time(&self) -> Time {
        // While a correction is pending, the timestamps after `correction.after` are unreliable.
        // Hold the confirmed time back, so that nothing expires because of them.
        let limit = self.correction.map_or(self.now, |correction| correction.after);
        let confirmed = ConfirmedTime(self.confirmed.min(limit));
        Time { now: self.now, confirmed, set_back: self.set_back }
    }

    /// How long the clock has been seen to run since the current probation began. A new one begins
    /// whenever the servers agree with the clock, or the previous probation ends.
    pub fn running_time(&self) -> Duration {
        self.running_time
    }

    pub fn pending_correction(&self) -> Option<Correction> {
        self.correction
    }

    /// Clears the pending correction, unless it has changed since the caller read and `applied` it.
    pub fn finish_correction(&mut self, applied: Option<Correction>) {
        if self.correction == applied {
            self.correction = None;
        }
    }

    /// Takes a new reading of the clocks into account. This updates the estimate and the confirmed
    /// time, and schedules a [`Correction`] if the device's clock turns out to have been wrong.
    pub fn advance(&mut self, Reading { device, servers, elapsed }: Reading) {
        // If the device and the servers agree on a time far before the confirmed time, then the
        // confirmed time is wrong, and is set back. This happens if the device's clock was ahead
        // for a whole probation, or if the servers were ahead as well.
        let agreed = servers
            .filter(|servers| !is_far_before(device, *servers) && !is_far_before(*servers, device));
        if let Some(servers) = agreed
            && is_far_before(device.max(servers), self.confirmed)
        {
            self.confirmed = device.min(servers);
        }

        // Update the estimate. If it jumps back, timestamps written before the jump lie in the
        // future and need a correction.
        let before = self.now;
        self.estimate(device);
        if is_far_before(self.now, before) {
            // Bound what the wrong clock may have shown. It kept running between its last reading
            // and the jump. That reading was taken no earlier than `confirmed`, so at most
            // `now - confirmed` has passed since.
            let highest = before.plus(self.now.since(self.confirmed));
            self.correct(Correction { after: self.now, now: self.now, highest });
            self.may_be_behind = true;
        }
        self.may_be_behind |= servers.is_some_and(|servers| is_far_before(device, servers));

        // Advance the confirmed time from the monotonic clock, by probation, and from the servers.
        self.confirm(self.confirmed.plus(elapsed.min(self.now.since(before))));
        if agreed.is_some() && self.set_back.is_none() {
            self.note_agreement();
        } else {
            self.serve_probation(before);
        }
        if let Some(servers) = servers.filter(|_| !self.may_be_behind) {
            self.confirm(servers);
        }
    }

    /// Updates the estimate from the device's clock. If the clock shows a date far before the
    /// confirmed time, which is impossible, the estimate continues from its previous value instead.
    fn estimate(&mut self, device: TimestampMs) {
        if !is_far_before(device, self.confirmed) {
            // The reading is plausible.
            self.now = device.max(self.confirmed);
            self.set_back = None;
        } else if self.set_back.is_none() || is_far_before(device, self.last_reading) {
            // The clock has just been set back to an impossible date.
            self.now = self.now.plus(TICK);
            self.set_back = Some(self.now);
            self.may_be_behind = true;
        } else {
            // The date is still impossible, but the clock can measure how much time has passed.
            self.now = self.now.plus(device.since(self.last_reading).min(STEP_MAX));
        }
        self.last_reading = device;
    }

    /// Advances the confirmed time to `time`, which comes from a second source, but not beyond the
    /// estimate.
    fn confirm(&mut self, time: TimestampMs) {
        self.confirmed = self.confirmed.max(time.min(self.now));
    }

    /// Records that the device's clock agrees with the servers. If it may have been behind until
    /// now, the timestamps from that period would seem too old, so they are corrected.
    fn note_agreement(&mut self) {
        if self.may_be_behind {
            let after = self.reliable_until.min(self.now);
            self.correct(Correction { after, now: self.now, highest: self.now });
        }
        self.may_be_behind = false;
        self.reliable_until = self.now;
        self.begin_probation();
    }

    /// Adds the time since the previous estimate `before` to the running time, and confirms the
    /// candidate when its probation is over.
    fn serve_probation(&mut self, before: TimestampMs) {
        if self.now < self.candidate {
            return self.begin_probation();
        }

        // Steps back are subtracted, so that a clock cannot shorten its probation by jumping back
        // and forth.
        let forward = self.now.since(before).min(STEP_MAX);
        let backward = before.since(self.now).min(STEP_MAX);
        self.running_time = self.running_time.saturating_add(forward).saturating_sub(backward);

        if self.running_time >= PROBATION {
            self.confirm(self.candidate);
            self.reliable_until = self.candidate;
            self.begin_probation();
        }
    }

    fn begin_probation(&mut self) {
        self.candidate = self.now;
        self.running_time = Duration::ZERO;
    }

    /// Schedules a correction, merged with any that is still pending.
    fn correct(&mut self, new: Correction) {
        let pending = self.correction.get_or_insert(new);
        pending.after = pending.after.min(new.after);
        pending.now = new.now;
        pending.highest = pending.highest.max(new.highest);
    }
}

fn is_far_before(earlier: TimestampMs, later: TimestampMs) -> bool {
    later.since(earlier) > CLOCK_TOLERANCE
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: TimestampMs = TimestampMs(1_800_000_000_000);

    fn agreed(time: TimestampMs) -> Reading {
        Reading { servers: Some(time), ..offline(time) }
    }

    fn offline(device: TimestampMs) -> Reading {
        Reading { device, servers: None, elapsed: Duration::ZERO }
    }

    fn confirmed_after(clock: &mut Clock, reading: Reading) -> TimestampMs {
        clock.advance(reading);
        clock.finish_correction(clock.pending_correction());
        clock.time().confirmed.timestamp()
    }

    #[test]
    fn the_monotonic_clock_confirms_as_much_time_as_it_has_seen() {
        let mut clock = Clock::default();
        clock.advance(agreed(START));
        let reading = Reading { elapsed: TICK, ..offline(START.plus(DAY)) };
        assert_eq!(confirmed_after(&mut clock, reading), START.plus(TICK));
    }

    #[test]
    fn a_node_with_a_wrong_clock_among_right_ones_confirms_nothing_early_and_ages_no_timestamp() {
        let mut clock = Clock::default();
        clock.advance(agreed(START));

        for (day, wrong) in (1..).zip([START.plus(400 * DAY), TimestampMs(0)].repeat(20)) {
            let now = START.plus(day * DAY);
            let reading = Reading { servers: Some(wrong), ..offline(now) };
            assert!(confirmed_after(&mut clock, reading) <= now, "day {day}");

            clock.advance(agreed(now));
            assert!(clock.pending_correction().is_none_or(|correction| correction.now == now));
            assert_eq!(confirmed_after(&mut clock, agreed(now)), now, "day {day}");
        }
    }

    #[test]
    fn without_servers_the_confirmed_time_is_at_most_four_weeks_late() {
        for first_reading in [START, TimestampMs(0)] {
            let mut clock = Clock::default();
            clock.advance(agreed(START));
            for day in 0..100 {
                let confirmed = confirmed_after(&mut clock, offline(first_reading.plus(day * DAY)));
                let now = START.plus(day * DAY);
                assert!(confirmed <= now && now.since(confirmed) <= 28 * DAY, "day {day}");
            }
        }
    }

    #[test]
    fn a_clock_that_is_ahead_is_doubted_for_two_weeks_and_can_be_put_right_later() {
        let mut clock = Clock::default();
        clock.advance(agreed(START));
        let ahead = START.plus(400 * DAY);
        let is_confirmed =
            |day: &u32| confirmed_after(&mut clock, offline(ahead.plus(*day * DAY))) > START;
        assert!((0..30).find(is_confirmed) >= Some(14));
        let now = START.plus(30 * DAY);
        assert_eq!(confirmed_after(&mut clock, agreed(now)), now);
        assert_eq!(clock.time().now, now);
    }

    #[test]
    fn servers_cannot_have_a_timestamp_corrected_twice() {
        let mut clock = Clock::default();
        clock.advance(agreed(START));
        let mut stamp = START.plus(TICK);
        for day in 1..5 {
            let now = START.plus(day * DAY);
            clock.advance(Reading { servers: Some(now.plus(DAY)), ..offline(now) });
            clock.advance(agreed(now));
            let correction = clock.pending_correction().unwrap();
            if stamp > correction.after {
                stamp = correction.now;
            }
            clock.finish_correction(Some(correction));
        }
        assert_eq!(stamp, START.plus(DAY));
    }
}
