//! Devices and a server in one process.

mod background;
mod backup;
mod crash;
mod devices;
mod faults;
mod fetch;
mod handshake;
mod honest;
mod kem;
mod lying;
mod maintain;
mod publish;
mod report;
mod restored;
mod rolled_back;
mod rounds;
mod sender;
mod times;
mod trust;
mod weeks;

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use oncekey_http::{Call, Method};
use oncekey_trust::{
    TrustEvent, TrustEventKind,
    protocol::{DeviceListRefused, Reason, TrustDecision},
};
use oncekey_types::{DeviceId, TimestampMs, UserId};
use oncekey_x3dh::{Address, device_list::ListedDevice, keys::AccountKeyPair};
use tempfile::TempDir;

use super::{
    BundleRefused, Client, Config, FetchError, FetchManyOptions, FetchOptions, Fetched, ListError,
    NewDevice, Outgoing, ReceiveError, ReceivedHandshake, os_random,
};
use crate::{
    fake_server::FakeServer,
    keystore::{Session, SqliteKeyStore, StoreKey, StoreSecret},
    protocol::PoolPlan,
};

const DAY_S: u64 = 24 * 60 * 60;
const SMALL_POOL: PoolPlan = PoolPlan { watermark: 10, batch: 5, target: 15, covers_s: 0 };
/// Where EK_A is in a first message from alice to bob, right after IK_A:
/// u8 version ‖ u16 suite ‖ u8 flags ‖ lp("alice") ‖ u32 ‖ lp("bob") ‖ u32 ‖ IK_A ‖ EK_A.
const EPHEMERAL: usize = 4 + (2 + 5) + 4 + (2 + 3) + 4 + 32;

type TestClient = Client;

/// A clock that stands still until it is moved.
#[derive(Clone)]
struct TestClock(Arc<AtomicU64>);

impl TestClock {
    fn now(&self) -> TimestampMs {
        TimestampMs(self.0.load(Ordering::Relaxed))
    }

    fn pass_days(&self, days: u64) {
        self.pass_hours(days * 24);
    }

    fn pass_hours(&self, hours: u64) {
        self.0.fetch_add(hours * DAY_S / 24 * 1000, Ordering::Relaxed);
    }
}

/// One server, one clock.
struct World {
    server: FakeServer,
    clock: TestClock,
    /// For each device. It is 0 unless a test is about them, so that a test can count calls and
    /// ids.
    one_time_kem_prekeys: u32,
}

impl World {
    fn new() -> Self {
        let clock = TestClock(Arc::new(AtomicU64::new(1_790_000_000_000)));
        Self { server: FakeServer::default().with_clock(&clock.0), clock, one_time_kem_prekeys: 0 }
    }

    fn config(&self) -> Config {
        let clock = self.clock.clone();
        let one_time_kem_prekeys = self.one_time_kem_prekeys;
        Config { clock: Box::new(move || clock.now()), one_time_kem_prekeys, ..Config::default() }
    }

    fn create(&self, store: SqliteKeyStore, new: NewDevice) -> TestClient {
        Client::create(store, self.server.clone(), new).unwrap().with_config(self.config())
    }

    /// A new device in memory. Only the first device of a user has an account key.
    fn device(&self, user: &str, device: u32) -> TestClient {
        if device != 1 {
            return self.keyless(user, device);
        }
        let new = NewDevice::new(user_id(user), device).with_new_account();
        self.create(SqliteKeyStore::in_memory().unwrap(), new)
    }

    /// A new device without an account key.
    fn keyless(&self, user: &str, device: u32) -> TestClient {
        self.create(SqliteKeyStore::in_memory().unwrap(), NewDevice::new(user_id(user), device))
    }

    /// A registered device with 9 one-time prekeys.
    async fn published(&self, user: &str, device: u32) -> TestClient {
        let device = self.device(user, device);
        device.publish(9).await.unwrap();
        device
    }

    /// A new device in a folder.
    fn device_in(&self, folder: &Path, user: &str) -> TestClient {
        let store = SqliteKeyStore::open(folder, &unlock()).unwrap();
        self.create(store, NewDevice::new(user_id(user), 1).with_new_account())
    }

    /// The device in a folder, after a restart.
    fn reopen(&self, folder: &Path) -> TestClient {
        let store = SqliteKeyStore::open(folder, &unlock()).unwrap();
        Client::open(store, self.server.clone()).unwrap().with_config(self.config())
    }

    /// Everything that devices wrote or fetched.
    fn uploads(&self) -> Vec<Call> {
        let mut calls = self.server.calls();
        calls.retain(|call| call.method != Method::Get);
        calls
    }
}

/// Two devices of two users; Bob's is registered, with 9 one-time prekeys.
async fn alice_and_bob() -> (World, TestClient, TestClient) {
    let world = World::new();
    let alice = world.device("alice", 1);
    let bob = world.published("bob", 1).await;
    (world, alice, bob)
}

/// A user with an account key.
struct User<'a> {
    world: &'a World,
    name: &'static str,
    seed: zeroize::Zeroizing<[u8; 32]>,
}

impl<'a> User<'a> {
    fn new(world: &'a World, name: &'static str) -> Self {
        Self { world, name, seed: AccountKeyPair::generate(&mut os_random()).to_seed() }
    }

    fn account(&self) -> AccountKeyPair {
        AccountKeyPair::from_seed(&self.seed)
    }

