//! The wall clock.

use std::{
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

use oncekey_types::TimestampMs;

/// A wall clock, which may jump in either direction. Neither Raft's safety nor the rule that a
/// one-time prekey is handed out at most once depends on it.
#[derive(Clone)]
pub struct Clock(Arc<dyn Fn() -> TimestampMs + Send + Sync>);

impl Clock {
    pub fn system() -> Self {
        Self::new(|| {
            let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            TimestampMs(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
        })
    }

    /// A clock that calls `now` for the time, in milliseconds since the Unix epoch.
    pub fn new(now: impl Fn() -> TimestampMs + Send + Sync + 'static) -> Self {
        Self(Arc::new(now))
    }

    pub fn now(&self) -> TimestampMs {
        (self.0)()
    }
}
