//! How long a call goes on trying.

use std::time::Duration;

use super::{HttpConfig, TokenError, outage::CallStart};
use crate::{
    platform::Instant,
    transport::{Attempt, AttemptFailure},
};

/// How long a call retries while no node accepts a connection. It is enough for a node to restart.
const RECONNECT_FOR: Duration = Duration::from_secs(3);
/// No retry begins in the last twentieth of a call's time. Even a healthy node could not answer in time, so the node
/// would count as silent, and the outcome of the call as unknown.
const DEADLINE_PARTS: u32 = 20;

pub(super) struct Budget {
    pub(super) called: Instant,
    pub(super) deadline: Instant,
    attempt_timeout: Duration,
    /// The least time for which it is worth asking a node again.
    attempt_min: Duration,
    /// Whether the call only finds out if an outage is over.
    pub(super) is_retry: bool,
    /// Whether one of its requests has timed out.
    pub(super) has_timed_out: bool,
}

impl Budget {
    pub(super) fn new(config: &HttpConfig, beginning: &CallStart) -> Self {
        let called = Instant::now();
        Self {
            called,
            deadline: called + config.deadline,
            attempt_timeout: config.attempt_timeout,
            attempt_min: config.deadline / DEADLINE_PARTS,
            is_retry: beginning.is_retry,
            has_timed_out: false,
        }
    }

    /// The longest silence of a request that begins now.
    pub(super) fn silence_limit(&self) -> Duration {
        let now = Instant::now();
        self.attempt_timeout.min(self.deadline.max(now) - now)
    }

    /// Plans the next attempt after a `pause`, and returns false if none is worth making. `nodes` is the number of
    /// nodes to try.
    pub(super) fn plan_next(
        &mut self,
        attempts: &[Attempt],
        nodes: usize,
        pause: Duration,
    ) -> bool {
        let margin = if attempts.len() < nodes { Duration::ZERO } else { self.attempt_min };
        if Instant::now() + pause + margin >= self.deadline {
            return false;
        }
        let Some(last_round) = attempts.rchunks_exact(nodes).next() else { return true };
        let has_timed_out = |attempt: &Attempt| attempt.failure == Some(AttemptFailure::Timeout);
        if attempts.len() == nodes && last_round.iter().all(has_timed_out) {
            // The round trip may be longer than the timeout, and is not known before the first reply.
            self.attempt_timeout *= 2;
        }
        !last_round.iter().all(|attempt| self.is_hopeless(attempt))
    }

    /// Whether the attempt that has just ended failed only because the call's deadline has passed.
    pub(super) fn has_cut_short(&self, failure: &AttemptFailure) -> bool {
        let is_timeout = matches!(
            failure,
            AttemptFailure::Timeout | AttemptFailure::NoToken(TokenError::Timeout)
        );
        is_timeout && Instant::now() >= self.deadline
    }

    fn is_hopeless(&self, attempt: &Attempt) -> bool {
        let has_waited = self.called.elapsed() >= RECONNECT_FOR;
        match &attempt.failure {
            _ if self.is_retry => true,
            Some(AttemptFailure::Network(error)) => has_waited || !error.is_transient(),
            Some(AttemptFailure::Unreachable(_)) => has_waited,
            _ => false,
        }
    }
}
