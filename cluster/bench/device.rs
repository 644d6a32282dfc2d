//! Makes the requests of devices, without their tokens, and for much less CPU time than the client
//! library.
//!
//! The signatures are real. The one-time prekeys are random bytes in a valid encoding, whose
//! secrets nobody has.

use std::{ops::Range, sync::Arc};

use anyhow::Result;
use ed25519_dalek::{Signer as _, SigningKey};
use hyper::Method;
use oncekey_api::{
    header, import,
    keys::{PoolKeys, PreKey, PublishKeys, SignedPreKey},
    path,
    signature::content_digest,
};
use oncekey_types::{
    AccessKey, ByteString, DeviceId, Epoch, HashedAccessKey, OneTimePreKeyId, PreKeyKind, Seq,
    SignedPreKeyId, UnixSeconds, UserId,
    key::{self, IdentityKey, IdentityKind},
};
use oncekey_x3dh::{
    Address, Suite,
    device_list::{DeviceList, FIRST_PREV_HASH, ListedDevice},
    keys::{
        AccountKeyPair, AuthenticationKeyPair, IdentityKeyPair, KemPreKeyId, KemPreKeyKind,
        KemPreKeyPair, KemPreKeyPublic, OneTimePreKeyPublic, SignedPreKeyPair,
    },
};
use rand::Rng as _;

use crate::{
    request::{Request, Signer, now},
    workload::{KEM_KEY_BYTES, Pool, Profile, REFILL_KEYS, X25519_KEY_BYTES},
};

const DEVICE: DeviceId = DeviceId(1);
const SIGNED_PREKEY: SignedPreKeyId = SignedPreKeyId(1);
const SIGNED_PREKEY_LIFETIME_S: u64 = 30 * 24 * 60 * 60;
/// The id of the first key of each pool. The last-resort KEM prekey of libsignal has the one before.
pub(crate) const FIRST_ID: u32 = 2;
/// The client library registers with so many one-time prekeys, and does not sign them in a batch.
const SIGNED_ALONE: u32 = 16;
/// The one-time prekeys of each kind that Signal's applications keep.
const LIBSIGNAL_POOL_KEYS: u32 = 100;

/// The only device of its user.
pub(crate) struct Device {
    pub(crate) user: UserId,
    profile: Profile,
    identity: IdentityKeyPair,
    authentication: Arc<AuthenticationKeyPair>,
    access_key: AccessKey,
}

impl Device {
    pub(crate) fn new(user: UserId, profile: Profile) -> Self {
        let identity = IdentityKeyPair::from_seed(&rand::random());
        let authentication = Arc::new(AuthenticationKeyPair::from_seed(&rand::random()));
        let access_key = AccessKey::from_bytes(rand::random());
        Self { user, profile, identity, authentication, access_key }
    }

    /// Reads the devices of this device's user.
    pub(crate) fn lookup(&self) -> Request {
        let path = path::user(&self.user);
        Request {
            method: Method::GET,
            path,
            headers: String::new(),
            body: Vec::new(),
            signer: None,
        }
    }

    /// The lookup of a recipient, who has found this user's access key in the first message.
    pub(crate) fn anonymous_lookup(&self) -> Request {
        let access_key = self.access_key.to_text();
        self.lookup().with_header(&format!("{}: {access_key}\r\n", header::ACCESS_KEY))
    }

    /// Takes one key of each of this device's pools.
    pub(crate) fn fetch(&self) -> Request {
        Request {
            method: Method::POST,
            path: path::user_bundles(&self.user),
            headers: format!("{}: {:032x}\r\n", header::IDEMPOTENCY_KEY, rand::random::<u128>()),
            body: self.profile.fetch_body().into(),
            signer: None,
        }
    }

    /// Counts the keys of both pools.
    pub(crate) fn count(&self) -> Request {
        self.signed(Method::GET, path::keys_with_ids(&self.user, DEVICE), Vec::new())
    }

    /// The first publish, which has the device list and the first X25519 prekeys.
    pub(crate) fn registration(&self, epoch: Epoch) -> Result<Request> {
        let identity = &self.identity;
        let address = Address::new(&self.user, DEVICE);
        let authentication = self.authentication.public();
        let signature =
            identity.sign_authentication_key(&address, authentication, &mut rand::rng());

        let empty = |kind| PoolKeys { kind, replace: true, ..PoolKeys::default() };
        let last_resort = Some(last_resort(identity, &address));
        let pools = vec![
            PoolKeys { last_resort, ..empty(PreKeyKind::MlKem1024) },
            PoolKeys { one_time_prekeys: self.first_prekeys()?, ..empty(PreKeyKind::X25519) },
        ];

        self.publish(&PublishKeys {
            signed_prekey: Some(signed_prekey(identity, &address)),
            pools,
            authentication_key: Some((*authentication.as_bytes()).into()),
            authentication_signature: Some((*signature.as_bytes()).into()),
            device_list: Some(self.device_list(&address)?),
            ..self.empty_publish(epoch)
        })
    }

