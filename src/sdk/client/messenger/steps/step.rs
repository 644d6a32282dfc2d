//! [`Step`], a messenger's transaction on the key store, and the limits and helpers that several
//! steps share.

use std::{cell::RefCell, sync::Arc, time::Duration};

use oncekey_trust::{
    Decision, Evidence, Gate, Outcome, Policy, TrustRecord,
    protocol::{ConfirmedTime, Expiry, Time},
};
use oncekey_types::{TimestampMs, UserId};
use oncekey_x3dh::envelope;
use rand_core::Rng as _;

use crate::{
    flows::os_random,
    keystore::{
        Durability, KeyStoreError, SqliteKeyStore,
        queues::{Delivery, NewMessage, Tx},
    },
    protocol::{
        Device, Lifetimes,
        packet::{Acks, Content, MessageId, Payload, SyncMessage},
    },
};

pub(super) type Result<T> = std::result::Result<T, KeyStoreError>;

pub(super) const HOUR: Duration = Duration::from_secs(60 * 60);
pub(super) const DAY: Duration = HOUR.saturating_mul(24);
/// The longest time that a message waits to be sent or read. Skipped message keys and retired
/// sessions are kept for the same time, for messages that arrive late.
pub(super) const WAIT_MAX: Duration = DAY.saturating_mul(30);
/// How long a receipt may take after each transmission; 30 days in all.
pub(super) const RECEIPT_WAITS: [Duration; 5] =
    [HOUR, DAY, DAY.saturating_mul(3), DAY.saturating_mul(8), DAY.saturating_mul(18)];
/// The maximum number of times that a message is resent because it could not be decrypted. Each
/// resend may need a new session, and so use up one of the recipient's one-time prekeys.
pub(super) const REPAIRS_MAX: u32 = 8;
/// The longest payload that fits an envelope beside all headers and the longest handshake, which
/// has a crossing proof.
pub(super) const PAYLOAD_MAX_BYTES: usize = envelope::BODY_MAX_BYTES - 5 * 1024;
/// The maximum number of entries in a page of the inbox or the outbox.
pub(in crate::messenger) const PAGE_MAX: usize = 256;
/// A page ends early once it has reached this size.
pub(super) const PAGE_MAX_BYTES: usize = 4 * 1024 * 1024;

/// What a step needs besides the key store. It borrows nothing, so that it can move to a blocking
/// thread.
#[derive(Clone)]
pub(in crate::messenger) struct StepContext {
    pub(in crate::messenger) device: Arc<Device>,
    pub(in crate::messenger) lifetimes: Lifetimes,
    pub(in crate::messenger) policy: Policy,
}

/// An open transaction of a messenger.
pub(in crate::messenger) struct Step<'a> {
    pub(in crate::messenger) tx: Tx<'a>,
    /// The estimated time, for timestamps and schedules. It follows the device's clock, which may
    /// be wrong, so nothing irreversible may depend on it.
    pub(in crate::messenger) now: TimestampMs,
    /// A time that has certainly been reached, for erasing data and giving up messages. One wrong
    /// reading of the clock cannot advance it.
    pub(in crate::messenger) confirmed_time: ConfirmedTime,
    clock_set_back: Option<TimestampMs>,
    pub(super) device: &'a Device,
    pub(in crate::messenger) policy: Policy,
    /// Caches the payload that was read last. Decoding a payload validates the keys of all its
    /// recipients, so decoding it again for each of their devices would take quadratic time.
    last_payload: RefCell<Option<Payload>>,
}

impl StepContext {
    /// Runs `step` in one transaction, followed by a checkpoint of SQLite's write-ahead log. Nearly
    /// every step that writes replaces a ratchet or erases a message, and the checkpoint removes
    /// the old bytes from the files.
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
            let Time { now, confirmed: confirmed_time, set_back: clock_set_back } = store.time();
            let last_payload = RefCell::default();
            step(&Step { tx, now, confirmed_time, clock_set_back, device, policy, last_payload })
        })
    }
}

