//! Rate limits.
//!
//! They count **units**, each about the work of one commit; `docs/reference/limits.md` lists the
//! cost of each operation. A [`Budget`] is the token bucket of one client, and a [`RateLimit`]
//! holds the rate that all budgets of one kind of client share. Each node counts for itself.
//!
//! Work is normally charged before it is done, and refused if the budget is too low. Replies are
//! the exception. Their length is known only afterwards, and by then they may hold one-time prekeys
//! that have already left their pools. So a reply is never refused. Instead, the budget goes into
//! debt, and the client's next requests are refused until it has refilled.

use std::{
    convert::Infallible,
    hash::Hash,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use oncekey_api::{Code, Problem, problem::Extensions};
use oncekey_raft::{environment::throttle::Throttle, metrics::Counter};
use parking_lot::Mutex;
use quick_cache::sync::Cache;
use tokio::time::Instant;

use crate::config::UnitRate;

/// This many bytes of a request's body cost one unit. They cost more than the bytes of a reply,
/// because they are parsed, replicated and stored.
pub(crate) const BODY_UNIT_BYTES: usize = 1024;
/// This many bytes of a reply cost one unit. A PQXDH bundle of one device is shorter, so it costs
/// nothing extra.
pub(crate) const REPLY_UNIT_BYTES: usize = 4096;
/// The longest time that a budget may stay in debt. A client that has lost the reply to a fetch
/// gets the same prekeys again only if it retries before the idempotency record expires, by default
/// after ten minutes. The retry is refused while the budget is in debt, so the debt must end
/// sooner.
const DEBT_MAX: Duration = Duration::from_secs(5 * 60);

/// The rate and burst size for one kind of client, with a count of the requests that exceeded them.
pub(crate) struct RateLimit {
    /// The kind of client in metrics and logs.
    pub(crate) name: &'static str,
    /// The first words of the error message, such as "the caller has".
    owner: &'static str,
    /// The time in which a budget regains one unit. Zero means that there is no limit.
    unit: Duration,
    burst: u32,
    pub(crate) refused: Counter,
    warned: Throttle,
}

impl RateLimit {
    pub(crate) fn new(name: &'static str, owner: &'static str, rate: UnitRate) -> Arc<Self> {
        let unit = Duration::from_secs(1).checked_div(rate.per_s).unwrap_or_default();
        Self::every(name, owner, unit, rate.burst)
    }

    /// Creates a limit whose budgets regain one unit per interval `unit`.
    pub(crate) fn every(
        name: &'static str,
        owner: &'static str,
        unit: Duration,
        burst: u32,
    ) -> Arc<Self> {
        let refused = Counter::default();
        let warned = Throttle::default();
        Arc::new(Self { name, owner, unit, burst, refused, warned })
    }

    /// Creates the budget of a new client, which starts full.
    pub(crate) fn budget(self: &Arc<Self>) -> Arc<Budget> {
        let full_at = Mutex::new(Instant::now());
        let active = AtomicUsize::new(0);
        Arc::new(Budget { limit: Arc::clone(self), full_at, active })
    }

    /// Counts a request that is refused, and returns its problem.
    fn refuse(&self, what: &str, setting: Option<&str>, wait: Duration) -> Problem {
        self.refused.increment();
        let detail = format!("{} {what}", self.owner);
        if self.warned.is_due() {
            let limit = self.name;
            let since_start = self.refused.total();
            tracing::warn!(limit, setting, since_start, "requests are refused: {detail}");
        }

        let seconds = u64::try_from(wait.as_nanos().div_ceil(1_000_000_000)).unwrap_or(u64::MAX);
        let extensions =
            Extensions { retry_after_s: Some(seconds.max(1)), ..Extensions::default() };
        Problem::with(Code::TooManyRequests, detail, extensions)
    }

    /// The setting that determines the rate, or `None` if the rate is fixed.
    fn setting(&self) -> Option<&'static str> {
        match self.name {
            "address" | "address_anonymous" | "unauthenticated" => Some("http.address_units_per_s"),
            "caller" | "access_key" | "replays" | "address_replays" => {
                Some("http.caller_units_per_s")
            }
            _ => None,
        }
    }

    /// The time in which a budget regains `units`.
    fn time_of(&self, units: usize) -> Duration {
        self.unit * u32::try_from(units).unwrap_or(u32::MAX)
    }

    /// The time in which an empty budget fills.
    fn capacity(&self) -> Duration {
        self.unit * self.burst
    }
}

