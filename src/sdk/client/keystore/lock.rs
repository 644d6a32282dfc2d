//! Encrypts a secret with a passphrase or a key.
//!
//! ```text
//! box = head ‖ nonce[24] ‖ XChaCha20-Poly1305(KEK, nonce, aad = label ‖ head, secret)
//! head = u8 kind ‖ u32 memory_kib ‖ u32 passes ‖ u32 lanes ‖ salt[16]
//! KEK = Argon2id(passphrase, salt, memory_kib, passes, lanes)  or the key itself
//! ```
//!
//! The result is called a *box*. Each guess of a passphrase costs 64 MiB and three passes. The cost
//! parameters are stored in the box and authenticated, so that they can be raised later. A box
//! whose parameters exceed the limits is refused before anything is computed.

use argon2::{Algorithm, Argon2, Params, Version};
use getrandom::SysRng;
use oncekey_types::limits;
use oncekey_x3dh::aead;
use rand_core::{Rng as _, UnwrapErr};
use zeroize::{ZeroizeOnDrop, Zeroizing};

use super::KeyStoreError;

/// A passphrase, erased when dropped.
pub struct Passphrase(Zeroizing<String>);

impl ZeroizeOnDrop for Passphrase {}

impl Passphrase {
    /// Wraps `text` as it is, without normalizing it.
    ///
    /// # Errors
    ///
    /// [`KeyStoreError::Passphrase`] if it is empty or longer than
    /// [`PASSPHRASE_MAX_BYTES`](limits::PASSPHRASE_MAX_BYTES).
    pub fn new(text: String) -> Result<Self, KeyStoreError> {
        let text = Zeroizing::new(text);
        match text.len() {
            1..=limits::PASSPHRASE_MAX_BYTES => Ok(Self(text)),
            bytes => Err(KeyStoreError::Passphrase { bytes }),
        }
    }
}

/// A random key that is kept elsewhere, as in the keychain of the operating system. Erased when
/// dropped.
pub struct StoreKey(Zeroizing<[u8; 32]>);

impl ZeroizeOnDrop for StoreKey {}

impl StoreKey {
    /// Makes a key of 32 bytes from the random generator of the operating system.
    pub fn generate() -> Self {
        let mut key = Zeroizing::new([0; 32]);
        UnwrapErr(SysRng).fill_bytes(&mut *key);
        Self(key)
    }

    /// Restores a key from its bytes. They must be random, because no key stretching is applied.
    pub fn from_bytes(bytes: &[u8; 32]) -> Self {
        Self(Zeroizing::new(*bytes))
    }

    /// The secret to put into the keychain. The copy is erased when it is dropped.
    pub fn to_bytes(&self) -> Zeroizing<[u8; 32]> {
        self.0.clone()
    }
}

/// The secret that opens a key store or an export.
pub enum StoreSecret {
    /// A passphrase that someone types. Deriving a key from it takes most of a second and 64 MiB of
    /// memory.
    Passphrase(Passphrase),
    /// A random key, for applications that start unattended. Takes no noticeable time.
    Key(StoreKey),
}

impl StoreSecret {
    /// Uses `text` as the passphrase, without normalizing it.
    ///
    /// # Errors
    ///
    /// [`KeyStoreError::Passphrase`] unless it has 1 to 1,024 bytes.
    pub fn passphrase(text: impl Into<String>) -> Result<Self, KeyStoreError> {
        Passphrase::new(text.into()).map(Self::Passphrase)
    }
}

impl std::fmt::Debug for StoreSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Passphrase(_) => "Passphrase(..)",
            Self::Key(_) => "Key(..)",
        })
    }
}

impl From<StoreKey> for StoreSecret {
    fn from(key: StoreKey) -> Self {
        Self::Key(key)
    }
}

/// The label says what a box is for, so that one kind of box cannot pass for another. A label must
/// never be reused.
pub(super) const DATA_KEY: &[u8] = b"Oncekey v1 data key";
pub(super) const EXPORT: &[u8] = b"Oncekey v1 export";

