//! The devices of a run, and what can go wrong with each of their calls.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::Arc,
    task::Poll,
    time::Duration,
};

use oncekey_types::TimestampMs;
use oncekey_x3dh::Address;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use tempfile::TempDir;

use super::promises::{Ledger, Memory};
use crate::{
    fake_server::{FakeServer, Fault},
    flows::Config,
    keystore::CrashPoint,
    messenger::{Error, Messenger, tests::world::World},
    protocol::{Device, NewDevices},
};

pub(super) const USERS: [&str; 3] = ["alice", "bob", "carol"];

pub(super) type Chat = Messenger<FakeServer>;
/// The position of an installation in [`Scene::installs`]. Those from 0 to 2 are the first devices of the [`USERS`].
pub(super) type Id = usize;

/// One installation of the application. A reinstalled device is another one with the same address.
pub(super) struct Install {
    pub(super) user: &'static str,
    pub(super) address: Address,
    pub(super) keys: Arc<Device>,
    chat: Option<Arc<Chat>>,
    pub(super) folder: TempDir,
    new_devices: NewDevices,
    pub(super) mailbox: Vec<Vec<u8>>,
    pub(super) added: TimestampMs,
    /// From then on it is a thief's, who keeps it away from the servers so that it goes on reading and writing.
    pub(super) removed: Option<TimestampMs>,
    pub(super) away_until: TimestampMs,
    /// When the servers last failed it.
    pub(super) let_down: TimestampMs,
    pub(super) memory: Memory,
    pub(super) copy: Option<(TempDir, Memory)>,
    pub(super) restores: u32,
    /// The texts that the application has shown, and those that were reported for a user or one of its devices.
    pub(super) seen: BTreeSet<String>,
    pub(super) reported: BTreeSet<(String, String, Option<u32>)>,
}

/// How likely each kind of bad luck is. The default is none.
#[derive(Default, Debug)]
pub(super) struct Weather {
    pub(super) crashes: f64,
    pub(super) lost_calls: f64,
    pub(super) bad_mail: f64,
    pub(super) servers: Servers,
}

#[derive(Clone, Copy, Default, PartialEq, Debug)]
pub(super) enum Servers {
    #[default]
    Well,
    Down,
    WithoutQuorum,
    HandingOutKeysTwice,
}

#[derive(Clone, Copy, Debug)]
enum Mishap {
    /// The process dies at this point, after so many transactions that go well.
    Crash(CrashPoint, usize),
    /// The future is dropped after it has waited so many times.
    Drop(usize),
    /// Another task calls `sync` at the same time.
    Race,
}

pub(super) struct Scene {
    pub(super) rng: StdRng,
    pub(super) world: World,
    pub(super) weather: Weather,
    pub(super) installs: Vec<Install>,
    pub(super) ledger: Ledger,
    /// How often each kind of step is taken in this run.
    pub(super) weights: BTreeMap<super::steps::Kind, u32>,
    log: Vec<String>,
}

