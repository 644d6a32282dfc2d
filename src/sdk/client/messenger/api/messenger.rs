//! The [`Messenger`] type, and how it is opened.

use std::{
    collections::VecDeque,
    path::{Path, PathBuf},
    pin::Pin,
    sync::Arc,
};

use futures_util::future::{Either, select};
use oncekey_http::{Patience, Transport};
use oncekey_types::{TextError, TimestampMs, UserId};
use oncekey_x3dh::{Address, keys::AccountPublic};
use parking_lot::Mutex;

use crate::{
    flows::{
        Config, Core, Directory, Fetcher, Flow, NewDevice, Publisher, Refiller, blocking,
        system_time,
    },
    keystore::{Durability, Export, KeyStoreError, SqliteKeyStore, StoreSecret},
    messenger::{
        Envelope, Error,
        steps::{Step, StepContext},
    },
    platform::FolderLock,
};

/// One device of a user, in conversation with all devices of other users and with its user's other
/// devices.
///
/// It has two queues. [`send`](Self::send) fills the [`outbox`](Self::outbox), whose envelopes the
/// application carries to the mailboxes of other devices. [`receive`](Self::receive) takes
/// envelopes from this device's mailbox and fills the [`inbox`](Self::inbox). An item stays in its
/// queue until the application acknowledges it, so a crash loses nothing. The [crate's page](crate)
/// shows a complete conversation.
///
/// A call that has failed can be repeated, and its future can be dropped at any time. [`Error`]
/// lists the errors that all calls have in common. No call blocks its thread, because the key store
/// runs on tokio's blocking threads, and tasks may share a messenger. When incoming handshakes have
/// used its one-time prekeys, the messenger refills them in a background task.
///
/// Dropping a messenger closes it. That waits for a transaction that is still running, and releases
/// all locks on the folder.
pub struct Messenger {
    pub(in crate::messenger) core: Core,
    pub(in crate::messenger) publisher: Arc<Publisher>,
    /// Set once the device has logged out. The key store is erased then, so the remaining outbox is
    /// kept here.
    pub(super) last_envelopes: Arc<Mutex<Option<VecDeque<Envelope>>>>,
    /// Held while this user's access key is compared with the servers' or rotated.
    pub(super) access_key_lock: tokio::sync::Mutex<()>,
    /// Held while the device registers. Unlike the publisher's write lock, it is not held while
    /// further one-time prekeys are uploaded, so calls that only need a registration do not wait
    /// for that.
    pub(super) registration_lock: tokio::sync::Mutex<()>,
    pub(super) refiller: Refiller,
    /// Signals that the time of the next attempt to send a message or read an envelope has changed.
    pub(super) rescheduled: tokio::sync::Notify,
    /// When the last sync began, if it has failed.
    pub(super) failed_sync: Mutex<Option<TimestampMs>>,
    /// What this device knew of its pairing when the last sync began, if that sync has failed
    /// because the device was not paired.
    pub(super) unpaired: Mutex<Option<Pairing>>,
    _folder_lock: FolderLock,
}

/// The facts that a pairing changes on the new device.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Pairing {
    pub(super) verified_account: Option<AccountPublic>,
    pub(super) is_listed: bool,
}

/// Where the device in a folder comes from.
enum Origin {
    /// The device that the folder already has, or else this new device.
    StoredOr(Box<NewDevice>),
    Backup(Box<Export>),
}

impl Messenger {
    /// Opens the device in `folder`, and creates both if they do not exist. Makes no network
    /// request; call [`sync`](Self::sync) next.
    ///
    /// The application chooses the device's id in `address`, which must differ from those of the
    /// user's other devices. `secret` encrypts the folder; deriving its key from a passphrase can
    /// take most of a second. `transport` is an [`HttpTransport`](crate::http::HttpTransport).
    ///
    /// # Errors
    ///
    /// * [`Error::Store`] with [`KeyStoreError::Locked`] if `secret` is wrong.
    /// * [`Error::InUse`] if another messenger has the folder open.
    /// * [`Error::Forked`] if this process has inherited the open folder from its parent.
    /// * [`Error::DeviceMismatch`] if the folder was created for another address.
    pub async fn open(
        folder: impl AsRef<Path>,
        secret: StoreSecret,
        transport: impl Transport,
        address: Address,
        config: Config,
    ) -> Result<Self, Error> {
        let user = address.user_id().ok_or(TextError::Empty)?;
        let new = NewDevice::new(user, address.device().0);
        let origin = Origin::StoredOr(Box::new(new));
        let messenger =
            Self::open_with(folder.as_ref(), secret, Arc::new(transport), config, origin);
        let messenger = messenger.await?;

        if *messenger.address() != address {
            return Err(Error::DeviceMismatch);
        }
        Ok(messenger)
    }

