//! The state that all handlers share.
//!
//! [`App`] holds the Raft node, the settings that handlers need, and whatever outlives a request:
//! the open event [`streams`], the cache of [`tiles`], and the queues of [`workers`]. [`readiness`]
//! decides from that state whether the node is ready.

pub(crate) mod condition;
pub(crate) mod json_body;
pub(crate) mod readiness;
pub(crate) mod streams;
pub(crate) mod tiles;
mod workers;

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use axum::http::Uri;
use oncekey_api::{Code, Problem, bundle::Route, problem::Extensions};
use oncekey_raft::{Committed, Node, SubmitError, environment::throttle::Throttle};
use oncekey_state_machine::{
    ClusterVersion,
    command::{Command, Credentials, Policy},
    outcome::Outcome,
    query::{Query, QueryResult},
};
use oncekey_tlog::vrf;
use oncekey_types::{LogIndex, NodeId, ShardId, TimestampMs, limits};
use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, watch},
    time::Instant,
};

use crate::{
    app::{
        condition::NodeCondition,
        streams::Streams,
        tiles::Tiles,
        workers::{PacedWorkers, Workers},
    },
    auth::{AccessKeys, Authenticator, RequiredAuth, nearby_deadline},
    config::{Config, Http, Tlog},
    http::{
        query::Consistency,
        reply::{Routed, internal, no_time, unanswered},
    },
    limits::{
        fair_limit::FairLimit,
        rate_limit::{Budgets, RateLimit},
        uploads::Uploads,
    },
    telemetry::{counters::Metrics, trace::Tracing},
    tls::Certificates,
};

/// Uploaded keys are checked on a worker thread if they are larger than this. An upload of only a
/// signed prekey and its KEM prekey stays below it.
const INLINE_CHECK_MAX_BYTES: usize = 3 * 1024;
/// JSON is parsed or written on a worker thread if it is larger than this.
const INLINE_JSON_MAX_BYTES: usize = 16 * 1024;

/// Replies up to this size do not count towards the limit for unread replies. That limit is this
/// size times the maximum number of connections.
pub(crate) const SMALL_REPLY_BYTES: usize = 16 * 1024;

/// The limit for large request bodies is this size times the maximum number of connections. By
/// default, a thousand of libsignal's usual uploads can arrive at the same time.
const BODY_SHARE_BYTES: usize = 32 * 1024;

/// An older write has waited in a queue, or comes from a clock that is behind. No call of our
/// libraries retries for longer.
pub(crate) const OLD_WRITE_AGE: Duration = Duration::from_secs(5 * 60);

pub(crate) struct App {
    pub(crate) node: Node,
    pub(crate) authenticator: Authenticator,
    pub(crate) access_keys: AccessKeys,
    pub(crate) required: RequiredAuth,
    pub(crate) http: Http,
    pub(crate) policy: Policy,
    /// The size of a pool at or below which its device is always asked to upload more.
    pub(crate) low_watermark: u32,
    /// The age at which a device is asked to replace its signed prekey.
    pub(crate) signed_prekey_due: Duration,
    pub(crate) certificates: Certificates,
    /// Why the settings file is not in use as it is now, if it is not.
    pub(crate) settings_error: Mutex<Option<String>>,
    /// Chooses which requests of an import or a restore get a line in the audit log.
    pub(crate) audit_samples: Mutex<BTreeMap<String, Throttle>>,
    /// How long before a certificate expires the node raises an alarm.
    pub(crate) expiry_warning: Duration,
    pub(crate) metrics: Metrics,
    pub(crate) tracing: Tracing,
    pub(crate) streams: Arc<Streams>,
    /// Allows each device one report per minute.
    pub(crate) reports: Budgets<String>,
    /// Bytes of large replies that clients have not read yet.
    pub(crate) unread: Arc<FairLimit>,
    /// Bytes of large request bodies that are arriving or wait for their turn, except those of
    /// backends.
    pub(crate) large_bodies: Arc<FairLimit>,
    pub(crate) uploads: Uploads,
    /// The permits for authenticated requests in progress; there are `http.concurrency_max` of
    /// them.
    pub(crate) request_permits: Arc<Semaphore>,
    pub(crate) tlog: Option<Tlog>,
    /// Set while this node publishes the transparency log and some device lists are not in the log
    /// yet.
    pub(crate) tlog_backlog: Mutex<Option<TlogBacklog>>,
    /// The witnesses that did not cosign the last checkpoint that this node has published.
    pub(crate) missing_witnesses: Mutex<Vec<String>>,
    /// The key from which the transparency log derives users' labels.
    pub(crate) vrf: Option<Arc<vrf::SecretKey>>,
    pub(crate) tiles: Tiles,
    /// Throttles the warning that a proof of the transparency log could not be read.
    pub(crate) missing_proof_warning: Throttle,
    /// Checks uploaded keys.
    checks: Workers,
    /// Checks imported keys.
    pub(crate) imports: PacedWorkers,
    /// Parses and writes JSON. It has its own queue, so that no fetch waits for the signatures of
    /// an upload.
    pub(crate) json: Workers,
    /// The last result of the health check of load balancers, and its time.
    last_health: Mutex<Option<(Instant, NodeCondition)>>,
    /// Whether `cluster.starts_from` is `backup`: no client may write before the restore has filled
    /// the cluster.
    awaits_restore: bool,
    shutting_down: AtomicBool,
    streams_end: watch::Sender<bool>,
}

