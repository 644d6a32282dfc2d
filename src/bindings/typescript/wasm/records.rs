//! The types of the facade in the form that `../types.ts` and `../error.ts` declare. A new field or variant does not
//! compile until it is listed here; declare it there, too.

use std::sync::Arc;

use js_sys::{Function, Promise};
use oncekey_facade::{
    Backoff, Cancellation, ContactInfo, Content, Decision, DeviceInfo, Envelope, Item, Lifetimes,
    Message, NetworkError, NewDevices, OncekeyError, Options, PoolPlan, Preset, Reason, Received,
    SafetyNumber, SafetyNumbers, SessionInfo, StoreSecret, TokenSource, Tokens, TrustEvent,
    TrustEventKind, UnconfirmedDelivery, UnsentRecipient, Verification,
};
use send_wrapper::SendWrapper;
use wasm_bindgen::prelude::*;

use crate::convert::{FromJs, ToJs, convert, field, object};

/// A record is an object.
macro_rules! records {
    ($($type:ident { $($field:ident),* })*) => {$(
        convert!(
            $type,
            |it| object(&[$((stringify!($field), it.$field.to_js())),*]),
            |value| Some(Self { $($field: field(&value, stringify!($field))?),* })
        );
    )*};
}

/// A variant is an object with its name as `type`. Methods cannot leave the worker, so their results become fields.
macro_rules! unions {
    ($($type:ident [$($name:ident: $method:ident()),*] {
        $($variant:ident $({ $($field:ident),* })?),*
    })*) => {$(
        convert!(
            $type,
            |it| {
                let own = match it {$(
                    Self::$variant $({ $($field),* })? => vec![
                        ("type", JsValue::from(stringify!($variant))),
                        $($((stringify!($field), $field.to_js())),*)?
                    ],
                )*};
                object(&[own, vec![$((stringify!($name), it.$method().to_js())),*]].concat())
            },
            |value| match field::<String>(&value, "type")?.as_str() {
                $(stringify!($variant) => {
                    Some(Self::$variant $({ $($field: field(&value, stringify!($field))?),* })?)
                })*
                _ => None,
            }
        );
    )*};
}

/// A variant of an enum without fields or methods is a string.
macro_rules! choices {
    ($($type:ident { $($variant:ident),* })*) => {$(
        convert!(
            $type,
            |it| match it { $(Self::$variant => stringify!($variant)),* },
            |value| [$(Self::$variant),*].into_iter().find(|it| it.to_js() == value)
        );
    )*};
}

records! {
    Envelope { to, bytes, message_id, ticket }
    Item { content, line, ticket }
    Message { id, unique_id, sender, device, to, sent_at, body, verification }
    UnsentRecipient { user, device, reason }
    TrustEvent { user, kind, needs_decision, line, ticket }
    SafetyNumber { digits, code }
    SafetyNumbers { current, offered }
    ContactInfo { user, verification, is_blocked }
    DeviceInfo { device, identity_key, added_at, last_active, unusable }
    SessionInfo { id, peer, started_at, is_current, is_acknowledged }
    UnconfirmedDelivery { user, device, is_sent, reason }
    Lifetimes { rotate_after, valid_for, retain_for }
    Backoff { first, cap }
}

