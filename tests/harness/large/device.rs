//! A device that fills each upload to the limit, with valid keys whose secrets nobody has.
//!
//! The client library makes only X25519 prekeys, so the keys here are signed by hand, as
//! `docs/reference/signatures.md` describes it.

use anyhow::{Context as _, Result};
use ed25519_dalek::{Signer as _, SigningKey};
use oncekey_api::{
    keys::{PoolKeys, PreKey, PublishKeys},
    path,
};
use oncekey_client::{
    config::Lifetimes,
    internal::{Call, Credentials, Device, DeviceState, Method, Registration, Signing},
};
use oncekey_types::{
    AccessKey, DeviceId, Epoch, HashedAccessKey, OneTimePreKeyId, PreKeyKind, SignedPreKeyId,
    TimestampMs, UserId,
    key::{IdentityKey, IdentityKind},
    limits::{BODY_MAX_BYTES, UPLOAD_MAX},
};
use rand::{Rng as _, RngExt as _, rngs::StdRng};
use sha2::{Digest as _, Sha512};

const KEM_LABEL: &[u8] = b"Oncekey v1 PQOPK";
/// The signed id of a one-time KEM prekey has this bit set.
const KEM_ID_BIT: u32 = 1 << 31;
const BATCH_KEYS_MAX: usize = 16;
const BATCH_HASH_BYTES: usize = 20;

/// The wall clock of the nodes, roughly.
pub type Clock = fn() -> TimestampMs;

pub(crate) struct LargeDevice {
    device: Device,
    identity: SigningKey,
    /// The time of the last write.
    last_write: TimestampMs,
    /// The id of the last one-time prekey, of any kind.
    last_id: u32,
    clock: Clock,
    rng: StdRng,
}

impl LargeDevice {
    pub(crate) fn new(user: UserId, id: DeviceId, clock: Clock, mut rng: StdRng) -> Result<Self> {
        let device = Device::generate(user, id, None, &mut rng);
        let seed = device.identity().to_seed().context("the identity key is not Ed25519")?;
        Ok(Self {
            device,
            identity: SigningKey::from_bytes(&seed),
            last_write: TimestampMs(0),
            last_id: 0,
            clock,
            rng,
        })
    }

    pub(super) fn id(&self) -> DeviceId {
        self.device.address().device()
    }

    /// A registration with this many one-time prekeys, whose ids begin at 1.
    pub(crate) fn register(&mut self, keys: usize) -> Result<Call> {
        let state = DeviceState {
            epoch: Epoch::FIRST,
            registered: None,
            last_write: self.last_write,
            current: None,
            highest_signed_prekey: SignedPreKeyId(0),
            highest_one_time_prekey: OneTimePreKeyId(0),
            pending: None,
        };
        let now = (self.clock)();
        let lifetimes = &Lifetimes::default();
        let signing = Signing { now, time: now, lifetimes, rng: &mut self.rng };
        let registration = Registration { one_time_prekeys: keys, ..Registration::default() };
        let write = self.device.register(&state, registration, signing)?.write;
        self.last_write = write.time;
        self.last_id = keys.try_into()?;
        Ok(self.call(Method::Post, path::keys(self.device.user(), self.id()), write.body))
    }

    /// The keys of an earlier `publish` in a new write, which replaces nothing.
    pub(crate) fn publish_again(&mut self, publish: &Call) -> Result<Call> {
        let mut keys: PublishKeys = serde_json::from_slice(&publish.body)?;
        keys.time = self.next_time();
        keys.pools.iter_mut().for_each(|pool| pool.replace = false);
        self.publish(&keys)
    }

    /// An upload with as many keys of `kind` as the limits allow.
    pub(crate) fn upload(&mut self, kind: PreKeyKind, replace: bool) -> Result<Call> {
        let mut upload = self.next_publish(PoolKeys { kind, replace, ..PoolKeys::default() });
        let last_id = self.last_id + u32::try_from(UPLOAD_MAX)?;
        let mut bytes = serde_json::to_vec(&upload)?.len();
        for id in self.last_id + 1..=last_id {
            let key = if kind.is_kem() { self.ml_kem(id) } else { self.x25519(id) };
            bytes += serde_json::to_vec(&key)?.len() + ",".len();
            if bytes > BODY_MAX_BYTES {
                break;
            }
            upload.pools[0].one_time_prekeys.push(key);
        }
        self.last_id = last_id;
        self.publish(&upload)
    }

    /// An upload of `count` KEM prekeys with batch signatures, which are cheap to make and to
    /// check.
    pub(crate) fn upload_kem_batches(&mut self, count: u32) -> Result<Call> {
        let mut pool = PoolKeys { kind: PreKeyKind::MlKem1024, ..PoolKeys::default() };
        for _ in 0..count {
            self.last_id += 1;
            let key = ml_kem_key(&mut self.rng).into();
            let signature = Vec::new().into();
            pool.one_time_prekeys.push(PreKey { id: Some(self.last_id), key, signature });
        }
        for batch in pool.one_time_prekeys.chunks_mut(BATCH_KEYS_MAX) {
            let signature = self.identity.sign(&self.batch_root(batch)).to_bytes();
            for key in batch {
                key.signature = [&signature[..], &key.signature.0].concat().into();
            }
        }
        let upload = self.next_publish(pool);
        self.publish(&upload)
    }

