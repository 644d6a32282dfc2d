//! Rate limits: token buckets by the generic cell rate algorithm (GCRA, ITU-T I.371).
//!
//! The limits keep callers from draining a user's pools. A bucket is stored as a single number,
//! `full_at`: the log time at which it is full again. Taking a token moves that time `refill_ms`
//! into the future, and fails if it would then be more than `capacity × refill_ms` from now. A
//! bucket therefore refills as time passes, without any write.
//!
//! A limit must never starve an honest app, so nothing limits the sum of all callers: a popular
//! user who keeps the pools filled has a key for everybody.
//!
//! # Callers
//!
//! Each caller has a bucket for each *target device*, whose keys it fetches. If a backend names the
//! calling device, each pair of devices has one, as at Signal. The buckets are stored with the
//! target's user. A full bucket need not be stored. A few of the others are kept in the account,
//! and the rest in a separate *overflow record*. If that record has too many, we drop the buckets
//! that are closest to full, so their callers start again with a full bucket.
//!
//! # Rationing
//!
//! An attacker with many accounts can still drain a pool while its device is offline. So an upload
//! may ask for *rationing*. The pool then has a bucket, in which a key costs more the fewer keys
//! are left. Callers can take about three quarters of the pool at once, and the rest is handed out
//! slowly. The device must refill at the [low watermark](crate::outcome::low_watermark), before the
//! rationing begins. An app that waits until its pool is nearly empty would never refill, which is
//! why rationing is not the default.
//!
//! Anonymous callers cannot be told apart, so a single one could empty a pool. A rationed pool
//! gives them no more keys once it is down to half of its size after the last upload. Taking that
//! first half costs less than half of the pool's tokens, so both keys and tokens remain for
//! identified callers. This reserve must not be larger than the low watermark. Otherwise a pool
//! that only anonymous callers use would stop serving them above the watermark, and its device
//! would never be asked for more keys. They also share one caller's bucket, so that they cannot
//! keep a device busy with refills.

use core::{mem, time::Duration};

use oncekey_types::{AnyDeviceId, CallerId, TimestampMs, UserId};

use super::Machine;
use crate::{
    ApplyFault,
    command::{BucketPolicy, Caller, Fetch},
    digest::{self, CallerTag},
    inspection::Allowance,
    record::{
        Kind,
        account::Account,
        callers::{CallerBucket, CallerBuckets, CallerOverflow, CallerOverflowKey},
        missing,
        pool::Rationing,
    },
    state::StateRead,
};

/// The period over which a pool's remaining keys are rationed: one key costs this time divided by
/// the number of keys left. It is the longest that a device usually stays offline.
const POOL_REFILL_MS: u64 = 14 * 24 * 60 * 60 * 1000;
/// The capacity of a pool's bucket, as the time that it takes to refill completely.
const POOL_CAPACITY_MS: u64 = POOL_REFILL_MS / 2 * 3;
/// The time in which a user earns the right to publish one more device list, after a burst of
/// [`Bounds::lists`](super::Bounds::lists) lists. The limit exists because the transparency log
/// keeps every list forever.
const LIST_REFILL_MS: u64 = 10 * 60 * 1000;
/// The cost of a key stops rising when its pool is down to this many keys.
const SMALL_POOL: u32 = 8;

/// This many anonymous fetches together cost one token, because all anonymous callers share one
/// bucket.
const ANONYMOUS_FETCHES_PER_TOKEN: u64 = 16;

/// This many fetches of KeyPackages together cost a caller one token. They are cheaper because a
/// sender needs only one session with a device, but a new KeyPackage for each group.
const KEY_PACKAGES_PER_TOKEN: u64 = 5;

/// Whether a caller is anonymous. A pool's rate limit needs to know nothing else about the caller.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CallerClass {
    Identified,
    Anonymous,
}

impl From<&Caller> for CallerClass {
    fn from(caller: &Caller) -> Self {
        match caller {
            Caller::Identified(_) | Caller::Backend(_) => Self::Identified,
            Caller::Anonymous(_) => Self::Anonymous,
        }
    }
}

/// Charges one fetch to its caller's buckets, in memory. [`Machine::pay`] stores the result.
pub(super) struct Meter {
    /// `None` if the caller has no limit.
    payer: Option<Payer>,
    now: TimestampMs,
    capacity_ms: u64,
    /// The buckets of the account and of its overflow record.
    recent: CallerBuckets,
    overflow: CallerBuckets,
}

/// A caller who has a limit.
struct Payer {
    tag: CallerTag,
    device: Option<AnyDeviceId>,
    /// What the fetch of one device costs, as the time that its tokens need to refill.
    cost_ms: u64,
}

