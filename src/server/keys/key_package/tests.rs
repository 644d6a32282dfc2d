use std::collections::HashMap;

use serde::Deserialize;

use super::*;

#[derive(Deserialize)]
struct Vector {
    message: ByteString,
    #[serde(flatten)]
    expected: KeyPackage,
}

/// Made by `vectors/ts-mls.mjs`.
#[derive(Deserialize)]
struct TsMls {
    valid: Vec<Vector>,
    refused: HashMap<String, ByteString>,
}

fn ts_mls() -> TsMls {
    serde_json::from_str(include_str!("vectors/ts-mls.json")).unwrap()
}

/// Made by `KeyPackage::builder()` of openmls 0.9.2, one with `mark_as_last_resort()`, and encoded
/// as `MlsMessageOut::from(key_package)`.
fn openmls() -> Vec<Vector> {
    serde_json::from_str(include_str!("vectors/openmls.json")).unwrap()
}

fn valid() -> impl Iterator<Item = Vector> {
    ts_mls().valid.into_iter().chain(openmls())
}

fn error(message: &[u8]) -> KeyPackageError {
    KeyPackage::parse(message).expect_err("it must be refused")
}

#[test]
fn key_packages_of_ts_mls_and_openmls_are_valid() {
    for Vector { message, expected } in valid() {
        assert_eq!(KeyPackage::parse(&message.0), Ok(expected));
    }
}

#[test]
fn every_changed_byte_is_refused() {
    for Vector { mut message, .. } in valid() {
        for at in 0..message.0.len() {
            let change = 1 << (at % 8);
            message.0[at] ^= change;
            assert!(KeyPackage::parse(&message.0).is_err(), "byte {at} ^ {change:#x}");
            message.0[at] ^= change;
        }
    }
}

#[test]
fn every_missing_or_added_byte_is_refused() {
    for Vector { mut message, .. } in valid() {
        for length in 0..message.0.len() {
            assert!(matches!(error(&message.0[..length]), KeyPackageError::Malformed(_)));
        }
        message.0.push(0);
        assert_eq!(error(&message.0), KeyPackageError::TrailingBytes(1));
    }
}

#[test]
fn an_error_names_what_is_wrong() {
    let Vector { message, expected } = ts_mls().valid.remove(0);
    let lifetime = expected.not_before.0.to_be_bytes();
    let lifetime = message.0.windows(8).position(|bytes| bytes == lifetime).unwrap();
    for (at, byte, expected) in [
        (1, 2, "the MLS version 2 is not supported, only 1 (mls10)"),
        (
            3,
            1,
            "wire format 1, expected 5 (mls_key_package); upload the KeyPackage as an MLSMessage",
        ),
        (5, 0, "the MLS version 0 is not supported, only 1 (mls10)"),
        (7, 4, "the cipher suite 4 is not supported"),
        (7, 2, "the init key has 32 bytes, expected 65; points must be uncompressed"),
        (8, 0xff, "the KeyPackage is malformed at byte 8"),
        (lifetime - 1, 3, "the leaf node has the source 3, expected 1 (key_package)"),
        (lifetime, 1, "the signature of the LeafNode does not verify"),
        (message.0.len() - 1, 0, "the signature of the KeyPackage does not verify"),
    ] {
        let mut message = message.0.clone();
        message[at] = byte;
        assert_eq!(error(&message).to_string(), expected);
    }
}

#[test]
fn a_length_in_more_bytes_than_necessary_is_refused() {
    let message = &ts_mls().valid[0].message.0;
    let longer = [&message[..8], &[0x40], &message[8..]].concat();
    assert_eq!(error(&longer), KeyPackageError::Malformed(8));
}

#[test]
fn a_valid_signature_does_not_excuse_wrong_content() {
    let refused = ts_mls().refused;
    let error = |name| error(&refused[name].0);
    assert_eq!(error("same_keys"), KeyPackageError::SameKeys);
    let name = "init key";
    let too_long = KeyPackageError::KeyLength { name, actual: 33, expected: 32 };
    assert_eq!(error("long_init_key"), too_long);
    assert_eq!(error("leaf_signature"), KeyPackageError::Signature("LeafNode"));
}
