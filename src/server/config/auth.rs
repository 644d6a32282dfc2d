//! The section `auth`.

use std::{path::PathBuf, time::Duration};

use axum::http::{Uri, uri::Scheme};
pub use jsonwebtoken::Algorithm;

use super::{DAY_MS, Error, Settings};
use crate::config::host;

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Auth {
    /// Not at all; on loopback addresses only.
    Open,
    /// Users and operators with tokens, devices with signatures.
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
    pub device_tokens: bool,
    pub authorities: Vec<String>,
}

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
    if settings.one_of("auth.mode", &[("tokens", false), ("open", true)])? {
        return Ok(Auth::Open);
    }
    Ok(Auth::Tokens(Box::new(tokens(settings)?)))
}

fn tokens(settings: &Settings) -> Result<Tokens, Error> {
    let file: Option<PathBuf> = settings.optional("auth.jwks_file")?;
    let url: Option<Uri> = settings.optional("auth.jwks_url")?;
    let is_set = |key| settings.has(key);
    if !["auth.issuer", "auth.audience", "auth.jwks_file", "auth.jwks_url"].into_iter().any(is_set)
    {
        let reason = "authentication is not configured: set auth.issuer, auth.audience and either \
                      auth.jwks_file or auth.jwks_url; or, to try it on this machine alone, \
                      auth.mode = \"open\"";
        return Err(Error(reason.to_owned()));
    }
    let authorities: Option<PathBuf> = settings.optional("auth.jwks_ca")?;
    let is_https = url.as_ref().is_some_and(|url| url.scheme() == Some(&Scheme::HTTPS));
    if authorities.is_some() && !is_https {
        return Err(settings.error("auth.jwks_ca", "is for an auth.jwks_url with https://"));
    }
    let keys = match (file, url) {
        (Some(file), None) => KeySource::File(file),
        (None, Some(url)) => KeySource::Url { url: secure(settings, url)?, authorities },
        (None, None) => return Err(Error::missing("auth.jwks_file")),
        (Some(_), Some(_)) => {
            return Err(settings.error("auth.jwks_url", "and auth.jwks_file exclude each other"));
        }
    };
    let algorithms = [("EdDSA", Algorithm::EdDSA), ("ES256", Algorithm::ES256)];
    Ok(Tokens {
        issuer: settings.parsed("auth.issuer")?,
        audience: settings.parsed("auth.audience")?,
        algorithm: settings.one_of("auth.algorithm", &algorithms)?,
        keys,
        refresh: settings.milliseconds("auth.jwks_refresh_ms", 10_000..=DAY_MS)?,
        skew: settings.milliseconds("auth.skew_ms", 0..=120_000)?,
        operator_scope: settings.parsed("auth.operator_scope")?,
        start_over_scope: settings.parsed("auth.start_over_scope")?,
        device_tokens: settings.one_of("auth.devices", &[("signature", false), ("token", true)])?,
        authorities: settings.list("auth.authorities")?,
    })
}

/// Requires TLS, except on this machine.
fn secure(settings: &Settings, url: Uri) -> Result<Uri, Error> {
    match (url.scheme_str(), url.host()) {
        (Some("https"), Some(_)) => Ok(url),
        // Without TLS, an attacker in the network could replace the keys.
        (Some("http"), Some(host)) if host::is_loopback(host) => Ok(url),
        _ => Err(settings.error(
            "auth.jwks_url",
            "must begin with https://; http:// is for a server on this machine, such as \
             http://127.0.0.1:8000/keys",
        )),
    }
}
