//! Decides whether an envelope is read, held or refused.
//!
//! For each user, this device keeps a *trust record* with the pinned account key and device list.
//! The *gate* checks the sender against that record, and says whether the envelope may be read. If
//! not yet, the envelope is *held*: it is stored undecrypted until a lookup of the sender's device
//! list, or our user's decision about a changed key, lets it pass.
//!
//! Anybody can create an envelope under any sender's name. If every envelope could cause a lookup,
//! a malicious node could forge an envelope from each user, and learn from the lookups who this
//! device's contacts are. If it forged control messages, such as receipts, the application would
//! not even notice, because it never sees those. So a control message normally causes a lookup only
//! if its sender is on a device list that we have already pinned.

use std::{mem, ops::ControlFlow};

use oncekey_trust::{
    EnvelopeKey, Evidence, Gate, Header, Traffic,
    protocol::{PeerDevice, Reason, encoding::decode, retry_at},
};
use oncekey_types::{AccessKey, UserId};
use oncekey_x3dh::{
    Failure,
    envelope::{self, EnvelopeError},
    message::InitialMessage,
};

use super::{
    sessions::NewHandshake,
    step::{DAY, Result, Step, StepContext, WAIT_MAX},
};
use crate::{
    flows::{ReceiveError, open_handshake},
    keystore::{
        KeyStoreError, PreKeysLeft, SqliteKeyStore,
        queues::{Held, HeldId, NewHeld},
    },
    messenger::items::Received,
    protocol::{
        Device,
        packet::{Body, HANDSHAKE_AD, Packet, VERSION},
    },
};

/// The maximum number of access keys from held envelopes that one lookup tries. The rest are tried
/// if these are refused.
const ENVELOPE_KEYS_MAX: u32 = 4;

/// An unsealed envelope. Its sender has proven that it owns the identity key in `from`, but whether
/// that key belongs to the claimed user and device is not checked yet.
pub(super) struct Incoming {
    from: PeerDevice,
    packet: Packet,
    handshake: Option<NewHandshake>,
    /// Why its handshake could not be opened.
    failure: Option<Failure>,
    /// Whether `handshake` and `failure` are known.
    is_opened: bool,
}

/// The result of the first transaction for an envelope that has just arrived.
pub(in crate::messenger) enum Admission {
    Done(Processed),
    /// The envelope is held until the servers have been asked about the user.
    NeedsLookup(UserId, HeldId),
}

/// What has become of an envelope.
pub(in crate::messenger) struct Processed {
    pub(in crate::messenger) received: Received,
    /// Why the envelope's handshake failed. The caller counts this for the device's report to the
    /// servers.
    pub(in crate::messenger) failure: Option<Failure>,
    /// How many one-time prekeys are left after the envelope's handshake.
    pub(in crate::messenger) prekeys_left: Option<PreKeysLeft>,
    /// Another device of this user has sent an access key that this one did not know.
    pub(in crate::messenger) has_new_access_key: bool,
}

/// The access key in a held envelope.
pub(in crate::messenger) struct HeldKey {
    pub(in crate::messenger) candidate: EnvelopeKey,
    envelope: HeldId,
}

impl HeldKey {
    fn access_key(&self) -> AccessKey {
        let shared = &self.candidate.key;
        shared.key
    }
}

impl From<Received> for Processed {
    fn from(received: Received) -> Self {
        Self { received, failure: None, prekeys_left: None, has_new_access_key: false }
    }
}

impl StepContext {
    /// Reads, refuses or keeps each envelope that is held for `user` and is due.
    pub(in crate::messenger) fn process_held(
        &self,
        store: &SqliteKeyStore,
        user: &UserId,
    ) -> Result<Vec<(HeldId, Processed)>> {
        let mut all = Vec::new();
        for number in self.transact(store, |step| step.tx.held_due(user, step.now))? {
            let Some(held) = self.transact(store, |step| step.tx.held(number))? else { continue };
            let processed = match self.process_one_held(store, &held) {
                // Another task has used a prekey since the handshake was opened.
                Err(KeyStoreError::Stale) => self.process_one_held(store, &held),
                processed => processed,
            };
            all.push((held.number, processed?));
        }
        Ok(all)
    }

    fn process_one_held(&self, store: &SqliteKeyStore, held: &Held) -> Result<Processed> {
        let Ok(mut incoming) = unseal(&self.device, &held.envelope) else {
            // The envelope could be unsealed when it arrived, so it was damaged on disk. Its sender
            // gets no receipt, and will retransmit the message.
            return Ok(self.transact(store, |step| step.drop_held(held, Reason::Damaged))?.into());
        };
        self.open_handshake(store, &mut incoming)?;
        self.transact(store, |step| step.process_held(incoming, held))
    }

