//! The context of every step, and the limits that several of them use.

use std::{cell::RefCell, sync::Arc, time::Duration};

use oncekey_trust::{
    Decision, Evidence, Gate, Outcome, Policy, TrustRecord,
    protocol::{ConfirmedTime, Expiry, Time},
};
use oncekey_types::{TimestampMs, UserId};
use oncekey_x3dh::envelope;

use crate::{
    keystore::{Durability, KeyStoreError, SqliteKeyStore, queues::Tx},
    protocol::{Device, Lifetimes, packet::Payload},
};

pub(super) type Result<T> = std::result::Result<T, KeyStoreError>;

pub(super) const HOUR: Duration = Duration::from_secs(60 * 60);
pub(super) const DAY: Duration = HOUR.saturating_mul(24);
/// How long a message waits until it can be sent or read, and how long the keys for a late one are kept.
pub(super) const WAIT_MAX: Duration = DAY.saturating_mul(30);
/// How long a receipt may take after each transmission; 30 days in all.
pub(super) const RECEIPT_WAITS: [Duration; 5] =
    [HOUR, DAY, DAY.saturating_mul(3), DAY.saturating_mul(8), DAY.saturating_mul(18)];
/// How often a message is sent again because it could not be decrypted. Each time may take a one-time prekey.
pub(super) const REPAIRS_MAX: u32 = 8;
/// The longest payload that fits an envelope beside the longest handshake and all headers.
pub(super) const PAYLOAD_MAX_BYTES: usize = envelope::BODY_MAX_BYTES - 3 * 1024;
/// The maximum number of entries in a page of the inbox or the outbox.
pub(in crate::messenger) const PAGE_MAX: usize = 256;
/// A page ends early once it has reached this size.
pub(super) const PAGE_MAX_BYTES: usize = 4 * 1024 * 1024;

/// The device and its settings. It owns these, so that it can move to a blocking thread.
#[derive(Clone)]
pub(in crate::messenger) struct StepContext {
    pub(in crate::messenger) device: Arc<Device>,
    pub(in crate::messenger) lifetimes: Lifetimes,
    pub(in crate::messenger) policy: Policy,
}

/// An open transaction of a messenger.
pub(in crate::messenger) struct Step<'a> {
    pub(in crate::messenger) tx: Tx<'a>,
    /// The estimate of the time, for timestamps and schedules. Nothing irreversible may rest on it.
    pub(in crate::messenger) now: TimestampMs,
    pub(in crate::messenger) confirmed: ConfirmedTime,
    clock_set_back: Option<TimestampMs>,
    pub(super) device: &'a Device,
    pub(in crate::messenger) policy: Policy,
    /// The payload that was read last. Decoding one validates the keys of all its recipients, so doing that for each of
    /// their devices would take quadratic time.
    pub(super) last_payload: RefCell<Option<Payload>>,
}

impl StepContext {
    /// Runs a step with a checkpoint, because nearly every step that writes replaces a ratchet or erases a message.
    pub(in crate::messenger) fn transact<R>(
        &self,
        store: &SqliteKeyStore,
        step: impl FnOnce(&Step<'_>) -> Result<R>,
    ) -> Result<R> {
        self.transact_with(Durability::Checkpointed, store, step)
    }

    pub(in crate::messenger) fn transact_with<R>(
        &self,
        durability: Durability,
        store: &SqliteKeyStore,
        step: impl FnOnce(&Step<'_>) -> Result<R>,
    ) -> Result<R> {
        let Self { ref device, policy, .. } = *self;
        store.transact(durability, |tx| {
            let Time { now, confirmed, set_back: clock_set_back } = store.time();
            let last_payload = RefCell::default();
            step(&Step { tx, now, confirmed, clock_set_back, device, policy, last_payload })
        })
    }
}

impl Step<'_> {
    pub(in crate::messenger) fn me(&self) -> &UserId {
        self.device.user()
    }

    pub(in crate::messenger) fn gate(&self, user: &UserId) -> Result<Gate> {
        Ok(self.gate_of(self.tx.trust(user)?))
    }

    pub(super) fn gate_of(&self, record: TrustRecord) -> Gate {
        Gate::new(record, self.me(), self.policy, self.now).with_clock_set_back(self.clock_set_back)
    }

    pub(in crate::messenger) fn apply(
        &self,
        user: &UserId,
        evidence: Evidence<'_>,
    ) -> Result<Outcome> {
        self.tx.apply(self.device, user, evidence, self.now)
    }

    pub(in crate::messenger) fn decide(
        &self,
        user: &UserId,
        decision: Decision<'_>,
    ) -> Result<Outcome> {
        self.apply(user, Evidence::Decision(decision))
    }

    /// Whether the record is of this user, or of one whom this user has written to or added.
    /// Anybody else gets replies only to messages that the application sees, because a reply
    /// reveals when the device is online.
    pub(super) fn is_contact(&self, record: &TrustRecord) -> bool {
        record.user() == self.me() || record.is_contact()
    }

    pub(super) fn ago(&self, time: Duration) -> ConfirmedTime {
        self.confirmed.minus(time)
    }

    pub(super) fn expiry(&self, deadline: TimestampMs) -> Expiry {
        if self.confirmed.has_reached(deadline) {
            Expiry::Passed
        } else if deadline <= self.now {
            Expiry::Unconfirmed
        } else {
            Expiry::Pending
        }
    }
}
