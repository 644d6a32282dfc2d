//! Connections in memory, and HTTP over them. The paused clock would run ahead while real sockets are waited for.

use std::{io, net::SocketAddr};

use futures_util::future::BoxFuture;
use http_body_util::{BodyExt as _, Full};
use hyper::{
    body::{Bytes, Incoming},
    service::service_fn,
};
use hyper_util::rt::TokioIo;
use oncekey_raft::environment::{Accepted, Layered, Listener, Network, Stream};
use parking_lot::Mutex;
use tokio::sync::mpsc;

pub(super) type Request = hyper::Request<Bytes>;
pub(super) type Response = hyper::Response<Bytes>;

/// The listener of port `n` is at position `n - 1`.
#[derive(Default)]
pub(super) struct MemoryNetwork(Mutex<Vec<mpsc::UnboundedSender<Box<dyn Stream>>>>);

struct MemoryListener {
    address: SocketAddr,
    incoming: tokio::sync::Mutex<mpsc::UnboundedReceiver<Box<dyn Stream>>>,
}

pub(super) fn any_port() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 0))
}

pub(super) fn pipe() -> [Box<dyn Stream>; 2] {
    let (near, far) = tokio::io::duplex(1 << 20);
    [Box::new(Layered(near)), Box::new(Layered(far))]
}

/// Answers the requests of a connection in the background. Without an answer, it breaks the connection.
pub(super) fn serve<F>(
    stream: Box<dyn Stream>,
    answer: impl Fn(Request) -> F + Clone + Send + 'static,
) where
    F: Future<Output = Option<hyper::Response<Body>>> + Send,
{
    let service = service_fn(move |request: hyper::Request<Incoming>| {
        let answer = answer.clone();
        async move {
            let (head, body) = request.into_parts();
            let body = body.collect().await.map_err(io::Error::other)?.to_bytes();
            let response = answer(Request::from_parts(head, body));
            response.await.ok_or(io::Error::from(io::ErrorKind::ConnectionReset))
        }
    });
    let server = hyper::server::conn::http1::Builder::new();
    tokio::spawn(server.serve_connection(TokioIo::new(stream), service));
}

/// A whole body, or a stream of events.
pub(super) type Body = http_body_util::Either<Full<Bytes>, Incoming>;

pub(super) fn whole(bytes: impl Into<Bytes>) -> Body {
    Body::Left(Full::new(bytes.into()))
}

impl MemoryNetwork {
    /// Sends a request, and returns as soon as the head of its response is there.
    pub(super) async fn open(&self, to: SocketAddr, request: Request) -> hyper::Response<Incoming> {
        let stream = TokioIo::new(self.connect(&to.to_string()).await.unwrap());
        let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await.unwrap();
        tokio::spawn(connection);
        sender.send_request(request.map(Full::new)).await.unwrap()
    }

    pub(super) async fn send(&self, to: SocketAddr, request: Request) -> Response {
        let (head, body) = self.open(to, request).await.into_parts();
        Response::from_parts(head, body.collect().await.unwrap().to_bytes())
    }
}

impl Network for MemoryNetwork {
    fn bind(
        &self,
        mut address: SocketAddr,
        _: Option<u32>,
    ) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        let (sender, incoming) = mpsc::unbounded_channel();
        let mut listeners = self.0.lock();
        listeners.push(sender);
        address.set_port(listeners.len().try_into().unwrap());
        let listener: Box<dyn Listener> =
            Box::new(MemoryListener { address, incoming: incoming.into() });
        Box::pin(async { Ok(listener) })
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        Box::pin(async move {
            let port = usize::from(address.parse::<SocketAddr>().unwrap().port());
            let [near, far] = pipe();
            self.0.lock()[port - 1].send(far).map_err(|_| io::ErrorKind::ConnectionRefused)?;
            Ok(near)
        })
    }
}

impl Listener for MemoryListener {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    fn accept(&self) -> BoxFuture<'_, io::Result<Accepted>> {
        Box::pin(async {
            let stream = self.incoming.lock().await.recv().await;
            Ok((stream.ok_or(io::ErrorKind::NotConnected)?, any_port()))
        })
    }
}
