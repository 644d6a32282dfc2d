//! The entry point of authentication, for a node that requires it and for one that is open to all.

use std::sync::Arc;

use axum::http::request::Parts;
use futures_util::future::{BoxFuture, FutureExt as _, ready};
use oncekey_api::{Code, Problem, device, header};
use oncekey_raft::Node;
use oncekey_state_machine::command::{Caller, Credentials, Token, WriteTag};
use oncekey_types::{CallerId, UserId};

use super::{
    permission::{
        AccountPermission, Action, Authenticated, DevicePermission, DiagnosePermission,
        ErasePermission, RegisterPermission, RegistrationProof, RemovePermission, ReportPermission,
    },
    tokens::{KeysError, KeysFailure},
    verifier::Verifier,
};
use crate::{
    config::{Auth, Config, auth::DeviceAuth},
    http::extract::{on_behalf_of, single_header},
    limits::{
        addresses::ClientAddress,
        rate_limit::{RateLimit, RequestBudgets},
    },
    tls::Certificates,
};

/// Whether callers must authenticate. Clients need not when the node is open to all, operators need not
/// when the admin listener is on loopback.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct RequiredAuth {
    pub(crate) clients: bool,
    pub(crate) operators: bool,
}

pub(crate) enum Authenticator {
    /// Accepts every request, and trusts the header `Oncekey-Caller`. For loopback addresses only.
    Open,
    Required(Box<Verifier>),
}

impl Authenticator {
    pub(crate) async fn start(config: &Config, node: &Node) -> Result<Self, KeysError> {
        let Auth::Tokens(settings) = config.auth.clone() else {
            tracing::warn!("auth.mode is open: anyone who can connect has full access");
            return Ok(Self::Open);
        };
        let verifier = Verifier::start(settings, node.clone(), config.http).await?;
        Ok(Self::Required(Box::new(verifier)))
    }

    /// Says why the last attempt to load the issuer's keys has failed, if it has.
    pub(crate) fn keys_failure(&self) -> Option<KeysFailure> {
        match self {
            Self::Open => None,
            Self::Required(verifier) => verifier.tokens.keys_failure(),
        }
    }

    /// The fingerprint of the issuer's keys that are in use.
    pub(crate) fn keys_fingerprint(&self) -> Option<String> {
        let Self::Required(verifier) = self else { return None };
        verifier.tokens.keys_fingerprint()
    }

    /// Says why the node has no keys of the issuer at all, if so. It then refuses every token.
    pub(crate) fn missing_keys(&self) -> Option<KeysFailure> {
        self.keys_failure().filter(|failure| !failure.has_keys)
    }

    /// Whether devices must sign their requests, so that a token alone is never enough.
    pub(crate) fn requires_signatures(&self) -> bool {
        matches!(self, Self::Required(verifier) if verifier.settings.devices == DeviceAuth::Signature)
    }

    pub(crate) fn limits(&self) -> &[Arc<RateLimit>] {
        match self {
            Self::Open => &[],
            Self::Required(verifier) => &verifier.limits,
        }
    }

    /// Like [`authenticate`](Self::authenticate), but first charges the check of the signature to a budget. For a
    /// replay, it also returns the budgets that pay in place of the caller's.
    pub(crate) async fn screen_and_authenticate(
        &self,
        head: &mut Parts,
        action: Action,
        client: &ClientAddress,
    ) -> Result<(Authenticated, Option<RequestBudgets>), Problem> {
        // A read, a diagnosis and an erasure need a token, and ignore signatures.
        let is_signed = !matches!(action, Action::Read | Action::Diagnose(_) | Action::Erase(_))
            && head.headers.contains_key(header::SIGNATURE_INPUT);
        match self {
            Self::Required(verifier) if is_signed => {
                // Boxed, because it would make the future of every fetch large.
                Box::pin(verifier.screen_and_authenticate(head, action, client)).await
            }
            Self::Open | Self::Required(_) => Ok((self.authenticate(head, action).await?, None)),
        }
    }

    /// Authenticates a client's request for `action`, and adds the permission to its extensions.
    pub(crate) fn authenticate<'a>(
        &'a self,
        head: &'a mut Parts,
        action: Action,
    ) -> BoxFuture<'a, Result<Authenticated, Problem>> {
        match self {
            Self::Open => ready(grant(head, action).map(|()| Authenticated::default())).boxed(),
            Self::Required(verifier) => verifier.authenticate(head, action),
        }
    }

    /// Finishes the authentication of a registration, and returns what the request has proven. That needs the `body`,
    /// because a first registration is signed with the key that it brings.
    pub(crate) async fn registration(
        &self,
        registrant: RegisterPermission,
        body: &device::Register,
        tag: WriteTag,
    ) -> Result<Credentials, Problem> {
        match self {
            Self::Open => Ok(Credentials::OPERATOR),
            Self::Required(verifier) => verifier.registration(registrant, body, tag).await,
        }
    }

    /// Fails unless the request's connection has an operator's certificate.
    pub(crate) fn operator(
        &self,
        head: &Parts,
        certificates: &Certificates,
    ) -> Result<(), Problem> {
        if matches!(self, Self::Open) {
            return Ok(());
        }
        let client = head.extensions.get::<ClientAddress>();
        let certificate = client.and_then(|client| client.certificate.as_deref());
        let verified = match (certificates.operators(), certificate) {
            (Some(operators), Some(certificate)) => operators.verify(certificate),
            _ => Err("is missing".to_owned()),
        };
        verified.map_err(|reason| {
            let detail = format!(
                "the client certificate {reason}; create one with `oncekey certs operator`, and \
                 pass it with --certificate"
            );
            Problem::new(Code::CertificateRequired, detail)
        })
    }
}

/// Grants whatever `action` needs: to an operator, or on a node without authentication.
pub(crate) fn grant(head: &mut Parts, action: Action) -> Result<(), Problem> {
    let caller = || {
        let represented = on_behalf_of(head)?;
        let named =
            represented.as_ref().map(UserId::as_str).or(single_header(head, header::CALLER)?);
        let caller = CallerId::new(named.unwrap_or("anonymous"));
        caller.map_err(|error| {
            Problem::new(Code::MalformedHeader, format!("{} {error}", header::CALLER))
        })
    };
    match action {
        Action::Read => {
            let caller = Caller::Identified(caller()?);
            head.extensions.insert(caller);
        }
        Action::Report => {
            let reporter = ReportPermission(caller()?.into());
            head.extensions.insert(reporter);
        }
        Action::PutDeviceList(user) => {
            head.extensions.insert(AccountPermission { user, by: Credentials::OPERATOR });
        }
        Action::UseDevice(user, device) | Action::ReadDevice(user, device) => {
            let registered = None;
            let token_expires = None;
            head.extensions.insert(DevicePermission { user, device, registered, token_expires });
        }
        Action::Register(user, device) => {
            let proof = RegistrationProof::Open;
            let token = Token::Operator;
            head.extensions.insert(RegisterPermission { user, device, proof, token });
        }
        Action::Remove(user, device) => {
            let by = Credentials::OPERATOR;
            head.extensions.insert(RemovePermission { user, device, by, own: None });
        }
        Action::Diagnose(user) => {
            head.extensions.insert(DiagnosePermission(user));
        }
        Action::Erase(user) => {
            head.extensions.insert(ErasePermission(user));
        }
    }
    Ok(())
}