impl Payer {
    fn of(command: &Fetch, policy: BucketPolicy) -> Option<Self> {
        let (caller, device) = match &command.caller {
            Caller::Identified(caller) => (Some(caller), None),
            Caller::Backend(Some(sender)) => (Some(&sender.user), sender.device),
            Caller::Backend(None) => return None,
            Caller::Anonymous(_) => (None, None),
        };

        let only_key_packages = command.kinds.iter().all(|kind| kind.is_key_package());
        let fetches_per_token = match CallerClass::from(&command.caller) {
            CallerClass::Anonymous => ANONYMOUS_FETCHES_PER_TOKEN,
            CallerClass::Identified if only_key_packages => KEY_PACKAGES_PER_TOKEN,
            CallerClass::Identified => 1,
        };
        let cost_ms = policy.refill_ms.div_ceil(fetches_per_token);

        Some(Self { tag: digest::caller(&command.user, caller), device, cost_ms })
    }
}

impl Meter {
    /// Charges the caller for keys of the device `target`, and returns whether it may have them.
    pub(super) fn charge(&mut self, target: AnyDeviceId) -> bool {
        let Some(payer) = &self.payer else { return true };

        let caller = payer.tag.between(payer.device, target);
        let bucket = self.recent.find(caller).or_else(|| self.overflow.find(caller));
        let full_at = bucket.map_or(self.now, |bucket| bucket.full_at);
        let Some(full_at) = take(full_at, payer.cost_ms, self.capacity_ms, self.now) else {
            return false;
        };

        self.recent.put(CallerBucket { caller, full_at }, self.now);
        true
    }
}

/// The rationing of a pool that an upload has just brought to `filled` keys.
pub(super) fn rationing(filled: u32) -> Rationing {
    Rationing { full_at: TimestampMs(0), reserved: (filled / 2).max(1) }
}

