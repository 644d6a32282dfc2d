//! The methods of a client that change its keys or its user's devices.

use oncekey_trust::protocol::{ListChange, PairingSecret, PinnedDeviceList};
use oncekey_types::{DeviceId, SignedPreKeyId, TimestampMs};
use oncekey_x3dh::device_list::ListedDevice;

use super::Client;
use crate::{
    flows::{
        MaintenanceResult, Pools, WriteError, os_random,
        publish::status::{self, StatusReport},
    },
    keystore::KeyStoreError,
    protocol::PairingCode,
};

impl Client {
    /// Registers the device if it is not registered, and fills its pool up to `one_time_prekeys`,
    /// at most [`POOL_MAX`](oncekey_types::limits::POOL_MAX). The pool of one-time KEM prekeys is
    /// filled to the same number, or to the [configured](crate::Config::one_time_kem_prekeys)
    /// number if that is lower. The call is idempotent.
    ///
    /// # Errors
    ///
    /// * [`WriteError::Call`] if the servers refuse a write or do not answer. An unanswered write
    ///   stays stored, and the next call resends it.
    /// * [`WriteError::DeviceList`] if this user's device list cannot be read or extended.
    /// * [`WriteError::Replaced`] if another installation is registered under this device id.
    /// * [`WriteError::KeyStoreRolledBack`] if the key store is an old copy.
    pub async fn publish(&self, one_time_prekeys: usize) -> Result<Pools, WriteError> {
        self.publisher.publish(one_time_prekeys).await
    }

    /// Runs the maintenance that is due, or returns `None` if the device is not registered. It
    ///
    /// * erases expired secrets, and resends a write that was left unanswered;
    /// * rotates the signed prekey if it is old;
    /// * uploads one-time prekeys if the pool is at the watermark of the
    ///   [`PoolPlan`](crate::config::PoolPlan) or of the servers, and does the same for [one-time
    ///   KEM prekeys](crate::Config::one_time_kem_prekeys);
    /// * checks device lists against the [transparency log](crate::Config::tlog_policy);
    /// * [reports](crate::config::Reports) why handshakes have failed.
    ///
    /// Call it at any time and as often as you like: when the device comes online and has received
    /// the messages that waited, on every push notification, and after
    /// [`MaintenanceResult::next_run_after`]; or use [`run_maintenance`](Self::run_maintenance).
    ///
    /// If the servers were restored from a backup, it publishes again whatever they have lost:
    /// one-time prekeys, the signed prekey, the user's device list, or the registration itself. It
    /// does the same if all servers were rolled back to old disks, and reports that to them.
    ///
    /// # Errors
    ///
    /// * [`WriteError::KeyStoreRolledBack`] if the key store is an old copy. No new keys are
    ///   uploaded then.
    /// * [`WriteError::Contradicted`] if the servers still seem rolled back after the repair.
    /// * The errors of [`publish`](Self::publish).
    pub async fn maintain(&self) -> Result<Option<MaintenanceResult>, WriteError> {
        self.publisher.maintain().await
    }

    /// [Maintains](Self::maintain) the device now, whenever a server sends an event, and whenever
    /// something is due. Calls `done` after each run. Run it in a task of its own, and drop it to
    /// stop.
    ///
    /// Returns when it finds that the device is not registered.
    ///
    /// # Errors
    ///
    /// The errors of [`maintain`](Self::maintain) that are not
    /// [retryable](WriteError::is_retryable). It retries the others itself.
    pub async fn run_maintenance(
        &self,
        done: impl FnMut(MaintenanceResult),
    ) -> Result<(), WriteError> {
        self.publisher.run_maintenance(done).await
    }

    /// Rotates the signed prekey and the last-resort KEM prekey now, as
    /// [`maintain`](Self::maintain) does when they are due. Their secrets are [kept for a
    /// while](crate::config::Lifetimes::retain_for_s), for messages that are on their way.
    /// Returns the id of the new signed prekey.
    ///
    /// # Errors
    ///
    /// [`WriteError::Call`] if the servers refuse the write or do not answer. An unanswered
    /// rotation stays stored, and is resent before the next write. [`WriteError::Replaced`] and
    /// [`WriteError::KeyStoreRolledBack`] are as for [`publish`](Self::publish).
    pub async fn rotate(&self) -> Result<SignedPreKeyId, WriteError> {
        self.publisher.rotate().await
    }

    /// Fills the pools up to `target` one-time prekeys, within the same limits as
    /// [`publish`](Self::publish).
    #[doc(hidden)]
    pub async fn replenish(&self, target: usize) -> Result<Pools, WriteError> {
        self.publisher.replenish(target).await
    }

