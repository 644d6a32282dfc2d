//! The server refuses every signature that clients refuse.
//!
//! Implementations of Ed25519 disagree about some signatures that only the owner of a key can make
//! (Chalkias and others, *Taming the many EdDSAs*). These tests put each of them in each place that
//! has a signature.

use curve25519_dalek::{EdwardsPoint, Scalar, constants::EIGHT_TORSION, scalar::clamp_integer};
use oncekey_types::ByteString;
use oncekey_x3dh::keys::{
    IdentityKind, IdentityPublic, KemPreKeyId, KemPreKeyKind, KemPreKeyPair, Signature,
};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha512};

use crate::support::{Fixture, Request, World, case, device::now, libsignal::now_ms};

/// How a signature differs from an honest one. Each of them still satisfies `8·S·B = 8·R + 8·h·A`.
#[derive(Clone, Copy, Debug)]
enum Flaw {
    /// R has this one of the points of low order as a component.
    MixedOrderR(usize),
    /// R is this one of the points of low order.
    LowOrderR(usize),
    /// R is the neutral element, encoded with y = p + 1.
    LargeR,
    /// R is the neutral element, encoded with x = -0.
    NegativeZeroR,
    /// The order of the group is added to S.
    LargeS,
}

fn flaws() -> impl Iterator<Item = Flaw> {
    let of_order = (1..8).map(Flaw::MixedOrderR).chain((0..8).map(Flaw::LowOrderR));
    of_order.chain([Flaw::LargeR, Flaw::NegativeZeroR, Flaw::LargeS])
}

#[derive(Clone, Copy)]
struct Key {
    kind: IdentityKind,
    secret: Scalar,
    public: EdwardsPoint,
}

impl Key {
    fn new(kind: IdentityKind, seed: &[u8; 32]) -> Self {
        let secret = clamp_integer(Sha512::digest(seed)[..32].try_into().unwrap());
        let secret = Scalar::from_bytes_mod_order(secret);
        Self { kind, secret, public: EdwardsPoint::mul_base(&secret) }
    }

    fn negated(self) -> Self {
        Self { secret: -self.secret, public: -self.public, ..self }
    }

    fn bare(&self) -> [u8; 32] {
        match self.kind {
            IdentityKind::Ed25519 => self.public.compress().0,
            IdentityKind::Curve25519 => self.public.to_montgomery().0,
        }
    }

    /// Signs, and checks that a client accepts the signature exactly if it has no flaw.
    fn sign(&self, message: &[u8], flaw: Option<Flaw>) -> Vec<u8> {
        let hash = |parts: &[&[u8]]| {
            Scalar::from_bytes_mod_order_wide(&Sha512::digest(parts.concat()).into())
        };
        let nonce = hash(&[self.secret.as_bytes(), message]);
        let point = EdwardsPoint::mul_base(&nonce);
        let encoded = |first, middle, last| [&[first][..], &[middle; 30], &[last]].concat();
        let (nonce, r) = match flaw {
            None | Some(Flaw::LargeS) => (nonce, point.compress().0.to_vec()),
            Some(Flaw::MixedOrderR(n)) => (nonce, (point + EIGHT_TORSION[n]).compress().0.to_vec()),
            Some(Flaw::LowOrderR(n)) => (Scalar::ZERO, EIGHT_TORSION[n].compress().0.to_vec()),
            Some(Flaw::LargeR) => (Scalar::ZERO, encoded(0xee, 0xff, 0x7f)),
            Some(Flaw::NegativeZeroR) => (Scalar::ZERO, encoded(1, 0, 0x80)),
        };
        let public = self.public.compress().0;
        let mut s = (nonce + hash(&[&r, &public, message]) * self.secret).to_bytes();
        if let Some(Flaw::LargeS) = flaw {
            // The order is one more than the scalar -1.
            let mut carry = 1;
            for (byte, order) in s.iter_mut().zip((-Scalar::ONE).to_bytes()) {
                let [high, low] = (u16::from(*byte) + u16::from(order) + carry).to_be_bytes();
                *byte = low;
                carry = high.into();
            }
        }
        if self.kind == IdentityKind::Curve25519 {
            s[31] |= public[31] & 0x80;
        }
        let signature = [&r[..], &s].concat();
        if let Ok(key) = IdentityPublic::from_parts(self.kind, &self.bare()) {
            let parsed = Signature::from_bytes(signature[..].try_into().unwrap());
            assert_eq!(key.verify(message, &parsed).is_ok(), flaw.is_none(), "{flaw:?}");
        }
        signature
    }
}

