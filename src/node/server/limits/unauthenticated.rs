//! The rate limit for unauthenticated requests: those to public endpoints, and those that are
//! refused.
//!
//! We know that a request is unauthenticated only after we have checked its credentials. If an
//! empty budget stopped that check, an attacker could lock out everybody at the same address. So an
//! empty budget only delays the refusals, which are then sent one at a time. That slows the
//! attacker down, because a connection's next request is served only after the previous response.

use std::{sync::Arc, time::Duration};

use oncekey_api::{Code, Problem};
use tokio::{
    sync::Mutex,
    time::{sleep, timeout},
};

use crate::limits::rate_limit::{Budget, RateLimit};

/// The time between two refusals while the budget is empty.
const PAUSE: Duration = Duration::from_millis(1);
/// The longest delay of a refusal. It is limited because honest clients get refusals too.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// Whether a refusal is delayed while the budget is empty.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pacing {
    Delayed,
    Immediate,
}

pub(crate) struct UnauthenticatedLimit {
    pub(crate) budget: Arc<Budget>,
    /// A delayed refusal holds this lock for one [`PAUSE`], so such refusals are sent one at a
    /// time.
    turn: Mutex<()>,
}

impl UnauthenticatedLimit {
    pub(crate) fn new(limit: &Arc<RateLimit>) -> Self {
        Self { budget: limit.budget(), turn: Mutex::new(()) }
    }

    /// Charges a refusal to the budget, and returns the problem to send. If the budget is empty,
    /// the refusal is delayed according to `pacing`, and a client without valid credentials gets
    /// `TooManyRequests`. All other problems stay as they are, because honest clients act on them:
    /// they renew an expired token, for example.
    pub(crate) async fn refuse(&self, problem: Problem, pacing: Pacing) -> Problem {
        let Err(wait) = self.budget.try_spend(1) else { return problem };
        if pacing == Pacing::Delayed {
            self.wait_for_turn().await;
        }

        match problem.code {
            Code::TokenMissing | Code::TokenInvalid | Code::RequestSignatureMissing => {
                self.budget.refuse(wait)
            }
            _ => problem,
        }
    }

    /// Waits in a queue that releases one request per [`PAUSE`]. After [`WAIT_MAX`], the request
    /// leaves the queue and goes on.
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
