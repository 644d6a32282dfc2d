//! What all tests of the messenger share.

use std::{
    collections::BTreeMap,
    ops::Deref,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use oncekey_trust::{TrustEvent, protocol::Reason};
use oncekey_types::TimestampMs;
use oncekey_x3dh::Address;
use parking_lot::Mutex;
use tempfile::TempDir;

use crate::{
    fake_server::{FakeServer, Fault},
    flows::Config,
    keystore::{StoreKey, StoreSecret},
    messenger::{Error, Item, Messenger, Received, UnsentRecipient},
    protocol::PoolPlan,
};

pub(super) const MINUTE: Duration = Duration::from_secs(60);
pub(super) const HOUR: Duration = MINUTE.saturating_mul(60);
pub(super) const DAY: Duration = HOUR.saturating_mul(24);

/// One key server, one clock, and a mailbox for each address.
pub(super) struct World {
    pub(super) server: FakeServer,
    clock: Arc<AtomicU64>,
    mailboxes: Mutex<BTreeMap<Address, Vec<Vec<u8>>>>,
    message_ids: AtomicU64,
}

/// A messenger in a folder of its own.
pub(super) struct App {
    chat: Messenger,
    pub(super) folder: TempDir,
}

impl Deref for App {
    type Target = Messenger;

    fn deref(&self) -> &Self::Target {
        &self.chat
    }
}

impl App {
    pub(super) fn close(self) -> TempDir {
        self.folder
    }
}

impl World {
    pub(super) fn new() -> Self {
        let clock = Arc::new(AtomicU64::new(1_790_000_000_000));
        let server = FakeServer::default().with_clock(&clock);
        Self { server, clock, mailboxes: Mutex::default(), message_ids: AtomicU64::new(0) }
    }

    pub(super) fn now(&self) -> TimestampMs {
        TimestampMs(self.clock.load(Ordering::Relaxed))
    }

    pub(super) fn pass(&self, time: Duration) {
        self.clock.fetch_add(TimestampMs(0).plus(time).0, Ordering::Relaxed);
    }

    pub(super) fn stop_server_clock_at(&self, date: TimestampMs) {
        self.server.show_date(Some(date));
    }

    pub(super) fn restore_server_clock(&self) {
        self.server.show_date(None);
    }

    /// No request arrives until the server is [healthy again](FakeServer::clear_faults).
    pub(super) fn go_offline(&self) {
        (0..1000).for_each(|_| self.server.next(Fault::LoseRequest));
    }

    pub(super) fn config(&self) -> Config {
        let clock = Arc::clone(&self.clock);
        Config {
            clock: Box::new(move || TimestampMs(clock.load(Ordering::Relaxed))),
            pool: PoolPlan { watermark: 4, batch: 8, target: 12, covers_s: 0 },
            one_time_kem_prekeys: 2,
            ..Config::default()
        }
    }

    pub(super) async fn open_in(&self, folder: TempDir, address: &str, config: Config) -> App {
        App { chat: self.try_open(folder.path(), address, config).await.unwrap(), folder }
    }

    pub(super) async fn try_open(
        &self,
        folder: &Path,
        address: &str,
        config: Config,
    ) -> Result<Messenger, Error> {
        Messenger::open(
            folder,
            store_secret(),
            self.server.clone(),
            address.parse().unwrap(),
            config,
        )
        .await
    }

    /// A device that has not asked any server.
    pub(super) async fn install(&self, address: &str) -> App {
        self.open_in(tempfile::tempdir().unwrap(), address, self.config()).await
    }

    /// The first device of a user.
    pub(super) async fn first(&self, address: &str) -> App {
        let app = self.install(address).await;
        app.sync().await.unwrap();
        app
    }

    /// Another device of the user of `first`, which has got its contacts.
    pub(super) async fn pair(&self, first: &App, address: &str) -> App {
        let app = self.install(address).await;
        first.add_device(&app.pairing_code().await.unwrap()).await.unwrap();
        app.sync().await.unwrap();
        self.pass(first.sync().await.unwrap());
        self.settle(&[first, &app]).await;
        app
    }

    pub(super) async fn restart(&self, app: App) -> App {
        let address = app.address().to_string();
        self.open_in(app.close(), &address, self.config()).await
    }

    /// Restarts a device with [`Config::token_fallback`] off.
    pub(super) async fn without_fallback(&self, app: App) -> App {
        let address = app.address().to_string();
        self.open_in(app.close(), &address, Config { token_fallback: false, ..self.config() }).await
    }

    /// Sends a message under a new id, and returns the unsent recipients.
    pub(super) async fn write(&self, from: &App, to: &str, body: &str) -> Vec<(String, Reason)> {
        let id = self.message_ids.fetch_add(1, Ordering::Relaxed).to_string();
        from.send(&id, &[to], body).await.unwrap().iter().map(brief).collect()
    }

    /// Empties the outbox into the mailboxes, and returns how many envelopes it had.
    pub(super) async fn post(&self, app: &App) -> usize {
        let mut count = 0;
        while let page @ [_, ..] = &app.outbox().await.unwrap()[..] {
            for envelope in page {
                self.mailboxes
                    .lock()
                    .entry(envelope.to.clone())
                    .or_default()
                    .push(envelope.bytes.clone());
            }
            app.mark_all_sent(page).await.unwrap();
            count += page.len();
        }
        count
    }

    /// Empties the mailbox of a device without giving it anything.
    pub(super) fn take(&self, app: &App) -> Vec<Vec<u8>> {
        self.mailboxes.lock().remove(app.address()).unwrap_or_default()
    }

    pub(super) async fn collect(&self, app: &App) -> Vec<Received> {
        receive_all(app, &self.take(app)).await
    }

    /// Carries envelopes between the devices until there are none.
    pub(super) async fn settle(&self, apps: &[&App]) {
        for _ in 0..20 {
            let mut moved = 0;
            for app in apps {
                moved += self.post(app).await;
            }
            for app in apps {
                moved += self.collect(app).await.len();
            }
            if moved == 0 {
                return;
            }
        }
        panic!("the devices do not stop answering each other");
    }

    /// Alice and Bob, who have each written once and read it.
    pub(super) async fn conversation(&self) -> (App, App) {
        let alice = self.first("alice/1").await;
        let bob = self.first("bob/1").await;
        self.exchange(&alice, &bob).await;
        (alice, bob)
    }

    /// Each writes to the other in turn, and both must read it.
    pub(super) async fn exchange(&self, one: &App, two: &App) {
        for (from, to) in [(one, two), (two, one)] {
            let [sender, recipient] = [from, to].map(|app| app.address().user_id().unwrap());
            self.write(from, recipient.as_str(), "hello").await;
            self.settle(&[one, two]).await;
            assert_eq!(read(to).await, [format!("{sender}: hello")]);
        }
        for item in two.inbox().await.unwrap() {
            if matches!(item, Item::Delivered(_)) {
                two.acknowledge(&item).await.unwrap();
            }
        }
    }
}

/// `guest` scans the contact code of `host`.
pub(super) async fn introduce(guest: &App, host: &App) {
    let user = host.address().user_id().unwrap();
    let code = host.contact_code().await.unwrap().to_string().parse().unwrap();
    guest.add_contact(user.as_str(), &code).await.unwrap();
}

pub(super) async fn receive_all(app: &App, envelopes: &[Vec<u8>]) -> Vec<Received> {
    app.receive_all(envelopes).await.unwrap()
}

/// Empties the inbox, and returns what the user sees apart from the reports of delivered messages.
pub(super) async fn read(app: &App) -> Vec<String> {
    let mut lines = read_all(app).await;
    lines.retain(|line| !line.starts_with("delivered "));
    lines
}

pub(super) async fn read_all(app: &App) -> Vec<String> {
    let mut lines = Vec::new();
    while let page @ [_, ..] = &app.inbox().await.unwrap()[..] {
        for item in page {
            lines.push(match item {
                Item::Unreadable(report) => format!("unreadable: {:?}", report.reason),
                Item::Delivered(report) => format!("delivered {} to {}", report.id, report.user),
                Item::Undelivered(report) => {
                    format!("undelivered to {}: {:?}", brief(&report.to).0, report.to.reason)
                }
                Item::SilentDevice(report) => format!("silent: {}", report.device),
                Item::FormerDeviceMessage(message) => {
                    format!("former {}: {}", message.from, String::from_utf8_lossy(&message.body))
                }
                Item::Message(_) | Item::TrustEvent(_) => item.to_string(),
            });
        }
        app.acknowledge_all(page).await.unwrap();
    }
    lines
}

pub(super) async fn last_event(app: &App) -> TrustEvent {
    app.trust_events().await.unwrap().pop().unwrap()
}

pub(super) fn unsent(whom: &str, reason: Reason) -> [(String, Reason); 1] {
    [(whom.to_owned(), reason)]
}

fn brief(unsent: &UnsentRecipient) -> (String, Reason) {
    (
        unsent.device.map_or(unsent.user.to_string(), |device| format!("{}/{device}", unsent.user)),
        unsent.reason,
    )
}

pub(super) fn store_secret() -> StoreSecret {
    StoreSecret::Key(StoreKey::from_bytes(&[7; 32]))
}

/// A copy of a folder, as a backup program makes one.
pub(super) fn copy_of(app: &App) -> TempDir {
    copy_into(tempfile::tempdir().unwrap(), app.folder.path())
}

pub(super) fn copy_into(copy: TempDir, folder: &Path) -> TempDir {
    for entry in std::fs::read_dir(folder).unwrap() {
        let entry = entry.unwrap();
        std::fs::copy(entry.path(), copy.path().join(entry.file_name())).unwrap();
    }
    copy
}

pub(super) fn files_contain(app: &App, text: &str) -> bool {
    std::fs::read_dir(&app.folder).unwrap().any(|entry| {
        let bytes = std::fs::read(entry.unwrap().path()).unwrap();
        String::from_utf8_lossy(&bytes).contains(text)
    })
}

pub(super) async fn contact_names(app: &App) -> Vec<String> {
    app.contacts().await.unwrap().iter().map(|contact| contact.user.to_string()).collect()
}

/// The device of `backup`, in a new folder and after its first sync.
pub(super) async fn restore_backup(world: &World, backup: Vec<u8>) -> App {
    let app = open_backup(world, backup).await;
    app.sync().await.unwrap();
    app
}

pub(super) async fn open_backup(world: &World, backup: Vec<u8>) -> App {
    let folder = tempfile::tempdir().unwrap();
    let chat = Messenger::restore(
        &folder,
        store_secret(),
        world.server.clone(),
        (backup, store_secret()),
        world.config(),
    );
    App { chat: chat.await.unwrap(), folder }
}