    /// Decrypts the envelope's handshake, unless this device has accepted it before, and puts the
    /// result or the failure into `incoming`. Changes nothing in the key store.
    pub(super) fn open_handshake(
        &self,
        store: &SqliteKeyStore,
        incoming: &mut Incoming,
    ) -> Result<()> {
        if mem::replace(&mut incoming.is_opened, true) {
            return Ok(());
        }
        let Body::Message { ciphertext, .. } = &incoming.packet.body else { return Ok(()) };
        let Some(first) = &ciphertext.handshake else { return Ok(()) };

        match open_handshake(store, &self.device, self.lifetimes, first, HANDSHAKE_AD) {
            Ok(Some((opened, signed_prekey))) => {
                let Ok(message) = InitialMessage::from_bytes(first) else { return Ok(()) };
                let prekeys_left = store.prekeys_left_after(&message)?;
                incoming.handshake =
                    NewHandshake::check(opened, signed_prekey, prekeys_left, &incoming.from);
            }
            Ok(None) => {}
            Err(ReceiveError::Store(error)) => return Err(error),
            Err(error) => incoming.failure = error.failure(),
        }
        Ok(())
    }
}

impl Incoming {
    pub(super) fn user(&self) -> &UserId {
        &self.from.user
    }

    pub(super) fn begins_session(&self) -> bool {
        self.handshake.is_some()
    }

    pub(super) fn has_unopened_handshake(&self) -> bool {
        let Body::Message { ciphertext, .. } = &self.packet.body else { return false };
        ciphertext.handshake.is_some() && !self.is_opened
    }

    /// Forgets a handshake that was opened but not accepted, so that it is opened again.
    pub(super) fn close_handshake(&mut self) {
        if self.handshake.take().is_some() {
            self.is_opened = false;
        }
    }

    fn traffic(&self) -> Traffic {
        match self.packet.body {
            Body::Message { .. } => Traffic::Payload,
            Body::Notice { .. } | Body::Reply { .. } | Body::Logout { .. } => Traffic::Control,
        }
    }
}

