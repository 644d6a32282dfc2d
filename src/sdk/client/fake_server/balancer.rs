//! A load balancer in front of the server, for tests with paused time. It records the traffic.

use std::{future::pending, io, sync::Arc, time::Duration};

use bytes::Bytes;
use http_body_util::Full;
use hyper::{Request, Response, body::Incoming};
use oncekey_api::header;
use oncekey_http::{Dial, Dialing, HttpConfig, HttpTransport, NodeConnection};
use oncekey_testnet::serve_in_memory;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::sleep;

use super::{FakeServer, http::answer};

#[derive(Clone)]
pub(crate) struct Balancer {
    server: FakeServer,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
pub(crate) struct State {
    /// The time for DNS, TCP and TLS.
    pub(crate) handshake: Duration,
    /// Whether the next connection is refused.
    pub(crate) refuses_once: bool,
    /// The time until a reply.
    pub(crate) latency: Duration,
    /// Chooses the requests that get status 503, by their number.
    pub(crate) sheds: Option<fn(usize) -> bool>,
    /// The balancer sends this instead of passing a request on.
    pub(crate) reply: Option<Response<Full<Bytes>>>,
    pub(crate) requests: usize,
    pub(crate) connections: usize,
    pub(crate) anonymous_connections: usize,
    /// A fault, and the number of the last connection that has it.
    fault: Option<(ConnectionFault, usize)>,
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum ConnectionFault {
    Silence,
    Reset,
    /// The connection leads to a node that answers without a quorum.
    NoQuorum,
}

impl Balancer {
    pub(crate) fn new(server: &FakeServer) -> Self {
        Self { server: server.clone(), state: Arc::default() }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(crate) fn break_open_connections(&self, fault: ConnectionFault) {
        let mut state = self.state();
        state.fault = Some((fault, state.connections));
    }

    /// The default settings, with this many endpoints.
    pub(crate) fn config(endpoints: usize) -> HttpConfig {
        let endpoints =
            (0..endpoints).map(|number| format!("http://keys-{number}:80").parse().unwrap());
        HttpConfig::new(endpoints.collect(), "anyone".parse().unwrap()).unwrap()
    }

    pub(crate) fn transport(&self, config: HttpConfig) -> HttpTransport {
        HttpTransport::with_dial(config, Arc::new(self.clone()))
    }

    /// Opens a connection that breaks if a request fails the `check`.
    fn accept(&self, check: fn(&Request<Incoming>)) -> Dialing {
        let mut state = self.state();
        if std::mem::take(&mut state.refuses_once) {
            return Box::pin(async { Err(io::ErrorKind::ConnectionRefused.into()) });
        }
        state.connections += 1;
        let State { connections: number, handshake, .. } = *state;

        let balancer = self.clone();
        let client = serve_in_memory(move |request| {
            check(&request);
            balancer.clone().pass_on(number, request)
        });
        Box::pin(async move {
            sleep(handshake).await;
            Ok(Box::new(client) as Box<dyn NodeConnection>)
        })
    }

    /// Answers a request on the connection with this number, applying the configured faults.
    async fn pass_on(
        self,
        connection: usize,
        request: Request<Incoming>,
    ) -> io::Result<Response<Full<Bytes>>> {
        self.state().requests += 1;
        let State { requests: number, latency, sheds, .. } = *self.state();
        sleep(latency).await;

        if sheds.is_some_and(|sheds| sheds(number)) {
            return Ok(Response::builder().status(503).body(Full::default()).unwrap());
        }
        if let Some(reply) = self.state().reply.clone() {
            return Ok(reply);
        }

        let fault = self.state().fault.filter(|(_, last)| connection <= *last);
        match fault.map(|(fault, _)| fault) {
            None => answer(request, self.server).await,
            Some(ConnectionFault::Silence) => pending().await,
            Some(ConnectionFault::Reset) => Err(io::ErrorKind::ConnectionReset.into()),
            Some(ConnectionFault::NoQuorum) => {
                let mut response = answer(request, self.server).await?;
                response.headers_mut().insert(header::SHARD, 0.into());
                Ok(response)
            }
        }
    }
}

/// Unlike `oncekey_testnet::dial`, this tells anonymous connections from identified ones.
impl Dial for Balancer {
    fn dial(&self, _: &str) -> Dialing {
        self.accept(|request| assert!(!request.headers().contains_key(header::ACCESS_KEY)))
    }

    fn dial_anonymous(&self, _: &str) -> Dialing {
        self.state().anonymous_connections += 1;
        self.accept(|request| {
            let allowed = [
                header::ACCESS_KEY,
                header::IDEMPOTENCY_KEY,
                "host",
                "content-type",
                "content-length",
            ];
            assert!(request.headers().keys().all(|name| allowed.contains(&name.as_str())));
        })
    }
}