/// The token bucket of one client, and the number of its concurrent requests.
pub(crate) struct Budget {
    limit: Arc<RateLimit>,
    /// The time at which the bucket will be full again. We store no count of tokens: spending a
    /// unit moves this time forward by the time that it takes to regain one. This is the generic
    /// cell rate algorithm (GCRA).
    full_at: Mutex<Instant>,
    active: AtomicUsize,
}

impl Budget {
    /// Takes `units`, or fails with an error that says when to retry. A cost above the bucket's
    /// capacity is capped at the capacity, because the request could otherwise never succeed.
    pub(crate) fn spend(&self, units: usize) -> Result<(), Problem> {
        self.try_spend(units).map_err(|wait| self.refuse(wait))
    }

    /// Takes `units`, or returns the time until that many are available. Counts no refusal.
    pub(crate) fn try_spend(&self, units: usize) -> Result<(), Duration> {
        let capacity = self.limit.capacity();
        let cost = self.limit.time_of(units).min(capacity);
        if cost.is_zero() {
            return Ok(());
        }

        let mut full_at = self.full_at.lock();
        let now = Instant::now();
        let time_to_refill = full_at.saturating_duration_since(now) + cost;
        if time_to_refill > capacity {
            return Err(time_to_refill - capacity);
        }

        *full_at = now + time_to_refill;

        Ok(())
    }

    /// Gives back `units` that were just spent.
    fn refund(&self, units: usize) {
        *self.full_at.lock() -= self.limit.time_of(units).min(self.limit.capacity());
    }

    /// Counts a refused request that may be retried after `wait`, and returns its problem.
    pub(crate) fn refuse(&self, wait: Duration) -> Problem {
        self.limit.refuse("exceeded the rate limit", self.limit.setting(), wait)
    }

    /// Takes `units`, and goes into debt if the budget has fewer. Returns how many of the units
    /// were covered without debt.
    ///
    /// The debt grows only up to what the budget regains in `debt_max`. A debt that is already
    /// larger stays as it is.
    fn charge(&self, units: usize, debt_max: Duration) -> usize {
        let capacity = self.limit.capacity();
        let cost = self.limit.time_of(units);
        if cost.is_zero() {
            return units;
        }

        let mut full_at = self.full_at.lock();
        let now = Instant::now();
        let time_to_refill = full_at.saturating_duration_since(now);
        let capped = (time_to_refill + cost).min(capacity + debt_max);
        *full_at = now + capped.max(time_to_refill);

        let covered =
            capacity.saturating_sub(time_to_refill).as_nanos() / self.limit.unit.as_nanos();
        usize::try_from(covered).unwrap_or(usize::MAX).min(units)
    }

    /// Adds `requests` to the number of concurrent requests, unless there are `max` already.
    pub(crate) fn begin(self: &Arc<Self>, requests: usize, max: usize) -> Result<Active, Problem> {
        let add = |active| (active < max).then_some(active + requests);
        match self.active.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add) {
            Ok(_) => Ok(Active { budget: Arc::clone(self), requests }),
            Err(_) => {
                let what = "exceeded the limit of concurrent requests";
                Err(self.limit.refuse(what, Some("http.concurrency_max"), Duration::ZERO))
            }
        }
    }
}

/// The error for a request that arrives while the node is at its concurrency limit.
pub(crate) fn overloaded() -> Problem {
    Problem::new(Code::Overloaded, "too many concurrent requests; try another node")
}