/// Device 1 of a user, which writes its requests as `docs/reference/signatures.md` says.
#[derive(Clone, Copy)]
struct Device {
    user: &'static str,
    identity: Key,
    authentication: Key,
    account: Key,
    /// The signatures that it has made.
    signatures: usize,
    /// Which of its signatures has a flaw.
    flawed: Option<(usize, Flaw)>,
}

type Write = fn(&mut Device) -> Request;
type KeyOf = fn(&mut Device) -> &mut Key;

impl Device {
    fn new(user: &'static str, identity: Key) -> Self {
        let [authentication, account] = [2, 3].map(|n| Key::new(IdentityKind::Ed25519, &[n; 32]));
        Self { user, identity, authentication, account, signatures: 0, flawed: None }
    }

    /// A native device, one of MLS, and two of libsignal with either sign bit in their signatures.
    fn all() -> [Self; 4] {
        let of_libsignal = Key::new(IdentityKind::Curve25519, &[1; 32]);
        [
            Self::new("ann", Key::new(IdentityKind::Ed25519, &[1; 32])),
            Self::new("mia", Key::new(IdentityKind::Ed25519, &[4; 32])),
            Self::new("bob", of_libsignal),
            Self::new("cat", of_libsignal.negated()),
        ]
    }

    fn is_native(&self) -> bool {
        self.identity.kind == IdentityKind::Ed25519
    }

    /// Every write that has signatures, in an order in which they are accepted.
    fn writes(&self) -> Vec<Write> {
        match self.user {
            "ann" => vec![
                Self::register,
                Self::rotate,
                Self::add_kem_prekeys,
                Self::add_prekeys,
                Self::put_list,
            ],
            "mia" => vec![Self::publish_key_packages],
            _ => vec![Self::publish],
        }
    }

    fn identity_key(&self) -> Value {
        let bare = self.identity.bare();
        if self.is_native() {
            return json!({"kind": "ed25519", "key": ByteString::from(bare)});
        }
        json!({"kind": "curve25519", "key": ByteString([&[5], &bare[..]].concat())})
    }

    fn publish(&mut self) -> Request {
        let signed = self.libsignal_prekey(1, 5, &x25519_key(1));
        let [one_time @ .., last] = [1, 2, 3].map(|id| self.libsignal_prekey(id, 8, &kem_key(id)));
        let pool =
            json!({"kind": "ml-kem-1024", "one_time_prekeys": one_time, "last_resort": last});
        self.publish_pool(&pool).edit(|body| body["signed_prekey"] = signed)
    }

    fn publish_pool(&self, pool: &Value) -> Request {
        let body = json!({"time": now_ms(), "identity_key": self.identity_key(), "pools": [pool]});
        self.request("POST", "devices/1/keys", &body)
    }

    fn register(&mut self) -> Request {
        let authentication = self.authentication.bare();
        let message = [self.owner("AK"), lp(&authentication)].concat();
        let signature = self.sign(self.identity, &message);
        let one_time = [self.one_time_prekey(11), self.one_time_prekey(12)];
        self.publish_signed_prekey(1).edit(|body| {
            body["authentication_key"] = json!(ByteString::from(authentication));
            body["authentication_signature"] = json!(ByteString(signature));
            let pool = json!({"kind": "x25519", "one_time_prekeys": one_time});
            body["pools"].as_array_mut().unwrap().push(pool);
        })
    }

    fn rotate(&mut self) -> Request {
        self.publish_signed_prekey(2)
    }

    fn add_kem_prekeys(&mut self) -> Request {
        let keys = [21, 22].map(|id| {
            let mut key = self.prekey("PQOPK", &[0x80, 0, 0, id], &kem_key(id));
            key["id"] = id.into();
            key
        });
        self.upload(&json!({"kind": "ml-kem-1024", "one_time_prekeys": keys}))
    }

    /// So many that they are verified on another thread.
    fn add_prekeys(&mut self) -> Request {
        let keys: Vec<_> = (31..36).map(|id| self.one_time_prekey(id)).collect();
        self.upload(&json!({"kind": "x25519", "one_time_prekeys": keys}))
    }

