//! The types of authorization. An operation declares an [`Access`] rule. Together with the user and
//! device that a request names, that gives an [`Action`]. If the request's credentials allow the
//! action, its handler gets a permission.
//!
//! Rights that depend on a user's other devices or device list are not decided here. Instead, the
//! permission and then the command carry the [`Credentials`] that the server has verified, and the
//! state machine decides what they allow.

use std::{sync::Arc, time::Duration};

use axum::{extract::FromRequestParts as _, http::request::Parts};
use oncekey_api::{Code, Problem, path};
use oncekey_state_machine::command::{Caller, Credentials, Signer, Token};
use oncekey_types::{AnyDeviceId, CallerId, UnixSeconds, UserId};

use super::registration::StoredRegistration;
use super::signature::{SignedRequest, check_body};
use super::tokens::claims::TokenIdentity;
use crate::{
    http::{
        extract::Params,
        reply::{Rejection, internal},
    },
    limits::rate_limit::Budget,
};

/// Who may use an operation. A *backend* is a server of the application, with an API key that has
/// the right for it. *Support* is a caller whose token has the scope `oncekey:support`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    /// Anyone who reaches the admin listener, because health probes and metrics collectors have no
    /// client certificates.
    OpenOnAdmin,
    /// Anyone, within the budget of unauthenticated requests: the transparency log is public.
    OpenRateLimited,
    /// Anyone who reaches the public listener, without a rate limit: the health check of load
    /// balancers.
    OpenUnlimited,
    Operator,
    /// A backend, or a user with a token. The request also needs an idempotency key.
    Fetch,
    /// A backend, or a user with a token.
    ReadUser,
    /// The user in the path.
    DeviceList,
    /// A backend, or the device in the path with its token or its signature.
    Keys,
    /// The device in the path, with its signature or, if it does not sign, its token.
    Device,
    /// Like `Device`, but the device is named in the query.
    Events,
    /// The device in the path, another device of the user, a backend, an operator, or a token with
    /// the erase scope.
    Remove,
    /// Support, a backend or an operator.
    Support,
    /// A backend, a token with the scope for erasing, or an operator.
    Erase,
    /// Any device, or a backend.
    Report,
}

/// What a client's request is about to do.
#[derive(Clone)]
pub(crate) enum Action {
    /// Fetch bundles, or look at a user.
    Read,
    PutDeviceList(UserId),
    /// Publish or count the keys of a device.
    Keys(UserId, AnyDeviceId),
    /// Act as a device, whether or not it signs.
    UseDevice(UserId, AnyDeviceId),
    Remove(UserId, AnyDeviceId),
    Diagnose(UserId),
    Erase(UserId),
    Report,
}

impl Action {
    /// The device that the path or the query names.
    pub(crate) fn device(&self) -> Option<AnyDeviceId> {
        match self {
            Self::Keys(_, device) | Self::UseDevice(_, device) | Self::Remove(_, device) => {
                Some(*device)
            }
            _ => None,
        }
    }

    /// Reads from the path or the query what a request is about. Returns `None` if the operation
    /// needs no client credentials.
    pub(crate) async fn of(access: Access, head: &mut Parts) -> Result<Option<Self>, Rejection> {
        match access {
            Access::OpenOnAdmin
            | Access::OpenRateLimited
            | Access::OpenUnlimited
            | Access::Operator => {
                return Ok(None);
            }
            Access::Fetch | Access::ReadUser => return Ok(Some(Self::Read)),
            Access::Report => return Ok(Some(Self::Report)),
            // The device is named in the query, which the request's signature covers.
            Access::Events => {
                let named = head.uri.query().and_then(path::device_of_events);
                let (user, device) = named.ok_or_else(|| {
                    let detail = "expected the parameters user and device, and no others";
                    Problem::new(Code::MalformedQuery, detail)
                })?;
                return Ok(Some(Self::UseDevice(user, device)));
            }
            Access::DeviceList
            | Access::Keys
            | Access::Device
            | Access::Support
            | Access::Remove
            | Access::Erase => {}
        }

        let params = Params::from_request_parts(head, &()).await?;
        let user = params.get("user")?;
        match access {
            Access::DeviceList => return Ok(Some(Self::PutDeviceList(user))),
            Access::Support => return Ok(Some(Self::Diagnose(user))),
            Access::Erase => return Ok(Some(Self::Erase(user))),
            _ => {}
        }

        let device = params.get("device")?;
        Ok(Some(match access {
            Access::Keys => Self::Keys(user, device),
            Access::Remove => Self::Remove(user, device),
            _ => Self::UseDevice(user, device),
        }))
    }
}

/// What `routes::admission` needs to know about an authenticated caller, in order to apply rate
/// limits and check the body.
#[derive(Default)]
pub(crate) struct Authenticated {
    /// The caller's rate limit; none without authentication, and for a backend's own requests.
    pub(crate) budget: Option<Arc<Budget>>,
    /// The digest of the body that the caller has signed.
    pub(super) digest: Option<String>,
    /// How long the caller's token is still valid. It limits the debt that a large reply can leave
    /// in the caller's budget, so it is set only for fetches and reads of users.
    pub(crate) token_left: Option<Duration>,
    /// A backend serves all its users from a few addresses, so it has no limits per address.
    pub(crate) is_backend: bool,
}

