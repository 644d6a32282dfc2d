//! Reports in which devices count their failed handshakes by reason, and the rollbacks of the
//! cluster that they detect.
//!
//! A report has no user, device, key, prekey id, message or time, so it does not reveal who talks
//! to whom. The counts are not exact: a report whose reply was lost may be counted twice, and what
//! a device counted before it was switched off is lost.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

macro_rules! reasons {
    ($($(#[$doc:meta])* $name:ident = $text:literal;)*) => {
        /// A kind of failure that a device reports. The names are stable and must never be reused.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
        pub enum Reason {
            $($(#[$doc])* #[serde(rename = $text)] $name,)*
        }

        impl Reason {
            pub const ALL: &[Self] = &[$(Self::$name),*];

            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$name => $text,)*
                }
            }
        }
    };
}

reasons! {
    /// A message names a one-time prekey that the device does not hold and has not used.
    OpkMissing = "opk_missing";
    /// A second message names a one-time prekey that was already used: a server handed it out
    /// twice, or a sender used a bundle twice.
    OpkReused = "opk_reused";
    /// A message names a signed prekey that the device no longer holds, or never held.
    SpkUnknown = "spk_unknown";
    /// A server handed out an expired signed prekey.
    SpkExpired = "spk_expired";
    /// A signature in a bundle is wrong.
    SignatureInvalid = "signature_invalid";
    /// An identity key is not the one pinned or listed.
    IdentityChanged = "identity_changed";
    /// A message was replayed.
    Replay = "replay";
    /// A message does not authenticate.
    AeadFailed = "aead_failed";
    /// The cluster has lost a write that it had acknowledged to the device, or still offers a
    /// one-time prekey that it has already handed out.
    ClusterRollback = "cluster_rollback";
}

/// `POST` [`REPORTS`](crate::path::REPORTS): how often handshakes failed since the last report, at
/// most [`REPORT_COUNT_MAX`](oncekey_types::limits::REPORT_COUNT_MAX) for each reason. The reply
/// has no body.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Report(pub BTreeMap<Reason, u32>);

#[cfg(feature = "openapi")]
mod schema {
    use oncekey_types::limits::REPORT_COUNT_MAX;
    use utoipa::{
        PartialSchema, ToSchema,
        openapi::{ObjectBuilder, RefOr, Schema, Type, schema::AdditionalProperties},
    };

    use super::{Reason, Report};

    impl PartialSchema for Report {
        fn schema() -> RefOr<Schema> {
            let count = || {
                ObjectBuilder::new()
                    .schema_type(Type::Integer)
                    .minimum(Some(0))
                    .maximum(Some(REPORT_COUNT_MAX))
            };

            let mut report = ObjectBuilder::new();
            for reason in Reason::ALL {
                report = report.property(reason.as_str(), count());
            }
            report
                .additional_properties(Some(AdditionalProperties::FreeForm(false)))
                .description(Some("Failed handshakes and rollbacks since the last report."))
                .into()
        }
    }

    impl ToSchema for Report {}
}
