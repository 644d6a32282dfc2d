//! The initiator's side of a handshake.
//!
//! The session and its first message are stored before the message is returned. A retry must send
//! these stored bytes and not run the handshake again, because the peer accepts only one handshake
//! for each one-time prekey.

use oncekey_trust::{
    Traffic,
    protocol::{PeerDevice, Reason},
};
use oncekey_types::debug_only;
use oncekey_x3dh::{
    AppAd, Bundle, Suite, VerifiedBundle,
    initiator::{KeyAgreementError, PayloadTooLong},
    schedule::AppAdTooLong,
};

use crate::{
    flows::{Core, Directory, os_random},
    keystore::{KeyStoreError, Peer, Role, Session, SessionId, Started},
    protocol::Device,
};

/// A bundle that a [fetch](crate::handshake::Client::fetch) has checked. It serves one handshake.
pub struct CheckedBundle {
    pub(super) bundle: VerifiedBundle,
    pub(super) peer: PeerDevice,
    pub(super) is_confirmed: bool,
}

debug_only!(CheckedBundle { bundle, is_confirmed });

impl CheckedBundle {
    /// The public keys of the device, with their signatures.
    #[doc(hidden)]
    pub fn bundle(&self) -> &Bundle {
        self.bundle.bundle()
    }

    /// Whether the session's peer will be [confirmed](Peer::Confirmed). If not, nothing contradicts
    /// the keys, but the transparency log has not confirmed them.
    pub fn is_confirmed(&self) -> bool {
        self.is_confirmed
    }

    /// Runs the handshake, and stores its session if the peer's device is still trusted.
    pub(in crate::flows) fn start_session(
        self,
        core: &Core,
        payload: &[u8],
        app_ad: &[u8],
    ) -> Result<Outgoing, InitiateError> {
        let peer = self.peer.clone();
        let Outgoing { message, session } = self.initiate(&core.device, payload, app_ad)?;

        // The device may have been removed since the fetch. So check it against its user's trust
        // record again, inside the transaction that stores the session.
        let check =
            |record| Directory::new(core).gate_of(record).check_device(&peer, Traffic::Payload);
        match core.store.start(&session, &message, core.now(), check)? {
            Started::Stored(peer) => Ok(Outgoing { message, session: Session { peer, ..session } }),
            Started::Untrusted(reason) => Err(InitiateError::Untrusted(reason)),
            Started::OneTimePreKeyUsed(session) => {
                Err(InitiateError::OneTimePreKeyUsed { session })
            }
        }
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

        let agreed = bundle.initiate(device.local(), app_ad, &mut os_random())?;
        let sealed = agreed.seal(payload)?;

        let session = Session {
            id: SessionId::of(&sealed.session),
            role: Role::Initiator,
            peer: Peer::Confirmed(owner),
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
    /// The device is no longer trusted: for example, its user has removed it since the fetch.
    #[error(transparent)]
    Untrusted(Reason),
    /// This device has used the same one-time prekey before, because the bundle came from a
    /// repeated fetch or a server handed the key out twice. The peer would accept only one of the
    /// two handshakes, so [resend](crate::handshake::Client::first_message) the first message of
    /// the earlier session instead.
    #[error("the bundle's one-time prekey has served another session of this device")]
    OneTimePreKeyUsed {
        /// The session that has used the one-time prekey.
        session: SessionId,
    },
    /// The session could not be stored.
    #[error(transparent)]
    Store(#[from] KeyStoreError),
}
