//! Why a KeyPackage is refused.

use oncekey_types::plural;
use oncekey_x3dh::keys::KeyError;

/// Each message follows the words "the KeyPackage is invalid: ".
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum KeyPackageError {
    #[error("it is malformed at byte {0}")]
    Malformed(usize),
    #[error("it is followed by {}; upload each KeyPackage as a key of its own", plural(.0, "byte"))]
    TrailingBytes(usize),
    #[error("the MLS version {0} is not supported, only 1 (mls10)")]
    Version(u16),
    #[error("it has the wire format {0}, expected 5 (mls_key_package)")]
    WireFormat(u16),
    #[error(
        "the cipher suite {0} is not supported; docs/reference/publishing.md lists those that are"
    )]
    CipherSuite(u16),
    #[error("the leaf node has the source {0}, expected 1 (key_package)")]
    LeafNodeSource(u8),
    #[error("its {name} is invalid: {error}")]
    Key { name: &'static str, error: KeyError },
    #[error("the init key is also the encryption key; generate a key for each")]
    SameKeys,
    #[error("it uses the {what} {number}, which its capabilities do not list; add it to them")]
    NotInCapabilities { what: &'static str, number: u16 },
    #[error("the extension {number} is not allowed in the {place}")]
    MisplacedExtension { place: &'static str, number: u16 },
    #[error("the extension {number} appears twice in the {place}")]
    RepeatedExtension { place: &'static str, number: u16 },
    #[error("the data of the extension {0} is malformed")]
    ExtensionData(u16),
    #[error("the signature of the {0} does not verify")]
    Signature(&'static str),
}