// These numbers are stable and must never be reused.
const KIND_PASSPHRASE: u8 = 1;
const KIND_KEY: u8 = 2;

const SALT_BYTES: usize = 16;
const HEAD_BYTES: usize = 1 + 3 * 4 + SALT_BYTES;

/// What one guess of a passphrase costs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Cost {
    memory_kib: u32,
    passes: u32,
    lanes: u32,
}

impl Cost {
    const PASSPHRASE: Self = Self { memory_kib: 64 * 1024, passes: 3, lanes: 4 };
    const KEY: Self = Self { memory_kib: 0, passes: 0, lanes: 0 };
}

/// Locks `secret` under `store_secret`.
pub(super) fn lock(
    store_secret: &StoreSecret,
    label: &[u8],
    secret: &[u8],
) -> Result<Vec<u8>, KeyStoreError> {
    let (kind, cost) = match store_secret {
        StoreSecret::Passphrase(_) => (KIND_PASSPHRASE, Cost::PASSPHRASE),
        StoreSecret::Key(_) => (KIND_KEY, Cost::KEY),
    };

    let mut head = vec![kind];
    for number in [cost.memory_kib, cost.passes, cost.lanes] {
        head.extend_from_slice(&number.to_be_bytes());
    }
    let salt = random::<SALT_BYTES>();
    head.extend_from_slice(&salt);

    let kek = key_encryption_key(store_secret, cost, &salt)?;
    encrypt(&kek, &[label, &head].concat(), &head, secret).ok_or(KeyStoreError::Locked)
}

/// Opens what [`lock`] returned.
pub(super) fn unlock(
    store_secret: &StoreSecret,
    label: &[u8],
    locked: &[u8],
) -> Result<Zeroizing<Vec<u8>>, KeyStoreError> {
    let (head, sealed) = locked.split_first_chunk::<HEAD_BYTES>().ok_or(KeyStoreError::Locked)?;
    let number =
        |at: usize| u32::from_be_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]);
    let cost = Cost { memory_kib: number(1), passes: number(5), lanes: number(9) };

    let expected = match store_secret {
        StoreSecret::Passphrase(_) => KIND_PASSPHRASE,
        StoreSecret::Key(_) => KIND_KEY,
    };
    if head[0] != expected {
        return Err(KeyStoreError::Locked);
    }

    let kek = key_encryption_key(store_secret, cost, &head[13..])?;
    decrypt(&kek, &[label, head].concat(), sealed).ok_or(KeyStoreError::Locked)
}

fn key_encryption_key(
    store_secret: &StoreSecret,
    cost: Cost,
    salt: &[u8],
) -> Result<StoreKey, KeyStoreError> {
    let passphrase = match store_secret {
        StoreSecret::Key(key) => return Ok(StoreKey(key.to_bytes())),
        StoreSecret::Passphrase(passphrase) => passphrase,
    };

    // The cost comes from the file and is not authenticated yet, so bound it before doing the work.
    if cost.memory_kib > limits::ARGON2_MEMORY_MAX_KIB
        || cost.passes > limits::ARGON2_PASSES_MAX
        || cost.lanes > limits::ARGON2_PASSES_MAX
    {
        return Err(KeyStoreError::Locked);
    }

    let params = Params::new(cost.memory_kib, cost.passes, cost.lanes, Some(32))
        .map_err(|_| KeyStoreError::Locked)?;
    let mut kek = Zeroizing::new([0; 32]);
    Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
        .hash_password_into(passphrase.0.as_bytes(), salt, &mut *kek)
        .map_err(|_| KeyStoreError::Locked)?;
    Ok(StoreKey(kek))
}

/// Encrypts `secret` under a random nonce, and returns `head ‖ nonce ‖ ciphertext`.
pub(super) fn encrypt(key: &StoreKey, aad: &[u8], head: &[u8], secret: &[u8]) -> Option<Vec<u8>> {
    let sealed = aead::seal(&key.0, &random(), aad, secret)?;
    Some([head, &sealed].concat())
}

