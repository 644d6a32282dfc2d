//! Checks uploaded KeyPackages, the one-time keys of MLS. Section numbers refer to RFC 9420.
//!
//! If an MLS library refuses one KeyPackage, it refuses the whole commit, so one bad upload would
//! keep a sender from adding anybody to the group. Therefore this module refuses every KeyPackage
//! that OpenMLS or ts-mls would refuse regardless of the group. Checks that depend on the group are
//! left to its members: whether they trust the credential, and which capabilities they require.
//!
//! We parse KeyPackages ourselves, because each library knows only its own post-quantum suites, and
//! OpenMLS would add 67 crates.

mod error;
mod extensions;
mod reader;
pub(super) mod suite;
#[cfg(test)]
mod tests;

use oncekey_types::{UnixSeconds, key::IdentityKind};
use oncekey_x3dh::keys::KeyError;

pub(crate) use self::{error::KeyPackageError, suite::slowness};
use self::{
    extensions::{Capabilities, MLS_1_0, Place},
    reader::{Reader, encode_length},
    suite::Suite,
};
use super::signature_key::{self, SignatureKey};

const WIRE_FORMAT_KEY_PACKAGE: u16 = 5;
const CREDENTIAL_X509: u16 = 2;
const SOURCE_KEY_PACKAGE: u8 = 1;

/// Wraps a bare KeyPackage in an MLSMessage, and leaves anything else as it is.
///
/// MLS libraries produce both forms. We store only the wrapped form, so that senders need only one
/// parser, and so that a KeyPackage that was already handed out is recognized even if it is
/// uploaded again in the other form.
pub(super) fn into_message(bytes: Vec<u8>) -> Vec<u8> {
    // The fifth byte of a bare KeyPackage begins the length of its init key. In a message, it is
    // the high byte of the version, which is zero.
    let is_bare = bytes.get(4).is_some_and(|byte| *byte != 0);
    if !is_bare {
        return bytes;
    }

    [&MLS_1_0.to_be_bytes()[..], &WIRE_FORMAT_KEY_PACKAGE.to_be_bytes(), &bytes].concat()
}

/// A KeyPackage with valid content. Its signatures are not verified yet.
pub(crate) struct KeyPackage<'a> {
    /// The number of the cipher suite.
    pub(crate) suite: u16,
    pub(crate) signature_kind: IdentityKind,
    pub(crate) signature_key: &'a [u8],
    pub(crate) not_before: UnixSeconds,
    pub(crate) not_after: UnixSeconds,
    pub(crate) is_last_resort: bool,
    signed: [Signed<'a>; 2],
}

/// The signed bytes of a LeafNode or a KeyPackage, and the signature that follows them.
struct Signed<'a> {
    place: Place,
    content: &'a [u8],
    signature: &'a [u8],
}

impl<'a> KeyPackage<'a> {
    /// Checks the KeyPackage in an MLSMessage. The caller checks its lifetime and that the
    /// signature key is the device's, and then calls [`verify`](Self::verify).
    pub(crate) fn parse(message: &'a [u8]) -> Result<Self, KeyPackageError> {
        let mut reader = Reader::new(message);
        let signed = |reader: &mut Reader<'a>, place, start| {
            let content = &message[start..reader.position()];
            reader.vector().map(|signature| Signed { place, content, signature })
        };

        // MLSMessage (section 6).
        version(&mut reader)?;
        match reader.u16()? {
            WIRE_FORMAT_KEY_PACKAGE => {}
            other => return Err(KeyPackageError::WireFormat(other)),
        }

        // KeyPackage (section 10).
        let package_start = reader.position();
        version(&mut reader)?;
        let suite = reader.u16()?;
        let init_key = reader.vector()?;

