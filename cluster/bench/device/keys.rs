//! The ids and the made-up keys that both kinds of device use.

use oncekey_types::{DeviceId, PreKeyKind, SignedPreKeyId};
use rand::Rng as _;

use crate::workload::{KEM_KEY_BYTES, X25519_KEY_BYTES};

pub(super) const DEVICE: DeviceId = DeviceId(1);
pub(super) const SIGNED_PREKEY: SignedPreKeyId = SignedPreKeyId(1);
/// The id of the first key of each pool. The last-resort KEM prekey of libsignal has the one before.
pub(crate) const FIRST_ID: u32 = 2;

/// A public key that passes the checks of a node, and that no store can compress.
pub(super) fn random_key(kind: PreKeyKind) -> Vec<u8> {
    const KEM_MODULUS: u32 = 3329;
    const KEM_SEED_BYTES: usize = 32;

    if kind != PreKeyKind::MlKem1024 {
        let mut key: [u8; X25519_KEY_BYTES] = rand::random();
        key[X25519_KEY_BYTES - 1] &= 0x7f;
        return key.into();
    }

    let mut key = vec![0; KEM_KEY_BYTES];
    rand::rng().fill_bytes(&mut key);

    // Three bytes hold two coefficients, each of which must be below the modulus (FIPS 203, section
    // 7.2).
    for bytes in key[..KEM_KEY_BYTES - KEM_SEED_BYTES].as_chunks_mut::<3>().0 {
        let pair = u32::from_le_bytes([bytes[0], bytes[1], bytes[2], 0]);
        let (low, high) = ((pair & 0xfff) % KEM_MODULUS, (pair >> 12) % KEM_MODULUS);
        bytes.copy_from_slice(&(high << 12 | low).to_le_bytes()[..3]);
    }
    key
}
