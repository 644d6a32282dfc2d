//! The rate limit for unauthenticated requests: those to public endpoints, and those that are refused.
//!
//! They cannot be told apart from authenticated requests until their credentials are checked, so an empty budget must
//! not stop that check: an attacker could then lock out everybody at the same address. Instead, an empty budget delays
//! the refusals, which are sent one at a time. That slows the sender down, because a connection sends its next request
//! only after it has the response.

use std::{sync::Arc, time::Duration};

use oncekey_api::{Code, Problem};
use tokio::{
    sync::Mutex,
    time::{sleep, timeout},
};

use crate::limits::rate_limit::{Budget, RateLimit};

/// Time between two refusals over the budget.
const PAUSE: Duration = Duration::from_millis(1);
/// The longest time that a refusal waits, because it may go to an honest client.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// Whether a refusal over the budget waits for its turn.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pacing {
    Delayed,
    Immediate,
}

pub(crate) struct UnauthenticatedLimit {
    pub(crate) budget: Arc<Budget>,
    turn: Mutex<()>,
}

impl UnauthenticatedLimit {
    pub(crate) fn new(limit: &Arc<RateLimit>) -> Self {
        Self { budget: limit.budget(), turn: Mutex::new(()) }
    }

    /// Charges a refusal to the budget, and returns the problem to send. If the budget is empty, the refusal is delayed
    /// according to `pacing`, and a client without valid credentials gets `TooManyRequests`. All other problems stay as
    /// they are, because honest clients act on them: they renew an expired token, for example.
    pub(crate) async fn refuse(&self, problem: Problem, pacing: Pacing) -> Problem {
        let Err(wait) = self.budget.try_spend(1) else { return problem };
        if pacing == Pacing::Delayed {
            self.wait_for_turn().await;
        }
        match problem.code {
            Code::TokenMissing | Code::TokenInvalid | Code::SignatureMissing => {
                self.budget.refuse(wait)
            }
            _ => problem,
        }
    }

    /// Lets the callers go on one after the other, with a pause between them.
    pub(crate) async fn wait_for_turn(&self) {
        if let Ok(_turn) = timeout(WAIT_MAX, self.turn.lock()).await {
            sleep(PAUSE).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time::Instant;

    use super::*;
    use crate::config::UnitRate;

    #[tokio::test(start_paused = true)]
    async fn refusals_over_the_budget_leave_one_after_the_other_and_wait_a_second_at_most() {
        let limit =
            UnauthenticatedLimit::new(&RateLimit::new("", "", UnitRate { per_s: 1, burst: 10 }));
        let refuse = async |code, count| {
            let began = Instant::now();
            let all = (0..count).map(|_| limit.refuse(Problem::new(code, ""), Pacing::Delayed));
            (join_all(all).await.pop().unwrap().code, began.elapsed())
        };
        assert_eq!(refuse(Code::TokenInvalid, 10).await, (Code::TokenInvalid, Duration::ZERO));
        assert_eq!(refuse(Code::TokenInvalid, 50).await, (Code::TooManyRequests, 50 * PAUSE));
        let (code, took) = refuse(Code::TokenExpired, 3000).await;
        assert_eq!(code, Code::TokenExpired);
        assert!((WAIT_MAX..2 * WAIT_MAX).contains(&took), "{took:?}");
    }
}
