//! Digests to compare users, callers, devices and keys.
//!
//! A *tag* is a truncated hash that stands in for a value in the state. In the formulas, `lp(x)` is
//! `x` with a length prefix, `u16 length of x ‖ x`. Numbers are big-endian, and a device is
//! written as by [`AnyDeviceId::to_bytes`].

use oncekey_types::{
    AnyDeviceId, ByteString, CallerId, Epoch, IdempotencyKey, SignalRegistrationId, UserId,
    key::{IdentityKey, SignedPreKey},
};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use xxhash_rust::xxh3::xxh3_64;

/// A short hash of a device id, an identity key, and an authentication key or a registration id.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct InstallationTag(pub(crate) u64);

/// Names a token bucket: a short hash of the caller, followed by a shorter one of the calling and
/// the target device. Callers with the same tag share a bucket, which is very unlikely among the
/// few callers of one user. A few pairs of devices with names or with numbers above 6 do share one,
/// which only lowers their limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct CallerTag(pub(crate) u64);

impl CallerTag {
    /// The bits that come from the devices.
    const DEVICES: u64 = 0xffff;

    /// The tag of the same caller's bucket for fetches of the device `target`, from the device
    /// `calling`. Its last two bytes are those of `XXH3-64(target [‖ calling])`.
    pub(crate) fn between(self, calling: Option<AnyDeviceId>, target: AnyDeviceId) -> Self {
        let mut devices = target.to_bytes();
        calling.iter().for_each(|calling| calling.append_to(&mut devices));
        Self(self.0 & !Self::DEVICES | xxh3_64(&devices) & Self::DEVICES)
    }

    pub(crate) fn is_same_caller(self, other: Self) -> bool {
        self.0 & !Self::DEVICES == other.0 & !Self::DEVICES
    }
}

/// Identifies a fetch and its retries. It is a hash of the caller and the idempotency key, and also
/// of the user if the request is for several users (see [`idempotency`]). The idempotency key is
/// random, so the tag does not reveal the caller.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct IdempotencyTag(#[serde(with = "oncekey_types::octets")] pub(crate) [u8; 16]);

/// A short hash of a prekey.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub(crate) struct PreKeyTag(pub(crate) [u8; 6]);

/// A short hash of an identity key or an account key.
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
/// unrelated tags. The anonymous callers have no id, and count as the empty one.
pub(crate) fn caller(user: &UserId, caller: Option<&CallerId>) -> CallerTag {
    let mut hash = Hash::new("Oncekey v1 caller");
    hash.lp(user.as_bytes());
    hash.lp(caller.map_or("", CallerId::as_str).as_bytes());
    CallerTag(hash.finish_short())
}

/// The first eight bytes of `SHA-256(lp("Oncekey v1 installation") ‖ device ‖ lp(identity key)
/// ‖ lp(authentication key) [‖ u32 registration id])`.
pub(crate) fn installation(
    device: AnyDeviceId,
    identity: &IdentityKey,
    authentication_key: &ByteString,
    registration_id: Option<SignalRegistrationId>,
) -> InstallationTag {
    let mut hash = Hash::new("Oncekey v1 installation");
    hash.0.update(device.to_bytes());
    hash.lp(&identity.key.0);
    hash.lp(&authentication_key.0);
    if let Some(registration_id) = registration_id {
        hash.u32(registration_id.0);
    }
    InstallationTag(hash.finish_short())
}

/// The first six bytes of `XXH3-64(key)`, by which a prekey is recognized when it is published
/// again.
///
/// Every replica hashes every published key, so the hash must be fast. It need not resist
/// collisions: a key always has the same tag, so a used key is always recognized. A collision can
/// only cause a new key to be skipped, which happens to one key in 280 million if the account has a
/// million used keys. To craft one, an attacker must know that key and be authorized to publish for
/// the user, and could then publish the key itself.
pub(crate) fn prekey(key: &[u8]) -> PreKeyTag {
    let [first @ .., _, _] = xxh3_64(key).to_be_bytes();
    PreKeyTag(first)
}

/// The tags of a signed prekey, and of the KEM prekey that it may have.
pub(crate) fn signed_prekey(signed: &SignedPreKey) -> impl Iterator<Item = PreKeyTag> {
    let kem = signed.kem.as_ref().map(|kem| &kem.key);
    [&signed.key].into_iter().chain(kem).map(|key| prekey(&key.0))
}

/// The first eight bytes of `SHA-256(lp("Oncekey v1 key") ‖ lp(key))`, for identity keys and
/// account keys.
pub(crate) fn key(key: &[u8]) -> KeyTag {
    let mut hash = Hash::new("Oncekey v1 key");
    hash.lp(key);
    KeyTag(hash.finish_short().to_be_bytes())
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
