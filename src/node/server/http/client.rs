//! The connections over which a node reaches the token issuer and the witnesses.

use std::{
    io,
    path::Path,
    sync::Arc,
    task::{Context, Poll},
};

use axum::{BoxError, http::Uri};
use futures_util::future::BoxFuture;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::rt::TokioIo;
use oncekey_http::{IdleConnections, NodeConnection, OneAttemptClient, Resolve};
use oncekey_raft::environment::Network;
use tower_service::Service;

use crate::tls::{self, LoadError};

type Opened = Box<dyn NodeConnection>;

pub(crate) type HttpsClient = OneAttemptClient<HttpsConnector<Connector>>;

/// Makes a client that trusts the CA certificates in the file `authorities`, or else those of the
/// machine. Returns `None` if no file is given and the machine has no CA certificates.
pub(crate) fn new(
    network: Arc<dyn Network>,
    authorities: Option<&Path>,
) -> Result<Option<HttpsClient>, LoadError> {
    let proxies = oncekey_http::Connector::new().without_proxy();
    build(Connector { network, proxies }, authorities)
}

/// Like [`new`], but uses the proxies from the environment variables. This is for witnesses,
/// which run in other people's networks.
pub(crate) fn with_proxies(
    network: Arc<dyn Network>,
    authorities: Option<&Path>,
) -> Result<Option<HttpsClient>, LoadError> {
    build(Connector { network, proxies: oncekey_http::Connector::new() }, authorities)
}

fn build(
    connector: Connector,
    authorities: Option<&Path>,
) -> Result<Option<HttpsClient>, LoadError> {
    let builder = HttpsConnectorBuilder::new();
    let builder = match authorities {
        Some(path) => Some(builder.with_tls_config(tls::client(path)?)),
        None => builder.with_provider_and_native_roots(oncekey_http::crypto_provider()).ok(),
    };

    Ok(builder.map(|builder| {
        let secured = builder.https_or_http().enable_http1().wrap_connector(connector.clone());
        OneAttemptClient::new(secured, Arc::new(connector), IdleConnections::Keep)
            .tolerating_unreadable_error_bodies()
    }))
}

/// Connects through the node's [`Network`], so that the simulator can replace it.
#[derive(Clone)]
pub(crate) struct Connector {
    network: Arc<dyn Network>,
    /// The client library's connector, which makes only the connections through a proxy.
    proxies: oncekey_http::Connector,
}

impl Resolve for Connector {
    fn resolve<'a>(&'a self, url: &'a Uri) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            match self.proxies.proxy_for(url).map_err(io::Error::other)? {
                Some(_) => self.proxies.resolve(url).await,
                None => self.network.resolve(&address_of(url)).await,
            }
        })
    }
}

fn address_of(url: &Uri) -> String {
    let usual_port = if url.scheme_str() == Some("https") { 443 } else { 80 };
    format!("{}:{}", url.host().unwrap_or_default(), url.port_u16().unwrap_or(usual_port))
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Opened>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<TokioIo<Opened>, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        let Self { network, proxies } = self.clone();
        let address = address_of(&url);
        Box::pin(async move {
            let opened: Opened = match proxies.proxy_for(&url)? {
                Some(proxy) => proxies.tunnel(&proxy, address.parse()?).await?,
                None => Box::new(network.connect(&address).await?),
            };
            Ok(TokioIo::new(opened))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::{env, thread, time::Duration};

    use axum::http::Request;
    use oncekey_raft::environment::Tcp;
    use tokio::{
        io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
        net::TcpListener,
        process::Command,
    };

    use super::*;

    /// A test cannot change its own environment, so this one runs again as a child process.
    #[tokio::test]
    async fn a_witness_asks_its_proxy_and_reports_why_that_refuses() {
        if env::var_os("IS_WITNESS").is_some() {
            let connector = Connector { network: Arc::new(Tcp), proxies: Default::default() };
            let resolver = Arc::new(connector.clone());
            let client = OneAttemptClient::new(connector, resolver, IdleConnections::Keep);
            let request = Request::get("http://node.example/tile").body(Default::default());
            let response = client.send(request.unwrap(), Duration::from_secs(60), 0).await;
            let error = response.unwrap_err().to_string();
            assert!(error.contains("proxy authorization required"), "{error}");
            return;
        }

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let proxy = tokio::spawn(async move {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            let mut line = String::new();
            stream.read_line(&mut line).await.unwrap();
            stream.write_all(b"HTTP/1.1 407 Sign in\r\n\r\n").await.unwrap();
            line
        });

        let mut child = Command::new(env::current_exe().unwrap());
        child.arg(thread::current().name().unwrap());
        child.envs([("IS_WITNESS", "1"), ("HTTP_PROXY", address.as_str()), ("NO_PROXY", "")]);
        let output = child.output().await.unwrap();
        assert!(output.status.success() && proxy.is_finished(), "{output:?}");
        assert_eq!(proxy.await.unwrap(), "CONNECT node.example:80 HTTP/1.1\r\n");
    }
}
