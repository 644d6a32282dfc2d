//! The keys and requests of a device that uses libsignal.

use curve25519_dalek::edwards::CompressedEdwardsY;
use oncekey_types::ByteString;
use rand::RngExt as _;
use ring::signature::Ed25519KeyPair;
use serde_json::{Value, json};

use super::{Device, Request};

impl Device {
    /// Publishes the identity key, a new signed prekey, and so many one-time prekeys for X3DH.
    pub(crate) fn publish(&mut self, prekeys: u32) -> Request {
        let body = self.signal_keys(prekeys, 0);
        self.publish_body(&body)
    }

    /// Publishes `body` under a new idempotency key.
    pub(crate) fn publish_body(&self, body: &Value) -> Request {
        with_new_key(Request::json("POST", self.path("/keys"), body))
    }

    pub(crate) fn count(&self) -> Request {
        Request::get(self.path("/keys"))
    }

    /// Removes the device without a signature.
    pub(crate) fn unlink(&self) -> Request {
        with_new_key(Request::new("DELETE", self.path("")))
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

        let edwards = CompressedEdwardsY(*self.identity.public().as_bytes()).decompress().unwrap();
        let identity = ByteString([&[5], &edwards.to_montgomery().0[..]].concat());
        let signed_prekey = self.curve_key();
        json!({
            "identity_key": {"kind": "curve25519", "key": identity},
            "registration_id": 4711,
            "signed_prekey": self.with_signature(signed_prekey),
            "pools": pools,
        })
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

    /// libsignal puts the sign of the Edwards point into the last bit of a signature.
    fn with_signature(&self, mut prekey: Value) -> Value {
        let key = ByteString::from_text(prekey["key"].as_str().unwrap()).unwrap();
        let pair = Ed25519KeyPair::from_seed_unchecked(&*self.identity.to_seed().unwrap()).unwrap();
        let mut signature = pair.sign(&key.0).as_ref().to_vec();
        signature[63] |= self.identity.public().as_bytes()[31] & 0x80;
        prekey["signature"] = json!(ByteString(signature));
        prekey
    }
}

fn with_new_key(request: Request) -> Request {
    request.header("Idempotency-Key", &rand::random::<u64>().to_string())
}
