//! Validates the section `auth`: which tokens, signatures and backend keys a node accepts.

use std::{path::PathBuf, time::Duration};

use axum::http::Uri;
use oncekey_api::backend_key::{ListedKey, ListedKeyError};

use super::{
    error::{Error, gather},
    settings::{AuthSettings, Settings},
    sources::Setting,
};
use crate::config::host;

/// How callers are authenticated.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Auth {
    /// Nobody is authenticated. This is allowed on loopback addresses only.
    Open,
    /// There is no issuer of tokens, so only backends are served.
    BackendsOnly,
    /// Users need tokens, and devices sign their requests.
    Tokens(Box<Tokens>),
}

/// Which tokens and signatures are accepted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Tokens {
    pub issuer: String,
    /// A token must name one of these audiences.
    pub audiences: Vec<String>,
    /// The only algorithm that is accepted. If it is `None`, each key is used with its own
    /// algorithm.
    pub algorithm: Option<Algorithm>,
    pub keys: KeySource,
    /// How often the issuer's public keys are downloaded.
    pub refresh: Duration,
    /// The tolerated difference between the issuer's clock and this node's.
    pub skew: Duration,
    pub claims: ClaimNames,
    pub support_scope: String,
    pub erase_scope: String,
    pub devices: DeviceAuth,
    /// The names of this cluster that signed requests may have in `Host`, besides the addresses of
    /// the nodes.
    pub allowed_hosts: Vec<String>,
}

/// The names of the token claims that a node reads. A dot in a name may lead into a nested object.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClaimNames {
    pub audience: String,
    pub user: String,
    pub device: String,
    /// A token has the scopes of all these claims.
    pub scopes: Vec<String>,
}

/// How a device without an authentication key may authenticate (`auth.devices`).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DeviceAuth {
    /// It cannot: all devices must sign their requests.
    Signature,
    /// With a token of its user that names the device.
    Token,
    /// With any token of its user.
    UserToken,
}

/// A signature algorithm of tokens (RFC 7518, RFC 8037). All of them are asymmetric, so a node
/// cannot issue tokens, and an attacker cannot have a public key used as an HMAC secret.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Algorithm {
    Rs256,
    Rs384,
    Rs512,
    Ps256,
    Ps384,
    Ps512,
    Es256,
    Es384,
    Ed25519,
}

impl Algorithm {
    /// The values of the JWT header `alg`. Ed25519 has two names: `EdDSA`, and since RFC 9864 also
    /// `Ed25519`.
    pub(crate) const NAMES: [(&str, Self); 10] = [
        ("RS256", Self::Rs256),
        ("RS384", Self::Rs384),
        ("RS512", Self::Rs512),
        ("PS256", Self::Ps256),
        ("PS384", Self::Ps384),
        ("PS512", Self::Ps512),
        ("ES256", Self::Es256),
        ("ES384", Self::Es384),
        ("EdDSA", Self::Ed25519),
        ("Ed25519", Self::Ed25519),
    ];

    pub(crate) fn named(name: &str) -> Option<Self> {
        Self::NAMES.into_iter().find(|(known, _)| *known == name).map(|(_, algorithm)| algorithm)
    }

    pub(crate) fn name(self) -> &'static str {
        Self::NAMES.into_iter().find(|(_, known)| *known == self).map_or("", |(name, _)| name)
    }
}

/// Where the issuer's public keys come from.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum KeySource {
    File(PathBuf),
    Url {
        url: KeysUrl,
        /// The file with the CA certificates for the server; by default those of the machine.
        authorities: Option<PathBuf>,
    },
}

/// The URL from which the download of the issuer's public keys starts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum KeysUrl {
    /// The URL of the key set.
    KeySet(Uri),
    /// The URL of the issuer's OpenID configuration, which names the URL of the key set.
    Discovery(Uri),
}

pub(super) fn is_open(settings: &Settings) -> Result<bool, Error> {
    settings.auth.mode.one_of(&[("tokens", false), ("open", true)])
}

pub(super) fn auth(settings: &Settings) -> Result<Auth, Error> {
    if is_open(settings)? {
        return Ok(Auth::Open);
    }

    let auth = &settings.auth;
    if auth.issuer.is_set() {
        return Ok(Auth::Tokens(Box::new(tokens(auth)?)));
    }

    if backend_keys(&auth.backend_keys)?.is_empty() {
        let reason = "authentication is not configured: set auth.issuer, with auth.audience, for apps with \
                      tokens; or auth.backend_keys, which `oncekey token backend` prints, for your \
                      backend; or, to try it on this machine alone, auth.mode = \"open\"";
        return Err(Error::new(reason.to_owned()));
    }
    Ok(Auth::BackendsOnly)
}