/// A guard that counts towards a caller's concurrent requests until it is dropped.
pub(crate) struct Active {
    budget: Arc<Budget>,
    requests: usize,
}

impl Drop for Active {
    fn drop(&mut self) {
        self.budget.active.fetch_sub(self.requests, Ordering::Relaxed);
    }
}

/// The budgets that a request is charged to.
#[derive(Clone, Default)]
pub(crate) struct RequestBudgets {
    /// The caller's own budget; `None` without credentials, and for a backend.
    pub(crate) caller: Option<Arc<Budget>>,
    /// The budget shared by requests from the same address; `None` if the address is exempt.
    pub(crate) address: Option<Arc<Budget>>,
    /// How long the request's token is still valid. Any debt that the request causes ends by then,
    /// so that a stolen token cannot keep its user locked out after the token has expired.
    pub(crate) token_left: Option<Duration>,
}

impl RequestBudgets {
    /// Takes `units` from both budgets, or from neither. Otherwise the refused requests of one
    /// caller would drain the budget of the whole address, and a flood at the address would drain
    /// the budgets of innocent callers there.
    pub(crate) fn spend(&self, units: usize) -> Result<(), Problem> {
        if let Some(caller) = &self.caller {
            caller.spend(units)?;
        }

        let Some(address) = &self.address else { return Ok(()) };
        let spent = address.spend(units);
        if spent.is_err()
            && let Some(caller) = &self.caller
        {
            caller.refund(units);
        }
        spent
    }

    /// Takes `units`, going into debt if necessary. It fails only if a budget is already empty.
    ///
    /// This pays for verifying the signatures in an upload. The upload's body has already been
    /// charged by then, so even a client that started with a full budget may have too few units
    /// left for the signatures. Without debt, such an upload could never succeed.
    pub(crate) fn overdraw(&self, units: usize) -> Result<(), Problem> {
        self.spend(units.min(1))?;
        self.charge(units.saturating_sub(1));
        Ok(())
    }

    /// Takes `units` for work that is already done, going into debt if necessary. The address pays
    /// only the part that the caller's budget has covered. Otherwise one caller with large replies
    /// could lock out everybody else at that address.
    pub(crate) fn charge(&self, units: usize) {
        let debt_max = self.token_left.map_or(DEBT_MAX, |left| left.min(DEBT_MAX));
        let units = self.caller.as_ref().map_or(units, |caller| caller.charge(units, debt_max));
        if let Some(address) = &self.address {
            address.charge(units, DEBT_MAX);
        }
    }

    /// Counts a concurrent request of the caller, or fails if the caller already has `max`.
    pub(crate) fn begin(&self, max: usize) -> Result<Option<Active>, Problem> {
        self.caller.as_ref().map(|caller| caller.begin(1, max)).transpose()
    }

    /// Counts a fetch of many users as `others` additional concurrent requests of the caller. This
    /// fails only if the caller already has `max` requests in progress besides this fetch. The size
    /// of the fetch does not matter, so that even a fetch of more than `max` users can succeed.
    pub(crate) fn begin_others(
        &self,
        others: usize,
        max: usize,
    ) -> Result<Option<Active>, Problem> {
        // The request itself is already counted, hence the `+ 1`.
        self.caller.as_ref().map(|caller| caller.begin(others, max + 1)).transpose()
    }
}

/// The budgets of all clients of one kind. They are kept in a cache of limited size, and a client
/// that has fallen out of it starts with a full budget.
pub(crate) struct Budgets<K> {
    pub(crate) limit: Arc<RateLimit>,
    known: Cache<K, Arc<Budget>>,
}

impl<K: Eq + Hash + Clone> Budgets<K> {
    pub(crate) fn new(limit: Arc<RateLimit>, remembered_max: usize) -> Self {
        Self { limit, known: Cache::new(remembered_max) }
    }

