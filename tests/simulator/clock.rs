//! The time of the simulation.

use std::time::Duration;

use oncekey_types::TimestampMs;

/// How far the simulation goes in one step.
pub(crate) const TICK: Duration = Duration::from_millis(2);

/// The wall clock at the beginning of every run.
pub(crate) const EPOCH_MS: u64 = 1_800_000_000_000;

/// The time of the simulation, for code that runs on a host.
pub(crate) fn now() -> Duration {
    turmoil::sim_elapsed().unwrap_or_default()
}

/// The wall clock of the clients, which is always right.
pub(crate) fn wall_clock() -> TimestampMs {
    TimestampMs(EPOCH_MS).plus(now())
}