/// Reads one key or a list of them. The error never shows the value, which may be a key that was
/// pasted by mistake.
pub(super) fn backend_keys(setting: &Setting<Vec<String>>) -> Result<Vec<ListedKey>, Error> {
    let malformed = |error: ListedKeyError| setting.error(error.to_string());
    let entries = setting.list().or_else(|_| setting.one_or_more());
    let entries = entries.map_err(|_| malformed(ListedKeyError::Hash))?;

    let mut keys: Vec<ListedKey> = Vec::new();
    for entry in entries {
        let key: ListedKey = entry.parse().map_err(malformed)?;
        match keys.iter().find(|earlier| earlier.hash == key.hash) {
            None => keys.push(key),
            Some(earlier) if *earlier == key => {}
            Some(_) => {
                let name = key.name();
                let reason = format!("lists the key {name} twice, with other rights; keep one");
                return Err(setting.error(reason));
            }
        }
    }
    Ok(keys)
}

fn tokens(auth: &AuthSettings) -> Result<Tokens, Error> {
    let algorithm = auth.algorithm.is_set().then(|| auth.algorithm.one_of(&Algorithm::NAMES));
    let devices = [
        ("signature", DeviceAuth::Signature),
        ("token", DeviceAuth::Token),
        ("user_token", DeviceAuth::UserToken),
    ];

    gather!(Tokens {
        issuer: auth.issuer.parsed()?,
        audiences: auth.audience.one_or_more()?,
        algorithm: algorithm.transpose()?,
        keys: key_source(auth)?,
        refresh: Duration::from_secs(10 * 60),
        skew: Duration::from_secs(30),
        claims: gather!(ClaimNames {
            audience: auth.audience_claim.parsed()?,
            user: auth.user_claim.parsed()?,
            device: auth.device_claim.parsed()?,
            scopes: auth.scope_claim.one_or_more()?,
        })?,
        support_scope: scope(&auth.support_scope)?,
        erase_scope: scope(&auth.erase_scope)?,
        devices: auth.devices.one_of(&devices)?,
        allowed_hosts: auth.allowed_hosts.list()?,
    })
}

fn scope(setting: &Setting<String>) -> Result<String, Error> {
    // An empty scope is refused, because it would match a token whose scope claim is an empty
    // string.
    let scope = setting.parsed()?;
    if scope.is_empty() {
        return Err(setting.error("is empty"));
    }
    Ok(scope)
}

fn key_source(auth: &AuthSettings) -> Result<KeySource, Error> {
    let authorities: Option<PathBuf> = auth.jwks_ca.optional()?;
    let url = match (auth.jwks_file.optional()?, auth.jwks_url.optional()?) {
        (Some(_), Some(_)) => {
            return Err(auth.jwks_url.error("and auth.jwks_file exclude each other"));
        }
        (Some(_), None) if authorities.is_some() => {
            return Err(auth.jwks_ca.error("and auth.jwks_file exclude each other"));
        }
        (Some(file), None) => return Ok(KeySource::File(file)),
        (None, Some(url)) if is_secure(&url) => KeysUrl::KeySet(url),
        (None, Some(_)) => {
            return Err(auth.jwks_url.error(
                "must begin with https://; http:// is for a server on this machine, such as \
                 http://127.0.0.1:8000/keys",
            ));
        }
        (None, None) => KeysUrl::Discovery(discovery_url(&auth.issuer)?),
    };
    Ok(KeySource::Url { url, authorities })
}

/// Where an issuer publishes its configuration (OpenID Connect Discovery 1.0, section 4.1).
fn discovery_url(issuer: &Setting<String>) -> Result<Uri, Error> {
    let url =
        format!("{}/.well-known/openid-configuration", issuer.parsed()?.trim_end_matches('/'));
    url.parse().ok().filter(is_secure).ok_or_else(|| {
        issuer.error(
            "is not a URL with https://, so the node cannot look up the issuer's keys there: set \
             auth.jwks_url or auth.jwks_file",
        )
    })
}

/// Whether `url` has TLS or is on this machine. Otherwise an attacker in the network could replace
/// the keys.
fn is_secure(url: &Uri) -> bool {
    match (url.scheme_str(), url.host()) {
        (Some("https"), Some(_)) => true,
        (Some("http"), Some(host)) => host::is_loopback(host),
        _ => false,
    }
}
