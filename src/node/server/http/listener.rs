//! Accepts connections, and serves HTTP/1 on them, with or without TLS.
//!
//! The number of connections is limited; see [`connections`](crate::limits::connections). A
//! connection is closed if it stays idle for too long, if its headers are too large, or if it is
//! too slow to complete the handshake, send its headers or read a response. During a shutdown,
//! requests in flight are answered until a deadline.
//!
//! A connection that uses the PROXY protocol is admitted twice. It counts for the proxy's address
//! until the PROXY header has arrived, and from then on for the client's address in that header.

use std::{
    convert::Infallible, error::Error as _, io, net::SocketAddr, pin::pin, sync::Arc,
    time::Duration,
};

use axum::{Router, extract::Request};
use hyper::{
    body::Incoming,
    server::conn::http1,
    service::{Service as _, service_fn},
};
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    service::TowerToHyperService,
};
use oncekey_raft::environment::{Accepted, Listener, Stream, throttle::Throttle};
use oncekey_types::limits::HEAD_MAX_BYTES;
use rustls::PeerIncompatible;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::watch,
    task::JoinSet,
    time::timeout,
};
use tokio_rustls::TlsAcceptor;

use crate::{
    http::{
        buffers::BoundedStream,
        proxy_protocol,
        request_body::RequestBody,
        timeouts::{RequestCount, TimedStream, Timeouts},
    },
    limits::{
        addresses::{Addresses, ClientAddress},
        connections::{Connection, Connections, Exceeded, IpPrefix},
    },
    telemetry::counters::ClosedConnections,
    tls::{ClientCertificate, ListenerTls},
};

/// The pause after an accept has failed, which mostly means that the process has no file
/// descriptors left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The settings of one listener: for clients, for operators, or of a witness.
pub(crate) struct HttpListener {
    pub(crate) router: Router,
    pub(crate) closed: Arc<ClosedConnections>,
    pub(crate) connections_max: usize,
    pub(crate) timeouts: Timeouts,
    pub(crate) drain_timeout: Duration,
    /// The TLS configuration; without one, connections are unencrypted.
    pub(crate) tls: Option<ListenerTls>,
    /// The limits of each client address; without them, only the total of connections is limited.
    pub(crate) addresses: Option<Arc<Addresses>>,
    /// Throttles the warning about handshakes that fail because of a wrong setting.
    pub(crate) warned: Throttle,
}

impl HttpListener {
    /// Serves until `stop` is true or its sender is gone, then waits for requests in flight.
    pub(crate) async fn serve(
        self: Arc<Self>,
        listener: Box<dyn Listener>,
        mut stop: watch::Receiver<bool>,
    ) {
        let open = Connections::new(self.connections_max);
        let mut connections = JoinSet::new();
        let mut proxied = JoinSet::new();

        loop {
            // Take a new connection, or one whose PROXY header has just been read. In the second
            // case, `_counted` has counted the connection for the proxy's address so far. We drop
            // it here, and `admit` counts the connection again for the client's address.
            let ((stream, from), is_new) = tokio::select! {
                accepted = accept(&*listener, &open) => (accepted, true),
                Some(named) = proxied.join_next() => match named {
                    Ok(Some((accepted, _counted))) => (accepted, false),
                    Ok(None) | Err(_) => continue,
                },
                () = stopped(&mut stop) => break,
            };
            let Some(connection) = self.admit(&open, from) else { continue };

            // Read a PROXY header in a separate task, so that waiting for it blocks no other
            // connection.
            let addresses = self.addresses.as_deref();
            if is_new && addresses.is_some_and(|all| all.sends_proxy_protocol(from.ip())) {
                let server = Arc::clone(&self);
                let counted = Arc::clone(&connection);
                let reading_header =
                    async move { Some((server.read_proxy_header(stream, from).await?, counted)) };
                connection.served_by(proxied.spawn(reading_header));
                continue;
            }

            let server = Arc::clone(&self);
            let stop = stop.clone();
            let served = Arc::clone(&connection);
            let serving = async move { server.serve_connection(stream, from, served, stop).await };
            connection.served_by(connections.spawn(serving));

            // Reap the tasks of connections that have ended.
            while connections.try_join_next().is_some() {}
        }

        // Stop accepting, and drain the open connections.
        drop((listener, proxied));
        let ended = async { while connections.join_next().await.is_some() {} };
        if timeout(self.drain_timeout, ended).await.is_err() {
            tracing::warn!(connections = connections.len(), "closed unfinished connections");
        }
    }

