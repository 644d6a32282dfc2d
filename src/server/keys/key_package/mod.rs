//! Checks uploaded KeyPackages, the one-time keys of MLS. Sections are those of RFC 9420.
//!
//! Members of a group check the rest: the credential, capabilities and extensions.
//!
//! No library does this cheaply: openmls adds 67 crates, mls-rs 49; mls-spec verifies no signatures.

use oncekey_types::{ByteString, UnixSeconds};
use oncekey_x3dh::keys::{IdentityPublic, Signature};
use ring::signature::{ECDSA_P256_SHA256_ASN1, ECDSA_P384_SHA384_ASN1, UnparsedPublicKey};

#[cfg(test)]
mod tests;

const MLS_1_0: u16 = 1;
const WIRE_FORMAT_KEY_PACKAGE: u16 = 5;
const SOURCE_KEY_PACKAGE: u8 = 1;
const EXTENSION_LAST_RESORT: u16 = 0x000A;

/// What the server needs to know about a valid KeyPackage.
#[cfg_attr(test, derive(PartialEq, Debug, serde::Deserialize))]
pub(crate) struct KeyPackage {
    /// The cipher suite, as registered with IANA.
    pub(crate) suite: u16,
    /// Its length shows its kind: Ed25519 has 32 bytes, P-256 has 65 and P-384 has 97.
    pub(crate) signature_key: ByteString,
    pub(crate) not_before: UnixSeconds,
    pub(crate) not_after: UnixSeconds,
    pub(crate) is_last_resort: bool,
}