impl Authenticated {
    pub(super) fn charged_to(budget: Arc<Budget>) -> Self {
        Self { budget: Some(budget), ..Self::default() }
    }

    pub(crate) fn is_signed(&self) -> bool {
        self.digest.is_some()
    }

    /// Fails if the caller has signed a different body. The signature itself covers only the header
    /// with the digest.
    pub(crate) fn check_body(&self, body: &[u8]) -> Result<(), Problem> {
        self.digest.as_deref().map_or(Ok(()), |digest| check_body(digest, body))
    }
}

/// Names the operator, backend or support tool that sends a request, for the audit log. Ordinary
/// requests of users and backends have none.
#[derive(Clone)]
pub(crate) struct Actor(pub(crate) String);

impl Actor {
    /// A caller on a loopback address that needs no credentials.
    pub(crate) fn local() -> Self {
        Self("a program on this machine".to_owned())
    }

    /// The bearer of a token with the erase scope, who acts on the account of `user`.
    pub(super) fn of_token(identity: &TokenIdentity, user: &UserId) -> Self {
        Self(match &identity.user {
            // The log must not keep the name of a user who is erased.
            Some(subject) if subject == user => "the user's own token".to_owned(),
            Some(subject) => format!("the token of {subject}"),
            None => "a token without a subject".to_owned(),
        })
    }
}

/// The device that the token of a fetch names.
#[derive(Clone)]
pub(crate) struct TokenDevice(pub(crate) AnyDeviceId);

/// Allows a request to fetch bundles and read users as `user`.
pub(super) fn caller_of(user: &UserId) -> Result<Caller, Problem> {
    // This cannot fail, because a caller's id may be as long as a user's.
    CallerId::new(user.as_str()).map(Caller::Identified).map_err(|_| internal())
}

/// Allows a request to publish and count the keys of one device. A publish must also pass
/// [`Authenticator::publisher`](super::Authenticator::publisher).
#[derive(Clone)]
pub(crate) struct KeysPermission {
    pub(crate) user: UserId,
    pub(crate) device: AnyDeviceId,
    /// Whether the device has signed the request, or the node requires no authentication.
    pub(crate) is_by_device: bool,
    /// What the headers of a signed publish prove.
    pub(super) signed: Option<PublishProof>,
}

impl KeysPermission {
    /// The permission of a caller who has a token or a backend key, and no signature.
    pub(super) fn unsigned(user: UserId, device: AnyDeviceId) -> Self {
        Self { user, device, is_by_device: false, signed: None }
    }
}

/// What the headers of a signed publish prove, before its body is read.
#[derive(Clone)]
pub(super) enum PublishProof {
    /// The request has no token, and the device has signed it with its current key.
    Registered(Signer),
    /// The request has the user's token. Its signature is not verified yet, because the body
    /// determines which key must have made it.
    Token(Token, SignedRequest),
}

/// Allows a request to write the device list of a user.
#[derive(Clone)]
pub(crate) struct AccountPermission {
    pub(crate) user: UserId,
    pub(crate) by: Credentials,
}

/// Allows a request to act as one device.
#[derive(Clone)]
pub(crate) struct DevicePermission {
    pub(crate) user: UserId,
    pub(crate) device: AnyDeviceId,
    /// The registration against which the request was authenticated, or `None` on a node without
    /// authentication. It may come from a stale replica, so a handler that only reads must have it
    /// [confirmed](super::Authenticator::confirm_device).
    pub(crate) registered: Option<StoredRegistration>,
    /// When the request's token expires, if it has a valid one.
    pub(crate) token_expires: Option<UnixSeconds>,
}

impl DevicePermission {
    /// What the request has proven, for the state machine.
    pub(crate) fn credentials(&self) -> Credentials {
        let Some(registered) = &self.registered else { return Credentials::OPERATOR };
        match registered.signer(self.device) {
            Some(signer) => Credentials { signer: Some(signer), token: Token::Missing },
            None => Credentials { signer: None, token: Token::Device(self.device) },
        }
    }
}

/// Allows a request to ask for the removal of a device. The state machine decides whether `by` is
/// enough.
#[derive(Clone)]
pub(crate) struct RemovePermission {
    pub(crate) user: UserId,
    pub(crate) device: AnyDeviceId,
    pub(crate) by: Credentials,
}

/// Allows a request to read the diagnosis of this user.
#[derive(Clone)]
pub(crate) struct DiagnosePermission(pub(crate) UserId);

/// Allows a request to ask for the erasure of a user. The state machine decides whether `token` is
/// enough.
#[derive(Clone)]
pub(crate) struct ErasePermission {
    pub(crate) user: UserId,
    pub(crate) token: Token,
}

/// Allows a request to report failed handshakes.
#[derive(Clone)]
pub(crate) enum ReportPermission {
    /// A user or a device, by the name of its rate limit.
    Client(String),
    /// A backend passes on the reports of all its apps, so it has no limit.
    Backend,
}
