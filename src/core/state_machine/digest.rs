//! Digests to compare uploads, pools, users, callers, devices and keys.
//!
//! A *tag* is a truncated hash that stands in for a value in the state. In the formulas, `lp(x)` is
//! `x` with a length prefix, `u16 length of x ‖ x`. Numbers are big-endian.

use oncekey_types::{
    ByteString, CallerId, DeviceId, Epoch, IdempotencyKey, PreKeyKind, UserId,
    key::{IdentityKey, OneTimePreKey, SignedPreKey},
};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

/// A short hash of a device id and an identity key. Used prekey ids are remembered for each such
/// pair.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct OwnerTag(pub(crate) u64);

/// A short hash that distinguishes a device from earlier ones with the same device id and identity
/// key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct InstallationTag(pub(crate) u64);

/// A short hash of a caller. Callers with the same tag share a bucket, which is very unlikely among
/// the few callers of one user.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct CallerTag(pub(crate) u64);

/// Identifies a fetch and its retries. It is a hash of the caller and the idempotency key, and also
/// of the user if the request is for several users (see [`idempotency`]). The idempotency key is
/// random, so the tag does not reveal the caller.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct IdempotencyTag(#[serde(with = "oncekey_types::octets")] pub(crate) [u8; 16]);

/// A short hash of a public key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub(crate) struct KeyTag(pub(crate) [u8; 8]);

/// Identifies a user in records that an erasure cannot find, and which therefore must not contain
/// the name. It begins with the [`UserHash`](oncekey_types::UserHash), and is so long that nobody
/// finds two names with the same tag.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct UserTag(#[serde(with = "oncekey_types::octets")] pub(crate) [u8; 24]);

// The bytes are hidden, because anyone who knows a user's name could recognize the tag in a log.
impl core::fmt::Debug for UserTag {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str("UserTag")
    }
}

/// A short keyed hash of something that belonged to an erased user: a public key, the name, or the
/// idempotency key of the erasure. Public keys are hashed together with the name, so someone who
/// knows only a public key cannot find its tag.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct ErasedTag([u8; 8]);

/// The first 24 bytes of `SHA-256(user)`.
pub(crate) fn user(user: &UserId) -> UserTag {
    let mut first = [0; 24];
    first.copy_from_slice(&Sha256::digest(user.as_bytes())[..24]);
    UserTag(first)
}

/// The first eight bytes of `SHA-256(lp("Oncekey v1 erased key") ‖ lp(user) ‖ lp(tag))`.
pub(crate) fn erased_key(user: &UserId, tag: KeyTag) -> ErasedTag {
    keyed("Oncekey v1 erased key", user.as_bytes(), &tag.0)
}

/// The first eight bytes of `SHA-256(lp("Oncekey v1 erasure") ‖ lp(user) ‖ lp(idempotency key))`.
pub(crate) fn erasure(user: &UserId, key: &IdempotencyKey) -> ErasedTag {
    keyed("Oncekey v1 erasure", user.as_bytes(), key.as_str().as_bytes())
}

/// The first eight bytes of
/// `SHA-256(lp("Oncekey v1 erasure in a restore") ‖ lp(user) ‖ lp(epoch))`.
pub(crate) fn erasure_in_restore(user: &UserId, epoch: Epoch) -> ErasedTag {
    keyed("Oncekey v1 erasure in a restore", user.as_bytes(), &epoch.0.to_be_bytes())
}

/// The first eight bytes of `SHA-256(lp("Oncekey v1 erased name") ‖ lp(key) ‖ lp(user))`.
pub(crate) fn erased_name(key: ErasedTag, user: &UserId) -> ErasedTag {
    keyed("Oncekey v1 erased name", &key.0, user.as_bytes())
}

fn keyed(label: &str, key: &[u8], bytes: &[u8]) -> ErasedTag {
    let mut hash = Hash::new(label);
    hash.lp(key);
    hash.lp(bytes);
    ErasedTag(hash.finish_short().to_be_bytes())
}

