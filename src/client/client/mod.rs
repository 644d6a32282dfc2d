//! The client of one device: combines its keys, its key store and its transport.
//!
//! [`publish`](Client::publish), [`rotate`](Client::rotate), [`replenish`](Client::replenish) and
//! [`maintain`](Client::maintain) take turns within a client, and the key store keeps several clients of one
//! device apart.

mod ask;
mod background;
mod devices;
mod fan_out;
mod fetch;
mod initiate;
mod maintain;
#[cfg(feature = "ratchet")]
mod ratchet;
mod receive;
mod report;
mod sender;
mod status;
mod trust;
mod users;
mod write;

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

use getrandom::SysRng;
use oncekey_tlog::TlogPolicy;
use oncekey_types::{DeviceId, TimestampMs, UserId};
use oncekey_x3dh::{
    Address, Failure,
    keys::{AccountKeyPair, IdentityPublic},
};
use parking_lot::Mutex;
use rand_core::UnwrapErr;

pub use fan_out::{DeviceOutcome, FanOut, SendError};
pub use fetch::{BundleRefused, DeviceBundle, FetchError, FetchOptions, Fetched, UserFetched};
pub use initiate::{CheckedBundle, InitiateError, Outgoing};
pub use maintain::MaintenanceResult;
pub use receive::{ReceiveError, Received};
pub use report::Reports;
pub use status::StatusReport;
pub use trust::SafetyNumberError;
pub use users::ListError;
pub use write::WriteError;

use self::report::Tally;
use crate::{
    keystore::{self, Export, SqliteKeyStore},
    machine::{Device, Lifetimes, PoolPlan},
    transport::Transport,
    trust::NewDevices,
};

/// How a client behaves; see [`Preset`](crate::Preset) for two ways to fill it in.
pub struct Config {
    pub lifetimes: Lifetimes,
    pub pool: PoolPlan,
    /// What to do with devices that a pinned account key adds.
    pub new_devices: NewDevices,
    /// Whether to report to the servers why handshakes fail.
    pub reports: Reports,
    /// Refuse every bundle without a one-time prekey, whatever a single fetch says.
    pub require_opk: bool,
    /// The servers' transparency logs and their witnesses: the client checks device lists against them. Must come
    /// with the application, not from the servers.
    pub tlog_policy: Option<TlogPolicy>,
    /// Refuse the keys of a user until the transparency log has the account key, or proves that there is none.
    pub require_tlog: bool,
    /// The clock. A device with a wrong clock refuses good bundles, and deletes no secrets for their age while
    /// the servers' clocks do not confirm it.
    pub clock: Box<dyn Fn() -> TimestampMs + Send + Sync>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            lifetimes: Lifetimes::default(),
            pool: PoolPlan::default(),
            new_devices: NewDevices::default(),
            reports: Reports::default(),
            require_opk: false,
            tlog_policy: None,
            require_tlog: false,
            clock: Box::new(system_time),
        }
    }
}

pub struct NewDevice {
    user: UserId,
    device: DeviceId,
    account: Option<AccountKeyPair>,
}

impl NewDevice {
    pub fn new(user: UserId, device: u32) -> Self {
        Self { user, device: DeviceId(device), account: None }
    }

    /// Gives the device a new account key: for the first device of a user.
    #[must_use]
    pub fn with_new_account(self) -> Self {
        self.with_account(AccountKeyPair::generate(&mut os_random()))
    }

    /// Gives the device the user's account key, with which it adds itself to the user's signed
    /// device list when it registers.
    #[must_use]
    pub fn with_account(mut self, account: AccountKeyPair) -> Self {
        self.account = Some(account);
        self
    }
}

/// One device, able to publish, fetch and agree on keys; see the [crate](crate).
pub struct Client<T> {
    device: Device,
    store: Arc<SqliteKeyStore>,
    transport: T,
    config: Config,
    /// Held through a write: a device has one write under way.
    turn: tokio::sync::Mutex<()>,
    tally: Mutex<Tally>,
}

