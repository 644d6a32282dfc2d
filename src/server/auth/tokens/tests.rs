use std::{
    path::Path,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use oncekey_api::Code;
use oncekey_types::TimestampMs;
use ring::{
    rand::SystemRandom,
    signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, Ed25519KeyPair, KeyPair as _},
};
use serde_json::{Value, json};

use super::{key_set::KeySet, *};
use crate::config::auth::{Algorithm, KeySource};

const NOW_S: u64 = 1_790_000_000;

enum Key {
    Ed(Ed25519KeyPair),
    Ec(EcdsaKeyPair),
}

impl Key {
    fn ed(seed: u8) -> Self {
        Self::Ed(Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap())
    }

    fn ec() -> Self {
        let (algorithm, rng) = (&ECDSA_P256_SHA256_FIXED_SIGNING, SystemRandom::new());
        let bytes = EcdsaKeyPair::generate_pkcs8(algorithm, &rng).unwrap();
        Self::Ec(EcdsaKeyPair::from_pkcs8(algorithm, bytes.as_ref(), &rng).unwrap())
    }

    fn public(&self, name: &str) -> Value {
        let text = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
        match self {
            Self::Ed(key) => {
                let x = text(key.public_key().as_ref());
                json!({"kty": "OKP", "crv": "Ed25519", "kid": name, "x": x})
            }
            Self::Ec(key) => {
                let point = key.public_key().as_ref();
                let (x, y) = (text(&point[1..33]), text(&point[33..]));
                json!({"kty": "EC", "crv": "P-256", "kid": name, "x": x, "y": y})
            }
        }
    }

    fn sign(&self, header: &[u8], claims: &[u8]) -> String {
        let part = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
        let text = format!("{}.{}", part(header), part(claims));
        let rng = SystemRandom::new();
        match self {
            Self::Ed(key) => format!("{text}.{}", part(key.sign(text.as_bytes()).as_ref())),
            Self::Ec(key) => {
                format!("{text}.{}", part(key.sign(&rng, text.as_bytes()).unwrap().as_ref()))
            }
        }
    }

    /// A good token of Alice, changed by `edit`.
    fn token(&self, edit: impl FnOnce(&mut Value, &mut Value)) -> String {
        let alg = if matches!(self, Self::Ed(_)) { "EdDSA" } else { "ES256" };
        let mut header = json!({"alg": alg, "typ": "JWT", "kid": "one"});
        let mut claims = json!({
            "iss": "issuer", "aud": ["other", "oncekey"], "sub": "alice", "exp": NOW_S + 100
        });
        edit(&mut header, &mut claims);
        self.sign(header.to_string().as_bytes(), claims.to_string().as_bytes())
    }
}

struct World {
    tokens: TokenVerifier,
    now_s: Arc<AtomicU64>,
    /// The only key at first, `one`.
    key: Key,
    folder: tempfile::TempDir,
}

impl World {
    async fn new() -> Self {
        Self::with(Algorithm::EdDSA, Key::ed(1)).await
    }

    async fn with(algorithm: Algorithm, key: Key) -> Self {
        let folder = tempfile::tempdir().unwrap();
        write_keys(folder.path(), &[key.public("one")]);
        let settings = auth::Tokens {
            issuer: "issuer".into(),
            audience: "oncekey".into(),
            algorithm,
            keys: KeySource::File(folder.path().join("jwks.json")),
            refresh: Duration::from_secs(600),
            skew: Duration::from_secs(30),
            operator_scope: "oncekey:operator".into(),
            start_over_scope: "oncekey:start-over".into(),
            device_tokens: false,
            authorities: Vec::new(),
        };
        let now_s = Arc::new(AtomicU64::new(NOW_S));
        let clock = Arc::clone(&now_s);
        let clock = Clock::new(move || TimestampMs(clock.load(Ordering::SeqCst) * 1000));
        let budgets = Arc::new(Budgets::new(
            crate::limits::rate_limit::RateLimit::every("", "", Duration::ZERO, 1),
            10,
        ));
        let tokens = TokenVerifier::start(&settings, clock, budgets).await.unwrap();
        Self { tokens, now_s, key, folder }
    }