    /// Reads what the servers hold under this device's id, and compares it with the key store. It
    /// warns of a pending reset of the account key, and changes nothing else.
    #[doc(hidden)]
    pub async fn status(&self) -> Result<StatusReport, WriteError> {
        status::compare(&self.core).await
    }

    /// Recovers a key store that is an old copy, by deleting all its prekeys and its registration.
    /// [Publish](Self::publish) next.
    ///
    /// First messages for the old prekeys can no longer be opened. That is intended: the copy does
    /// not know which of them were opened before, and would accept replays.
    ///
    /// # Errors
    ///
    /// Fails only if the key store cannot be written.
    pub async fn discard_prekeys(&self) -> Result<(), KeyStoreError> {
        self.publisher.discard_prekeys().await
    }

    /// Removes the device and its public keys from the servers. Its secrets stay in the key store.
    /// Succeeds also if the device was not registered.
    #[doc(hidden)]
    pub async fn remove(&self) -> Result<(), WriteError> {
        self.publisher.remove().await
    }

    /// The code that this device shows to another of the user's devices that has the account key;
    /// see [`PairingCode`].
    pub fn pairing_code(&self) -> PairingCode {
        // The secret is not stored, because only a messenger can receive the pairing proof that it
        // would verify.
        let secret = PairingSecret::generate(&mut os_random());
        PairingCode::new(&self.core.device, secret, &mut os_random())
    }

    /// Adds the device that showed `code` to the user's signed list, replacing any device with the
    /// same id. Needs the account key. The call is idempotent.
    ///
    /// # Errors
    ///
    /// * [`WriteError::NoAccountKey`] if this device does not have the user's account key.
    /// * [`WriteError::UserMismatch`] if the code belongs to another user's device.
    /// * [`WriteError::DeviceList`] if the list cannot be read or replaced.
    pub async fn add_paired(&self, code: &PairingCode) -> Result<PinnedDeviceList, WriteError> {
        self.publisher.add_paired(code).await
    }

    /// Adds a device to the user's signed list, replacing any device with the same id.
    /// Needs the account key. The call is idempotent.
    #[doc(hidden)]
    pub async fn add_device(&self, device: ListedDevice) -> Result<PinnedDeviceList, WriteError> {
        self.publisher.change_devices(&ListChange::Add(Box::new(device))).await
    }

    /// Revokes a device, such as a lost one: removes it from the user's signed list and then from
    /// the servers. Returns the list, if the user has one. The call is idempotent.
    ///
    /// Without the account key, the list stays as it is, and the servers decide whether the
    /// registration is removed. They let a listed device remove a device that is not listed, or
    /// that is about to [reset the account key](Self::reset_account_key). If the user has no list,
    /// they let the oldest device remove the others.
    ///
    /// When peers next see the list, they end their sessions with the removed device and start no
    /// new ones. Whoever has that device keeps the messages and session keys on it. If the removed
    /// device has the account key, it can add itself to the list again. Then the only remedy is to
    /// reset the account key, which every peer has to accept.
    ///
    /// # Errors
    ///
    /// * [`WriteError::NoAccountKey`] if the device stays on the list, unless the call has
    ///   cancelled a reset.
    /// * [`WriteError::DeviceList`] or [`WriteError::Call`] if a request fails. The device may then
    ///   be off the list but still registered; repeat the call.
    pub async fn remove_device(
        &self,
        device: DeviceId,
    ) -> Result<Option<PinnedDeviceList>, WriteError> {
        self.publisher.remove_device(device).await
    }

    /// Replaces the user's account key after it was lost or has leaked. This device is
    /// [published](Self::publish), becomes the user's only one, and erases the old key if it has
    /// it. The token must have the scope for a reset. Every peer is asked whether to trust the new
    /// key.
    ///
    /// It returns `None` when the reset is complete, and a further call would begin another reset.
    /// If the operator gives the user's other devices time to object by
    /// [removing](Self::remove_device) this device, it returns the time at which that period ends;
    /// call it again then.
    ///
    /// # Errors
    ///
    /// [`WriteError::Call`] if the servers refuse the reset or do not answer, and the errors of
    /// [`publish`](Self::publish). Calling it again continues the same reset.
    pub async fn reset_account_key(
        &self,
        one_time_prekeys: usize,
    ) -> Result<Option<TimestampMs>, WriteError> {
        self.publisher.reset_account_key(one_time_prekeys).await
    }
}
