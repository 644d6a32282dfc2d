//! A device with real keys, the same in every run.

use std::time::SystemTime;

use aws_lc_rs::signature::Ed25519KeyPair;
use oncekey_api::path;
use oncekey_types::{
    AccessKey, ByteString, DeviceId, OneTimePreKeyId, Seq, SignedPreKeyId, UnixSeconds, UserId,
    key, limits,
};
use oncekey_x3dh::{
    Address, Suite,
    device_list::{DeviceList, DeviceListHash, FIRST_PREV_HASH, ListedDevice},
    keys::{
        AccountKeyPair, AuthenticationKeyPair, IdentityKeyPair, KemPreKeyId, KemPreKeyKind,
        KemPreKeyPair, OneTimePreKeyPair, SignedPreKeyPair,
    },
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde_json::{Value, json};

use super::{Request, libsignal::now_ms};

/// A device and what it will upload next.
pub(crate) struct Device {
    pub(crate) user: UserId,
    pub(crate) device: DeviceId,
    pub(crate) identity: IdentityKeyPair,
    pub(crate) authentication: AuthenticationKeyPair,
    pub(crate) account: AccountKeyPair,
    pub(crate) next_prekey: u32,
    pub(crate) next_signed_prekey: u32,
    pub(super) rng: StdRng,
}

impl Device {
    pub(crate) fn new(user: &str, device: u32) -> Self {
        let mut seed = [7; 32];
        seed[..4].copy_from_slice(&device.to_be_bytes());
        let mut rng = StdRng::from_seed(seed);
        Self {
            user: UserId::new(user).unwrap(),
            device: DeviceId(device),
            identity: IdentityKeyPair::generate(&mut rng),
            authentication: AuthenticationKeyPair::generate(&mut rng),
            account: AccountKeyPair::generate(&mut rng),
            next_prekey: 1,
            next_signed_prekey: 1,
            rng,
        }
    }

    pub(crate) fn user_path(&self) -> String {
        path::user(&self.user)
    }

    pub(crate) fn bundles_path(&self) -> String {
        path::user_bundles(&self.user)
    }

    pub(crate) fn path(&self, below: &str) -> String {
        format!("{}{below}", path::device(&self.user, self.device))
    }

    fn owner(&self) -> Address {
        Address::new(&self.user, self.device)
    }

    /// A publish that can register the device. Its `prekeys` one-time prekeys replace all others.
    pub(crate) fn register(&mut self, prekeys: u32) -> Request {
        let public = *self.authentication.public();
        let owner = self.owner();
        let signature = self.identity.sign_authentication_key(&owner, &public, &mut self.rng);

        let mut body = self.native_keys(prekeys);
        body["authentication_key"] = json!(ByteString::from(*public.as_bytes()));
        body["authentication_signature"] = json!(ByteString::from(*signature.as_bytes()));
        body["pools"][0]["replace"] = true.into();
        self.publish_body(&body)
    }

    /// Registers the device again with a new identity key.
    pub(crate) fn reinstall(&mut self) -> Request {
        self.identity = IdentityKeyPair::generate(&mut self.rng);
        self.register(0).edit(|body| body["replace_identity_key"] = true.into())
    }

    /// The identity key, a new signed prekey and so many one-time prekeys, in Oncekey's format.
    pub(crate) fn native_keys(&mut self, prekeys: u32) -> Value {
        let mut keys = self.rotation(now(), UnixSeconds(now().0 + 86_400));
        let pool = json!({"kind": "x25519", "one_time_prekeys": self.prekeys(prekeys)});
        keys["pools"].as_array_mut().unwrap().insert(0, pool);
        keys
    }

    pub(crate) fn rotate(&mut self) -> Request {
        let body = self.rotation(now(), UnixSeconds(now().0 + 86_400));
        self.publish_body(&body)
    }

    pub(crate) fn add(&mut self, prekeys: u32) -> Request {
        let keys = json!(self.prekeys(prekeys));
        self.refill("x25519", &keys)
    }

    fn refill(&self, kind: &str, keys: &Value) -> Request {
        let pool = json!({"kind": kind, "one_time_prekeys": keys});
        self.publish_body(&json!({"identity_key": self.identity_key(), "pools": [pool]}))
    }

    fn identity_key(&self) -> Value {
        json!({"kind": "ed25519", "key": ByteString::from(*self.identity.public().as_bytes())})
    }

    pub(crate) fn add_kem_prekey(&mut self) -> Request {
        let id = KemPreKeyId::one_time(OneTimePreKeyId(self.next_prekey));
        let kem = KemPreKeyPair::generate(id, KemPreKeyKind::OneTime, &mut self.rng);
        let kem = kem.sign(&self.identity, &self.owner(), &mut self.rng);
        let signature = ByteString::from(kem.signature.to_bytes());
        let key = ByteString::from(kem.key.to_bytes());
        let keys = json!([{"id": self.next_prekey, "key": key, "signature": signature}]);
        self.next_prekey += 1;
        self.refill("ml-kem-1024", &keys)
    }

    /// A publish with a KeyPackage for each of two suites, as long as all devices of a user may
    /// have them.
    pub(crate) fn largest_key_packages(&mut self) -> Value {
        let pools = [1, 3].map(|suite| {
            let package = json!({"key": self.largest_key_package(suite)});
            json!({"kind": format!("mls-{suite}"), "one_time_prekeys": [package]})
        });
        json!({"identity_key": self.identity_key(), "pools": pools})
    }

    /// A KeyPackage (RFC 9420, section 10) whose credential fills it.
    pub(crate) fn largest_key_package(&mut self, suite: u8) -> ByteString {
        let vector = |bytes: &[u8]| {
            let length = (u16::try_from(bytes.len()).unwrap() | 0x4000).to_be_bytes();
            [&length[usize::from(bytes.len() < 0x40)..], bytes].concat()
        };
        let key = Ed25519KeyPair::from_seed_unchecked(&*self.identity.to_seed().unwrap()).unwrap();
        let signed = |name: &str, content: Vec<u8>| {
            let message = [vector(format!("MLS 1.0 {name}TBS").as_bytes()), vector(&content)];
            [content, vector(key.sign(&message.concat()).as_ref())].concat()
        };
        let [init, encryption] =
            [(); 2].map(|()| vector(&self.rng.random::<[u8; 32]>().map(|byte| byte >> 1)));
        let identity = vector(self.identity.public().as_bytes());
        let package = |credential: usize| {
            let credential = [&[0, 1][..], &vector(&vec![b'x'; credential])].concat();
            let capabilities = [2, 0, 1, 2, 0, suite, 0, 0, 2, 0, 1];
            // The source key_package, and a lifetime from the start of time.
            let rest = [&capabilities[..], &[1], &[0; 8], &(now().0 + 86_400).to_be_bytes(), &[0]];
            let leaf = [&encryption[..], &identity, &credential, &rest.concat()].concat();
            let package = [&[0, 1, 0, suite][..], &init, &signed("LeafNode", leaf), &[0]];
            [vec![0, 1, 0, 5], signed("KeyPackage", package.concat())].concat()
        };
        let bytes = limits::KEY_PACKAGES_PER_FETCH_MAX_BYTES / limits::DEVICES_PER_USER_MAX / 2;
        ByteString(package(100 + bytes - package(100).len()))
    }

    /// Sets the access key with the current time.
    pub(crate) fn put_access_key(&self, key: &AccessKey) -> Request {
        let body = json!({"time": now_ms(), "hash": key.hash_for(&self.user)});
        Request::json("PUT", self.path("/access-key"), &body)
    }

    pub(crate) fn count_with_ids(&self) -> Request {
        Request::get(path::keys_with_ids(&self.user, self.device))
    }

    /// The body of a publish with the next signed prekey and its last-resort KEM prekey.
    pub(crate) fn rotation(&mut self, created: UnixSeconds, expires: UnixSeconds) -> Value {
        let id = SignedPreKeyId(self.next_signed_prekey);
        self.next_signed_prekey += 1;
        let pair = SignedPreKeyPair::generate(id, Suite::Pqxdh, &mut self.rng);
        let kem = KemPreKeyId(id.0);
        let kem = KemPreKeyPair::generate(kem, KemPreKeyKind::LastResort, &mut self.rng);
        let owner = self.owner();
        let signed = pair.sign(&self.identity, &owner, created, expires, &mut self.rng);
        let key = ByteString::from(*signed.key.as_bytes());
        let signature = ByteString::from(*signed.signature.as_bytes());
        let kem = kem.sign(&self.identity, &owner, &mut self.rng);
        let last_resort = json!({
            "key": ByteString::from(kem.key.to_bytes()),
            "signature": ByteString::from(kem.signature.to_bytes()),
        });
        json!({
            "identity_key": self.identity_key(),
            "signed_prekey": {
                "id": id, "key": key, "created": created, "expires": expires, "signature": signature,
            },
            "pools": [{"kind": "ml-kem-1024", "last_resort": last_resort}],
        })
    }

    fn prekeys(&mut self, number: u32) -> Vec<key::OneTimePreKey> {
        let first = self.next_prekey;
        let owner = self.owner();
        self.next_prekey += number;
        let prekey = |id| {
            let id = OneTimePreKeyId(id);
            let pair = OneTimePreKeyPair::generate(id, &mut self.rng);
            let signed = pair.sign(&self.identity, &owner, &mut self.rng);
            let key = ByteString::from(*signed.key.as_bytes());
            key::OneTimePreKey { id, key, signature: ByteString::from(signed.signature.to_bytes()) }
        };
        (first..first + number).map(prekey).collect()
    }

    /// The first device list of this device's user, naming this device.
    pub(crate) fn first_device_list(&self) -> (Value, DeviceListHash) {
        self.device_list(Seq(1), FIRST_PREV_HASH)
    }

    pub(crate) fn put_first_device_list(&self) -> Request {
        Request::json("PUT", path::device_list(&self.user), &self.first_device_list().0)
    }

    pub(crate) fn device_list(
        &self,
        seq: Seq,
        prev_hash: DeviceListHash,
    ) -> (Value, DeviceListHash) {
        self.device_list_of(&[self], seq, prev_hash)
    }

    /// A list of `devices`, signed with the account key of this one.
    pub(crate) fn device_list_of(
        &self,
        devices: &[&Self],
        seq: Seq,
        prev_hash: DeviceListHash,
    ) -> (Value, DeviceListHash) {
        let listed = devices.iter().map(|device| ListedDevice {
            device: device.device,
            identity: *device.identity.public(),
            authentication: *device.authentication.public(),
            added_at: now(),
        });
        let list = DeviceList::new(&self.owner(), seq, prev_hash, listed.collect()).unwrap();
        let wire = key::DeviceList {
            account_key: ByteString::from(*self.account.public().as_bytes()),
            list: ByteString(list.to_bytes()),
            signature: ByteString::from(*list.sign(&self.account).as_bytes()),
        };
        (serde_json::to_value(wire).unwrap(), list.hash())
    }
}

pub(crate) fn now() -> UnixSeconds {
    UnixSeconds(SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs())
}
