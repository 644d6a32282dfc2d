//! [`Core`], the state that all operations of a device share, and helpers to reach its key store.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use getrandom::SysRng;
use oncekey_http::{Call, Credentials, Method, Transport, runtime::run_blocking};
use oncekey_trust::protocol::PinnedDeviceList;
use oncekey_types::{TimestampMs, UserId, limits};
use oncekey_x3dh::{Address, Failure, device_list::ListedDevice, keys::IdentityPublic};
use parking_lot::Mutex;
use rand_core::UnwrapErr;

use super::{Config, failure_counts::FailureCounts};
use crate::{
    keystore::{KeyStoreError, SqliteKeyStore},
    protocol::{Device, DeviceState},
};

/// A boxed future, which large methods return to save compile time. The body of an `async fn` is
/// compiled again in every crate that awaits it, but a function that is neither async nor generic
/// is compiled only here.
pub(crate) type Flow<'a, R, E> = BoxFuture<'a, Result<R, E>>;

/// A device with its key store, its transport and its configuration. Clones share all of these.
#[derive(Clone)]
pub(crate) struct Core {
    pub(crate) device: Arc<Device>,
    pub(crate) store: Arc<SqliteKeyStore>,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) config: Arc<Config>,
    pub(super) failure_counts: Arc<Mutex<FailureCounts>>,
}

impl Core {
    pub(crate) fn open(
        store: SqliteKeyStore,
        transport: Arc<dyn Transport>,
        config: Config,
    ) -> Result<Self, KeyStoreError> {
        let device = Arc::new(store.device()?);
        if let Some(signed) = store.signed_epoch()? {
            transport.expect_epoch(&signed);
        }

        let config = share(config);
        Ok(Self {
            device,
            store: Arc::new(store),
            transport,
            config,
            failure_counts: Arc::default(),
        })
    }

    pub(super) fn with_config(self, config: Config) -> Self {
        Self { config: share(config), ..self }
    }

    pub(crate) fn user(&self) -> &UserId {
        self.device.user()
    }

    pub(crate) fn address(&self) -> &Address {
        self.device.address()
    }

    pub(crate) fn identity(&self) -> &IdentityPublic {
        self.device.identity().public()
    }

    /// Whether `list` has this device, and does not name it as departed.
    pub(crate) fn is_on(&self, list: &PinnedDeviceList) -> bool {
        list.has_current(self.address().device(), self.identity())
    }

    pub(super) fn listed(&self) -> ListedDevice {
        self.device.listed(self.now())
    }

    pub(crate) fn pool_target(&self) -> usize {
        usize::try_from(self.config.pool.target).unwrap_or(limits::POOL_MAX)
    }

    /// Reads the clocks, and returns the best estimate of the time. It may be wrong, so decisions
    /// that cannot be undone use the confirmed time in [`SqliteKeyStore::time`] instead.
    pub(crate) fn now(&self) -> TimestampMs {
        self.store.read_clock(&self.config.clock, self.transport.server_time()).now
    }

    /// The time for a write. The servers compare it with their own clocks and with the times of
    /// other writers, so it is theirs if they have ever replied.
    pub(crate) fn servers_time(&self) -> TimestampMs {
        self.transport.server_time().unwrap_or_else(|| self.now())
    }

    /// A request that this device signs.
    pub(super) fn signed_call(&self, method: Method, path: String, body: Bytes) -> Call {
        // Sign with the device's raw clock, and not with `now`, which compensates for a clock that
        // was set back. If the date is wrong, the servers then refuse the request, and the user is
        // told to correct it.
        let credentials = Credentials::Signature(self.device.signer((self.config.clock)()));
        Call::new(method, path, body, credentials)
    }

    /// Counts a failed handshake for the next report to the servers.
    pub(crate) fn count(&self, failure: Failure) {
        self.failure_counts.lock().count(failure);
    }

    /// How many handshakes failed since the client was opened, by reason.
    #[cfg(test)]
    pub(crate) fn failures(&self) -> std::collections::BTreeMap<Failure, u64> {
        self.failure_counts.lock().failures.clone()
    }

    pub(crate) async fn state(&self) -> Result<DeviceState, KeyStoreError> {
        self.run_on_store(|store| store.state()).await
    }

    /// Stores the newest epoch that the operator has signed, if the transport knows one.
    pub(crate) async fn save_signed_epoch(&self) -> Result<(), KeyStoreError> {
        let Some(signed) = self.transport.signed_epoch() else { return Ok(()) };
        self.run_on_store(move |store| store.save_signed_epoch(&signed)).await
    }

    /// Erases the secrets of prekeys that have expired, or of which the key store has too many.
    /// Makes no request.
    pub(crate) async fn drop_expired_secrets(&self) -> Result<(), KeyStoreError> {
        let lifetimes = self.config.lifetimes;
        self.run_on_store(move |store| store.purge(&lifetimes)).await
    }

    /// Runs `run` on a blocking thread, because the key store waits for the disk and for other
    /// processes. If the future is dropped, `run` still runs to its end. The clocks are read first,
    /// so `run` sees a current [time](SqliteKeyStore::time).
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

fn share(config: Config) -> Arc<Config> {
    if config.require_log_proof && config.tlog_policy.is_none() {
        tracing::warn!(
            "no transparency log is checked, so new contacts are trusted on first use; set tlog_policy"
        );
    }
    Arc::new(config)
}

/// Runs `run` on a blocking thread, and to its end even if the future is dropped.
pub(crate) async fn blocking<R: Send + 'static>(
    run: impl FnOnce() -> Result<R, KeyStoreError> + Send + 'static,
) -> Result<R, KeyStoreError> {
    run_blocking(run).await.unwrap_or(Err(KeyStoreError::ShuttingDown))
}

/// The random number generator of the operating system. It panics if the system gives no random
/// bytes, because then no key is safe to make.
pub(crate) fn os_random() -> UnwrapErr<SysRng> {
    UnwrapErr(SysRng)
}
