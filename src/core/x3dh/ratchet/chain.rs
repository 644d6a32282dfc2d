//! The KDF chains of the Double Ratchet (sections 2.1 and 2.2): the root chain, and the sending and
//! receiving chains that yield message keys.

use hkdf::hmac::Mac;
use zeroize::Zeroizing;

use crate::{
    keys::SharedSecret,
    schedule::{derive, hmac},
};

const LABEL_ROOT: &[u8] = b"Oncekey v1 ratchet";

/// A root key, a chain key or a message key.
pub(super) type Key = Zeroizing<[u8; 32]>;

/// A sending or a receiving chain.
#[derive(Clone)]
pub(super) struct Chain {
    pub(super) key: Key,
    /// The number of the next message.
    pub(super) next: u32,
}

impl Chain {
    /// Mixes a Diffie-Hellman result into the root key, and starts a new chain:
    /// `RK, CK = KDF_RK(RK, secret)`.
    pub(super) fn start(root: &mut Key, secret: &SharedSecret) -> Self {
        let okm = derive::<64>(Some(&**root), secret, LABEL_ROOT);
        let mut key = Key::default();
        root.copy_from_slice(&okm[..32]);
        key.copy_from_slice(&okm[32..]);
        Self { key, next: 0 }
    }

    /// Advances the chain by one message, and returns the key of that message:
    /// `CK, MK = KDF_CK(CK)`. The old chain key is erased, which gives forward secrecy.
    pub(super) fn step(&mut self) -> Key {
        let derive =
            |byte| Key::new(hmac(&self.key).chain_update([byte]).finalize().into_bytes().into());
        let message_key = derive(1);
        self.key = derive(2);

        // The counter saturates after 2³² messages without a reply. Later messages still get
        // different keys, but they all have the same number, so they must arrive in order.
        self.next = self.next.saturating_add(1);
        message_key
    }
}
