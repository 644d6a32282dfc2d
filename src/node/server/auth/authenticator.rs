//! The entry point of authentication. It passes a request to the check of backend keys or to the
//! [`Verifier`], or grants everything if the node is open to all.

use std::sync::Arc;

use axum::http::request::Parts;
use futures_util::future::{BoxFuture, FutureExt as _, ready};
use oncekey_api::{Code, Problem, header, keys::PublishKeys};
use oncekey_raft::Node;
use oncekey_state_machine::command::{Caller, Credentials, Signer, Token};
use oncekey_types::{ByteString, CallerId, InstallationId};

use super::{
    backends::{Backends, has_backend_key},
    permission::{
        AccountPermission, Action, Actor, Authenticated, DevicePermission, DiagnosePermission,
        ErasePermission, KeysPermission, RemovePermission, ReportPermission,
    },
    tokens::{KeysError, KeysFailure},
    verifier::{Linearizable, Verifier},
};
use crate::{
    config::{Auth, Config, auth::DeviceAuth},
    http::{
        extract::{on_behalf_of, single_header},
        reply::internal,
    },
    limits::{
        addresses::ClientAddress,
        rate_limit::{RateLimit, RequestBudgets},
    },
    tls::Certificates,
};

/// Whether callers must authenticate. Clients must, unless the node is open to all. Operators must,
/// unless the node has no certificate, which is allowed on loopback only.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct RequiredAuth {
    pub(crate) clients: bool,
    pub(crate) operators: bool,
}

pub(crate) enum Authenticator {
    /// Accepts every request, and trusts the header `Oncekey-Caller`. For loopback addresses only.
    Open,
    Required {
        backends: Backends,
        /// None if the cluster has no issuer of tokens.
        verifier: Option<Box<Verifier>>,
    },
}

impl Authenticator {
    pub(crate) async fn start(config: &Config, node: &Node) -> Result<Self, KeysError> {
        let verifier = match config.auth.clone() {
            Auth::Open => {
                tracing::warn!("auth.mode is open: anyone who can connect has full access");
                return Ok(Self::Open);
            }
            Auth::BackendsOnly => None,
            Auth::Tokens(settings) => {
                Some(Box::new(Verifier::start(settings, node.clone(), config).await?))
            }
        };

        let backends = Backends::new(&config.backend_keys);
        Ok(Self::Required { backends, verifier })
    }

    /// The backend keys, unless the node is open to all.
    pub(crate) fn backends(&self) -> Option<&Backends> {
        let Self::Required { backends, .. } = self else { return None };
        Some(backends)
    }

    fn verifier(&self) -> Option<&Verifier> {
        let Self::Required { verifier, .. } = self else { return None };
        verifier.as_deref()
    }

    /// Says why the last attempt to load the issuer's keys has failed, if it has.
    pub(crate) fn keys_failure(&self) -> Option<KeysFailure> {
        self.verifier()?.tokens.keys_failure()
    }

    /// The fingerprint of the issuer's keys that are in use, if they come from a file.
    pub(crate) fn keys_fingerprint(&self) -> Option<String> {
        self.verifier()?.tokens.keys_fingerprint()
    }

    /// If the node has no keys of the token issuer at all, returns why loading them has failed. A
    /// node without keys refuses every token.
    pub(crate) fn missing_keys(&self) -> Option<KeysFailure> {
        self.keys_failure().filter(|failure| !failure.has_keys)
    }

    /// Whether devices must sign their requests, because neither a token nor a backend can publish
    /// for them.
    pub(crate) fn requires_signatures(&self) -> bool {
        let Self::Required { backends, verifier: Some(verifier) } = self else { return false };
        !backends.can_write() && verifier.settings.devices == DeviceAuth::Signature
    }

    /// Returns the rate limits that authentication applies, for the metrics.
    pub(crate) fn limits(&self) -> &[Arc<RateLimit>] {
        match self {
            Self::Required { verifier: Some(verifier), .. } => &verifier.limits,
            Self::Required { verifier: None, .. } | Self::Open => &[],
        }
    }

    /// Like [`authenticate`](Self::authenticate), but if the request is signed, it first charges a
    /// budget for checking the signature; see [`screening`](super::screening). If the request is a
    /// replay, it also returns the budgets that pay in place of the caller's.
    pub(crate) async fn screen_and_authenticate(
        &self,
        head: &mut Parts,
        action: Action,
        client: &ClientAddress,
    ) -> Result<(Authenticated, Option<RequestBudgets>), Problem> {
        let ignores_signatures =
            matches!(action, Action::Read | Action::Diagnose(_) | Action::Erase(_));
        let is_signed = !ignores_signatures && head.headers.contains_key(header::SIGNATURE_INPUT);

        match self.verifier() {
            Some(verifier) if is_signed && !has_backend_key(head) => {
                // Without the box, this branch would enlarge the future of every fetch.
                Box::pin(verifier.screen_and_authenticate(head, action, client)).await
            }
            _ => Ok((self.authenticate(head, action).await?, None)),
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
            Self::Required { verifier: Some(verifier), .. } if !has_backend_key(head) => {
                verifier.authenticate(head, action)
            }
            Self::Required { backends, .. } => ready(backends.authenticate(head, action)).boxed(),
        }
    }

