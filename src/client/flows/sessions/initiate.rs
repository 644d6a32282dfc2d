//! Starts handshakes. The session and the first message are stored before the message is returned, and a
//! retry sends the stored bytes.

use oncekey_x3dh::{
    AppAd, Bundle, Failure, Suite, VerifiedBundle,
    initiator::{KeyAgreementError, PayloadTooLong},
    schedule::AppAdTooLong,
};

use crate::{
    flows::{Client, client::os_random},
    keystore::{KeyStoreError, Peer, Role, Session, SessionId, Started},
    protocol::Device,
    trust::Vouched,
};

/// A bundle that a [fetch](Client::fetch) has checked. It serves one handshake.
#[derive(Debug)]
pub struct CheckedBundle {
    pub(super) bundle: VerifiedBundle,
    pub(super) vouched: Option<Vouched>,
}

impl CheckedBundle {
    /// The public keys of the device, with their signatures.
    #[doc(hidden)]
    pub fn bundle(&self) -> &Bundle {
        self.bundle.bundle()
    }

    /// Whether the session's peer will be [confirmed](Peer::Confirmed). If not, nothing contradicts the keys, but
    /// the lookup of their user has failed, or the transparency log has not confirmed them.
    pub fn is_confirmed(&self) -> bool {
        self.vouched.is_some()
    }

    /// Runs the handshake, and stores nothing.
    pub(crate) fn initiate(
        self,
        device: &Device,
        payload: &[u8],
        app_ad: &[u8],
    ) -> Result<Outgoing, InitiateError> {
        let app_ad = AppAd::new(app_ad)?;
        let bundle = self.bundle;
        let Bundle { owner, identity, signed_prekey, one_time_prekey, kem_prekey } =
            bundle.bundle().clone();
        let sealed = bundle.initiate(device.local(), app_ad, &mut os_random())?.seal(payload)?;
        let session = Session {
            id: SessionId::of(&sealed.session),
            role: Role::Initiator,
            peer: Peer::Unverified { claimed: owner },
            peer_identity: identity,
            signed_prekey: signed_prekey.id,
            one_time_prekey: one_time_prekey.map(|opk| opk.id),
            suite: if kem_prekey.is_some() { Suite::Pqxdh } else { Suite::X3dh },
            is_ended: false,
            keys: Some(sealed.session),
        };
        Ok(Outgoing { message: sealed.message, session })
    }
}

/// A handshake that this device has started.
#[derive(Debug)]
pub struct Outgoing {
    /// The bytes to send, and to send again until they are answered.
    pub message: Vec<u8>,
    /// The new session, which is in the key store already.
    pub session: Session,
}

/// Why a handshake could not be started. The bundle is used up; fetch another.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum InitiateError {
    /// The associated data is over 65,535 bytes.
    #[error(transparent)]
    AppAd(#[from] AppAdTooLong),
    /// The payload is over 64 KiB. Send the rest in the session.
    #[error(transparent)]
    Payload(#[from] PayloadTooLong),
    /// The keys of the bundle give no shared secret.
    #[error(transparent)]
    Handshake(#[from] KeyAgreementError),
    /// Another key was pinned for the device since the fetch, or its user has removed it.
    #[error("the device's identity key is no longer trusted since the bundle was fetched")]
    IdentityChanged,
    /// This device has used the same one-time prekey before: the bundle came from a fetch that was
    /// repeated, or a server handed the key out twice. The peer would open only one of the two;
    /// [send](Client::first_message) the first message of that session again instead.
    #[error("the bundle's one-time prekey has served another session of this device")]
    OneTimePreKeyUsed {
        /// The session that has used the one-time prekey.
        session: SessionId,
    },
    /// The session could not be stored.
    #[error(transparent)]
    Store(#[from] KeyStoreError),
}

impl Client {
    /// Starts a handshake with the owner of `bundle` and seals `payload` as its first message. The payload may have 64
    /// KiB. `app_ad` is associated data of up to 65,535 bytes that is not sent; the receiver must give the same. Blocks
    /// until the session and the message are on disk.
    pub fn initiate(
        &self,
        bundle: CheckedBundle,
        payload: &[u8],
        app_ad: &[u8],
    ) -> Result<Outgoing, InitiateError> {
        let vouched = bundle.vouched.clone();
        let Outgoing { message, mut session } = bundle.initiate(&self.device, payload, app_ad)?;
        match self.store.start(&session, &message, vouched.as_ref(), self.now())? {
            Started::Stored(peer) => {
                session.peer = peer;
                Ok(Outgoing { message, session })
            }
            Started::IdentityChanged => {
                self.count(Failure::IdentityChanged);
                Err(InitiateError::IdentityChanged)
            }
            Started::OneTimePreKeyUsed(session) => {
                Err(InitiateError::OneTimePreKeyUsed { session })
            }
        }
    }

    /// The first message of a session that this device started, to be sent again.
    pub fn first_message(&self, id: SessionId) -> Result<Option<Vec<u8>>, KeyStoreError> {
        self.store.first_message(id)
    }

    /// Reads a session as it is now: since it began, it may have ended, or its peer may have become confirmed or
    /// unverified. None if the key store has no such session.
    pub fn session(&self, id: SessionId) -> Result<Option<Session>, KeyStoreError> {
        self.store.session(id)
    }

    /// Sessions that nothing has continued yet, the oldest first. Read them after a restart: the process may have
    /// ended right after it started or received one. Send the [first message](Self::first_message) of those that this
    /// device started again.
    pub fn sessions_to_continue(&self) -> Result<Vec<Session>, KeyStoreError> {
        self.store.sessions_with_keys()
    }

    /// Erases the root key and the first chain key of a session. The rest of it stays, so that a replay is
    /// recognized.
    ///
    /// For a ratchet of your own: initialize it from [`Session::keys`], store it, then erase the keys, and only then
    /// encrypt. Returns false if they are already erased: another task was faster, so drop your ratchet.
    pub fn erase_keys(&self, id: SessionId) -> Result<bool, KeyStoreError> {
        self.store.erase_keys(id)
    }
}