impl<S: StateRead> Machine<'_, S> {
    /// Prepares to charge a fetch of the user with this `account`.
    pub(super) fn meter(
        &mut self,
        command: &Fetch,
        account: &Account,
    ) -> Result<Meter, ApplyFault> {
        let policy = self.policy.per_caller;
        let payer = if is_enabled(policy) { Payer::of(command, policy) } else { None };
        let overflow = match payer {
            Some(_) => self.read_overflow(&command.user, account)?,
            None => CallerBuckets::default(),
        };

        let recent = account.callers.clone();
        Ok(Meter { payer, now: self.now(), capacity_ms: capacity_ms(policy), recent, overflow })
    }

    /// Stores the buckets that the `meter` has charged. `account` is changed only in memory, and
    /// must be written afterwards.
    pub(super) fn pay(&mut self, user: &UserId, account: &mut Account, meter: Meter) {
        let Meter { payer, now, recent, mut overflow, .. } = meter;
        account.callers = recent;

        // Delete the overflow record once all buckets in it are full again.
        if account.overflow_full_at.is_some_and(|at| at <= now) {
            account.overflow_full_at = None;
            self.records.delete(&CallerOverflowKey(user));
        }

        // Every fetch rewrites the account, so the account must stay small. Without a payer, the
        // meter has not read the overflow record, and has added no bucket.
        if payer.is_none() || account.callers.len() <= self.bounds.callers_in_account {
            return;
        }

        for bucket in mem::take(&mut account.callers).iter() {
            overflow.put(bucket, now);
        }
        overflow.evict_to(self.bounds.callers_in_overflow);
        account.overflow_full_at = overflow.iter().map(|bucket| bucket.full_at).max();
        self.records.write(&CallerOverflowKey(user), &CallerOverflow(overflow));
    }

    /// Reads the buckets of the user's overflow record, unless they have all refilled.
    fn read_overflow(
        &mut self,
        user: &UserId,
        account: &Account,
    ) -> Result<CallerBuckets, ApplyFault> {
        if account.overflow_full_at.is_none_or(|at| at <= self.now()) {
            return Ok(CallerBuckets::default());
        }

        let overflow = self.records.read(&CallerOverflowKey(user))?;
        Ok(overflow.ok_or_else(|| missing(Kind::CallerOverflow))?.0)
    }

    /// Returns the `rationing` of a pool with `count` keys after paying for one more. Returns
    /// `None` if the pool's bucket has too few tokens, or if `caller` is anonymous and only
    /// reserved keys are left.
    pub(super) fn ration(
        &self,
        rationing: Rationing,
        count: u32,
        caller: CallerClass,
    ) -> Option<Rationing> {
        if !is_enabled(self.policy.per_caller) {
            return Some(rationing);
        }
        if caller == CallerClass::Anonymous && count <= rationing.reserved {
            return None;
        }

        let cost = POOL_REFILL_MS / u64::from(count.max(SMALL_POOL));
        let full_at = take(rationing.full_at, cost, POOL_CAPACITY_MS, self.now())?;
        Some(Rationing { full_at, ..rationing })
    }

    /// Returns what is left of the emptiest bucket that `caller` has for the devices of `user`. If
    /// `caller` is `None`, it reports a full bucket. Returns `None` if the policy disables the
    /// limit.
    pub(super) fn caller_allowance(
        &mut self,
        user: &UserId,
        account: &Account,
        caller: Option<&CallerId>,
    ) -> Result<Option<Allowance>, ApplyFault> {
        let full_at = match caller {
            Some(_) => self.latest_full_at(user, account, digest::caller(user, caller))?,
            None => self.now(),
        };

        let policy = self.policy.per_caller;
        Ok(is_enabled(policy).then(|| allowance(full_at, policy.refill_ms, policy, self.now())))
    }

    /// Like [`caller_allowance`](Self::caller_allowance), for all anonymous callers together.
    pub(super) fn anonymous_allowance(
        &mut self,
        user: &UserId,
        account: &Account,
    ) -> Result<Option<Allowance>, ApplyFault> {
        let full_at = self.latest_full_at(user, account, digest::caller(user, None))?;

        let policy = self.policy.per_caller;
        let cost_ms = policy.refill_ms.div_ceil(ANONYMOUS_FETCHES_PER_TOKEN);
        Ok(is_enabled(policy).then(|| allowance(full_at, cost_ms, policy, self.now())))
    }

    /// Returns when all buckets of `caller` for the devices of `user` are full again.
    fn latest_full_at(
        &mut self,
        user: &UserId,
        account: &Account,
        caller: CallerTag,
    ) -> Result<TimestampMs, ApplyFault> {
        let overflow = self.read_overflow(user, account)?;
        let buckets = account.callers.iter().chain(overflow.iter());
        let own = buckets.filter(|bucket| bucket.caller.is_same_caller(caller));
        Ok(own.map(|bucket| bucket.full_at).max().unwrap_or(self.now()))
    }

    pub(super) fn list_allowance(&self, account: &Account) -> Allowance {
        let policy = BucketPolicy { capacity: self.bounds.lists, refill_ms: LIST_REFILL_MS };
        allowance(account.lists_full_at, LIST_REFILL_MS, policy, self.now())
    }

    /// Returns when the user's bucket for device lists would be full again after paying for one
    /// more list, or `None` if the bucket is empty.
    ///
    /// A reset of the account key may overdraw the bucket by its capacity. Otherwise a thief of the
    /// old key could hold the reset off by signing lists.
    pub(super) fn lists_full_at(&self, account: &Account, is_reset: bool) -> Option<TimestampMs> {
        let buckets = if is_reset && !self.is_first_version() { 2 } else { 1 };
        let capacity_ms = buckets * LIST_REFILL_MS * u64::from(self.bounds.lists);
        take(account.lists_full_at, LIST_REFILL_MS, capacity_ms, self.now())
    }
}

fn capacity_ms(policy: BucketPolicy) -> u64 {
    policy.refill_ms.saturating_mul(u64::from(policy.capacity))
}

fn is_enabled(policy: BucketPolicy) -> bool {
    policy.capacity > 0 && policy.refill_ms > 0
}

/// What is left of a bucket with an enabled `policy`, for requests whose tokens need `cost_ms` to
/// refill.
fn allowance(
    full_at: TimestampMs,
    cost_ms: u64,
    policy: BucketPolicy,
    now: TimestampMs,
) -> Allowance {
    let capacity_ms = capacity_ms(policy);
    let used_ms = full_at.0.saturating_sub(now.0);
    Allowance {
        capacity: capacity_ms / cost_ms,
        left: capacity_ms.saturating_sub(used_ms) / cost_ms,
        refill_ms: cost_ms,
        wait_ms: used_ms.saturating_add(cost_ms).saturating_sub(capacity_ms),
    }
}

/// Takes tokens that need `cost_ms` to refill, and returns when the bucket is then full again.
/// Returns `None` if the bucket has too few tokens.
fn take(
    full_at: TimestampMs,
    cost_ms: u64,
    capacity_ms: u64,
    now: TimestampMs,
) -> Option<TimestampMs> {
    let full_at_most = now.plus(Duration::from_millis(capacity_ms));
    let full_at = full_at.max(now).plus(Duration::from_millis(cost_ms));
    (full_at <= full_at_most).then_some(full_at)
}
