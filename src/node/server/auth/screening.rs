//! Screening decides which rate limit budget pays for checking a signed request.
//!
//! Checking a signature can cost a linearizable read, which must be paid for before we know who
//! sent the request. If we charged the device that the request names, anyone could exhaust the
//! device's budget with forged or replayed requests. So we first check the signature against the
//! nearest replica, which is cheap, and good enough to decide who pays:
//!
//! - **A valid signature that is new** is charged to its device.
//! - **A signature that this node has seen before** is a replay, and anyone may have sent it. We
//!   still serve it, because an honest retry within the same second has the same bytes. But the
//!   whole request is charged to one of two small replay budgets of the device: one for the address
//!   that sent the signature first, and one for all other addresses. So an attacker elsewhere
//!   cannot block a retry. An attacker at the same address can, but only until the device signs
//!   again.
//! - **Any other signature** is forged, or made with a key that the replica does not have yet. If
//!   the request has a valid token, a small separate budget of its user pays. Otherwise it is
//!   charged to the address's budget for unauthenticated requests, and to a budget for the whole
//!   node.
//!
//! Nothing here grants a permission.

use std::{convert::Infallible, sync::Arc, time::Duration};

use oncekey_api::{Problem, path};
use oncekey_raft::Node;
use oncekey_state_machine::query::{Query, QueryResult};
use oncekey_types::{UserId, limits};
use oncekey_x3dh::keys::{AuthenticationKeyPair, AuthenticationPublic};
use quick_cache::sync::Cache;
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep_until, timeout_at},
};

use super::{
    registration::{StoredRegistration, nearby_deadline},
    signature::{SignatureId, SignedRequest},
    tokens::BudgetOwner,
};
use crate::{
    config::{Http, UnitRate},
    limits::{
        addresses::ClientAddress,
        connections::IpPrefix,
        rate_limit::{Budget, Budgets, RateLimit, RequestBudgets},
    },
};

/// The rate of linearizable reads that all unauthenticated requests together may cause.
pub(super) const UNAUTHENTICATED_READS: UnitRate = UnitRate { per_s: 100, burst: 500 };
/// Concurrent reads of the nearest replica, which may be on another node. More wait for their turn.
const READS_MAX: usize = 128;
/// The duration of a refused check is rounded up to a multiple of this.
const REFUSALS_EVERY: Duration = Duration::from_millis(25);

/// Waits until a multiple of [`REFUSALS_EVERY`] has passed since a check `began`, so that the
/// timing of a refusal does not reveal whether a user or device is registered.
pub(super) async fn delay_refusal(began: Instant) {
    let periods = began.elapsed().as_millis() / REFUSALS_EVERY.as_millis() + 1;
    sleep_until(began + REFUSALS_EVERY * u32::try_from(periods).unwrap_or(u32::MAX)).await;
}

/// Reads the nearest replica for requests that have not been charged to any budget yet. The reads
/// are therefore limited in number and duration.
pub(super) struct NearestReplica {
    node: Node,
    reads: Semaphore,
}

impl NearestReplica {
    pub(super) fn new(node: Node) -> Self {
        Self { node, reads: Semaphore::new(READS_MAX) }
    }

    /// Runs `query` on the nearest replica. Returns `None` if no replica answers in time.
    pub(super) async fn read(&self, query: &Query) -> Option<QueryResult> {
        let deadline = nearby_deadline(&self.node);
        let _turn = timeout_at(deadline, self.reads.acquire()).await.ok()?.ok()?;
        // A fault can be ignored here: it stops the node, and the linearizable read that follows
        // reports it.
        Some(self.node.query_any_replica(query, deadline).await.ok()??.answer)
    }
}

pub(super) struct Screening {
    replica: NearestReplica,
    callers: Arc<Budgets<BudgetOwner>>,
    replays: Budgets<(BudgetOwner, Sender)>,
    /// One budget for the replays of all signatures that first came from an address. A budget per
    /// device is not enough, because one account can create many devices.
    replays_by_address: Budgets<IpPrefix>,
    all_unauthenticated: Arc<Budget>,
    /// The signatures that this node has seen recently.
    seen: Cache<SignatureId, FirstUse>,
    /// Stands in for the key of an unregistered device. Verifying against it takes as long as
    /// against a real key, so the timing does not reveal who is registered.
    pub(super) dummy_key: AuthenticationPublic,
}

/// The owner of a signature, and the address that sent it first.
#[derive(Clone)]
pub(super) struct FirstUse {
    owner: BudgetOwner,
    address: IpPrefix,
}

/// Whether a replay comes from the address that sent the signature first.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Sender {
    First,
    Other,
}

/// What screening has found out about a request's signature. It is stored in the request's
/// extensions, for handlers that are not idempotent and so must recognize a replay.
#[derive(Clone, Copy)]
pub(crate) struct Screened {
    pub(crate) signature: SignatureId,
    /// Whether this node has seen the signature before.
    pub(crate) is_replay: bool,
}

