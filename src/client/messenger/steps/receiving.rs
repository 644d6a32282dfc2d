//! From an envelope to the inbox.
//!
//! One transaction erases the one-time prekeys, saves the ratchet, remembers the message, notes the receipt that is owed
//! and fills the inbox. So a text is either in the inbox, or its envelope can still be read.

use std::collections::BTreeMap;

use oncekey_types::{AccessKey, TimestampMs, UserId};
use oncekey_x3dh::{
    Expectations, Failure,
    envelope::{self, EnvelopeError},
    keys::SignedPreKeyPair,
    ratchet::Ratchet,
    responder::Opened,
};
use zeroize::Zeroizing;

use super::{
    step::{DAY, Local, Result, Step, WAIT_MAX},
    trust::{Kind, Trust},
};
use crate::{
    flows::{ReceiveError, open_handshake, os_random},
    keystore::{
        KeyStoreError, SessionId, SqliteKeyStore,
        queues::{Arrival, ArrivalState, Entry, Held, Owed, PeerDevice},
    },
    messenger::items::Received,
    protocol::{
        PinnedDeviceList, Reason,
        packet::{Body, Ciphertext, HANDSHAKE_AD, Packet, Payload, Transmission, VERSION, decode},
    },
};

/// Most envelopes that are held. Anybody can send them, so the oldest make room; an honest sender sends them again.
const HELD_MAX: u32 = 2_000;

/// An envelope that is authentic: it is from the owner of an identity key, who may or may not be who it says.
struct Arriving {
    from: PeerDevice,
    packet: Packet,
    /// The handshake of a session that this device does not have yet, and its signed prekey.
    handshake: Option<(Opened, SignedPreKeyPair)>,
    /// Why such a handshake could not be opened.
    failure: Option<Failure>,
}

/// What has become of an envelope.
pub(in crate::messenger) enum Verdict {
    /// It is dealt with. A failed handshake is counted for the device's report.
    Done(Received, Option<Failure>),
    /// It is held under this number until the servers have been asked about the user.
    Check(UserId, i64),
}

impl Local {
    /// Reads an envelope that has just arrived, unless the servers must be asked first.
    pub(in crate::messenger) fn receive(
        &self,
        store: &SqliteKeyStore,
        bytes: &[u8],
    ) -> Result<Verdict> {
        let arriving = self.open(store, bytes)?;
        self.transact(store, |step| match arriving {
            Ok(arriving) => step.arrive(arriving, bytes),
            Err(reason) => Ok(Verdict::Done(step.refuse(reason)?, None)),
        })
    }

    /// Reads, refuses or keeps each envelope that is held for `user` and is due, and returns what has become of them.
    pub(in crate::messenger) fn process_held(
        &self,
        store: &SqliteKeyStore,
        user: &UserId,
    ) -> Result<Vec<(i64, Verdict)>> {
        let mut verdicts = Vec::new();
        for held in self.transact(store, |step| step.tx.held_due(user, step.now))? {
            let arriving = self.open(store, &held.envelope)?;
            let verdict = self.transact(store, |step| match arriving {
                Ok(arriving) => step.process_held(arriving, &held),
                // It was damaged on disk. Its sender has no receipt, and sends it again.
                Err(_) => {
                    step.tx.release(held.number)?;
                    Ok(Verdict::Done(step.refuse(Reason::Damaged)?, None))
                }
            });
            verdicts.push((held.number, verdict?));
        }
        Ok(verdicts)
    }

    /// The access key in the newest envelope that is held for `user`, and who has sent it.
    pub(in crate::messenger) fn held_access_key(
        &self,
        step: &Step<'_>,
        user: &UserId,
    ) -> Result<Option<(AccessKey, PeerDevice)>> {
        let unsealed = step.tx.newest_held(user)?.and_then(|held| self.unseal(&held.envelope).ok());
        Ok(unsealed.and_then(|(from, packet)| Some((packet.access_key?, from))))
    }

    /// Adopts that access key if its sender is listed by now.
    pub(in crate::messenger) fn adopt_held_access_key(
        &self,
        step: &Step<'_>,
        user: &UserId,
    ) -> Result<()> {
        if let Some((key, from)) = self.held_access_key(step, user)?
            && step.trust(user)?.lists(from.device, from.identity.as_bytes()).is_ok()
        {
            step.tx.update_contact(user, |it| it.adopt(key))?;
        }
        Ok(())
    }

