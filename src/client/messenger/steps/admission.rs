//! Decides whether an envelope is read, held or refused.
//!
//! A *held* envelope is stored undecrypted until its sender can be trusted, for example after a lookup or a decision.
//!
//! Anybody can create an envelope under any name. So an envelope without a payload, which the application never sees,
//! causes no lookup unless a listed device has sent it. Otherwise a node could send one under each name, and learn from
//! the lookups who this device's contacts are.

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
    step::{DAY, HOUR, Result, Step, StepContext, WAIT_MAX},
};
use crate::{
    flows::{ReceiveError, open_handshake},
    keystore::{
        PreKeysLeft, SqliteKeyStore,
        queues::{Held, HeldId, NewHeld},
    },
    messenger::items::Received,
    protocol::{
        Device,
        packet::{Body, HANDSHAKE_AD, Packet, VERSION},
    },
};

/// The maximum number of access keys from held envelopes that one lookup tries. The rest are tried if these are
/// refused.
const ENVELOPE_KEYS_MAX: u32 = 4;

/// An envelope that is authentic: it is from the owner of an identity key, but the name that it claims is not checked yet.
struct Incoming {
    from: PeerDevice,
    packet: Packet,
    handshake: Option<NewHandshake>,
    /// Why its handshake could not be opened.
    failure: Option<Failure>,
}

pub(in crate::messenger) enum Admission {
    Done(Processed),
    /// The envelope is held until the servers have been asked about the user.
    NeedsLookup(UserId, HeldId),
}

/// What has become of an envelope.
pub(in crate::messenger) struct Processed {
    pub(in crate::messenger) received: Received,
    /// A failed handshake is counted for the device's report.
    pub(in crate::messenger) failure: Option<Failure>,
    /// How many one-time prekeys are left after the envelope's handshake.
    pub(in crate::messenger) prekeys_left: Option<PreKeysLeft>,
    /// Another device of this user has sent an access key that this one did not know.
    pub(in crate::messenger) has_new_access_key: bool,
}

/// The access key in a held envelope.
pub(in crate::messenger) struct HeldKey {
    pub(in crate::messenger) key: EnvelopeKey,
    envelope: HeldId,
}

impl HeldKey {
    fn access_key(&self) -> AccessKey {
        self.key.key.key
    }
}

impl From<Received> for Processed {
    fn from(received: Received) -> Self {
        Self { received, failure: None, prekeys_left: None, has_new_access_key: false }
    }
}

impl StepContext {
    /// Reads an envelope that has just arrived, unless the servers must be asked first.
    pub(in crate::messenger) fn receive(
        &self,
        store: &SqliteKeyStore,
        bytes: &[u8],
    ) -> Result<Admission> {
        match unseal(&self.device, bytes) {
            Ok(mut incoming) => {
                self.open_handshake(store, &mut incoming)?;
                self.transact(store, |step| step.admit(incoming, bytes))
            }
            Err(reason) => self.transact(store, |step| {
                Ok(Admission::Done(step.refuse(Traffic::Payload, reason)?.into()))
            }),
        }
    }

    /// Reads, refuses or keeps each envelope that is held for `user` and is due.
    pub(in crate::messenger) fn process_held(
        &self,
        store: &SqliteKeyStore,
        user: &UserId,
    ) -> Result<Vec<(HeldId, Processed)>> {
        let mut all = Vec::new();
        for number in self.transact(store, |step| step.tx.held_due(user, step.now))? {
            let Some(held) = self.transact(store, |step| step.tx.held(number))? else { continue };
            let processed = match unseal(&self.device, &held.envelope) {
                Ok(mut incoming) => {
                    self.open_handshake(store, &mut incoming)?;
                    self.transact(store, |step| step.process_held(incoming, &held))?
                }
                // It was damaged on disk. Its sender has no receipt, and sends it again.
                Err(_) => {
                    self.transact(store, |step| step.drop_held(&held, Reason::Damaged))?.into()
                }
            };
            all.push((held.number, processed));
        }
        Ok(all)
    }

