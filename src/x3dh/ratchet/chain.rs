//! The root chain, and the chains of message keys.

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
    /// `KDF_RK`: advances `root` and starts a chain from it.
    pub(super) fn start(root: &mut Key, secret: &SharedSecret) -> Self {
        let okm = derive::<64>(Some(&**root), secret, LABEL_ROOT);
        let mut key = Key::default();
        root.copy_from_slice(&okm[..32]);
        key.copy_from_slice(&okm[32..]);
        Self { key, next: 0 }
    }

    /// `KDF_CK`: advances the chain and returns the key of message `next`.
    pub(super) fn step(&mut self) -> Key {
        let derive =
            |byte| Key::new(hmac(&self.key).chain_update([byte]).finalize().into_bytes().into());
        let message_key = derive(1);
        self.key = derive(2);
        // After 2³² messages without a reply, the keys still differ, but messages must arrive in order.
        self.next = self.next.saturating_add(1);
        message_key
    }
}
