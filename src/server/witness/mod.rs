//! A witness that checks every entry of a log before it cosigns (c2sp.org/tlog-witness).
//!
//! Anyone can reach it, and checkpoints are public, so a valid signature does not show that a node has sent the
//! request. Only a checkpoint that extends a log causes real work, and only once. All other requests are answered
//! from memory and wait for no log. They share one small budget, which slows them down but refuses none: behind a
//! proxy, nodes and attackers have the same address.

mod error;
mod log;
mod logs;
#[cfg(test)]
mod tests;

use std::{net::SocketAddr, path::Path, sync::Arc, time::Duration};

use axum::{
    Router,
    extract::{Request, State},
    http::{Method, StatusCode, header::CONTENT_TYPE},
    response::{IntoResponse as _, Response},
};
use oncekey_raft::{
    environment::{Listener, Network as _, Tcp, throttle::Throttle},
    metrics::Counter,
};
use oncekey_tlog::{Cosigner, Party, witness::AddCheckpoint};
use oncekey_x3dh::keys::OperatorPublic;
use tokio::sync::watch;

pub use self::error::StartError;
use self::{
    log::{CosignRefusal, Log},
    logs::Logs,
};
use crate::{
    config::UnitRate,
    http::{
        client,
        extract::read,
        listener::{BUFFER_BYTES, HttpListener},
        timeouts::Timeouts,
    },
    limits::{
        addresses::ClientAddress,
        connections::Connection,
        rate_limit::{RateLimit, RequestBudgets},
        unauthenticated::UnauthenticatedLimit,
    },
    network,
};

/// Open connections. At the limit, a new one replaces an idle one.
pub const CONNECTIONS_MAX: usize = 4096;
/// Large enough for the longest note together with the longest proof.
const BODY_MAX_BYTES: usize = 16 * 1024;
const TIMEOUTS: Timeouts = Timeouts {
    header: Duration::from_secs(10),
    body: Duration::from_secs(10),
    // Longer than nodes and proxies keep idle connections.
    idle: Duration::from_secs(130),
    send: Duration::from_secs(10),
};
/// Requests that extend no log, from all addresses together.
const UNAUTHENTICATED_RATE: UnitRate = UnitRate { per_s: 100, burst: 500 };

/// A witness that listens, and has not begun to serve.
pub struct Witness {
    listener: Box<dyn Listener>,
    shared: Arc<Shared>,
}

struct Shared {
    logs: Logs,
    unauthenticated: UnauthenticatedLimit,
    slowed: Counter,
    warned: Throttle,
}

impl Witness {
    /// Reads what was cosigned of `logs` from `dir`, and listens on `address`. The caller keeps other processes out
    /// of `dir`. The witness trusts the CA certificates in the file `authorities`, or else those of the machine.
    /// With the `operator`'s key, the witness follows a restored cluster to its new log.
    ///
    /// # Errors
    ///
    /// See [`StartError`].
    pub async fn start(
        cosigner: Cosigner,
        logs: &[Party],
        operator: Option<OperatorPublic>,
        dir: &Path,
        address: SocketAddr,
        authorities: Option<&Path>,
    ) -> Result<Self, StartError> {
        let client = client::with_proxies(network::system(), authorities)?;
        let client = client.ok_or(StartError::NoAuthorities)?;
        let shared = Arc::new(Shared {
            logs: Logs::open(dir, logs, operator, cosigner, client)?,
            unauthenticated: UnauthenticatedLimit::new(&RateLimit::new(
                "witness",
                "unauthenticated requests have",
                UNAUTHENTICATED_RATE,
            )),
            slowed: Counter::default(),
            warned: Throttle::default(),
        });
        let listener = Tcp.bind(address, Some(BUFFER_BYTES)).await;
        let listener = listener.map_err(|source| StartError::Listen { address, source })?;
        Ok(Self { listener, shared })
    }

    /// Serves until it is dropped, with at most `connections_max` open connections.
    pub async fn serve(self, connections_max: usize) {
        let listener = HttpListener {
            router: Router::new().fallback(receive).with_state(self.shared),
            closed: Arc::default(),
            connections_max,
            timeouts: TIMEOUTS,
            drain_timeout: Duration::ZERO,
            tls: None,
            handshake_timeout: Duration::ZERO,
            addresses: None,
            warned: Throttle::default(),
        };
        let (_running, stop) = watch::channel(false);
        Arc::new(listener).serve(self.listener, stop).await;
    }
}

