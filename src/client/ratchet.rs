//! The conversation after the first message, on vodozemac's Double Ratchet.
//!
//! ```text
//! responder   sends on CK0, under SPK_B as its ratchet key, with RK as root key
//! initiator   receives on CK0 under SPK_B; its first message makes T_A and
//!             (RK1, CKs) = HKDF-SHA256(salt = RK, ikm = DH(T_A, SPK_B), info = "OLM_RATCHET", 64)
//! ```
//!
//! RK and CK0 take the place of what Olm's own triple Diffie-Hellman gives, with the sides swapped:
//! in Olm the initiator has the first ratchet key, here the responder has, for it published SPK_B.
//! So the responder may answer before it has received more than the first message, and from the
//! initiator's first message on, Olm's ratchet works as always: AES-256-CBC, HMAC-SHA256
//! cut to 8 bytes, 40 skipped messages in each of the last five chains.
//!
//! Messages may arrive late, twice or in another order; each can be decrypted once. A message that cannot be
//! decrypted changes nothing.
//!
//! A ratchet lives in the key store: [`Client::ratchet`](crate::Client::ratchet) reads it, and
//! [`Client::save_ratchet`](crate::Client::save_ratchet) saves it, before anything that it encrypted leaves the
//! device. So a process may end at any time, and no two messages are encrypted under one key.
//!
//! Until the first answers have gone both ways, protection is that of the handshake: an attacker who has the
//! message and the secrets of its prekeys can compute RK and CK0. A handshake without a one-time prekey
//! depends on the signed prekey alone.
//!
//! vodozemac has a constructor for one of the two sides, `Session::from_root_key_material`. The
//! other side is read from the form in which vodozemac stores a session. That form is the crate's
//! own and has to be read by its later versions, but it is not documented: the version is pinned
//! exactly, and the tests here fail if it changes.

use oncekey_types::debug_only;
use oncekey_x3dh::{
    SessionKeys,
    keys::{SignedPreKeyPair, SignedPreKeyPublic},
};
use serde::Serialize;
use vodozemac::{
    Curve25519PublicKey,
    olm::{
        DecryptionError, EncryptionError, Message, OlmMessage, Session, SessionConfig,
        SessionKeys as OlmSessionKeys, SessionPickle,
    },
};
use zeroize::Zeroizing;

use crate::keystore::{KeyStoreError, KeysErased, SessionId};

/// Room for the state of a new session, so that the buffer does not grow.
const STATE_BYTES: usize = 64 * 1024;

/// A ratchet that a handshake has started.
pub struct Ratchet {
    session: Session,
    pub(crate) id: SessionId,
    /// How often it was saved.
    pub(crate) saves: u64,
}

