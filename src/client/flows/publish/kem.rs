//! The pool of one-time KEM prekeys. It is smaller than the pool for X25519, because a key has 1,568 bytes instead of
//! 32, and because the last-resort KEM prekey stands in when it is empty.

use oncekey_api::{Code, device::Pool};
use oncekey_types::{OneTimePreKeyId, PreKeyKind, limits};

use super::{WriteError, write::Intent};
use crate::{
    flows::{Client, calls::is_refused_with},
    keystore::{KemPreKeyRecord, KeyStoreError},
    protocol::{Progress, Upload},
};

/// KEM prekeys in one upload. They take 47 kB of the [64 KiB](limits::BODY_MAX_BYTES) that a request may have.
const KEM_UPLOAD_MAX: usize = 20;

/// The pool of one-time KEM prekeys on the servers, compared with the key store.
pub(super) struct KemStatus {
    pub(super) pool: Pool,
    /// The key store neither holds nor has used the pool's newest key.
    pub(super) lacks_secret: bool,
}

impl Client {
    /// Reads the status of the pool. Returns `None` if the device keeps no such pool.
    pub(super) async fn kem_status(
        &self,
        progress: &Progress,
    ) -> Result<Option<KemStatus>, WriteError> {
        if self.config.one_time_kem_prekeys == 0 {
            return Ok(None);
        }

        let pool = self.get_status(PreKeyKind::MlKem1024).await?.pool;
        let lacks_secret = self.lacks_kem_secret(&pool, progress).await?;
        Ok(Some(KemStatus { pool, lacks_secret }))
    }

    /// Whether the key store neither holds nor has used the pool's newest key. The servers do not list the ids in this
    /// pool, but checking the newest key is enough: it is handed out last, and an old copy of the key store that lacks
    /// any key lacks this one.
    async fn lacks_kem_secret(
        &self,
        pool: &Pool,
        progress: &Progress,
    ) -> Result<bool, KeyStoreError> {
        let Some(newest) = pool.highest_accepted.filter(|_| pool.count > 0) else {
            return Ok(false);
        };
        if newest <= progress.expired {
            return Ok(false);
        }
        let record = self.run_on_store(move |store| store.one_time_kem_prekey(newest)).await?;
        // A first message may have used the key since the servers responded.
        Ok(matches!(record, KemPreKeyRecord::Gone(_)))
    }

    /// Replaces the pool if it has keys that have expired or are used, and refills it if it is low.
    pub(super) async fn maintain_kem(&self, pool: Pool) -> Result<(), WriteError> {
        let newest = pool.highest_accepted.unwrap_or(OneTimePreKeyId(0));
        let usable = self.run_on_store(move |store| store.usable_kem_prekeys(newest)).await?;
        if pool.count > usable {
            let replaced = self.write_pool(Intent::ReplenishKem(Upload::Replace)).await?;
            self.fill_kem(replaced.count, limits::POOL_MAX).await?;
        } else if self.is_kem_pool_low(&pool) {
            self.fill_kem(pool.count, limits::POOL_MAX).await?;
        }
        Ok(())
    }

    /// Whether the pool is at this device's watermark or at the servers'.
    pub(super) fn is_kem_pool_low(&self, pool: &Pool) -> bool {
        pool.count <= pool.low_watermark.max(self.kem_watermark())
    }

    /// Three quarters of the pool, because holders of the access key get only its upper half.
    pub(super) fn kem_watermark(&self) -> u32 {
        self.config.one_time_kem_prekeys.saturating_mul(3) / 4
    }

    /// Adds keys to a pool that has `count`, up to the configured number but not above `most`. Keys that senders take
    /// meanwhile are not replaced.
    pub(super) async fn fill_kem(&self, count: u32, most: usize) -> Result<(), WriteError> {
        let size = |count: u32| usize::try_from(count).unwrap_or(usize::MAX);
        let target = size(self.config.one_time_kem_prekeys).min(most).min(limits::POOL_MAX);
        let mut count = size(count);
        while count < target {
            let upload = (target - count).min(KEM_UPLOAD_MAX);
            count = match self.write_pool(Intent::ReplenishKem(Upload::Add(upload))).await {
                // Another process may have added keys, too.
                Ok(pool) => size(pool.count).max(count + upload),
                // The pool has more keys than its last count said.
                Err(WriteError::Call(error)) if is_refused_with(&error, &[Code::PoolFull]) => break,
                Err(error) => return Err(error),
            };
        }
        Ok(())
    }
}
