//! Begins and replaces sessions, and runs their ratchets.
//!
//! Repair must not undo forward secrecy (Cremers, Jacomme and Naska, *Formal Analysis of Session-Handling in Secure
//! Messaging*, USENIX Security 2023). The thief of an identity key can begin a session and can ask for messages again. So a
//! message that was sent before never goes into a session that the peer has begun since, and every replacement is reported.

use std::time::Duration;

use oncekey_x3dh::{Expectations, keys::SignedPreKeyPair, ratchet::Ratchet, responder::Opened};
use zeroize::Zeroizing;

use super::step::{DAY, Result, Step};
use crate::{
    flows::{CheckedBundle, os_random},
    keystore::{
        KeyStoreError, PreKeysLeft, Role,
        queues::{Delivery, RatchetSession},
    },
    protocol::{
        Expiry, PeerDevice, SessionId,
        packet::{Ciphertext, HANDSHAKE_AD},
    },
    trust::Evidence,
};

/// How long after its first transmission a message may still move to another session.
const REPAIR_WINDOW: Duration = DAY.saturating_mul(7);

/// The decrypted first message of a session that this device does not have yet.
pub(super) struct NewHandshake {
    pub(super) opened: Opened,
    pub(super) signed_prekey: SignedPreKeyPair,
    pub(super) prekeys_left: PreKeysLeft,
}

/// The session for the next transmission of a message.
pub(super) enum SessionChoice {
    Existing(Box<RatchetSession>),
    /// This device has to begin one with a fresh bundle.
    New,
    /// The message's session is gone, and the message is too old for another.
    TooLate,
    /// The same, but only by this device's clock.
    MaybeTooLate,
}