    async fn code(&self, token: &str) -> Option<Code> {
        self.tokens.verify(token).await.err().map(|problem| problem.code)
    }
}

fn write_keys(folder: &Path, keys: &[Value]) {
    std::fs::write(folder.join("jwks.json"), json!({ "keys": keys }).to_string()).unwrap();
}

#[tokio::test]
async fn a_token_names_its_user_and_its_scope_an_operator() {
    let world = World::new().await;
    for (scope, is_operator) in
        [("", false), ("read oncekey:operator", true), ("oncekey:operators", false)]
    {
        let token = world.key.token(|_, claims| claims["scope"] = scope.into());
        let identity = world.tokens.verify(&token).await.unwrap().identity;
        assert_eq!((identity.user.as_str(), identity.is_operator), ("alice", is_operator));
    }
    let token = world.key.token(|header, _| drop(header.as_object_mut().unwrap().remove("kid")));
    assert_eq!(world.code(&token).await, None, "the only key needs no name");
    let token = world.key.token(|_, claims| claims["device"] = 1.into());
    let identity = world.tokens.verify(&token).await.unwrap().identity;
    assert_eq!(identity.device, None, "auth.devices is \"signature\"");
}

#[tokio::test]
async fn whatever_is_wrong_with_a_token_it_is_refused() {
    type Edit = fn(&mut Value, &mut Value);
    let world = World::new().await;
    let edits: [(&str, Edit); 14] = [
        ("alg none", |h, _| h["alg"] = "none".into()),
        ("alg HS256", |h, _| h["alg"] = "HS256".into()),
        ("alg ES256", |h, _| h["alg"] = "ES256".into()),
        ("alg unknown", |h, _| h["alg"] = "XX".into()),
        ("other type", |h, _| h["typ"] = "dpop+jwt".into()),
        ("critical", |h, _| h["crit"] = json!(["b64"])),
        ("unknown kid", |h, _| h["kid"] = "two".into()),
        ("other issuer", |_, c| c["iss"] = "someone".into()),
        ("other audience", |_, c| c["aud"] = "another".into()),
        ("audience of the wrong type", |_, c| c["aud"] = 7.into()),
        ("empty subject", |_, c| c["sub"] = "".into()),
        ("long subject", |_, c| c["sub"] = "x".repeat(256).into()),
        ("time as text", |_, c| c["exp"] = "tomorrow".into()),
        ("negative time", |_, c| c["exp"] = (-1).into()),
    ];
    let mut tokens: Vec<_> =
        edits.map(|(what, edit)| (what.to_owned(), world.key.token(edit))).into();
    for claim in ["iss", "aud", "sub", "exp"] {
        let token =
            world.key.token(|_, claims| drop(claims.as_object_mut().unwrap().remove(claim)));
        tokens.push((format!("without {claim}"), token));
    }
    let stranger = Key::ed(2);
    let good = world.key.token(|_, _| {});
    let (signed, signature) = good.rsplit_once('.').unwrap();
    let mallory = world.key.token(|_, claims| claims["sub"] = "mallory".into());
    let not_utf8 = br#"{"iss":"issuer","aud":"oncekey","sub":"alice","exp":1790000100,"x":""#;
    let header = br#"{"alg":"EdDSA","typ":"JWT","kid":"one"}"#;
    tokens.extend([
        ("another key".into(), stranger.token(|_, _| {})),
        ("its own key".into(), stranger.token(|header, _| header["jwk"] = stranger.public("one"))),
        ("no signature".into(), format!("{signed}.")),
        ("other claims".into(), format!("{}.{signature}", mallory.rsplit_once('.').unwrap().0)),
        ("not UTF-8".into(), world.key.sign(header, &[not_utf8, &b"\xd3\"}"[..]].concat())),
        ("too long".into(), "x".repeat(limits::TOKEN_MAX_BYTES + 1)),
    ]);
    let texts = ["", "a", "a.b", "a.b.c", "a.b.c.d", &good[1..]];
    tokens.extend(texts.map(|text| (text.to_owned(), text.to_owned())));
    for (what, token) in tokens {
        assert_eq!(world.code(&token).await, Some(Code::TokenInvalid), "{what}");
    }
}