unions! {
    Received [] { Decrypted, Duplicate, Held { reason }, ResendRequested, Refused { reason } }
    PoolPlan [] { Demand { arrivals_per_day, offline, upload_every }, Fixed { watermark, target } }
    Content [] {
        Message { message }, TrustEvent { event }, Unreadable { sender, reason }, Undelivered { id, to },
        Delivered { id, user }, SilentDevice { device }
    }
    TrustEventKind [] {
        DevicesChanged { added, removed }, AccountChanged { safety_number }, AccountKeyReset { device, at },
        Contradiction, Unconfirmed, SessionReplaced { device }, AccessKeyRefused, AccountReplaced,
        DecisionsRevoked { was_verified, was_blocked }, Unreachable
    }
    Reason [is_final: is_final(), description: describe()] {
        Unavailable, Unconfirmed, Undecided, NoKeys, AccessKeyRefused, AwaitingOwnDevice, UnknownUser, NotListed,
        Rejected, AccountRejected, Blocked, UnknownSender, NoReceipt, Undecryptable, Damaged, NewerVersion,
        DeviceMismatch, InstallationMismatch, TooLate, Expired, Cancelled, LoggedOut, NotRegistered, NoDevices,
        ExpiryUnconfirmed
    }
    OncekeyError [is_retryable: is_retryable()] {
        InvalidArgument { detail }, Closed { detail }, Locked { detail }, InUse { detail }, DeviceMismatch { detail },
        Store { detail }, Damaged { detail }, MessageIdReused { detail }, NotPaired { detail }, RestoredCopy { detail },
        DeviceIdTaken { detail }, NoAccountKey { detail }, NoSuchDevice { detail }, Token { detail },
        AccountMismatch { detail }, EventClosed { detail }, KeysUnavailable { detail, reason }, Unavailable { detail, network_error },
        SafetyNumberMismatch { detail }, Refused { detail },
        Forked { detail }, LoggedOut { detail }, UnknownMessage { detail }, ClockSkew { detail }
    }
}

choices! {
    Decision { Accept, Reject }
    Verification { Unverified, Confirmed, Logged, Verified }
    Preset { AvailabilityFirst, SecurityFirst }
    NewDevices { Trusted, AskUser }
    Cancellation { NeverSent, MayArrive }
    NetworkError {
        UnknownAuthority, WrongHostName, CertificateExpired, Tls, ConnectionRefused, NameNotResolved, CaptivePortal, Proxy, Other
    }
}

impl FromJs for StoreSecret {
    fn from_js(value: JsValue) -> Option<Self> {
        match (field(&value, "passphrase")?, field(&value, "key")?) {
            (Some(passphrase), None) => Some(Self::Passphrase(passphrase)),
            (None, Some(key)) => Some(Self::Key(key)),
            _ => None,
        }
    }
}

impl FromJs for Options {
    fn from_js(value: JsValue) -> Option<Self> {
        Some(Self {
            nodes: field(&value, "nodes")?,
            tokens: field(&value, "tokens")?,
            ca_certificate: field(&value, "ca_certificate")?,
            preset: field(&value, "preset")?,
            tlog_policy: field(&value, "tlog_policy")?,
            operator_key: field(&value, "operator_key")?,
            reports: field::<Option<_>>(&value, "reports")?.unwrap_or(true),
            lifetimes: field(&value, "lifetimes")?,
            pool: field(&value, "pool")?,
            one_time_kem_prekeys: field(&value, "one_time_kem_prekeys")?,
            new_devices: field(&value, "new_devices")?,
            require_opk: field(&value, "require_opk")?,
            require_post_quantum: field(&value, "require_post_quantum")?,
            require_confirmation: field(&value, "require_confirmation")?,
            max_list_age: field(&value, "max_list_age")?,
            attempt_timeout: field(&value, "attempt_timeout")?,
            deadline: field(&value, "deadline")?,
            backoff: field(&value, "backoff")?,
            nearest_first: field(&value, "nearest_first")?,
            ask_others: field(&value, "ask_others")?,
        })
    }
}

impl FromJs for Tokens {
    fn from_js(value: JsValue) -> Option<Self> {
        Some(Self(Arc::new(TokenFunction(SendWrapper::new(value.dyn_into().ok()?)))))
    }
}

/// An async function that returns a token, or throws a text that says why it has none.
struct TokenFunction(SendWrapper<Function>);

#[async_trait::async_trait]
impl TokenSource for TokenFunction {
    async fn token(&self) -> Result<String, OncekeyError> {
        let call = async { self.0.call0(&JsValue::UNDEFINED)?.unchecked_into::<Promise>().await };
        let text = |value: JsValue| value.as_string().unwrap_or_default();
        let token = SendWrapper::new(call).await;
        token.map(text).map_err(|why| OncekeyError::Token { detail: text(why) })
    }
}
