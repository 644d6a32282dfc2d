//! How connections are made: over TCP or through a proxy, with TLS for `https`, or by a [`Dial`] of the application, which
//! brings TLS of its own.

use std::{
    error::Error,
    fmt,
    future::Future,
    io, iter,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use http_body_util::Full;
#[cfg(feature = "tls")]
use hyper::http::uri::Scheme;
use hyper::{Request, Response, Uri};
use hyper_util::{
    client::{
        legacy::{
            Client,
            connect::{
                Connected, Connection, HttpConnector,
                proxy::{SocksV5, Tunnel},
            },
        },
        proxy::matcher::Intercept,
    },
    rt::{TokioExecutor, TokioIo, TokioTimer},
};
use tokio::io::{AsyncRead, AsyncWrite};
use tower_service::Service;

#[cfg(feature = "tls")]
use super::tls::{self, Tls};
use super::{
    link::{ConnectedAt, LinkMonitor},
    metered::Metered,
    proxies::Proxies,
};
use crate::{
    platform::Instant,
    transport::{AttemptFailure, NetworkError},
};

const SOCKS_PORT: u16 = 1080;

/// A stream of bytes to a node, over which the transport speaks HTTP/1.1. Every stream of tokio is one.
pub trait NodeConnection: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> NodeConnection for T {}

impl Connection for Box<dyn NodeConnection> {
    fn connected(&self) -> Connected {
        Connected::new().extra(ConnectedAt(Instant::now()))
    }
}

/// A connection that [`Dial::dial`] is making.
pub type Dialing = Pin<Box<dyn Future<Output = io::Result<Box<dyn NodeConnection>>> + Send>>;

/// Makes connections to nodes.
pub trait Dial: Send + Sync + 'static {
    /// Connects to the node at `address`, as `host:port`.
    fn dial(&self, address: &str) -> Dialing;

    /// Connects for calls with an access key, which must not identify the device. Override it if [`dial`](Self::dial)
    /// shows a client certificate or resumes TLS sessions, or to send these calls through a proxy that hides the address.
    fn dial_anonymous(&self, address: &str) -> Dialing {
        self.dial(address)
    }
}

/// Makes all connections with [`Dial::dial_anonymous`].
struct AnonymousDial(Arc<dyn Dial>);

impl Dial for AnonymousDial {
    fn dial(&self, address: &str) -> Dialing {
        self.0.dial_anonymous(address)
    }
}

/// Makes the connections of a hyper client to nodes: over TCP, with TLS for `https`. For operators'
/// tools; a device has [`HttpTransport`](super::HttpTransport).
#[derive(Clone)]
pub struct Connector {
    /// It replaces TCP, the proxies and TLS.
    dial: Option<Arc<dyn Dial>>,
    proxies: Option<Arc<Proxies>>,
    #[cfg(feature = "tls")]
    pub(super) tls: Tls,
    /// A proxy is trusted by the system's store, whatever authorities are configured for the nodes.
    #[cfg(feature = "tls")]
    proxy_tls: Tls,
    pub(super) link: Arc<LinkMonitor>,
}

type Stream = Box<dyn NodeConnection>;

impl Connector {
    /// Trusts the system's certificate store, and uses the proxies that the environment names.
    pub fn new() -> Self {
        #[cfg(feature = "tls")]
        let tls = Tls::system();
        Self {
            dial: None,
            proxies: Some(Arc::new(Proxies::from_env())),
            #[cfg(feature = "tls")]
            proxy_tls: tls.without_resumption(),
            #[cfg(feature = "tls")]
            tls,
            link: Arc::default(),
        }
    }

    /// Over `https`, trusts what `tls` trusts.
    #[cfg(feature = "tls")]
    pub fn with_tls(tls: Tls) -> Self {
        Self { tls, ..Self::new() }
    }

    /// The same connector, which ignores the proxy variables.
    #[must_use]
    pub fn without_proxy(self) -> Self {
        Self { proxies: None, ..self }
    }

    pub(super) fn with_dial(dial: Arc<dyn Dial>) -> Self {
        Self { dial: Some(dial), ..Self::new() }
    }

    /// A connector whose connections a node cannot link to any other, except by their address and their time.
    pub(super) fn anonymous(&self) -> Self {
        Self {
            dial: self.dial.clone().map(|dial| Arc::new(AnonymousDial(dial)) as Arc<dyn Dial>),
            #[cfg(feature = "tls")]
            tls: self.tls.without_resumption(),
            ..self.clone()
        }
    }

    async fn connect(&self, uri: Uri) -> Result<Stream, NetworkError> {
        if let Some(dial) = &self.dial {
            let address = uri.authority().map_or("", |authority| authority.as_str());
            return self.meter(dial.dial(address)).await;
        }
        let proxy = self.proxies.as_ref().map_or(Ok(None), |proxies| proxies.select(&uri))?;
        let stream = match proxy {
            Some(proxy) => self.tunnel(&proxy, uri.clone()).await?,
            None => self.meter(tcp(uri.clone())).await?,
        };
        #[cfg(feature = "tls")]
        if uri.scheme() == Some(&Scheme::HTTPS) {
            let handshake = self.tls.connect(uri.host().unwrap_or_default(), stream).await;
            return Ok(Box::new(handshake.map_err(|error| tls::cause_of(&error))?));
        }
        Ok(stream)
    }

