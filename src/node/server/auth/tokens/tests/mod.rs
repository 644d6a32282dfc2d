mod key_sets;
mod providers;
mod signing;

use std::{
    path::Path,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use aws_lc_rs::hmac;
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use oncekey_api::Code;
use oncekey_types::TimestampMs;
use serde_json::{Value, json};

use self::signing::{Key, NOW_S};
use super::*;
use crate::config::{Auth, Config, Overrides};

const SETTINGS: &str = "[auth]\nissuer = 'issuer'\naudience = 'oncekey'\n";

struct World {
    tokens: TokenVerifier,
    now_s: Arc<AtomicU64>,
    /// The only key at first, `one`.
    key: Key,
    folder: tempfile::TempDir,
}

impl World {
    async fn new() -> Self {
        Self::with(SETTINGS, Key::ed(1)).await
    }

    /// `settings` is the section `auth` of a configuration file.
    async fn with(settings: &str, key: Key) -> Self {
        let folder = tempfile::tempdir().unwrap();
        write_keys(folder.path(), &[key.public("one")]);
        let keys = folder.path().join("jwks.json");
        let flags = Overrides::default().set("node.id", "1").set("node.data_dir", "data");
        let flags = flags.set("auth.jwks_file", keys.to_str().unwrap());
        let config = Config::from_sources(Some((Path::new("node.toml"), settings)), [], &flags);
        let Auth::Tokens(settings) = config.unwrap().auth else { unreachable!() };
        let now_s = Arc::new(AtomicU64::new(NOW_S));
        let clock = Arc::clone(&now_s);
        let clock = Clock::new(move || TimestampMs(clock.load(Ordering::SeqCst) * 1000));
        let budgets = Arc::new(Budgets::new(
            crate::limits::rate_limit::RateLimit::every("", "", Duration::ZERO, 1),
            10,
        ));
        let tokens =
            TokenVerifier::start(&settings, clock, Blocking::Threads, budgets).await.unwrap();
        Self { tokens, now_s, key, folder }
    }

    async fn code(&self, token: &str) -> Option<Code> {
        self.tokens.verify(token).await.err().map(|problem| problem.code)
    }

    /// Verifies a good token of Alice in which `claims` replace hers.
    async fn read(&self, claims: &Value) -> Result<Arc<TokenIdentity>, Problem> {
        let claims = claims.as_object().unwrap().clone();
        let token = self.key.token(|_, all| all.as_object_mut().unwrap().extend(claims));
        self.tokens.verify(&token).await.map(|bearer| bearer.identity)
    }
}

fn write_keys(folder: &Path, keys: &[Value]) {
    std::fs::write(folder.join("jwks.json"), json!({ "keys": keys }).to_string()).unwrap();
}

#[tokio::test]
async fn scopes_are_words_of_a_string_or_whole_items_of_an_array() {
    let world = World::new().await;
    for (scopes, may_erase) in [
        (json!("read oncekey:erase"), true),
        (json!(["read", 7, "oncekey:erase"]), true),
        (json!(""), false),
        (json!("oncekey:erases"), false),
        (json!(["not oncekey:erase"]), false),
        (json!({"oncekey:erase": false}), false),
    ] {
        for (claim, counts) in [("scope", true), ("scp", true), ("roles", false)] {
            let identity = world.read(&json!({ claim: scopes })).await.unwrap();
            assert_eq!(identity.may_erase, may_erase && counts, "{claim}: {scopes}");
        }
    }
}

#[tokio::test]
async fn a_user_and_a_device_are_found_under_any_name_as_text_or_number() {
    type Place = fn(&Value) -> Value;
    let places: [(&str, Place); 4] = [
        ("custom:id", |value| json!({ "custom:id": value })),
        ("https://a.example/id", |value| json!({ "https://a.example/id": value })),
        ("app.ids.own", |value| json!({"app": {"ids": {"own": value}}})),
        (
            "https://a.example/app.id",
            |value| json!({"https://a": {}, "https://a.example/app": {"id": value}}),
        ),
    ];
    for (name, place) in places {
        let settings = format!("{SETTINGS}user_claim = '{name}'\ndevice_claim = '{name}'");
        let world = World::with(&settings, Key::ed(1)).await;
        for value in [json!(42), json!("42"), json!(["42"])] {
            let identity = world.read(&place(&value)).await.unwrap();
            assert!(identity.is_of(&"42".parse().unwrap()), "{name}: {value}");
            assert_eq!(identity.device, "42".parse().ok(), "{name}: {value}");
        }
    }
    let world = World::new().await;
    let phone = world.read(&json!({"device": "phone"})).await.unwrap();
    assert_eq!(phone.device.unwrap().name(), Some("phone"));

    for device in [json!({"os": "android"}), json!("x".repeat(65)), json!([1, 2]), json!(-1)] {
        assert_eq!(
            world.read(&json!({ "device": device })).await.unwrap().device,
            None,
            "{device}"
        );
    }
}

#[tokio::test]
async fn a_refusal_names_the_claim_and_none_of_its_values() {
    let world = World::new().await;
    let unfit =
        [json!(null), json!(true), json!(-1), json!({"a": "secret"}), json!(["secret", "secret"])];
    let mut cases = vec![
        ("iss", json!("secret")),
        ("iss", json!("issuer/")),
        ("aud", json!("secret oncekey")),
        ("sub", json!("")),
        ("sub", json!("secret".repeat(43))),
        ("sub", json!("secrete\u{301}")),
        ("exp", json!("secret")),
        ("exp", json!("inf")),
        ("exp", json!(NOW_S - 99)),
        ("nbf", json!("secret")),
        ("nbf", json!(NOW_S + 99)),
    ];
    for claim in ["iss", "aud", "sub", "exp"] {
        cases.extend(unfit.iter().map(|value| (claim, value.clone())));
    }
    for (claim, value) in cases {
        let detail = world.read(&json!({ claim: value })).await.err().unwrap().detail;
        assert!(detail.contains(&format!("claim {claim}")), "{claim}: {value}: {detail}");
        assert!(!detail.contains("secret") && !detail.contains("signature"), "{detail}");
    }
    let forged = Key::ed(2).token(|_, claims| claims["aud"] = "other".into());
    let detail = world.tokens.verify(&forged).await.err().unwrap().detail;
    assert!(detail.contains("signature") && !detail.contains("claim"), "{detail}");
}

#[tokio::test]
async fn types_and_times_may_have_every_form_that_issuers_use() {
    let world = World::new().await;
    for typ in ["jwt", "at+jwt", "at+JWT", "application/at+jwt", "application/jwt"] {
        let token = world.key.token(|header, _| header["typ"] = typ.into());
        assert_eq!(world.code(&token).await, None, "{typ}");
    }
    for exp in [json!(1_790_000_100.5), json!(1.7900001e9), json!("1790000100")] {
        let identity = world.read(&json!({ "exp": exp })).await.unwrap();
        assert_eq!(identity.valid_until.0, NOW_S + 130, "{exp}");
    }
}

#[tokio::test]
async fn whatever_is_wrong_with_a_token_it_is_refused() {
    type Edit = fn(&mut Value, &mut Value);
    let world = World::new().await;
    let edits: [(&str, Edit); 7] = [
        ("alg none", |h, _| h["alg"] = "none".into()),
        ("alg HS256", |h, _| h["alg"] = "HS256".into()),
        ("alg ES256", |h, _| h["alg"] = "ES256".into()),
        ("alg unknown", |h, _| h["alg"] = "XX".into()),
        ("other type", |h, _| h["typ"] = "dpop+jwt".into()),
        ("critical", |h, _| h["crit"] = json!(["b64"])),
        ("unknown kid", |h, _| h["kid"] = "two".into()),
    ];
    let mut tokens: Vec<_> =
        edits.map(|(what, edit)| (what.to_owned(), world.key.token(edit))).into();
    let attacker = Key::ed(2);
    let good = world.key.token(|_, _| {});
    let (signed, signature) = good.rsplit_once('.').unwrap();
    let mallory = world.key.token(|_, claims| claims["sub"] = "mallory".into());
    let not_utf8 = br#"{"iss":"issuer","aud":"oncekey","sub":"alice","exp":1790000100,"x":""#;
    let header = br#"{"alg":"EdDSA","typ":"JWT","kid":"one"}"#;
    let with_hmac = world.key.token(|header, _| header["alg"] = "HS256".into());
    let with_hmac = with_hmac.rsplit_once('.').unwrap().0;
    let secret = URL_SAFE_NO_PAD.decode(world.key.public("one")["x"].as_str().unwrap()).unwrap();
    let mac = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &secret), with_hmac.as_bytes());
    let padding = "x".repeat(limits::TOKEN_MAX_BYTES * 3 / 4);
    tokens.extend([
        (
            "the public key as a secret".into(),
            format!("{with_hmac}.{}", URL_SAFE_NO_PAD.encode(mac)),
        ),
        ("no object".into(), world.key.sign(header, b"[]")),
        ("another key".into(), attacker.token(|_, _| {})),
        ("its own key".into(), attacker.token(|header, _| header["jwk"] = attacker.public("one"))),
        ("no signature".into(), format!("{signed}.")),
        ("other claims".into(), format!("{}.{signature}", mallory.rsplit_once('.').unwrap().0)),
        ("not UTF-8".into(), world.key.sign(header, &[not_utf8, &b"\xd3\"}"[..]].concat())),
        ("too long".into(), world.key.token(|_, claims| claims["x"] = padding.into())),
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
    assert_eq!(world.code(&old).await, Some(Code::TokenKeysUnavailable), "its key may be back");
    assert_eq!(world.code(&token).await, None, "invalid keys leave the old ones in use");
}

#[tokio::test(start_paused = true)]
async fn a_set_without_a_usable_key_withdraws_the_old_ones() {
    for keys in [vec![], vec![json!({"kty": "EC", "crv": "P-521"})]] {
        let world = World::new().await;
        let token = world.key.token(|_, _| {});
        assert_eq!(world.code(&token).await, None);

        write_keys(world.folder.path(), &keys);
        tokio::time::advance(Duration::from_secs(11)).await;
        // A token with an unknown key waits for the reload.
        world.code(&Key::ed(2).token(|_, _| {})).await;
        assert_eq!(world.code(&token).await, Some(Code::TokenInvalid));
        assert!(!world.tokens.keys_failure().unwrap().has_keys);
    }
}