/// The response to a request, and whether the request counts as unauthenticated.
enum Handled {
    /// The request has extended a log.
    Extended(String),
    /// Anyone could have sent the request.
    Other(Response),
}

async fn receive(State(shared): State<Arc<Shared>>, request: Request) -> Response {
    let response = match shared.handle(request).await {
        Handled::Extended(cosignature) => return cosignature.into_response(),
        Handled::Other(response) => response,
    };
    if shared.unauthenticated.budget.try_spend(1).is_err() {
        shared.slowed.increment();
        if shared.warned.is_due() {
            let since_start = shared.slowed.total();
            tracing::warn!(since_start, "many requests extend no log; their responses are delayed");
        }
        shared.unauthenticated.wait_for_turn().await;
    }
    response
}

impl Shared {
    async fn handle(&self, request: Request) -> Handled {
        let client = request.extensions().get::<ClientAddress>();
        let connection = client.and_then(|client| client.connection.clone());
        let (log, request) = match self.verified(request).await {
            Ok(verified) => verified,
            Err((status, why)) => return refused(status, &why),
        };
        let extended = match log.check(&request) {
            Ok(Some(cosignature)) => {
                // The node may have stopped waiting for the request that extended the log.
                if request.note.checkpoint.size > 0 {
                    self.logs.drop_predecessors(&log);
                }
                return Handled::Other(cosignature.into_response());
            }
            // Once the extension begins, this connection is not closed to make room for a new one.
            Ok(None) => log.extend(request, || connection.as_ref().map(Connection::begin)).await,
            Err(refusal) => Err(refusal),
        };
        match extended {
            // The servers control how long the download takes, so they could delay an extension of the old log until
            // after a restore has replaced it.
            Ok(_) if !self.logs.is_open(&log) => {
                refused(StatusCode::NOT_FOUND, "a restore has replaced this log")
            }
            Ok(cosignature) => {
                self.logs.drop_predecessors(&log);
                Handled::Extended(cosignature)
            }
            Err(CosignRefusal::SizeMismatch(size)) => {
                let header = [(CONTENT_TYPE, "text/x.tlog.size")];
                Handled::Other((StatusCode::CONFLICT, header, format!("{size}\n")).into_response())
            }
            Err(CosignRefusal::Inconsistent(why)) => {
                refused(StatusCode::UNPROCESSABLE_ENTITY, &why)
            }
            Err(CosignRefusal::Unavailable(why)) => refused(StatusCode::SERVICE_UNAVAILABLE, &why),
        }
    }

    /// The request, if a known log has signed its checkpoint.
    async fn verified(
        &self,
        request: Request,
    ) -> Result<(Arc<Log>, AddCheckpoint), (StatusCode, String)> {
        if request.method() != Method::POST || request.uri().path() != "/add-checkpoint" {
            return Err((StatusCode::NOT_FOUND, "expected POST /add-checkpoint".to_owned()));
        }
        let (head, mut body) = request.into_parts();
        let unlimited = &RequestBudgets::default();
        let body =
            read(&mut body, BODY_MAX_BYTES, TIMEOUTS.body, unlimited).await.map_err(|problem| {
                let status = StatusCode::from_u16(problem.code.status());
                (status.unwrap_or(StatusCode::BAD_REQUEST), problem.to_string())
            })?;
        let request = String::from_utf8_lossy(&body).parse::<AddCheckpoint>();
        let request = request.map_err(|error| (StatusCode::BAD_REQUEST, error.to_string()))?;
        let checkpoint = &request.note.checkpoint;
        let log = self.logs.find(&request.note, &head.headers);
        let log = log.map_err(|why| (StatusCode::NOT_FOUND, why))?;
        log.verify(&request.note).map_err(|error| (StatusCode::FORBIDDEN, error.to_string()))?;
        if request.old > checkpoint.size {
            let why = "the old size is larger than the new one";
            return Err((StatusCode::BAD_REQUEST, why.to_owned()));
        }
        Ok((log, request))
    }
}

fn refused(status: StatusCode, why: &str) -> Handled {
    Handled::Other((status, format!("{why}\n")).into_response())
}
