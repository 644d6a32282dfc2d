//! A witness, which checks every entry of a transparency log before it cosigns a checkpoint
//! (c2sp.org/tlog-witness).
//!
//! Anyone can reach a witness, and signed checkpoints are public, so a valid signature does not
//! prove that a node has sent the request. The witness limits what replayed requests can cost: only
//! a checkpoint that extends a log causes real work, and only the first time. All other requests
//! are answered from memory, without waiting for an extension that is in progress.
//!
//! Those other requests share one small rate limit, which delays responses but never refuses a
//! request. The witness cannot refuse only the attackers, because behind a proxy they have the same
//! address as the nodes.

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
    middleware::map_response,
    response::{IntoResponse as _, Response},
};
use oncekey_raft::{
    environment::{Clock, Listener, Network as _, Tcp, throttle::Throttle},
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
    http::{client, extract::read, listener::HttpListener, reply::add_date, timeouts::Timeouts},
    limits::{
        addresses::ClientAddress,
        connections::Connection,
        rate_limit::{RateLimit, RequestBudgets},
        unauthenticated::UnauthenticatedLimit,
    },
    network,
};

/// The maximum number of open connections. At the limit, a new connection evicts an idle one.
pub const CONNECTIONS_MAX: usize = 4096;
/// Large enough for the longest signed checkpoint together with the longest consistency proof.
const BODY_MAX_BYTES: usize = 16 * 1024;
const TIMEOUTS: Timeouts = Timeouts {
    io: Duration::from_secs(10),
    // Longer than nodes and proxies keep idle connections.
    idle: Duration::from_secs(130),
};
/// The rate limit of requests that extend no log, for all addresses together.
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
    /// Loads the cosigned state of `logs` from `dir`, and listens on `address`. The caller must
    /// keep other processes out of `dir`.
    ///
    /// For its connections to the nodes, the witness trusts the CA certificates in the file
    /// `authorities`, or else those of the machine. Given the `operator`'s key, it follows a
    /// restored cluster to its new log.
    ///
    /// # Errors
    ///
    /// Fails if there are no usable CA certificates, a log has no URL, the files in `dir` are
    /// unreadable or damaged, or `address` cannot be bound.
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

        let listener = Tcp.bind(address).await;
        let listener = listener.map_err(|source| StartError::Listen { address, source })?;
        Ok(Self { listener, shared })
    }

    /// Serves until it is dropped, with at most `connections_max` open connections.
    pub async fn serve(self, connections_max: usize) {
        let listener = HttpListener {
            router: Router::new()
                .fallback(receive)
                .layer(map_response(dated))
                .with_state(self.shared),
            closed: Arc::default(),
            connections_max,
            timeouts: TIMEOUTS,
            drain_timeout: Duration::ZERO,
            tls: None,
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

/// Handles a request, and delays the response if the request extended no log and the rate limit for
/// such requests is exceeded.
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

async fn dated(mut response: Response) -> Response {
    add_date(Clock::system().now(), response.headers_mut());
    response
}

impl Shared {
    /// Cosigns the checkpoint in `request`, or refuses it with the status that the witness protocol
    /// prescribes.
    async fn handle(&self, request: Request) -> Handled {
        let client = request.extensions().get::<ClientAddress>();
        let connection = client.and_then(|client| client.connection.clone());
        let (log, request) = match self.verified(request).await {
            Ok(verified) => verified,
            Err((status, why)) => return refused(status, &why),
        };

        let extended = match log.check(&request) {
            Ok(Some(cosignature)) => {
                // The request repeats the last checkpoint.
                //
                // Once a restored cluster's log has entries, the logs from before the restore must
                // be dropped. The request that extends the log normally does that, below. But if
                // its sender disconnects, the extension finishes without the handler, so the retry
                // has to drop them.
                if request.note.checkpoint.size > 0 {
                    self.logs.drop_predecessors(&log);
                }
                return Handled::Other(cosignature.into_response());
            }
            // Once the extension begins, this connection cannot be evicted.
            Ok(None) => log.extend(request, || connection.as_ref().map(Connection::begin)).await,
            Err(refusal) => Err(refusal),
        };

        match extended {
            // Withhold the cosignature if a restore has replaced the log meanwhile. Otherwise
            // malicious servers could begin an extension of the old log, stall the download until
            // after the restore, and so get a fresh cosignature for the replaced log.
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

    /// Parses `request`, and verifies that a known log has signed its checkpoint. Returns that log
    /// and the parsed request.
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
            read(&mut body, BODY_MAX_BYTES, TIMEOUTS.io, unlimited).await.map_err(|problem| {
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
