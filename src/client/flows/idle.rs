//! Remembers what the servers have said about an idle device, so that one request can show that nothing has changed.

use std::{ops::Range, time::Duration};

use oncekey_api::device::Status;
use oncekey_types::TimestampMs;

use crate::trust::is_day_over;

/// The intervals between the calls of an application that syncs every hour. One that calls sooner has a reason, and one
/// that calls later may be offline for long again, so both get a full maintenance.
const ROUTINE_PAUSE: Range<Duration> = Duration::from_secs(30 * 60)..Duration::from_secs(90 * 60);

/// A time in which the device has had nothing to do.
pub(super) struct Idle {
    pub(super) status: Status,
    pub(super) since: TimestampMs,
    pub(super) last_poll: TimestampMs,
}

impl Idle {
    pub(super) fn is_poll_enough(&self, now: TimestampMs) -> bool {
        ROUTINE_PAUSE.contains(&now.since(self.last_poll)) && !is_day_over(self.since, now)
    }

    pub(super) fn has_same_pool(&self, shown: &Status) -> bool {
        let Status { pool, ids, digest, .. } = &self.status;
        shown.pool == *pool && shown.ids == *ids && shown.digest == *digest
    }

    pub(super) fn is_same_apart_from_pool(&self, shown: &Status) -> bool {
        let Status { pool, ids, digest, signed_prekey_age_ms, .. } = self.status.clone();
        Status { pool, ids, digest, signed_prekey_age_ms, ..*shown } == self.status
    }
}
