//! Stands before a server of S3. Like a bucket with Object Lock it demands a checksum, and like
//! those of Cloudflare and Google it lacks the newer checksums and the deletion in bulk.

use std::{io, net::SocketAddr, sync::Arc};

use anyhow::Result;
use axum::{
    Router,
    body::{Body, to_bytes},
    extract::{Request, State},
    response::{IntoResponse as _, Response},
};
use futures_util::{StreamExt as _, stream};
use hyper::{Method, StatusCode, client::conn::http1};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};

#[derive(Clone, Copy)]
pub(super) enum Fault {
    Refuse(u16, &'static str),
    /// A bit of the request flips.
    Corrupt,
    /// The server carries out the request, and the client gets 502.
    LoseReply,
    /// The reply breaks off in the middle.
    Truncate,
}

pub(super) struct Proxy {
    server: SocketAddr,
    /// Each fault hits the next request whose URL has its text.
    faults: Mutex<Vec<(&'static str, Fault)>>,
}

impl Proxy {
    /// Returns the proxy and its URL.
    pub(super) async fn start(server: SocketAddr) -> Result<(Arc<Self>, String)> {
        let proxy = Arc::new(Self { server, faults: Mutex::default() });
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}", listener.local_addr()?);

        let answer = async |State(proxy): State<Arc<Self>>, request: Request| {
            proxy.relay(request).await.unwrap_or_else(|error| refusal(418, &format!("{error:#}")))
        };
        let router = Router::new().fallback(answer).with_state(Arc::clone(&proxy));
        tokio::spawn(axum::serve(listener, router).into_future());
        Ok((proxy, url))
    }

    pub(super) fn inject(&self, faults: impl IntoIterator<Item = (&'static str, Fault)>) {
        self.faults.lock().extend(faults);
    }

    pub(super) fn has_injected_all(&self) -> bool {
        self.faults.lock().is_empty()
    }

    fn take_fault(&self, url: &str) -> Option<Fault> {
        let mut faults = self.faults.lock();
        let position = faults.iter().position(|(text, _)| url.contains(text))?;
        Some(faults.remove(position).1)
    }

    async fn relay(&self, request: Request) -> Result<Response> {
        let (head, body) = request.into_parts();
        let mut body = to_bytes(body, usize::MAX).await?.to_vec();

        let has_signed_md5 = head.headers["authorization"].to_str()?.contains("content-md5");
        let has_new_checksum =
            head.headers.keys().any(|name| name.as_str().starts_with("x-amz-checksum"));
        if head.method == Method::PUT && !has_signed_md5 {
            return Ok(refusal(400, "InvalidRequest"));
        }
        if has_new_checksum || head.uri.query().is_some_and(|query| query.starts_with("delete")) {
            return Ok(refusal(400, "NotImplemented"));
        }

        let fault = self.take_fault(&head.uri.to_string());
        match fault {
            Some(Fault::Refuse(status, code)) => return Ok(refusal(status, code)),
            Some(Fault::Corrupt) => body[0] ^= 1,
            Some(Fault::LoseReply | Fault::Truncate) | None => {}
        }

        let stream = TokioIo::new(TcpStream::connect(self.server).await?);
        let (mut sender, connection) = http1::handshake(stream).await?;
        tokio::spawn(connection);
        let request = Request::from_parts(head, Body::from(body));
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = to_bytes(Body::new(body), usize::MAX).await?;

        let body = match fault {
            Some(Fault::LoseReply) => return Ok(refusal(502, "BadGateway")),
            Some(Fault::Truncate) => {
                // The pause lets the server send the first half before it closes the connection.
                let half = stream::iter([Ok(body.slice(..body.len() / 2))]);
                let end = stream::once(async {
                    tokio::task::yield_now().await;
                    Err(io::Error::other("truncated"))
                });
                Body::from_stream(half.chain(end))
            }
            Some(Fault::Refuse(..) | Fault::Corrupt) | None => body.into(),
        };
        Ok(Response::from_parts(head, body))
    }
}

fn refusal(status: u16, code: &str) -> Response {
    let status = StatusCode::from_u16(status).unwrap_or_default();
    (status, format!("<Error><Code>{code}</Code></Error>")).into_response()
}
