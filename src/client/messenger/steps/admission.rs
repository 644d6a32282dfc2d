//! Decides whether an envelope is read, held or refused.
//!
//! A *held* envelope is stored undecrypted until its sender can be trusted, for example after a lookup or a decision.
//!
//! Anybody can create an envelope under any name. So an envelope without a payload, which the application never sees,
//! causes no lookup unless a listed device has sent it. Otherwise a node could send one under each name, and learn from
//! the lookups who this device's contacts are.

use oncekey_types::{TimestampMs, UserId};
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
        Device, PeerDevice, Reason,
        packet::{Body, HANDSHAKE_AD, Packet, VERSION, decode},
        retry_at,
    },
    trust::{EnvelopeKey, Evidence, Gate, Header, Traffic},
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
}

/// The access keys found in held envelopes, and the ids of those envelopes.
#[derive(Default)]
pub(in crate::messenger) struct HeldKeys {
    pub(in crate::messenger) keys: Vec<EnvelopeKey>,
    pub(in crate::messenger) envelopes: Vec<HeldId>,
}

impl From<Received> for Processed {
    fn from(received: Received) -> Self {
        Self { received, failure: None, prekeys_left: None }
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
        let now = store.time().now;
        match open_handshake(store, &self.device, self.lifetimes, first, HANDSHAKE_AD, now) {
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
    pub(in crate::messenger) fn held_keys(&self, user: &UserId) -> Result<HeldKeys> {
        let mut held_keys = HeldKeys::default();
        for held in self.tx.held_with_untried_key(user, ENVELOPE_KEYS_MAX)? {
            held_keys.envelopes.push(held.number);
            if let Ok(Incoming { from, packet: Packet { access_key: Some(key), .. }, .. }) =
                unseal(self.device, &held.envelope)
            {
                held_keys.keys.push(EnvelopeKey { key, sender: from });
            }
        }
        Ok(held_keys)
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
        if !is_fresh {
            return self.hold(&incoming, bytes, &gate);
        }
        if gate.check_device(&incoming.from, incoming.traffic()).is_err() {
            return self.hold(&incoming, bytes, &gate);
        }
        let is_session_admitted = self.admit_session(&incoming)?;
        if !is_session_admitted {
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
    fn apply_header(&self, incoming: &Incoming, held_since: Option<TimestampMs>) -> Result<Gate> {
        let Incoming { from, packet, .. } = incoming;
        if let Some(proof) = packet.pairing_proof.as_ref().filter(|_| from.user == *self.me()) {
            self.apply(self.me(), Evidence::PairingProof(proof))?;
        }
        if matches!(packet.body, Body::Logout) {
            self.apply(&from.user, Evidence::Logout(from))?;
        }
        let header =
            Header { sender: from, list: packet.list, access_key: packet.access_key, held_since };
        let outcome = self.apply(&from.user, Evidence::Header(header))?;
        Ok(self.gate_of(outcome.record))
    }

    /// Raises a trust event if the envelope replaces the session of a trusted device. Returns false if the envelope
    /// must wait until that event is resolved.
    fn admit_session(&self, Incoming { from, packet, handshake, .. }: &Incoming) -> Result<bool> {
        let Body::Message { ciphertext, .. } = &packet.body else { return Ok(true) };
        let Some(handshake) = handshake else { return Ok(true) };
        // Another task may have accepted the handshake since it was opened.
        let is_new = self.tx.session(ciphertext.session, from)?.is_none();
        if !is_new || !self.is_replacement(from, handshake)? {
            return Ok(true);
        }
        self.report_replacement(from, Some(ciphertext.session))?;
        Ok(self.gate(&from.user)?.check_device(from, Traffic::Payload).is_ok())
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
            return Ok(Admission::Done(Received::Refused(Reason::UnknownSender).into()));
        }
        let is_listed = gate.check_listed(from.device, from.fingerprint()).is_ok();
        let is_offered =
            gate.offered_list().is_some_and(|list| list.has(from.device, &from.identity));
        let has_access_key = incoming.packet.access_key.is_some();
        let can_look_up = has_access_key || gate.lookup().is_some();
        let is_pairing = user == self.me() && !self.is_listed()?;
        let new = NewHeld {
            user,
            envelope,
            traffic,
            is_from_contact: self.is_contact(gate) && (is_listed || is_offered),
            has_access_key,
            needs_lookup: is_pairing || (can_look_up && (is_for_message || is_listed)),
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
        let gate = self.apply_header(&incoming, Some(held.arrived))?;
        if gate.is_blocked() {
            self.tx.release(held.number)?;
            return Ok(Received::Refused(Reason::Blocked).into());
        }
        if let Err(reason) = gate.check_sender(&incoming.from, incoming.traffic(), held.arrived) {
            return Ok(self.keep_or_drop(held, &gate, reason)?.into());
        }
        let is_session_admitted = self.admit_session(&incoming)?;
        if !is_session_admitted {
            return Ok(self.keep_or_drop(held, &gate, Reason::Undecided)?.into());
        }
        let was_held = self.tx.release(held.number)?;
        if !was_held {
            return Ok(Received::Duplicate.into());
        }
        self.read_incoming(incoming, &gate)
    }

    fn keep_or_drop(&self, held: &Held, gate: &Gate, mut reason: Reason) -> Result<Received> {
        // A clock that is ahead would make the last messages before a logout seem to have come long after it.
        if reason == Reason::LoggedOut && held.arrived.since(self.confirmed.timestamp()) > HOUR {
            reason = Reason::Unavailable;
        }
        let expires = held.arrived.plus(WAIT_MAX);
        let awaits_account_decision = gate.has_offer() && reason == Reason::Undecided;
        let is_expired = self.confirmed.has_reached(expires) && !awaits_account_decision;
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
        let prekeys_left = handshake.as_ref().map(|handshake| handshake.prekeys_left);
        let received = self.read(gate, &from, packet.body, handshake)?;
        Ok(Processed {
            received,
            failure: failure.filter(|_| received == Received::ResendRequested),
            prekeys_left,
        })
    }
}

fn unseal(device: &Device, bytes: &[u8]) -> std::result::Result<Incoming, Reason> {
    let unsealed = envelope::open(device.local(), bytes).map_err(|error| match error {
        EnvelopeError::DeviceMismatch => Reason::DeviceMismatch,
        EnvelopeError::InstallationMismatch => Reason::InstallationMismatch,
        EnvelopeError::Version { .. } => Reason::NewerVersion,
        _ => Reason::Damaged,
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