        // LeafNode (section 7.2).
        let leaf_start = reader.position();
        let encryption_key = reader.vector()?;
        let signature_key = reader.vector()?;
        let signature_kind = check_keys(suite, init_key, encryption_key, signature_key)?;
        let credential = credential(&mut reader)?;
        let capabilities = Capabilities::read(&mut reader, suite, credential)?;
        match reader.array()? {
            [SOURCE_KEY_PACKAGE] => {}
            [other] => return Err(KeyPackageError::LeafNodeSource(other)),
        }
        let not_before = UnixSeconds(u64::from_be_bytes(reader.array()?));
        let not_after = UnixSeconds(u64::from_be_bytes(reader.array()?));
        extensions::read(&mut reader, Place::LeafNode, &capabilities)?;
        let leaf = signed(&mut reader, Place::LeafNode, leaf_start)?;

        // The rest of the KeyPackage.
        let is_last_resort = extensions::read(&mut reader, Place::KeyPackage, &capabilities)?;
        let signed = [leaf, signed(&mut reader, Place::KeyPackage, package_start)?];
        if !reader.is_at_end() {
            return Err(KeyPackageError::TrailingBytes(message.len() - reader.position()));
        }

        Ok(Self {
            suite,
            signature_kind,
            signature_key,
            not_before,
            not_after,
            is_last_resort,
            signed,
        })
    }

    /// Verifies the signatures of the LeafNode and of the KeyPackage (section 5.1.2). The caller
    /// passes in the signature `key`, so that it is parsed only once for all KeyPackages of a
    /// device.
    pub(crate) fn verify(&self, key: &SignatureKey) -> Result<(), KeyPackageError> {
        for Signed { place, content, signature } in &self.signed {
            let label = format!("MLS 1.0 {}TBS", place.name());
            let label_length = encode_length(label.len());
            let content_length = encode_length(content.len());
            let message = [&label_length, label.as_bytes(), &content_length, content].concat();
            if !key.verifies(&message, signature) {
                return Err(KeyPackageError::Signature(place.name()));
            }
        }
        Ok(())
    }
}

fn version(reader: &mut Reader<'_>) -> Result<(), KeyPackageError> {
    match reader.u16()? {
        MLS_1_0 => Ok(()),
        other => Err(KeyPackageError::Version(other)),
    }
}

/// Checks the keys against the cipher suite `number`. Returns the kind of the signature key.
fn check_keys(
    number: u16,
    init_key: &[u8],
    encryption_key: &[u8],
    signature_key: &[u8],
) -> Result<IdentityKind, KeyPackageError> {
    let can_sign =
        |suite: &Suite| signature_key::lengths(suite.signature).contains(&signature_key.len());
    // Libraries use the same number for different suites, so pick the one that best fits the key
    // lengths. If none fits, the error refers to the closest one.
    let fit = |suite: &Suite| (can_sign(suite), suite.kem.key_bytes() == init_key.len());
    let suite = Suite::all_with(number).max_by_key(fit);
    let suite = suite.ok_or(KeyPackageError::CipherSuite(number))?;

    for (name, key) in [("init key", init_key), ("encryption key", encryption_key)] {
        suite.kem.check(key).map_err(|error| KeyPackageError::Key { name, error })?;
    }
    if init_key == encryption_key {
        return Err(KeyPackageError::SameKeys);
    }

    if !can_sign(&suite) {
        let expected = signature_key::lengths(suite.signature)[0];
        let error = KeyError::Length { bytes: signature_key.len(), expected };
        return Err(KeyPackageError::Key { name: "signature key", error });
    }
    Ok(suite.signature)
}

/// Reads a credential (section 5.3), and returns its type. Its content is not validated, because
/// only the application knows which credentials to trust.
fn credential(reader: &mut Reader<'_>) -> Result<u16, KeyPackageError> {
    let credential = reader.u16()?;
    match credential {
        CREDENTIAL_X509 => drop(reader.values(Reader::vector)?),
        // OpenMLS parses application-defined credential types like the basic one.
        _ => drop(reader.vector()?),
    }
    Ok(credential)
}