/// The answer to a query, which may be stale.
pub(crate) struct Read {
    pub(crate) route: Route,
    pub(crate) answer: QueryResult,
    /// Set if a replica has answered without a quorum.
    pub(crate) as_of: Option<TimestampMs>,
}

/// Since when, and why, publishing the transparency log is behind.
#[derive(Clone)]
pub(crate) struct TlogBacklog {
    /// The start of the first publishing round that left the log incomplete or not cosigned.
    pub(crate) since: Instant,
    /// Why the last round has failed, if it has.
    pub(crate) error: Option<String>,
}

impl App {
    pub(crate) fn new(
        config: &Config,
        node: Node,
        authenticator: Authenticator,
        required: RequiredAuth,
        certificates: Certificates,
        tracing: Tracing,
        mut metrics: Metrics,
    ) -> Self {
        let http = config.http;
        let blocking = node.environment().blocking.clone();
        let reports = RateLimit::every("reports", "the device has", Duration::from_secs(60), 1);
        let (access_keys, access_key_limits) = AccessKeys::new(&node, http, required);
        metrics.limits.extend(access_key_limits);

        Self {
            node,
            authenticator,
            access_keys,
            required,
            http,
            policy: config.node.policy,
            low_watermark: config.low_watermark,
            signed_prekey_due: config.signed_prekey_due,
            certificates,
            settings_error: Mutex::default(),
            audit_samples: Mutex::default(),
            expiry_warning: config.tls.expiry_warning,
            metrics,
            tracing,
            streams: Streams::new(http.connections_max / 2),
            reports: Budgets::new(reports, limits::REPORTERS_MAX),
            unread: FairLimit::new(http.connections_max.saturating_mul(SMALL_REPLY_BYTES)),
            large_bodies: FairLimit::new(http.connections_max.saturating_mul(BODY_SHARE_BYTES)),
            uploads: Uploads::new(http.concurrency_max),
            request_permits: Arc::new(Semaphore::new(http.concurrency_max)),
            tlog: config.tlog.clone(),
            vrf: config.tlog.as_ref().map(|tlog| Arc::new(tlog.secret.vrf())),
            tlog_backlog: Mutex::default(),
            missing_witnesses: Mutex::default(),
            tiles: Tiles::new(),
            missing_proof_warning: Throttle::default(),
            checks: Workers::new(&blocking, INLINE_CHECK_MAX_BYTES),
            imports: PacedWorkers::new(&blocking),
            json: Workers::new(&blocking, INLINE_JSON_MAX_BYTES),
            last_health: Mutex::default(),
            awaits_restore: config.awaits_restore,
            shutting_down: AtomicBool::new(false),
            streams_end: watch::Sender::new(false),
        }
    }

