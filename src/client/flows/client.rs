//! The client of one device, and how it is created and opened.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use getrandom::SysRng;
use oncekey_types::{DeviceId, TimestampMs, UserId};
use oncekey_x3dh::{
    Address, Failure,
    device_list::ListedDevice,
    keys::{AccountKeyPair, IdentityPublic},
};
use parking_lot::Mutex;
use rand_core::UnwrapErr;

use super::{
    Config, config::system_time, failure_counts::FailureCounts, idle::Idle, wakeups::Wakeups,
};
use crate::{
    keystore::{Export, KeyStoreError, SqliteKeyStore},
    platform::run_blocking,
    protocol::Device,
    transport::Transport,
};

/// The future of a large method. The body of an `async fn` is compiled again in every crate that
/// awaits it. A function that is neither async nor generic and returns this is compiled only here.
pub(crate) type Flow<'a, R, E> = BoxFuture<'a, Result<R, E>>;

/// The address of a device that [`Client::create`] is to create, and the account key that it gets, if any.
pub struct NewDevice {
    user: UserId,
    device: DeviceId,
    account: Option<AccountKeyPair>,
}

impl NewDevice {
    /// A device of `user` without an account key. The application chooses the id `device`, which must differ from
    /// those of the user's other devices.
    pub fn new(user: UserId, device: u32) -> Self {
        Self { user, device: DeviceId(device), account: None }
    }

    /// Gives the device a new account key. Use it for the first device of a user.
    #[must_use]
    pub fn with_new_account(self) -> Self {
        self.with_account(AccountKeyPair::generate(&mut os_random()))
    }

    /// Gives the device the user's account key, with which it adds itself to the user's signed
    /// device list when it registers.
    #[must_use]
    #[doc(hidden)]
    pub fn with_account(mut self, account: AccountKeyPair) -> Self {
        self.account = Some(account);
        self
    }

    pub(crate) fn create_in(self, store: &SqliteKeyStore) -> Result<(), KeyStoreError> {
        store.create(&Device::generate(self.user, self.device, self.account, &mut os_random()))
    }
}

/// One device of a user: it publishes its keys, fetches those of others, and starts and accepts sessions. Tasks may
/// share it. The [module's page](crate::handshake) has an example.
pub struct Client {
    pub(crate) device: Arc<Device>,
    pub(crate) store: Arc<SqliteKeyStore>,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) config: Config,
    /// Held until a write is answered, because the key store keeps only one pending write.
    write_lock: tokio::sync::Mutex<()>,
    pub(super) idle: Mutex<Option<Idle>>,
    pub(super) failure_counts: Mutex<FailureCounts>,
    pub(super) wakeups: Mutex<Wakeups>,
}

impl Client {
    /// Creates a device with new keys in an empty store; [publish](Self::publish) next. Fails with
    /// [`KeyStoreError::DeviceExists`] if the store has a device.
    pub fn create(
        store: SqliteKeyStore,
        transport: impl Transport,
        new: NewDevice,
    ) -> Result<Self, KeyStoreError> {
        new.create_in(&store)?;
        Self::open(store, transport)
    }

    /// Creates the device of a backup in an empty store. Its prekeys are lost: publish next, so
    /// that the servers hand out new ones. See [`Export`] for what a backup means.
    pub fn import(
        store: SqliteKeyStore,
        transport: impl Transport,
        export: &Export,
    ) -> Result<Self, KeyStoreError> {
        store.import(export, system_time())?;
        Self::open(store, transport)
    }

    /// Opens the device in a store, with the default [`Config`]. Fails with [`KeyStoreError::NoDevice`] if there is
    /// none.
    pub fn open(store: SqliteKeyStore, transport: impl Transport) -> Result<Self, KeyStoreError> {
        Self::open_dyn(store, Arc::new(transport))
    }

    pub(crate) fn open_dyn(
        store: SqliteKeyStore,
        transport: Arc<dyn Transport>,
    ) -> Result<Self, KeyStoreError> {
        let device = Arc::new(store.device()?);
        if let Some(signed) = store.signed_epoch()? {
            transport.expect_epoch(&signed);
        }
        Ok(Self {
            device,
            store: Arc::new(store),
            transport,
            config: Config::default(),
            write_lock: tokio::sync::Mutex::new(()),
            idle: Mutex::default(),
            failure_counts: Mutex::default(),
            wakeups: Mutex::default(),
        })
    }