    /// Finishes the authentication of a device that reads, and returns its installation. `current`
    /// is the installation in the linearizable answer to that read, if it has one.
    ///
    /// The device may have been authenticated by a stale replica. So unless that had the same
    /// installation, it is authenticated again by a linearizable read.
    pub(crate) async fn confirm_device(
        &self,
        head: &mut Parts,
        current: Option<InstallationId>,
    ) -> Result<Option<InstallationId>, Problem> {
        let authenticated = |head: &Parts| {
            let DevicePermission { user, device, registered, .. } = head.extensions.get()?;
            Some((Action::UseDevice(user.clone(), *device), registered.as_ref()?.installation))
        };
        let outdated = authenticated(head).filter(|(_, known)| Some(*known) != current);
        let Some((action, _)) = outdated else { return Ok(current) };

        head.extensions.insert(Linearizable);
        self.authenticate(head, action).await?;
        Ok(authenticated(head).map(|(_, installation)| installation))
    }

    /// Finishes the authentication of a publish, and returns what it has proven, or `None` if it is
    /// not signed. [`authenticate`](Self::authenticate) sees only the headers, but a new device
    /// signs with a key that is in the `body`.
    pub(crate) async fn publisher(
        &self,
        permission: KeysPermission,
        head: &Parts,
        body: &PublishKeys,
    ) -> Result<Option<Credentials>, Problem> {
        if matches!(self, Self::Open) {
            // An open node takes any signature as valid.
            let is_signed = head.headers.contains_key(header::SIGNATURE_INPUT);
            return Ok(is_signed.then_some(Credentials::OPERATOR));
        }

        let KeysPermission { user, device, signed, .. } = permission;
        let Some(proof) = signed else { return Ok(None) };
        let verifier = self.verifier().ok_or_else(internal)?;
        verifier.publisher(&user, device, proof, body.authentication_key.as_ref()).await.map(Some)
    }

    /// Returns the operator whose certificate the connection has, and fails if it has none.
    pub(crate) fn operator(head: &Parts, certificates: &Certificates) -> Result<Actor, Problem> {
        let client = head.extensions.get::<ClientAddress>();
        let verified = match client.and_then(|client| client.certificate.as_ref()) {
            Some(certificate) => certificates.verify_operator(certificate),
            None => Err("is missing".to_owned()),
        };

        verified.map(Actor).map_err(|reason| {
            let detail = format!(
                "the client certificate {reason}; create one with `oncekey certs operator`, and \
                 pass it with --certificate"
            );
            Problem::new(Code::CertificateRequired, detail)
        })
    }
}

/// Adds the permission for `action` to the request, without checking any credentials. It is for
/// operators, and for a node without authentication.
pub(crate) fn grant(head: &mut Parts, action: Action) -> Result<(), Problem> {
    let caller = || {
        let caller = CallerId::new(single_header(head, header::CALLER)?.unwrap_or("anonymous"));
        caller.map_err(|error| {
            Problem::new(Code::MalformedHeader, format!("{} {error}", header::CALLER))
        })
    };

    match action {
        Action::Read => {
            let caller = match on_behalf_of(head)? {
                Some(sender) => Caller::Backend(Some(sender)),
                None => Caller::Identified(caller()?),
            };
            head.extensions.insert(caller);
        }
        Action::Report => {
            let reporter = ReportPermission::Client(caller()?.into());
            head.extensions.insert(reporter);
        }
        Action::PutDeviceList(user) => {
            head.extensions.insert(AccountPermission { user, by: Credentials::OPERATOR });
        }
        Action::Keys(user, device) => {
            head.extensions.insert(KeysPermission {
                user,
                device,
                is_by_device: true,
                signed: None,
            });
        }
        Action::UseDevice(user, device) => {
            let registered = None;
            let token_expires = None;
            head.extensions.insert(DevicePermission { user, device, registered, token_expires });
        }
        Action::Remove(user, device) => {
            // An open node takes any signature for that of the device, which must not reset its
            // account as an operator would.
            let is_signed = head.headers.contains_key(header::SIGNATURE_INPUT);
            let signer = is_signed.then(|| Signer { device, key: ByteString::default() });
            let by = Credentials { signer, token: Token::Operator };
            head.extensions.insert(RemovePermission { user, device, by });
        }
        Action::Diagnose(user) => {
            head.extensions.insert(DiagnosePermission(user));
        }
        Action::Erase(user) => {
            head.extensions.get_or_insert_with(Actor::local);
            head.extensions.insert(ErasePermission { user, token: Token::Operator });
        }
    }
    Ok(())
}