    async fn meter<S: NodeConnection, E: Error + 'static>(
        &self,
        connecting: impl Future<Output = Result<S, E>>,
    ) -> Result<Stream, NetworkError> {
        let started = Instant::now();
        let stream = connecting.await.map_err(|error| cause_of(&error))?;
        self.link.note_connection(started);
        Ok(Box::new(Metered::new(stream, Arc::clone(&self.link))))
    }

    /// Plain HTTP gets a tunnel, too. Otherwise the proxy could put anonymous and identified requests on one connection.
    async fn tunnel(&self, proxy: &Intercept, node: Uri) -> Result<Stream, NetworkError> {
        let direct = Self {
            proxies: None,
            #[cfg(feature = "tls")]
            tls: self.proxy_tls.clone(),
            ..self.clone()
        };
        let address = proxy.uri();
        let opened = match address.scheme_str() {
            Some("socks5" | "socks5h") => {
                let mut socks = SocksV5::new(with_socks_port(address), direct);
                if let Some((user, password)) = proxy.raw_auth() {
                    socks = socks.with_auth(user.to_owned(), password.to_owned());
                }
                socks.call(node).await.map_err(|error| proxy_failure(&error))
            }
            Some(scheme) if scheme == "http" || scheme == "https" && cfg!(feature = "tls") => {
                let mut tunnel = Tunnel::new(address.clone(), direct);
                if let Some(credentials) = proxy.basic_auth() {
                    tunnel = tunnel.with_auth(credentials.clone());
                }
                tunnel.call(node).await.map_err(|error| proxy_failure(&error))
            }
            _ => Err("this scheme is not supported".to_owned()),
        };
        // The address has no credentials in it.
        opened
            .map(TokioIo::into_inner)
            .map_err(|why| NetworkError::Proxy(format!("{address}: {why}")))
    }
}

impl Default for Connector {
    fn default() -> Self {
        Self::new()
    }
}

/// Adds the default SOCKS port if there is none. hyper would otherwise connect to the HTTP port.
fn with_socks_port(proxy: &Uri) -> Uri {
    let host = proxy.host().unwrap_or_default();
    let port = proxy.port_u16().unwrap_or(SOCKS_PORT);
    format!("socks5://{host}:{port}").parse().unwrap_or_else(|_| proxy.clone())
}

async fn tcp(uri: Uri) -> Result<impl NodeConnection, impl Error> {
    let mut http = HttpConnector::new();
    http.set_nodelay(true);
    http.enforce_http(false);
    http.call(uri).await.map(TokioIo::into_inner)
}

fn root_of<'a>(error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    iter::successors(Some(error), |&error| error.source()).last().unwrap_or(error)
}

fn cause_of(error: &(dyn Error + 'static)) -> NetworkError {
    let root = root_of(error);
    if let Some(known) = root.downcast_ref::<NetworkError>() {
        return known.clone();
    }
    // Neither hyper nor the standard library has a type for this failure.
    if error.to_string().starts_with("dns error") {
        return NetworkError::NameNotResolved;
    }
    match root.downcast_ref().map(io::Error::kind) {
        Some(io::ErrorKind::ConnectionRefused) => NetworkError::ConnectionRefused,
        _ => NetworkError::Other(root.to_string()),
    }
}

/// Describes the cause in a few words. The message of a [`NetworkError`] does not fit, because its advice is about
/// nodes.
fn proxy_failure(error: &(dyn Error + 'static)) -> String {
    match cause_of(error) {
        NetworkError::Other(why) | NetworkError::Tls(why) => why,
        known => known.kind().replace('_', " "),
    }
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connector").finish_non_exhaustive()
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Stream>;
    type Error = NetworkError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, NetworkError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), NetworkError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move { connector.connect(uri).await.map(TokioIo::new) })
    }
}

pub(super) type ReplyBody = hyper::body::Incoming;

/// Sends requests over connections that carry nothing else.
#[derive(Clone, Debug)]
pub(super) struct Connections(Client<Connector, Full<Bytes>>);

impl Connections {
    pub(super) fn new(connector: Connector, idle: usize, timeout: Duration) -> Self {
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(timeout)
            .pool_max_idle_per_host(idle)
            // The transport must see every attempt, to know whether a request may have been carried out.
            .retry_canceled_requests(false)
            .build(connector);
        Self(client)
    }

    pub(super) async fn response(
        &self,
        request: Request<Full<Bytes>>,
    ) -> Result<Response<ReplyBody>, AttemptFailure> {
        self.0.request(request).await.map_err(|error| {
            if error.is_connect() {
                AttemptFailure::Network(cause_of(&error))
            } else {
                AttemptFailure::Lost
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_socks_proxy_without_a_port_has_the_standard_one() {
        for (proxy, address) in [("socks5h://proxy", "proxy:1080"), ("socks5://[::1]:9", "[::1]:9")]
        {
            assert_eq!(with_socks_port(&proxy.parse().unwrap()).authority().unwrap(), address);
        }
    }
}
