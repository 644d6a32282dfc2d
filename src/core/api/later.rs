//! Forward compatibility: decodes enums to which a later version may add values, so that an unknown
//! value does not make the whole reply unreadable.
//!
//! Only fields of replies use these functions. The enums themselves stay strict, because a node
//! must refuse an unknown value in a request or on its disk.

use oncekey_types::{
    ByteString,
    key::{IdentityKey, IdentityKind},
};
use serde::{
    Deserialize, Deserializer,
    de::{DeserializeOwned, value::StrDeserializer},
};

/// Decodes an enum variant from its name. Returns `None` if this version does not know the name.
pub(crate) fn if_known<'de, D: Deserializer<'de>, T: DeserializeOwned>(
    from: D,
) -> Result<Option<T>, D::Error> {
    let name = Option::<String>::deserialize(from)?;
    Ok(name.and_then(|name| T::deserialize(StrDeserializer::<D::Error>::new(&name)).ok()))
}

/// Decodes an identity key, and maps an unknown kind to `Other`. Otherwise one device with a new
/// kind of key would make the other devices of its user unreadable.
pub(crate) fn identity_key<'de, D: Deserializer<'de>>(from: D) -> Result<IdentityKey, D::Error> {
    #[derive(Deserialize)]
    struct AnyKey {
        #[serde(deserialize_with = "if_known")]
        kind: Option<IdentityKind>,
        key: ByteString,
    }

    let AnyKey { kind, key } = AnyKey::deserialize(from)?;
    Ok(IdentityKey { kind: kind.unwrap_or(IdentityKind::Other), key })
}