    /// Opens the envelope's handshake if that is new. Changes nothing in the key store.
    fn open_handshake(&self, store: &SqliteKeyStore, incoming: &mut Incoming) -> Result<()> {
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
    fn traffic(&self) -> Traffic {
        match self.packet.body {
            Body::Message { .. } => Traffic::Payload,
            Body::Notice { .. } | Body::Reply { .. } | Body::Logout => Traffic::Control,
        }
    }
}

impl Step<'_> {
    pub(in crate::messenger) fn held_keys(&self, user: &UserId) -> Result<Vec<HeldKey>> {
        let mut keys = Vec::new();
        for held in self.tx.held_with_untried_key(user, ENVELOPE_KEYS_MAX)? {
            if let Ok(incoming) = unseal(self.device, &held.envelope)
                && let Some(key) = incoming.packet.shared_access_key()
            {
                let key = EnvelopeKey { key, sender: incoming.from };
                keys.push(HeldKey { key, envelope: held.number });
            }
        }
        Ok(keys)
    }

    /// Stops trying the `refused` ones of these keys. Their envelopes still cause lookups.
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

    /// Stops trying these keys after a lookup that has run out of credentials.
    pub(in crate::messenger) fn give_up_keys(&self, gate: &Gate, keys: &[HeldKey]) -> Result<()> {
        for held in keys {
            // The key that came with a new account key is needed when the user accepts that.
            if !is_offered(gate, &held.key.sender) {
                self.tx.give_up_key(held.envelope)?;
            }
        }
        Ok(())
    }

    fn admit(&self, incoming: Incoming, bytes: &[u8]) -> Result<Admission> {
        if self.was_forgotten(&incoming)? {
            return Ok(Admission::Done(Received::Duplicate.into()));
        }
        let before = self.tx.trust(&incoming.from.user)?;
        let gate = self.apply_header(&incoming, None)?;
        if gate.is_blocked() {
            return Ok(Admission::Done(Received::Refused(Reason::Blocked).into()));
        }

        let has_changed = *gate != before;
        let is_fresh = !has_changed && (!gate.is_stale() || gate.is_paused());
        // A device that writes after its logout may have been restored.
        if !is_fresh || gate.is_logged_out(incoming.from.device) {
            return self.hold(&incoming, bytes, &gate);
        }
        if gate.check_sender(&incoming.from, incoming.traffic(), self.now).is_err() {
            return self.hold(&incoming, bytes, &gate);
        }
        self.read_incoming(incoming, &gate).map(Admission::Done)
    }

    /// Whether the envelope has a message that had arrived before its sender was forgotten.
    fn was_forgotten(&self, Incoming { from, packet, .. }: &Incoming) -> Result<bool> {
        let Body::Message { transmission, .. } = &packet.body else { return Ok(false) };
        let tombstone = self.tx.tombstone(&from.user)?;
        Ok(tombstone.is_some_and(|tombstone| tombstone.has_message(from.device, transmission)))
    }

