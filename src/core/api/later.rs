//! Forward compatibility: decodes enums to which a later version may add values, so that an unknown
//! value does not make the whole reply unreadable.
//!
//! Only fields of replies use these functions. The enums themselves stay strict, because a node
//! must refuse an unknown value in a request or on its disk.

use oncekey_types::{
    ByteString, PreKeyKind,
    key::{IdentityKey, IdentityKind},
};
use serde::{
    Deserialize, Deserializer,
    de::{DeserializeOwned, Error as _, value::StrDeserializer},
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

/// Decodes a list of pools, and leaves out those of an unknown kind.
pub(crate) fn known_pools<'de, D: Deserializer<'de>, T: DeserializeOwned>(
    from: D,
) -> Result<Vec<T>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a pool with a kind")]
    enum AnyPool<T> {
        Known(T),
        Other { kind: String },
    }

    let mut known = Vec::new();
    for pool in Vec::<AnyPool<T>>::deserialize(from)? {
        match pool {
            AnyPool::Known(pool) => known.push(pool),
            AnyPool::Other { kind } if kind.parse::<PreKeyKind>().is_ok() => {
                return Err(D::Error::custom(format_args!("the pool {kind} is malformed")));
            }
            AnyPool::Other { .. } => {}
        }
    }
    Ok(known)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::keys::KeyCounts;

    #[test]
    fn counts_leave_out_a_pool_of_a_later_kind_but_not_a_malformed_one() {
        let mut counts = json!({
            "identity_key": {"kind": "later", "key": "AQ"},
            "last_write": 1,
            "pools": [{"kind": "later"}, {"kind": "x25519", "count": 7, "low_watermark": 20}],
        });
        let decoded = KeyCounts::deserialize(&counts).unwrap();
        assert_eq!(decoded.identity_key.kind, IdentityKind::Other);
        assert_eq!((decoded.pools.len(), decoded.pool(PreKeyKind::X25519).count), (1, 7));

        for malformed in [json!({"kind": "x25519", "count": "seven"}), json!({"kind": null})] {
            counts["pools"][1] = malformed;
            assert!(KeyCounts::deserialize(&counts).is_err(), "{counts}");
        }
    }
}
