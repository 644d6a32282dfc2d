//! Callers that fetch at the same time through all nodes.
//!
//! A fetch whose outcome is unknown, or that was answered without a quorum, is sent again under the
//! same idempotency key until it is decided.

use std::{
    ops::RangeInclusive,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use oncekey_admin::issuer::Issuer;
use oncekey_api::{
    Code, Problem,
    bundle::{Fetch, Fetched},
    path,
};
use oncekey_client::{
    handshake::error::CallError,
    http::{HttpConfig, HttpTransport},
    internal::{Call, Credentials, Method},
};
use oncekey_local::wait::{self, Seen};
use oncekey_types::{CallerId, IdempotencyKey, UserId};
use tokio::task::JoinSet;

use crate::{Recorded, history::Recorder};

/// Time for one attempt; short, so that a caller of a dead node soon asks another.
const ATTEMPT_LIMIT: Duration = Duration::from_secs(3);
/// Pause before an undecided fetch is sent again.
const PAUSE: Duration = Duration::from_millis(50);

/// For how long a cluster remembers the answer to a fetch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RetryWindow {
    /// Longer than the run.
    Long,
    /// Shorter than some faults last. A retry of a fetch may then take another key, so nobody can
    /// account for every key. Late writes must be as harmless as ever.
    Short,
}

impl RetryWindow {
    /// The length of a [short](Self::Short) window.
    pub const SHORT_MS: u32 = 3_000;
    /// For how long a node is frozen in a run with such a window.
    pub const FREEZE_MS: RangeInclusive<u64> = 4_000..=7_000;
}

/// Why the cluster has refused a call, unless a retry can succeed. While most nodes have wrong
/// clocks, they refuse the time of every write.
pub fn final_refusal(error: &CallError) -> Option<&Problem> {
    error.refusal().filter(|problem| problem.code != Code::ClockSkew)
}

/// What came of a fetch.
#[derive(Debug)]
pub enum FetchOutcome {
    Committed(Fetched),
    Refused(Code),
    /// It may be committed or not. The text says what happened last.
    Undecided(String),
}

/// Fetches the bundles of one user and records that.
#[derive(Clone, Debug)]
pub struct Fetcher {
    user: UserId,
    endpoints: Vec<String>,
    nodes: HttpTransport,
    recorder: Recorder,
    /// Makes the tokens of the callers.
    issuer: Option<Arc<Issuer>>,
    /// How long to try to have one fetch decided.
    pub timeout: Duration,
}

impl Fetcher {
    pub fn new(
        user: UserId,
        endpoints: &[String],
        recorder: Recorder,
        issuer: Option<Arc<Issuer>>,
    ) -> Result<Self> {
        ensure!(!endpoints.is_empty(), "no endpoints");
        let nodes = HttpTransport::new(config(endpoints, "workload".parse()?)?);
        let (endpoints, timeout) = (endpoints.to_vec(), Duration::from_secs(60));
        Ok(Self { user, endpoints, nodes, recorder, issuer, timeout })
    }

    /// The same through other nodes.
    pub fn through(&self, endpoints: &[String]) -> Result<Self> {
        let (recorder, issuer) = (self.recorder.clone(), self.issuer.clone());
        let other = Self::new(self.user.clone(), endpoints, recorder, issuer)?;
        Ok(Self { timeout: self.timeout, ..other })
    }