    /// Applies what the packet says about its sender's user, and returns that user's gate.
    fn apply_header(&self, incoming: &Incoming, held: Option<&Held>) -> Result<Gate> {
        let Incoming { from, packet, .. } = incoming;
        if let Some(proof) = packet.pairing_proof.as_ref().filter(|_| from.user == *self.me()) {
            self.apply(self.me(), Evidence::PairingProof(proof))?;
        }
        if matches!(packet.body, Body::Logout) {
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

    fn hold(&self, incoming: &Incoming, envelope: &[u8], gate: &Gate) -> Result<Admission> {
        let from = &incoming.from;
        let user = &from.user;
        let traffic = incoming.traffic();
        // A notice may bring the access key that a held message lacks.
        let is_for_message = traffic == Traffic::Payload || self.tx.holds_payload(user)?;
        // A logout may arrive before a first message, which cannot be read without it. So the logout is held, unless
        // that would store the name of a forgotten user again.
        let is_logout = matches!(incoming.packet.body, Body::Logout);
        let may_precede_message = is_logout && self.tx.tombstone(user)?.is_none();
        if !is_for_message && !may_precede_message && !gate.is_known() {
            return Ok(Admission::Done(Received::Refused(Reason::NotListed).into()));
        }

        let is_listed = gate.check_listed(from.device, from.fingerprint()).is_ok();
        let is_pairing = user == self.me() && !self.is_listed()?;
        let new = NewHeld {
            user,
            envelope,
            traffic,
            is_from_contact: self.is_contact(gate) && (is_listed || is_offered(gate, from)),
            has_access_key: incoming.packet.access_key.is_some(),
            needs_lookup: is_pairing || is_for_message || is_listed,
        };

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

    fn process_held(&self, incoming: Incoming, held: &Held) -> Result<Processed> {
        // The sender may be on the list only since the envelope has arrived.
        let gate = self.apply_header(&incoming, Some(held))?;
        if gate.is_blocked() {
            self.tx.release(held.number)?;
            return Ok(Received::Refused(Reason::Blocked).into());
        }
        if let Err(reason) = gate.check_sender(&incoming.from, incoming.traffic(), held.arrived) {
            return Ok(self.keep_or_drop(held, &incoming.from, &gate, reason)?.into());
        }
        let was_held = self.tx.release(held.number)?;
        if !was_held {
            return Ok(Received::Duplicate.into());
        }
        self.read_incoming(incoming, &gate)
    }

    fn keep_or_drop(
        &self,
        held: &Held,
        from: &PeerDevice,
        gate: &Gate,
        mut reason: Reason,
    ) -> Result<Received> {
        // A clock that is ahead would make the last messages before a logout seem to have come long after it.
        let is_logged_out = reason == Reason::NotListed && gate.is_logged_out(from.device);
        if is_logged_out && held.arrived.since(self.confirmed.timestamp()) > HOUR {
            reason = Reason::Unavailable;
        }
        let expires = held.arrived.plus(WAIT_MAX);
        let is_expired = self.confirmed.has_reached(expires) && reason != Reason::Undecided;
        if reason.is_final() || is_expired {
            return self.drop_held(held, reason);
        }
        // A change of the trust record makes the envelope due at once, whatever time is set here.
        let retry = retry_at(held.arrived, self.now, DAY);
        let due = if self.tx.held_needs_lookup(gate.user())? { retry } else { retry.max(expires) };
        self.tx.hold_until(held.number, reason, due)?;
        Ok(Received::Held(reason))
    }

    fn drop_held(&self, held: &Held, reason: Reason) -> Result<Received> {
        let was_held = self.tx.release(held.number)?;
        if was_held { self.refuse(held.traffic, reason) } else { Ok(Received::Duplicate) }
    }

    fn read_incoming(
        &self,
        Incoming { from, packet, handshake, failure }: Incoming,
        gate: &Gate,
    ) -> Result<Processed> {
        let has_new_access_key = match packet.access_key {
            Some(key) if from.user == *self.me() => self.receive_access_key(key)?,
            Some(_) | None => false,
        };
        let prekeys_left = handshake.as_ref().map(|handshake| handshake.prekeys_left);
        let received = self.read(gate, &from, packet.body, handshake)?;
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

fn unseal(device: &Device, bytes: &[u8]) -> std::result::Result<Incoming, Reason> {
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
        // No device writes to itself, so this key was stolen. Removing a device could not undo what the thief says in
        // this device's own name.
        return Err(Reason::Damaged);
    }
    if unsealed.body.first() > Some(&VERSION) {
        return Err(Reason::NewerVersion);
    }
    let packet = decode(&unsealed.body).ok_or(Reason::Damaged)?;
    Ok(Incoming { from, packet, handshake: None, failure: None })
}
