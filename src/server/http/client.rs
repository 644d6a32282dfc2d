//! The HTTP client with which a node reaches the token issuer and the witnesses.

use std::{
    error::Error,
    io, iter,
    path::Path,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use axum::http::Uri;
use futures_util::future::BoxFuture;
use http_body_util::Full;
use hyper::body::Bytes;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::{
    client::{
        legacy::{
            Client,
            connect::{Connected, Connection, proxy::Tunnel},
        },
        proxy::matcher::{Intercept, Matcher},
    },
    rt::{TokioExecutor, TokioIo},
};
use oncekey_raft::environment::{Network, Stream};
use rustls::crypto::ring;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tower_service::Service;

use crate::tls::{self, LoadError};

/// These hosts bypass the proxy, which would resolve them to its own machine.
const THIS_MACHINE: [&str; 3] = ["localhost", "127.0.0.1", "[::1]"];

pub(crate) type HttpsClient = Client<HttpsConnector<Connector>, Full<Bytes>>;

/// Makes a client that trusts the CA certificates in the file `authorities`, or else those of the machine. Returns
/// none if the machine has none.
pub(crate) fn new(
    network: Arc<dyn Network>,
    authorities: Option<&Path>,
) -> Result<Option<HttpsClient>, LoadError> {
    build(Connector { network, proxies: None }, authorities)
}

/// Like [`new`], through the HTTP proxies that the environment names. A witness runs in somebody else's network.
pub(crate) fn with_proxies(
    network: Arc<dyn Network>,
    authorities: Option<&Path>,
) -> Result<Option<HttpsClient>, LoadError> {
    build(Connector { network, proxies: Some(Arc::new(Matcher::from_env())) }, authorities)
}

/// The innermost error, since hyper's own says only that it could not connect.
pub(crate) fn cause(error: &(dyn Error + 'static)) -> String {
    let root = iter::successors(Some(error), |&error| error.source()).last().unwrap_or(error);
    // rustls describes the other common faults of a certificate in words.
    root.to_string().replace("UnknownIssuer", "it is from an unknown authority (UnknownIssuer)")
}

fn build(
    connector: Connector,
    authorities: Option<&Path>,
) -> Result<Option<HttpsClient>, LoadError> {
    let builder = HttpsConnectorBuilder::new();
    let builder = match authorities {
        Some(path) => Some(builder.with_tls_config(tls::client(path)?)),
        None => builder.with_provider_and_native_roots(ring::default_provider()).ok(),
    };
    Ok(builder.map(|builder| {
        let connector = builder.https_or_http().enable_http1().wrap_connector(connector);
        Client::builder(TokioExecutor::new()).build(connector)
    }))
}

/// Connects through the node's [`Network`], so that the simulator can replace it.
#[derive(Clone)]
pub(crate) struct Connector {
    network: Arc<dyn Network>,
    proxies: Option<Arc<Matcher>>,
}

async fn tunnel(
    network: Arc<dyn Network>,
    proxy: &Intercept,
    address: &str,
) -> io::Result<TokioIo<Opened>> {
    let failed =
        |why: &str| io::Error::other(format!("the proxy {} has failed: {why}", proxy.uri()));
    if proxy.uri().scheme_str() != Some("http") {
        return Err(failed("only the scheme http is supported"));
    }
    let mut tunnel = Tunnel::new(proxy.uri().clone(), Connector { network, proxies: None });
    if let Some(credentials) = proxy.basic_auth() {
        tunnel = tunnel.with_auth(credentials.clone());
    }
    let target = address.parse().map_err(io::Error::other)?;
    tunnel.call(target).await.map_err(|error| failed(&cause(&error)))
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Opened>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<TokioIo<Opened>>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        let Self { network, proxies } = self.clone();
        Box::pin(async move {
            let port = if url.scheme_str() == Some("https") { 443 } else { 80 };
            let port = url.port_u16().unwrap_or(port);
            let host = url.host().unwrap_or_default();
            let address = format!("{host}:{port}");
            let proxies = proxies.filter(|_| !THIS_MACHINE.contains(&host));
            match proxies.and_then(|proxies| proxies.intercept(&url)) {
                Some(proxy) => tunnel(network, &proxy, &address).await,
                None => Ok(TokioIo::new(Opened(network.connect(&address).await?))),
            }
        })
    }
}

/// An open connection. It only adds hyper's trait `Connection` to the stream.
pub(crate) struct Opened(Box<dyn Stream>);

impl Connection for Opened {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl AsyncRead for Opened {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Opened {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use oncekey_raft::environment::Tcp;
    use tokio::{
        io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
        net::TcpListener,
    };

    use super::*;

    #[tokio::test]
    async fn a_witness_asks_its_proxy_and_reports_why_that_refuses() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxies = Matcher::builder().all(listener.local_addr().unwrap().to_string()).build();
        let connector = Connector { network: Arc::new(Tcp), proxies: Some(Arc::new(proxies)) };
        let client = Client::builder(TokioExecutor::new()).build::<_, Full<Bytes>>(connector);
        let proxy = tokio::spawn(async move {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            let mut line = String::new();
            stream.read_line(&mut line).await.unwrap();
            stream.write_all(b"HTTP/1.1 407 Sign in\r\n\r\n").await.unwrap();
            line
        });
        let error = client.get(Uri::from_static("http://node.example/tile")).await.unwrap_err();
        assert!(cause(&error).contains("proxy authorization required"), "{}", cause(&error));
        assert_eq!(proxy.await.unwrap(), "CONNECT node.example:80 HTTP/1.1\r\n");
    }
}
