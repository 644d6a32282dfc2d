//! The keys and requests of a device that uses libsignal.

use std::{cell::Cell, time::UNIX_EPOCH};

use aws_lc_rs::signature::Ed25519KeyPair;
use curve25519_dalek::edwards::CompressedEdwardsY;
use oncekey_types::ByteString;
use rand::RngExt as _;
use serde_json::{Value, json};

use super::{Device, Request};

impl Device {
    /// Publishes the identity key, a new signed prekey, and so many one-time prekeys for X3DH.
    pub(crate) fn publish(&mut self, prekeys: u32) -> Request {
        let body = self.signal_keys(prekeys, 0);
        self.publish_body(&body)
    }

    /// Publishes `body` with the current time.
    pub(crate) fn publish_body(&self, body: &Value) -> Request {
        Request::json("POST", self.path("/keys"), body).edit(|body| body["time"] = now_ms().into())
    }

    pub(crate) fn count(&self) -> Request {
        Request::get(self.path("/keys"))
    }

    /// Removes the device with the current time.
    pub(crate) fn unlink(&self) -> Request {
        self.unlink_at(now_ms())
    }

    pub(crate) fn unlink_at(&self, time: u64) -> Request {
        Request::new("DELETE", self.path(&format!("?time={time}")))
    }

    /// All that an app publishes at once. Kyber prekeys come with a last-resort one.
    pub(crate) fn signal_keys(&mut self, x25519: u32, kyber: u32) -> Value {
        let keys: Vec<_> = (0..x25519).map(|_| self.curve_key()).collect();
        let mut pools = vec![json!({"kind": "x25519", "one_time_prekeys": keys})];
        if kyber > 0 {
            let keys: Vec<_> = (0..kyber).map(|_| self.kyber_key()).collect();
            let last = self.kyber_key();
            pools.push(
                json!({"kind": "ml-kem-1024", "one_time_prekeys": keys, "last_resort": last}),
            );
        }

        let identity = ByteString([&[5], &self.montgomery_identity()[..]].concat());
        let signed_prekey = self.curve_key();
        json!({
            "identity_key": {"kind": "curve25519", "key": identity},
            "registration_id": 4711,
            "signed_prekey": self.with_signature(signed_prekey),
            "pools": pools,
        })
    }

    /// The keys of an app that signs its requests, as `docs/reference/signatures.md` says.
    pub(crate) fn signal_keys_with_authentication(&mut self) -> Value {
        let lp =
            |bytes: &[u8]| [&u16::try_from(bytes.len()).unwrap().to_be_bytes(), bytes].concat();
        let key = *self.authentication.public().as_bytes();
        let message = [
            lp(b"Oncekey v1 AK"),
            lp(self.user.as_str().as_bytes()),
            self.device.0.to_be_bytes().to_vec(),
            lp(&self.montgomery_identity()),
            lp(&key),
        ];

        let mut keys = self.signal_keys(1, 0);
        keys["authentication_key"] = json!(ByteString::from(key));
        keys["authentication_signature"] = json!(self.sign(&message.concat()));
        keys
    }

    fn montgomery_identity(&self) -> [u8; 32] {
        let edwards = CompressedEdwardsY(*self.identity.public().as_bytes()).decompress().unwrap();
        edwards.to_montgomery().0
    }

    fn curve_key(&mut self) -> Value {
        self.random_key(5, 32)
    }

    fn kyber_key(&mut self) -> Value {
        let key = self.random_key(8, 1568);
        self.with_signature(key)
    }

    fn random_key(&mut self, type_byte: u8, length: usize) -> Value {
        // The mask keeps every number in the key below its modulus.
        let mut key = vec![type_byte];
        key.extend((0..length).map(|_| self.rng.random::<u8>() & 0x77));
        self.next_prekey += 1;
        json!({"id": self.next_prekey - 1, "key": ByteString(key)})
    }

    fn with_signature(&self, mut prekey: Value) -> Value {
        let key = ByteString::from_text(prekey["key"].as_str().unwrap()).unwrap();
        prekey["signature"] = json!(self.sign(&key.0));
        prekey
    }

    /// libsignal puts the sign of the Edwards point into the last bit of a signature.
    fn sign(&self, message: &[u8]) -> ByteString {
        let pair = Ed25519KeyPair::from_seed_unchecked(&*self.identity.to_seed().unwrap()).unwrap();
        let mut signature = pair.sign(message).as_ref().to_vec();
        signature[63] |= self.identity.public().as_bytes()[31] & 0x80;
        ByteString(signature)
    }
}

/// The current time. It rises with every call, so a test's writes have the order in which it has
/// made them.
pub(crate) fn now_ms() -> u64 {
    thread_local!(static LAST: Cell<u64> = const { Cell::new(0) });
    let now: u64 = UNIX_EPOCH.elapsed().unwrap().as_millis().try_into().unwrap();
    LAST.set(now.max(LAST.get() + 1));
    LAST.get()
}
