//! The instants at which a node does its regular work.
//!
//! Waking a thread costs more than most of that work. So the timers of a node count from one
//! origin, and their periods are multiples of the default interval between pings. They then expire
//! when the node wakes for its pings anyway.
//!
//! If each group had a timer of its own, every heartbeat and every comparison of checksums would
//! wake this node and another one, and take a packet each way. At the same instant, the messages of
//! all groups to one node are written together and answered together. So these costs grow with the
//! number of nodes, and hardly with that of shards.

use std::time::Duration;

use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

#[derive(Clone, Copy)]
pub(crate) struct Ticks {
    origin: Instant,
}

impl Ticks {
    pub(crate) fn starting_now() -> Self {
        Self::starting_at(Instant::now())
    }

    pub(crate) fn starting_at(origin: Instant) -> Self {
        Self { origin }
    }

    /// A timer that ticks at once, and then whenever work with this `period` is due. It does not
    /// make up for the ticks that it has missed.
    pub(crate) fn every(self, period: Duration) -> Interval {
        let mut ticks = interval_at(self.origin, period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        ticks
    }

    /// The next instant at which work with this `period` is due. It is later than now, by at most
    /// one period.
    pub(crate) fn next(self, period: Duration) -> Instant {
        self.next_after(Instant::now(), period)
    }

    /// Like [`Self::next`], for a caller that must not read the clock.
    pub(crate) fn next_after(self, now: Instant, period: Duration) -> Instant {
        let since_last = (now - self.origin).as_nanos() % period.as_nanos();
        now + period - Duration::from_nanos(u64::try_from(since_last).unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use futures_util::future::join_all;
    use tokio::time::{sleep, sleep_until};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn groups_that_start_at_different_times_wake_the_node_as_often_as_one() {
        let ticks = Ticks::starting_now();
        let groups = (0..32).map(|group| async move {
            sleep(Duration::from_millis(13 * group)).await;
            let mut wakeups = Vec::new();
            for _ in 0..10 {
                sleep_until(ticks.next(Duration::from_millis(500))).await;
                wakeups.push(Instant::now());
            }
            wakeups
        });
        let wakeups: BTreeSet<_> = join_all(groups).await.into_iter().flatten().collect();
        assert_eq!(wakeups.len(), 10);
    }
}
