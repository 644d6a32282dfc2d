//! An app of libsignal, MLS or Olm. Its prekeys are valid, but nobody has their secrets.

use std::collections::BTreeMap;

use ed25519_dalek::{Signer as _, SigningKey};
use oncekey_api::{
    bundle::Bundle,
    keys::{PoolKeys, PreKey, PublishKeys, SignedPreKey},
};
use oncekey_types::{
    ByteString, PreKeyKind, SignedPreKeyId, TimestampMs,
    key::{IdentityKey, IdentityKind},
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use crate::large::device::{ml_kem_key, point, with_length};

/// libsignal puts these bytes before its keys.
const CURVE25519_TYPE: u8 = 0x05;
const KYBER_TYPE: u8 = 0x08;
/// KeyPackages are valid for so many seconds before and after the start, so that wrong clocks do
/// not expire them.
const VALID_S: u64 = 365 * 24 * 60 * 60;
/// The most keys of a role that an upload repeats, or chooses from.
const OVERLAP_MAX: usize = 4;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Protocol {
    X3dh,
    Pqxdh,
    Mls,
    /// Opaque keys, with a last-resort prekey in place of a signed one.
    Olm,
}

impl Protocol {
    pub const ALL: [Self; 4] = [Self::X3dh, Self::Pqxdh, Self::Mls, Self::Olm];
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    OneTime,
    /// The signed prekey for X25519, and the last-resort prekey for other kinds.
    Reusable,
}

pub struct App {
    protocol: Protocol,
    identity: SigningKey,
    /// The prekeys of this installation, oldest first.
    prekeys: BTreeMap<(PreKeyKind, Role), Vec<PreKey>>,
    last_id: u32,
    started: TimestampMs,
    rng: StdRng,
}

impl App {
    pub fn new(protocol: Protocol, started: TimestampMs, seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let identity = SigningKey::from_bytes(&rng.random());
        Self { protocol, identity, prekeys: BTreeMap::new(), last_id: rng.random(), started, rng }
    }

    pub(super) fn reinstall(&mut self) {
        self.identity = SigningKey::from_bytes(&self.rng.random());
        self.prekeys.clear();
    }

    pub(super) fn kinds(&self) -> &'static [PreKeyKind] {
        match self.protocol {
            Protocol::X3dh | Protocol::Olm => &[PreKeyKind::X25519],
            Protocol::Pqxdh => &[PreKeyKind::X25519, PreKeyKind::MlKem1024],
            Protocol::Mls => &[PreKeyKind::KeyPackage(1), PreKeyKind::KeyPackage(3)],
        }
    }

    /// The identity key, new reusable keys, and `count` new one-time prekeys of each kind, after
    /// some that were sent before.
    pub fn registration(&mut self, count: usize) -> PublishKeys {
        let keys = self.upload(count, |app, kind| app.latest(kind, Role::Reusable, 1).pop());
        PublishKeys { identity_key: Some(self.identity_key()), ..keys }
    }

    /// An upload for a registered device. Each reusable key is absent, new or an earlier one.
    pub(super) fn refill(&mut self) -> PublishKeys {
        let count = self.rng.random_range(0..=3);
        let mut keys = self.upload(count, |app, kind| {
            if app.rng.random() {
                app.latest(kind, Role::Reusable, 1).pop()
            } else {
                app.latest(kind, Role::Reusable, 0).into_iter().next()
            }
        });

        // Only its identity key tells the servers which installation an opaque upload is from.
        let names_identity = self.rng.random_bool(0.5) || self.protocol == Protocol::Olm;
        keys.identity_key = names_identity.then(|| self.identity_key());
        keys.replace_identity_key = keys.identity_key.is_some() && self.rng.random();
        keys.pools.iter_mut().for_each(|pool| pool.replace = self.rng.random_ratio(1, 5));
        keys
    }

    /// An upload with the first one-time prekeys of this installation.
    pub(super) fn first_keys(&self) -> PublishKeys {
        let pool = |&kind| {
            let all = self.prekeys.get(&(kind, Role::OneTime)).into_iter().flatten();
            let one_time_prekeys = all.take(OVERLAP_MAX).cloned().collect();
            PoolKeys { kind, one_time_prekeys, ..PoolKeys::default() }
        };
        PublishKeys { pools: self.kinds().iter().map(pool).collect(), ..PublishKeys::default() }
    }

    /// Whether this installation has made every key of `bundle`, under the id that it has there.
    pub(super) fn has_made(&self, bundle: &Bundle) -> bool {
        let is_own = |id, key: &ByteString| {
            self.prekeys.values().flatten().any(|own| own.id == Some(id) && own.key == *key)
        };
        let mut pooled = bundle
            .one_time_prekeys
            .iter()
            .flat_map(|pool| pool.prekey.iter().chain(&pool.last_resort));
        bundle.identity_key == self.identity_key()
            && bundle.signed_prekey.iter().all(|signed| is_own(signed.id.0, &signed.key))
            && pooled.all(|prekey| is_own(prekey.id.0, &prekey.key))
    }

    fn upload(
        &mut self,
        count: usize,
        reusable: fn(&mut Self, PreKeyKind) -> Option<PreKey>,
    ) -> PublishKeys {
        let mut keys = PublishKeys { time: self.started, ..PublishKeys::default() };
        for &kind in self.kinds() {
            let one_time_prekeys = self.latest(kind, Role::OneTime, count);
            let mut pool = PoolKeys { kind, one_time_prekeys, ..PoolKeys::default() };
            match kind {
                PreKeyKind::X25519 if self.protocol != Protocol::Olm => {
                    keys.signed_prekey = reusable(self, kind).map(signed_prekey)
                }
                _ => pool.last_resort = reusable(self, kind),
            }
            keys.pools.push(pool);
        }
        keys
    }

    /// Makes `count` prekeys, and returns them after a random number of the preceding ones.
    fn latest(&mut self, kind: PreKeyKind, role: Role, count: usize) -> Vec<PreKey> {
        let new: Vec<_> = (0..count).map(|_| self.prekey(kind, role)).collect();
        let all = self.prekeys.entry((kind, role)).or_default();
        let first = all.len().saturating_sub(self.rng.random_range(0..=OVERLAP_MAX));
        all.extend(new);
        all[first..].to_vec()
    }

    pub(super) fn identity_key(&self) -> IdentityKey {
        let public = self.identity.verifying_key();
        let curve25519 = [&[CURVE25519_TYPE][..], public.to_montgomery().as_bytes()].concat();
        let (kind, key) = match self.protocol {
            Protocol::X3dh | Protocol::Pqxdh => (IdentityKind::Curve25519, curve25519),
            Protocol::Mls => (IdentityKind::Ed25519, public.to_bytes().into()),
            Protocol::Olm => (IdentityKind::Opaque, public.to_bytes().into()),
        };
        IdentityKey { kind, key: key.into() }
    }

    fn prekey(&mut self, kind: PreKeyKind, role: Role) -> PreKey {
        let key = match kind {
            PreKeyKind::X25519 => [&[CURVE25519_TYPE][..], &point(&mut self.rng)].concat(),
            PreKeyKind::MlKem1024 => [vec![KYBER_TYPE], ml_kem_key(&mut self.rng)].concat(),
            PreKeyKind::KeyPackage(suite) => self.key_package(suite, role),
        };
        let signature = match (kind, role) {
            (PreKeyKind::X25519, Role::Reusable) | (PreKeyKind::MlKem1024, _) => self.xeddsa(&key),
            _ => ByteString::default(),
        };
        self.last_id = self.last_id.wrapping_add(1);
        PreKey { id: Some(self.last_id), key: key.into(), signature }
    }

    /// libsignal's signature is that of Ed25519, with the sign of the public key in its last bit.
    fn xeddsa(&self, message: &[u8]) -> ByteString {
        let mut signature = self.identity.sign(message).to_bytes();
        signature[63] |= self.identity.verifying_key().as_bytes()[31] & 0x80;
        signature.into()
    }

    /// A KeyPackage for a cipher suite with X25519 and Ed25519.
    fn key_package(&mut self, suite: u16, role: Role) -> Vec<u8> {
        const VERSION: [u8; 2] = [0, 1];
        const BASIC_CREDENTIAL: [u8; 2] = [0, 1];
        let suite = suite.to_be_bytes();
        let now = self.started.to_seconds().0;
        let extensions: &[u8] = if role == Role::Reusable { &[0, 0x0a, 0] } else { &[] };
        let capabilities = [&VERSION[..], &suite, &[0, 0x0a], &[], &BASIC_CREDENTIAL].map(vector);
        let leaf = [
            vector(&point(&mut self.rng)),
            vector(self.identity.verifying_key().as_bytes()),
            [&BASIC_CREDENTIAL[..], &vector(b"app")].concat(),
            capabilities.concat(),
            [&[1][..], &(now - VALID_S).to_be_bytes(), &(now + VALID_S).to_be_bytes()].concat(),
            vector(&[]),
        ];
        let leaf = self.with_signature("LeafNode", &leaf.concat());
        let package =
            [&VERSION[..], &suite, &vector(&point(&mut self.rng)), &leaf, &vector(extensions)];
        let package = self.with_signature("KeyPackage", &package.concat());
        [&VERSION[..], &[0, 5], &package].concat()
    }

    /// The `content` of the struct `name`, followed by its signature (RFC 9420, section 5.1.2).
    fn with_signature(&self, name: &str, content: &[u8]) -> Vec<u8> {
        let signed = [vector(format!("MLS 1.0 {name}TBS").as_bytes()), vector(content)].concat();
        [content, &vector(&self.identity.sign(&signed).to_bytes())].concat()
    }
}

fn signed_prekey(PreKey { id, key, signature }: PreKey) -> SignedPreKey {
    let id = SignedPreKeyId(id.unwrap_or(0));
    SignedPreKey { id, key, signature, created: None, expires: None }
}

/// A vector of fewer than 2^14 bytes (RFC 9420, section 2.1.2).
fn vector(bytes: &[u8]) -> Vec<u8> {
    let mut vector = with_length(bytes);
    if bytes.len() < 0x40 {
        vector.remove(0);
    } else {
        vector[0] |= 0x40;
    }
    vector
}
