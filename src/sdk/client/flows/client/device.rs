//! The client of one device, and how it is created and opened.

use std::sync::Arc;

use oncekey_http::Transport;
use oncekey_types::{DeviceId, UserId};
use oncekey_x3dh::{
    Address,
    device_list::ListedDevice,
    keys::{AccountKeyPair, IdentityPublic},
};

use crate::{
    flows::{Config, Core, Directory, Fetcher, Publisher, os_random, system_time},
    keystore::{Export, KeyStoreError, SqliteKeyStore},
    protocol::Device,
};

/// The address of a device that [`Client::create`] is to create, and the account key that it gets,
/// if any.
pub struct NewDevice {
    user: UserId,
    device: DeviceId,
    account: Option<AccountKeyPair>,
}

impl NewDevice {
    /// A device of `user` without an account key. The application chooses the id `device`, which
    /// must differ from those of the user's other devices.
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

/// One device of a user: it publishes its keys, fetches those of others, and starts and accepts
/// sessions. Tasks may share it. The [module's page](crate::handshake) has an example.
///
/// Besides the errors that they list, all fallible methods report a failure of the key store as a
/// [`KeyStoreError`], either directly or in the `Store` variant of their error.
pub struct Client {
    pub(crate) core: Core,
    pub(crate) publisher: Publisher,
}

impl Client {
    /// Creates a device with new keys in an empty store. [Publish](Self::publish) next.
    ///
    /// # Errors
    ///
    /// [`KeyStoreError::DeviceExists`] if the store already has a device.
    pub fn create(
        store: SqliteKeyStore,
        transport: impl Transport,
        new: NewDevice,
    ) -> Result<Self, KeyStoreError> {
        new.create_in(&store)?;
        Self::open(store, transport)
    }

    /// Restores a device from a backup into an empty store. A backup has no prekeys, so publish
    /// next to upload new ones. See [`Export`] for what a backup contains.
    ///
    /// # Errors
    ///
    /// [`KeyStoreError::DeviceExists`] if the store already has a device.
    pub fn import(
        store: SqliteKeyStore,
        transport: impl Transport,
        export: &Export,
    ) -> Result<Self, KeyStoreError> {
        store.import(export, system_time())?;
        Self::open(store, transport)
    }

    /// Opens the device in a store, with the default [`Config`].
    ///
    /// # Errors
    ///
    /// [`KeyStoreError::NoDevice`] if the store is empty.
    pub fn open(store: SqliteKeyStore, transport: impl Transport) -> Result<Self, KeyStoreError> {
        Core::open(store, Arc::new(transport), Config::default()).map(Self::new)
    }

    pub(crate) fn new(core: Core) -> Self {
        Self { publisher: Publisher::new(core.clone()), core }
    }

    /// Replaces the default configuration. The key store does not keep it, so set it after every
    /// start.
    #[must_use]
    pub fn with_config(self, config: Config) -> Self {
        Self::new(self.core.with_config(config))
    }

    /// The same device with another transport.
    #[must_use]
    #[doc(hidden)]
    pub fn with_transport(self, transport: impl Transport) -> Self {
        let transport: Arc<dyn Transport> = Arc::new(transport);
        if let Some(signed) = self.core.transport.signed_epoch() {
            transport.expect_epoch(&signed);
        }
        Self::new(Core { transport, ..self.core })
    }

    /// The user who owns this device.
    pub fn user(&self) -> &UserId {
        self.core.user()
    }

    /// The user and the id of this device, by which peers know it.
    pub fn address(&self) -> &Address {
        self.core.address()
    }

    /// The public identity key (IK), as it appears on the user's device list. It never changes.
    #[doc(hidden)]
    pub fn identity(&self) -> &IdentityPublic {
        self.core.identity()
    }

    /// This device's entry for a device list, for [`add_device`](Self::add_device) on another
    /// device of the user.
    #[doc(hidden)]
    pub fn listed(&self) -> ListedDevice {
        self.core.listed()
    }

    /// Makes a backup of the device's identity, and of the keys that it has pinned for other users.
    /// Anyone who opens an [`Export`] can act as the device.
    ///
    /// # Errors
    ///
    /// Fails only if the key store fails.
    pub fn export(&self) -> Result<Export, KeyStoreError> {
        self.core.store.export()
    }

    pub(crate) fn directory(&self) -> Directory<'_> {
        Directory::new(&self.core)
    }

    pub(super) fn fetcher(&self) -> Fetcher<'_> {
        Fetcher::new(&self.core)
    }
}
