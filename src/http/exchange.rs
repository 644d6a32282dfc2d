//! Runs one call from its first attempt to its result. The [retry policy](next_step) decides each
//! step; this module does the waiting and the I/O.

use std::{sync::Arc, time::Duration};

use futures_util::future::{Either, select};
use hyper::HeaderMap;
use oncekey_api::{Code, path};

use crate::{
    AttemptFailure, AttemptVerdict, Attempts, Call, CallError, Credentials, Decoder, Endpoint,
    Response, TokenError,
    attempt::{LateAnswer, Outcome, PlannedAttempt},
    message::Reply,
    nodes::Pauses,
    pool::CallKind,
    retry::{Candidate, Plan, Rounds, Situation, Step, next_step},
    runtime::{Instant, sleep, spawn},
    shared::{Nodes, Shared},
};

/// A call in progress.
pub(crate) struct Exchange<'a> {
    shared: &'a Arc<Shared>,
    call: &'a Call,
    decode: Decoder<'a>,
    rounds: Rounds,
    /// When the call began.
    called: Instant,
    /// When the latest attempt began.
    attempted: Instant,
    /// The part of the deadline that is used up. The time by which a slow link extends attempts
    /// does not count.
    spent: Duration,
    attempts: Attempts,
    /// Every `Retry-After` that this call has received. The transport's shared pauses leave out
    /// those that apply only to this call.
    pauses: Pauses,
    /// Why the current attempt has no token, if the source has failed.
    token_error: Option<TokenError>,
    /// The last reply that was accepted. It may lack a quorum.
    answer: Option<Reply>,
    /// Whether the next attempt has the query that allows a stale reply.
    asks_for_stale: bool,
}

impl<'a> Exchange<'a> {
    pub(crate) fn new(
        shared: &'a Arc<Shared>,
        call: &'a Call,
        decode: Decoder<'a>,
        rounds: Rounds,
    ) -> Self {
        Self {
            shared,
            call,
            decode,
            rounds,
            called: Instant::now(),
            attempted: Instant::now(),
            spent: Duration::ZERO,
            attempts: Attempts::default(),
            pauses: Pauses::default(),
            token_error: None,
            answer: None,
            asks_for_stale: call.allows_stale,
        }
    }

    /// Makes attempts until one is answered with a quorum, or the retry policy stops the call.
    pub(crate) async fn run(mut self) -> Result<Response<Reply>, CallError> {
        let _permit = self.shared.link().permit().await;

        // A slow server looks like a dead connection. So the first request that times out stays
        // open beside the retries, as a hedged request does in gRPC.
        let mut overdue: Option<LateAnswer> = None;
        while self.answer.as_ref().is_none_or(|answer| answer.route.is_without_quorum()) {
            let step = Box::pin(self.step());
            let stepped = match overdue.take() {
                None => step.await,
                Some(late_answer) => match select(late_answer, step).await {
                    Either::Left((outcome, _)) => Some(vec![outcome]),
                    Either::Right((stepped, late_answer)) => {
                        overdue = Some(late_answer);
                        stepped
                    }
                },
            };
            let Some(outcomes) = stepped else { break };

            for Outcome { node, result, late_answer } in outcomes {
                overdue = overdue.or(late_answer);
                let result = result.and_then(|reply| self.accept(&node, reply));
                if let Err(failure) = &result {
                    if self.stop_asking_for_stale(failure) {
                        continue;
                    }
                    tracing::debug!(endpoint = %node, failure = failure.kind(), "an attempt failed");
                }
                self.attempts.record(node.to_string(), &result, self.attempted.elapsed());
            }
        }

        self.conclude()
    }

    /// Waits as long as the retry policy says, and then makes the next attempt. Returns `None` if
    /// the policy ends the call instead.
    async fn step(&mut self) -> Option<Vec<Outcome>> {
        let random = getrandom::u32().unwrap_or(u32::MAX);
        let mut waited = Duration::ZERO;
        loop {
            match self.decide(waited, random) {
                Step::Ask(plan) => return Some(self.attempt(plan).await),
                Step::Stop => return None,
                Step::Wait(pause) => {
                    sleep(pause).await;
                    waited += pause;
                    self.spent += pause;
                }
            }
        }
    }

    /// Asks the retry policy for the next step. If that is a retry, it is charged to the retry
    /// budget.
    fn decide(&self, since_last_attempt: Duration, random: u32) -> Step {
        let config = &self.shared.config;
        let Nodes { ranking, pauses, budget } = &mut *self.shared.nodes();
        let pauses = pauses.entry(CallKind::of(self.call)).or_default();
        let order = if config.nearest_first { &ranking.order } else { &config.endpoints };
        let nodes = order.iter().map(|endpoint| {
            let pause = pauses.remaining(endpoint).max(self.pauses.remaining(endpoint));
            Candidate { endpoint, pause }
        });

        let situation = Situation {
            attempts: &self.attempts,
            nodes: nodes.collect(),
            rounds: self.rounds,
            has_fallback: self.call.has_fallback,
            spent: self.spent,
            since_last_attempt,
            budget_wait: budget.wait(),
            random,
        };
        let step = next_step(config, &situation);

        let is_retry = !self.attempts.is_empty() && self.answer.is_none();
        if is_retry && matches!(step, Step::Ask(_)) {
            budget.spend();
        }
        step
    }