impl Step<'_> {
    /// Returns the access keys in the newest held envelopes of `user` that the servers have not
    /// refused yet. A lookup tries them, so that it can stay anonymous.
    pub(in crate::messenger) fn held_keys(&self, user: &UserId) -> Result<Vec<HeldKey>> {
        let mut keys = Vec::new();
        for held in self.tx.held_with_untried_key(user, ENVELOPE_KEYS_MAX)? {
            if let Ok(incoming) = unseal(self.device, &held.envelope)
                && let Some(key) = incoming.packet.shared_access_key()
            {
                let candidate = EnvelopeKey { key, sender: incoming.from };
                keys.push(HeldKey { candidate, envelope: held.number });
            }
        }
        Ok(keys)
    }

    /// Records which of `keys` the servers have refused, so that they are not tried again. The
    /// senders of their envelopes are still looked up, with other credentials.
    pub(in crate::messenger) fn mark_keys_refused(
        &self,
        keys: &[HeldKey],
        refused: &[AccessKey],
    ) -> Result<()> {
        for held in keys.iter().filter(|held| refused.contains(&held.access_key())) {
            self.tx.mark_key_refused(held.envelope)?;
        }
        Ok(())
    }

    /// Stops trying `keys`, after the servers have refused them all and the lookup may not fall
    /// back to our token. The envelopes that brought these keys cause no further lookups, unless
    /// they are from a contact.
    pub(in crate::messenger) fn give_up_keys(&self, gate: &Gate, keys: &[HeldKey]) -> Result<()> {
        for held in keys {
            // The sender may be listed under a new account key that our user has yet to accept.
            // Keep its access key then, because the lookup after that decision needs it.
            if !is_offered(gate, &held.candidate.sender) {
                self.tx.give_up_key(held.envelope)?;
            }
        }
        Ok(())
    }

    /// Decides about an envelope that has just arrived. Continues with the gate if the envelope
    /// can be read at once, because its sender passes that gate without a new lookup.
    pub(super) fn admit(
        &self,
        incoming: &Incoming,
        bytes: &[u8],
    ) -> Result<ControlFlow<Admission, Gate>> {
        let done = |received: Received| Ok(ControlFlow::Break(Admission::Done(received.into())));
        if self.was_forgotten(incoming)? {
            return done(Received::Duplicate);
        }

        let before = self.tx.trust(&incoming.from.user)?;
        let gate = self.apply_header(incoming, None)?;
        if gate.is_blocked() {
            return done(Received::Refused(Reason::Blocked));
        }

        // Look the user up first if the header has changed the trust record, or if the pinned list
        // is stale and lookups are not backing off after a failure.
        let has_changed = *gate != before;
        let is_refresh_due = gate.is_stale() && !gate.is_paused();
        // The sender may have registered since the last lookup, and then it must be answered.
        let is_unregistered = !gate.is_registered(incoming.from.device);
        if has_changed || is_refresh_due || is_unregistered {
            return self.hold(incoming, bytes, &gate).map(ControlFlow::Break);
        }
        if gate.check_sender(&incoming.from, incoming.traffic(), self.now).is_err() {
            return self.hold(incoming, bytes, &gate).map(ControlFlow::Break);
        }
        Ok(ControlFlow::Continue(gate))
    }

    /// Whether the envelope repeats a message that had already arrived when the application erased
    /// its sender with `Messenger::forget`.
    fn was_forgotten(&self, Incoming { from, packet, .. }: &Incoming) -> Result<bool> {
        let Body::Message { transmission, .. } = &packet.body else { return Ok(false) };
        let tombstone = self.tx.tombstone(&from.user)?;
        Ok(tombstone.is_some_and(|tombstone| tombstone.has_message(from.device, transmission)))
    }

    /// Applies the evidence in a packet to the trust record of the sender's user: a pairing proof,
    /// a logout, the `seq` of the device list, and the access key. Returns the updated gate.
    fn apply_header(&self, incoming: &Incoming, held: Option<&Held>) -> Result<Gate> {
        let Incoming { from, packet, .. } = incoming;
        if let Some(proof) = packet.pairing_proof.as_ref().filter(|_| from.user == *self.me()) {
            self.apply(self.me(), Evidence::PairingProof(proof))?;
        }
        if let Body::Logout { .. } = packet.body {
            self.apply(&from.user, Evidence::Logout(from))?;
        }

        let header = Header {
            sender: from,
            list: packet.list,
            access_key: packet.shared_access_key(),
            is_held: held.is_some(),
        };
        let outcome = self.apply(&from.user, Evidence::Header(header))?;
        Ok(self.gate_of(outcome.record))
    }

    /// Stores an envelope whose sender cannot be trusted yet, and decides whether it justifies a
    /// lookup. A control message from an unknown user is refused instead, unless a message may
    /// depend on it.
    fn hold(&self, incoming: &Incoming, envelope: &[u8], gate: &Gate) -> Result<Admission> {
        let from = &incoming.from;
        let user = &from.user;
        let traffic = incoming.traffic();

        // If a message of this user is held, hold the control message too. It may bring the access
        // key that we need in order to look the user up.
        let is_for_message = traffic == Traffic::Payload || self.tx.holds_payload(user)?;
        if !is_for_message && !gate.is_known() {
            return Ok(Admission::Done(Received::Refused(Reason::NotListed).into()));
        }

        // Envelopes from the known devices of contacts have a separate storage budget, so that
        // forged envelopes cannot evict them. The module's documentation explains `needs_lookup`.
        let is_sender_listed = gate.check_listed(from.device, from.fingerprint()).is_ok();
        let is_pairing = user == self.me() && !self.is_listed()?;
        let new = NewHeld {
            user,
            envelope,
            traffic,
            is_from_contact: self.is_contact(gate) && (is_sender_listed || is_offered(gate, from)),
            has_access_key: incoming.packet.access_key.is_some(),
            needs_lookup: is_pairing || is_for_message || is_sender_listed,
        };

        // Store the envelope, and evict older envelopes until the budget is met.
        let number = self.tx.hold(&new, self.now)?;
        while let Some(oldest) = self.tx.held_in_excess(&new, number)? {
            self.drop_held(&oldest, oldest.reason)?;
            self.tx.forget_unknown_senders()?;
        }

        if new.needs_lookup {
            return Ok(Admission::NeedsLookup(user.clone(), number));
        }
        self.tx.hold_until(number, Reason::Unconfirmed, self.now.plus(WAIT_MAX))?;
        Ok(Admission::Done(Received::Held(Reason::Unconfirmed).into()))
    }

    /// Checks the sender of a held envelope again, and reads the envelope if the sender now passes
    /// the gate.
    fn process_held(&self, incoming: Incoming, held: &Held) -> Result<Processed> {
        // Apply the header again, because the sender may not have been on the pinned list when the
        // envelope arrived.
        let gate = self.apply_header(&incoming, Some(held))?;
        if gate.is_blocked() {
            self.tx.release(held.number)?;
            return Ok(Received::Refused(Reason::Blocked).into());
        }

        let is_from_former =
            match gate.check_sender(&incoming.from, incoming.traffic(), held.arrived) {
                Ok(()) => false,
                Err(reason) if self.is_former(&gate, &incoming.from, held, reason) => true,
                Err(reason) => return Ok(self.keep_or_drop(held, &gate, reason)?.into()),
            };

        // Another task may have processed the same envelope since it was loaded.
        let was_held = self.tx.release(held.number)?;
        if !was_held {
            return Ok(Received::Duplicate.into());
        }

        if is_from_former {
            let Incoming { from, packet, handshake, .. } = incoming;
            return Ok(self.read_from_former(&gate, &from, packet, handshake)?.into());
        }
        self.read_incoming(incoming, &gate)
    }

    /// Handles a held envelope whose sender the gate still refuses for `reason`. The envelope is
    /// dropped if the reason is final or it has waited too long, and is rescheduled otherwise. It
    /// never expires while it waits for the user's decision.
    fn keep_or_drop(&self, held: &Held, gate: &Gate, reason: Reason) -> Result<Received> {
        let expires = held.arrived.plus(WAIT_MAX);
        let is_expired = self.confirmed_time.has_reached(expires) && reason != Reason::Undecided;
        if reason.is_final() || is_expired {
            return self.drop_held(held, reason);
        }

        // Retry with a backoff if a lookup may help, and otherwise only when the envelope expires.
        // In both cases, a change of the trust record makes the envelope due at once.
        let retry = retry_at(held.arrived, self.now, DAY);
        let due = if self.tx.held_needs_lookup(gate.user())? { retry } else { retry.max(expires) };
        self.tx.hold_until(held.number, reason, due)?;
        Ok(Received::Held(reason))
    }

    fn drop_held(&self, held: &Held, reason: Reason) -> Result<Received> {
        let was_held = self.tx.release(held.number)?;
        if was_held { self.refuse(held.traffic, reason) } else { Ok(Received::Duplicate) }
    }

    pub(super) fn read_incoming(
        &self,
        Incoming { from, packet, handshake, failure, .. }: Incoming,
        gate: &Gate,
    ) -> Result<Processed> {
        let is_own_device = from.user == *self.me() && !gate.is_logged_out(from.device);
        let has_new_access_key = match packet.access_key {
            Some(key) if is_own_device => self.receive_access_key(key)?,
            Some(_) | None => false,
        };

        let prekeys_left = handshake.as_ref().map(|handshake| handshake.prekeys_left);
        let received = self.read(gate, &from, packet, handshake)?;
        Ok(Processed {
            received,
            failure: failure.filter(|_| received == Received::ResendRequested),
            prekeys_left,
            has_new_access_key,
        })
    }
}

