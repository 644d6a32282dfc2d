//! Rate limits: token buckets by the generic cell rate algorithm (GCRA, ITU-T I.371).
//!
//! The limits keep callers from draining a user's pools. A bucket is stored as a single number,
//! `full_at`: the log time at which it is full again. Taking a token moves that time `refill_ms`
//! into the future, and fails if it would then be more than `capacity × refill_ms` from now. A
//! bucket therefore refills as time passes, without any write.
//!
//! All buckets are stored with the *target*, the user whose keys are fetched:
//!
//! - **The target's bucket** is charged for every fetch that takes a key.
//! - **Each identified caller** has a bucket per target. A full bucket need not be stored. A few of
//!   the others are kept in the target's account, and the rest in a separate *overflow record*.
//!   If that record has too many, we drop the buckets that are closest to full, so their callers
//!   start again with a full bucket.
//! - **Each pool** of one-time prekeys has a bucket, in which a key costs more the fewer keys are
//!   left. Callers can take about three quarters of a pool at once. The rest is handed out slowly,
//!   so that it lasts while the device is offline. A device that is online is asked for more keys
//!   before this rationing begins, at the [low watermark](crate::outcome::low_watermark).
//! - **All anonymous callers** share one bucket, with half the capacity and half the rate of the
//!   target's. They cannot be told apart, so a single one may empty it.
//!
//! Anonymous callers also get no more keys once a pool is down to half of its size after the last
//! upload. Taking that first half costs less than half of the pool's tokens, so both keys and
//! tokens remain for identified callers. This reserve must not be larger than the low watermark.
//! Otherwise a pool that only anonymous callers use would stop serving them above the watermark,
//! and its device would never be asked for more keys.

use core::{mem, time::Duration};

use oncekey_types::{CallerId, TimestampMs, UserId};

use super::Machine;
use crate::{
    ApplyFault,
    command::{BucketPolicy, Caller, Fetch},
    digest::{self, CallerTag},
    inspection::Allowance,
    record::{
        CorruptRecord, Kind, Value as _,
        account::Account,
        callers::{CallerBucket, CallerOverflow, CallerOverflowKey},
        missing,
        pool::Cursor,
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

/// The tokens that an anonymous fetch takes from the bucket of all anonymous callers. That bucket
/// has the same capacity and rate as the target's bucket, so at two tokens per fetch it allows half
/// as many fetches.
const ANONYMOUS_TOKENS: u64 = 2;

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
            Caller::Identified(_) | Caller::Backend => Self::Identified,
            Caller::Anonymous(_) => Self::Anonymous,
        }
    }
}

/// The new state of each bucket if a fetch is accepted. A bucket that does not apply to the fetch
/// is `None`.
pub(super) struct Charge {
    caller: Option<CallerBucket>,
    anonymous: Option<TimestampMs>,
    target: Option<TimestampMs>,
}

/// How many keys of a pool are reserved for identified callers after an upload has brought it to
/// `filled` keys.
pub(super) fn reserved(filled: u32) -> u32 {
    (filled / 2).max(1)
}

