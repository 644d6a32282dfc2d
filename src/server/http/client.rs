//! A client for other servers: those with the keys of tokens, and witnesses.

use std::{
    io,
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
    client::legacy::{
        Client,
        connect::{Connected, Connection},
    },
    rt::{TokioExecutor, TokioIo},
};
use oncekey_raft::environment::{Network, Stream};
use rustls::crypto::ring;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tower_service::Service;

use crate::tls::{self, LoadError};

pub(crate) type HttpsClient = Client<HttpsConnector<Connector>, Full<Bytes>>;

/// Makes a client that trusts the CA certificates in the file `authorities`, or else those of the machine. Returns
/// none if the machine has none.
pub(crate) fn new(
    network: Arc<dyn Network>,
    authorities: Option<&Path>,
) -> Result<Option<HttpsClient>, LoadError> {
    let builder = HttpsConnectorBuilder::new();
    let builder = match authorities {
        Some(path) => Some(builder.with_tls_config(tls::client(path)?)),
        None => builder.with_provider_and_native_roots(ring::default_provider()).ok(),
    };
    Ok(builder.map(|builder| {
        let connector = builder.https_or_http().enable_http1().wrap_connector(Connector(network));
        Client::builder(TokioExecutor::new()).build(connector)
    }))
}

/// Connects through the node's [`Network`], so that the simulator can replace it.
#[derive(Clone)]
pub(crate) struct Connector(Arc<dyn Network>);

impl Service<Uri> for Connector {
    type Response = TokioIo<Opened>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<TokioIo<Opened>>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        let network = Arc::clone(&self.0);
        Box::pin(async move {
            let port = if url.scheme_str() == Some("https") { 443 } else { 80 };
            let port = url.port_u16().unwrap_or(port);
            let address = format!("{}:{port}", url.host().unwrap_or_default());
            Ok(TokioIo::new(Opened(network.connect(&address).await?)))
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
