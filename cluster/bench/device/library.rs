//! The requests of a device with our client library.

use std::{ops::Range, sync::Arc};

use anyhow::Result;
use hyper::Method;
use oncekey_api::{
    header,
    keys::{PoolKeys, PreKey, PublishKeys, SignedPreKey},
    path,
    signature::content_digest,
};
use oncekey_types::{
    AccessKey, Epoch, HashedAccessKey, OneTimePreKeyId, PreKeyKind, Seq, UnixSeconds, UserId,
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

use super::keys::{DEVICE, FIRST_ID, SIGNED_PREKEY, random_key};
use crate::{
    request::{Request, Signer, now},
    workload::{Pool, Profile},
};

const SIGNED_PREKEY_LIFETIME_S: u64 = 30 * 24 * 60 * 60;
/// The client library registers with so many one-time prekeys, and does not sign them in a batch.
const SIGNED_ALONE: u32 = 16;

pub(crate) struct LibraryDevice {
    pub(crate) user: UserId,
    profile: Profile,
    identity: IdentityKeyPair,
    authentication: Arc<AuthenticationKeyPair>,
    access_key: AccessKey,
}

impl LibraryDevice {
    pub(crate) fn new(user: UserId, profile: Profile) -> Self {
        let identity = IdentityKeyPair::from_seed(&rand::random());
        let authentication = Arc::new(AuthenticationKeyPair::from_seed(&rand::random()));
        let access_key = AccessKey::from_bytes(rand::random());
        Self { user, profile, identity, authentication, access_key }
    }

    /// Reads the devices of this device's user.
    pub(crate) fn lookup(&self) -> Request {
        Request::new(Method::GET, path::user(&self.user), Vec::new())
    }

    /// The lookup of a recipient, who has found this user's access key in the first message.
    pub(crate) fn anonymous_lookup(&self) -> Request {
        let access_key = self.access_key.to_text();
        self.lookup().with_header(&format!("{}: {access_key}\r\n", header::ACCESS_KEY))
    }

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
        let keys = self.profile.refills().keys;
        self.upload(epoch, |pool| {
            let start = pool.keys + earlier * keys;
            start..start + keys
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
        Request { signer: Some(signer), ..Request::new(method, path, body) }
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