    fn publish_key_packages(&mut self) -> Request {
        let one_time = self.key_package(41, &[]);
        let last = self.key_package(42, &[0, 0x0a, 0]);
        self.publish_pool(
            &json!({"kind": "mls-1", "one_time_prekeys": [one_time], "last_resort": last}),
        )
    }

    fn put_list(&mut self) -> Request {
        let keys = [lp(&self.identity.bare()), lp(&self.authentication.bare())].concat();
        let device = [&[0, 0, 0, 1, 1][..], &keys, &[0; 8]].concat();
        let user = lp(self.user.as_bytes());
        let list = [&user[..], &1u64.to_be_bytes(), &[0; 32], &[0, 1], &device].concat();
        let signature =
            self.sign(self.account, &[lp(b"Oncekey v1 devices"), list.clone()].concat());
        let body = json!({
            "account_key": ByteString::from(self.account.bare()),
            "list": ByteString(list),
            "signature": ByteString(signature),
        });
        self.request("PUT", "device-list", &body)
    }

    fn publish_signed_prekey(&mut self, id: u8) -> Request {
        let created = now().0;
        let expires = now().0 + 86_400;
        let fields = [&[0, 0, 0, id][..], &created.to_be_bytes(), &expires.to_be_bytes(), &[0, 2]];
        let mut key = self.prekey("SPK", &fields.concat(), &x25519_key(id));
        key["id"] = id.into();
        key["created"] = created.into();
        key["expires"] = expires.into();
        let last_resort = self.prekey("PQSPK", &[0, 0, 0, id], &kem_key(id));
        let pool = json!({"kind": "ml-kem-1024", "last_resort": last_resort});
        self.upload(&pool).edit(|body| body["signed_prekey"] = key)
    }

    fn one_time_prekey(&mut self, id: u8) -> Value {
        let mut key = self.prekey("OPK", &[0, 0, 0, id], &x25519_key(id));
        key["id"] = id.into();
        key
    }

    fn prekey(&mut self, label: &str, fields: &[u8], key: &[u8]) -> Value {
        let message = [&self.owner(label), fields, &lp(key)].concat();
        let signature = self.sign(self.identity, &message);
        json!({"key": ByteString(key.to_vec()), "signature": ByteString(signature)})
    }

    fn libsignal_prekey(&mut self, id: u8, type_byte: u8, key: &[u8]) -> Value {
        let key = [&[type_byte], key].concat();
        let signature = self.sign(self.identity, &key);
        json!({"id": id, "key": ByteString(key), "signature": ByteString(signature)})
    }

    /// A KeyPackage of cipher suite 1 (RFC 9420, section 10).
    fn key_package(&mut self, id: u8, extensions: &[u8]) -> Value {
        let identity = self.identity;
        let mut signed = |name: &str, content: Vec<u8>| {
            let message = [vector(format!("MLS 1.0 {name}TBS").as_bytes()), vector(&content)];
            [content, vector(&self.sign(identity, &message.concat()))].concat()
        };
        let keys = [vector(&x25519_key(id + 100)), vector(&identity.bare())].concat();
        let capabilities = [2, 0, 1, 2, 0, 1, 2, 0, 0x0a, 0, 2, 0, 1];
        // An empty basic credential, the capabilities, the source key_package, and the start of
        // time.
        let between = [&[0, 1, 0][..], &capabilities, &[1], &[0; 8]].concat();
        let leaf = [&keys[..], &between, &(now().0 + 86_400).to_be_bytes(), &[0]].concat();
        let leaf = signed("LeafNode", leaf);
        let package = [vec![0, 1, 0, 1], vector(&x25519_key(id)), leaf, vector(extensions)];
        let message = [vec![0, 1, 0, 5], signed("KeyPackage", package.concat())];
        json!({"id": id, "key": ByteString(message.concat())})
    }

    fn owner(&self, label: &str) -> Vec<u8> {
        let label = lp(format!("Oncekey v1 {label}").as_bytes());
        [label, lp(self.user.as_bytes()), vec![0, 0, 0, 1], lp(&self.identity.bare())].concat()
    }

    fn sign(&mut self, key: Key, message: &[u8]) -> Vec<u8> {
        let flaw = self.flawed.filter(|(place, _)| *place == self.signatures);
        self.signatures += 1;
        key.sign(message, flaw.map(|(_, flaw)| flaw))
    }

    /// A signed publish, for a node that takes any signature of a request as valid.
    fn upload(&self, pool: &Value) -> Request {
        self.publish_pool(pool).header("Signature-Input", "any")
    }