    pub(crate) fn of(&self, client: &K) -> Arc<Budget> {
        let new = || Ok::<_, Infallible>(self.limit.budget());
        let Ok(budget) = self.known.get_or_insert_with(client, new);
        budget
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn budget(rate: UnitRate) -> Arc<Budget> {
        RateLimit::new("caller", "alice", rate).budget()
    }

    fn spend(budget: &Budget, units: usize) -> Result<(), Option<u64>> {
        budget.spend(units).map_err(|problem| problem.extensions.retry_after_s)
    }

    #[tokio::test(start_paused = true)]
    async fn a_budget_is_spent_by_cost_and_refills() {
        let budget = budget(UnitRate { per_s: 2, burst: 100 });
        assert_eq!(spend(&budget, 64), Ok(()));
        assert_eq!(spend(&budget, 64), Err(Some(14)));
        assert_eq!(spend(&budget, 36), Ok(()), "a refused request costs nothing");
        assert_eq!(spend(&budget, 1), Err(Some(1)));
        tokio::time::advance(Duration::from_secs(50)).await;
        assert_eq!(spend(&budget, 200), Ok(()), "a full bucket pays for any request");
        assert!(spend(&budget, 1).is_err());
        assert_eq!(budget.limit.refused.total(), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn a_debt_delays_its_caller_but_neither_the_address_nor_a_retry_for_too_long() {
        let caller = budget(UnitRate { per_s: 1, burst: 100 });
        let address = budget(UnitRate { per_s: 1, burst: 150 });
        let both = RequestBudgets {
            caller: Some(Arc::clone(&caller)),
            address: Some(Arc::clone(&address)),
            token_left: None,
        };
        both.charge(130);
        assert_eq!(spend(&caller, 1), Err(Some(31)));
        both.charge(100_000);
        assert_eq!(spend(&caller, 1), Err(Some(DEBT_MAX.as_secs() + 1)));
        assert!(both.spend(1).is_err());
        assert_eq!((spend(&address, 50), spend(&address, 1)), (Ok(()), Err(Some(1))));
    }

    #[tokio::test(start_paused = true)]
    async fn a_caller_pays_nothing_for_a_request_that_the_address_refuses() {
        let [caller, address] = [(); 2].map(|()| budget(UnitRate { per_s: 1, burst: 100 }));
        address.charge(100, DEBT_MAX);
        let both = RequestBudgets {
            caller: Some(Arc::clone(&caller)),
            address: Some(address),
            token_left: None,
        };
        assert!(both.spend(60).is_err());
        assert_eq!(spend(&caller, 100), Ok(()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_debt_ends_with_the_token_that_has_made_it() {
        let caller = budget(UnitRate { per_s: 1, burst: 100 });
        let with_token = |left_s| RequestBudgets {
            caller: Some(Arc::clone(&caller)),
            address: None,
            token_left: Some(Duration::from_secs(left_s)),
        };
        with_token(20).charge(100_000);
        assert_eq!(spend(&caller, 1), Err(Some(21)));
        with_token(5).charge(100_000);
        assert_eq!(spend(&caller, 1), Err(Some(21)), "a shorter token forgives no debt");
    }

    #[tokio::test(start_paused = true)]
    async fn only_one_upload_may_cost_more_than_is_left() {
        let caller = Some(budget(UnitRate { per_s: 1, burst: 100 }));
        let budgets = RequestBudgets { caller, ..RequestBudgets::default() };
        budgets.spend(30).unwrap();
        budgets.overdraw(100).unwrap();
        assert_eq!(budgets.overdraw(100).unwrap_err().extensions.retry_after_s, Some(31));
    }

    #[tokio::test]
    async fn without_a_rate_there_is_no_limit() {
        let budget = budget(UnitRate { per_s: 0, burst: 1 });
        assert_eq!(budget.charge(usize::MAX, DEBT_MAX), usize::MAX);
        assert!((0..1000).all(|_| budget.spend(usize::MAX).is_ok()));
    }
}