    /// Opens an envelope, and its handshake if that is new. Changes nothing.
    fn open(
        &self,
        store: &SqliteKeyStore,
        bytes: &[u8],
    ) -> Result<std::result::Result<Arriving, Reason>> {
        let (from, packet) = match self.unseal(bytes) {
            Ok(unsealed) => unsealed,
            Err(reason) => return Ok(Err(reason)),
        };
        let mut arriving = Arriving { from, packet, handshake: None, failure: None };
        if let Body::Message { ciphertext: Ciphertext { handshake: Some(first), .. }, .. } =
            &arriving.packet.body
        {
            match open_handshake(store, &self.device, self.lifetimes, first, HANDSHAKE_AD, self.now)
            {
                Ok(handshake) => arriving.handshake = handshake,
                Err(ReceiveError::Store(error)) => return Err(error),
                Err(error) => arriving.failure = error.failure(),
            }
        }
        Ok(Ok(arriving))
    }

    fn unseal(&self, bytes: &[u8]) -> std::result::Result<(PeerDevice, Packet), Reason> {
        let unsealed = envelope::open(self.device.local(), bytes).map_err(|error| match error {
            EnvelopeError::OtherDevice => Reason::OtherDevice,
            EnvelopeError::OtherInstallation => Reason::OtherInstallation,
            EnvelopeError::Version { .. } => Reason::NewerVersion,
            _ => Reason::Damaged,
        })?;
        let user = unsealed.sender.user_id().ok_or(Reason::Damaged)?;
        let from =
            PeerDevice { user, device: unsealed.sender.device(), identity: unsealed.identity };
        if unsealed.body.first() > Some(&VERSION) {
            return Err(Reason::NewerVersion);
        }
        Ok((from, decode(&unsealed.body).ok_or(Reason::Damaged)?))
    }
}

impl Arriving {
    fn kind(&self) -> Kind {
        match self.packet.body {
            Body::Message { .. } => Kind::Payload,
            Body::Notice { .. } | Body::Reply { .. } => Kind::Control,
        }
    }
}

