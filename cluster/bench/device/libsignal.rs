//! The requests that a backend makes for one of Signal's apps, as `docs/backend/signal.md` lists
//! them.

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
    request::{Request, now},
    workload::{Pool, Profile},
};

/// A device with libsignal's keys.
pub(crate) struct LibsignalDevice {
    pub(crate) user: UserId,
    identity: SigningKey,
}

impl LibsignalDevice {
    pub(crate) fn new(user: UserId) -> Self {
        // XEdDSA is Ed25519 with a public key whose sign bit is clear.
        loop {
            let identity = SigningKey::from_bytes(&rand::random());
            if identity.verifying_key().as_bytes()[31] < 0x80 {
                return Self { user, identity };
            }
        }
    }

    /// The first publish, which has no one-time prekeys.
    pub(crate) fn registration(&self) -> Result<Request> {
        let empty = |pool: &Pool| PoolKeys {
            kind: pool.kind,
            replace: true,
            last_resort: self.last_resort(pool.kind),
            ..PoolKeys::default()
        };

        self.publish(&PublishKeys {
            time: now(),
            identity_key: Some(self.identity_key()),
            replace_identity_key: true,
            signed_prekey: Some(self.signed_prekey()),
            pools: Profile::Backend.pools().iter().map(empty).collect(),
            ..PublishKeys::default()
        })
    }

    /// The publish that replaces the keys of both pools, after so many `earlier` ones.
    pub(crate) fn upload(&self, earlier: u32) -> Result<Request> {
        let pools = Profile::Backend.pools().iter();
        let pools = pools.map(|&pool| PoolKeys { replace: true, ..self.batch(pool, earlier) });
        self.publish(&PublishKeys { time: now(), pools: pools.collect(), ..PublishKeys::default() })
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
            device: DEVICE,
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
        let point = self.identity.verifying_key().to_montgomery();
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
        let prekey = |id| if kind.is_kem() { self.signed(kind, id) } else { unsigned(kind, id) };
        let one_time_prekeys = (first..first + keys).map(prekey).collect();
        PoolKeys { kind, one_time_prekeys, ..PoolKeys::default() }
    }

    fn signed(&self, kind: PreKeyKind, id: u32) -> PreKey {
        let prekey = unsigned(kind, id);
        PreKey { signature: self.identity.sign(&prekey.key.0).to_bytes().into(), ..prekey }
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