/// What an upload does with the keys that are in the pool.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum UploadMode {
    Append,
    Replace,
}

/// Returns the digest by which a retried upload is recognized. It leaves out the signatures, so the
/// same keys with new signatures count as the same upload.
///
/// `SHA-256(lp("Oncekey v1 upload") ‖ u32 kind ‖ u32 replace ‖ for each key (u32 id ‖
/// XXH3-128(key)))`
///
/// A collision would cause an upload to be ignored as a retry. Only a caller who may write for the
/// device can cause one, and that caller could replace the pool anyway. See [`prekey`] for the
/// choice of the hash.
pub(crate) fn upload(kind: PreKeyKind, mode: UploadMode, keys: &[OneTimePreKey]) -> [u8; 32] {
    let mut hash = Hash::new("Oncekey v1 upload");
    hash.u32(kind.number());
    hash.u32(match mode {
        UploadMode::Append => 0,
        UploadMode::Replace => 1,
    });

    for key in keys {
        hash.u32(key.id.0);
        hash.0.update(xxh3_128(&key.key.0).to_be_bytes());
    }
    hash.finish()
}

/// See [`pool_digest`](crate::query::pool_digest).
pub(crate) fn pool(signed_prekey: Option<&SignedPreKey>, pool: &[OneTimePreKey]) -> [u8; 32] {
    let mut hash = Hash::new("Oncekey v1 pool");
    hash.u32(signed_prekey.map_or(0, |signed| signed.id.0));
    hash.lp(signed_prekey.map_or(&[], |signed| &signed.key.0));

    hash.count(pool.len());
    for key in pool {
        hash.u32(key.id.0);
        hash.lp(&key.key.0);
    }
    hash.finish()
}

/// The first 16 bytes of
/// `SHA-256(lp("Oncekey v1 anonymous request") ‖ lp(user) ‖ lp(idempotency key))`. The access key
/// is not hashed, so a retry is still recognized if the user has rotated the access key meanwhile.
pub(crate) fn anonymous_idempotency(user: &UserId, key: &IdempotencyKey) -> IdempotencyTag {
    let mut hash = Hash::new("Oncekey v1 anonymous request");
    hash.lp(user.as_bytes());
    hash.lp(key.as_str().as_bytes());
    hash.finish_tag()
}

/// The first 16 bytes of `SHA-256(lp("Oncekey v1 request") ‖ lp(caller) ‖ lp(idempotency key) [‖
/// lp(user)])`. The backend has no caller id, and counts as the empty one, which no other caller
/// can have.
pub(crate) fn idempotency(
    caller: Option<&CallerId>,
    key: &IdempotencyKey,
    user: Option<&UserId>,
) -> IdempotencyTag {
    let mut hash = Hash::new("Oncekey v1 request");
    hash.lp(caller.map_or("", CallerId::as_str).as_bytes());
    hash.lp(key.as_str().as_bytes());
    if let Some(user) = user {
        hash.lp(user.as_bytes());
    }
    hash.finish_tag()
}

/// The first eight bytes of `SHA-256(lp("Oncekey v1 caller") ‖ lp(user) ‖ lp(caller))`. It covers
/// the `user` whose keys are fetched, so that the buckets of one caller in different accounts have
/// unrelated tags.
pub(crate) fn caller(user: &UserId, caller: &CallerId) -> CallerTag {
    let mut hash = Hash::new("Oncekey v1 caller");
    hash.lp(user.as_bytes());
    hash.lp(caller.as_str().as_bytes());
    CallerTag(hash.finish_short())
}

/// The first eight bytes of `SHA-256(lp("Oncekey v1 owner") ‖ u32 device ‖ lp(identity key))`.
pub(crate) fn owner(device: DeviceId, identity: &IdentityKey) -> OwnerTag {
    let mut hash = Hash::new("Oncekey v1 owner");
    hash.u32(device.0);
    hash.lp(&identity.key.0);
    OwnerTag(hash.finish_short())
}

