//! The endpoints and credentials of a benchmark.

use std::{
    sync::{Arc, Once},
    time::Duration,
};

use anyhow::{Context, Result};
use hyper::Uri;
use oncekey_admin::issuer::{Claims, Issuer};
use oncekey_api::header;
use oncekey_cli::output;
use oncekey_client::{
    http::Tls,
    internal::{AttemptFailure, Connector},
};
use oncekey_http::is_loopback;

use crate::connection::Connection;

/// The users who fetch. There are so many that none fetches a device twice, or meets a default rate
/// limit.
const CALLERS: u32 = 512;
/// Longer than a benchmark.
pub(crate) const TOKEN_LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);

pub(crate) struct Target {
    endpoints: Vec<Endpoint>,
    pub(crate) credentials: Arc<Credentials>,
}

struct Endpoint {
    uri: Uri,
    unreachable_warning: Once,
}

pub(crate) struct Credentials {
    tls: Tls,
    /// The issuer, and the claims of all its tokens. None if the nodes are open.
    issuer: Option<(Issuer, Claims)>,
    /// The line of each request, if a backend makes them.
    backend_header: Option<String>,
    caller_headers: Vec<String>,
}

impl Credentials {
    pub(crate) fn new(tls: Tls, issuer: Option<(Issuer, Claims)>) -> Self {
        let mut credentials =
            Self { tls, issuer, backend_header: None, caller_headers: Vec::new() };
        let callers = (0..CALLERS).map(|number| credentials.header(&format!("bench-{number}")));
        credentials.caller_headers = callers.collect();
        credentials
    }

    /// Those of a backend, which fetches on behalf of its users. Open nodes need no `key`.
    pub(crate) fn of_backend(tls: Tls, key: Option<&str>) -> Self {
        let line = key.map(|key| format!("authorization: Bearer {key}\r\n")).unwrap_or_default();
        let on_behalf_of = |number| {
            let (user, device) = (header::ON_BEHALF_OF, header::ON_BEHALF_OF_DEVICE);
            format!("{line}{user}: bench-{number}\r\n{device}: 1\r\n")
        };
        let caller_headers = (0..CALLERS).map(on_behalf_of).collect();
        Self { tls, issuer: None, backend_header: Some(line), caller_headers }
    }

    /// The line that authorizes a request for `user`. Each call signs a new token.
    pub(crate) fn header(&self, user: &str) -> String {
        if let Some(line) = &self.backend_header {
            return line.clone();
        }
        let Some((issuer, claims)) = &self.issuer else {
            return format!("{}: {user}\r\n", header::CALLER);
        };

        // The random scope grants nothing. It makes the token unique, as a `jti` claim would.
        let scope = format!("{:x}", rand::random::<u64>());
        let token = issuer.token(&Claims { subject: user.to_owned(), scope, ..claims.clone() });
        format!("authorization: Bearer {token}\r\n")
    }

    /// The line of one of the callers, who keep their tokens. Numbers that are close together stand
    /// for different callers.
    pub(crate) fn caller_header(&self, number: u32) -> &str {
        &self.caller_headers[(number % CALLERS) as usize]
    }
}

impl Target {
    pub(crate) fn new(endpoints: &[String], credentials: Arc<Credentials>) -> Result<Self> {
        let parse = |text: &String| {
            let uri = text.parse::<Uri>().and_then(|uri| match (uri.scheme(), uri.host()) {
                (Some(_), _) => Ok(uri),
                (None, Some(host)) if is_loopback(host) => format!("http://{text}").parse(),
                (None, _) => format!("https://{text}").parse(),
            });
            let uri = uri.with_context(|| format!("invalid endpoint {text:?}"))?;
            Ok(Endpoint { uri, unreachable_warning: Once::new() })
        };
        let endpoints = endpoints.iter().map(parse).collect::<Result<_>>()?;
        Ok(Self { endpoints, credentials })
    }

    pub(crate) fn endpoint_count(&self) -> usize {
        self.endpoints.len()
    }

    pub(crate) fn authority(&self, endpoint: usize) -> &str {
        self.endpoints[endpoint].uri.authority().map_or("", |authority| authority.as_str())
    }

    /// Opens a connection without resuming a TLS session, because devices share none.
    pub(crate) async fn open(&self, endpoint: usize) -> Result<Connection, AttemptFailure> {
        let Endpoint { uri, unreachable_warning } = &self.endpoints[endpoint];
        let connector = Connector::with_tls(self.credentials.tls.clone()).anonymous();
        Connection::open(connector, uri.clone()).await.inspect_err(|error| {
            unreachable_warning.call_once(|| {
                output::warn(format_args!("cannot connect to {uri}, retrying: {error}"));
            });
        })
    }
}
