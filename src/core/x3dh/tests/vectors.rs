//! Reads vector files.

use std::{fs, path::Path};

use serde::{Deserialize, Deserializer, de::DeserializeOwned};

/// The content of `tests/vectors/<name>`.
pub(crate) fn read<T: DeserializeOwned>(name: &str) -> T {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/vectors").join(name);
    let text = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{path:?}: {error}"));
    serde_json::from_str(&text).unwrap_or_else(|error| panic!("{path:?}: {error}"))
}

/// Bytes written as hex.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Hex(pub(crate) Vec<u8>);

impl Hex {
    /// The bytes of a key.
    pub(crate) fn key<const N: usize>(&self) -> [u8; N] {
        self.0.as_slice().try_into().expect("a key of this length")
    }
}

impl std::fmt::Debug for Hex {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&hex::encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Hex {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        hex::decode(text).map(Self).map_err(serde::de::Error::custom)
    }
}

/// Compares bytes and shows a difference as hex.
pub(crate) fn assert_hex(what: &str, ours: &[u8], theirs: &Hex) {
    assert!(ours == theirs.0, "{what}\n  ours   {}\n  theirs {theirs:?}", hex::encode(ours));
}
