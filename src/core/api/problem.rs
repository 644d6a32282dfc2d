//! Problem documents (RFC 9457).
//!
//! Codes and their meaning are stable within version 1. A request that gets a problem has changed
//! nothing, unless the description of its code says otherwise.
//!
//! A request line or headers that cannot be parsed or are too large are answered with a status and
//! no body.

use std::fmt;

use oncekey_types::{AnyDeviceId, DeviceId, Epoch, InstallationId, PreKeyKind, Seq, TimestampMs};
use serde::{Deserialize, Serialize};

use crate::{later, prekey_status::OneTimePreKeyStatus};

/// Whether a client should retry after a problem.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Retry {
    /// The same request will fail again.
    No,
    /// Nothing was changed. The same request may succeed later, or at another node now.
    Yes,
    /// Like `Yes`, but the request may have been carried out. An unchanged retry finds out.
    Unknown,
}

/// Defines [`Code`] from rows of the form `Variant = name in JSON, HTTP status, title, retry;`.
macro_rules! codes {
    ($($(#[doc = $doc:literal])+ $name:ident = $text:literal, $status:literal, $title:literal, $retry:ident;)*) => {
        /// What went wrong. Codes are stable and must never be reused.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        #[non_exhaustive]
        pub enum Code {
            $($(#[doc = $doc])+ $name,)*
            /// A code that this version does not know. Its HTTP status decides whether a retry can
            /// help.
            Other(u16),
        }

        impl Code {
            /// Every code that this version knows.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// Every code with its doc comment.
            #[cfg(test)]
            const DOCUMENTED: &[(Self, &str)] = &[$((Self::$name, concat!($($doc),+))),*];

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

// The doc comment of each code is its row in the reference of error codes. It says when the error
// occurs and what to do.
codes! {
    /// The body is incomplete or is not valid JSON. Fix the syntax error that `detail` describes.
    MalformedJson = "malformed_json", 400, "The body is not JSON", No;
    /// A segment of the path is not percent-encoded UTF-8, or is not a valid id. Percent-encode the
    /// user id, and check the range of numeric ids.
    MalformedPath = "malformed_path", 400, "A part of the path is malformed", No;
    /// The query string has an unknown or malformed parameter. Send only the parameters that the
    /// operation defines.
    MalformedQuery = "malformed_query", 400, "The query string is malformed", No;
    /// A header has an invalid value, or is not allowed in this request. Correct or remove the
    /// header that `detail` names.
    MalformedHeader = "malformed_header", 400, "A header is malformed", No;
    /// The operation requires the header `Idempotency-Key`, and the request has none. Send a random
    /// key, and reuse it for every retry of this request. An erasure may have `erasure_time` instead.
    IdempotencyKeyMissing = "idempotency_key_missing", 400, "The idempotency key is missing", No;
    /// A fetch that names no sender has an idempotency key that is too short to be random. Use at
    /// least 22 characters, such as 16 random bytes in base64url.
    IdempotencyKeyTooShort = "idempotency_key_too_short", 400, "The idempotency key is too short", No;
    /// The `time` of a write is more than a minute ahead of the servers' clocks, or more than seven
    /// days behind. Send Unix milliseconds, and check your clock against the `time` in the error.
    ClockSkew = "clock_skew", 400, "The write's time is far from the servers' clocks", No;

    /// The request needs a bearer token and has none. Send one in the header `Authorization`.
    TokenMissing = "token_missing", 401, "A token is required", No;
    /// The token is malformed, its signature does not verify, or it has the wrong issuer, audience
    /// or claims. Get a new token from the cluster's issuer; `detail` says which check failed.
    TokenInvalid = "token_invalid", 401, "The token is not valid", No;
    /// The token has expired or is not valid yet. Get a new token; if that fails too, check the
    /// clocks of the issuer and the nodes.
    TokenExpired = "token_expired", 401, "The token is expired or not yet valid", No;
    /// The request must be signed by a device, and is either unsigned or signed by a device that
    /// may not make it. Sign it with the device's authentication key, as the header
    /// `Accept-Signature` describes; `detail` says if a particular device must sign. No backend and
    /// no token can write for a user whose devices sign.
    RequestSignatureMissing = "request_signature_missing", 401, "The device must sign this request", No;
    /// The request's signature is malformed, covers the wrong components, or was not made with the
    /// device's current authentication key. Compare it with the header `Accept-Signature`, and
    /// check that no proxy changes the request.
    RequestSignatureInvalid =
        "request_signature_invalid", 401, "The request's signature is not valid", No;
    /// The request's signature has expired, was created in the future, or is valid for more than 60
    /// seconds. Check the device's clock, and sign the request again.
    RequestSignatureExpired =
        "request_signature_expired", 401, "The request's signature is expired or not yet valid", No;

    /// The token was issued to a different user than the one in the path. Send a token of that
    /// user.
    UserMismatch = "user_mismatch", 403, "The token belongs to another user", No;
    /// The token lacks a scope or a claim that the operation requires, or the backend key lacks a
    /// right. Get one that has what `detail` names.
    ScopeMissing = "scope_missing", 403, "The token lacks a required scope", No;
    /// The admin listener got no valid client certificate of an operator; `detail` says what is
    /// wrong with it. Create one with `oncekey certs operator`.
    CertificateRequired = "certificate_required", 403, "An operator's certificate is required", No;
    /// The device that sent the request may not remove the other device. Take that device off the
    /// device list first, and send the request from a listed device. If the user has no device
    /// list, send it from the oldest device, with a token. An operator can remove any device.
    RemovalNotAllowed = "removal_not_allowed", 403, "The device may not remove that device", No;
    /// The operation is for devices that sign their requests, and this user's devices do not.
    /// Publish without a signature, or remove all devices and register with a token that has the
    /// scope `oncekey:reset-account-key`.
    AccountUsesTokens = "account_uses_tokens", 403, "The user's devices use tokens", No;
    /// The access key is wrong or was rotated, or the user has none or does not exist; the reply
    /// does not reveal which. Ask the user for the current key. Send a token instead only if the
    /// sender agrees to be identified.
    AccessKeyInvalid = "access_key_invalid", 403, "The access key is not valid", No;
    /// A device that is not on its user's device list tried to set the access key. Add the device
    /// to the list first.
    DeviceNotListed = "device_not_listed", 403, "The device is not on the device list", No;
    /// The admin listener got a request from a web page of another origin, or with a `Host` that is
    /// not a loopback name. Call it directly, under a loopback name.
    CrossSiteRequest = "cross_site_request", 403, "Cross-site request refused", No;

    /// This listener has no such path, or the transparency log, checkpoint or tile does not exist.
    /// Check the path, and whether the operation belongs to the public or the admin listener.
    NotFound = "not_found", 404, "Resource not found", No;
    /// The user has no registered device, or all requested devices have expired. Check the user id;
    /// otherwise the user cannot be reached until a device registers or uploads a prekey.
    UnknownUser = "unknown_user", 404, "The user has no registered device", No;
    /// The user has no registered device with this id. A sender should read the user's devices
    /// again. A publish registers the device if it has `identity_key` and a signed prekey, a
    /// KeyPackage or any opaque prekey. If that installation was removed or replaced, the error has
    /// `last_write`, and only a registration with `replace_identity_key` brings it back.
    UnknownDevice = "unknown_device", 404, "The device is not registered", No;
    /// An operator's request names a node that the cluster does not know. Look up the id with
    /// `oncekey cluster status`.
    UnknownNode = "unknown_node", 404, "The cluster has no such node", No;
    /// The path exists, but not with this HTTP method. Use a method that the OpenAPI document lists
    /// for it.
    MethodNotAllowed = "method_not_allowed", 405, "The method is not allowed here", No;
    /// The node did not receive the whole body in time. Nothing was changed; send the request
    /// again.
    RequestTimeout = "request_timeout", 408, "The body did not arrive in time", Yes;

    /// The write would undo one with a later or the same time, and has changed nothing. If this was
    /// its first attempt, send it again with the `time` in the error. Drop a retry, and a write
    /// that was delayed.
    StaleWrite = "stale_write", 409, "A later write has superseded this one", No;
    /// The device is registered with another identity key. If the app was installed again, publish
    /// with `replace_identity_key`, which deletes the old prekeys and changes the safety number.
    IdentityKeyChanged = "identity_key_changed", 409, "The device has another identity key", No;
    /// The one-time prekey at `pointer` has the id of the device's last-resort prekey of that kind.
    /// Give it another id.
    PreKeyIdUsed = "prekey_id_used", 409, "Another prekey has this id", No;
    /// The upload would take the pool above its `limit`; it has `count` keys now. Upload fewer
    /// keys, or set `replace`.
    PoolFull = "pool_full", 409, "The pool is full", No;
    /// A new device cannot register because the user already has `limit` devices. Remove one first.
    TooManyDevices = "too_many_devices", 409, "The user has too many devices", No;
    /// The device list's `seq` is below `expected`, usually because another device has published a
    /// list first. Read the current list, apply the change to it, and sign it again.
    DeviceListOutOfOrder = "device_list_out_of_order", 409, "The device list has the wrong seq", No;
    /// The device list's previous hash is not the hash of the stored list. Read the current list,
    /// apply the change to it, and sign it again.
    DeviceListBrokenChain =
        "device_list_broken_chain", 409, "The device list has the wrong previous hash", No;
    /// The device list is not signed by the user's current account key. Publish the list from a
    /// device that has that key, or reset the account key.
    AccountKeyMismatch =
        "account_key_mismatch", 409, "The device list is signed by a different account key", No;
    /// The identity key or the account key belongs to an erased user who had this user id, or an
    /// import names an erased user. Register with newly generated keys; an erased user cannot be
    /// imported.
    UserErased = "user_erased", 409, "The keys belong to a user who was erased", No;
    /// The fetch set `require_opk`, and no device can give a one-time prekey of each required kind;
    /// `one_time_prekey_status` says why. No key was taken. Fetch again later, or without
    /// `require_opk`.
    OneTimePreKeyRequired = "one_time_prekey_required", 409, "No one-time prekey is available", No;
    /// The write's keys were made for a different epoch, usually because the cluster was restored
    /// from a backup. Generate new prekeys, and upload them with the `epoch` in the error. Never
    /// upload the old ones again.
    EpochChanged = "epoch_changed", 409, "The cluster is in another epoch", No;
    /// A restore was sent to a cluster that is already in use or has a different backup, or one of
    /// its steps came before the first. Restore into a newly initialized cluster, starting with the
    /// first step.
    ClusterNotNew = "cluster_not_new", 409, "The cluster is already in use", No;
    /// The import would replace a registered device, bring back a removed one, or add a device to a
    /// user whose devices sign their requests. Leave this device out of the import; it can register
    /// itself.
    ImportConflict = "import_conflict", 409, "The device cannot be imported", No;
    /// The cluster's current members, state or version do not allow the operator's request. Follow
    /// the advice in `detail`, and check `oncekey cluster status`.
    MembershipConflict =
        "membership_conflict", 409, "The cluster membership does not allow this change", No;

    /// The body, or the write that it describes, is over the size limit. Split it into smaller
    /// requests, for example with fewer prekeys each.
    BodyTooLarge = "body_too_large", 413, "The body is too large", No;
    /// The body is not declared as JSON. Send the header `Content-Type: application/json`.
    UnsupportedMediaType = "unsupported_media_type", 415, "The body must be application/json", No;

    /// The device has already sent a report in the last minute, so this one was ignored. Add its
    /// counts to the next report.
    TooManyReports = "too_many_reports", 429, "The device sends reports too often", No;

    /// The caller is over a rate limit or has too many concurrent requests, or the user has changed
    /// the device list too often. Wait for the time in `Retry-After`, then retry.
    TooManyRequests = "too_many_requests", 429, "Rate limit exceeded", Yes;

    /// The body is valid JSON, but a field is missing, unknown or of the wrong type. Correct the
    /// field that `pointer` or `detail` names.
    InvalidBody = "invalid_body", 422, "The body does not match the schema", No;
    /// A number, a key or a list is outside its limits. Correct the value that `detail` names;
    /// `limit` has the maximum, if there is one.
    LimitExceeded = "limit_exceeded", 422, "A limit is exceeded", No;
    /// The reply to a fetch for many users has no room for this user's bundles. Their one-time
    /// prekeys were taken: retry with the same idempotency key and fewer users to get them.
    ReplyTooLarge = "reply_too_large", 422, "The reply would be too large", No;
    /// A public key is malformed, is a low-order point, or was a one-time prekey and would become a
    /// reusable one; or a publish changes both the identity key and the authentication key. Correct
    /// or regenerate the key at `pointer`. To change both keys, remove the device and register it
    /// again.
    InvalidKey = "invalid_key", 422, "A public key is not valid", No;
    /// A signature in the body, such as that of a prekey or a device list, does not verify. Check
    /// which key made the signature at `pointer`, and which bytes it covers.
    InvalidSignature = "invalid_signature", 422, "A signature does not verify", No;
    /// A signed prekey or a KeyPackage has expired or has an invalid validity period. Check the
    /// device's clock, and generate a new one.
    InvalidValidity = "invalid_validity", 422, "The validity period of a key is invalid", No;
    /// The signed device list cannot be parsed, or belongs to a different user. Check its canonical
    /// encoding and its user id.
    InvalidDeviceList = "invalid_device_list", 422, "The device list is not valid", No;
    /// The caller has already used this idempotency key for a request with different content. Use a
    /// new key for each request, and repeat a key only in a retry. If the key has erased an earlier
    /// owner of the name, the error has `next_installation`, and the present owner stays.
    IdempotencyKeyReused =
        "idempotency_key_reused", 422, "The idempotency key was used for another request", No;

    /// The node has a local fault, and a write may have been applied. Send the same request to
    /// another node.
    Internal = "internal", 500, "Internal error", Unknown;
    /// The node has too many requests or event streams, and did not accept this one. Retry at
    /// another node, or later with backoff.
    Overloaded = "overloaded", 503, "The node is overloaded", Yes;
    /// No quorum of replicas answered in time, and a write may have been applied. Send the same
    /// request to another node. A fetch or a read can accept a stale reply, with `?allow=stale`.
    NoQuorum = "no_quorum", 503, "No quorum is available", Unknown;
    /// The node is shutting down and did not accept the request. Retry at another node.
    ShuttingDown = "shutting_down", 503, "The node is shutting down", Yes;
    /// The node cannot load the issuer's key set (JWKS), so it cannot verify the token. Retry at
    /// another node or later; if the error persists, the operator must check the issuer.
    TokenKeysUnavailable = "token_keys_unavailable", 503, "The keys for verifying tokens are not available", Yes;
    /// The node cannot serve the request yet, for example because it is starting, has not joined a
    /// cluster, has no time that a majority of clocks confirms, or a restore is running. Retry at another node or later.
    NotReady = "not_ready", 503, "The node is not ready", Yes;
    /// The node could not answer in time, and a write may have been applied. Send the same request
    /// again.
    Timeout = "timeout", 504, "The node could not answer in time", Unknown;
    /// A disk of the cluster is nearly full, so registrations and new one-time prekeys are refused.
    /// All other requests still work. Retry after the time in `Retry-After`; another node would
    /// refuse, too.
    InsufficientStorage = "insufficient_storage", 507, "The cluster has no space for new keys", Yes;
}

impl Code {
    /// Whether the same request may succeed later or at another node.
    pub const fn is_retryable(self) -> bool {
        !matches!(self.retry(), Retry::No)
    }

    /// Whether the request may have been carried out despite the error.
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
    /// A human-readable explanation of this occurrence. It may quote the request, so do not log it.
    pub detail: String,
    /// Machine-readable details of this occurrence.
    pub extensions: Box<Extensions>,
}

/// Extension members of a [`Problem`]; the code says which of them are set.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = ProblemExtensions))]
pub struct Extensions {
    /// The invalid part of the body, as a JSON pointer (RFC 6901).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pointer: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "later::if_known")]
    pub kind: Option<PreKeyKind>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device: Option<DeviceId>,
    /// The name of the device, if it has one. `device` is then only a placeholder.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device_name: Option<String>,
    /// All devices of a fetch that are not registered, if there are several. `device` is the first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<AnyDeviceId>,
    /// A time that the servers would have accepted in the write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time: Option<TimestampMs>,
    /// The `time` of the last write of a device that was removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_write: Option<TimestampMs>,
    /// What an erasure has returned in `Oncekey-Next-Installation`, if its retry is refused because
    /// the name has a new owner.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_installation: Option<InstallationId>,
    /// The sequence number that the user's next device list should have.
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

    const INTRODUCTION: &str = "\
<!-- Generated from src/core/api/problem.rs, which says how to regenerate it. -->

# Error codes

An error response is a problem document (RFC 9457): a JSON object with `type`, `title`, `status`, `code` and `detail`.
Programs should decide by `code`, which is stable within version 1, and by `status` if they do not know the code. `detail`
is for people; it may quote the request, so do not log it. The [OpenAPI document](openapi.json) lists the codes of each
operation, and the further fields that some codes have.

The column *retry* says whether the same request may succeed later or at another node. A request that fails has changed
nothing, except with `reply_too_large` or where the *outcome is unknown*. In that case, it is safe to send the same
request again, which finds out.

| code | status | retry | cause, and what to do |
|---|---|---|---|
";

    /// Regenerate the page with `UPDATE_EXPECT=1 cargo test -p oncekey-api --lib is_current`.
    #[test]
    fn the_page_of_error_codes_is_current() {
        let mut codes = Code::DOCUMENTED.to_vec();
        codes.sort_by_key(|(code, _)| code.status());
        let mut page = INTRODUCTION.to_owned();
        for (code, comment) in codes {
            let retry = match code.retry() {
                Retry::No => "no",
                Retry::Yes => "yes",
                Retry::Unknown => "yes; the outcome is unknown",
            };
            assert!(!comment.contains(['|', '<']), "the comment of {code} would break the table");
            page += &format!("| `{code}` | {} | {retry} |{comment} |\n", code.status());
        }
        expect_test::expect_file!["../../../docs/reference/errors.md"].assert_eq(&page);
    }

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
