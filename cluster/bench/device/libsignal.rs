//! The requests that a backend makes for one of Signal's apps, as `docs/backend/signal.md` lists
//! them.
//!
//! All devices have the same keys, so that a run of any length has none to sign. No store can gain
//! from that: each checks and stores the keys of every user.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    io::Write as _,
    sync::{LazyLock, Mutex},
};

use anyhow::Result;
use ed25519_dalek::{Signer as _, SigningKey};
use hyper::Method;
use oncekey_api::{
    import,
    keys::{PoolKeys, PreKey, PublishKeys, SignedPreKey},
    path,
};
use oncekey_types::{
    ByteString, Epoch, PreKeyKind, UserId,
    key::{IdentityKey, IdentityKind},
};

use super::keys::{DEVICE, FIRST_ID, SIGNED_PREKEY, random_key};
use crate::{
    mutex::lock,
    request::{Request, now},
    workload::{Pool, Profile},
};

/// The id of the keys that come with a registration, which no upload reaches.
const REGISTRATION_KEY_ID: u32 = 1 << 23;

static IDENTITY: LazyLock<SigningKey> = LazyLock::new(|| {
    // XEdDSA is Ed25519 with a public key whose sign bit is clear.
    loop {
        let identity = SigningKey::from_bytes(&rand::random());
        if identity.verifying_key().as_bytes()[31] < 0x80 {
            return identity;
        }
    }
});
/// The pools of each upload in JSON, by the number of earlier uploads.
static UPLOADS: Mutex<BTreeMap<u32, Vec<u8>>> = Mutex::new(BTreeMap::new());

/// A device with libsignal's keys.
pub(crate) struct LibsignalDevice {
    pub(crate) user: UserId,
}

impl LibsignalDevice {
    pub(crate) fn new(user: UserId) -> Self {
        Self { user }
    }

    /// The first publish, with one key for each pool. After a restore, that first upload is not
    /// handed out.
    pub(crate) fn registration(&self) -> Result<Request> {
        let first = |pool: &Pool| PoolKeys {
            kind: pool.kind,
            replace: true,
            one_time_prekeys: vec![self.one_time(pool.kind, REGISTRATION_KEY_ID)],
            last_resort: self.last_resort(pool.kind),
            ..PoolKeys::default()
        };

        self.publish(&PublishKeys {
            time: now(),
            identity_key: Some(self.identity_key()),
            replace_identity_key: true,
            signed_prekey: Some(self.signed_prekey()),
            pools: Profile::Backend.pools().iter().map(first).collect(),
            ..PublishKeys::default()
        })
    }

    /// The publish that replaces the keys of both pools, after so many `earlier` ones.
    pub(crate) fn upload(&self, earlier: u32) -> Result<Request> {
        let mut uploads = lock(&UPLOADS);
        let pools = match uploads.entry(earlier) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                let replace =
                    |&pool: &Pool| PoolKeys { replace: true, ..self.batch(pool, earlier) };
                let pools = Vec::from_iter(Profile::Backend.pools().iter().map(replace));
                new.insert(serde_json::to_vec(&pools)?)
            }
        };

        // It must not have the time of the registration, whose keys it replaces.
        let mut body = Vec::with_capacity(pools.len() + 64);
        write!(body, r#"{{"time":{},"pools":"#, now().0 + 1)?;
        body.extend_from_slice(pools);
        body.push(b'}');
        Ok(Request::new(Method::POST, path::keys(&self.user, DEVICE), body))
    }

    pub(crate) fn count(&self) -> Request {
        Request::new(Method::GET, path::keys(&self.user, DEVICE), Vec::new())
    }

    /// This device with full pools, as another server would export it.
    pub(crate) fn export(&self) -> import::Device {
        let full = |&pool: &Pool| PoolKeys {
            last_resort: self.last_resort(pool.kind),
            ..self.batch(pool, 0)
        };

        import::Device {
            user: self.user.clone(),
            device: DEVICE.into(),
            registration_id: None,
            identity_key: self.identity_key(),
            signed_prekey: Some(self.signed_prekey()),
            pools: Profile::Backend.pools().iter().map(full).collect(),
            authentication_key: None,
            authentication_signature: None,
            device_list: None,
            epoch: Epoch::default(),
        }
    }

    fn publish(&self, body: &PublishKeys) -> Result<Request> {
        Ok(Request::new(Method::POST, path::keys(&self.user, DEVICE), serde_json::to_vec(body)?))
    }

    fn identity_key(&self) -> IdentityKey {
        let point = IDENTITY.verifying_key().to_montgomery();
        let key = with_type(PreKeyKind::X25519, point.as_bytes());
        IdentityKey { kind: IdentityKind::Curve25519, key }
    }

    fn signed_prekey(&self) -> SignedPreKey {
        let PreKey { key, signature, .. } = self.signed(PreKeyKind::X25519, SIGNED_PREKEY.0);
        SignedPreKey { id: SIGNED_PREKEY, key, signature, created: None, expires: None }
    }

    fn last_resort(&self, kind: PreKeyKind) -> Option<PreKey> {
        kind.is_kem().then(|| self.signed(kind, FIRST_ID - 1))
    }

    /// New keys for all of `pool`, whose ids follow those of the `earlier` batches.
    fn batch(&self, Pool { kind, keys }: Pool, earlier: u32) -> PoolKeys {
        let first = FIRST_ID + earlier * keys;
        let one_time_prekeys = (first..first + keys).map(|id| self.one_time(kind, id)).collect();
        PoolKeys { kind, one_time_prekeys, ..PoolKeys::default() }
    }

    fn one_time(&self, kind: PreKeyKind, id: u32) -> PreKey {
        if kind.is_kem() { self.signed(kind, id) } else { unsigned(kind, id) }
    }

    fn signed(&self, kind: PreKeyKind, id: u32) -> PreKey {
        let prekey = unsigned(kind, id);
        PreKey { signature: IDENTITY.sign(&prekey.key.0).to_bytes().into(), ..prekey }
    }
}

fn unsigned(kind: PreKeyKind, id: u32) -> PreKey {
    let key = with_type(kind, &random_key(kind));
    PreKey { id: Some(id), key, signature: ByteString::default() }
}

/// The key as libsignal serializes it.
fn with_type(kind: PreKeyKind, key: &[u8]) -> ByteString {
    let type_byte = if kind == PreKeyKind::MlKem1024 { 0x08 } else { 0x05 };
    ByteString([&[type_byte], key].concat())
}