impl Step<'_> {
    pub(super) fn choose_session(
        &self,
        delivery: &Delivery,
        peer: &PeerDevice,
    ) -> Result<SessionChoice> {
        if let Some(id) = delivery.session
            && let Some(same) = self.tx.session(id, peer)?
        {
            return Ok(SessionChoice::Existing(Box::new(same)));
        }
        match delivery.first_sent.map(|first| self.expiry(first.plus(REPAIR_WINDOW))) {
            Some(Expiry::Passed) => return Ok(SessionChoice::TooLate),
            Some(Expiry::Unconfirmed) => return Ok(SessionChoice::MaybeTooLate),
            Some(Expiry::Pending) | None => {}
        }
        let Some(current) = self.tx.current_session(peer)? else { return Ok(SessionChoice::New) };
        if delivery.first_sent.is_some() && current.role != Role::Initiator {
            return Ok(SessionChoice::New);
        }
        Ok(SessionChoice::Existing(Box::new(current)))
    }

    /// Starts no session if the bundle has a key of low order, or a one-time prekey that this device has used before.
    pub(super) fn start_session(&self, peer: &PeerDevice, bundle: CheckedBundle) -> Result<()> {
        let signed_prekey = bundle.bundle().signed_prekey.key;
        let Ok(outgoing) = bundle.initiate(self.device, &[], HANDSHAKE_AD) else { return Ok(()) };
        let Some(keys) = &outgoing.session.keys else { return Ok(()) };
        let Ok(ratchet) = Ratchet::initiator(keys, &signed_prekey, &mut os_random()) else {
            return Ok(());
        };
        if !self.tx.start_handshake(&outgoing.session, self.now)? {
            return Ok(());
        }
        self.tx.retire_sessions(peer, self.now)?;
        let session = self.new_session(outgoing.session.id, peer, Role::Initiator, ratchet);
        self.tx.begin_session(&RatchetSession { handshake: Some(outgoing.message), ..session })
    }

    /// Whether the session `id`, which `peer` has begun, takes the place of another one. It does not if the two devices have
    /// begun theirs at the same time: then this device's is not answered yet, or the answer has named the other.
    pub(super) fn is_replacement(&self, peer: &PeerDevice, id: SessionId) -> Result<bool> {
        let sessions = self.tx.sessions_with(peer)?;
        let active = Vec::from_iter(sessions.iter().filter(|session| session.retired.is_none()));
        let has_crossed =
            matches!(active[..], [own] if own.handshake.is_some() || own.crossed == Some(id));
        Ok(!sessions.is_empty() && !has_crossed)
    }

    pub(super) fn report_replacement(
        &self,
        peer: &PeerDevice,
        new: Option<SessionId>,
    ) -> Result<()> {
        // Peers end their sessions with a device while it is off its user's list.
        if self.tx.sessions_predate_pairing(peer)? {
            return Ok(());
        }
        self.apply(&peer.user, Evidence::SessionReplaced(peer, new, self.new_devices))?;
        // The device may have been restored from a backup.
        self.mark_lagging(peer)
    }

    /// Encrypts and saves the ratchet. The result leaves the transaction only if that is on disk.
    pub(super) fn encrypt(
        &self,
        mut session: RatchetSession,
        plaintext: &[u8],
    ) -> Result<Ciphertext> {
        let bytes = session.ratchet.encrypt(plaintext, &mut os_random());
        self.tx.save_session(&session)?;
        Ok(Ciphertext { session: session.id, handshake: session.handshake, bytes })
    }

    /// Decrypts and saves the ratchet. Changes nothing if the ciphertext cannot be decrypted.
    pub(super) fn decrypt(
        &self,
        from: &PeerDevice,
        ciphertext: &Ciphertext,
        handshake: Option<NewHandshake>,
    ) -> Result<Option<Zeroizing<Vec<u8>>>> {
        let Some(mut session) = self.tx.session(ciphertext.session, from)? else {
            return handshake
                .map_or(Ok(None), |handshake| self.accept_session(from, ciphertext, handshake));
        };
        let decrypted =
            session.ratchet.decrypt(&ciphertext.bytes, self.now.to_seconds(), &mut os_random());
        let Ok(plaintext) = decrypted else { return Ok(None) };
        self.tx.mark_used_by_peer(session.id)?;
        session.handshake = None;
        session.retired = session.retired.map(|_| self.now);
        self.tx.save_session(&session)?;
        Ok(Some(plaintext))
    }

    /// Begins the session of a handshake, if its message can be decrypted.
    fn accept_session(
        &self,
        from: &PeerDevice,
        ciphertext: &Ciphertext,
        NewHandshake { opened, signed_prekey, .. }: NewHandshake,
    ) -> Result<Option<Zeroizing<Vec<u8>>>> {
        if *opened.sender() != from.address() {
            return Ok(None);
        }
        let expected = Expectations { identity: Some(&from.identity), devices: None };
        let Ok(accepted) = opened.accept(&expected) else { return Ok(None) };
        // The keys are used in the same transaction that stores the handshake below.
        let commit = accepted.commit(|_| Ok::<_, KeyStoreError>(()))?.record;
        let id = SessionId::of(commit.session());
        if id != ciphertext.session {
            return Ok(None);
        }
        let now = self.now.to_seconds();
        let decrypted = Ratchet::responder(
            commit.session(),
            &signed_prekey,
            &ciphertext.bytes,
            now,
            &mut os_random(),
        );
        let Ok((ratchet, plaintext)) = decrypted else { return Ok(None) };

        if self.is_replacement(from, id)? {
            self.tx.retire_sessions(from, self.now)?;
        }
        self.tx.accept_handshake(&commit, self.now)?;
        self.tx.begin_session(&self.new_session(id, from, Role::Responder, ratchet))?;
        Ok(Some(plaintext))
    }

    fn new_session(
        &self,
        id: SessionId,
        peer: &PeerDevice,
        role: Role,
        ratchet: Ratchet,
    ) -> RatchetSession {
        RatchetSession {
            id,
            peer: peer.clone(),
            role,
            ratchet,
            handshake: None,
            crossed: None,
            retired: None,
            began: self.now,
        }
    }
}
