//! Regular maintenance: rotates keys, refills the pool, deletes old secrets.

use std::time::Duration;

use oncekey_api::device::{Pool, Status};
use oncekey_types::{Epoch, Seq, SignedPreKeyId, limits};

use super::{
    WriteError,
    write::{Intent, Listing},
};
use crate::{
    flows::{Client, Flow},
    keystore::{KeyStoreError, SignedPreKeyRecord},
    protocol::{DeviceState, PoolPlan, Upload, issued_up_to},
};

/// Longest time between two polls.
const POLL_EVERY: Duration = Duration::from_secs(6 * 60 * 60);

/// When the signed prekey is rotated.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Rotation {
    WhenDue,
    Now,
}

/// What one run of [`Client::maintain`] has done, and when the next one is due.
#[derive(Debug)]
pub struct MaintenanceResult {
    /// The new signed prekey, if this run has rotated it.
    pub rotated: Option<SignedPreKeyId>,
    /// By how many one-time prekeys the pool for X25519 has grown.
    pub added: u32,
    /// The servers' new epoch, when they were restored from a backup since the last maintenance. The
    /// device has published again what they had lost.
    pub restored: Option<Epoch>,
    /// The device's pool on the servers after the run.
    pub pool: Pool,
    /// Time until the signed prekey is due, and at most six hours.
    pub next_run_after: Duration,
    /// The status on which this run has acted.
    pub(crate) status: Status,
}

impl Client {
    /// Does what is due: deletes secrets whose time is over, sends a write that was left
    /// unanswered, rotates prekeys that are old, adds one-time prekeys when the pool
    /// is at the watermark of the [`PoolPlan`] or of the server, does the same for
    /// [one-time KEM prekeys](crate::Config::one_time_kem_prekeys), checks device lists against the
    /// [transparency log](crate::Config::tlog_policy), and [reports](crate::config::Reports) why
    /// handshakes failed. None when the device is not registered.
    ///
    /// Call it at any time and as often as you like: when the device comes online and has received the
    /// messages that waited, on every push notification, and after [`MaintenanceResult::next_run_after`]; or
    /// use [`run_maintenance`](Self::run_maintenance).
    ///
    /// When the servers were restored from a backup, everything that they lost is due: new one-time
    /// prekeys, the signed prekey, the user's device list, the registration itself. The same holds when
    /// all of them were rolled back to old disks, which it also reports. When the key store is an
    /// old copy, it fails with [`KeyStoreRolledBack`](WriteError::KeyStoreRolledBack) before it uploads
    /// anything.
    pub async fn maintain(&self) -> Result<Option<MaintenanceResult>, WriteError> {
        let Some(result) = self.maintain_keys(Rotation::WhenDue).await? else {
            return Ok(None);
        };
        self.check_lists().await?;
        self.report_if_due().await;
        Ok(Some(result))
    }