    /// Returns the root of the Merkle tree of these KEM prekeys, and appends to each key's
    /// signature the hashes that lead to it.
    fn batch_root(&self, keys: &mut [PreKey]) -> Vec<u8> {
        if let [key] = keys {
            return self.key_message(KEM_LABEL, key.id.unwrap_or(0) | KEM_ID_BIT, &key.key.0);
        }
        let (left, right) = keys.split_at_mut(keys.len() / 2);
        let hash = |half: &mut [PreKey]| {
            Sha512::digest(self.batch_root(half))[..BATCH_HASH_BYTES].to_vec()
        };
        let mut hashes = [hash(left), hash(right)];
        for (half, sibling) in [right, left].into_iter().zip(&hashes) {
            for key in half {
                key.signature = [&key.signature.0[..], sibling].concat().into();
            }
        }
        hashes.sort();
        self.message(b"Oncekey v1 batch", &hashes.concat())
    }

    fn next_time(&mut self) -> TimestampMs {
        self.last_write = self.last_write.next().max((self.clock)());
        self.last_write
    }

    fn next_publish(&mut self, pool: PoolKeys) -> PublishKeys {
        let key = self.identity.verifying_key().to_bytes().into();
        PublishKeys {
            time: self.next_time(),
            identity_key: Some(IdentityKey { kind: IdentityKind::Ed25519, key }),
            pools: vec![pool],
            ..PublishKeys::default()
        }
    }

    fn publish(&self, keys: &PublishKeys) -> Result<Call> {
        let path = path::keys(self.device.user(), self.id());
        Ok(self.call(Method::Post, path, serde_json::to_vec(keys)?))
    }

    /// A write that makes `key` the access key of the user.
    pub(crate) fn put_access_key(&mut self, key: &AccessKey) -> Result<Call> {
        let time = self.next_time();
        let user = self.device.user();
        let put = HashedAccessKey { time, hash: key.hash_for(user) };
        Ok(self.call(Method::Put, path::access_key(user, self.id()), serde_json::to_vec(&put)?))
    }

    /// A read of the pools, with their ids.
    pub(crate) fn count(&self) -> Call {
        self.call(Method::Get, path::keys_with_ids(self.device.user(), self.id()), Vec::new())
    }

    fn call(&self, method: Method, path: String, body: Vec<u8>) -> Call {
        let credentials = Credentials::Signature(self.device.signer((self.clock)()));
        Call::new(method, path, body.into(), credentials)
    }

    fn x25519(&mut self, id: u32) -> PreKey {
        let key = point(&mut self.rng);
        self.signed(b"Oncekey v1 OPK", id, id, key.into())
    }

    fn ml_kem(&mut self, id: u32) -> PreKey {
        let key = ml_kem_key(&mut self.rng);
        self.signed(KEM_LABEL, id, id | KEM_ID_BIT, key)
    }

    fn signed(&self, label: &[u8], id: u32, signed_id: u32, key: Vec<u8>) -> PreKey {
        let message = self.key_message(label, signed_id, &key);
        let signature = self.identity.sign(&message).to_bytes().into();
        PreKey { id: Some(id), key: key.into(), signature }
    }

    fn key_message(&self, label: &[u8], signed_id: u32, key: &[u8]) -> Vec<u8> {
        self.message(label, &[&signed_id.to_be_bytes()[..], &with_length(key)].concat())
    }

    /// The bytes that this device signs for `content`.
    fn message(&self, label: &[u8], content: &[u8]) -> Vec<u8> {
        let parts: [&[u8]; 5] = [
            &with_length(label),
            &with_length(self.device.user().as_bytes()),
            &self.id().0.to_be_bytes(),
            &with_length(self.identity.verifying_key().as_bytes()),
            content,
        ];
        parts.concat()
    }
}

pub(crate) fn ml_kem_key(rng: &mut StdRng) -> Vec<u8> {
    let mut key = vec![0; 1568];
    rng.fill_bytes(&mut key);
    // This keeps each coefficient of twelve bits below the modulus, which is all that makes a key
    // valid.
    key.iter_mut().for_each(|byte| *byte &= 0x77);
    key
}

/// A new X25519 public key.
pub(crate) fn point(rng: &mut StdRng) -> [u8; 32] {
    SigningKey::from_bytes(&rng.random()).verifying_key().to_montgomery().to_bytes()
}

/// `bytes` after their length in two bytes.
pub(crate) fn with_length(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u64).to_be_bytes()[6..], bytes].concat()
}
