//! `tests/interop/clients/keys.mjs` compares the same rules with those of ts-mls.

use oncekey_types::ByteString;
use serde::Deserialize;

use super::{KeyPackageError::*, *};

/// See `vectors/README.md`.
#[derive(Deserialize)]
struct Vector {
    suite: u16,
    message: ByteString,
    lifetime: Option<(UnixSeconds, UnixSeconds)>,
    #[serde(default)]
    is_last_resort: bool,
}

fn vectors() -> impl Iterator<Item = Vector> {
    [include_str!("vectors/working-group.json"), include_str!("vectors/openmls.json")]
        .into_iter()
        .flat_map(|json| serde_json::from_str::<Vec<Vector>>(json).unwrap())
}

fn verified(message: &[u8]) -> Result<KeyPackage<'_>, KeyPackageError> {
    let package = KeyPackage::parse(message)?;
    let key = SignatureKey::parse(package.signature_kind, package.signature_key);
    package.verify(&key.map_err(|error| Key { name: "signature key", error })?)?;
    Ok(package)
}

#[test]
fn key_packages_of_the_working_group_and_of_openmls_are_valid() {
    for Vector { suite, message, lifetime, is_last_resort } in vectors() {
        let package = verified(&message.0).unwrap_or_else(|error| panic!("{suite}: {error}"));
        assert_eq!((package.suite, package.is_last_resort), (suite, is_last_resort));
        assert!(
            lifetime.is_none_or(|lifetime| lifetime == (package.not_before, package.not_after))
        );
    }
}

#[test]
fn a_bare_key_package_of_any_suite_becomes_its_message() {
    for Vector { message: ByteString(message), .. } in vectors() {
        assert_eq!(into_message(message[4..].to_vec()), message);
        assert_eq!(into_message(message.clone()), message);
    }
}

#[test]
#[ignore = "slow"]
fn a_changed_byte_is_refused() {
    for Vector { suite, mut message, .. } in vectors() {
        // Without optimization, the other suites are too slow for every byte.
        let step = if suite == 1 { 1 } else { message.0.len() / 8 };
        for at in (0..message.0.len()).rev().step_by(step) {
            let change = 1 << (at % 8);
            message.0[at] ^= change;
            assert!(verified(&message.0).is_err(), "suite {suite}, byte {at} ^ {change:#x}");
            message.0[at] ^= change;
        }
    }
}

#[test]
fn each_of_the_two_signatures_is_verified() {
    let message = vectors().next().unwrap().message;
    for (forged, name) in ["LeafNode", "KeyPackage"].into_iter().enumerate() {
        let mut package = verified(&message.0).unwrap();
        package.signed[forged].signature = package.signed[1 - forged].signature;
        let key = SignatureKey::parse(package.signature_kind, package.signature_key).unwrap();
        assert_eq!(package.verify(&key), Err(Signature(name)));
    }
}

#[test]
fn every_missing_or_added_byte_is_refused() {
    for Vector { mut message, .. } in vectors().filter(|vector| vector.suite == 1) {
        for length in 0..message.0.len() {
            assert!(matches!(KeyPackage::parse(&message.0[..length]), Err(Malformed(_))));
        }
        message.0.push(0);
        assert_eq!(KeyPackage::parse(&message.0).err(), Some(TrailingBytes(1)));
    }
}

#[test]
fn a_length_in_more_bytes_than_necessary_is_refused() {
    let message = Draft::new().encode();
    let longer = [&message[..8], &[0x40], &message[8..]].concat();
    assert_eq!(KeyPackage::parse(&longer).err(), Some(Malformed(8)));
}

/// The fields of a KeyPackage without signatures, which [`KeyPackage::parse`] does not verify.
struct Draft {
    /// The version and the wire format of the MLSMessage, then the version and the cipher suite.
    head: [u16; 4],
    /// The init key, the encryption key and the signature key.
    keys: [Vec<u8>; 3],
    credential: (u16, Vec<u8>),
    /// Versions, cipher suites, extensions, proposals and credential types.
    capabilities: [Vec<u16>; 5],
    source: u8,
    leaf_extensions: Vec<(u16, Vec<u8>)>,
    extensions: Vec<(u16, Vec<u8>)>,
}

const GREASE: u16 = 0x1a1a;

fn vector(content: &[u8]) -> Vec<u8> {
    [&encode_length(content.len()), content].concat()
}

fn numbers(numbers: &[u16]) -> Vec<u8> {
    numbers.iter().flat_map(|number| number.to_be_bytes()).collect()
}

fn numbered((number, data): &(u16, Vec<u8>)) -> Vec<u8> {
    [numbers(&[*number]), vector(data)].concat()
}

/// The extension `app_data_dictionary`, with these components.
fn dictionary(components: &[u16]) -> (u16, Vec<u8>) {
    (
        6,
        vector(
            &components
                .iter()
                .flat_map(|component| numbered(&(*component, vec![])))
                .collect::<Vec<_>>(),
        ),
    )
}

impl Draft {
    fn new() -> Self {
        Self {
            head: [1, 5, 1, 1],
            keys: [vec![1; 32], vec![2; 32], vec![3; 32]],
            credential: (1, b"bob".to_vec()),
            capabilities: [
                vec![1],
                vec![1, 77, GREASE],
                vec![6, 10, GREASE],
                vec![GREASE],
                vec![1, 2, 0xf000],
            ],
            source: 1,
            leaf_extensions: Vec::new(),
            extensions: Vec::new(),
        }
    }