    /// Fetches as `caller` under `request`, at the endpoint number `first` first, until that is
    /// decided.
    pub async fn fetch(
        &self,
        caller: &CallerId,
        request: &IdempotencyKey,
        first: usize,
    ) -> Result<FetchOutcome> {
        let call = fetch_call(&self.user, request, &Fetch::default())?;
        let began = Instant::now();
        let mut next = first;
        loop {
            let nodes = self.nodes_from(next % self.endpoints.len(), caller)?;
            let why = match nodes.call::<Fetched>(&call).await {
                Ok(answer) if answer.reply.as_of.is_none() => {
                    return Ok(FetchOutcome::Committed(answer.reply));
                }
                Ok(answer) => {
                    next += answer.attempts.len();
                    "there was no quorum".to_owned()
                }
                Err(error) => {
                    if let Some(problem) = error.refusal() {
                        return Ok(FetchOutcome::Refused(problem.code));
                    }
                    next += error.attempts().len();
                    error.to_string()
                }
            };
            if began.elapsed() > self.timeout {
                return Ok(FetchOutcome::Undecided(why));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// The nodes for `caller`, asked in their order from the one at `first` on.
    fn nodes_from(&self, first: usize, caller: &CallerId) -> Result<Recorded> {
        let order = [&self.endpoints[first..], &self.endpoints[..first]].concat();
        let mut config = config(&order, caller.clone())?;
        if let Some(issuer) = &self.issuer {
            config = config.with_tokens(issuer.source(caller.as_str()));
        }
        let nodes = self.nodes.with_config(config);
        Ok(Recorded::new(nodes, self.recorder.clone(), caller.clone()))
    }
}

/// The call that fetches bundles of `user`, or stale ones if there is no quorum.
pub fn fetch_call(user: &UserId, request: &IdempotencyKey, fetch: &Fetch) -> Result<Call> {
    Ok(Call {
        method: Method::Post,
        path: path::user_bundles(user),
        body: serde_json::to_vec(fetch)?.into(),
        idempotency_key: Some(request.clone()),
        credentials: Credentials::Token,
        has_fallback: false,
        allows_stale: true,
    })
}

fn config(endpoints: &[String], caller: CallerId) -> Result<HttpConfig> {
    let endpoints = endpoints.iter().map(|endpoint| endpoint.parse()).collect::<Result<_, _>>()?;
    let mut config = HttpConfig::new(endpoints, caller)?;
    config.attempt_timeout = ATTEMPT_LIMIT;
    // To check the answers of every node, not those of the leader only.
    config.nearest_first = false;
    config.prefer_quorum = false;
    Ok(config)
}

/// How much is fetched.
#[derive(Clone, Debug)]
pub struct Load {
    /// Names callers and requests; must not be used twice for a user.
    pub label: String,
    pub callers: usize,
    /// Fetches of each caller, one after the other.
    pub each: usize,
    /// Between two fetches of a caller.
    pub pause: Duration,
    /// If set, a caller takes a new name after so many fetches, and with it a new limit.
    pub fetches_per_name: Option<usize>,
}

impl Load {
    /// Without a pause.
    pub fn new(label: impl Into<String>, callers: usize, each: usize) -> Self {
        Self { label: label.into(), callers, each, pause: Duration::ZERO, fetches_per_name: None }
    }

    /// Until it is stopped.
    pub fn endless(label: impl Into<String>, callers: usize, pause_ms: u64) -> Self {
        let pause = Duration::from_millis(pause_ms);
        Self { pause, ..Self::new(label, callers, usize::MAX) }
    }
}

/// Many callers at the same time.
#[derive(Debug)]
pub struct Workload {
    callers: JoinSet<Result<()>>,
    progress: Arc<Progress>,
}

#[derive(Debug, Default)]
struct Progress {
    sent: AtomicUsize,
    decided: AtomicUsize,
    is_stopped: AtomicBool,
}

impl Workload {
    pub fn start(fetcher: &Fetcher, load: &Load) -> Self {
        let progress = Arc::new(Progress::default());
        let mut callers = JoinSet::new();
        for caller in 0..load.callers {
            callers.spawn(call(fetcher.clone(), load.clone(), caller, Arc::clone(&progress)));
        }
        Self { callers, progress }
    }

    pub fn decided(&self) -> usize {
        self.progress.decided.load(Ordering::SeqCst)
    }

    pub fn in_flight(&self) -> usize {
        self.progress.sent.load(Ordering::SeqCst).saturating_sub(self.decided())
    }

    /// Waits until `count` more fetches than now are decided.
    pub async fn decide(&self, count: usize, limit: Duration) -> Result<()> {
        decide(std::slice::from_ref(self), count, limit).await
    }

    /// Lets every caller end after its current fetch.
    pub fn stop(&self) {
        self.progress.is_stopped.store(true, Ordering::SeqCst);
    }

    pub async fn finish(mut self) -> Result<()> {
        while let Some(caller) = self.callers.join_next().await {
            caller.context("a caller panicked")??;
        }
        Ok(())
    }
}

/// Waits until `count` more fetches of all `workloads` are decided.
pub async fn decide(workloads: &[Workload], count: usize, limit: Duration) -> Result<()> {
    let decided = || workloads.iter().map(Workload::decided).sum::<usize>();
    let goal = decided() + count;
    wait::until(limit, &format!("{count} more fetches to be decided"), async || {
        let decided = decided();
        Ok(Seen::when(decided >= goal, || format!("{decided} of {goal}")))
    })
    .await
}

async fn call(fetcher: Fetcher, load: Load, caller: usize, progress: Arc<Progress>) -> Result<()> {
    for number in 0..load.each {
        if progress.is_stopped.load(Ordering::SeqCst) {
            break;
        }
        let generation = load.fetches_per_name.map_or(0, |fetches| number / fetches);
        let name = CallerId::new(format!("{}-{}", load.label, generation * load.callers + caller))?;
        let request = IdempotencyKey::new(format!("{name}-{number}"))?;
        progress.sent.fetch_add(1, Ordering::SeqCst);
        fetcher.fetch(&name, &request, caller + number).await?;
        progress.decided.fetch_add(1, Ordering::SeqCst);
        if !load.pause.is_zero() {
            tokio::time::sleep(load.pause).await;
        }
    }
    Ok(())
}
