//! The ML-KEM step of the ratchet, which heals a session against a thief with a quantum computer.
//!
//! Each sending chain has a *share*, which all of its headers repeat. So whichever message of a
//! chain arrives first can start it, and loss and reordering need no rules of their own.
//!
//! | chain | share | KEM secret SS |
//! |---|---|---|
//! | the initiator's first | empty, because the handshake needs the room in the envelope | none |
//! | each of the responder | a new encapsulation key | none |
//! | each later one of the initiator | a ciphertext for the responder's latest key | its secret |
//!
//! Our role decides what the peer's share must be. No flag in a message does, so nobody can turn
//! the step off.

use alloc::vec::Vec;

use rand_core::CryptoRng;

use crate::keys::{KemCiphertext, KemPreKeyPublic, KemRatchetKey, KemSecret};

/// The length of a share that is not empty. ML-KEM-1024 has keys and ciphertexts of this one
/// length, so a message does not reveal its sender's role by its size.
pub(super) const SHARE_BYTES: usize = 1568;

/// The share of our sending chain.
#[derive(Default)]
pub(super) struct Share {
    /// What the headers carry.
    pub(super) bytes: Vec<u8>,
    /// The secret of the encapsulation key in `bytes`. Only the responder has one.
    pub(super) key: Option<KemRatchetKey>,
}

/// What the share of our next sending chain will be.
pub(super) enum NextShare {
    Empty,
    Key,
    CiphertextFor(KemPreKeyPublic),
}

impl NextShare {
    /// Returns the share, and the KEM secret of its chain if it has one.
    pub(super) fn generate(self, rng: &mut dyn CryptoRng) -> (Share, Option<KemSecret>) {
        match self {
            Self::Empty => (Share::default(), None),
            Self::Key => {
                let key = KemRatchetKey::generate(rng);
                (Share { bytes: key.public().to_vec(), key: Some(key) }, None)
            }
            Self::CiphertextFor(peer) => {
                let (ciphertext, secret) = peer.encapsulate(rng);
                (Share { bytes: ciphertext.as_bytes().to_vec(), key: None }, Some(secret))
            }
        }
    }
}

/// What follows from the share of the peer's new chain.
pub(super) struct Received {
    /// The KEM secret of that chain, if it has one.
    pub(super) secret: Option<KemSecret>,
    pub(super) next: NextShare,
}

impl Share {
    /// Takes the share of the peer's chain that answers ours. Returns `None` if it is missing or
    /// invalid.
    pub(super) fn receive(&self, peer: &[u8]) -> Option<Received> {
        match &self.key {
            // We are the responder.
            Some(key) => {
                let secret = key.decapsulate(&KemCiphertext::from_bytes(peer)?);
                Some(Received { secret: Some(secret), next: NextShare::Key })
            }
            // We are the initiator.
            None => {
                let key = KemPreKeyPublic::from_bytes(peer).ok()?;
                Some(Received { secret: None, next: NextShare::CiphertextFor(key) })
            }
        }
    }
}
