//! How connections are made: over TCP or through a proxy, with TLS for `https`, or by a [`Dial`] of
//! the application, which brings TLS of its own.

use std::{
    error::Error,
    future::Future,
    io, iter,
    pin::{Pin, pin},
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
                Connected, Connection,
                proxy::{SocksV5, Tunnel},
            },
        },
        proxy::matcher::Intercept,
    },
    rt::{TokioExecutor, TokioIo, TokioTimer},
};
use oncekey_types::debug_only;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tower_service::Service;

#[cfg(feature = "tls")]
use crate::tls::{self, Tls};
use crate::{
    AttemptFailure, NetworkError,
    link::Link,
    metered::Metered,
    proxies::Proxies,
    runtime::{Instant, timeout},
    tcp::{DnsError, TcpConnector},
};

/// How long a cached DNS answer may be used while a new lookup is slow or fails. The time is short,
/// as in browsers, because devices change networks.
const DNS_ANSWER_LIFETIME: Duration = Duration::from_secs(60);

/// A stream of bytes to a node, over which the transport speaks HTTP/1.1. It is implemented for
/// tokio's streams, such as `TcpStream`.
pub trait NodeConnection: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> NodeConnection for T {}

impl Connection for Box<dyn NodeConnection> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

/// A connection that [`Dial::dial`] is making.
pub type Dialing = Pin<Box<dyn Future<Output = io::Result<Box<dyn NodeConnection>>> + Send>>;

/// Makes connections to nodes.
pub trait Dial: Send + Sync + 'static {
    /// Connects to the node at `address`, as `host:port`.
    fn dial(&self, address: &str) -> Dialing;

    /// Connects for calls with an access key, which must not identify the device. Override it if
    /// [`dial`](Self::dial) shows a client certificate or resumes TLS sessions, or to send these
    /// calls through a proxy that hides the address.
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