impl Step<'_> {
    pub(in crate::messenger) fn me(&self) -> &UserId {
        self.device.user()
    }

    /// Loads the trust record of `user` as a gate, which says which of the user's devices may be
    /// written to and read from.
    pub(in crate::messenger) fn gate(&self, user: &UserId) -> Result<Gate> {
        Ok(self.gate_of(self.tx.trust(user)?))
    }

    pub(super) fn gate_of(&self, record: TrustRecord) -> Gate {
        Gate::new(record, self.me(), self.policy, self.now).with_clock_set_back(self.clock_set_back)
    }

    /// Updates the trust record of `user` with `evidence`.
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

    /// Whether the record belongs to this device's own user, or to a user whom we have written to
    /// or added by contact code.
    ///
    /// A reply reveals when the device is online. So all other users get replies only to messages
    /// that the application sees.
    pub(super) fn is_contact(&self, record: &TrustRecord) -> bool {
        record.user() == self.me() || record.is_contact()
    }

    pub(super) fn ago(&self, time: Duration) -> ConfirmedTime {
        self.confirmed_time.minus(time)
    }

    /// Whether `deadline` has passed. The answer is `Unconfirmed` if the estimated time has reached
    /// it, but the confirmed time has not.
    pub(super) fn expiry(&self, deadline: TimestampMs) -> Expiry {
        if self.confirmed_time.has_reached(deadline) {
            Expiry::Passed
        } else if deadline <= self.now {
            Expiry::Unconfirmed
        } else {
            Expiry::Pending
        }
    }

    /// Stores a sync message for the other devices of this user, and returns its id.
    pub(super) fn store_sync_message(&self, sync: SyncMessage) -> Result<MessageId> {
        let payload = self.new_payload(None, sync);
        let to = std::slice::from_ref(self.me());
        let new = NewMessage {
            id: payload.id,
            payload: Some(&payload),
            digest: None,
            to,
            lifetime: None,
        };
        self.tx.add_message(&new, self.now)?;
        Ok(payload.id)
    }

    /// Stores a *notice*, which tells the users `to` that our device list or access key has
    /// changed. It replaces their pending notices: a notice consists only of the packet's header,
    /// which is filled in when it is sent, so they would all say the same.
    pub(in crate::messenger) fn notify(&self, to: &[UserId]) -> Result<()> {
        for user in to {
            self.tx.delete_notices(user)?;
        }
        self.tx.add_message(
            &NewMessage { id: new_id(), payload: None, digest: None, to, lifetime: None },
            self.now,
        )
    }

    pub(super) fn new_payload(&self, content: Option<Content>, sync: SyncMessage) -> Payload {
        Payload {
            id: new_id(),
            content,
            sync: Some(sync),
            sent_at: self.now,
            acks: Acks::default(),
            expires_at: None,
        }
    }

    /// Returns the payload as the delivery's user may see it, or `None` if the stored message is
    /// damaged. Only this user's own devices get the sync message in it.
    ///
    /// The row of a delivery is not authenticated, so an attacker who can write to the database
    /// file could redirect it to another user. The stored payload is authenticated, so this checks
    /// the delivery's user against the recipients in the payload.
    pub(super) fn payload_for(&self, delivery: &Delivery) -> Result<Option<Payload>> {
        let user = delivery.target.user();
        let payload = self.with_payload(delivery, |payload| {
            if user == self.me() {
                return Some(payload.clone());
            }
            payload.sync.as_ref()?.recipients.contains(user).then(|| payload.without_sync())
        });
        Ok(payload?.flatten())
    }

    /// Reads the whole payload of a delivery, or returns `None` if it is damaged. An error would
    /// stop all other messages, too.
    pub(super) fn with_payload<R>(
        &self,
        delivery: &Delivery,
        read: impl FnOnce(&Payload) -> R,
    ) -> Result<Option<R>> {
        let mut last = self.last_payload.borrow_mut();
        let payload = match last.take().filter(|payload| payload.id == delivery.id) {
            Some(payload) => payload,
            None => match self.tx.payload(delivery) {
                Err(KeyStoreError::Damaged { .. }) => return Ok(None),
                payload => payload?,
            },
        };
        Ok(Some(read(last.insert(payload))))
    }
}

pub(super) fn new_id() -> MessageId {
    let mut id = [0; 16];
    os_random().fill_bytes(&mut id);
    MessageId(id)
}
