//! Fills the two pools of one-time prekeys, for X25519 and for the KEM. The KEM pool is smaller,
//! because each key has 1,568 bytes instead of 32, and because senders can use the last-resort KEM
//! prekey when the pool is empty.

use oncekey_api::{Code, keys::PoolCount};
use oncekey_types::{OneTimePreKeyId, PreKeyKind, limits};

use super::{
    WriteError, status,
    write::{Intent, Writer},
};
use crate::{
    flows::{Core, calls::is_refused_with},
    keystore::KeyStoreError,
    protocol::{PoolPlan, PoolRefill, Refill, has_id_up_to},
};

/// The maximum number of KEM prekeys in one publish. With a full batch of X25519 prekeys, the
/// request then has about 200 kB, which the slowest link carries before the transport gives up.
const KEM_UPLOAD_MAX: usize = 60;

/// A device's two pools on the servers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Pools {
    /// The one-time X25519 prekeys.
    pub x25519: PoolCount,
    /// The one-time KEM prekeys.
    pub kem: PoolCount,
}

impl Pools {
    pub(super) fn among(pools: &[PoolCount]) -> Self {
        Self {
            x25519: PoolCount::among(pools, PreKeyKind::X25519),
            kem: PoolCount::among(pools, PreKeyKind::MlKem1024),
        }
    }
}

/// Refills the pools that are low, and replaces those that offer keys up to the id `expired`, whose
/// secrets may be erased. Returns the pools as they are afterwards.
pub(super) async fn maintain(
    writer: &Writer<'_>,
    pools: Pools,
    expired: OneTimePreKeyId,
) -> Result<Pools, WriteError> {
    let core = writer.core;
    let plan = effective_plan(core, &pools.x25519);
    let is_kem_low = pools.kem.count <= pools.kem.low_watermark.max(kem_watermark(core));

    let goal = |pool: &PoolCount, is_low: bool, target: u32| {
        let replace = has_id_up_to(pool, expired);
        Goal { count: if is_low || replace { size(target) } else { 0 }, replace }
    };
    let x25519 = goal(&pools.x25519, plan.missing(pools.x25519.count) > 0, plan.target);
    let kem = goal(&pools.kem, is_kem_low, core.config.one_time_kem_prekeys);
    reach(writer, pools, x25519, kem).await
}

/// Fills the X25519 pool up to `target` keys, and the KEM pool up to that or the configured number,
/// whichever is lower. Returns the pools as they are afterwards.
pub(super) async fn fill(
    writer: &Writer<'_>,
    pools: Pools,
    target: usize,
) -> Result<Pools, WriteError> {
    let kem = target.min(size(writer.core.config.one_time_kem_prekeys));
    let goal = |count| Goal { count, replace: false };
    reach(writer, pools, goal(target), goal(kem)).await
}

/// The count at which the KEM pool is refilled. It is three quarters of the pool, because anonymous
/// fetches get keys only while the pool is more than half full.
pub(super) fn kem_watermark(core: &Core) -> u32 {
    core.config.one_time_kem_prekeys.saturating_mul(3) / 4
}

/// The configured sizes of the X25519 pool. The watermark, at which the pool is refilled, is raised
/// to the servers' if theirs is higher.
fn effective_plan(core: &Core, pool: &PoolCount) -> PoolPlan {
    let own = core.config.pool;
    let most = u32::try_from(limits::POOL_MAX).unwrap_or(u32::MAX);
    let watermark = own.watermark.max(pool.low_watermark).min(most.saturating_sub(own.batch));
    PoolPlan { watermark, target: watermark.saturating_add(own.batch), ..own }
}

/// How many keys a pool should have at least, and whether those that it has must go.
#[derive(Clone, Copy)]
struct Goal {
    count: usize,
    replace: bool,
}

impl Goal {
    /// The number of keys that `pool` lacks.
    fn missing(self, pool: &PoolCount) -> usize {
        let staying = if self.replace { 0 } else { size(pool.count) };
        self.count.min(limits::POOL_MAX).saturating_sub(staying)
    }

    /// The next upload to `pool`, of at most `limit` keys.
    fn refill(self, pool: &PoolCount, limit: usize) -> PoolRefill {
        PoolRefill { keys: self.missing(pool).min(limit), replace: self.replace }
    }
}

/// Publishes until the pools have reached their goals, which usually takes one request. The number
/// of requests is bounded, so this also ends if senders take the keys as fast as they arrive.
async fn reach(
    writer: &Writer<'_>,
    mut pools: Pools,
    mut x25519: Goal,
    mut kem: Goal,
) -> Result<Pools, WriteError> {
    for _ in 0..=limits::POOL_MAX.div_ceil(KEM_UPLOAD_MAX) {
        let refill = Refill {
            x25519: x25519.refill(&pools.x25519, limits::UPLOAD_MAX),
            kem: kem.refill(&pools.kem, KEM_UPLOAD_MAX),
        };
        if refill.x25519.is_empty() && refill.kem.is_empty() {
            break;
        }
        let is_last = refill.x25519.keys == x25519.missing(&pools.x25519)
            && refill.kem.keys == kem.missing(&pools.kem);

        match writer.write(Intent::Replenish(refill)).await {
            Ok(published) if is_last => return Ok(Pools::among(&published)),
            Ok(published) => {
                pools = Pools::among(&published);
                x25519.replace = false;
                kem.replace = false;
            }
            // Another process has written meanwhile, and may have filled the pools.
            Err(WriteError::Store(KeyStoreError::Stale)) => {
                let shown = status::of_this_installation(writer.core).await?;
                pools = Pools::among(&shown.server.pools);
            }
            // A pool has more keys than its last count said.
            Err(WriteError::Call(error)) if is_refused_with(&error, &[Code::PoolFull]) => break,
            Err(error) => return Err(error),
        }
    }
    Ok(pools)
}

fn size(count: u32) -> usize {
    usize::try_from(count).unwrap_or(usize::MAX)
}