/// Why a KeyPackage is refused.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum KeyPackageError {
    #[error("the KeyPackage is malformed at byte {0}")]
    Malformed(usize),
    #[error("{0} bytes follow the KeyPackage; upload each KeyPackage as one MLSMessage")]
    TrailingBytes(usize),
    #[error("the MLS version {0} is not supported, only 1 (mls10)")]
    Version(u16),
    #[error(
        "wire format {0}, expected 5 (mls_key_package); upload the KeyPackage as an MLSMessage"
    )]
    WireFormat(u16),
    #[error("the cipher suite {0} is not supported")]
    CipherSuite(u16),
    #[error("the leaf node has the source {0}, expected 1 (key_package)")]
    LeafNodeSource(u8),
    #[error("the {name} has {actual} bytes, expected {expected}; points must be uncompressed")]
    KeyLength { name: &'static str, actual: usize, expected: usize },
    #[error("the init key is also the encryption key; generate a key for each")]
    SameKeys,
    #[error("the signature of the {0} does not verify")]
    Signature(&'static str),
}

impl KeyPackage {
    /// Checks the KeyPackage in an MLSMessage. The caller checks its lifetime and that the
    /// signature key is the device's.
    pub(crate) fn parse(message: &[u8]) -> Result<Self, KeyPackageError> {
        let mut reader = Reader { bytes: message, at: 0 };
        // MLSMessage (section 6).
        reader.version()?;
        match reader.u16()? {
            WIRE_FORMAT_KEY_PACKAGE => {}
            other => return Err(KeyPackageError::WireFormat(other)),
        }
        // KeyPackage (section 10).
        let package_start = reader.at;
        reader.version()?;
        let suite = reader.u16()?;
        let (scheme, key_length) = keys_of(suite)?;
        let init_key = reader.key("init key", key_length)?;
        // LeafNode (section 7.2).
        let leaf_start = reader.at;
        if reader.key("encryption key", key_length)? == init_key {
            return Err(KeyPackageError::SameKeys);
        }
        let signature_key = reader.key("signature key", key_length)?;
        // The credential: a type and, in all types so far, one vector (section 5.3).
        reader.u16()?;
        reader.vector()?;
        // The capabilities: versions, cipher suites, extensions, proposals and credentials.
        for _ in 0..5 {
            let mut list = reader.list()?;
            while !list.is_at_end() {
                list.u16()?;
            }
        }
        match reader.array()? {
            [SOURCE_KEY_PACKAGE] => {}
            [other] => return Err(KeyPackageError::LeafNodeSource(other)),
        }
        let not_before = UnixSeconds(u64::from_be_bytes(reader.array()?));
        let not_after = UnixSeconds(u64::from_be_bytes(reader.array()?));
        reader.extensions()?;
        reader.signature("LeafNode", leaf_start, scheme, signature_key)?;
        // The rest of the KeyPackage.
        let is_last_resort = reader.extensions()?;
        reader.signature("KeyPackage", package_start, scheme, signature_key)?;
        if !reader.is_at_end() {
            return Err(KeyPackageError::TrailingBytes(message.len() - reader.at));
        }
        let signature_key = signature_key.to_vec().into();
        Ok(Self { suite, signature_key, not_before, not_after, is_last_resort })
    }
}

#[derive(Clone, Copy)]
enum SignatureScheme {
    Ed25519,
    EcdsaP256,
    EcdsaP384,
}

impl SignatureScheme {
    fn verifies(self, key: &[u8], message: &[u8], signature: &[u8]) -> bool {
        let ecdsa = |curve| UnparsedPublicKey::new(curve, key).verify(message, signature).is_ok();
        match self {
            // Not with ring, which accepts an R of low order. OpenMLS refuses that.
            Self::Ed25519 => match (IdentityPublic::from_ed25519(key), signature.try_into()) {
                (Ok(key), Ok(bytes)) => key.verify(message, &Signature::from_bytes(bytes)).is_ok(),
                _ => false,
            },
            Self::EcdsaP256 => ecdsa(&ECDSA_P256_SHA256_ASN1),
            Self::EcdsaP384 => ecdsa(&ECDSA_P384_SHA384_ASN1),
        }
    }
}

/// How `suite` signs, and the length in bytes of all its public keys (section 17.1).
fn keys_of(suite: u16) -> Result<(SignatureScheme, usize), KeyPackageError> {
    match suite {
        1 | 3 => Ok((SignatureScheme::Ed25519, 32)),
        2 => Ok((SignatureScheme::EcdsaP256, 65)),
        7 => Ok((SignatureScheme::EcdsaP384, 97)),
        _ => Err(KeyPackageError::CipherSuite(suite)),
    }
}

/// The length in front of a vector, in as few bytes as possible (section 2.1.2).
fn encode_length(length: usize) -> Vec<u8> {
    let length = length as u64;
    match length {
        0..0x40 => length.to_be_bytes()[7..].to_vec(),
        0x40..0x4000 => (length | 0x4000).to_be_bytes()[6..].to_vec(),
        _ => (length | 0x8000_0000).to_be_bytes()[4..].to_vec(),
    }
}

/// Reads the encoding of section 2.1. `at` is never behind the end of `bytes`.
struct Reader<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> Reader<'a> {
    fn is_at_end(&self) -> bool {
        self.at == self.bytes.len()
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], KeyPackageError> {
        let array = self.bytes[self.at..].first_chunk();
        let array = *array.ok_or(KeyPackageError::Malformed(self.at))?;
        self.at += N;
        Ok(array)
    }

    fn u16(&mut self) -> Result<u16, KeyPackageError> {
        self.array().map(u16::from_be_bytes)
    }

    fn version(&mut self) -> Result<(), KeyPackageError> {
        match self.u16()? {
            MLS_1_0 => Ok(()),
            other => Err(KeyPackageError::Version(other)),
        }
    }

    /// The content of a vector (section 2.1.2).
    fn vector(&mut self) -> Result<&'a [u8], KeyPackageError> {
        let start = self.at;
        let [first] = self.array()?;
        let mut length = usize::from(first & 0x3f);
        for _ in 1..1 << (first >> 6) {
            let [next] = self.array()?;
            length = length << 8 | usize::from(next);
        }
        match self.bytes[self.at..].get(..length) {
            Some(content) if self.bytes[start..self.at] == encode_length(length) => {
                self.at += length;
                Ok(content)
            }
            _ => Err(KeyPackageError::Malformed(start)),
        }
    }

    fn key(&mut self, name: &'static str, expected: usize) -> Result<&'a [u8], KeyPackageError> {
        let key = self.vector()?;
        match key.len() {
            actual if actual == expected => Ok(key),
            actual => Err(KeyPackageError::KeyLength { name, actual, expected }),
        }
    }

    /// A vector of values that have no common length.
    fn list(&mut self) -> Result<Self, KeyPackageError> {
        let content = self.vector()?;
        Ok(Self { bytes: &self.bytes[..self.at], at: self.at - content.len() })
    }

    /// Whether one of these extensions marks a last-resort KeyPackage.
    fn extensions(&mut self) -> Result<bool, KeyPackageError> {
        let mut list = self.list()?;
        let mut is_last_resort = false;
        while !list.is_at_end() {
            is_last_resort |= list.u16()? == EXTENSION_LAST_RESORT;
            list.vector()?;
        }
        Ok(is_last_resort)
    }

    /// Verifies the signature of the struct `name`, which begins at `start` (section 5.1.2).
    fn signature(
        &mut self,
        name: &'static str,
        start: usize,
        scheme: SignatureScheme,
        key: &[u8],
    ) -> Result<(), KeyPackageError> {
        let content = &self.bytes[start..self.at];
        let label = format!("MLS 1.0 {name}TBS");
        let (before, between) = (encode_length(label.len()), encode_length(content.len()));
        let signed = [&before, label.as_bytes(), &between, content].concat();
        let is_valid = scheme.verifies(key, &signed, self.vector()?);
        if is_valid { Ok(()) } else { Err(KeyPackageError::Signature(name)) }
    }
}