    /// Registers a new connection with the limits, which may evict another one. Returns `None` if a
    /// limit is reached and no connection can be evicted.
    fn admit(&self, open: &Arc<Connections>, from: SocketAddr) -> Option<Arc<Connection>> {
        let closed = &self.closed;
        let addresses = self.addresses.as_deref();
        let max = addresses.map_or(usize::MAX, |addresses| addresses.connections_max(from.ip()));
        let Some((connection, limit)) = open.open(IpPrefix::new(from.ip()), max) else {
            closed.address.increment();
            return None;
        };

        match limit {
            Some(Exceeded::Address) => closed.address.increment(),
            Some(Exceeded::All) => closed.idle.increment(),
            None => {}
        }
        Some(connection)
    }

    /// Reads the header of the PROXY protocol, and returns the connection with the address of its
    /// client.
    async fn read_proxy_header(
        &self,
        mut stream: Box<dyn Stream>,
        proxy: SocketAddr,
    ) -> Option<Accepted> {
        let read = timeout(self.timeouts.io, proxy_protocol::read(&mut stream)).await;
        match read.map_err(io::Error::from).flatten() {
            Ok(client) => return Some((stream, client.unwrap_or(proxy))),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => self.warn(
                proxy,
                "it comes from one of http.trusted_proxies without a header of the PROXY protocol; make the \
                 proxy send one, or change http.forwarded_header",
            ),
            // Health checks often connect and send nothing.
            Err(error) => tracing::debug!(%error, "no header of the PROXY protocol has come"),
        }

        self.closed.handshake.increment();
        None
    }

    fn warn(&self, from: SocketAddr, why: &str) {
        if self.warned.is_due() {
            tracing::warn!(from = %from.ip(), "a connection is refused: {why}");
        }
    }

    /// Performs the TLS handshake if the listener uses TLS, and serves the connection until it
    /// ends.
    async fn serve_connection(
        &self,
        stream: Box<dyn Stream>,
        from: SocketAddr,
        connection: Arc<Connection>,
        mut stop: watch::Receiver<bool>,
    ) {
        let is_proxy = self.addresses.as_deref().is_some_and(|all| all.is_proxy(from.ip()));
        // A proxy's connection carries the requests of many clients, so protect it from eviction.
        let _in_use = is_proxy.then(|| connection.begin());
        let stream = BoundedStream::new(stream, Arc::clone(&connection));
        let mut client = ClientAddress::new(from, Some(connection));

        let Some(tls) = &self.tls else { return self.serve_stream(stream, client, stop).await };
        let handshake = TlsAcceptor::from(tls()).accept(stream);
        let reason = tokio::select! {
            done = timeout(self.timeouts.io, handshake) => match done {
                Ok(Ok(stream)) => {
                    client.certificate = ClientCertificate::of(stream.get_ref().1).map(Arc::new);
                    return self.serve_stream(stream, client, stop).await;
                }
                Ok(Err(error)) => {
                    let why = if is_proxy { advice_for_proxy(&error) } else { advice(&error) };
                    if let Some(why) = why {
                        self.warn(from, &why);
                    }
                    error.to_string()
                }
                Err(_) => "too slow".to_owned(),
            },
            () = stopped(&mut stop) => return,
        };

        self.closed.handshake.increment();
        tracing::debug!(reason, "TLS handshake failed");
    }

