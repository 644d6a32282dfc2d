//! Decides which rate limit is charged for checking a signed request, before the check costs a linearizable read.
//!
//! A signature is checked against such a read, because a replica may still have the key of a removed device. An upload
//! needs no such read: the node checks it against its own replica, and the state machine refuses it
//! if the registration has changed meanwhile. For all requests, the nearest replica is good enough
//! to decide who pays:
//!
//! - **A new signature of the device** is charged to the device.
//! - **A signature that this node has seen before** is a replay, and anyone may have sent it. It is still
//!   served, because an honest retry within the same second has the same bytes. But each device has two small
//!   budgets for replays, which are charged for the whole request: one for the address that sent the signature first,
//!   and one for all other addresses. So an attacker elsewhere cannot block a retry. An attacker at the same address
//!   can, but only until the device signs again.
//! - **Any other signature** is forged, or its key is newer than the replica. With a token, the user's small budget
//!   pays. Otherwise the address's budget for unauthenticated requests pays, and the node has a global limit for
//!   them, too.
//!
//! Nothing here grants a permission.

use std::{convert::Infallible, sync::Arc, time::Duration};

use oncekey_api::{Problem, path};
use oncekey_raft::Node;
use oncekey_state_machine::query::{Query, QueryResult};
use oncekey_types::{DeviceId, UserId, limits};
use oncekey_x3dh::keys::{AuthenticationKeyPair, AuthenticationPublic};
use quick_cache::sync::Cache;
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep_until, timeout_at},
};

use super::{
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
const READ_TIMEOUT: Duration = Duration::from_millis(500);
const REFUSALS_EVERY: Duration = Duration::from_millis(25);

/// Waits until a multiple of [`REFUSALS_EVERY`] has passed since a check `began`, so that the timing of a refusal does
/// not reveal whether a user or device is registered.
pub(super) async fn delay_refusal(began: Instant) {
    let periods = began.elapsed().as_millis() / REFUSALS_EVERY.as_millis() + 1;
    sleep_until(began + REFUSALS_EVERY * u32::try_from(periods).unwrap_or(u32::MAX)).await;
}

/// Reads the nearest replica for requests that have not been charged to any budget yet. The reads are therefore limited
/// in number and duration.
pub(super) struct NearestReplica {
    node: Node,
    reads: Semaphore,
}

impl NearestReplica {
    pub(super) fn new(node: Node) -> Self {
        Self { node, reads: Semaphore::new(READS_MAX) }
    }

    /// None if no replica answers in time.
    pub(super) async fn read(&self, query: &Query) -> Option<QueryResult> {
        let deadline = Instant::now() + READ_TIMEOUT + self.node.round_trip();
        let _turn = timeout_at(deadline, self.reads.acquire()).await.ok()?.ok()?;
        // A fault can be ignored here: it stops the node, and the linearizable read that follows reports it.
        Some(self.node.query_any_replica(query, deadline).await.ok()??.answer)
    }
}

pub(super) struct Screening {
    replica: NearestReplica,
    callers: Arc<Budgets<BudgetOwner>>,
    replays: Budgets<(BudgetOwner, Sender)>,
    /// One budget for the replays of all signatures that first came from an address. A budget per device is not enough,
    /// because one account can create many devices.
    replays_by_address: Budgets<IpPrefix>,
    all_unauthenticated: Arc<Budget>,
    /// The signatures that this node has seen recently.
    seen: Cache<SignatureId, FirstUse>,
    /// Used in place of the key of an unregistered device, so that the check takes as long.
    pub(super) dummy_key: AuthenticationPublic,
}

/// The owner of a signature, and the address that sent it first.
#[derive(Clone)]
pub(super) struct FirstUse {
    owner: BudgetOwner,
    address: IpPrefix,
}

/// Where a replay comes from.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Sender {
    First,
    Other,
}

/// The signature of a request; an extension of the request, for handlers whose work is not idempotent.
#[derive(Clone, Copy)]
pub(crate) struct Screened {
    pub(crate) signature: SignatureId,
    /// Whether this node has seen it before.
    pub(crate) is_replay: bool,
}

impl Screening {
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

    /// Charges one unit for checking `signed`. `bearer` is the user of the request's valid token, if it has one. If the
    /// request is a replay, returns the budgets to charge for the rest of the request.
    pub(super) async fn pay(
        &self,
        signed: &SignedRequest,
        bearer: Option<&UserId>,
        client: &ClientAddress,
    ) -> Result<Option<RequestBudgets>, Problem> {
        let first = match self.seen.get(&signed.id) {
            Some(first) => first,
            None => {
                let Some((user, device)) = self.signer(signed).await else {
                    self.pay_for_unknown(bearer, client)?;
                    return Ok(None);
                };
                let device = BudgetOwner::Device(user, device);
                let Some(first) = self.remember(signed, &device, client) else {
                    self.callers.of(&device).spend(1)?;
                    return Ok(None);
                };
                first
            }
        };
        let budgets = self.budgets_of_replay(first, client);
        budgets.spend(1)?;
        Ok(Some(budgets))
    }

    /// Notes that `owner` has sent `signed`. If it was seen before, returns its first use.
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
            // An exempt address has no budget for unauthenticated requests, and gets none for replays.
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

    fn pay_for_unknown(
        &self,
        bearer: Option<&UserId>,
        client: &ClientAddress,
    ) -> Result<(), Problem> {
        // The user's main budget is not charged, because a stolen token could then block the user's fetches.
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

    /// The device that has signed, as far as the nearest replica knows.
    pub(super) async fn signer(&self, signed: &SignedRequest) -> Option<(UserId, DeviceId)> {
        let (user, device) = path::device_of_key_id(&signed.key_id)?;
        let key = self.key(&user, device).await;
        let is_verified = signed.verify(key.as_ref().unwrap_or(&self.dummy_key));
        (is_verified && key.is_some()).then_some((user, device))
    }

    async fn key(&self, user: &UserId, device: DeviceId) -> Option<AuthenticationPublic> {
        let query = Query::Peek { user: user.clone(), devices: Some(vec![device]) };
        let QueryResult::Peek(Some(peeked)) = self.replica.read(&query).await? else { return None };
        AuthenticationPublic::from_stored_bytes(&peeked.devices.first()?.authentication_key.0).ok()
    }
}
