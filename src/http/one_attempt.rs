//! An HTTP client that makes one attempt for each request, and leaves retries to its caller.
//! Operators' tools reach nodes with it, and a node reaches the token issuer and the witnesses.
//!
//! The caller brings the connector, because these users need different connections: a node connects
//! through a network that the simulator can replace, and to servers that may have only TLS 1.2.

use std::{error::Error, io, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body_util::{BodyExt as _, Full, LengthLimitError, Limited};
use hyper::{Request, Response, Uri, body::Incoming};
use hyper_util::{
    client::legacy::{Client, connect::Connect},
    rt::TokioExecutor,
};

use crate::{Connector, connect::root_of, runtime};

/// Sends each request once, over the connections that `C` makes. Cheap to clone.
#[derive(Clone)]
pub struct OneAttemptClient<C> {
    client: Client<C, Full<Bytes>>,
    resolver: Arc<dyn Resolve>,
    needs_error_bodies: bool,
}

/// Looks up host names before a request, so that a slow DNS server does not use up its timeout.
pub trait Resolve: Send + Sync {
    /// Resolves the host of `uri`, or that of its proxy, and keeps the answer for the connector.
    fn resolve<'a>(&'a self, uri: &'a Uri) -> BoxFuture<'a, io::Result<()>>;
}

/// What becomes of a connection after its reply.
#[derive(Clone, Copy, Debug)]
pub enum IdleConnections {
    /// A later request reuses it. The server may close it at that very moment, so the caller must
    /// be ready to retry.
    Keep,
    /// Each request gets a new connection.
    Close,
}

/// Why a request has no reply. The server may have acted on it all the same. The message is a
/// phrase, to which the caller adds the server's name.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages say what each variant means")]
pub enum SendError {
    #[error(transparent)]
    Resolve(io::Error),
    #[error("{0}")]
    Connection(String),
    #[error("no reply within {0:?}")]
    Timeout(Duration),
    #[error("the reply broke off: {0}")]
    Incomplete(String),
    #[error("the reply is longer than {max_bytes} bytes")]
    TooLong { max_bytes: usize },
}

impl<C: Connect + Clone + Send + Sync + 'static> OneAttemptClient<C> {
    /// Makes a client whose `connector` finds the answers of `resolver`.
    pub fn new(connector: C, resolver: Arc<dyn Resolve>, idle: IdleConnections) -> Self {
        let idle_max = match idle {
            IdleConnections::Keep => usize::MAX,
            IdleConnections::Close => 0,
        };
        let client =
            Client::builder(TokioExecutor::new()).pool_max_idle_per_host(idle_max).build(connector);
        Self { client, resolver, needs_error_bodies: true }
    }

    /// Makes the client return a reply whose status is not 2xx even if its body is too long or
    /// breaks off. The body is then empty. This is for other people's servers, whose error pages
    /// may be long.
    #[must_use]
    pub fn tolerating_unreadable_error_bodies(self) -> Self {
        Self { needs_error_bodies: false, ..self }
    }

    /// Sends `request` and reads the whole reply, whatever its status. The `timeout` begins after
    /// the DNS lookup.
    ///
    /// # Errors
    ///
    /// Fails if the host cannot be resolved, and in the cases of [`open`](Self::open) and
    /// [`read`](Self::read).
    pub async fn send(
        &self,
        request: Request<Full<Bytes>>,
        timeout: Duration,
        max_bytes: usize,
    ) -> Result<Response<Bytes>, SendError> {
        self.resolver.resolve(request.uri()).await.map_err(SendError::Resolve)?;

        let exchange = async {
            let response = self.open(request, timeout).await?;
            self.read(response, timeout, max_bytes).await
        };
        within(timeout, exchange).await
    }

    /// Sends `request` and returns as soon as the headers of the reply are there, so that its body
    /// can be streamed.
    ///
    /// # Errors
    ///
    /// Fails if the server cannot be reached, the connection breaks, or the `timeout` expires.
    pub async fn open(
        &self,
        request: Request<Full<Bytes>>,
        timeout: Duration,
    ) -> Result<Response<Incoming>, SendError> {
        let failed = |error| SendError::Connection(cause(&error));
        within(timeout, async { self.client.request(request).await.map_err(failed) }).await
    }

    /// Reads the body of a reply that was [opened](Self::open).
    ///
    /// # Errors
    ///
    /// Fails if the body breaks off, is longer than `max_bytes`, or the `timeout` expires.
    pub async fn read(
        &self,
        response: Response<Incoming>,
        timeout: Duration,
        max_bytes: usize,
    ) -> Result<Response<Bytes>, SendError> {
        let (head, body) = response.into_parts();
        let is_needed = head.status.is_success() || self.needs_error_bodies;

        let body = async {
            match Limited::new(body, max_bytes).collect().await {
                Ok(body) => Ok(body.to_bytes()),
                Err(_) if !is_needed => Ok(Bytes::new()),
                Err(error) if error.is::<LengthLimitError>() => {
                    Err(SendError::TooLong { max_bytes })
                }
                Err(error) => Err(SendError::Incomplete(cause(&*error))),
            }
        };
        Ok(Response::from_parts(head, within(timeout, body).await?))
    }
}