/// Why a ratchet cannot be created, read or saved.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RatchetError {
    /// This device has neither started nor accepted a session with this id.
    #[error("the key store has no such session")]
    NoSession,
    /// The responder's first ratchet key is its signed prekey, so it must create the ratchet while that is retained.
    #[error("the signed prekey of the session is deleted")]
    SignedPreKeyDeleted,
    /// A ratchet of the application's own has continued, or the key store was an old copy.
    #[error(transparent)]
    Keys(#[from] KeysErased),
    /// vodozemac cannot read or write the stored form of the ratchet.
    #[error("the state of the ratchet is damaged")]
    State,
    /// The key store has failed, or another task has saved the ratchet first ([`KeyStoreError::Stale`]).
    #[error(transparent)]
    Store(#[from] KeyStoreError),
}

/// The ratchet key of the peer gives a known secret.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct EncryptError(#[from] EncryptionError);

/// Why a message was not decrypted. Nothing has changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DecryptError {
    /// The bytes are not an Olm message in its one valid encoding.
    #[error("the bytes are not a message of a ratchet")]
    Malformed,
    /// Not a message of this session, one that was opened before, or one that comes too late.
    #[error(transparent)]
    Ratchet(#[from] DecryptionError),
}

impl Ratchet {
    /// The initiator's side of a handshake with the owner of `spk`.
    pub(crate) fn initiator(
        keys: &SessionKeys,
        spk: &SignedPreKeyPublic,
    ) -> Result<Self, RatchetError> {
        let (root, chain) = (keys.root().as_bytes(), keys.chain().as_bytes());
        let pickle = Pickle {
            session_keys: envelope(keys),
            sending_ratchet: Inactive {
                kind: "inactive",
                root_key: Key { key: root },
                ratchet_key: spk.as_bytes(),
            },
            receiving_chains: Inner {
                inner: [Chain {
                    ratchet_key: spk.as_bytes(),
                    hkdf_ratchet: ChainKey { key: chain, index: 0 },
                    skipped_message_keys: Inner { inner: [] },
                }],
            },
            config: SessionConfig::version_1(),
        };
        let mut json = Zeroizing::new(Vec::with_capacity(STATE_BYTES));
        serde_json::to_writer(&mut *json, &pickle).map_err(|_| RatchetError::State)?;
        let pickle: SessionPickle =
            serde_json::from_slice(&json).map_err(|_| RatchetError::State)?;
        Ok(Self::new(keys, Session::from_pickle(pickle)))
    }

    /// The responder's side, which holds the secret of `spk`.
    pub(crate) fn responder(keys: &SessionKeys, spk: &SignedPreKeyPair) -> Self {
        let session = Session::from_root_key_material(
            SessionConfig::version_1(),
            envelope(keys),
            *keys.root().as_bytes(),
            *keys.chain().as_bytes(),
            *spk.to_secret(),
        );
        Self::new(keys, session)
    }

    fn new(keys: &SessionKeys, session: Session) -> Self {
        Self { session, id: SessionId::of(keys), saves: 0 }
    }

    /// The session that this ratchet continues, under which the key store saves it.
    pub fn session(&self) -> SessionId {
        self.id
    }

    /// Encrypts the next message. [Save](crate::Client::save_ratchet) the ratchet before you send it.
    pub fn encrypt(&mut self, plaintext: &[u8]) -> Result<Vec<u8>, EncryptError> {
        Ok(match self.session.encrypt(plaintext)? {
            OlmMessage::Normal(message) => message.to_bytes(),
            // A prekey message wraps the message in the keys of Olm's own handshake, which ours has replaced.
            OlmMessage::PreKey(message) => message.message().to_bytes(),
        })
    }

    /// Decrypts a message. [Save](crate::Client::save_ratchet) the ratchet before you show the text.
    pub fn decrypt(&mut self, message: &[u8]) -> Result<Zeroizing<Vec<u8>>, DecryptError> {
        let bytes = message;
        let message = Message::from_bytes(bytes).map_err(|_| DecryptError::Malformed)?;
        // vodozemac authenticates what it understood of the bytes; others can mean the same.
        if message.to_bytes() != bytes {
            return Err(DecryptError::Malformed);
        }
        let plaintext = self.session.decrypt(&OlmMessage::Normal(message))?;
        Ok(Zeroizing::new(plaintext))
    }

    /// The state, which holds keys.
    pub(crate) fn to_bytes(&self) -> Result<Zeroizing<Vec<u8>>, RatchetError> {
        let mut bytes = Zeroizing::new(Vec::with_capacity(STATE_BYTES));
        serde_json::to_writer(&mut *bytes, &self.session.pickle())
            .map_err(|_| RatchetError::State)?;
        Ok(bytes)
    }

    /// The ratchet of a state that was saved so many times.
    pub(crate) fn from_bytes(
        id: SessionId,
        saves: u64,
        bytes: &[u8],
    ) -> Result<Self, RatchetError> {
        let pickle: SessionPickle =
            serde_json::from_slice(bytes).map_err(|_| RatchetError::State)?;
        Ok(Self { session: Session::from_pickle(pickle), id, saves })
    }
}

debug_only!(Ratchet { id });

/// What Olm would name a session by. Both sides have the transcript in common.
fn envelope(keys: &SessionKeys) -> OlmSessionKeys {
    let transcript = Curve25519PublicKey::from_bytes(*keys.transcript().as_bytes());
    OlmSessionKeys { identity_key: transcript, base_key: transcript, one_time_key: transcript }
}

/// The form in which vodozemac stores a session that has received on one chain and sent nothing.
#[derive(Serialize)]
struct Pickle<'a> {
    session_keys: OlmSessionKeys,
    sending_ratchet: Inactive<'a>,
    receiving_chains: Inner<[Chain<'a>; 1]>,
    config: SessionConfig,
}

#[derive(Serialize)]
struct Inactive<'a> {
    #[serde(rename = "type")]
    kind: &'static str,
    root_key: Key<'a>,
    ratchet_key: &'a [u8; 32],
}

#[derive(Serialize)]
struct Key<'a> {
    key: &'a [u8; 32],
}

#[derive(Serialize)]
struct Inner<T> {
    inner: T,
}

#[derive(Serialize)]
struct Chain<'a> {
    ratchet_key: &'a [u8; 32],
    hkdf_ratchet: ChainKey<'a>,
    skipped_message_keys: Inner<[(); 0]>,
}

#[derive(Serialize)]
struct ChainKey<'a> {
    key: &'a [u8; 32],
    index: u64,
}

#[cfg(test)]
mod tests;
