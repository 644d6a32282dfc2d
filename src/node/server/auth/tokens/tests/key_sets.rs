//! Key sets as issuers publish them.

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use oncekey_types::limits;
use serde_json::{Value, json};

use super::signing::Key;
use crate::{
    auth::tokens::{jwt::Jwt, key_set::KeySet},
    config::auth::Algorithm,
};

fn set(keys: &[Value], only: Option<Algorithm>) -> Result<KeySet, String> {
    let keys = KeySet::parse(json!({ "keys": keys }).to_string().as_bytes(), only).unwrap();
    keys.why_empty.clone().map_or(Ok(keys), Err)
}

/// Whether `keys` verify a token of `key` with this `kid` in its header.
fn verifies(keys: &KeySet, key: &Key, kid: Option<&str>) -> bool {
    let token = key.token(|header, _| header["kid"] = json!(kid));
    Jwt::parse(&token).unwrap().verify(keys).is_ok()
}

fn with(mut jwk: Value, member: &str, value: impl Into<Value>) -> Value {
    jwk[member] = value.into();
    jwk
}

#[test]
fn a_key_verifies_tokens_of_its_one_algorithm() {
    let all = Algorithm::NAMES.map(|(name, algorithm)| (Key::of(name), algorithm));
    for (key, algorithm) in &all {
        let named = key.public("one");
        let unnamed = with(key.public("one"), "alg", Value::Null);
        let usual = if named["kty"] == "RSA" { Algorithm::Rs256 } else { *algorithm };
        for (jwk, only, expected) in [
            (&named, None, *algorithm),
            (&unnamed, Some(*algorithm), *algorithm),
            (&unnamed, None, usual),
        ] {
            let keys = set(std::slice::from_ref(jwk), only).unwrap();
            for (signer, signs_with) in &all {
                assert_eq!(
                    verifies(&keys, signer, Some("one")),
                    *signs_with == expected,
                    "{jwk}: {signs_with:?}"
                );
            }
        }
        for (_, other) in all.iter().filter(|(_, other)| other != algorithm) {
            assert!(set(std::slice::from_ref(&named), Some(*other)).is_err(), "{other:?}");
        }
    }
}

#[test]
fn keys_that_cannot_be_used_are_skipped_and_explained_if_there_is_no_other() {
    let key = Key::of("RS256");
    let ed = Key::ed(1).public("one");
    let rsa = || key.public("one");
    for (other, reason) in [
        (with(rsa(), "use", "enc"), "is not for signatures"),
        (with(rsa(), "key_ops", json!(["encrypt"])), "is not for signatures"),
        (with(rsa(), "alg", "RSA-OAEP"), "has an algorithm that is not supported"),
        (with(rsa(), "alg", "ES256"), "has a type that does not fit"),
        (with(rsa(), "n", URL_SAFE_NO_PAD.encode([127; 256])), "does not have 2048 to 8192 bits"),
        (with(rsa(), "e", 65537), "is malformed"),
        (with(ed.clone(), "x", "AAAA"), "is malformed"),
        (with(ed, "crv", "Ed448"), "has a type or a curve"),
        (json!({"kty": "oct", "alg": "HS256", "k": "c2VjcmV0"}), "has a type or a curve"),
        (json!({"kty": "AKP", "alg": "ML-DSA-44", "pub": "AAAA"}), "has a type or a curve"),
        (json!("a key"), "has a type or a curve"),
    ] {
        let error = set(std::slice::from_ref(&other), None).err().unwrap();
        assert!(error.contains(&format!("key 1 {reason}")), "{error}");
        let mut keys = vec![other; 100];
        keys.push(rsa());
        assert!(verifies(&set(&keys, None).unwrap(), &key, Some("one")), "{reason}");
    }
    let long = vec![b' '; limits::KEY_SET_MAX_BYTES + 1];
    for (bytes, reason) in
        [(&b"[]"[..], "not a JWK set"), (b"", "not a JWK set"), (&long, "longer than")]
    {
        assert!(KeySet::parse(bytes, None).err().unwrap().contains(reason), "{reason}");
    }
}

#[test]
fn numbers_may_have_padding_another_alphabet_and_more_or_fewer_leading_zeros() {
    let bytes =
        |jwk: &Value, member| URL_SAFE_NO_PAD.decode(jwk[member].as_str().unwrap()).unwrap();
    let rsa = Key::of("RS256");
    let n = [&[0][..], &bytes(&rsa.public("one"), "n")].concat();
    assert!(verifies(
        &set(&[with(rsa.public("one"), "n", STANDARD.encode(n))], None).unwrap(),
        &rsa,
        Some("one")
    ));

    let mut keys = std::iter::repeat_with(|| Key::of("ES256"));
    let ec = keys.find(|key| bytes(&key.public("one"), "x")[0] == 0).unwrap();
    let coordinate = URL_SAFE_NO_PAD.encode(&bytes(&ec.public("one"), "x")[1..]);
    assert!(verifies(
        &set(&[with(ec.public("one"), "x", coordinate)], None).unwrap(),
        &ec,
        Some("one")
    ));
}

#[test]
fn without_distinct_ids_three_keys_are_tried_and_no_more() {
    let all = [1, 2, 3, 4].map(Key::ed);
    for (id, kid) in [
        (json!("one"), Some("one")),
        (json!("two"), None),
        (json!(null), Some("one")),
        (json!(null), None),
    ] {
        let keys = all.each_ref().map(|key| with(key.public(""), "kid", id.clone()));
        let keys = set(&keys, None).unwrap();
        assert_eq!(all.each_ref().map(|key| verifies(&keys, key, kid)), [true, true, true, false]);
    }
    let keys = set(&[all[0].public("two")], None).unwrap();
    assert!(!verifies(&keys, &all[0], Some("one")), "the token names another key");
}
