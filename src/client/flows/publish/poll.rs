//! Lets an idle device make a single request, a *poll*, instead of the hourly maintenance.
//!
//! A poll compares the device's status with the one on which the last maintenance has acted.

use std::time::Duration;

use oncekey_api::device::Status;
use oncekey_types::PreKeyKind;

use crate::{
    flows::{Client, idle::Idle},
    keystore::KeyStoreError,
};

/// What a sync has left to do after a poll.
pub(crate) enum PollOutcome {
    /// There is nothing to do until the signed prekey is due.
    Unchanged { due_in: Duration },
    /// The keys need a maintenance, but the user's account is unchanged.
    PoolChanged,
    /// Both the keys and the account must be checked.
    Inconclusive,
}

impl Client {
    /// Notes that a maintenance has acted on `status`, and has left nothing to do.
    pub(crate) fn begin_polling(&self, status: Status) {
        let now = self.now();
        *self.idle.lock() = Some(Idle { status, since: now, last_poll: now });
    }

    /// Makes no request if the device already knows that it needs a maintenance.
    pub(crate) async fn poll(&self) -> Result<PollOutcome, KeyStoreError> {
        let now = self.now();
        let idle = self.idle.lock().take();
        let Some(idle) = idle.filter(|idle| idle.is_poll_enough(now)) else {
            return Ok(PollOutcome::Inconclusive);
        };

        self.drop_expired_secrets().await?;
        let state = self.state().await?;
        let due_in = self.due_in(state.current).await?;
        if due_in.is_zero() || state.pending.is_some() || state.seq != idle.status.seq {
            return Ok(PollOutcome::Inconclusive);
        }

        // The maintenance runs into the same error, and reports it.
        let Ok(shown) = self.get_status(PreKeyKind::X25519).await else {
            return Ok(PollOutcome::Inconclusive);
        };
        if !idle.is_same_apart_from_pool(&shown) {
            return Ok(PollOutcome::Inconclusive);
        }
        if !idle.has_same_pool(&shown) {
            return Ok(PollOutcome::PoolChanged);
        }

        *self.idle.lock() = Some(Idle { last_poll: now, ..idle });
        self.check_lists().await?;
        self.report_if_due().await;
        Ok(PollOutcome::Unchanged { due_in })
    }
}
