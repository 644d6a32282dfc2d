//! Begins and replaces sessions, and runs their ratchets.
//!
//! A session that this device has begun is *unanswered* until the peer's first message in it
//! arrives, and until then every message repeats the handshake. A *retired* session gets no new
//! messages, but can still decrypt late ones.
//!
//! When a peer has lost a session, a new session *replaces* it, and the messages that could not be
//! decrypted are sent again. This *repair* must not undo forward secrecy (Cremers, Jacomme and
//! Naska, *Formal Analysis of Session-Handling in Secure Messaging*, USENIX Security 2023): an
//! attacker who has stolen the peer's identity key can begin a session, too, and can ask for old
//! messages. So a message is never resent in another session that the peer has begun. A replacement
//! is also reported to the user, except after this device was paired again, when it is expected.
//!
//! In three cases, a new session arises although the peer has lost nothing. These do not count as
//! replacements:
//!
//! * All earlier sessions are unanswered. Their handshakes may have failed because a prekey was
//!   already erased, or was handed out twice.
//! * The new session *renews* an unanswered one, whose prekeys the peer will soon erase, as in
//!   libsignal. The peer recognizes a renewal by the [`RenewalToken`].
//! * The new session *crosses* one that the other device has begun. Either both devices began a
//!   session at the same time, or a device needs a session of its own to resend a message. Both
//!   sessions stay active, and each device sends in the one that it has begun.

use std::time::Duration;

use oncekey_trust::{
    Evidence, Traffic,
    protocol::{
        Expiry, PeerDevice, Reason, SessionId,
        encoding::{decode, encode},
    },
};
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
    protocol::packet::{Ciphertext, HANDSHAKE_AD, HandshakePayload, REPAIR_WINDOW, RenewalToken},
};

/// How long new messages go into an unanswered session before it is renewed.
const RENEW_AFTER: Duration = DAY.saturating_mul(30);

/// The decrypted first message of a session that this device does not have yet.
pub(super) struct NewHandshake {
    commit: Commit,
    signed_prekey: SignedPreKeyPair,
    pub(super) prekeys_left: PreKeysLeft,
    payload: HandshakePayload,
}

impl NewHandshake {
    /// Checks that the handshake comes from the same device and identity key as its envelope, and
    /// decodes its payload. Returns `None` if the senders differ, or the payload is malformed.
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

        // The handshake library releases the keys only after this callback, which is meant to store
        // them. We store nothing here, because `accept_session` stores the handshake in the same
        // transaction in which it first uses the keys.
        let delivered = accepted.commit(|_| Ok::<_, KeyStoreError>(())).ok()?;

        let payload = decode(delivered.payload.as_bytes())?;
        Some(Self { commit: delivered.record, signed_prekey, prekeys_left, payload })
    }

    fn renews(&self, session: &RatchetSession) -> bool {
        let secret = self.payload.renewal_token.secret;
        session.renewal_token.is_some_and(|stored| stored.secret == secret)
    }
}

/// The session for the next transmission of a message.
pub(super) enum SessionChoice {
    Existing(Box<RatchetSession>),
    /// This device has to begin a new session with a fresh bundle.
    New,
    /// The message's session has ended, and the message is too old to be resent in another session.
    Forbidden(Reason),
    /// The delivery is a control message (`Traffic::Control`), which has no payload to encrypt.
    NotNeeded,
}