    /// Replaces the default configuration. The key store does not keep it, so set it after every start.
    #[must_use]
    pub fn with_config(mut self, config: Config) -> Self {
        if config.require_log_proof && config.tlog_policy.is_none() {
            tracing::warn!(
                "no transparency log is checked, so new contacts are trusted on first use; set tlog_policy"
            );
        }
        self.config = config;
        self
    }

    /// Gives the first device of a user an account key, unless it has one.
    pub(crate) async fn create_account_key(&self) -> Result<(), KeyStoreError> {
        let device = Arc::clone(&self.device);
        self.run_on_store(move |store| {
            device.set_account(store.add_account(AccountKeyPair::generate(&mut os_random()))?);
            Ok(())
        })
        .await
    }

    /// The same device with another transport.
    #[must_use]
    #[doc(hidden)]
    pub fn with_transport(self, transport: impl Transport) -> Self {
        let transport: Arc<dyn Transport> = Arc::new(transport);
        if let Some(signed) = self.transport.signed_epoch() {
            transport.expect_epoch(&signed);
        }
        Self { transport, idle: Mutex::default(), ..self }
    }

    /// The user who owns this device.
    pub fn user(&self) -> &UserId {
        self.device.user()
    }

    /// The user and the id of this device, by which peers know it.
    pub fn address(&self) -> &Address {
        self.device.address()
    }

    /// The public identity key (IK), which peers pin. It never changes.
    #[doc(hidden)]
    pub fn identity(&self) -> &IdentityPublic {
        self.device.identity().public()
    }

    /// This device's entry for a device list, for [`add_device`](Self::add_device) on another device of the user.
    #[doc(hidden)]
    pub fn listed(&self) -> ListedDevice {
        self.device.listed(self.now())
    }

    /// Makes a backup of the device's identity and pins. Anyone who opens an [`Export`] can act as the device.
    pub fn export(&self) -> Result<Export, KeyStoreError> {
        self.store.export()
    }

    /// How many handshakes failed since the client was opened, by reason.
    #[cfg(test)]
    pub(crate) fn failures(&self) -> std::collections::BTreeMap<Failure, u64> {
        self.failure_counts.lock().failures.clone()
    }

    /// Reads the clocks, and returns the estimate of the time. The confirmed time is in [`SqliteKeyStore::time`].
    pub(crate) fn now(&self) -> TimestampMs {
        self.store.read_clock(&self.config.clock, self.transport.server_time()).now
    }

    /// Stores the newest epoch that the operator has signed, if the transport knows one.
    pub(crate) async fn save_signed_epoch(&self) -> Result<(), KeyStoreError> {
        let Some(signed) = self.transport.signed_epoch() else { return Ok(()) };
        self.run_on_store(move |store| store.save_signed_epoch(&signed)).await
    }

    pub(crate) fn count(&self, failure: Failure) {
        self.failure_counts.lock().count(failure);
    }

    /// Waits until no other task of this client writes to the servers.
    pub(super) async fn lock_writes(
        &self,
    ) -> Result<tokio::sync::MutexGuard<'_, ()>, KeyStoreError> {
        self.store.check_process()?;
        Ok(self.write_lock.lock().await)
    }

    /// Runs `run` on a blocking thread, because the key store waits for the disk and for other processes. If the future
    /// is dropped, `run` still runs to its end. The store's [time](SqliteKeyStore::time) is current in it.
    pub(crate) async fn run_on_store<R: Send + 'static>(
        &self,
        run: impl FnOnce(&SqliteKeyStore) -> Result<R, KeyStoreError> + Send + 'static,
    ) -> Result<R, KeyStoreError> {
        self.store.check_process()?;
        self.store.read_clock(&self.config.clock, self.transport.server_time());
        let store = Arc::clone(&self.store);
        blocking(move || run(&store)).await
    }
}

/// Runs `run` on a blocking thread, and to its end even if the future is dropped.
pub(crate) async fn blocking<R: Send + 'static>(
    run: impl FnOnce() -> Result<R, KeyStoreError> + Send + 'static,
) -> Result<R, KeyStoreError> {
    run_blocking(run).await.unwrap_or(Err(KeyStoreError::ShuttingDown))
}

/// The random number generator of the operating system. It panics if the system gives no random bytes,
/// because then no key is safe to make.
pub(crate) fn os_random() -> UnwrapErr<SysRng> {
    UnwrapErr(SysRng)
}