    fn device_list(&self, address: &Address) -> Result<key::DeviceList> {
        let listed = ListedDevice {
            device: DEVICE,
            identity: *self.identity.public(),
            authentication: *self.authentication.public(),
            added_at: now().to_seconds(),
        };
        let list = DeviceList::new(address, Seq(1), FIRST_PREV_HASH, vec![listed])?;

        let account = AccountKeyPair::from_seed(&rand::random());
        Ok(key::DeviceList {
            account_key: (*account.public().as_bytes()).into(),
            list: list.to_bytes().into(),
            signature: (*list.sign(&account).as_bytes()).into(),
        })
    }

    /// The rest of a messenger's first sync, which checks the user, sets the access key and fills
    /// the pools.
    pub(crate) fn after_registration(&self, epoch: Epoch) -> Result<[Request; 3]> {
        let body = HashedAccessKey { time: now(), hash: self.access_key.hash_for(&self.user) };
        let path = path::access_key(&self.user, DEVICE);
        let put_access_key = self.signed(Method::PUT, path, serde_json::to_vec(&body)?);

        let fill = self.upload(epoch, missing_after_registration)?;
        Ok([self.lookup(), put_access_key, fill])
    }

    /// The publish that refills the pools after so many `earlier` refills.
    pub(crate) fn refill(&self, earlier: u32, epoch: Epoch) -> Result<Request> {
        self.upload(epoch, |pool| {
            let start = pool.keys + earlier * REFILL_KEYS;
            start..start + REFILL_KEYS
        })
    }

    /// Adds the keys at these `positions` to each pool.
    fn upload(&self, epoch: Epoch, positions: impl Fn(Pool) -> Range<u32>) -> Result<Request> {
        let pools = self.profile.pools().iter().map(|&pool| {
            let one_time_prekeys = self.prekeys(pool.kind, positions(pool))?;
            Ok(PoolKeys { kind: pool.kind, one_time_prekeys, ..PoolKeys::default() })
        });
        let pools = pools.collect::<Result<_>>()?;
        self.publish(&PublishKeys { pools, ..self.empty_publish(epoch) })
    }

    /// What the client library puts into every publish.
    fn empty_publish(&self, epoch: Epoch) -> PublishKeys {
        let key = (*self.identity.public().as_bytes()).into();
        PublishKeys {
            time: now(),
            epoch: Some(epoch),
            identity_key: Some(IdentityKey { kind: IdentityKind::Ed25519, key }),
            ..PublishKeys::default()
        }
    }

    fn publish(&self, body: &PublishKeys) -> Result<Request> {
        Ok(self.signed(Method::POST, path::keys(&self.user, DEVICE), serde_json::to_vec(body)?))
    }

    fn signed(&self, method: Method, path: String, body: Vec<u8>) -> Request {
        let signer = Signer {
            key: Arc::clone(&self.authentication),
            key_id: path::key_id(&self.user, DEVICE),
            content_digest: content_digest(&body),
        };
        Request { method, path, headers: String::new(), body, signer: Some(signer) }
    }

    fn first_prekeys(&self) -> Result<Vec<PreKey>> {
        let mut prekeys = Vec::new();
        for position in 0..SIGNED_ALONE {
            prekeys.extend(self.prekeys(PreKeyKind::X25519, position..position + 1)?);
        }

        // Such a device makes no other write.
        if self.profile == Profile::X25519Only {
            let pool = self.profile.pools()[0];
            prekeys.extend(self.prekeys(pool.kind, missing_after_registration(pool))?);
        }
        Ok(prekeys)
    }