/// The first eight bytes of `SHA-256(lp("Oncekey v1 installation") ‖ u32 device ‖ lp(identity key)
/// ‖ lp(authentication key))`.
pub(crate) fn installation(
    device: DeviceId,
    identity: &IdentityKey,
    authentication_key: &ByteString,
) -> InstallationTag {
    let mut hash = Hash::new("Oncekey v1 installation");
    hash.u32(device.0);
    hash.lp(&identity.key.0);
    hash.lp(&authentication_key.0);
    InstallationTag(hash.finish_short())
}

/// `XXH3-64(key)`, by which a prekey is recognized when it is uploaded again.
///
/// Every replica hashes every uploaded key, so the hash must be fast. It need not resist
/// collisions: a key always has the same tag, so a used key is always recognized. A collision can
/// only cause a new key to be refused. To craft one, an attacker must know that key and be
/// authorized to upload for the user, and could then upload the key itself.
pub(crate) fn prekey(key: &[u8]) -> KeyTag {
    KeyTag(xxh3_64(key).to_be_bytes())
}

/// The first eight bytes of `SHA-256(lp("Oncekey v1 key") ‖ lp(key))`, for identity keys and
/// account keys.
pub(crate) fn key(key: &[u8]) -> KeyTag {
    let mut hash = Hash::new("Oncekey v1 key");
    hash.lp(key);
    KeyTag(hash.finish_short().to_be_bytes())
}

impl KeyTag {
    /// Returns the tag under which the same key is remembered if it was uploaded as a signed or
    /// last-resort prekey, and not as a one-time prekey.
    pub(crate) fn as_signed(self) -> Self {
        Self(self.0.map(|byte| !byte))
    }
}

struct Hash(Sha256);

impl Hash {
    fn new(label: &str) -> Self {
        let mut hash = Self(Sha256::new());
        hash.lp(label.as_bytes());
        hash
    }

    fn u32(&mut self, number: u32) {
        self.0.update(number.to_be_bytes());
    }

    fn count(&mut self, count: usize) {
        self.u32(u32::try_from(count).unwrap_or(u32::MAX));
    }

    /// Hashes `bytes` with a length prefix. Names and keys have been validated, so their length
    /// fits in 16 bits.
    fn lp(&mut self, bytes: &[u8]) {
        self.0.update(u16::try_from(bytes.len()).unwrap_or(u16::MAX).to_be_bytes());
        self.0.update(bytes);
    }

    fn finish(self) -> [u8; 32] {
        self.0.finalize().into()
    }

    /// The first 16 bytes.
    fn finish_tag(self) -> IdempotencyTag {
        let mut first = [0; 16];
        first.copy_from_slice(&self.finish()[..16]);
        IdempotencyTag(first)
    }

    /// The first eight bytes.
    fn finish_short(self) -> u64 {
        let [a, b, c, d, e, f, g, h, ..] = self.finish();
        u64::from_be_bytes([a, b, c, d, e, f, g, h])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pool_digest_follows_its_formula() {
        let key = OneTimePreKey::samples(1, [7]).remove(0);
        let spk = SignedPreKey::sample(12);
        let mut bytes = Vec::new();
        bytes.extend_from_slice(&[0, 15]);
        bytes.extend_from_slice(b"Oncekey v1 pool");
        bytes.extend_from_slice(&[0, 0, 0, 12, 0, 32]);
        bytes.extend_from_slice(&spk.key.0);
        bytes.extend_from_slice(&[0, 0, 0, 1, 0, 0, 0, 7, 0, 32]);
        bytes.extend_from_slice(&key.key.0);
        let expected: [u8; 32] = Sha256::digest(&bytes).into();
        assert_eq!(pool(Some(&spk), &[key]), expected);
    }
}
