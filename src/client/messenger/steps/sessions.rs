//! Begins and replaces sessions, and runs their ratchets.
//!
//! Repair must not undo forward secrecy (Cremers, Jacomme and Naska, *Formal Analysis of Session-Handling in Secure
//! Messaging*, USENIX Security 2023). The thief of an identity key can begin a session and can ask for messages again. So a
//! message that was sent before never goes into a session that the peer has begun since, and every replacement is reported.
//!
//! A session that is never acknowledged depends on prekeys that its peer will erase, and its Diffie-Hellman ratchet
//! never advances. So the sender *renews* it by starting a new session, as in libsignal. A renewal is not reported as a
//! replacement; the peer recognizes it by the [`RenewalToken`].

use std::time::Duration;

use oncekey_x3dh::{
    Expectations,
    keys::SignedPreKeyPair,
    ratchet::Ratchet,
    responder::{Commit, Opened},
};
use rand_core::Rng as _;
use zeroize::Zeroizing;

use super::step::{DAY, Result, Step};
use crate::{
    flows::{CheckedBundle, os_random},
    keystore::{
        KeyStoreError, PreKeysLeft, Role,
        queues::{Delivery, RatchetSession},
    },
    protocol::{
        Expiry, PeerDevice, Reason, SessionId,
        packet::{Ciphertext, HANDSHAKE_AD, RenewalToken, decode, encode},
    },
    trust::{Evidence, Traffic},
};

/// How long after its first transmission a message may still move to another session.
const REPAIR_WINDOW: Duration = DAY.saturating_mul(7);
/// How long new messages go into an unacknowledged session.
const RENEW_AFTER: Duration = DAY.saturating_mul(30);

/// The decrypted first message of a session that this device does not have yet.
pub(super) struct NewHandshake {
    commit: Commit,
    signed_prekey: SignedPreKeyPair,
    pub(super) prekeys_left: PreKeysLeft,
    renewal_token: Option<RenewalToken>,
}

impl NewHandshake {
    /// None if the handshake is not `from` the sender of its envelope.
    pub(super) fn check(
        opened: Opened,
        signed_prekey: SignedPreKeyPair,
        prekeys_left: PreKeysLeft,
        from: &PeerDevice,
    ) -> Option<Self> {
        if *opened.sender() != from.address() {
            return None;
        }
        let expected = Expectations { identity: Some(&from.identity), devices: None };
        let accepted = opened.accept(&expected).ok()?;
        // The keys are used only in the transaction that stores the handshake.
        let delivered = accepted.commit(|_| Ok::<_, KeyStoreError>(())).ok()?;
        let renewal_token = decode(delivered.payload.as_bytes());
        Some(Self { commit: delivered.record, signed_prekey, prekeys_left, renewal_token })
    }

    fn renews(&self, session: &RatchetSession) -> bool {
        let is_renewable = session.role == Role::Responder && session.retired.is_none();
        let tokens = session.renewal_token.zip(self.renewal_token);
        let has_same_secret = tokens.is_some_and(|(stored, shown)| stored.secret == shown.secret);
        is_renewable && has_same_secret
    }
}

/// The session for the next transmission of a message.
pub(super) enum SessionChoice {
    Existing(Box<RatchetSession>),
    /// This device has to begin one with a fresh bundle.
    New,
    /// The message's session is gone, and the message is too old for another.
    Forbidden(Reason),
    /// A notice has nothing to encrypt.
    NotNeeded,
}