impl Screening {
    /// Creates the screening state, and returns its rate limits for the metrics.
    pub(super) fn new(
        node: Node,
        http: &Http,
        callers: Arc<Budgets<BudgetOwner>>,
    ) -> (Self, [Arc<RateLimit>; 3]) {
        let replays =
            RateLimit::new("replays", "replayed requests have", http.caller_units.small());
        let by_address = RateLimit::new(
            "address_replays",
            "replayed requests of the address have",
            http.caller_units,
        );
        let unknown =
            RateLimit::new("unknown_signatures", "unknown signatures have", UNAUTHENTICATED_READS);

        let screening = Self {
            replica: NearestReplica::new(node),
            callers,
            replays: Budgets::new(Arc::clone(&replays), limits::CALLERS_REMEMBERED_MAX),
            replays_by_address: Budgets::new(Arc::clone(&by_address), limits::ADDRESSES_MAX),
            all_unauthenticated: unknown.budget(),
            seen: Cache::new(limits::SIGNATURES_REMEMBERED_MAX),
            dummy_key: *AuthenticationKeyPair::from_seed(&[0; 32]).public(),
        };
        (screening, [replays, by_address, unknown])
    }

    /// Charges one unit for checking `signed`. `bearer` is the user of the request's valid token,
    /// if it has one. If the request is a replay, returns the budgets to charge for the rest of the
    /// request.
    pub(super) async fn pay(
        &self,
        signed: &SignedRequest,
        bearer: Option<&UserId>,
        client: &ClientAddress,
    ) -> Result<Option<RequestBudgets>, Problem> {
        let first = match self.seen.get(&signed.id) {
            Some(first) => first,
            None => {
                let signer = self.signer(signed).await.and(path::device_of_key_id(&signed.key_id));
                let Some((user, device)) = signer else {
                    self.pay_for_unknown(bearer, client)?;
                    return Ok(None);
                };

                // The signature is valid. It can still be a replay, if another copy of the request
                // was screened while we read the replica.
                let device = BudgetOwner::Device(user, device);
                let Some(first) = self.remember(signed, &device, client) else {
                    self.callers.of(&device).spend(1)?;
                    return Ok(None);
                };
                first
            }
        };

        // The request is a replay.
        let budgets = self.budgets_of_replay(first, client);
        budgets.spend(1)?;
        Ok(Some(budgets))
    }

    /// Records that `owner` has sent `signed`. If the signature was seen before, returns its first
    /// use.
    pub(super) fn remember(
        &self,
        signed: &SignedRequest,
        owner: &BudgetOwner,
        client: &ClientAddress,
    ) -> Option<FirstUse> {
        let mut is_new = false;
        let Ok(first) = self.seen.get_or_insert_with(&signed.id, || {
            is_new = true;
            Ok::<_, Infallible>(FirstUse { owner: owner.clone(), address: client.prefix })
        });
        (!is_new).then_some(first)
    }

    fn budgets_of_replay(&self, first: FirstUse, client: &ClientAddress) -> RequestBudgets {
        let sender = if first.address == client.prefix { Sender::First } else { Sender::Other };
        let address = match sender {
            // `unauthenticated()` is `None` if the address is exempt from rate limits. Such an
            // address is not charged for replays either.
            Sender::First => {
                client.unauthenticated().map(|_| self.replays_by_address.of(&first.address))
            }
            Sender::Other => client.unauthenticated(),
        };

        RequestBudgets {
            caller: Some(self.replays.of(&(first.owner, sender))),
            address,
            token_left: None,
        }
    }

    /// Charges one unit for a signature that the nearest replica cannot verify.
    fn pay_for_unknown(
        &self,
        bearer: Option<&UserId>,
        client: &ClientAddress,
    ) -> Result<(), Problem> {
        // Charge a small separate budget of the user, which is stored among the replay budgets. If
        // we charged the user's main budget, someone with a stolen token could exhaust it with
        // forged signatures, and so block the user's fetches.
        if let Some(user) = bearer {
            let budget = self.replays.of(&(BudgetOwner::User(user.clone()), Sender::Other));
            if budget.try_spend(1).is_ok() {
                return Ok(());
            }
        }

        if let Some(address) = client.unauthenticated() {
            address.spend(1)?;
        }
        self.all_unauthenticated.spend(1)
    }

    /// Returns the registration in the nearest replica, if that has a key which verifies the
    /// signature. All calls for one request share one read.
    pub(super) async fn signer(&self, signed: &SignedRequest) -> Option<StoredRegistration> {
        let (user, device) = path::device_of_key_id(&signed.key_id)?;
        let read = async || {
            let answer = self.replica.read(&StoredRegistration::query(&user, device)).await?;
            StoredRegistration::in_answer(&answer).ok()?
        };
        let stored = signed.nearest.get_or_init(read).await.as_ref();

        let key = stored.and_then(|stored| stored.authentication.as_ref());
        let is_verified = signed.verify(key.unwrap_or(&self.dummy_key));
        stored.filter(|_| is_verified && key.is_some()).cloned()
    }
}
