//! The HTTP client with which a node reaches the token issuer and the witnesses.

use std::{
    error::Error,
    iter,
    path::Path,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use axum::{
    BoxError,
    http::{Request, Response, Uri},
};
use futures_util::future::BoxFuture;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Bytes;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::{
    client::legacy::Client,
    rt::{TokioExecutor, TokioIo},
};
use oncekey_http::NodeConnection;
use oncekey_raft::environment::Network;
use tokio::time::timeout;
use tower_service::Service;

use crate::tls::{self, LoadError};

type Opened = Box<dyn NodeConnection>;

#[derive(Clone)]
pub(crate) struct HttpsClient {
    client: Client<HttpsConnector<Connector>, Full<Bytes>>,
    connector: Connector,
}

impl HttpsClient {
    /// Sends `request` and reads the whole response, which may have up to `max_bytes`. The time
    /// `limit` begins after the DNS lookup. The error is a phrase for a log line or an alarm.
    pub(crate) async fn send(
        &self,
        request: Request<Full<Bytes>>,
        limit: Duration,
        max_bytes: usize,
    ) -> Result<Response<Bytes>, String> {
        self.connector.resolve(request.uri()).await.map_err(|error| error.to_string())?;

        let exchange = async {
            let response = self.client.request(request).await.map_err(|error| cause(&error))?;
            let (head, body) = response.into_parts();
            let body = match Limited::new(body, max_bytes).collect().await {
                Ok(body) => body.to_bytes(),
                // An error page may be long, and its status says enough.
                Err(_) if !head.status.is_success() => Bytes::new(),
                Err(_) => return Err("the response is incomplete or too long".to_owned()),
            };
            Ok(Response::from_parts(head, body))
        };

        let late = |_| format!("it did not respond within {} s", limit.as_secs());
        timeout(limit, exchange).await.map_err(late)?
    }
}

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

/// Returns the text of the innermost error, because hyper's own error says only that it could not
/// connect.
fn cause(error: &(dyn Error + 'static)) -> String {
    let root = iter::successors(Some(error), |&error| error.source()).last().unwrap_or(error);
    // rustls explains the other common certificate errors in words, but gives only the name of this
    // one.
    root.to_string().replace("UnknownIssuer", "it is from an unknown authority (UnknownIssuer)")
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
        HttpsClient { client: Client::builder(TokioExecutor::new()).build(secured), connector }
    }))
}

/// Connects through the node's [`Network`], so that the simulator can replace it.
#[derive(Clone)]
struct Connector {
    network: Arc<dyn Network>,
    /// The client library's connector, which makes only the connections through a proxy.
    proxies: oncekey_http::Connector,
}

impl Connector {
    /// Resolves the host of `url`, or that of its proxy.
    async fn resolve(&self, url: &Uri) -> Result<(), BoxError> {
        match self.proxies.proxy_for(url)? {
            Some(_) => Ok(self.proxies.resolve(url).await?),
            None => Ok(self.network.resolve(&address_of(url)).await?),
        }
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
    use std::{env, thread};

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
            let url = Uri::from_static("http://node.example/tile");
            connector.resolve(&url).await.unwrap();
            let client = Client::builder(TokioExecutor::new()).build::<_, Full<Bytes>>(connector);
            let error = cause(&client.get(url).await.unwrap_err());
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
