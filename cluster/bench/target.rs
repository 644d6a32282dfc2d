//! The endpoints and credentials of a benchmark.

use std::{
    io::{self, Write as _},
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, Once},
    time::Duration,
};

use anyhow::{Context, Result};
use hyper::Uri;
use oncekey_admin::issuer::{Claims, Issuer, KEY_FILE};
use oncekey_api::{header, path};
use oncekey_cli::{input::tls, output};
use oncekey_client::{
    http::{Config, Endpoint, HttpTransport, Tls, Token},
    internal::{AttemptFailure, Connector},
};
use oncekey_local::{Certs, Cluster};
use oncekey_types::{AccessKey, UserId};

use crate::{args::Arguments, connection::Connection, population::KEYS_PER_USER};

/// Longer than a benchmark.
const TOKEN_LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);

pub(crate) struct Target {
    endpoints: Vec<Endpoint>,
    /// The same endpoints, parsed for [`Connection`].
    uris: Vec<Uri>,
    /// One for each endpoint.
    unreachable_warnings: Vec<Once>,
    tls: Tls,
    issuer: Option<(Issuer, Claims)>,
    /// Rate limits are per caller and user, so each fetch from a user has a different caller.
    caller_headers: Vec<String>,
}

impl Target {
    /// The nodes of a local cluster, or those that the command line names.
    pub(crate) fn for_cluster(arguments: &Arguments, cluster: Option<&Cluster>) -> Result<Self> {
        let (endpoints, ca, key): (_, _, Option<PathBuf>) = match cluster {
            None => (
                arguments.endpoints.clone(),
                arguments.ca.file.clone(),
                arguments.token_key.clone(),
            ),
            Some(cluster) => (
                cluster.endpoints(),
                cluster.certs().map(Certs::ca),
                cluster.issuer().map(|_| cluster.dir().join(KEY_FILE)),
            ),
        };
        let claims = || Claims {
            device: None,
            issuer: arguments.token_issuer.clone(),
            audience: arguments.token_audience.clone(),
            lifetime: TOKEN_LIFETIME,
            ..Claims::new("")
        };
        let issuer = key.map(|key| anyhow::Ok((Issuer::open(&key)?, claims()))).transpose()?;
        Self::new(&endpoints, tls(ca.as_deref())?, issuer)
    }

    /// One server, without TLS and tokens.
    pub(crate) fn for_server(address: SocketAddr) -> Result<Self> {
        Self::new(&[address.to_string()], Tls::system(), None)
    }

    fn new(endpoints: &[String], tls: Tls, issuer: Option<(Issuer, Claims)>) -> Result<Self> {
        let parse = |text: &String| {
            let endpoint =
                text.parse::<Endpoint>().with_context(|| format!("invalid endpoint {text:?}"));
            let scheme = if text.contains("://") { "" } else { "http://" };
            anyhow::Ok((endpoint?, format!("{scheme}{text}").parse::<Uri>()?))
        };
        let unreachable_warnings = endpoints.iter().map(|_| Once::new()).collect();
        let (endpoints, uris) = endpoints.iter().map(parse).collect::<Result<_>>()?;
        let mut target =
            Self { endpoints, uris, unreachable_warnings, tls, issuer, caller_headers: Vec::new() };
        for caller in (0..KEYS_PER_USER).map(|number| format!("bench-{number}")) {
            target.caller_headers.push(match target.token(&caller) {
                Some(token) => format!("authorization: Bearer {token}"),
                None => format!("{}: {caller}", header::CALLER),
            });
        }
        Ok(target)
    }

    fn token(&self, user: &str) -> Option<String> {
        let (issuer, claims) = self.issuer.as_ref()?;
        Some(issuer.token(&Claims { subject: user.to_owned(), ..claims.clone() }))
    }

    pub(crate) fn endpoint_count(&self) -> usize {
        self.endpoints.len()
    }

    /// The configuration of the client library for `user`, which starts with endpoint number `first`.
    pub(crate) fn config(&self, user: &str, first: usize) -> Result<Config> {
        let mut endpoints = self.endpoints.clone();
        endpoints.rotate_left(first % self.endpoints.len().max(1));
        let config = Config::new(endpoints, user.parse()?)?;
        let Some(token) = self.token(user) else { return Ok(config) };
        Ok(config.with_tokens(Arc::new(token.parse::<Token>()?)))
    }

    /// A transport of the client library, with its own connection pool.
    pub(crate) fn transport(&self) -> Result<HttpTransport> {
        Ok(HttpTransport::with_tls(self.config("bench", 0)?, self.tls.clone()))
    }

    pub(crate) async fn open(&self, endpoint: usize) -> Result<Connection, AttemptFailure> {
        let (connector, uri) = (Connector::with_tls(self.tls.clone()), self.uris[endpoint].clone());
        Connection::open(connector, uri).await.inspect_err(|_| {
            self.unreachable_warnings[endpoint].call_once(|| {
                let endpoint = &self.endpoints[endpoint];
                output::warn(format_args!(
                    "cannot connect to {endpoint}; trying the other endpoints"
                ));
            });
        })
    }

    /// Writes the request for fetch `number` from `user`. Its retries get the same idempotency key.
    pub(crate) fn write_fetch(
        &self,
        request: &mut Vec<u8>,
        endpoint: usize,
        user: &UserId,
        access_key: Option<AccessKey>,
        number: u32,
    ) -> io::Result<()> {
        let nameless = access_key.map(|key| format!("{}: {}", header::ACCESS_KEY, key.to_text()));
        request.clear();
        write!(
            request,
            "POST {path} HTTP/1.1\r\nhost: {host}\r\n{caller}\r\n{idempotency_key}: {user}-{number:020}\r\n\
             content-type: application/json\r\ncontent-length: 2\r\n\r\n{{}}",
            path = path::user_bundles(user),
            host = authority(&self.uris[endpoint]),
            caller = nameless.as_ref().unwrap_or(&self.caller_headers[number as usize]),
            idempotency_key = header::IDEMPOTENCY_KEY,
        )
    }
}

fn authority(uri: &Uri) -> &str {
    uri.authority().map_or("", |authority| authority.as_str())
}