/// The secret in `nonce ‖ ciphertext`.
pub(super) fn decrypt(key: &StoreKey, aad: &[u8], sealed: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
    aead::open(&key.0, aad, sealed)
}

fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    UnwrapErr(SysRng).fill_bytes(&mut bytes);
    bytes
}

#[cfg(test)]
mod tests {
    use std::fmt::Debug;

    use serde::Serialize;
    use static_assertions::{assert_impl_all, assert_not_impl_any};

    use super::*;

    assert_impl_all!(Passphrase: ZeroizeOnDrop);
    assert_impl_all!(StoreKey: ZeroizeOnDrop);
    assert_not_impl_any!(Passphrase: Clone, Debug, Serialize);
    assert_not_impl_any!(StoreKey: Clone, Debug, Serialize);
    assert_not_impl_any!(StoreSecret: Clone, Serialize);
    assert_not_impl_any!(crate::keystore::seal::Sealer: Clone, Debug, Serialize);
    assert_not_impl_any!(crate::keystore::Export: Clone, Serialize);
    assert_not_impl_any!(crate::protocol::Device: Clone, Serialize);

    fn passphrase(text: &str) -> StoreSecret {
        StoreSecret::passphrase(text).unwrap()
    }

    #[test]
    #[ignore = "slow"]
    fn a_box_opens_with_what_locked_it_and_with_nothing_else() {
        let key = StoreKey::generate();
        let same = StoreSecret::Key(StoreKey::from_bytes(&key.to_bytes()));
        let other = StoreKey::generate();
        for (right, again, wrong) in [
            (StoreSecret::Key(key), same, StoreSecret::Key(StoreKey::generate())),
            (passphrase("correct horse"), passphrase("correct horse"), passphrase("Correct horse")),
            (passphrase("correct horse"), passphrase("correct horse"), StoreSecret::Key(other)),
        ] {
            let locked = lock(&right, DATA_KEY, b"secret").unwrap();
            assert_eq!(**unlock(&again, DATA_KEY, &locked).unwrap(), *b"secret");
            assert!(matches!(unlock(&wrong, DATA_KEY, &locked), Err(KeyStoreError::Locked)));
            let other = unlock(&again, EXPORT, &locked);
            assert!(matches!(other, Err(KeyStoreError::Locked)), "for another use");
        }
    }

    #[test]
    fn a_box_cannot_make_its_reader_spend_more_than_the_limits() {
        let mut locked = lock(&passphrase("p"), EXPORT, b"secret").unwrap();
        // The first byte of memory, passes and lanes.
        for byte in [1, 5, 9] {
            let was = locked[byte];
            locked[byte] = 0xff;
            assert!(matches!(
                unlock(&passphrase("p"), EXPORT, &locked),
                Err(KeyStoreError::Locked)
            ));
            locked[byte] = was;
        }
        assert!(unlock(&passphrase("p"), EXPORT, &locked).is_ok());
    }

    #[test]
    fn a_passphrase_has_a_length() {
        assert!(Passphrase::new(String::new()).is_err());
        assert!(Passphrase::new("x".repeat(limits::PASSPHRASE_MAX_BYTES)).is_ok());
        assert!(Passphrase::new("x".repeat(limits::PASSPHRASE_MAX_BYTES + 1)).is_err());
    }

    /// The same parameters through the reference implementation: `python3 -c "from argon2.low_level
    /// import *; print(hash_secret_raw(b'passphrase', bytes(range(16)), 3, 65536, 4, 32,
    /// Type.ID).hex())"`
    #[test]
    fn the_key_of_a_passphrase_is_argon2id_as_specified() {
        let mut salt = [0; SALT_BYTES];
        for (byte, value) in salt.iter_mut().zip(0..) {
            *byte = value;
        }
        let kek = key_encryption_key(&passphrase("passphrase"), Cost::PASSPHRASE, &salt).unwrap();
        let hex: String = kek.0.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, "a63a15b42af06b59d4c2663f62f7511446bed6402c23be66a7b69d3d39a963b8");
    }
}