    /// Gets the credentials, runs one attempt, and charges its time to the deadline.
    async fn attempt(&mut self, plan: Plan) -> Vec<Outcome> {
        self.attempted = Instant::now();
        let node = plan.nodes[0].clone();
        let failed = |failure| vec![Outcome::new(&node, Err(failure))];
        let credentials = match self.credentials().await {
            Ok(credentials) => credentials,
            Err(error) => return failed(AttemptFailure::NoToken(error)),
        };

        // Behind a TCP load balancer, only a new connection leads to another node.
        if let [only] = &self.shared.config.endpoints[..]
            && let Some(last) = self.attempts.last()
            && !last.failure.as_ref().is_some_and(AttemptFailure::is_rate_limit)
        {
            self.shared.pools.renew(only, CallKind::of(self.call));
        }

        let mut call = self.call.clone();
        if self.asks_for_stale {
            call.path = path::allowing_stale(&call.path);
        }

        let Plan { connect_timeout, reply_timeout, .. } = plan;
        let attempt = PlannedAttempt {
            shared: Arc::clone(self.shared),
            call,
            credentials,
            plan,
            called: self.called,
            time_left: self.time_left(),
            follows_timeout: self.attempts.failures().any(|why| *why == AttemptFailure::Timeout),
        };

        let started = Instant::now();
        let running = Box::pin(attempt.run());
        let outcomes = match self.rounds {
            // A probe's caller soon stops waiting. Run the attempt in its own task, so that a late
            // answer can still end the outage.
            Rounds::One => spawn(running).await.unwrap_or_else(|_| failed(AttemptFailure::Lost)),
            Rounds::UntilDeadline => running.await,
        };

        // Charge no more than the planned timeout, however far a slow link has extended it.
        let has_timed_out = outcomes.iter().any(|outcome| outcome.late_answer.is_some());
        let charge_max = if has_timed_out { reply_timeout } else { connect_timeout };
        self.spent += started.elapsed().min(charge_max.max(reply_timeout));
        outcomes
    }

    /// Gets the headers that authenticate the next attempt. This must run in the caller's task and
    /// not in a spawned one, because the bindings reach the application's token source through that
    /// task.
    async fn credentials(&mut self) -> Result<HeaderMap, TokenError> {
        let started = Instant::now();
        let credentials = self.shared.credentials(self.call, self.time_left() / 2).await;
        self.spent += started.elapsed();
        self.token_error = credentials.as_ref().err().cloned();

        match self.call.credentials {
            // The device's signature is enough for most requests.
            Credentials::Signature(_) => Ok(credentials.unwrap_or_default()),
            _ => credentials,
        }
    }

    /// Returns whether `failure` is that of a node of release 0.1, to which an operator may go
    /// back. It refuses the query that allows stale replies, and sends them without being asked.
    fn stop_asking_for_stale(&mut self, failure: &AttemptFailure) -> bool {
        let AttemptFailure::Problem(problem) = failure else { return false };
        problem.code == Code::MalformedQuery && std::mem::take(&mut self.asks_for_stale)
    }

    fn time_left(&self) -> Duration {
        self.shared.config.deadline.saturating_sub(self.spent)
    }

    /// Keeps `reply` as the answer, unless it is an error or is invalid.
    fn accept(&mut self, node: &Endpoint, reply: Reply) -> Result<(), AttemptFailure> {
        self.shared.epochs.check(self.shared.config.operator.as_ref(), &reply.route)?;
        let Err(failure) = (self.decode)(reply.status.as_u16(), &reply.body) else {
            self.answer = Some(reply);
            return Ok(());
        };

        if let Some(pause) = reply.retry_after {
            self.pauses.insert(node, pause, failure.clone());
        }

        // If the request was sent without a token because the token source failed, and the node
        // requires one, report the source's error.
        match (&failure, self.token_error.take()) {
            (AttemptFailure::Problem(problem), Some(error))
                if problem.code == Code::TokenMissing =>
            {
                Err(AttemptFailure::NoToken(error))
            }
            _ => Err(failure),
        }
    }

    /// Turns the attempts into the result of the call.
    fn conclude(self) -> Result<Response<Reply>, CallError> {
        let Self { attempts, answer, .. } = self;
        let is_unknown = attempts.may_be_applied();

        // Callers take a refusal to mean that nothing has changed. So if an earlier attempt may
        // have been applied, do not report a refusal by a proxy or a refused token, which say
        // nothing about that attempt.
        let last_failure = attempts.last().and_then(|last| last.failure.clone());
        if let Some(failure) = last_failure.filter(|why| why.verdict() == AttemptVerdict::Refused) {
            let may_be_done = is_unknown || answer.is_some();
            if covers_earlier_attempts(&failure) || !may_be_done {
                return Err(CallError::Refused { failure, attempts });
            }
        }

        if let Some(reply) = answer {
            return Ok(Response { route: reply.route.clone(), reply, attempts });
        }

        // A call makes no attempt if all nodes have asked for a pause beyond its deadline.
        let cause_of_pause = || self.shared.nodes().pauses.get(&CallKind::of(self.call))?.cause();
        let failure = attempts.cause().or_else(cause_of_pause).unwrap_or(AttemptFailure::Timeout);
        if is_unknown {
            Err(CallError::Unknown { failure, attempts })
        } else {
            Err(CallError::Unavailable { failure, attempts })
        }
    }
}

/// Whether `refusal` can be reported for the whole call, although an earlier attempt may have been
/// applied. That is not so for a bare status, which may come from a proxy, or for a refused token,
/// which a node checks before it reads any state.
fn covers_earlier_attempts(refusal: &AttemptFailure) -> bool {
    let AttemptFailure::Problem(problem) = refusal else { return false };
    !matches!(problem.code, Code::TokenMissing | Code::TokenInvalid | Code::TokenExpired)
}