impl<T: Transport> Client<T> {
    /// Creates a device in an empty store, with new keys.
    pub fn create(
        store: SqliteKeyStore,
        transport: T,
        new: NewDevice,
    ) -> Result<Self, keystore::Error> {
        store.create(&Device::generate(new.user, new.device, new.account, &mut os_random()))?;
        Self::open(store, transport)
    }

    /// Creates the device of a backup in an empty store. Its prekeys are lost: publish next, so
    /// that the servers hand out new ones. See [`Export`] for what a backup means.
    pub fn import(
        store: SqliteKeyStore,
        transport: T,
        export: &Export,
    ) -> Result<Self, keystore::Error> {
        store.import(export, system_time())?;
        Self::open(store, transport)
    }

    /// Opens the device in a store.
    pub fn open(store: SqliteKeyStore, transport: T) -> Result<Self, keystore::Error> {
        let device = store.device()?;
        if let Some(signed) = store.signed_epoch()? {
            transport.expect_epoch(&signed);
        }
        Ok(Self {
            device,
            store: Arc::new(store),
            transport,
            config: Config::default(),
            turn: tokio::sync::Mutex::new(()),
            tally: Mutex::default(),
        })
    }

    #[must_use]
    pub fn with_config(mut self, config: Config) -> Self {
        self.config = config;
        self
    }

    /// The same device with a new account key, to [start over](Self::start_over) with, unless it has one.
    pub fn with_new_account(mut self) -> Result<Self, keystore::Error> {
        self.store.add_account(&AccountKeyPair::generate(&mut os_random()))?;
        self.device = self.store.device()?;
        Ok(self)
    }

    /// The same device with another way to reach the servers.
    #[must_use]
    pub fn with_transport<U: Transport>(self, transport: U) -> Client<U> {
        if let Some(signed) = self.transport.signed_epoch() {
            transport.expect_epoch(&signed);
        }
        let Self { device, store, config, turn, tally, .. } = self;
        Client { device, store, transport, config, turn, tally }
    }

    pub fn user(&self) -> &UserId {
        self.device.user()
    }

    pub fn address(&self) -> &Address {
        self.device.address()
    }

    pub fn identity(&self) -> &IdentityPublic {
        self.device.identity().public()
    }

    /// What of the device may leave it in a backup; see [`Export`] for what that means.
    pub fn export(&self) -> Result<Export, keystore::Error> {
        self.store.export()
    }

    /// How many handshakes failed since the client was opened, by reason. [`Reports`] says what the servers
    /// learn of it.
    pub fn failures(&self) -> BTreeMap<Failure, u64> {
        self.tally.lock().failures.clone()
    }

    /// How many attempts of reads and writes of this device failed and were repeated since the client was
    /// opened. [`Fetched::attempts`] has those of a fetch.
    pub fn retries(&self) -> usize {
        self.tally.lock().retries
    }

    fn now(&self) -> TimestampMs {
        (self.config.clock)()
    }

    fn count(&self, failure: Failure) {
        self.tally.lock().count(failure);
    }

    /// Runs a transaction of the store where it may block.
    async fn stored<R: Send + 'static>(
        &self,
        run: impl FnOnce(&SqliteKeyStore) -> Result<R, keystore::Error> + Send + 'static,
    ) -> Result<R, keystore::Error> {
        let (store, result) = (Arc::clone(&self.store), Arc::new(Mutex::new(None)));
        let done = Arc::clone(&result);
        // Boxed: a task of its own for every closure takes the compiler long.
        let run: Box<dyn FnOnce() + Send> = Box::new(move || *done.lock() = Some(run(&store)));
        if let Err(error) = tokio::task::spawn_blocking(run).await
            && let Ok(panic) = error.try_into_panic()
        {
            std::panic::resume_unwind(panic);
        }
        let result = result.lock().take();
        result.unwrap_or(Err(keystore::Error::ShuttingDown))
    }
}

fn system_time() -> TimestampMs {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    TimestampMs(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

/// The generator of the operating system. It panics when that has none, which no code here could
/// mend.
fn os_random() -> UnwrapErr<SysRng> {
    UnwrapErr(SysRng)
}

#[cfg(test)]
mod tests;