    fn request(&self, method: &'static str, below: &str, body: &Value) -> Request {
        Request::json(method, format!("/v1/users/{}/{below}", self.user), body)
    }
}

fn lp(bytes: &[u8]) -> Vec<u8> {
    [&u16::try_from(bytes.len()).unwrap().to_be_bytes(), bytes].concat()
}

/// A vector of MLS (RFC 9420, section 2.1.2).
fn vector(bytes: &[u8]) -> Vec<u8> {
    let mut vector = lp(bytes);
    vector[0] |= 0x40;
    vector.split_off(usize::from(bytes.len() < 0x40))
}

fn x25519_key(id: u8) -> [u8; 32] {
    Key::new(IdentityKind::Curve25519, &[id; 32]).bare()
}

fn kem_key(id: u8) -> Vec<u8> {
    // The last 32 bytes of a key are a seed, which may be anything.
    static KEY: std::sync::LazyLock<[u8; 1568]> = std::sync::LazyLock::new(|| {
        let pair = KemPreKeyPair::from_seed(KemPreKeyId(1), KemPreKeyKind::OneTime, &[1; 64]);
        pair.public().to_bytes()
    });
    [&KEY[..1567], &[id]].concat()
}

#[tokio::test]
#[ignore = "slow"]
async fn signatures_that_clients_refuse_are_refused_wherever_they_are() {
    let node = Fixture::start().await;
    let mut accepted = Vec::new();
    for device in Device::all() {
        for write in device.writes() {
            let mut honest = device;
            let valid = write(&mut honest);
            for place in 0..honest.signatures {
                for flaw in flaws() {
                    let request = write(&mut Device { flawed: Some((place, flaw)), ..device });
                    let reply = node.send(request).await;
                    if reply.status != 422 || !reply.body.contains("does not verify") {
                        accepted.push(format!("{}, signature {place}, {flaw:?}", valid.target));
                    }
                }
            }
            assert_eq!(accepted, [""; 0]);
            node.ok(valid).await;
        }
    }
}

#[tokio::test]
async fn a_request_with_such_a_signature_is_refused() {
    let world = World::new().await;
    let key = Key::new(IdentityKind::Ed25519, &world.bob.authentication.to_seed());
    let signed = |flaw| {
        world.bob.count_with_ids().signed_with(&world.bob, |signing| {
            signing.signature = Some(key.sign(signing.base().as_bytes(), flaw));
        })
    };
    let refused = |flaw| case(format!("{flaw:?}"), signed(Some(flaw)), "request_signature_invalid");
    world.refuse_all(flaws().map(refused).collect()).await;
    world.node.ok(signed(None)).await;
}

#[tokio::test]
async fn a_key_with_a_component_of_low_order_is_refused_wherever_it_signs() {
    let node = Fixture::start().await;
    let [native, _, libsignal, _] = Device::all();
    let places: [(Device, KeyOf, Write, &str); 4] = [
        (native, |device| &mut device.identity, Device::register, "/identity_key/key"),
        (libsignal, |device| &mut device.identity, Device::publish, "/identity_key/key"),
        (native, |device| &mut device.authentication, Device::register, "/authentication_key"),
        (native, |device| &mut device.account, Device::put_list, "/account_key"),
    ];
    for (mut device, key, write, pointer) in places {
        let mixed = EIGHT_TORSION[1..].iter().map(|low| key(&mut device).public + low);
        for public in mixed.chain(EIGHT_TORSION).collect::<Vec<_>>() {
            key(&mut device).public = public;
            let problem = node.send(write(&mut device)).await.json();
            assert_eq!([&problem["code"], &problem["pointer"]], ["invalid_key", pointer]);
        }
    }
}

/// The threat model describes this weakness, and must change with it.
#[tokio::test]
async fn only_keys_whose_signatures_name_no_user_can_be_published_by_another() {
    let node = Fixture::start().await;
    let [mut native, mut mls, mut libsignal, _] = Device::all();
    let copy = async |thief: &str, request: Request| {
        let (_, below) = request.target.split_once("/devices/").unwrap();
        let target = format!("/v1/users/{thief}/devices/{below}");
        node.send(Request { target, ..request }).await.status
    };
    assert_eq!(copy("eve", native.register()).await, 422);
    assert_eq!(copy("eve", libsignal.publish()).await, 200);
    assert_eq!(copy("mallory", mls.publish_key_packages()).await, 200);
}
