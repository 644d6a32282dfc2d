//! Downloads the issuer's key set, from a configured URL or from the one in its OpenID
//! configuration.

use std::time::Duration;

use axum::{
    body::Bytes,
    http::{Request, StatusCode, Uri, header, uri::Scheme},
};
use http_body_util::Full;
use oncekey_types::limits;
use serde::Deserialize;

use crate::{
    config::{auth::KeysUrl, host},
    http::client::HttpsClient,
};

/// Time for each request of a download.
const TIMEOUT: Duration = Duration::from_secs(5);
const REDIRECTS_MAX: usize = 3;
/// Firewalls in front of issuers refuse requests without a `User-Agent`.
const USER_AGENT: &str = concat!("oncekey/", env!("CARGO_PKG_VERSION"));

/// What a node needs of an issuer's configuration (OpenID Connect Discovery 1.0, section 3).
#[derive(Deserialize)]
struct Configuration {
    issuer: String,
    jwks_uri: String,
}

/// Downloads the key set of `issuer`. With discovery, the issuer's configuration is read each time,
/// because the URL of the key set may change.
pub(super) async fn key_set(
    client: &HttpsClient,
    url: &KeysUrl,
    issuer: &str,
) -> Result<Bytes, String> {
    match url {
        KeysUrl::KeySet(url) => get(client, url.clone()).await,
        KeysUrl::Discovery(url) => {
            let configuration = get(client, url.clone()).await?;
            get(client, key_set_url(&configuration, url, issuer)?).await
        }
    }
}

/// Finds the URL of the key set in the `configuration` that came from `url`.
fn key_set_url(configuration: &[u8], url: &Uri, issuer: &str) -> Result<Uri, String> {
    let name = redacted(url);
    let found: Configuration = serde_json::from_slice(configuration).map_err(|_| {
        format!("{name} is not an OpenID configuration; check auth.issuer, or set auth.jwks_url")
    })?;

    // Section 4.3 of OpenID Connect Discovery requires the issuers to match. If they differ, the
    // keys would be useless anyway: tokens would name the other issuer in their claim `iss`, and
    // the node would refuse them all.
    if found.issuer != issuer {
        let named: String = found.issuer.chars().take(200).collect();
        return Err(format!("{name} names the issuer {named:?}; set auth.issuer to exactly that"));
    }
    follow(url, &found.jwks_uri)
}

/// Downloads `url`, following up to [`REDIRECTS_MAX`] redirects.
async fn get(client: &HttpsClient, mut url: Uri) -> Result<Bytes, String> {
    for _ in 0..=REDIRECTS_MAX {
        let name = redacted(&url);
        let request = Request::get(url.clone())
            .header(header::USER_AGENT, USER_AGENT)
            .header(header::ACCEPT, "application/json, application/jwk-set+json")
            .body(Full::default())
            .map_err(|error| error.to_string())?;
        let response = client.send(request, TIMEOUT, limits::KEY_SET_MAX_BYTES).await;
        let response = response.map_err(|error| format!("cannot download {name}: {error}"))?;

        let location =
            response.headers().get(header::LOCATION).and_then(|value| value.to_str().ok());
        match (response.status(), location) {
            (StatusCode::OK, _) => return Ok(response.into_body()),
            (status, Some(location)) if status.is_redirection() => url = follow(&url, location)?,
            (status, _) => return Err(format!("{name} responded with {status}")),
        }
    }

    Err(format!("more than {REDIRECTS_MAX} redirects lead to {}", redacted(&url)))
}

/// Resolves a URL or an absolute path that the server at `from` has returned. The result must use
/// HTTPS, unless both URLs are plain HTTP on a loopback address.
fn follow(from: &Uri, to: &str) -> Result<Uri, String> {
    let resolve = || {
        let mut parts = to.parse::<Uri>().ok()?.into_parts();
        if parts.authority.is_none() {
            parts.scheme = from.scheme().cloned();
            parts.authority = from.authority().cloned();
        }
        Uri::from_parts(parts).ok()
    };

    let is_local = |url: &Uri| {
        url.scheme() == Some(&Scheme::HTTP) && url.host().is_some_and(host::is_loopback)
    };
    let is_secure =
        |to: &Uri| to.scheme() == Some(&Scheme::HTTPS) || (is_local(from) && is_local(to));
    resolve().filter(is_secure).ok_or_else(|| {
        format!("{} leads to a URL without https://; set auth.jwks_url", redacted(from))
    })
}

/// Formats `url` for the log, without its user info and its query, which may hold a secret.
fn redacted(url: &Uri) -> String {
    let host = url
        .authority()
        .and_then(|authority| authority.as_str().rsplit('@').next())
        .unwrap_or_default();
    format!("{}://{host}{}", url.scheme_str().unwrap_or_default(), url.path())
}
