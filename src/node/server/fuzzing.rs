//! Exposes parsers and checks of untrusted input to the fuzz targets.

use std::{io, net::SocketAddr, path::Path, time::Duration};

use axum::{
    Router,
    extract::FromRequestParts as _,
    http::{self, request::Parts},
    routing::any,
};
use oncekey_api::{Problem, keys, path};
use oncekey_http::{Pem, PemError};
use oncekey_state_machine::command;
use oncekey_types::{AnyDeviceId, DeviceId, NodeId, TimestampMs, UnixSeconds, UserId, key};
use oncekey_x3dh::keys::AuthenticationPublic;
use rustls::pki_types::CertificateDer;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    sync::watch,
};

use crate::{
    auth::{
        signature::{Expected, SignedRequest, check_body},
        tokens::{claims::TokenIdentity, jwt::Jwt, key_set::KeySet},
    },
    config::auth,
    http::{
        extract::{self, Params},
        listener::serve_http,
        proxy_protocol,
        query::{self, QueryParams},
        reply::Rejection,
        timeouts::Timeouts,
    },
    keys::{check, key_package::KeyPackage, publish, signature_key::SignatureKey},
    limits::addresses::ClientAddress,
    tls::{files, name::node_of, peers::Verifiers},
};
pub use crate::{limits::addresses::forwarded_client as client, telemetry::trace::traceparent};

const PIPE_BYTES: usize = 256 * 1024;

/// Sends `bytes` to the HTTP listener over an in-memory connection, and returns all that comes back
/// until the listener closes it. If a request can be parsed, the response has its path and query,
/// encoded again as our client would.
///
/// # Errors
///
/// Fails if the in-memory connection does.
pub async fn connection(bytes: &[u8]) -> io::Result<Vec<u8>> {
    let (mut ours, theirs) = tokio::io::duplex(PIPE_BYTES);
    ours.write_all(bytes.get(..PIPE_BYTES).unwrap_or(bytes)).await?;

    let limit = Duration::from_secs(1);
    let timeouts = Timeouts { io: limit, idle: limit };
    let (_running, stop) = watch::channel(false);
    let client = ClientAddress::new(SocketAddr::from(([127, 0, 0, 1], 1)), None);

    let serving = async {
        // It does not matter whether the connection ends with an error.
        let _ = serve_http(theirs, client, routes(), timeouts, stop).await;
    };
    let reading = async move {
        let mut reply = Vec::new();
        // `ours` is dropped after this read, which ends the listener's lingering close.
        ours.read_to_end(&mut reply).await.map(|_| reply)
    };
    tokio::join!(reading, serving).0
}

fn routes() -> Router {
    [
        path::USERS,
        path::USER,
        path::DEVICE,
        path::KEYS,
        path::DEVICE_LIST,
        path::USER_BUNDLES,
        path::BUNDLES,
        path::EVENTS,
        path::REPORTS,
    ]
    .into_iter()
    .fold(Router::new(), |router, route| router.route(route, any(target)))
}

/// Parses the request's path and query, and encodes them again as our client would.
async fn target(mut head: Parts) -> Result<String, Rejection> {
    if let Some((user, device)) = head.uri.query().and_then(path::device_of_events) {
        return Ok(path::events(&user, device));
    }

    let key = extract::idempotency_key(&head).ok().flatten();
    let key = key.map(|key| key.to_string()).unwrap_or_default();
    for operation in [QueryParams::Count, QueryParams::Diagnosis, QueryParams::Erasure] {
        let _ = operation.check(&head.uri);
    }
    let params = Params::from_request_parts(&mut head, &()).await?;
    let user = params.get("user")?;
    let Ok(device) = params.get::<AnyDeviceId>("device") else {
        return Ok(path::user(&user) + &key);
    };
    Ok(match query::removal_time(&head.uri) {
        Ok(time) => path::remove_device(&user, device, time),
        Err(_) => path::device(&user, device),
    })
}

/// Checks a publish for a device whose identity key is `stored`.
///
/// # Errors
///
/// Returns the node's error for a malformed body, or for an invalid key or signature.
pub fn publish(
    user: &UserId,
    device: DeviceId,
    stored: key::IdentityKey,
    body: &[u8],
    now: UnixSeconds,
) -> Result<command::PublishKeys, Problem> {
    let mut body: keys::PublishKeys = extract::parse_json(body)?;
    let identity_key = body.identity_key.take().unwrap_or(stored);
    let signed_by = body.authentication_key.as_ref().map(|_| command::Credentials::OPERATOR);
    let author = publish::Author { user: user.clone(), device: device.into(), signed_by };
    publish::command(author, command::PublishMode::Register, identity_key, body, now)
}

/// Whether `message` has a well-formed KeyPackage that is signed by its own signature key.
pub fn key_package(message: &[u8]) -> bool {
    let Ok(package) = KeyPackage::parse(message) else { return false };
    SignatureKey::parse(package.signature_kind, package.signature_key)
        .is_ok_and(|key| package.verify(&key).is_ok())
}