impl Step<'_> {
    /// Chooses the session for the next transmission of `delivery`.
    pub(super) fn choose_session(
        &self,
        delivery: &Delivery,
        peer: &PeerDevice,
    ) -> Result<SessionChoice> {
        if delivery.traffic == Traffic::Control {
            return Ok(SessionChoice::NotNeeded);
        }

        // A retransmission stays in the session of the last transmission. If that session has
        // ended, the message may move to another only within the repair window.
        if let Some(id) = delivery.session {
            if let Some(same) = self.tx.session(id, peer)? {
                return Ok(SessionChoice::Existing(Box::new(same)));
            }
            match self.repair_window(delivery) {
                Expiry::Passed => return Ok(SessionChoice::Forbidden(Reason::Undecryptable)),
                // Only the device's clock, which may be wrong, says that the window has closed. So
                // the message waits, and is not given up yet.
                Expiry::Unconfirmed => return Ok(SessionChoice::Forbidden(Reason::Unavailable)),
                Expiry::Pending => {}
            }
        }

        let Some(current) = self.tx.current_session(peer)? else { return Ok(SessionChoice::New) };

        // A message that was sent before must not move to a session that the peer has begun,
        // because a thief of the peer's identity key could have begun it.
        if delivery.first_sent.is_some() && current.role != Role::Initiator {
            return Ok(SessionChoice::New);
        }

        // Renew an unanswered session before the peer erases the prekeys that its handshake needs.
        if is_unanswered(&current)
            && self.confirmed_time.has_reached(current.began.plus(RENEW_AFTER))
        {
            return Ok(SessionChoice::New);
        }
        Ok(SessionChoice::Existing(Box::new(current)))
    }

    /// Checks the deadline until which a message may be resent in another session. It limits how
    /// far back a thief of the peer's keys can ask for messages.
    pub(super) fn repair_window(&self, delivery: &Delivery) -> Expiry {
        delivery.first_sent.map_or(Expiry::Pending, |first| self.expiry(first.plus(REPAIR_WINDOW)))
    }

    /// Runs the initiator's side of the handshake with `bundle`, and stores the new session.
    ///
    /// If the bundle has a key of low order, or a one-time prekey that this device has used before,
    /// this returns `Ok` without starting a session.
    pub(super) fn start_session(&self, peer: &PeerDevice, bundle: CheckedBundle) -> Result<()> {
        let signed_prekey = bundle.bundle().signed_prekey.key;

        // Show the peer that we have lost no session, so that it reports no replacement. If we
        // renew a session, reuse that session's token. If the peer has begun a session, prove that
        // we still have it by encrypting the token in it.
        let renewed = self.tx.active_session(peer, Role::Initiator)?;
        let token = renewed
            .as_ref()
            .and_then(|session| session.renewal_token)
            .map_or_else(new_token, next_token);
        let crossing_proof = match self.tx.active_session(peer, Role::Responder)? {
            Some(crossed) => Some(self.encrypt(crossed, &crossing_plaintext(token))?.bytes),
            None => None,
        };
        let payload = encode(&HandshakePayload { renewal_token: token, crossing_proof });

        // Run the handshake, and initialize the ratchet from its keys.
        let Ok(outgoing) = bundle.initiate(self.device, &payload, HANDSHAKE_AD) else {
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

        if let Some(renewed) = renewed {
            self.retire(renewed)?;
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

    /// Retires the session `id`, in which `peer` could not decrypt a delivery.
    pub(super) fn retire_lost_session(
        &self,
        peer: &PeerDevice,
        id: SessionId,
        delivery: &Delivery,
    ) -> Result<()> {
        match self.tx.session(id, peer)? {
            // The peer never answered this session, so no working session is lost.
            Some(lost) if is_unanswered(&lost) => self.retire(lost),
            // The peer has lost a working session.
            Some(lost) if lost.retired.is_none() => self.replace_sessions(peer),
            // From here on, the session was already retired or has ended. There is nothing to
            // report if the delivery was given up, since it will not be resent. Nor is there if
            // this device was paired again since the peer used the session, which explains the
            // loss.
            _ if delivery.has_failed || self.tx.predates_pairing(id)? => Ok(()),
            // If the current session is one that the peer has begun, we must begin yet another for
            // the resend. Later messages will use that session, too, so report it as a replacement.
            _ => match self.tx.current_session(peer)?.map(|current| current.role) {
                Some(Role::Responder) => self.report_replacement(peer),
                Some(Role::Initiator) | None => Ok(()),
            },
        }
    }

    fn replace_sessions(&self, peer: &PeerDevice) -> Result<()> {
        self.tx.retire_sessions(peer, self.now)?;
        self.report_replacement(peer)
    }

    /// Raises the trust event that the sessions with `peer` were replaced.
    fn report_replacement(&self, peer: &PeerDevice) -> Result<()> {
        // If this device was paired again, a replacement is expected: peers end their sessions with
        // a device that returns to its user's list.
        if self.tx.sessions_predate_pairing(peer)? {
            return Ok(());
        }
        self.apply(&peer.user, Evidence::SessionReplaced(peer))?;
        // If the peer is another device of our own user, it may have been restored from a backup
        // and have lost what we told it about contacts. Arrange to send it all contacts again.
        self.mark_lagging(peer)
    }

    /// Encrypts `plaintext` and saves the advanced ratchet. The ciphertext leaves the transaction
    /// only after the ratchet is on disk, so that a crash cannot cause a message key to be reused.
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

        // The peer has the session, so stop repeating our handshake. If the peer is not repeating a
        // handshake either, the session is answered, whichever side began it. It will never be
        // renewed, so erase its token.
        self.tx.mark_used_by_peer(session.id)?;
        session.handshake = None;
        if ciphertext.handshake.is_none() {
            session.renewal_token = None;
        }

        // A retired session is kept for as long as messages keep arriving in it.
        session.retired = session.retired.map(|_| self.now);
        self.tx.save_session(&session)?;
        Ok(Some(plaintext))
    }

    /// Runs the responder's side of a new session: decrypts the first ratchet message, and only if
    /// that succeeds, erases the one-time prekeys and stores the session.
    fn accept_session(
        &self,
        from: &PeerDevice,
        ciphertext: &Ciphertext,
        handshake: &NewHandshake,
    ) -> Result<Option<Zeroizing<Vec<u8>>>> {
        let NewHandshake { commit, payload, .. } = handshake;
        let Some((session, plaintext)) = self.respond(from, ciphertext, handshake) else {
            return Ok(None);
        };
        let session = RatchetSession { renewal_token: Some(payload.renewal_token), ..session };

        // Unless one of the cases in the module's documentation explains the new session, it
        // replaces the existing sessions, and the user is told.
        let is_proven = self.verify_crossing_proof(from, payload)?;
        let earlier = self.tx.active_session(from, Role::Responder)?;
        let is_renewal = earlier.as_ref().is_some_and(|earlier| handshake.renews(earlier));
        if !is_proven && !is_renewal && !self.may_be_peers_first(&session)? {
            self.replace_sessions(from)?;
        }

        self.tx.accept_handshake(commit, self.now)?;
        self.tx.begin_session(&session)?;

        // Of the sessions that the peer has begun, only the newest stays active. Renewals can
        // arrive out of order, so compare their generations to see which one that is.
        if let Some(earlier) = earlier {
            let generation =
                |session: &RatchetSession| session.renewal_token.map(|token| token.generation);
            let is_older_renewal = is_renewal && generation(&session) < generation(&earlier);
            self.retire(if is_older_renewal { session } else { earlier })?;
        }
        Ok(Some(plaintext))
    }

    /// Returns the session that `handshake` begins and its first plaintext, and stores nothing.
    fn respond(
        &self,
        from: &PeerDevice,
        ciphertext: &Ciphertext,
        NewHandshake { commit, signed_prekey, .. }: &NewHandshake,
    ) -> Option<(RatchetSession, Zeroizing<Vec<u8>>)> {
        let id = SessionId::of(commit.session());
        if id != ciphertext.session {
            // The ciphertext names a different session than the handshake.
            return None;
        }

        let now = self.now.to_seconds();
        let decrypted = Ratchet::responder(
            commit.session(),
            signed_prekey,
            &ciphertext.bytes,
            now,
            &mut os_random(),
        );
        let (ratchet, plaintext) = decrypted.ok()?;
        Some((self.new_session(id, from, Role::Responder, ratchet), plaintext))
    }

    /// Like [`decrypt`](Self::decrypt), for a device that its user no longer has. A new session is
    /// retired from the start, so it replaces no other and raises no event.
    pub(super) fn decrypt_from_former(
        &self,
        from: &PeerDevice,
        ciphertext: &Ciphertext,
        handshake: Option<NewHandshake>,
    ) -> Result<Option<Zeroizing<Vec<u8>>>> {
        if self.tx.session(ciphertext.session, from)?.is_some() {
            return self.decrypt(from, ciphertext, None);
        }

        let Some(handshake) = handshake else { return Ok(None) };
        let Some((session, plaintext)) = self.respond(from, ciphertext, &handshake) else {
            return Ok(None);
        };
        self.tx.accept_handshake(&handshake.commit, self.now)?;
        self.tx.begin_session(&RatchetSession { retired: Some(self.now), ..session })?;
        Ok(Some(plaintext))
    }

    /// Whether the handshake proves that its sender still has the active session that this device
    /// has begun. The proof is a ratchet message in that session.
    fn verify_crossing_proof(&self, from: &PeerDevice, payload: &HandshakePayload) -> Result<bool> {
        let Some(bytes) = payload.crossing_proof.clone() else { return Ok(false) };
        let Some(own) = self.tx.active_session(from, Role::Initiator)? else { return Ok(false) };

        let proof = Ciphertext { session: own.id, handshake: None, bytes };
        let plaintext = self.decrypt(from, &proof, None)?;
        Ok(plaintext == Some(crossing_plaintext(payload.renewal_token)))
    }

    /// Whether the peer may have begun the `new` session before it knew of any other session with
    /// this device. That is so if all existing sessions are unanswered, or if the peer's answer to
    /// our session has announced that `new` is on its way.
    fn may_be_peers_first(&self, new: &RatchetSession) -> Result<bool> {
        let sessions = self.tx.sessions_with(&new.peer)?;
        let active = Vec::from_iter(sessions.iter().filter(|session| session.retired.is_none()));
        Ok(match active[..] {
            [] => sessions.iter().all(is_unanswered),
            [own] => is_unanswered(own) || own.crossed == Some(new.id),
            _ => false,
        })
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

/// Whether this device has begun `session`, and has received no message in it yet.
pub(super) fn is_unanswered(session: &RatchetSession) -> bool {
    session.handshake.is_some()
}

/// Returns the plaintext of a crossing proof. The token ties the proof to its handshake, and the
/// label keeps any other ratchet message from passing as a proof.
fn crossing_plaintext(token: RenewalToken) -> Zeroizing<Vec<u8>> {
    encode(&("Oncekey v1 crossing", token.secret))
}

fn new_token() -> RenewalToken {
    let mut secret = [0; 16];
    os_random().fill_bytes(&mut secret);
    RenewalToken { secret, generation: 0 }
}

fn next_token(token: RenewalToken) -> RenewalToken {
    RenewalToken { generation: token.generation.saturating_add(1), ..token }
}
