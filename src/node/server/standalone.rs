//! What a node does with a request, without a cluster behind it: TLS, tokens, signatures, the
//! checks of keys, and JSON.
//!
//! The benchmark puts this in front of other stores, so that they do the same work as a node, with
//! the same code. It has no rate limits, and does not decide what a caller may do.

use std::time::Duration;

use axum::{
    http::{header::AUTHORIZATION, request::Parts},
    response::{IntoResponse as _, Response},
};
use oncekey_api::{Code, Problem, bundle, keys};
use oncekey_raft::environment::{Blocking, Clock};
use oncekey_state_machine::command::{Credentials, PublishKeys, PublishMode};
use oncekey_types::{DeviceId, UserId, key::IdentityKey, limits};
use oncekey_x3dh::keys::AuthenticationPublic;

use crate::{
    auth::{
        KeysError,
        signature::{Expected, SignedRequest, check_body, wrong_key},
        tokens::TokenVerifier,
    },
    config::auth,
    http::{
        extract::{parse_json, single_header},
        reply::{Rejection, internal, json_response, unknown_device},
    },
    keys::{
        check,
        publish::{self, Author},
    },
    limits::rate_limit::{Budgets, RateLimit},
};

/// Verifies tokens, and caches the verified ones.
pub struct Tokens(TokenVerifier);

impl Tokens {
    /// Loads the issuer's keys, and keeps them up to date.
    ///
    /// # Errors
    ///
    /// Fails if the file with the keys, or with the issuer's CA certificates, cannot be used.
    pub async fn start(settings: &auth::Tokens) -> Result<Self, KeysError> {
        let unlimited = RateLimit::every("caller", "the caller has", Duration::ZERO, 1);
        let budgets = Budgets::new(unlimited, limits::CALLERS_REMEMBERED_MAX);
        TokenVerifier::start(settings, Clock::system(), Blocking::Threads, budgets.into())
            .await
            .map(Self)
    }

    /// Verifies the request's bearer token, and returns its user.
    ///
    /// # Errors
    ///
    /// Fails if the token is missing, invalid or expired, if it names no user, or if the issuer's
    /// keys are unavailable.
    pub async fn user(&self, head: &Parts) -> Result<UserId, Problem> {
        let missing = || Problem::new(Code::TokenMissing, "the request has no token of a user");
        let value = single_header(head, AUTHORIZATION.as_str())?;
        let token = value.and_then(|value| value.strip_prefix("Bearer ")).ok_or_else(missing)?;
        let bearer = self.0.verify(token).await?;
        bearer.identity.user.clone().ok_or_else(missing)
    }
}

/// A registered device, with the keys that verify its uploads.
pub struct RegisteredDevice {
    user: UserId,
    device: DeviceId,
    identity_key: IdentityKey,
    authentication_key: AuthenticationPublic,
}

impl RegisteredDevice {
    /// Checks the signature and the keys of a device's first publish, and returns the device with
    /// the command.
    ///
    /// # Errors
    ///
    /// Fails if the body is malformed, if the authentication key in it has not signed the request,
    /// or if one of its keys or signatures is invalid.
    pub fn register(
        user: &UserId,
        device: DeviceId,
        head: &Parts,
        body: &[u8],
    ) -> Result<(Self, PublishKeys), Problem> {
        let parsed: keys::PublishKeys = parse_json(body)?;
        let authentication_key = parsed.authentication_key.clone().unwrap_or_default();
        let registered = Self {
            user: user.clone(),
            device,
            identity_key: parsed
                .identity_key
                .clone()
                .ok_or_else(|| unknown_device(device.into()))?,
            authentication_key: check::authentication_key(&authentication_key)?,
        };

        registered.authenticate(head, body)?;
        let command = registered.check(parsed)?;
        Ok((registered, command))
    }

    /// Checks the signature and the keys of a later publish, and returns the command.
    ///
    /// # Errors
    ///
    /// Fails if this device has not signed the request, if the body is malformed or has too many
    /// keys, or if one of its keys or signatures is invalid.
    pub fn publish(&self, head: &Parts, body: &[u8]) -> Result<PublishKeys, Problem> {
        self.authenticate(head, body)?;
        self.check(parse_json(body)?)
    }

    fn check(&self, body: keys::PublishKeys) -> Result<PublishKeys, Problem> {
        let signed_by = Some(Credentials::OPERATOR);
        let author = Author { user: self.user.clone(), device: self.device.into(), signed_by };
        let now = Clock::system().now().to_seconds();
        publish::command(author, PublishMode::Register, self.identity_key.clone(), body, now)
    }

    /// Checks the signature of a request that has no keys.
    ///
    /// # Errors
    ///
    /// Fails if this device has not signed the request with this body.
    pub fn authenticate(&self, head: &Parts, body: &[u8]) -> Result<(), Problem> {
        let expected = Expected { now: Clock::system().now(), check_host: &|_| Ok(()) };
        let signed = SignedRequest::read(head, expected)?;
        if !signed.verify(&self.authentication_key) {
            return Err(wrong_key());
        }
        check_body(&signed.digest, body)
    }
}

/// Checks the keys of a backend's publish, and returns the command. `stored` is the identity key of
/// the device, if that is registered.
///
/// # Errors
///
/// Fails if the body is malformed or has too many keys, if the device has no identity key, or if one
/// of its keys or signatures is invalid.
pub fn backend_publish(
    user: UserId,
    device: DeviceId,
    stored: Option<IdentityKey>,
    body: &[u8],
) -> Result<PublishKeys, Problem> {
    let body: keys::PublishKeys = parse_json(body)?;
    let identity_key =
        body.identity_key.clone().or(stored).ok_or_else(|| unknown_device(device.into()))?;
    let now = Clock::system().now().to_seconds();
    let author = Author { user, device: device.into(), signed_by: None };
    publish::command(author, PublishMode::Register, identity_key, body, now)
}

/// Parses the body of a fetch.
///
/// # Errors
///
/// Fails if the body is not valid JSON for a fetch, or has an unknown field.
pub fn parse_fetch(body: &[u8]) -> Result<bundle::Fetch, Problem> {
    parse_json(body)
}

/// Encodes the response to a fetch.
///
/// # Errors
///
/// Returns an internal error if encoding fails, which only a bug can cause.
pub fn fetch_response(fetched: &bundle::Fetched) -> Result<Response, Problem> {
    serde_json::to_vec(fetched).map(json_response).map_err(|_| internal())
}

pub fn problem_response(problem: Problem) -> Response {
    Rejection::from(problem).into_response()
}