#[tokio::test]
async fn a_token_is_valid_for_its_time_also_when_it_is_cached() {
    let world = World::new().await;
    let token = world.key.token(|_, claims| claims["nbf"] = NOW_S.into());
    for (now_s, code) in [
        (NOW_S - 31, Some(Code::TokenExpired)),
        (NOW_S - 30, None),
        (NOW_S + 129, None),
        (NOW_S + 130, Some(Code::TokenExpired)),
    ] {
        world.now_s.store(now_s, Ordering::SeqCst);
        assert_eq!(world.code(&token).await, code, "{now_s}");
    }
}

#[tokio::test(start_paused = true)]
async fn tokens_follow_the_keys_in_the_file() {
    let world = World::new().await;
    let old = world.key.token(|_, _| {});
    assert_eq!(world.code(&old).await, None);
    let new = Key::ed(2);
    write_keys(world.folder.path(), &[new.public("two")]);
    let token = new.token(|header, _| header["kid"] = "two".into());
    assert_eq!(world.code(&token).await, Some(Code::TokenInvalid), "the file was just read");
    tokio::time::advance(Duration::from_secs(11)).await;
    assert_eq!(world.code(&token).await, None, "an unknown key makes the node read it");
    assert_eq!(world.code(&old).await, Some(Code::TokenInvalid), "no longer cached");
    std::fs::write(world.folder.path().join("jwks.json"), "nonsense").unwrap();
    tokio::time::advance(Duration::from_secs(11)).await;
    assert_eq!(world.code(&old).await, Some(Code::KeysUnavailable), "its key may be back");
    assert_eq!(world.code(&token).await, None, "invalid keys leave the old ones in use");
}

#[tokio::test]
async fn es256_is_accepted_where_it_is_configured() {
    let world = World::with(Algorithm::ES256, Key::ec()).await;
    assert_eq!(world.code(&world.key.token(|_, _| {})).await, None);
    assert_eq!(world.code(&Key::ed(1).token(|_, _| {})).await, Some(Code::TokenInvalid));
}

#[test]
fn an_invalid_set_of_keys_is_refused() {
    let parse = |bytes: &[u8]| KeySet::parse(bytes, Algorithm::EdDSA).err().unwrap_or_default();
    let set = |keys: &[Value]| parse(json!({ "keys": keys }).to_string().as_bytes());
    let (one, two) = (Key::ed(1), Key::ed(2));
    let with = |name: &str, value: &str| {
        let mut key = one.public("one");
        key[name] = value.into();
        set(&[key])
    };
    assert_eq!(set(&[one.public("one"), two.public("two"), Key::ec().public("three")]), "");
    let many: Vec<_> = (0..65).map(|number| one.public(&number.to_string())).collect();
    let long = vec![b' '; limits::KEY_SET_MAX_BYTES + 1];
    for (error, reason) in [
        (with("use", "enc"), "no key for the algorithm EdDSA"),
        (with("alg", "ES256"), "no key for the algorithm EdDSA"),
        (set(&[]), "no key for the algorithm EdDSA"),
        (with("x", "AAAA"), "malformed"),
        (set(&[one.public("one"), two.public("one")]), "its own kid"),
        (set(&many), "more than 64 keys"),
        (parse(b"[]"), "not a JWK set"),
        (parse(&long), "longer than"),
    ] {
        assert!(error.contains(reason), "{error}");
    }
}