    /// Serves HTTP on an established stream, and counts the connection if it is closed because the
    /// client does not read.
    async fn serve_stream<S>(&self, stream: S, client: ClientAddress, stop: watch::Receiver<bool>)
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let served = serve_http(stream, client, self.router.clone(), self.timeouts, stop);
        if let Err(error) = served.await {
            let io = error.source().and_then(|source| source.downcast_ref::<io::Error>());
            if io.is_some_and(|error| error.kind() == io::ErrorKind::TimedOut) {
                self.closed.not_reading.increment();
            }
            tracing::debug!(%error, "connection lost");
        }
    }
}

/// Says what an operator can do about a TLS handshake that has failed with `error`, if anything.
fn advice(error: &io::Error) -> Option<String> {
    use PeerIncompatible::{SupportedVersionsExtensionRequired, Tls12NotOfferedOrEnabled};
    match error.get_ref()?.downcast_ref()? {
        rustls::Error::PeerIncompatible(
            SupportedVersionsExtensionRequired | Tls12NotOfferedOrEnabled,
        ) => Some(
            "it offers no TLS 1.3; if it comes from your load balancer to listen.public, set \
              tls.min_version = \"1.2\""
                .to_owned(),
        ),
        _ => None,
    }
}

/// Like [`advice`], for a connection from a trusted proxy, where any TLS error points to a wrong
/// setting.
fn advice_for_proxy(error: &io::Error) -> Option<String> {
    if let Some(why) = advice(error) {
        return Some(why);
    }

    Some(match error.get_ref()?.downcast_ref()? {
        rustls::Error::InvalidMessage(_) => {
            "it comes from one of http.trusted_proxies and does not begin with TLS; make the proxy use TLS, and if \
             it sends the PROXY protocol, set http.forwarded_header = \"proxy-protocol\""
                .to_owned()
        }
        other => format!("its TLS handshake has failed: {other}"),
    })
}

/// Waits until there is room for a connection, and accepts one. Errors are retried.
async fn accept(listener: &dyn Listener, open: &Connections) -> Accepted {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};

    open.room().await;
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            // Only the connection that was about to be accepted has failed.
            Err(error)
                if [ConnectionAborted, ConnectionRefused, ConnectionReset]
                    .contains(&error.kind()) => {}
            Err(error) => {
                tracing::warn!(%error, "cannot accept connections");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Serves the requests of one connection until it ends. When `stop` becomes true, it answers the
/// request in flight and closes the connection.
pub(crate) async fn serve_http<S>(
    stream: S,
    client: ClientAddress,
    router: Router,
    timeouts: Timeouts,
    mut stop: watch::Receiver<bool>,
) -> Result<(), hyper::Error>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let requests = RequestCount::default();
    let stream = TimedStream::new(stream, requests.clone(), timeouts.io);
    let pause = Arc::clone(&stream.pause);
    let router = TowerToHyperService::new(router);

    let service = service_fn(move |request: Request<Incoming>| {
        let mut request = request.map(RequestBody::new);
        request.extensions_mut().insert(client.clone());
        requests.begun_or_ended();
        if let Some(connection) = &client.connection {
            connection.note_unpaid();
        }

        let body = request.body().clone();
        let requests = requests.clone();
        let pause = Arc::clone(&pause);
        let response = router.call(request);
        async move {
            let response = body.discard(timeouts.io, response.await?).await;
            *pause.lock() = response.extensions().get().copied();
            requests.begun_or_ended();
            Ok::<_, Infallible>(response)
        }
    });

    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        // hyper's timer runs from the previous response to the end of the next request's headers,
        // so it must allow for the idle time too.
        .header_read_timeout(timeouts.idle + timeouts.io)
        // Clients set their time by `Date`, so it must not come from an unconfirmed clock.
        .auto_date_header(false)
        .max_header_size(HEAD_MAX_BYTES)
        // By default, buffers grow to 400 KiB.
        .max_buf_size(HEAD_MAX_BYTES)
        .serve_connection(TokioIo::new(stream), service);

    let mut connection = pin!(connection);
    tokio::select! {
        ended = connection.as_mut() => ended,
        () = stopped(&mut stop) => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    }
}

async fn stopped(stop: &mut watch::Receiver<bool>) {
    let _ = stop.wait_for(|stop| *stop).await;
}
