//! The section `auth`.

use std::{path::PathBuf, time::Duration};

use axum::http::{Uri, uri::Scheme};

use super::{
    settings::{AuthSettings, Settings},
    sources::{DAY_MS, Error},
};
pub use jsonwebtoken::Algorithm;

use crate::config::host;

/// How callers are authenticated.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Auth {
    /// Nobody is authenticated. This is allowed on loopback addresses only.
    Open,
    /// Users and operators need tokens, and devices sign their requests.
    Tokens(Box<Tokens>),
}

/// Which tokens and signatures are accepted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Tokens {
    pub issuer: String,
    pub audience: String,
    pub algorithm: Algorithm,
    pub keys: KeySource,
    pub refresh: Duration,
    pub skew: Duration,
    pub operator_scope: String,
    pub start_over_scope: String,
    /// Whether a token that names a device is enough for it (`auth.devices = "token"`).
    pub device_tokens: bool,
    /// The names of this cluster that signed requests may have in `Host`, besides the addresses of the nodes.
    pub authorities: Vec<String>,
}

/// Where the issuer's public keys come from.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum KeySource {
    File(PathBuf),
    Url {
        url: Uri,
        /// The file with the CA certificates for the server; by default those of the machine.
        authorities: Option<PathBuf>,
    },
}

pub(super) fn auth(settings: &Settings) -> Result<Auth, Error> {
    if settings.auth.mode.one_of(&[("tokens", false), ("open", true)])? {
        return Ok(Auth::Open);
    }
    Ok(Auth::Tokens(Box::new(tokens(settings)?)))
}

fn tokens(settings: &Settings) -> Result<Tokens, Error> {
    let file: Option<PathBuf> = settings.auth.jwks_file.optional()?;
    let url: Option<Uri> = settings.auth.jwks_url.optional()?;
    let AuthSettings { issuer, audience, .. } = &settings.auth;
    if !issuer.is_set() && !audience.is_set() && file.is_none() && url.is_none() {
        let reason = "authentication is not configured: set auth.issuer, auth.audience and either \
                      auth.jwks_file or auth.jwks_url; or, to try it on this machine alone, \
                      auth.mode = \"open\"";
        return Err(Error(reason.to_owned()));
    }
    let authorities: Option<PathBuf> = settings.auth.jwks_ca.optional()?;
    let is_https = url.as_ref().is_some_and(|url| url.scheme() == Some(&Scheme::HTTPS));
    if authorities.is_some() && !is_https {
        return Err(settings.auth.jwks_ca.error("is for an auth.jwks_url with https://"));
    }
    let keys = match (file, url) {
        (Some(file), None) => KeySource::File(file),
        (None, Some(url)) => KeySource::Url { url: secure(settings, url)?, authorities },
        (None, None) => return Err(settings.auth.jwks_file.missing()),
        (Some(_), Some(_)) => {
            return Err(settings.auth.jwks_url.error("and auth.jwks_file exclude each other"));
        }
    };
    let algorithms = [("EdDSA", Algorithm::EdDSA), ("ES256", Algorithm::ES256)];
    Ok(Tokens {
        issuer: issuer.parsed()?,
        audience: audience.parsed()?,
        algorithm: settings.auth.algorithm.one_of(&algorithms)?,
        keys,
        refresh: settings.auth.jwks_refresh_ms.milliseconds(10_000..=DAY_MS)?,
        skew: settings.auth.skew_ms.milliseconds(0..=120_000)?,
        operator_scope: settings.auth.operator_scope.parsed()?,
        start_over_scope: settings.auth.start_over_scope.parsed()?,
        device_tokens: settings.auth.devices.one_of(&[("signature", false), ("token", true)])?,
        authorities: settings.auth.authorities.list()?,
    })
}

/// Requires TLS, except on this machine.
fn secure(settings: &Settings, url: Uri) -> Result<Uri, Error> {
    match (url.scheme_str(), url.host()) {
        (Some("https"), Some(_)) => Ok(url),
        // Without TLS, an attacker in the network could replace the keys.
        (Some("http"), Some(host)) if host::is_loopback(host) => Ok(url),
        _ => Err(settings.auth.jwks_url.error(
            "must begin with https://; http:// is for a server on this machine, such as \
             http://127.0.0.1:8000/keys",
        )),
    }
}