impl Step<'_> {
    fn arrive(&self, arriving: Arriving, bytes: &[u8]) -> Result<Verdict> {
        let user = arriving.from.user.clone();
        let has_news = self.take_header(&arriving)?;
        let trust = self.trust(&user)?;
        let is_trusted = trust.of(&arriving.from, arriving.kind()).is_ok();
        if is_trusted && !has_news && (!trust.is_stale() || trust.is_paused()) {
            return self.read(arriving);
        }
        let number = self.tx.hold(&user, bytes, self.now)?;
        if let Some(oldest) = self.tx.held_in_excess(HELD_MAX, number)? {
            self.tx.release(oldest.number)?;
            self.refuse(oldest.reason)?;
        }
        Ok(Verdict::Check(user, number))
    }

    /// Notes what a listed device says about its user's keys. Returns whether any of it is new.
    fn take_header(&self, Arriving { from, packet, .. }: &Arriving) -> Result<bool> {
        let (trust, identity) = (self.trust(&from.user)?, *from.identity.as_bytes());
        if trust.lists(from.device, &identity).is_err() {
            return Ok(false);
        }
        let is_own = from.user == *self.me();
        let mut has_news = is_own && self.take_pairing_proof(packet.pairing_proof)?;
        let announced = trust.contact.announced.filter(|_| trust.is_behind()).map(|(seq, _)| seq);
        self.tx.update_contact(&from.user, |contact| {
            if Some(packet.list) > announced.max(trust.list.as_ref().map(PinnedDeviceList::seq)) {
                (contact.announced, has_news) = (Some((packet.list, identity)), true);
            }
            has_news |= packet.access_key.is_some_and(|key| !is_own && contact.offer(key));
        })?;
        Ok(has_news)
    }

    fn process_held(&self, arriving: Arriving, held: &Held) -> Result<Verdict> {
        // The sender may be on the list only since the envelope has arrived.
        self.take_header(&arriving)?;
        let trust = self.trust(&arriving.from.user)?;
        let standing = standing(&trust, &arriving, held.arrived);
        // After a start-over, the envelope has the only copy of the new access key.
        let is_over = self.now.since(held.arrived) >= WAIT_MAX && !trust.has_account_question();
        match standing {
            Err(reason) if !reason.is_final() && !is_over => {
                self.tx.hold_until(held.number, reason, self.retry_at(held.arrived, DAY))?;
                Ok(Verdict::Done(Received::Held(reason), None))
            }
            _ if !self.tx.release(held.number)? => Ok(Verdict::Done(Received::Duplicate, None)),
            Ok(()) => self.read(arriving),
            Err(reason) => {
                // Without a payload, nothing is lost that a user would miss.
                if arriving.kind() == Kind::Payload {
                    self.refuse(reason)?;
                }
                Ok(Verdict::Done(Received::Refused(reason), None))
            }
        }
    }

    /// The inbox. A text whose sender has been removed or rejected since it was read is replaced by a report.
    pub(in crate::messenger) fn inbox(&self) -> Result<Vec<(i64, Entry)>> {
        let (mut entries, mut trusts) = (self.tx.inbox()?, BTreeMap::new());
        for (_, entry) in &mut entries {
            if let Entry::Message { from, device, identity, .. } = entry
                && let Err(reason) = self.cached_trust(&mut trusts, from)?.lists(*device, identity)
            {
                *entry = Entry::Unreadable { from: None, reason };
            }
        }
        Ok(entries)
    }

    fn refuse(&self, reason: Reason) -> Result<Received> {
        self.tx.add_to_inbox(&Entry::Unreadable { from: None, reason })?;
        Ok(Received::Refused(reason))
    }

    /// Reads an envelope from a trusted device.
    fn read(&self, Arriving { from, packet, handshake, failure }: Arriving) -> Result<Verdict> {
        let received = match packet.body {
            Body::Message { transmission, .. } if self.is_too_late(&from, transmission)? => {
                let (from, reason) = (Some((from.user, from.device)), Reason::TooLate);
                self.tx.add_to_inbox(&Entry::Unreadable { from, reason })?;
                Received::Refused(reason)
            }
            Body::Message { transmission, ciphertext } => {
                let plaintext = self.decrypt(&from, &ciphertext, handshake)?;
                let payload = plaintext.and_then(|it| decode::<Payload>(&it));
                match payload.filter(|payload| payload.id == transmission.id) {
                    Some(payload) => self.take(
                        from,
                        transmission,
                        Some((payload, SessionId(ciphertext.session))),
                    )?,
                    None => self.ask_again(from, transmission)?,
                }
            }
            Body::Notice { transmission } => self.take(from, transmission, None)?,
            Body::Reply { receipts, unreadable, answers } => {
                for answer in &answers {
                    self.decrypt(&from, answer, None)?;
                }
                self.take_reply(&from, &receipts, &unreadable)?;
                Received::Read
            }
        };
        Ok(Verdict::Done(received, failure.filter(|_| received == Received::AskedAgain)))
    }

    /// Whether this device may have shown the message, and has forgotten that.
    fn is_too_late(&self, from: &PeerDevice, transmission: Transmission) -> Result<bool> {
        Ok(Some(transmission.sent_at) <= self.tx.contact(&from.user)?.forgotten_until
            && self.tx.arrival(from, transmission.id)?.is_none())
    }

    /// Decrypts and saves the ratchet. Changes nothing if the ciphertext cannot be read.
    fn decrypt(
        &self,
        from: &PeerDevice,
        ciphertext: &Ciphertext,
        handshake: Option<(Opened, SignedPreKeyPair)>,
    ) -> Result<Option<Zeroizing<Vec<u8>>>> {
        let Some(mut session) = self.tx.session(SessionId(ciphertext.session), from)? else {
            return handshake
                .map_or(Ok(None), |(opened, spk)| self.accept(from, ciphertext, opened, &spk));
        };
        let decrypted =
            session.ratchet.decrypt(&ciphertext.bytes, self.now.to_seconds(), &mut os_random());
        if decrypted.is_ok() {
            self.tx.save_ratchet(session.id, &session.ratchet)?;
            self.tx.mark_answered(session.id)?;
        }
        Ok(decrypted.ok())
    }

    /// Begins the session of a handshake, if its message can be read.
    fn accept(
        &self,
        from: &PeerDevice,
        ciphertext: &Ciphertext,
        opened: Opened,
        signed_prekey: &SignedPreKeyPair,
    ) -> Result<Option<Zeroizing<Vec<u8>>>> {
        if *opened.sender() != from.address() {
            return Ok(None);
        }
        let expected = Expectations { identity: Some(&from.identity), devices: None };
        // The payload is used in the same transaction that stores the handshake below.
        let delivered =
            opened.accept(&expected).map(|it| it.commit(|_| Ok::<_, KeyStoreError>(())));
        let Ok(delivered) = delivered else { return Ok(None) };
        let (delivered, now) = (delivered?, self.now.to_seconds());
        let (keys, id) = (delivered.record.session(), SessionId(ciphertext.session));
        let generation =
            delivered.payload.as_bytes().first_chunk().copied().map(u32::from_be_bytes);
        let decrypted =
            Ratchet::responder(keys, signed_prekey, &ciphertext.bytes, now, &mut os_random());
        let (Some(generation), Ok((ratchet, plaintext)), true) =
            (generation, decrypted, SessionId::of(keys) == id)
        else {
            return Ok(None);
        };
        self.tx.accept_handshake(&delivered.record, self.now)?;
        self.tx.begin_session(id, from, generation, &ratchet)?;
        Ok(Some(plaintext))
    }

    /// Takes a notice or a decrypted message, once, and confirms it as often as its sender asks.
    fn take(
        &self,
        from: PeerDevice,
        transmission: Transmission,
        read: Option<(Payload, SessionId)>,
    ) -> Result<Received> {
        let (payload, session) = read.unzip();
        let earlier = self.tx.arrival(&from, transmission.id)?;
        if let Some(earlier) = earlier.filter(|it| it.state == ArrivalState::Read) {
            return self.confirm_again(Arrival { session, ..earlier }, transmission);
        }
        if let Some(Payload { text, own, .. }) = payload {
            let own = own.filter(|_| from.user == *self.me());
            if let Some(text) = text {
                let to =
                    own.as_ref().map(|own| own.contacts.iter().map(|it| it.user.clone()).collect());
                let to = to.unwrap_or_else(|| vec![self.me().clone()]);
                self.tx.add_to_inbox(&Entry::Message {
                    from: from.user.clone(),
                    device: from.device,
                    identity: *from.identity.as_bytes(),
                    to,
                    transmission,
                    text,
                })?;
            }
            own.map(|own| self.take_own_news(&from, transmission.id, own)).transpose()?;
        }
        let (state, owed) = (ArrivalState::Read, Some(Owed::Receipt));
        self.tx.put_arrival(&Arrival {
            from,
            transmission,
            state,
            owed,
            session,
            arrived: self.now,
        })?;
        Ok(Received::Read)
    }

    fn confirm_again(&self, earlier: Arrival, transmission: Transmission) -> Result<Received> {
        if transmission.number > earlier.transmission.number {
            self.tx.put_arrival(&Arrival { transmission, owed: Some(Owed::Receipt), ..earlier })?;
        }
        Ok(Received::Duplicate)
    }

    /// Asks for a message that could not be decrypted, unless it was read or asked for before.
    fn ask_again(&self, from: PeerDevice, transmission: Transmission) -> Result<Received> {
        let (state, owed) = (ArrivalState::AskedAgain, Some(Owed::Repair));
        let arrival = match self.tx.arrival(&from, transmission.id)? {
            Some(earlier) if earlier.state == ArrivalState::Read => {
                return self.confirm_again(earlier, transmission);
            }
            Some(earlier) if transmission.number <= earlier.transmission.number => {
                return Ok(Received::Duplicate);
            }
            Some(earlier) => Arrival { transmission, owed, ..earlier },
            None => Arrival { from, transmission, state, owed, session: None, arrived: self.now },
        };
        self.tx.put_arrival(&arrival)?;
        Ok(Received::AskedAgain)
    }
}

/// Whether the sender is trusted. One that is not on the pinned list may be on a newer one, so it is refused only by a
/// check that has begun after its envelope `arrived`.
fn standing(
    trust: &Trust,
    arriving: &Arriving,
    arrived: TimestampMs,
) -> std::result::Result<(), Reason> {
    match trust.of(&arriving.from, arriving.kind()) {
        Err(Reason::NotListed) if !trust.is_checked_since(arrived) => Err(trust.why_unchecked()),
        standing => standing,
    }
}