    /// The part of [`maintain`](Self::maintain) that asks about no other user.
    pub(crate) fn maintain_keys(
        &self,
        rotation: Rotation,
    ) -> Flow<'_, Option<MaintenanceResult>, WriteError> {
        Box::pin(async move {
            let _writing = self.lock_writes().await?;
            // Erase expired secrets first, so that no server error can prevent the erasure.
            self.drop_expired_secrets().await?;
            let before = self.state().await?;
            if before.pending.is_some() && before.registration.is_some() {
                Box::pin(self.note_rollback_before_write()).await?;
            }
            self.resend_pending().await?;
            let Some((status, kem_pool)) = self.checked_status(&before).await? else {
                return Ok(None);
            };
            Box::pin(self.finish_interrupted_reset(&status)).await?;
            let restored = (status.epoch != before.epoch).then_some(status.epoch);
            self.restore_device_list(status.epoch).await?;

            let mut pool = status.pool;
            let mut rotated = None;
            let is_lost = pool.signed_prekey < self.state().await?.current;
            if rotation == Rotation::Now
                || is_lost
                || self.due_in(pool.signed_prekey).await?.is_zero()
            {
                pool = self.write_pool(Intent::Rotate).await?;
                rotated = pool.signed_prekey;
            }
            // The servers have now confirmed the time, even in a newly started process, so more
            // secrets may have expired.
            self.drop_expired_secrets().await?;
            let expired = self.run_on_store(|store| store.progress()).await?.expired;
            if status.ids.iter().any(|(first, _)| *first <= expired) {
                pool = self.write_pool(Intent::Replenish(Upload::Replace)).await?;
            }
            let count = pool.count;
            self.fill_if_low(&mut pool).await?;
            if let Some(kem_pool) = kem_pool {
                Box::pin(self.maintain_kem(kem_pool)).await?;
            }
            let due = self.due_in(pool.signed_prekey).await?;
            Ok(Some(MaintenanceResult {
                rotated,
                added: pool.count.saturating_sub(count),
                restored,
                pool,
                next_run_after: due.min(POLL_EVERY),
                status,
            }))
        })
    }

    /// Fills the pools of a new device, and returns the time until the signed prekey is due. It needs
    /// no status, because the registration has just returned `pool` and has no one-time KEM prekeys.
    ///
    /// Returns `None` if the registration is not the device's only write. The device then needs a
    /// full maintenance.
    pub(crate) async fn fill_new_pools(
        &self,
        mut pool: Pool,
    ) -> Result<Option<Duration>, WriteError> {
        let _writing = self.lock_writes().await?;
        let state = self.state().await?;
        if state.seq != Seq(1) {
            return Ok(None);
        }

        self.restore_device_list(state.epoch).await?;
        self.fill_if_low(&mut pool).await?;
        self.fill_kem(0, limits::POOL_MAX).await?;
        Ok(Some(self.due_in(pool.signed_prekey).await?))
    }

    async fn fill_if_low(&self, pool: &mut Pool) -> Result<(), WriteError> {
        let plan = self.effective_plan(pool);
        if plan.missing(pool.count) == 0 {
            return Ok(());
        }
        let target = usize::try_from(plan.target).unwrap_or(limits::POOL_MAX);
        self.fill(target, pool).await
    }

    /// Deletes every prekey, and the registration, of a store that is an old copy.
    /// [Publish](Self::publish) next. Messages to the old prekeys cannot be opened any more: the copy has
    /// forgotten which of them were opened before.
    pub async fn discard_prekeys(&self) -> Result<(), KeyStoreError> {
        let _writing = self.lock_writes().await?;
        self.run_on_store(|store| store.discard_prekeys()).await
    }

    /// Returns the device's status and its pool of KEM prekeys, or `None` if the device is not registered. Registers
    /// the device again if the servers have lost it.
    async fn checked_status(
        &self,
        before: &DeviceState,
    ) -> Result<Option<(Status, Option<Pool>)>, WriteError> {
        let mut shown = match self.check_and_repair(before.epoch).await {
            Ok(None) => {
                let is_back = Box::pin(self.repair_registration()).await?;
                if !is_back {
                    return Ok(None);
                }
                self.check_and_repair(before.epoch).await?
            }
            Err(WriteError::Forgotten) => {
                self.publish_as(self.pool_target(), Listing::AddToNewest).await?;
                self.registered(before.epoch).await?
            }
            registered => registered?,
        };
        // Another process may have erased expired prekeys since the servers responded. A new status would not count
        // them.
        if shown.as_ref().is_some_and(|shown| shown.missing_secrets > 0) {
            shown = self.registered(before.epoch).await?;
        }
        let Some(shown) = shown else { return Ok(None) };
        // Every write, even one of another process, is stored in the key store before it is sent.
        let written = self.run_on_store(|store| store.written()).await?;
        let lacks_secrets = shown.missing_secrets > 0 && !shown.is_cluster_rolled_back;
        let is_old_copy = shown.server.seq > written || lacks_secrets;
        if is_old_copy {
            return Err(WriteError::KeyStoreRolledBack);
        }
        if shown.is_cluster_rolled_back {
            return Err(WriteError::Contradicted);
        }

        let issued = issued_up_to(&shown.server);
        self.run_on_store(move |store| store.note_issued(issued)).await?;
        if shown.server.account_key_reset.is_none() {
            self.report_pending_reset(None).await?;
        }
        Ok(Some((shown.server, shown.kem_pool)))
    }

    /// Time until the signed prekey is due; zero if there is none.
    pub(super) async fn due_in(
        &self,
        id: Option<SignedPreKeyId>,
    ) -> Result<Duration, KeyStoreError> {
        let Some(id) = id else { return Ok(Duration::ZERO) };
        Ok(match self.run_on_store(move |store| store.signed_prekey(id)).await? {
            SignedPreKeyRecord::Held(spk) => self.config.lifetimes.due_in(&spk, self.now()),
            SignedPreKeyRecord::Gone(_) => Duration::ZERO,
        })
    }

    /// The configured plan, with the servers' watermark if that is higher.
    fn effective_plan(&self, pool: &Pool) -> PoolPlan {
        let own = self.config.pool;
        let most = u32::try_from(limits::POOL_MAX).unwrap_or(u32::MAX);
        let watermark = own.watermark.max(pool.low_watermark).min(most.saturating_sub(own.batch));
        PoolPlan { watermark, target: watermark.saturating_add(own.batch), ..own }
    }
}
