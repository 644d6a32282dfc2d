//! What every step has, and the times that several of them use.

use std::{sync::Arc, time::Duration};

use oncekey_types::{TimestampMs, UserId};

use crate::{
    keystore::{KeyStoreError, SqliteKeyStore, queues::Tx},
    protocol::{Device, Lifetimes},
};

pub(super) type Result<T> = std::result::Result<T, KeyStoreError>;

pub(super) const HOUR: Duration = Duration::from_secs(60 * 60);
pub(super) const DAY: Duration = HOUR.saturating_mul(24);
/// How long a message waits until it can be sent or read, and how long the key of a missing one is kept.
pub(super) const WAIT_MAX: Duration = DAY.saturating_mul(30);
/// The shortest pause before something that has failed is tried again.
const PAUSE_MIN: Duration = Duration::from_secs(2);

/// The device, its settings and the time. It owns these, so that a blocking thread can have it.
#[derive(Clone)]
pub(in crate::messenger) struct Local {
    pub(in crate::messenger) device: Arc<Device>,
    pub(in crate::messenger) lifetimes: Lifetimes,
    pub(in crate::messenger) max_list_age: Duration,
    pub(in crate::messenger) now: TimestampMs,
}

/// An open transaction of a messenger.
pub(in crate::messenger) struct Step<'a> {
    pub(in crate::messenger) tx: Tx<'a>,
    pub(in crate::messenger) now: TimestampMs,
    pub(super) device: &'a Device,
    pub(super) max_list_age: Duration,
}

impl Local {
    pub(in crate::messenger) fn transact<R>(
        &self,
        store: &SqliteKeyStore,
        step: impl FnOnce(&Step<'_>) -> Result<R>,
    ) -> Result<R> {
        let Self { device, max_list_age, now, .. } = self;
        store.transact(|tx| step(&Step { tx, now: *now, device, max_list_age: *max_list_age }))
    }
}

impl Step<'_> {
    pub(in crate::messenger) fn me(&self) -> &UserId {
        self.device.user()
    }

    /// When to try again what has failed `since` that time. The pauses grow exponentially, without a counter.
    pub(super) fn retry_at(&self, since: TimestampMs, longest: Duration) -> TimestampMs {
        self.now.plus((self.now.since(since) / 2).clamp(PAUSE_MIN, longest))
    }

    pub(super) fn ago(&self, time: Duration) -> TimestampMs {
        TimestampMs(self.now.0.saturating_sub(TimestampMs(0).plus(time).0))
    }
}