/// Parses and checks a device list.
///
/// # Errors
///
/// Fails if the list is malformed, belongs to another user, or has an invalid signature.
pub fn device_list(user: &UserId, body: &[u8]) -> Result<command::DeviceList, Problem> {
    let body: key::DeviceList = extract::parse_json(body)?;
    check::device_list(user, body, "")
}

#[derive(Clone, Copy, Debug)]
pub struct RequestParts<'a> {
    pub method: &'a str,
    pub target: &'a str,
    pub fields: &'a [(&'a str, &'a [u8])],
    pub body: &'a [u8],
}

/// A signature with a valid form and time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Signed {
    /// The device that claims to have signed.
    pub key_id: String,
    /// The signature bases that the client may have signed. The first is for the request as it
    /// arrived.
    pub bases: Vec<String>,
    /// Whether the given key has signed.
    pub is_of_key: bool,
}

/// Parses the signature of `request`, and verifies it with `key`. Returns `None` if it is
/// malformed, is not valid at the time `now`, or covers another body.
pub fn signature(
    request: RequestParts<'_>,
    now: TimestampMs,
    key: &AuthenticationPublic,
) -> Option<Signed> {
    let builder = http::Request::builder().method(request.method).uri(request.target);
    let builder =
        request.fields.iter().fold(builder, |builder, (name, value)| builder.header(*name, *value));
    let (head, ()) = builder.body(()).ok()?.into_parts();

    let expected = Expected { now, check_host: &|_| Ok(()) };
    let signed = SignedRequest::read(&head, expected).ok()?;
    check_body(&signed.digest, request.body).ok()?;
    let is_of_key = signed.verify(key);
    Some(Signed { key_id: signed.key_id, bases: signed.bases, is_of_key })
}

/// An issuer's key set, with the settings for its tokens.
pub struct KnownKeys {
    settings: auth::Tokens,
    keys: KeySet,
}

impl KnownKeys {
    /// The keys in `bytes`; none when they are invalid.
    pub fn parse(bytes: &[u8], settings: &auth::Tokens) -> Option<Self> {
        let keys = KeySet::parse(bytes, settings.algorithm).ok()?;
        Some(Self { settings: settings.clone(), keys })
    }

    /// The `alg` of each key.
    pub fn algorithms(&self) -> impl Iterator<Item = &'static str> {
        self.keys.algorithms()
    }

    /// The user of `token` at the time `now`, and whether it may erase users.
    ///
    /// # Errors
    ///
    /// Fails if the token is malformed, is not signed by one of the keys, or has claims that the
    /// settings or the time do not allow.
    pub fn verify(&self, token: &str, now: TimestampMs) -> Result<(Option<UserId>, bool), Problem> {
        let token = Jwt::parse(token)?;
        let claims = token.verify(&self.keys).map_err(|why| token.refusal(why))?;
        let identity = TokenIdentity::read(&claims, &self.settings)?;
        identity.check_time(now)?;
        Ok((identity.user, identity.may_erase))
    }
}

pub type Chain = Vec<CertificateDer<'static>>;

const FILE: &str = "fuzz.pem";

/// # Errors
///
/// Fails if `pem` is not a usable certificate chain.
pub fn certificates(pem: &[u8]) -> Result<Chain, PemError> {
    let chain = Pem::parse(pem)?.into_certificates()?;
    files::validity(Path::new(FILE), &chain).map_err(|_| PemError::Damaged(1))?;
    Ok(chain)
}

/// # Errors
///
/// Fails if `pem` has no usable private key.
pub fn private_key(pem: &[u8]) -> Result<(), PemError> {
    Pem::parse(pem)?.keys.first().map(drop).ok_or(PemError::Missing("private key"))
}

pub struct TrustedCas {
    verifiers: Verifiers,
    cluster: String,
}

impl TrustedCas {
    /// Trusts the CA certificates in `authorities`, except for the certificates in `revoked`; none
    /// when either is invalid.
    pub fn new(authorities: &[u8], revoked: Option<&[u8]>, cluster: &str) -> Option<Self> {
        let roots = files::authorities(Path::new(FILE), Pem::parse(authorities).ok()?).ok()?;
        let revoked =
            revoked.map(|pem| Pem::parse(pem)?.into_revocation_lists()).transpose().ok()?;
        let verifiers = Verifiers::new(roots, revoked.unwrap_or_default(), cluster).ok()?;
        Some(Self { verifiers, cluster: cluster.to_owned() })
    }

    /// The node that `chain` names, and whether it is accepted.
    pub fn node(&self, chain: &Chain) -> Option<(NodeId, bool)> {
        let node = node_of(chain.first()?, &self.cluster).ok()?;
        Some((node, self.verifiers.verify(chain).is_ok()))
    }
}

/// Parses a PROXY protocol header at the start of `bytes`. Returns the client's address in it, and
/// the bytes that follow it.
pub async fn proxy_header(mut bytes: &[u8]) -> Option<(Option<SocketAddr>, &[u8])> {
    Some((proxy_protocol::read(&mut bytes).await.ok()?, bytes))
}
