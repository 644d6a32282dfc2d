//! How connections are made: over TCP, with TLS for `https`, or by a [`Dial`] of the application, which
//! brings TLS of its own.

use std::{
    error::Error,
    fmt,
    future::Future,
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use http_body_util::Full;
#[cfg(feature = "tls")]
use hyper::http::uri::Scheme;
use hyper::{Request, Response, Uri};
use hyper_util::{
    client::legacy::{
        Client,
        connect::{Connected, Connection, HttpConnector},
    },
    rt::{TokioExecutor, TokioIo, TokioTimer},
};
use tokio::io::{AsyncRead, AsyncWrite};
use tower_service::Service;

#[cfg(feature = "tls")]
use super::Tls;
use crate::transport::AttemptFailure;

/// A stream of bytes to a node, over which the transport speaks HTTP/1.1. Every stream of tokio is one.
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

    /// Connects for calls with an access key, which must not identify the device. Override it if [`dial`](Self::dial)
    /// shows a client certificate or resumes TLS sessions, or to send these calls through a proxy that hides the address.
    fn dial_nameless(&self, address: &str) -> Dialing {
        self.dial(address)
    }
}

/// Makes all connections with [`Dial::dial_nameless`].
struct NamelessDial(Arc<dyn Dial>);

impl Dial for NamelessDial {
    fn dial(&self, address: &str) -> Dialing {
        self.0.dial_nameless(address)
    }
}

/// Makes the connections of a hyper client to nodes: over TCP, with TLS for `https`. For operators'
/// tools; a device has [`HttpTransport`](super::HttpTransport).
#[derive(Clone)]
pub struct Connector(ConnectorKind);

#[derive(Clone)]
enum ConnectorKind {
    Tcp {
        http: HttpConnector,
        #[cfg(feature = "tls")]
        tls: Tls,
    },
    Other(Arc<dyn Dial>),
}

impl Connector {
    /// Over `https` trusts the authorities that browsers trust.
    pub fn new() -> Self {
        Self(ConnectorKind::Tcp {
            http: tcp(),
            #[cfg(feature = "tls")]
            tls: Tls::public(),
        })
    }

    /// Over `https`, trusts what `tls` trusts.
    #[cfg(feature = "tls")]
    pub fn with_tls(tls: Tls) -> Self {
        Self(ConnectorKind::Tcp { http: tcp(), tls })
    }

    pub(super) fn with_dial(dial: Arc<dyn Dial>) -> Self {
        Self(ConnectorKind::Other(dial))
    }

    /// A connector whose connections a node cannot link to any other, except by their address and their time.
    pub(super) fn nameless(&self) -> Self {
        match &self.0 {
            #[cfg(feature = "tls")]
            ConnectorKind::Tcp { tls, .. } => Self::with_tls(tls.without_resumption()),
            #[cfg(not(feature = "tls"))]
            ConnectorKind::Tcp { .. } => self.clone(),
            ConnectorKind::Other(dial) => Self::with_dial(Arc::new(NamelessDial(Arc::clone(dial)))),
        }
    }
}

impl Default for Connector {
    fn default() -> Self {
        Self::new()
    }
}

fn tcp() -> HttpConnector {
    let mut http = HttpConnector::new();
    http.set_nodelay(true);
    http.enforce_http(false);
    http
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.0 {
            ConnectorKind::Tcp { .. } => "Tcp",
            ConnectorKind::Other(_) => "Other",
        })
    }
}

type BoxError = Box<dyn Error + Send + Sync>;

impl Service<Uri> for Connector {
    type Response = TokioIo<Box<dyn NodeConnection>>;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, BoxError>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        match &mut self.0 {
            ConnectorKind::Tcp { http, .. } => Poll::Ready(Ok(ready!(http.poll_ready(cx))?)),
            ConnectorKind::Other(_) => Poll::Ready(Ok(())),
        }
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        match &mut self.0 {
            #[cfg(feature = "tls")]
            ConnectorKind::Tcp { http, tls } if uri.scheme() == Some(&Scheme::HTTPS) => {
                let (host, tls) = (uri.host().unwrap_or_default().to_owned(), tls.clone());
                let connecting = http.call(uri);
                Box::pin(async move {
                    let stream = tls.connect(&host, connecting.await?.into_inner()).await?;
                    Ok(TokioIo::new(Box::new(stream) as Box<dyn NodeConnection>))
                })
            }
            ConnectorKind::Tcp { http, .. } => {
                let connecting = http.call(uri);
                Box::pin(async move {
                    let stream = connecting.await?.into_inner();
                    Ok(TokioIo::new(Box::new(stream) as Box<dyn NodeConnection>))
                })
            }
            ConnectorKind::Other(dial) => {
                let dialing = dial.dial(uri.authority().map_or("", |authority| authority.as_str()));
                Box::pin(async move { Ok(TokioIo::new(dialing.await?)) })
            }
        }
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
            if error.is_connect() { AttemptFailure::Connect } else { AttemptFailure::Lost }
        })
    }
}