impl Step<'_> {
    pub(super) fn choose_session(
        &self,
        delivery: &Delivery,
        peer: &PeerDevice,
    ) -> Result<SessionChoice> {
        if delivery.traffic == Traffic::Control {
            return Ok(SessionChoice::NotNeeded);
        }
        if let Some(id) = delivery.session
            && let Some(same) = self.tx.session(id, peer)?
        {
            return Ok(SessionChoice::Existing(Box::new(same)));
        }
        match delivery.first_sent.map(|first| self.expiry(first.plus(REPAIR_WINDOW))) {
            Some(Expiry::Passed) if delivery.session.is_some() => {
                return Ok(SessionChoice::Forbidden(Reason::NoReceipt));
            }
            Some(Expiry::Passed) => return Ok(SessionChoice::Forbidden(Reason::Undecryptable)),
            Some(Expiry::Unconfirmed) => {
                return Ok(SessionChoice::Forbidden(Reason::ExpiryUnconfirmed));
            }
            Some(Expiry::Pending) | None => {}
        }
        let Some(current) = self.tx.current_session(peer)? else { return Ok(SessionChoice::New) };
        if delivery.first_sent.is_some() && current.role != Role::Initiator {
            return Ok(SessionChoice::New);
        }
        if current.handshake.is_some()
            && self.confirmed.has_reached(current.began.plus(RENEW_AFTER))
        {
            return Ok(SessionChoice::New);
        }
        Ok(SessionChoice::Existing(Box::new(current)))
    }

    /// Starts no session if the bundle has a key of low order, or a one-time prekey that this device has used before.
    pub(super) fn start_session(&self, peer: &PeerDevice, bundle: CheckedBundle) -> Result<()> {
        let signed_prekey = bundle.bundle().signed_prekey.key;
        let renewed = self.tx.current_session(peer)?.filter(|current| current.handshake.is_some());
        let token = renewed
            .as_ref()
            .and_then(|session| session.renewal_token)
            .map_or_else(new_token, next_token);
        let Ok(outgoing) = bundle.initiate(self.device, &encode(&token), HANDSHAKE_AD) else {
            return Ok(());
        };
        let Some(keys) = &outgoing.session.keys else { return Ok(()) };
        let Ok(ratchet) = Ratchet::initiator(keys, &signed_prekey, &mut os_random()) else {
            return Ok(());
        };
        let is_started = self.tx.start_handshake(&outgoing.session, self.now)?;
        if !is_started {
            return Ok(());
        }
        match renewed {
            Some(renewed) => self.retire(renewed)?,
            None => self.tx.retire_sessions(peer, self.now)?,
        }
        let session = self.new_session(outgoing.session.id, peer, Role::Initiator, ratchet);
        self.tx.begin_session(&RatchetSession {
            handshake: Some(outgoing.message),
            renewal_token: Some(token),
            ..session
        })
    }

    fn retire(&self, session: RatchetSession) -> Result<()> {
        self.tx.save_session(&RatchetSession {
            retired: Some(self.now),
            renewal_token: None,
            ..session
        })
    }

    /// Whether the session that `peer` starts replaces an existing one. A renewal does not. Nor do *crossed* sessions,
    /// which both devices have started at the same time: in that case, this device's session is not acknowledged yet,
    /// or its acknowledgement has named the peer's session.
    pub(super) fn is_replacement(
        &self,
        peer: &PeerDevice,
        handshake: &NewHandshake,
    ) -> Result<bool> {
        let sessions = self.tx.sessions_with(peer)?;
        if sessions.iter().any(|session| handshake.renews(session)) {
            return Ok(false);
        }
        let id = SessionId::of(handshake.commit.session());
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

    /// Encrypts `plaintext` and saves the advanced ratchet. The ciphertext leaves the transaction only after the
    /// ratchet is on disk, so that a crash cannot cause a message key to be reused.
    pub(super) fn encrypt(
        &self,
        mut session: RatchetSession,
        plaintext: &[u8],
    ) -> Result<Ciphertext> {
        let bytes = session.ratchet.encrypt(plaintext, &mut os_random());
        self.tx.save_session(&session)?;
        Ok(Ciphertext { session: session.id, handshake: session.handshake, bytes })
    }

    /// Decrypts `ciphertext` and saves the advanced ratchet. Changes nothing if decryption fails.
    pub(super) fn decrypt(
        &self,
        from: &PeerDevice,
        ciphertext: &Ciphertext,
        handshake: Option<NewHandshake>,
    ) -> Result<Option<Zeroizing<Vec<u8>>>> {
        let Some(mut session) = self.tx.session(ciphertext.session, from)? else {
            let Some(handshake) = handshake else { return Ok(None) };
            return self.accept_session(from, ciphertext, &handshake);
        };
        let decrypted =
            session.ratchet.decrypt(&ciphertext.bytes, self.now.to_seconds(), &mut os_random());
        let Ok(plaintext) = decrypted else { return Ok(None) };
        self.tx.mark_used_by_peer(session.id)?;
        session.handshake = None;
        if ciphertext.handshake.is_none() {
            session.renewal_token = None;
        }
        session.retired = session.retired.map(|_| self.now);
        self.tx.save_session(&session)?;
        Ok(Some(plaintext))
    }

    /// Begins the session of a handshake, if its message can be decrypted.
    fn accept_session(
        &self,
        from: &PeerDevice,
        ciphertext: &Ciphertext,
        handshake: &NewHandshake,
    ) -> Result<Option<Zeroizing<Vec<u8>>>> {
        let NewHandshake { commit, signed_prekey, renewal_token, .. } = handshake;
        let id = SessionId::of(commit.session());
        if id != ciphertext.session {
            // The ciphertext names a different session than the handshake.
            return Ok(None);
        }
        let now = self.now.to_seconds();
        let decrypted = Ratchet::responder(
            commit.session(),
            signed_prekey,
            &ciphertext.bytes,
            now,
            &mut os_random(),
        );
        let Ok((ratchet, plaintext)) = decrypted else { return Ok(None) };

        if self.is_replacement(from, handshake)? {
            self.tx.retire_sessions(from, self.now)?;
        }
        let sibling =
            self.tx.sessions_with(from)?.into_iter().find(|session| handshake.renews(session));
        self.tx.accept_handshake(commit, self.now)?;
        let session = self.new_session(id, from, Role::Responder, ratchet);
        let session = RatchetSession { renewal_token: *renewal_token, ..session };
        self.tx.begin_session(&session)?;
        if let Some(sibling) = sibling {
            let generation =
                |session: &RatchetSession| session.renewal_token.map(|token| token.generation);
            self.retire(std::cmp::min_by_key(sibling, session, generation))?;
        }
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
            renewal_token: None,
            crossed: None,
            retired: None,
            began: self.now,
        }
    }
}

fn new_token() -> RenewalToken {
    let mut secret = [0; 16];
    os_random().fill_bytes(&mut secret);
    RenewalToken { secret, generation: 0 }
}

fn next_token(token: RenewalToken) -> RenewalToken {
    RenewalToken { generation: token.generation.saturating_add(1), ..token }
}