    /// Restores a device from a [`backup`](Self::backup) into an empty folder. Call
    /// [`sync`](Self::sync) next. Messages that were sent to the old folder cannot be read; their
    /// senders are asked to send them again.
    ///
    /// # Errors
    ///
    /// * [`Error::Store`] with [`KeyStoreError::Locked`] if `backup_secret` is wrong.
    /// * [`Error::Store`] with [`KeyStoreError::DeviceExists`] if the folder is not empty. That
    ///   also happens after a restore whose future was dropped; in that case, [`open`](Self::open)
    ///   the folder.
    /// * [`Error::InUse`] if another messenger has the folder open.
    pub async fn restore(
        folder: impl AsRef<Path>,
        secret: StoreSecret,
        transport: impl Transport,
        (backup, backup_secret): (Vec<u8>, StoreSecret),
        config: Config,
    ) -> Result<Self, Error> {
        let export = blocking(move || Export::from_bytes(&backup, &backup_secret)).await?;
        let origin = Origin::Backup(Box::new(export));
        Self::open_with(folder.as_ref(), secret, Arc::new(transport), config, origin).await
    }

    fn open_with(
        folder: &Path,
        secret: StoreSecret,
        transport: Arc<dyn Transport>,
        config: Config,
        origin: Origin,
    ) -> Flow<'_, Self, Error> {
        Box::pin(async move {
            let folder = PathBuf::from(folder);
            let opened = blocking(move || {
                // Take the lock first, so that a second process fails before it touches the store
                // or runs the slow key derivation.
                let lock = FolderLock::take(&folder)
                    .map_err(|error| KeyStoreError::Backend(error.into()))?;
                let Some(lock) = lock else { return Ok(None) };
                if lock.is_inherited() {
                    return Err(KeyStoreError::Forked);
                }

                let store = SqliteKeyStore::open(&folder, &secret)?;
                match origin {
                    Origin::Backup(export) => store.import(&export, system_time())?,
                    Origin::StoredOr(new) => {
                        if let Err(KeyStoreError::NoDevice) = store.device() {
                            new.create_in(&store)?;
                        }
                    }
                }
                Ok(Some((Core::open(store, transport, config)?, lock)))
            });
            let (core, lock) = opened.await?.ok_or(Error::InUse)?;

            Ok(Self {
                publisher: Arc::new(Publisher::new(core.clone())),
                core,
                last_envelopes: Arc::default(),
                access_key_lock: tokio::sync::Mutex::default(),
                registration_lock: tokio::sync::Mutex::default(),
                refiller: Refiller::default(),
                rescheduled: tokio::sync::Notify::new(),
                failed_sync: Mutex::default(),
                unpaired: Mutex::default(),
                _folder_lock: lock,
            })
        })
    }

    /// This device's user and id, which name its mailbox.
    pub fn address(&self) -> &Address {
        self.core.address()
    }

    /// Exports the device's identity, account key and contacts, encrypted under `secret`, for
    /// [`restore`](Self::restore).
    ///
    /// A backup contains no messages and no sessions, so unlike a copy of the folder it never
    /// causes a key to be reused. Make a new backup after a decision about a contact, such as a
    /// block: a restored device learns of later decisions only from the user's other devices.
    /// Anyone who can decrypt the backup can act as the device.
    ///
    /// # Errors
    ///
    /// [`Error::Store`] if the key store cannot be read.
    pub async fn backup(&self, secret: StoreSecret) -> Result<Vec<u8>, Error> {
        Ok(self.core.run_on_store(move |store| store.export()?.to_bytes(&secret)).await?)
    }

    /// Changes the passphrase or key of the folder, and re-encrypts the folder under a new data
    /// key. The old secret cannot open copies of the folder that are made afterwards. But anyone
    /// who has opened an earlier copy has the device's private keys, so if the folder was stolen,
    /// remove the device.
    ///
    /// # Errors
    ///
    /// [`Error::Store`] if the key store cannot be rewritten, for example because the disk is full.
    pub async fn change_secret(&self, secret: StoreSecret) -> Result<(), Error> {
        Ok(self.core.run_on_store(move |store| store.change_secret(&secret)).await?)
    }

    pub(super) fn me(&self) -> &UserId {
        self.core.user()
    }

    pub(in crate::messenger) fn directory(&self) -> Directory<'_> {
        Directory::new(&self.core)
    }

    pub(super) fn fetcher(&self) -> Fetcher<'_> {
        Fetcher::new(&self.core)
    }

    /// Parses a user's name, and fails if it is this device's own user.
    pub(super) fn other_user(&self, name: &str) -> Result<UserId, Error> {
        let user = UserId::new(name)?;
        if user == *self.me() { Err(Error::OwnUser) } else { Ok(user) }
    }

    /// Runs `requests`, or returns `None` when the timeout that `patience` selects is over. All
    /// requests of `send`, `receive` and `outbox` go through here. The transport remembers an
    /// outage, so after one call has waited for it, the following calls give up early.
    pub(super) async fn with_patience<F: Future>(
        &self,
        patience: Patience,
        requests: Pin<Box<F>>,
    ) -> Option<F::Output> {
        match select(Box::pin(self.core.transport.give_up(patience)), requests).await {
            Either::Left(_) => None,
            Either::Right((output, _)) => Some(output),
        }
    }

    /// Runs `step` in one transaction, on a blocking thread.
    pub(super) async fn transaction<R: Send + 'static>(
        &self,
        step: impl FnOnce(&Step<'_>) -> Result<R, KeyStoreError> + Send + 'static,
    ) -> Result<R, Error> {
        self.with_store(move |context, store| context.transact(store, step)).await
    }

    /// Like [`transaction`](Self::transaction), with a weaker `durability` that needs fewer fsyncs.
    /// Use it only for a step that changes no ratchet.
    pub(super) async fn transaction_with<R: Send + 'static>(
        &self,
        durability: Durability,
        step: impl FnOnce(&Step<'_>) -> Result<R, KeyStoreError> + Send + 'static,
    ) -> Result<R, Error> {
        self.with_store(move |context, store| context.transact_with(durability, store, step)).await
    }

    /// Like [`transaction`](Self::transaction), but also moves a copy of `user` to the blocking
    /// thread.
    pub(super) async fn transaction_for<R: Send + 'static>(
        &self,
        user: &UserId,
        step: impl FnOnce(&Step<'_>, &UserId) -> Result<R, KeyStoreError> + Send + 'static,
    ) -> Result<R, Error> {
        let user = user.clone();
        self.transaction(move |open| step(open, &user)).await
    }

    /// Runs code that opens its transactions itself.
    pub(super) async fn with_store<R: Send + 'static>(
        &self,
        steps: impl FnOnce(&StepContext, &SqliteKeyStore) -> Result<R, KeyStoreError> + Send + 'static,
    ) -> Result<R, Error> {
        let context = StepContext {
            device: Arc::clone(&self.core.device),
            lifetimes: self.core.config.lifetimes,
            policy: self.core.config.policy(),
        };
        Ok(self.core.run_on_store(move |store| steps(&context, store)).await?)
    }
}

impl Drop for Messenger {
    fn drop(&mut self) {
        match self.core.store.check_process() {
            Ok(()) => self.core.store.close(),
            // The child of a fork shares the connections to the nodes with its parent, and must not
            // close them.
            Err(_) => std::mem::forget(self.core.clone()),
        }
    }
}

impl std::fmt::Debug for Messenger {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Messenger").finish_non_exhaustive()
    }
}

/// Parses the names of users, and sorts and deduplicates them.
pub(super) fn users(names: &[impl AsRef<str>]) -> Result<Vec<UserId>, Error> {
    let mut users = names.iter().map(UserId::new).collect::<Result<Vec<_>, _>>()?;
    users.sort_unstable();
    users.dedup();
    Ok(users)
}