impl<C> std::fmt::Debug for OneAttemptClient<C> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OneAttemptClient").finish_non_exhaustive()
    }
}

impl Resolve for Connector {
    fn resolve<'a>(&'a self, uri: &'a Uri) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(Connector::resolve(self, uri))
    }
}

async fn within<T>(
    timeout: Duration,
    step: impl Future<Output = Result<T, SendError>>,
) -> Result<T, SendError> {
    runtime::timeout(timeout, step).await.map_err(|_| SendError::Timeout(timeout))?
}

/// Returns the text of the innermost error, because hyper's own error says only that it could not
/// connect.
fn cause(error: &(dyn Error + 'static)) -> String {
    let root = root_of(error).to_string();
    // rustls explains the other common certificate errors in words, but gives only the name of this
    // one.
    root.replace("UnknownIssuer", "it is from an unknown authority (UnknownIssuer)")
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, duplex};

    use super::*;
    use crate::{Dial, Dialing, NodeConnection};

    const TIMEOUT: Duration = Duration::from_secs(5);
    const MAX_BYTES: usize = 4;

    /// A server in memory that gives the same reply to every request.
    struct Server {
        reply: String,
        /// Whether it closes the connection after a reply.
        hangs_up: bool,
        connections: AtomicUsize,
    }

    impl Server {
        fn new(status: u16, length: usize, body: &str) -> Self {
            let reply = format!("HTTP/1.1 {status} X\r\ncontent-length: {length}\r\n\r\n{body}");
            Self { reply, hangs_up: false, connections: AtomicUsize::new(0) }
        }
    }

    impl Dial for Server {
        fn dial(&self, _: &str) -> Dialing {
            self.connections.fetch_add(1, Ordering::Relaxed);
            let (reply, hangs_up) = (self.reply.clone(), self.hangs_up);
            let (near, far) = duplex(1024);
            tokio::spawn(async move {
                let mut lines = BufReader::new(far).lines();
                while let Ok(Some(line)) = lines.next_line().await {
                    if line.is_empty() {
                        lines.get_mut().write_all(reply.as_bytes()).await.unwrap();
                        if hangs_up {
                            return;
                        }
                    }
                }
            });
            Box::pin(async { Ok(Box::new(near) as Box<dyn NodeConnection>) })
        }
    }

    /// Every lookup takes longer than a request may.
    struct SlowDns;

    impl Resolve for SlowDns {
        fn resolve<'a>(&'a self, _: &'a Uri) -> BoxFuture<'a, io::Result<()>> {
            Box::pin(async {
                tokio::time::advance(2 * TIMEOUT).await;
                Ok(())
            })
        }
    }

    fn client(
        server: impl Into<Arc<Server>>,
        idle: IdleConnections,
    ) -> OneAttemptClient<Connector> {
        let server: Arc<Server> = server.into();
        OneAttemptClient::new(Connector::with_dial(server), Arc::new(SlowDns), idle)
    }

    /// The status and the body of the reply, or the error.
    async fn get(client: &OneAttemptClient<Connector>) -> String {
        let request = Request::get("http://node.invalid/").body(Full::default()).unwrap();
        match client.send(request, TIMEOUT, MAX_BYTES).await {
            Ok(reply) => format!("{} {:?}", reply.status().as_u16(), reply.body()),
            Err(error) => error.to_string(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_reply_must_be_whole_and_within_the_limits() {
        let broken = Server { hangs_up: true, ..Server::new(200, 4, "12") };
        let cases = [
            (Server::new(200, 4, "1234"), r#"200 b"1234""#),
            (Server::new(200, 5, "12345"), "the reply is longer than 4 bytes"),
            (Server::new(502, 5, "12345"), "the reply is longer than 4 bytes"),
            (Server::new(200, 4, "12"), "no reply within 5s"),
            (broken, "the reply broke off: end of file before message length reached"),
        ];
        for (server, expected) in cases {
            assert_eq!(get(&client(server, IdleConnections::Close)).await, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_tolerant_client_does_without_the_body_of_an_error_but_not_of_a_success() {
        let cases = [
            (Server::new(502, 4, "1234"), r#"502 b"1234""#),
            (Server::new(502, 5, "12345"), r#"502 b"""#),
            (Server::new(200, 5, "12345"), "the reply is longer than 4 bytes"),
        ];
        for (server, expected) in cases {
            let client = client(server, IdleConnections::Close);
            assert_eq!(get(&client.tolerating_unreadable_error_bodies()).await, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_is_reused_only_if_idle_ones_are_kept() {
        for (idle, connections) in [(IdleConnections::Keep, 1), (IdleConnections::Close, 2)] {
            let server = Arc::new(Server::new(200, 2, "ok"));
            let client = client(Arc::clone(&server), idle);
            assert_eq!([get(&client).await, get(&client).await], [r#"200 b"ok""#; 2]);
            assert_eq!(server.connections.load(Ordering::Relaxed), connections, "{idle:?}");
        }
    }
}