    fn prekeys(&self, kind: PreKeyKind, positions: Range<u32>) -> Result<Vec<PreKey>> {
        let address = Address::new(&self.user, DEVICE);
        let ids = positions.map(|position| OneTimePreKeyId(FIRST_ID + position));
        let keys = Vec::from_iter(ids.map(|id| (id, random_key(kind))));

        let rng = &mut rand::rng();
        let signatures: Vec<_> = if kind == PreKeyKind::MlKem1024 {
            let parsed = keys.iter().map(|(id, key)| {
                Ok((KemPreKeyId::one_time(*id), KemPreKeyPublic::from_bytes(key)?))
            });
            let signed = self.identity.sign_one_time_kem_prekeys(
                &address,
                parsed.collect::<Result<_>>()?,
                rng,
            );
            signed.into_iter().map(|prekey| prekey.signature).collect()
        } else {
            let parsed =
                keys.iter().map(|(id, key)| Ok((*id, OneTimePreKeyPublic::from_bytes(key)?)));
            let signed =
                self.identity.sign_one_time_prekeys(&address, parsed.collect::<Result<_>>()?, rng);
            signed.into_iter().map(|prekey| prekey.signature).collect()
        };

        let prekeys = keys.into_iter().zip(signatures).map(|((id, key), signature)| PreKey {
            id: Some(id.0),
            key: key.into(),
            signature: signature.to_bytes().into(),
        });
        Ok(prekeys.collect())
    }
}

/// The positions of the keys that a messenger's registration leaves out of `pool`.
fn missing_after_registration(pool: Pool) -> Range<u32> {
    let registered = if pool.kind == PreKeyKind::X25519 { SIGNED_ALONE } else { 0 };
    registered..pool.keys
}

fn signed_prekey(identity: &IdentityKeyPair, address: &Address) -> SignedPreKey {
    let rng = &mut rand::rng();
    let created = now().to_seconds();
    let expires = UnixSeconds(created.0 + SIGNED_PREKEY_LIFETIME_S);
    let signed = SignedPreKeyPair::generate(SIGNED_PREKEY, Suite::Pqxdh, rng);
    let signed = signed.sign(identity, address, created, expires, rng);

    SignedPreKey {
        id: SIGNED_PREKEY,
        key: (*signed.key.as_bytes()).into(),
        created: Some(created),
        expires: Some(expires),
        signature: (*signed.signature.as_bytes()).into(),
    }
}

fn last_resort(identity: &IdentityKeyPair, address: &Address) -> PreKey {
    let rng = &mut rand::rng();
    let id = KemPreKeyId::last_resort(SIGNED_PREKEY);
    let kem = KemPreKeyPair::generate(id, KemPreKeyKind::LastResort, rng);
    let kem = kem.sign(identity, address, rng);
    PreKey { id: None, key: kem.key.to_bytes().into(), signature: kem.signature.to_bytes().into() }
}

/// A device of libsignal with full pools, as another server would export it.
pub(crate) fn libsignal(user: UserId) -> import::Device {
    // XEdDSA is Ed25519 with a public key whose sign bit is clear.
    let identity = loop {
        let identity = SigningKey::from_bytes(&rand::random());
        if identity.verifying_key().as_bytes()[31] < 0x80 {
            break identity;
        }
    };

    let unsigned = |kind, id| PreKey {
        id: Some(id),
        key: with_type(kind, &random_key(kind)),
        signature: ByteString::default(),
    };
    let signed = |kind, id| {
        let prekey = unsigned(kind, id);
        PreKey { signature: identity.sign(&prekey.key.0).to_bytes().into(), ..prekey }
    };
    let pool = |kind: PreKeyKind| {
        let ids = FIRST_ID..FIRST_ID + LIBSIGNAL_POOL_KEYS;
        let prekeys =
            ids.map(|id| if kind.is_kem() { signed(kind, id) } else { unsigned(kind, id) });
        let last_resort = kind.is_kem().then(|| signed(kind, FIRST_ID - 1));
        PoolKeys { kind, one_time_prekeys: prekeys.collect(), last_resort, ..PoolKeys::default() }
    };

    let key = with_type(PreKeyKind::X25519, identity.verifying_key().to_montgomery().as_bytes());
    let prekey = signed(PreKeyKind::X25519, SIGNED_PREKEY.0);
    import::Device {
        user,
        device: DEVICE,
        registration_id: None,
        identity_key: IdentityKey { kind: IdentityKind::Curve25519, key },
        signed_prekey: Some(SignedPreKey {
            id: SIGNED_PREKEY,
            key: prekey.key,
            signature: prekey.signature,
            created: None,
            expires: None,
        }),
        pools: vec![pool(PreKeyKind::X25519), pool(PreKeyKind::MlKem1024)],
        epoch: Epoch::default(),
    }
}

/// A public key that passes the checks of a node, and that no store can compress.
fn random_key(kind: PreKeyKind) -> Vec<u8> {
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

/// The key as libsignal serializes it.
fn with_type(kind: PreKeyKind, key: &[u8]) -> ByteString {
    let type_byte = if kind == PreKeyKind::MlKem1024 { 0x08 } else { 0x05 };
    ByteString([&[type_byte], key].concat())
}
