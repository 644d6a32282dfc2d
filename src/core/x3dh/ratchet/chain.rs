//! The KDF chains of the Double Ratchet (sections 2.1 and 2.2): the root chain, and the sending and
//! receiving chains that yield message keys.

use hkdf::hmac::Mac;
use zeroize::Zeroizing;

use crate::{
    keys::{DhPublic, KemSecret, SharedSecret},
    schedule::{derive, hmac},
};

const LABEL_ROOT: &[u8] = b"Oncekey v2 ratchet";

/// A root key, a chain key or a message key.
pub(super) type Key = Zeroizing<[u8; 32]>;

/// The public values that the sender of a chain has chosen for it.
#[derive(Clone, Copy)]
pub(super) struct ChainPublic<'a> {
    pub(super) ratchet_key: &'a DhPublic,
    pub(super) share: &'a [u8],
}

/// A sending or a receiving chain.
#[derive(Clone)]
pub(super) struct Chain {
    pub(super) key: Key,
    /// The number of the next message.
    pub(super) next: u32,
}

impl Chain {
    /// Mixes a Diffie-Hellman result into the root key, and then the chain's KEM secret if it has
    /// one. Starts a new chain from the result: `RK, CK = KDF_RK(RK, DH, SS)`.
    pub(super) fn start(
        root: &mut Key,
        dh: &SharedSecret,
        kem: Option<&KemSecret>,
        public: ChainPublic<'_>,
    ) -> Self {
        // HKDF-Extract is an HMAC whose key is the salt.
        let extracted = mac(root, dh.as_bytes());
        let salt = kem.map(|secret| secret.as_bytes().as_slice());
        let info = [LABEL_ROOT, public.ratchet_key.as_bytes(), public.share];
        let okm = derive::<64>(salt, &extracted, &info);

        let mut key = Key::default();
        root.copy_from_slice(&okm[..32]);
        key.copy_from_slice(&okm[32..]);
        Self { key, next: 0 }
    }

    /// Advances the chain by one message, and returns the key of that message:
    /// `CK, MK = KDF_CK(CK)`. The old chain key is erased, which gives forward secrecy.
    pub(super) fn step(&mut self) -> Key {
        let message_key = mac(&self.key, &[1]);
        self.key = mac(&self.key, &[2]);

        // The counter saturates after 2³² messages without a reply. Later messages still get
        // different keys, but they all have the same number, so they must arrive in order.
        self.next = self.next.saturating_add(1);
        message_key
    }
}

fn mac(key: &Key, input: &[u8]) -> Key {
    Key::new(hmac(key).chain_update(input).finalize().into_bytes().into())
}
