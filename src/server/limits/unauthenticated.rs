//! The budget of requests that prove nothing about their sender: public ones, and those that are refused.
//!
//! Strangers cannot be told from callers before their credentials are checked, so an empty budget must not
//! stop that check: a stranger could then lock out everybody at the same address. It slows down the refusals
//! instead. They leave one after the other, and a connection sends its next request only after its response.

use std::{sync::Arc, time::Duration};

use oncekey_api::{Code, Problem};
use tokio::{
    sync::Mutex,
    time::{sleep, timeout},
};

use crate::limits::rate_limit::{Budget, RateLimit};

/// Time between two refusals over the budget.
const PAUSE: Duration = Duration::from_millis(1);
/// The longest time that a refusal waits: it may be one of an honest client.
const WAIT_MAX: Duration = Duration::from_secs(1);

pub(crate) struct UnauthenticatedLimit {
    pub(crate) budget: Arc<Budget>,
    turn: Mutex<()>,
}

impl UnauthenticatedLimit {
    pub(crate) fn new(limit: &Arc<RateLimit>) -> Self {
        Self { budget: limit.budget(), turn: Mutex::new(()) }
    }

    /// Pays for a refusal, and returns the problem to send. Over the budget it waits for its turn if it
    /// `may_wait`, and a client without valid credentials is told to slow down. All other problems stay as they
    /// are, because honest clients act on them: they renew an expired token, for example.
    pub(crate) async fn refuse(&self, problem: Problem, may_wait: bool) -> Problem {
        let Err(wait) = self.budget.try_spend(1) else { return problem };
        if may_wait {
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
        let strangers =
            UnauthenticatedLimit::new(&RateLimit::new("", "", UnitRate { per_s: 1, burst: 10 }));
        let refuse = async |code, count| {
            let began = Instant::now();
            let all = (0..count).map(|_| strangers.refuse(Problem::new(code, ""), true));
            (join_all(all).await.pop().unwrap().code, began.elapsed())
        };
        assert_eq!(refuse(Code::TokenInvalid, 10).await, (Code::TokenInvalid, Duration::ZERO));
        assert_eq!(refuse(Code::TokenInvalid, 50).await, (Code::TooManyRequests, 50 * PAUSE));
        let (code, took) = refuse(Code::TokenExpired, 3000).await;
        assert_eq!(code, Code::TokenExpired);
        assert!((WAIT_MAX..2 * WAIT_MAX).contains(&took), "{took:?}");
    }
}
