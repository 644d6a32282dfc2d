//! Fills the two pools of one-time prekeys, for X25519 and for the KEM. The KEM pool is smaller,
//! because each key has 1,568 bytes instead of 32, and because senders can use the last-resort KEM
//! prekey when the pool is empty.

use oncekey_api::{Code, device::Pool};
use oncekey_types::{OneTimePreKeyId, limits};

use super::{
    WriteError, status,
    write::{Intent, Writer},
};
use crate::{
    flows::{Core, calls::is_refused_with},
    protocol::{PoolPlan, Upload},
};

/// The maximum number of KEM prekeys in one upload. They take 47 kB of the
/// [64 KiB](limits::BODY_MAX_BYTES) that a request may have.
const KEM_UPLOAD_MAX: usize = 20;

pub(super) async fn fill_if_low(writer: &Writer<'_>, pool: &mut Pool) -> Result<(), WriteError> {
    let plan = effective_plan(writer.core, pool);
    if plan.missing(pool.count) == 0 {
        return Ok(());
    }
    let target = usize::try_from(plan.target).unwrap_or(limits::POOL_MAX);
    fill(writer, target, pool).await
}

/// The configured sizes of the X25519 pool. The watermark, at which the pool is refilled, is raised
/// to the servers' if theirs is higher.
fn effective_plan(core: &Core, pool: &Pool) -> PoolPlan {
    let own = core.config.pool;
    let most = u32::try_from(limits::POOL_MAX).unwrap_or(u32::MAX);
    let watermark = own.watermark.max(pool.low_watermark).min(most.saturating_sub(own.batch));
    PoolPlan { watermark, target: watermark.saturating_add(own.batch), ..own }
}

/// Uploads one-time prekeys until the pool has `target` keys, and keeps `pool` up to date. The
/// number of uploads is bounded, so this also ends if senders take the keys as fast as they arrive.
pub(super) async fn fill(
    writer: &Writer<'_>,
    target: usize,
    pool: &mut Pool,
) -> Result<(), WriteError> {
    for _ in 0..=limits::POOL_MAX / limits::UPLOAD_MAX {
        let count = usize::try_from(pool.count).unwrap_or(usize::MAX);
        let missing = target.saturating_sub(count);
        if missing == 0 {
            break;
        }

        let upload = Intent::Replenish(Upload::Add(missing.min(limits::UPLOAD_MAX)));
        *pool = match writer.write_pool(upload).await {
            // The pool has more keys than its last count said.
            Err(WriteError::Call(error)) if is_refused_with(&error, &[Code::PoolFull]) => break,
            written => written?,
        };
    }
    Ok(())
}

/// Maintains the KEM pool. If the servers have more keys than we have usable secrets for, some of
/// their keys are expired or used, and the whole pool is replaced. Otherwise it is refilled if it
/// is low.
pub(super) async fn maintain_kem(writer: &Writer<'_>, pool: Pool) -> Result<(), WriteError> {
    let newest = pool.highest_accepted.unwrap_or(OneTimePreKeyId(0));
    let usable = writer.core.run_on_store(move |store| store.usable_kem_prekeys(newest)).await?;

    if pool.count > usable {
        let replaced = writer.write_pool(Intent::ReplenishKem(Upload::Replace)).await?;
        fill_kem(writer, replaced.count, limits::POOL_MAX).await?;
    } else if status::is_kem_pool_low(writer.core, &pool) {
        fill_kem(writer, pool.count, limits::POOL_MAX).await?;
    }
    Ok(())
}

/// Adds keys to a KEM pool that has `count` keys, up to the configured number but not above `most`.
/// Keys that senders take meanwhile are not replaced.
pub(super) async fn fill_kem(
    writer: &Writer<'_>,
    count: u32,
    most: usize,
) -> Result<(), WriteError> {
    let size = |count: u32| usize::try_from(count).unwrap_or(usize::MAX);
    let target = size(writer.core.config.one_time_kem_prekeys).min(most).min(limits::POOL_MAX);

    let mut count = size(count);
    while count < target {
        let upload = (target - count).min(KEM_UPLOAD_MAX);
        count = match writer.write_pool(Intent::ReplenishKem(Upload::Add(upload))).await {
            // Another process may have added keys, too.
            Ok(pool) => size(pool.count).max(count + upload),
            // The pool has more keys than its last count said.
            Err(WriteError::Call(error)) if is_refused_with(&error, &[Code::PoolFull]) => break,
            Err(error) => return Err(error),
        };
    }
    Ok(())
}
