//! A minimal application around a [`Messenger`], for the benchmark, the simulator and the chaos
//! tests.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use anyhow::Result;
use oncekey_client::{
    Address, Config, Envelope, Item, Messenger, StoreKey, StoreSecret, UserId, internal::Transport,
};

use crate::wait::{self, Seen};

/// Stands in for the message server, with an in-memory mailbox for each device. Clones share the
/// mailboxes. Faults in the key servers' network do not affect them.
#[derive(Clone, Default)]
pub struct Mailboxes(Arc<Mutex<BTreeMap<String, Vec<Envelope>>>>);

impl Mailboxes {
    pub fn put(&self, envelope: Envelope) {
        self.lock().entry(envelope.to.to_string()).or_default().push(envelope);
    }

    fn take(&self, address: &Address) -> Vec<Envelope> {
        self.lock().remove(&address.to_string()).unwrap_or_default()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Vec<Envelope>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The application on one device.
pub struct App {
    pub user: UserId,
    pub messenger: Messenger,
    mailboxes: Mailboxes,
}

impl App {
    /// Creates a device with its key store below `folder`, without contacting a server.
    pub async fn create(
        folder: &Path,
        mailboxes: &Mailboxes,
        user: &str,
        device: u32,
        nodes: impl Transport,
        config: Config,
    ) -> Result<Self> {
        let address = format!("{user}/{device}").parse()?;
        let folder = folder.join(format!("{user}.{device}"));
        let secret = StoreSecret::Key(StoreKey::generate());
        let messenger = Messenger::open(folder, secret, nodes, address, config).await?;
        Ok(Self { user: user.parse()?, messenger, mailboxes: mailboxes.clone() })
    }

    /// Publishes the device's keys, and retries for up to `limit`.
    pub async fn register(&self, limit: Duration) -> Result<()> {
        let what = format!("{} to publish its keys", self.messenger.address());
        wait::until(limit, &what, async || match self.messenger.sync().await {
            Ok(_) => Ok(Seen::Done(())),
            Err(error) if error.is_retryable() => Ok(Seen::not_yet(error.to_string())),
            Err(error) => Err(error.into()),
        })
        .await
    }

    /// Delivers the envelopes in the outbox to their recipients' mailboxes, and returns them.
    pub async fn flush_outbox(&self) -> Result<Vec<Envelope>> {
        let mut envelopes = Vec::new();
        while let page @ [_, ..] = &self.messenger.outbox().await?[..] {
            for envelope in page {
                self.mailboxes.put(envelope.clone());
            }
            self.messenger.mark_all_sent(page).await?;
            envelopes.extend_from_slice(page);
        }
        Ok(envelopes)
    }

    /// Gives the messenger all envelopes in the device's mailbox.
    pub async fn receive_mailbox(&self) -> Result<()> {
        let envelopes = self.mailboxes.take(self.messenger.address());
        let bytes = Vec::from_iter(envelopes.into_iter().map(|envelope| envelope.bytes));
        self.messenger.receive_all(&bytes).await?;
        Ok(())
    }

    /// Acknowledges all items of the inbox, and returns them.
    pub async fn take_inbox(&self) -> Result<Vec<Item>> {
        let mut items = Vec::new();
        while let page @ [_, ..] = &self.messenger.inbox().await?[..] {
            for item in page {
                self.messenger.acknowledge(item).await?;
            }
            items.extend_from_slice(page);
        }
        Ok(items)
    }
}