impl<S: StateRead> Machine<'_, S> {
    /// Computes the charge for one fetch, without applying it. Returns `None` if a bucket is empty.
    pub(super) fn charge_for(
        &mut self,
        command: &Fetch,
        account: &Account,
    ) -> Result<Option<Charge>, ApplyFault> {
        let now = self.now();
        let policy = self.policy;
        let mut charge = Charge { caller: None, anonymous: None, target: None };

        // Every fetch is charged to the target, and an anonymous one also to the shared bucket.
        if is_enabled(policy.per_target) {
            charge.target = take_tokens(account.full_at, 1, policy.per_target, now);
            if charge.target.is_none() {
                return Ok(None);
            }

            if let Caller::Anonymous(_) = command.caller {
                let shared = account.anonymous_full_at;
                charge.anonymous = take_tokens(shared, ANONYMOUS_TOKENS, policy.per_target, now);
                if charge.anonymous.is_none() {
                    return Ok(None);
                }
            }
        }

        // An identified caller is also charged to its own bucket for this target.
        if let Caller::Identified(caller) = &command.caller
            && is_enabled(policy.per_caller)
        {
            let caller = digest::caller(&command.user, caller);
            let full_at = self.caller_full_at(&command.user, account, caller)?;

            let mut cost_ms = policy.per_caller.refill_ms;
            if command.kinds.iter().all(|kind| kind.is_key_package()) {
                cost_ms = cost_ms.div_ceil(KEY_PACKAGES_PER_TOKEN);
            }

            let Some(full_at) = take(full_at, cost_ms, capacity_ms(policy.per_caller), now) else {
                return Ok(None);
            };
            charge.caller = Some(CallerBucket { caller, full_at });
        }

        Ok(Some(charge))
    }

    /// Returns when the bucket of `caller` for the target `user` is full again.
    fn caller_full_at(
        &mut self,
        user: &UserId,
        account: &Account,
        caller: CallerTag,
    ) -> Result<TimestampMs, ApplyFault> {
        let bucket = match account.callers.find(caller) {
            Some(bucket) => Some(bucket),
            None => {
                self.read_overflow(user, account, |bytes| CallerOverflow::find(bytes, caller))?
            }
        };
        Ok(bucket.map_or(self.now(), |bucket| bucket.full_at))
    }

    /// Returns what is left of the rate limit of `caller` for the target `user`. If `caller` is
    /// `None`, it reports a full bucket. Returns `None` if the policy disables that limit.
    pub(super) fn caller_allowance(
        &mut self,
        user: &UserId,
        account: &Account,
        caller: Option<&CallerId>,
    ) -> Result<Option<Allowance>, ApplyFault> {
        let full_at = match caller {
            Some(caller) => self.caller_full_at(user, account, digest::caller(user, caller))?,
            None => self.now(),
        };

        let policy = self.policy.per_caller;
        Ok(is_enabled(policy).then(|| allowance(full_at, 1, policy, self.now())))
    }

    /// Returns what is left of the target's rate limit, unless the policy disables it.
    pub(super) fn target_allowance(&self, account: &Account) -> Option<Allowance> {
        let policy = self.policy.per_target;
        is_enabled(policy).then(|| allowance(account.full_at, 1, policy, self.now()))
    }

    /// Returns what is left of the anonymous callers' rate limit, unless the policy disables it.
    pub(super) fn anonymous_allowance(&self, account: &Account) -> Option<Allowance> {
        let policy = self.policy.per_target;
        let full_at = account.anonymous_full_at;
        is_enabled(policy).then(|| allowance(full_at, ANONYMOUS_TOKENS, policy, self.now()))
    }

    pub(super) fn list_allowance(&self, account: &Account) -> Allowance {
        let policy = BucketPolicy { capacity: self.bounds.lists, refill_ms: LIST_REFILL_MS };
        allowance(account.lists_full_at, 1, policy, self.now())
    }

    /// Decodes the user's overflow record with `decode`. Returns the default if all its buckets
    /// have refilled.
    fn read_overflow<T: Default>(
        &mut self,
        user: &UserId,
        account: &Account,
        decode: impl FnOnce(&[u8]) -> Result<T, CorruptRecord>,
    ) -> Result<T, ApplyFault> {
        if account.overflow_full_at.is_none_or(|at| at <= self.now()) {
            return Ok(T::default());
        }

        let overflow = self.records.read_with(&CallerOverflowKey(user), decode)?;
        Ok(overflow.ok_or_else(|| missing(Kind::CallerOverflow))?)
    }

    /// Returns when the pool's bucket would be full again after paying for one more key. Returns
    /// `None` if the bucket has too few tokens, or if `caller` is anonymous and only reserved keys
    /// are left. Disabling the target's limit disables both checks.
    pub(super) fn pool_full_at(&self, pool: &Cursor, caller: CallerClass) -> Option<TimestampMs> {
        if !is_enabled(self.policy.per_target) {
            return Some(pool.full_at);
        }
        if caller == CallerClass::Anonymous && pool.count() <= pool.reserved {
            return None;
        }

        let cost = POOL_REFILL_MS / u64::from(pool.count().max(SMALL_POOL));
        take(pool.full_at, cost, POOL_CAPACITY_MS, self.now())
    }

    /// Returns when the user's bucket for device lists would be full again after paying for one
    /// more list, or `None` if the bucket is empty.
    pub(super) fn lists_full_at(&self, account: &Account) -> Option<TimestampMs> {
        let capacity_ms = LIST_REFILL_MS * u64::from(self.bounds.lists);
        take(account.lists_full_at, LIST_REFILL_MS, capacity_ms, self.now())
    }

    /// Applies the `charge` to the buckets. `account` is changed only in memory, and must be
    /// written afterwards.
    pub(super) fn pay(
        &mut self,
        user: &UserId,
        account: &mut Account,
        charge: &Charge,
    ) -> Result<(), ApplyFault> {
        let Charge { caller, anonymous, target } = charge;
        let now = self.now();

        if let Some(full_at) = *target {
            account.full_at = full_at;
        }
        if let Some(full_at) = *anonymous {
            account.anonymous_full_at = full_at;
        }
        if let Some(bucket) = *caller {
            account.callers.put(bucket, now);
        }

        // Delete the overflow record once all buckets in it are full again.
        if account.overflow_full_at.is_some_and(|at| at <= now) {
            account.overflow_full_at = None;
            self.records.delete(&CallerOverflowKey(user));
        }

        // Every fetch rewrites the account, so the account must stay small.
        if account.callers.len() > self.bounds.callers_in_account {
            self.move_to_overflow(user, account)?;
        }
        Ok(())
    }

    /// Moves all callers' buckets from the account to the overflow record.
    fn move_to_overflow(&mut self, user: &UserId, account: &mut Account) -> Result<(), ApplyFault> {
        let mut overflow = self.read_overflow(user, account, CallerOverflow::from_bytes)?.0;
        for bucket in mem::take(&mut account.callers).iter() {
            overflow.put(bucket, self.now());
        }

        overflow.evict_to(self.bounds.callers_in_overflow);
        account.overflow_full_at = overflow.iter().map(|bucket| bucket.full_at).max();
        self.records.write(&CallerOverflowKey(user), &CallerOverflow(overflow));
        Ok(())
    }
}

fn capacity_ms(policy: BucketPolicy) -> u64 {
    policy.refill_ms.saturating_mul(u64::from(policy.capacity))
}

fn is_enabled(policy: BucketPolicy) -> bool {
    policy.capacity > 0 && policy.refill_ms > 0
}

/// What is left of a bucket with an enabled `policy`, for requests that each cost `tokens`.
fn allowance(
    full_at: TimestampMs,
    tokens: u64,
    policy: BucketPolicy,
    now: TimestampMs,
) -> Allowance {
    let capacity_ms = capacity_ms(policy);
    let cost_ms = policy.refill_ms.saturating_mul(tokens);
    let used_ms = full_at.0.saturating_sub(now.0);
    Allowance {
        capacity: capacity_ms / cost_ms,
        left: capacity_ms.saturating_sub(used_ms) / cost_ms,
        refill_ms: cost_ms,
        wait_ms: used_ms.saturating_add(cost_ms).saturating_sub(capacity_ms),
    }
}

fn take_tokens(
    full_at: TimestampMs,
    tokens: u64,
    policy: BucketPolicy,
    now: TimestampMs,
) -> Option<TimestampMs> {
    take(full_at, policy.refill_ms.saturating_mul(tokens), capacity_ms(policy), now)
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