impl Scene {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            rng: StdRng::seed_from_u64(seed),
            world: World::new(),
            weather: Weather::default(),
            installs: Vec::new(),
            ledger: Ledger::default(),
            weights: BTreeMap::new(),
            log: Vec::new(),
        }
    }

    pub(super) fn now(&self) -> TimestampMs {
        self.world.now()
    }

    pub(super) fn note(&mut self, line: String) {
        self.log.push(line);
    }

    pub(super) fn pass(&mut self, time: Duration) {
        self.note(format!("{} minutes pass", time.as_secs() / 60));
        self.world.pass(time);
    }

    pub(super) fn name(&self, id: Id) -> String {
        format!("{}#{id}", self.installs[id].address)
    }

    pub(super) fn chat(&self, id: Id) -> Arc<Chat> {
        self.installs[id].chat.clone().unwrap()
    }

    /// The installations that have not been removed.
    pub(super) fn listed(&self) -> Vec<Id> {
        (0..self.installs.len()).filter(|id| self.installs[*id].removed.is_none()).collect()
    }

    pub(super) async fn install(&mut self, user: &'static str, device: u32) -> Id {
        let new_devices =
            *[NewDevices::Trusted, NewDevices::AskUser].choose(&mut self.rng).unwrap();
        let (address, folder) = (format!("{user}/{device}"), folder());
        let config = Config { new_devices, ..self.world.config() };
        let chat = self.world.try_open(folder.path(), &address, config).await.unwrap();
        self.note(format!("{address}#{} is installed with {new_devices:?}", self.installs.len()));
        self.installs.push(Install {
            user,
            address: chat.address().clone(),
            keys: Arc::clone(&chat.client.device),
            chat: Some(Arc::new(chat)),
            folder,
            new_devices,
            mailbox: Vec::new(),
            added: self.now(),
            removed: None,
            away_until: TimestampMs(0),
            let_down: TimestampMs(0),
            memory: Memory::of_new_device(user),
            copy: None,
            restores: 0,
            seen: BTreeSet::new(),
            reported: BTreeSet::new(),
        });
        self.installs.len() - 1
    }

    /// Ends the process and starts it again, in another folder if there is one.
    pub(super) async fn restart(&mut self, id: Id, folder: Option<TempDir>) {
        let install = &mut self.installs[id];
        install.chat = None;
        if let Some(folder) = folder {
            install.folder = folder;
        }
        let config = Config { new_devices: install.new_devices, ..self.world.config() };
        let address = install.address.to_string();
        let chat = self.world.try_open(install.folder.path(), &address, config).await;
        install.chat = Some(Arc::new(chat.unwrap()));
    }

    /// Makes one call in the current weather. None if it has failed, which it may only do for a reason.
    pub(super) async fn call<R>(
        &mut self,
        id: Id,
        what: &str,
        call: impl AsyncFn(&Chat) -> Result<R, Error>,
    ) -> Option<R> {
        self.world.pass(Duration::from_millis(1));
        let (is_let_down, mishap) = (self.prepare_servers(id), self.choose_mishap());
        let result = suffer(&self.chat(id), mishap, &call).await;
        let outcome = match &result {
            Some(Ok(_)) if matches!(mishap, Some(Mishap::Race)) => " and syncs".to_owned(),
            Some(Ok(_)) => String::new(),
            Some(Err(error)) => format!(": {error}"),
            None => format!(": {mishap:?}"),
        };
        let servers = if is_let_down { " with failing servers" } else { "" };
        self.note(format!("  {} {what}{servers}{outcome}", self.name(id)));
        if result.is_none() && (matches!(mishap, Some(Mishap::Crash(..))) || self.rng.random()) {
            self.restart(id, None).await;
        }
        self.observe(id);
        let install = &self.installs[id];
        match result? {
            Ok(result) => return Some(result),
            // Servers that still offer a used prekey look just like those of a restored copy.
            Err(Error::RestoredCopy) if install.restores > 0 || self.ledger.has_reissued => {
                self.recover(id).await;
            }
            Err(Error::Servers { .. } | Error::Keys(_)) if is_let_down => {}
            Err(Error::NotPaired) if install.removed.is_some() => {}
            Err(error) => panic!("{} fails without a reason: {error:?}", self.name(id)),
        }
        None
    }

    fn recover(&mut self, id: Id) -> std::pin::Pin<Box<dyn Future<Output = Option<()>> + '_>> {
        Box::pin(self.call(id, "recovers", async |chat| chat.recover().await))
    }

    /// Makes a call, and repeats it in good weather if it has failed.
    pub(super) async fn insist<R>(
        &mut self,
        id: Id,
        what: &str,
        call: impl AsyncFn(&Chat) -> Result<R, Error>,
    ) -> Option<R> {
        let mut result = self.call(id, what, &call).await;
        let weather = std::mem::take(&mut self.weather);
        // The first repetition may find that the folder is a restored copy.
        for _ in 0..2 {
            if result.is_none() {
                result = self.call(id, what, &call).await;
            }
        }
        self.weather = weather;
        assert!(result.is_some() || self.installs[id].removed.is_some(), "the call keeps failing");
        result
    }

    /// Returns whether the servers will fail the next call of this device.
    fn prepare_servers(&mut self, id: Id) -> bool {
        let (server, now) = (&self.world.server, self.now());
        let is_thief = self.installs[id].removed.is_some();
        let servers = if is_thief { Servers::Down } else { self.weather.servers };
        let loses_call = self.rng.random_bool(self.weather.lost_calls);
        server.clear_up();
        server.cut_off((servers == Servers::WithoutQuorum).then_some(now));
        server.set_reissuing(servers == Servers::HandingOutKeysTwice);
        self.ledger.has_reissued |= servers == Servers::HandingOutKeysTwice;
        if servers == Servers::Down {
            self.world.go_offline();
        } else if loses_call {
            let fault = if self.rng.random() { Fault::LoseRequest } else { Fault::LoseReply };
            server.after(self.rng.random_range(0..4), fault);
        }
        let is_let_down = loses_call || matches!(servers, Servers::Down | Servers::WithoutQuorum);
        if is_let_down {
            self.installs[id].let_down = now;
        }
        is_let_down
    }

    fn choose_mishap(&mut self) -> Option<Mishap> {
        // Most calls have a few transactions, and some have dozens.
        let most = 1 << self.rng.random_range(0..6);
        let place = self.rng.random_range(0..most);
        let mishap = match self.rng.random_range(0..7) {
            0 | 1 => Mishap::Crash(CrashPoint::BeforeCommit, place),
            2 | 3 => Mishap::Crash(CrashPoint::AfterCommit, place),
            4 | 5 => Mishap::Drop(place),
            _ => Mishap::Race,
        };
        self.rng.random_bool(self.weather.crashes).then_some(mishap)
    }
}

impl Drop for Scene {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.log.join("\n"));
        }
    }
}

/// Runs a call until it ends or the mishap ends it, and waits for the transaction that it may have left running.
async fn suffer<R>(
    chat: &Chat,
    mishap: Option<Mishap>,
    call: impl AsyncFn(&Chat) -> Result<R, Error>,
) -> Option<Result<R, Error>> {
    let (store, mut waits) = (&chat.client.store, usize::MAX);
    match mishap {
        Some(Mishap::Crash(point, spared)) => store.crash_after(spared, Some(point)),
        Some(Mishap::Drop(after)) => waits = after,
        Some(Mishap::Race) => {
            return Some(futures_util::future::join(call(chat), chat.sync()).await.0);
        }
        None => {}
    }
    let result = {
        let mut call = pin!(call(chat));
        let polled = std::future::poll_fn(|context| match call.as_mut().poll(context) {
            Poll::Pending if waits > 0 => {
                waits -= 1;
                Poll::Pending
            }
            Poll::Pending => Poll::Ready(None),
            Poll::Ready(result) => Poll::Ready(Some(result)),
        });
        polled.await
    };
    if Arc::strong_count(store) > 1 {
        // The runtime has one blocking thread, which works in order.
        tokio::task::spawn_blocking(|| ()).await.unwrap();
    }
    store.crash_after(0, None);
    result.filter(|it| !it.as_ref().is_err_and(|error| format!("{error:?}").contains("injected")))
}

/// A folder in memory where there is such a place, because the model commits thousands of times.
pub(super) fn folder() -> TempDir {
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap()
}
