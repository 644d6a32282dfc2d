//! The idempotency keys of fetches.
//!
//! Servers scope idempotency keys to the caller. But all devices of a user may count as one caller,
//! and so do all holders of one access key. If two of them sent the same idempotency key, they
//! would get the same one-time prekeys. So a device never sends the application's key, which may be
//! a simple counter, but derives a key from it with a secret of its own.

use hkdf::HkdfExtract;
use oncekey_http::Credentials;
use oncekey_types::{IdempotencyKey, UserId};
use rand_core::Rng as _;
use sha2::Sha256;

use crate::{flows::os_random, protocol::Device};

const KEY_BYTES: usize = 16;

pub(crate) fn new_idempotency_key() -> IdempotencyKey {
    let mut bytes = [0; KEY_BYTES];
    os_random().fill_bytes(&mut bytes);
    in_hexadecimal(&bytes)
}

/// The key that `device` sends in place of `key` when it fetches the bundles of `user`.
///
/// An anonymous fetch, with an access key, mixes in the name of `user`. So the servers cannot use
/// the key to link it to a fetch for another user, or to a fetch with our token. A fetch with the
/// token leaves the name out, because it may be for several users, and its retry may be for only
/// some of them.
pub(super) fn derive(
    device: &Device,
    key: &IdempotencyKey,
    credentials: &Credentials,
    user: &UserId,
) -> IdempotencyKey {
    let mut kdf = HkdfExtract::<Sha256>::new(Some(b"Oncekey v1 idempotency key"));
    kdf.input_ikm(&*device.authentication().to_seed());
    kdf.input_ikm(key.as_str().as_bytes());
    if let Credentials::AccessKey(_) = credentials {
        // No idempotency key contains a space, so the input is unambiguous.
        kdf.input_ikm(b" ");
        kdf.input_ikm(user.as_str().as_bytes());
    }
    in_hexadecimal(&kdf.finalize().0[..KEY_BYTES])
}

fn in_hexadecimal(bytes: &[u8]) -> IdempotencyKey {
    let digits: Vec<_> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    #[expect(clippy::expect_used, reason = "it is short and has no control character")]
    IdempotencyKey::new(digits.concat()).expect("32 digits are an idempotency key")
}
