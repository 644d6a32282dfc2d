//! Problem documents (RFC 9457).
//!
//! Codes and their meaning are stable within version 1. A problem changed nothing, unless its code says that
//! the outcome is unknown.
//!
//! A request line or headers that cannot be parsed or are too large are answered with a status and no body.

use std::fmt;

use oncekey_types::{
    DeviceId, Epoch, OneTimePreKeyId, PreKeyKind, RegistrationId, Seq, SignedPreKeyId,
};
use serde::{Deserialize, Serialize};

use crate::{later, prekey_status::OneTimePreKeyStatus};

/// What may help after a problem.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Retry {
    /// Nothing but another request.
    No,
    /// The same request, here later or at another node now; nothing was changed.
    Yes,
    /// The same: but the request may have been carried out. A retry under the same idempotency key
    /// or `seq` finds out.
    Unknown,
}

macro_rules! codes {
    ($($(#[$doc:meta])* $name:ident = $text:literal, $status:literal, $title:literal, $retry:ident;)*) => {
        /// What went wrong. Stable, never reuse.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        #[non_exhaustive]
        pub enum Code {
            $($(#[$doc])* $name,)*
            /// A code that this version does not know. Its HTTP status decides whether a retry can help.
            Other(u16),
        }

        impl Code {
            /// Every code with a name of its own.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$name => $text,)*
                    Self::Other(_) => "other",
                }
            }

            pub const fn status(self) -> u16 {
                match self {
                    $(Self::$name => $status,)*
                    Self::Other(status) => status,
                }
            }

            /// A short summary, the same for every occurrence.
            pub const fn title(self) -> &'static str {
                match self {
                    $(Self::$name => $title,)*
                    Self::Other(_) => "Unknown error",
                }
            }

            const fn retry(self) -> Retry {
                match self {
                    $(Self::$name => Retry::$retry,)*
                    Self::Other(408 | 425 | 429) => Retry::Yes,
                    Self::Other(500..) => Retry::Unknown,
                    Self::Other(_) => Retry::No,
                }
            }
        }
    };
}

codes! {
    MalformedJson = "malformed_json", 400, "The body is not JSON", No;
    /// A part of the path is not percent-encoded UTF-8, or not an id in its range.
    MalformedPath = "malformed_path", 400, "A part of the path is malformed", No;
    /// The query string has an unknown or malformed parameter.
    MalformedQuery = "malformed_query", 400, "The query string is malformed", No;
    /// A header has a value outside its limits.
    MalformedHeader = "malformed_header", 400, "A header is malformed", No;
    IdempotencyKeyMissing = "idempotency_key_missing", 400, "The idempotency key is missing", No;
    /// A fetch with an access key has an idempotency key that is too short to be random.
    IdempotencyKeyTooShort = "idempotency_key_too_short", 400, "The idempotency key is too short", No;
    /// A removal that the device itself asks for, without `seq`.
    SeqMissing = "seq_missing", 400, "The query parameter seq is missing", No;

    TokenMissing = "token_missing", 401, "A token is required", No;
    /// The token is not one of the operator's for this service, or not of the form required.
    TokenInvalid = "token_invalid", 401, "The token is not valid", No;
    TokenExpired = "token_expired", 401, "The token is expired or not yet valid", No;
    SignatureMissing = "signature_missing", 401, "The device must sign this request", No;
    /// The request's signature has another form than required, covers something else, or was not
    /// made with the device's authentication key.
    RequestSignatureInvalid =
        "request_signature_invalid", 401, "The request's signature is not valid", No;
    /// The request's signature is too old, of the future, or valid for too long.
    SignatureExpired =
        "signature_expired", 401, "The request's signature is expired or not yet valid", No;

    OtherUser = "other_user", 403, "The token belongs to another user", No;
    ScopeMissing = "scope_missing", 403, "The token lacks a required scope", No;
    /// The device that has signed may not remove this device.
    RemovalNotAllowed = "removal_not_allowed", 403, "The device may not remove that device", No;
    /// The user's devices authenticate with tokens, so none can have an authentication key or a device list.
    AccountUsesTokens = "account_uses_tokens", 403, "The user's devices use tokens", No;
    /// The access key is wrong or was replaced, or the user has none or does not exist. The reply does not say which.
    AccessKeyInvalid = "access_key_invalid", 403, "The access key is not valid", No;
    /// The user has a device list, and the device is not on it.
    DeviceNotListed = "device_not_listed", 403, "The device is not on the device list", No;
    /// A browser sent the request for a page of another site, or `Host` is not a loopback name.
    OtherSite = "other_site", 403, "Cross-site request refused", No;

    NotFound = "not_found", 404, "Resource not found", No;
    UnknownUser = "unknown_user", 404, "The user has no registered device", No;
    UnknownDevice = "unknown_device", 404, "The device is not registered", No;
    UnknownNode = "unknown_node", 404, "The cluster has no such node", No;
    MethodNotAllowed = "method_not_allowed", 405, "The method is not allowed here", No;
    RequestTimeout = "request_timeout", 408, "The body did not arrive in time", Yes;

    /// The write's `seq` is lower than the last one accepted, or names another write.
    StaleSeq = "stale_seq", 409, "The write's seq was used before", No;
    /// The servers have an access key with a higher version, or another key with this version.
    StaleAccessKey = "stale_access_key", 409, "The version of the access key was used before", No;
    /// The write was made for another registration than the device's current one, or the
    /// registration follows another.
    RegistrationChanged = "registration_changed", 409, "The device has a newer registration", No;
    /// A prekey has an id that another prekey of its kind has or had.
    PreKeyIdUsed = "prekey_id_used", 409, "The id of a prekey was used before", No;
    PoolFull = "pool_full", 409, "The pool is full", No;
    TooManyDevices = "too_many_devices", 409, "The user has too many devices", No;
    DeviceListOutOfOrder = "device_list_out_of_order", 409, "The device list has the wrong seq", No;
    DeviceListBrokenChain =
        "device_list_broken_chain", 409, "The device list has the wrong previous hash", No;
    /// The device list is of another account key than the user's first one.
    DeviceListOtherAccount =
        "device_list_other_account", 409, "The device list is signed by another account key", No;
    /// The identity key or the account key is that of an erased user who had this name, or an import names such a
    /// user.
    UserErased = "user_erased", 409, "The keys belong to a user who was erased", No;
    /// One-time prekeys were required and no device can give them; nothing was popped.
    OneTimePreKeyRequired = "one_time_prekey_required", 409, "No one-time prekey is available", No;
    /// The write's keys were made for another epoch of the cluster: make new ones.
    EpochChanged = "epoch_changed", 409, "The cluster is in another epoch", No;
    /// Only a cluster in which nothing was ever done can be restored.
    ClusterNotNew = "cluster_not_new", 409, "The cluster is already in use", No;
    /// An import would replace a device, or bring back one that is gone.
    ImportConflict = "import_conflict", 409, "The device cannot be imported", No;
    MembershipConflict =
        "membership_conflict", 409, "The cluster membership does not allow this change", No;

    BodyTooLarge = "body_too_large", 413, "The body is too large", No;
    UnsupportedMediaType = "unsupported_media_type", 415, "The body must be application/json", No;

    /// The device has just sent a report; this one was ignored.
    TooManyReports = "too_many_reports", 429, "The device sends reports too often", No;

    /// The client is over its rate limit, or has too many concurrent requests.
    TooManyRequests = "too_many_requests", 429, "Rate limit exceeded", Yes;

    /// JSON of another form: a field is missing, unknown, or of the wrong type.
    InvalidBody = "invalid_body", 422, "The body does not match the schema", No;
    /// A list has too many or too few members, or is out of order.
    LimitExceeded = "limit_exceeded", 422, "A limit is exceeded", No;
    /// The reply to a fetch for many users has no room for this user's bundles. Their one-time prekeys were taken:
    /// a retry that names fewer users gets them.
    ReplyTooLarge = "reply_too_large", 422, "The reply would be too large", No;
    /// A key has the wrong length or a non-canonical encoding, or is a low-order point.
    InvalidKey = "invalid_key", 422, "A public key is not valid", No;
    InvalidSignature = "invalid_signature", 422, "A signature does not verify", No;
    /// A signed prekey is expired, or its times make no sense.
    InvalidValidity = "invalid_validity", 422, "The validity period of a key is invalid", No;
    /// The signed device list cannot be parsed, or is of another user.
    InvalidDeviceList = "invalid_device_list", 422, "The device list is not valid", No;
    IdempotencyKeyReused =
        "idempotency_key_reused", 422, "The idempotency key was used for another request", No;

    /// The node has a local fault and stops; another node can answer.
    Internal = "internal", 500, "Internal error", Unknown;
    Overloaded = "overloaded", 503, "The node is overloaded", Yes;
    /// No quorum answered in time; a write may have been applied.
    NoQuorum = "no_quorum", 503, "No quorum is available", Unknown;
    /// The node is shutting down and did not take the request; another node can answer.
    ShuttingDown = "shutting_down", 503, "The node is shutting down", Yes;
    KeysUnavailable = "keys_unavailable", 503, "The token keys are not available", Yes;
    NotReady = "not_ready", 503, "The node is not ready", Yes;
    /// The node could not answer in time; a write may have been applied.
    Timeout = "timeout", 504, "The node could not answer in time", Unknown;
}

impl Code {
    /// Whether the same request, with the same idempotency key or `seq`, may succeed later or at
    /// another node.
    pub const fn is_retryable(self) -> bool {
        !matches!(self.retry(), Retry::No)
    }

    /// Whether the request may have been carried out all the same.
    pub const fn is_outcome_unknown(self) -> bool {
        matches!(self.retry(), Retry::Unknown)
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// An error as the reply carries it.
///
/// In JSON it has the members `type`, `title`, `status`, `code` and `detail`, and those of
/// [`Extensions`] that are set.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(into = "Document", from = "Document")]
pub struct Problem {
    pub code: Code,
    /// What went wrong this time, for the person who sent the request; may quote it, so it is not
    /// for logs.
    pub detail: String,
    /// What went wrong this time, for a program to read.
    pub extensions: Box<Extensions>,
}

/// Extension members of a [`Problem`]; the code says which of them are set.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = Members))]
pub struct Extensions {
    /// The invalid part of the body, as a JSON pointer (RFC 6901).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pointer: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "later::if_known")]
    pub kind: Option<PreKeyKind>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device: Option<DeviceId>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub conflicts: Vec<OneTimePreKeyId>,
    /// An id after which enough ids of this kind are free to fill a pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub highest: Option<OneTimePreKeyId>,
    /// The current signed prekey.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signed_prekey: Option<SignedPreKeyId>,
    /// Number of the last write accepted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seq: Option<Seq>,
    /// The version of the stored access key; 0 if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access_key_version: Option<u64>,
    /// The device's current registration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub registration: Option<RegistrationId>,
    /// The position that would continue the chain of device lists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expected: Option<Seq>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch: Option<Epoch>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub count: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "later::if_known")]
    pub one_time_prekey_status: Option<OneTimePreKeyStatus>,
    /// Seconds after which the client can retry, as in `Retry-After`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_after_s: Option<u64>,
    /// Why the node is not ready.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reasons: Vec<String>,
}

impl Problem {
    pub fn new(code: Code, detail: impl Into<String>) -> Self {
        Self::with(code, detail, Extensions::default())
    }

    pub fn with(code: Code, detail: impl Into<String>, extensions: Extensions) -> Self {
        Self { code, detail: detail.into(), extensions: Box::new(extensions) }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.code, self.detail)
    }
}

impl std::error::Error for Problem {}

/// A problem in the JSON form of RFC 9457.
#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub(crate) struct Document {
    #[serde(rename = "type", default)]
    kind: String,
    #[serde(default)]
    title: String,
    #[serde(default)]
    status: u16,
    #[cfg_attr(feature = "openapi", schema(value_type = Code))]
    code: String,
    #[serde(default)]
    detail: String,
    #[serde(flatten)]
    extensions: Box<Extensions>,
}

impl From<Problem> for Document {
    fn from(problem: Problem) -> Self {
        Self {
            kind: format!("urn:oncekey:problem:{}", problem.code),
            title: problem.code.title().to_owned(),
            status: problem.code.status(),
            code: problem.code.as_str().to_owned(),
            detail: problem.detail,
            extensions: problem.extensions,
        }
    }
}

impl From<Document> for Problem {
    fn from(document: Document) -> Self {
        let known = Code::ALL.iter().copied().find(|code| code.as_str() == document.code);
        let code = known.unwrap_or(Code::Other(document.status));
        Self { code, detail: document.detail, extensions: document.extensions }
    }
}

#[cfg(feature = "openapi")]
mod schema {
    use utoipa::{
        PartialSchema, ToSchema,
        openapi::{ObjectBuilder, RefOr, Schema, Type},
    };

    use super::{Code, Document, Problem};

    impl PartialSchema for Code {
        fn schema() -> RefOr<Schema> {
            ObjectBuilder::new()
                .schema_type(Type::String)
                .enum_values(Some(Self::ALL.iter().map(|code| code.as_str())))
                .description(Some("What went wrong. Stable within version 1; there may be more."))
                .into()
        }
    }

    impl ToSchema for Code {}

    impl PartialSchema for Problem {
        fn schema() -> RefOr<Schema> {
            Document::schema()
        }
    }

    impl ToSchema for Problem {
        fn schemas(schemas: &mut Vec<(String, RefOr<Schema>)>) {
            Document::schemas(schemas);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::json;

    use super::*;

    #[test]
    fn a_code_is_unique_and_comes_back_from_its_text() {
        let texts: BTreeSet<_> = Code::ALL.iter().map(|code| code.as_str()).collect();
        assert_eq!(texts.len(), Code::ALL.len());
        for code in Code::ALL {
            let problem = Problem::new(*code, "");
            assert_eq!(serde_json::from_value::<Problem>(json!(problem)).unwrap(), problem);
            assert!((400..600).contains(&code.status()), "{code}");
        }
    }

    #[test]
    fn a_problem_of_a_later_version_is_judged_by_its_status() {
        let judged = [409, 429, 503].map(|status| {
            let later = json!({
                "code": "later", "status": status, "kind": "later", "one_time_prekey_status": "later", "later": 3,
            });
            let Problem { code, .. } = serde_json::from_value(later).unwrap();
            (code.status(), code.is_retryable(), code.is_outcome_unknown())
        });
        assert_eq!(judged, [(409, false, false), (429, true, false), (503, true, true)]);
    }
}
