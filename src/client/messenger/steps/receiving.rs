//! From an envelope to the inbox.
//!
//! One transaction erases the one-time prekeys, saves the ratchet, remembers the message, notes the receipt that is owed
//! and fills the inbox. So a text is either in the inbox, or its envelope can still be read.

use oncekey_types::{TimestampMs, UserId};
use oncekey_x3dh::{
    Expectations, Failure,
    envelope::{self, EnvelopeError},
    keys::SignedPreKeyPair,
    ratchet::Ratchet,
    responder::Opened,
};
use zeroize::Zeroizing;

use super::{
    step::{DAY, Local, PATIENCE, Result, Step},
    trust::{Needs, Trust},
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
        packet::{Body, Ciphertext, HANDSHAKE_AD, Packet, Payload, Transmission, decode},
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

    /// Reads, refuses or keeps each envelope that is held for `user`, and returns what has become of them.
    pub(in crate::messenger) fn settle(
        &self,
        store: &SqliteKeyStore,
        user: &UserId,
    ) -> Result<Vec<(i64, Verdict)>> {
        let mut verdicts = Vec::new();
        for held in self.transact(store, |step| step.tx.held(user))? {
            let arriving = self.open(store, &held.envelope)?;
            let arriving =
                arriving.map_err(|_| KeyStoreError::Damaged { record: "held envelope" })?;
            verdicts
                .push((held.number, self.transact(store, |step| step.settle(arriving, &held))?));
        }
        Ok(verdicts)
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
        Ok((from, decode(&unsealed.body).ok_or(Reason::Damaged)?))
    }
}

impl Arriving {
    fn needs(&self) -> Needs {
        match self.packet.body {
            Body::Message { .. } => Needs::Secrecy,
            Body::Notice { .. } | Body::Reply { .. } => Needs::Pins,
        }
    }
}

impl Step<'_> {
    fn arrive(&self, arriving: Arriving, bytes: &[u8]) -> Result<Verdict> {
        let user = arriving.from.user.clone();
        let is_new_key = self.take_offer(&arriving)?;
        let trust = self.trust(&user)?;
        let is_trusted = trust.of(&arriving.from, arriving.needs()).is_ok();
        let has_newer_list =
            Some(arriving.packet.list) > trust.list.as_ref().map(PinnedDeviceList::seq);
        let is_current = !(trust.is_stale() || has_newer_list);
        if is_trusted && (is_current || trust.is_paused() && !is_new_key) {
            return self.read(arriving);
        }
        let number = self.tx.hold(&user, bytes, self.now)?;
        for held in self.tx.held_beyond(HELD_MAX)? {
            self.tx.release(held.number)?;
            self.refuse(held.reason)?;
        }
        Ok(Verdict::Check(user, number))
    }

    /// Notes an access key that the next check has to try. It costs nothing to believe: the servers decide.
    fn take_offer(&self, Arriving { from, packet, .. }: &Arriving) -> Result<bool> {
        let Some(key) = packet.access_key.filter(|_| from.user != *self.me()) else {
            return Ok(false);
        };
        let contact = self.tx.contact(&from.user)?;
        let has_good_key = contact.access_key.is_some() && contact.trouble.is_none();
        let is_known =
            [contact.access_key, contact.offered, contact.former.filter(|_| has_good_key)];
        if is_known.contains(&Some(key)) {
            return Ok(false);
        }
        self.tx.update_contact(&from.user, |it| it.offered = Some(key))?;
        Ok(true)
    }

    fn settle(&self, arriving: Arriving, held: &Held) -> Result<Verdict> {
        let trust = self.trust(&arriving.from.user)?;
        match standing(&trust, &arriving, held.arrived) {
            Ok(()) => {
                self.tx.release(held.number)?;
                self.read(arriving)
            }
            Err(reason) if reason.is_final() || self.now.since(held.arrived) >= PATIENCE => {
                self.tx.release(held.number)?;
                // Without a payload, nothing is lost that a user would miss.
                if arriving.needs() == Needs::Secrecy {
                    self.refuse(reason)?;
                }
                Ok(Verdict::Done(Received::Refused(reason), None))
            }
            Err(reason) => {
                self.tx.hold_until(held.number, reason, self.retry_at(held.arrived, DAY))?;
                Ok(Verdict::Done(Received::Held(reason), None))
            }
        }
    }

    fn refuse(&self, reason: Reason) -> Result<Received> {
        self.tx.add_to_inbox(&Entry::Unreadable { from: None, reason })?;
        Ok(Received::Refused(reason))
    }

    /// Reads an envelope from a trusted device.
    fn read(&self, Arriving { from, packet, handshake, failure }: Arriving) -> Result<Verdict> {
        let received = match packet.body {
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
        let sent_at = payload.as_ref().map_or(TimestampMs(0), |it| it.sent_at);
        if payload.is_some() && Some(sent_at) <= self.tx.contact(&from.user)?.forgotten_until {
            let (from, reason) = (Some((from.user, from.device)), Reason::TooLate);
            self.tx.add_to_inbox(&Entry::Unreadable { from, reason })?;
            return Ok(Received::Refused(reason));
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
                    to,
                    sent_at,
                    text,
                })?;
            }
            own.map(|own| self.take_own_news(own)).transpose()?;
        }
        let (state, owed) = (ArrivalState::Read, Some(Owed::Receipt));
        self.tx.put_arrival(&Arrival {
            from,
            transmission,
            state,
            owed,
            session,
            sent_at,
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
            None => Arrival {
                from,
                transmission,
                state,
                owed,
                session: None,
                sent_at: TimestampMs(0),
                arrived: self.now,
            },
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
    match trust.of(&arriving.from, arriving.needs()) {
        Err(Reason::NotListed) if !trust.is_checked_since(arrived) => Err(trust.doubt()),
        standing => standing,
    }
}