    /// A registered device that has the account key and is listed.
    async fn device(&self, number: u32) -> TestClient {
        let new = NewDevice::new(user_id(self.name), number).with_account(self.account());
        let device = self.world.create(SqliteKeyStore::in_memory().unwrap(), new);
        device.publish(5).await.unwrap();
        device
    }
}

/// What all stores of these tests are locked with.
fn unlock() -> StoreSecret {
    StoreSecret::Key(StoreKey::from_bytes(&[7; 32]))
}

fn user_id(name: &str) -> UserId {
    UserId::new(name).unwrap()
}

async fn fetch(client: &Client, user: &str) -> Result<Fetched, FetchError> {
    client.fetch(&user_id(user), &FetchOptions::default()).await
}

/// Why the first bundle of a fetch must not be used.
async fn refusal(client: &Client, user: &str) -> BundleRefused {
    fetch(client, user).await.unwrap().bundles.remove(0).bundle.unwrap_err()
}

/// A first message of `alice` to the first device of `user`.
async fn first_message(alice: &Client, user: &str) -> Outgoing {
    let bundle = fetch(alice, user).await.unwrap().bundles.remove(0).bundle.unwrap();
    alice.initiate(bundle, b"hello", b"ad").unwrap()
}

/// A first message for each other device of `user`, or why its bundle is refused.
async fn first_messages(
    alice: &TestClient,
    user: &str,
) -> Result<Vec<(DeviceId, Result<Outgoing, BundleRefused>)>, FetchError> {
    let bundles = fetch(alice, user).await?.bundles.into_iter();
    let others =
        bundles.filter(|bundle| Address::new(&user_id(user), bundle.device) != *alice.address());
    let initiate = |bundle| alice.initiate(bundle, b"hello", b"ad").unwrap();
    Ok(others.map(|other| (other.device, other.bundle.map(initiate))).collect())
}

/// Opens a message for the first time.
fn open(device: &Client, message: &Outgoing) -> Session {
    new_session(device.receive_offline(&message.message, b"ad").unwrap())
}

fn new_session(received: ReceivedHandshake) -> Session {
    let ReceivedHandshake::New { payload, session } = received else { panic!("delivered twice") };
    assert_eq!(payload.as_bytes(), b"hello");
    session
}

/// Receives a message that was opened before.
fn open_again(device: &Client, message: &Outgoing) -> Session {
    match device.receive_offline(&message.message, b"ad").unwrap() {
        ReceivedHandshake::Duplicate { session } => session,
        ReceivedHandshake::New { .. } => panic!("delivered twice"),
    }
}

fn receive_error(device: &Client, message: &[u8]) -> ReceiveError {
    device.receive_offline(message, b"ad").unwrap_err()
}

fn events(client: &Client) -> Vec<TrustEvent> {
    client.trust_events().unwrap()
}

fn only_event(client: &Client) -> TrustEvent {
    let mut events = events(client);
    assert_eq!(events.len(), 1, "{events:#?}");
    events.remove(0)
}

/// The ids of the added devices and of the removed ones.
fn devices_changed(event: &TrustEvent) -> (Vec<u32>, Vec<u32>) {
    let TrustEventKind::DevicesChanged { added, removed } = &event.kind else { panic!("{event}") };
    (added.iter().map(|id| id.0).collect(), removed.iter().map(|id| id.0).collect())
}

/// Whether the event says only that the proof from the transparency log is missing.
fn is_unconfirmed(event: &TrustEvent) -> bool {
    event.kind == TrustEventKind::Contradiction
        && event.to_string().contains("not be confirmed for a day")
}

fn numbers(listed: &[ListedDevice]) -> Vec<u32> {
    listed.iter().map(|listed| listed.device.0).collect()
}

/// Closes the only event, which must say that the servers contradict the pinned list.
fn contradiction(client: &Client, text: &str) {
    let event = only_event(client);
    assert_eq!(event.kind, TrustEventKind::Contradiction);
    assert!(event.to_string().contains(text), "{event}");
    // No answer makes it true.
    client.resolve(&event, TrustDecision::Accept).unwrap();
}

fn list_refusal(error: FetchError) -> DeviceListRefused {
    match error {
        FetchError::DeviceList { error: ListError::Refused(refused), .. } => refused,
        other => panic!("{other}"),
    }
}

/// The id of the signed prekey that the servers have of a device.
async fn signed_prekey(client: &Client) -> u32 {
    client.status().await.unwrap().server.signed_prekey_id.unwrap().0
}

/// A copy of a folder, as a backup program makes one or a crash leaves it.
fn copy_of(folder: &Path) -> TempDir {
    let copy = tempfile::tempdir().unwrap();
    for entry in std::fs::read_dir(folder).unwrap() {
        let entry = entry.unwrap();
        std::fs::copy(entry.path(), copy.path().join(entry.file_name())).unwrap();
    }
    copy
}

fn is_within(bytes: &[u8], needle: &[u8]) -> bool {
    bytes.windows(needle.len()).any(|window| window == needle)
}

/// Whether a file of `folder` holds `needle`.
fn is_in_a_file(folder: &Path, needle: &[u8]) -> bool {
    let mut files = std::fs::read_dir(folder).unwrap();
    files.any(|file| is_within(&std::fs::read(file.unwrap().path()).unwrap(), needle))
}

/// Whether a user has an account key, and with it a signed device list.
#[derive(Clone, Copy, PartialEq, Debug)]
enum AccountKey {
    Present,
    Absent,
}