    /// Makes health and readiness checks fail from now on.
    pub(crate) fn begin_shutdown(&self) {
        self.shutting_down.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_shutting_down(&self) -> bool {
        self.shutting_down.load(Ordering::Relaxed)
    }

    /// Tells all event streams to end.
    pub(crate) fn end_streams(&self) {
        self.streams_end.send_replace(true);
    }

    pub(crate) async fn until_streams_end(&self) {
        // `wait_for` fails only if the sender is dropped, and `self` owns the sender.
        let _ = self.streams_end.subscribe().wait_for(|ends| *ends).await;
    }

    /// Fails while clients are not served, because a restore is running or has yet to begin.
    pub(crate) fn check_restored(&self) -> Result<(), Problem> {
        let status = self.node.epoch();
        let why = if status.is_being_restored {
            "the cluster is being restored"
        } else if self.awaits_restore && status.epoch.is_none_or(|epoch| epoch.is_first()) {
            "the cluster waits to be restored"
        } else {
            return Ok(());
        };
        Err(Problem::new(Code::NotReady, why))
    }

    /// Counts a write, and refuses its `time` if it cannot be that of a right clock. `signed_by`
    /// are its credentials, if a device may have signed it.
    pub(crate) fn check_write_time(
        &self,
        time: TimestampMs,
        signed_by: Option<&Credentials>,
    ) -> Result<(), Problem> {
        let now = self.time()?;
        self.metrics.timed_writes.increment();

        // A device that signs takes its time from us, and resends a write after days offline.
        let is_signed = signed_by.is_some_and(|by| by.signer.is_some());
        if !is_signed && now.since(time) > OLD_WRITE_AGE {
            self.metrics.old_writes.increment();
        }

        let (distance, direction) = if time.since(now) > limits::WRITE_TIME_AHEAD_MAX {
            (time.since(now), "ahead of")
        } else if now.since(time) > limits::WRITE_TIME_BEHIND_MAX {
            (now.since(time), "behind")
        } else {
            return Ok(());
        };

        // Another unit makes the number a thousand times too small or too large, or more.
        let advice = if time.0 < now.0 / 100 {
            "it seems to be in seconds; send Unix milliseconds"
        } else if time.0 / 100 > now.0 {
            "it seems to be in microseconds or nanoseconds; send Unix milliseconds"
        } else {
            "check your clock"
        };
        let detail = format!(
            "the time {} is {} s {direction} the servers' clocks, which show {}: {advice}",
            time.0,
            distance.as_secs(),
            now.0,
        );
        let extensions = Extensions { time: Some(now), ..Extensions::default() };
        Err(Problem::with(Code::ClockSkew, detail, extensions))
    }

    /// The time of the cluster. It fails while no majority of clocks agrees.
    pub(crate) fn time(&self) -> Result<TimestampMs, Problem> {
        self.node.time().ok_or_else(no_time)
    }

    /// The [time](Self::time), or else that of this machine. It must decide nothing that a client
    /// relies on.
    pub(crate) fn now(&self) -> TimestampMs {
        self.node.environment().clock.now()
    }

    /// Whether requests still follow the rules of the first cluster version.
    pub(crate) fn is_first_version(&self) -> bool {
        self.node.pinned_version() == ClusterVersion::FIRST
    }

    /// Which replies a fetch, a diagnosis or the read of a user accepts. Under the first cluster
    /// version, they need not ask for stale ones.
    pub(crate) fn consistency(&self, uri: &Uri) -> Consistency {
        if self.is_first_version() { Consistency::AllowStale } else { Consistency::of(uri) }
    }

    /// Returns the time at which a fetch or a lookup stops waiting for a quorum, and falls back to
    /// a replica. Like the other deadlines, it grows with the measured latency between the nodes,
    /// so that a multi-region cluster works with the default timeouts.
    pub(crate) fn fetch_deadline(&self) -> Instant {
        Instant::now() + self.http.fetch_timeout + self.node.latency_allowance()
    }

    /// When a write or a linearizable read stops waiting for a quorum.
    pub(crate) fn write_deadline(&self) -> Instant {
        Instant::now() + self.http.write_timeout + self.node.latency_allowance()
    }

    /// When a read that needs no quorum stops waiting for a replica on another node.
    pub(crate) fn nearby_deadline(&self) -> Instant {
        nearby_deadline(&self.node)
    }

    /// Builds the routing hint of a response: which shard has answered, at which log index, and
    /// which node the client should ask next time.
    pub(crate) fn route(
        &self,
        shard: ShardId,
        leader: Option<NodeId>,
        index: Option<LogIndex>,
    ) -> Route {
        // Name the leader only if it is in this node's region. A client that switched to a distant
        // leader would save no latency, and would have to open a new connection.
        let leader = leader.and_then(|leader| self.node.neighbour_address(leader));
        Route { shard, leader, index }
    }

    /// Commits `command` in the shard of its user. A refusal by the state machine is an error, too.
    pub(crate) async fn commit(&self, command: Command) -> Result<Routed<Outcome>, Problem> {
        self.time()?;
        let user = command.user().cloned().ok_or_else(internal)?;
        let committed = self.node.write(&user, command, self.write_deadline()).await;
        let Committed { outcome, shard, index, leader } =
            committed.map_err(|error| unanswered(&error))?;

        match outcome {
            Outcome::Refused(refusal) => Err(refusal.into()),
            outcome => Ok(Routed(self.route(shard, Some(leader), Some(index)), outcome)),
        }
    }

    /// Answers `query` linearizably.
    pub(crate) async fn read(&self, query: &Query) -> Result<Routed<QueryResult>, Problem> {
        let read = self.node.query(query, self.write_deadline()).await;
        let read = read.map_err(|error| unanswered(&error))?;
        Ok(Routed(self.route(read.shard, Some(read.leader), Some(read.index)), read.answer))
    }

    /// Answers `query` linearizably before the `deadline`, or else from the nearest replica if the
    /// caller allows that.
    ///
    /// A stale replica may not know a user or a key yet. So its answer is used only if it `finds`
    /// what was asked for, and otherwise the caller learns of the missing quorum.
    pub(crate) async fn read_or_stale(
        &self,
        query: &Query,
        consistency: Consistency,
        deadline: Instant,
        finds: impl Fn(&QueryResult) -> bool,
    ) -> Result<Read, Problem> {
        let error = match self.node.query(query, deadline).await {
            Ok(read) => {
                let route = self.route(read.shard, Some(read.leader), Some(read.index));
                return Ok(Read { route, answer: read.answer, as_of: None });
            }
            Err(error @ SubmitError::NoQuorum(_)) if consistency == Consistency::AllowStale => {
                error
            }
            Err(error) => return Err(unanswered(&error)),
        };
        self.read_stale(query, finds).await?.ok_or_else(|| unanswered(&error))
    }

    /// Answers `query` from the nearest replica, if that `finds` what was asked for.
    pub(crate) async fn read_stale(
        &self,
        query: &Query,
        finds: impl Fn(&QueryResult) -> bool,
    ) -> Result<Option<Read>, Problem> {
        let read = self.node.query_any_replica(query, self.nearby_deadline()).await;
        let read = read.map_err(|fault| unanswered(&SubmitError::Fault(fault)))?;

        Ok(read.filter(|read| finds(&read.answer)).map(|read| Read {
            route: self.route(read.shard, read.leader, None),
            answer: read.answer,
            as_of: Some(read.as_of.unwrap_or_default()),
        }))
    }

    /// Runs `check` on uploaded keys, on a worker thread if the upload has many `bytes`.
    /// `signatures` is the number of signatures to check, for the metrics.
    pub(crate) async fn verify<T, F>(
        &self,
        bytes: usize,
        signatures: usize,
        check: F,
    ) -> Result<T, Problem>
    where
        T: Send + 'static,
        F: FnOnce() -> Result<T, Problem> + Send + 'static,
    {
        self.metrics.signatures.add(u64::try_from(signatures).unwrap_or(u64::MAX));
        self.checks.run(bytes, check).await
    }
}