/// Makes the connections of a hyper client to nodes: over TCP, with TLS for `https`. It is meant
/// for operators' tools; devices use [`HttpTransport`](super::HttpTransport).
#[derive(Clone)]
pub struct Connector {
    /// The application's way to connect. If it is set, TCP, the proxies and TLS are not used.
    dial: Option<Arc<dyn Dial>>,
    proxies: Option<Arc<Proxies>>,
    pub(crate) tcp: TcpConnector,
    #[cfg(feature = "tls")]
    pub(crate) tls: Tls,
    /// A proxy's certificate is verified against the system's store, whatever authorities are
    /// configured for the nodes.
    #[cfg(feature = "tls")]
    proxy_tls: Tls,
    pub(crate) link: Arc<Link>,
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
            tcp: TcpConnector::new(DNS_ANSWER_LIFETIME),
            #[cfg(feature = "tls")]
            proxy_tls: tls.without_resumption(),
            #[cfg(feature = "tls")]
            tls,
            link: Arc::default(),
        }
    }

    /// Like [`new`](Self::new), but verifies `https` endpoints with `tls`.
    #[cfg(feature = "tls")]
    pub fn with_tls(tls: Tls) -> Self {
        Self { tls, ..Self::new() }
    }

    /// Makes the connector ignore the proxy variables of the environment.
    #[must_use]
    pub fn without_proxy(self) -> Self {
        Self { proxies: None, ..self }
    }

    pub(crate) fn with_dial(dial: Arc<dyn Dial>) -> Self {
        Self { dial: Some(dial), ..Self::new() }
    }

    /// Returns a connector for anonymous calls. A node cannot link its connections to any others,
    /// except by IP address and timing.
    pub fn anonymous(&self) -> Self {
        Self {
            dial: self.dial.clone().map(|dial| Arc::new(AnonymousDial(dial)) as Arc<dyn Dial>),
            #[cfg(feature = "tls")]
            tls: self.tls.without_resumption(),
            ..self.clone()
        }
    }

    /// Resolves the host of `uri`, or that of its proxy, so that connecting need not wait for DNS.
    ///
    /// # Errors
    ///
    /// Fails if the proxy variable is invalid, or the name cannot be resolved.
    pub async fn resolve(&self, uri: &Uri) -> io::Result<()> {
        let proxy = self.proxy_for(uri).map_err(io::Error::other)?;
        let address = address_of(proxy.as_ref().map_or(uri, Intercept::uri));

        // The lookup has a timeout of its own. Report progress every second while it runs, so that
        // the timeouts of the waiting requests do not expire first.
        let started = Instant::now();
        let mut lookup = pin!(self.tcp.resolve(&address));
        loop {
            match timeout(Duration::from_secs(1), &mut lookup).await {
                Ok(resolved) => return resolved.map(drop),
                Err(_) => self.link.note_connection(started),
            }
        }
    }

    /// Returns the proxy through which `uri` is reached, or `None` for a direct connection.
    ///
    /// # Errors
    ///
    /// Fails if the proxy variable is invalid.
    pub fn proxy_for(&self, uri: &Uri) -> Result<Option<Intercept>, NetworkError> {
        self.proxies.as_ref().map_or(Ok(None), |proxies| proxies.select(uri))
    }

    /// Opens a connection to the node at `uri`, including the proxy's tunnel and the TLS handshake.
    async fn connect(&self, uri: Uri) -> Result<Stream, NetworkError> {
        let started = Instant::now();
        let failed = |error: io::Error| cause_of(&error);
        if let Some(dial) = &self.dial {
            let address = uri.authority().map_or("", |authority| authority.as_str());
            return Ok(self.meter(dial.dial(address).await.map_err(failed)?, started));
        }

        let address = address_of(&uri);
        #[cfg_attr(
            not(feature = "tls"),
            expect(unused_variables, reason = "only TLS needs the peer")
        )]
        let (peer, stream) = match self.proxy_for(&uri)? {
            Some(proxy) => (None, self.tunnel(&proxy, uri.clone()).await?),
            None => {
                self.resolve(&uri).await.map_err(failed)?;
                let stream = self.tcp.connect(&address).await.map_err(failed)?;
                (stream.peer_addr().ok(), self.meter(stream, started))
            }
        };

        #[cfg(feature = "tls")]
        if uri.scheme() == Some(&Scheme::HTTPS) {
            let handshake = self.tls.connect(uri.host().unwrap_or_default(), stream).await;
            let stream = handshake.map_err(|error| tls::cause_of(&error))?;
            if let Some(peer) = peer {
                self.tcp.note_answer(&address, peer);
            }
            return Ok(Box::new(stream));
        }
        Ok(stream)
    }

    /// Reports the new connection, and all bytes that arrive on it, as progress of the link.
    fn meter(&self, stream: impl NodeConnection, requested: Instant) -> Stream {
        self.link.note_connection(requested);
        Box::new(Metered::new(stream, Arc::clone(&self.link)))
    }

    /// Opens a tunnel to `node` through `proxy`. Plain HTTP is tunnelled too, because a proxy that
    /// forwards single requests could put anonymous and identified ones on the same connection.
    ///
    /// # Errors
    ///
    /// Fails if the proxy cannot be reached, or does not connect to `node`.
    pub async fn tunnel(&self, proxy: &Intercept, node: Uri) -> Result<Stream, NetworkError> {
        let direct = Self {
            proxies: None,
            #[cfg(feature = "tls")]
            tls: self.proxy_tls.clone(),
            ..self.clone()
        };

        let address = proxy.uri();
        let opened = match address.scheme_str() {
            Some("socks5" | "socks5h") => {
                let mut socks = SocksV5::new(address.clone(), direct);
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

        // The proxy's address contains no credentials, so the error may show it.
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

fn address_of(uri: &Uri) -> String {
    format!("{}:{}", uri.host().unwrap_or_default(), port_of(uri))
}

fn port_of(uri: &Uri) -> u16 {
    uri.port_u16().unwrap_or(match uri.scheme_str() {
        Some("https") => 443,
        Some("socks5" | "socks5h") => 1080,
        _ => 80,
    })
}

pub(crate) fn root_of<'a>(error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    iter::successors(Some(error), |&error| error.source()).last().unwrap_or(error)
}

/// Classifies a failure to connect by its root cause.
fn cause_of(error: &(dyn Error + 'static)) -> NetworkError {
    let root = root_of(error);
    if let Some(known) = root.downcast_ref::<NetworkError>() {
        return known.clone();
    }

    let wrapped = root.downcast_ref().and_then(io::Error::get_ref);
    if wrapped.is_some_and(|inner| inner.is::<DnsError>()) {
        return NetworkError::NameNotResolved;
    }
    match root.downcast_ref().map(io::Error::kind) {
        Some(io::ErrorKind::ConnectionRefused) => NetworkError::ConnectionRefused,
        _ => NetworkError::Other(root.to_string()),
    }
}

/// Describes the cause in a few words. The message of a [`NetworkError`] does not fit, because its
/// advice is about nodes.
fn proxy_failure(error: &(dyn Error + 'static)) -> String {
    match cause_of(error) {
        NetworkError::Other(why) | NetworkError::Tls(why) => why,
        known => known.kind().replace('_', " "),
    }
}

debug_only!(Connector {});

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

pub(crate) type ReplyBody = hyper::body::Incoming;

/// Gives hyper's pool the connections that were opened ahead of their requests, or else new ones.
#[derive(Clone)]
struct Preconnector {
    connector: Connector,
    ready: Arc<Mutex<Vec<Stream>>>,
}

impl Service<Uri> for Preconnector {
    type Response = TokioIo<Stream>;
    type Error = NetworkError;
    type Future = <Connector as Service<Uri>>::Future;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), NetworkError>> {
        self.connector.poll_ready(cx)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        match self.ready.lock().pop() {
            Some(stream) => Box::pin(async { Ok(TokioIo::new(stream)) }),
            None => self.connector.call(uri),
        }
    }
}

/// Sends requests to one node, over connections that carry nothing else.
pub(crate) struct Connections {
    client: Client<Preconnector, Full<Bytes>>,
    source: Preconnector,
}

debug_only!(Connections {});

impl Connections {
    pub(crate) fn new(connector: Connector, idle: usize, timeout: Duration) -> Self {
        let source = Preconnector { connector, ready: Arc::default() };
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(timeout)
            .pool_max_idle_per_host(idle)
            .build(source.clone());
        Self { client, source }
    }

    /// Opens a connection for a request that follows at once.
    pub(crate) async fn preconnect(&self, node: Uri) -> Result<(), AttemptFailure> {
        let stream = self.source.connector.connect(node).await.map_err(AttemptFailure::Network)?;
        self.source.ready.lock().push(stream);
        Ok(())
    }

    pub(crate) async fn response(
        &self,
        request: Request<Full<Bytes>>,
    ) -> Result<Response<ReplyBody>, AttemptFailure> {
        let response = self.client.request(request).await;
        // hyper may have used an idle connection instead of the one that was opened in advance.
        // Close that one now, because the pool's idle timer does not know of it.
        self.source.ready.lock().clear();

        response.map_err(|error| {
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
        for (proxy, port) in [("socks5h://proxy", 1080), ("socks5://[::1]:9", 9)] {
            assert_eq!(port_of(&proxy.parse().unwrap()), port);
        }
    }
}