    fn encode(&self) -> Vec<u8> {
        // The last byte is the length of the signature.
        let unsigned =
            |all: &[_]| [vector(&all.iter().flat_map(numbered).collect::<Vec<_>>()), vec![0]];
        let fields = [
            numbers(&self.head),
            self.keys.iter().flat_map(|key| vector(key)).collect(),
            numbered(&self.credential),
            self.capabilities.iter().flat_map(|list| vector(&numbers(list))).collect(),
            [&[self.source][..], &[0; 16]].concat(),
            unsigned(&self.leaf_extensions).concat(),
            unsigned(&self.extensions).concat(),
        ];
        fields.concat()
    }

    /// Whether a valid draft is marked as a last resort after this `change`, or why it is refused.
    fn after(change: Change) -> Result<bool, KeyPackageError> {
        let mut draft = Self::new();
        change(&mut draft);
        KeyPackage::parse(&draft.encode()).map(|package| package.is_last_resort)
    }
}

type Change = fn(&mut Draft);

#[test]
fn both_marks_of_a_last_resort_count_and_nothing_else_does() {
    let cases: [(Change, _); 9] = [
        (|_| {}, false),
        (|package| package.extensions = vec![(10, vec![]), (GREASE, vec![1])], true),
        (|package| package.extensions = vec![dictionary(&[1, 4, 0x8000])], true),
        (|package| package.extensions = vec![dictionary(&[4]), (10, vec![])], true),
        (|package| package.extensions = vec![dictionary(&[1, 10])], false),
        (|package| package.leaf_extensions = vec![dictionary(&[4])], false),
        (|package| package.leaf_extensions = vec![(1, vector(b"id")), (GREASE, vec![])], false),
        (|package| package.credential = (2, vector(&[0x30; 9000]).repeat(3)), false),
        (|package| package.credential = (0xf000, vec![0xff]), false),
    ];
    for (number, (change, is_last_resort)) in cases.into_iter().enumerate() {
        assert_eq!(Draft::after(change), Ok(is_last_resort), "case {number}");
    }
}

#[test]
fn what_a_library_refuses_in_every_group_is_refused_with_its_reason() {
    let key = |name, error| Key { name, error };
    let length = |bytes, expected| KeyError::Length { bytes, expected };
    let unlisted = |what, number| NotInCapabilities { what, number };
    let misplaced = |place, number| MisplacedExtension { place, number };
    let cases: &[(Change, _)] = &[
        (|package| package.head[0] = 2, Version(2)),
        (|package| package.head[1] = 1, WireFormat(1)),
        (|package| package.head[2] = 0, Version(0)),
        (|package| package.head[3] = 8, CipherSuite(8)),
        (|package| package.head[3] = 2, key("init key", length(32, 65))),
        (|package| package.keys[0] = vec![0; 32], key("init key", KeyError::LowOrder)),
        (|package| package.keys[1] = vec![0xff; 32], key("encryption key", KeyError::NotCanonical)),
        (|package| package.keys[1] = vec![1; 32], SameKeys),
        (|package| package.keys[2].push(0), key("signature key", length(33, 32))),
        // Each key is one of a suite 77, but not of the same one.
        (
            |package| {
                package.head[3] = 77;
                package.keys[0] = vec![1; 800];
                package.keys[1] = vec![2; 1216];
            },
            key("encryption key", length(1216, 800)),
        ),
        (|package| package.credential = (2, vec![5, 0]), Malformed(110)),
        (|package| package.credential.0 = 3, unlisted("credential type", 3)),
        (|package| package.capabilities[0].clear(), unlisted("MLS version", 1)),
        (|package| package.capabilities[0].push(2), Version(2)),
        (|package| package.head[3] = 3, unlisted("cipher suite", 3)),
        (|package| package.source = 3, LeafNodeSource(3)),
        (|package| package.extensions = vec![(0xff00, vec![])], unlisted("extension", 0xff00)),
        (|package| package.leaf_extensions = vec![(0xff00, vec![])], unlisted("extension", 0xff00)),
        (|package| package.extensions = vec![(1, vector(b"id"))], misplaced("KeyPackage", 1)),
        (|package| package.extensions = vec![(5, vec![0])], misplaced("KeyPackage", 5)),
        (|package| package.leaf_extensions = vec![(2, vec![0])], misplaced("LeafNode", 2)),
        (|package| package.leaf_extensions = vec![(10, vec![])], misplaced("LeafNode", 10)),
        (
            |package| package.extensions = vec![(10, vec![]); 2],
            RepeatedExtension { place: "KeyPackage", number: 10 },
        ),
        (|package| package.extensions = vec![(10, vec![1])], ExtensionData(10)),
        (|package| package.leaf_extensions = vec![(1, b"id".to_vec())], ExtensionData(1)),
        (|package| package.extensions = vec![dictionary(&[4, 1])], ExtensionData(6)),
        (|package| package.extensions = vec![(6, vec![])], ExtensionData(6)),
    ];
    for (change, expected) in cases {
        assert_eq!(Draft::after(*change).as_ref(), Err(expected));
    }
}