/// Whether `peer` is on the list of an account key that awaits the user's decision.
fn is_offered(gate: &Gate, peer: &PeerDevice) -> bool {
    gate.offered_list().is_some_and(|list| list.has(peer.device, &peer.identity))
}

/// Opens the sealed-sender layer of an envelope, and decodes the packet inside.
pub(super) fn unseal(device: &Device, bytes: &[u8]) -> std::result::Result<Incoming, Reason> {
    let unsealed = envelope::open(device.local(), bytes).map_err(|error| {
        tracing::debug!(%error, "an envelope cannot be opened");
        match error {
            EnvelopeError::Version { .. } => Reason::NewerVersion,
            _ => Reason::Damaged,
        }
    })?;

    let user = unsealed.sender.user_id().ok_or(Reason::Damaged)?;
    let from = PeerDevice { user, device: unsealed.sender.device(), identity: unsealed.identity };
    if from.identity == *device.identity().public() {
        // No device writes to itself, so the sender has stolen our identity key. Refuse the
        // envelope. If we accepted a contact's key from it, that key would be recorded as coming
        // from this device, and removing another device could never withdraw it.
        return Err(Reason::Damaged);
    }

    if unsealed.body.first() > Some(&VERSION) {
        return Err(Reason::NewerVersion);
    }
    let packet = decode(&unsealed.body).ok_or(Reason::Damaged)?;
    Ok(Incoming { from, packet, handshake: None, failure: None, is_opened: false })
}
