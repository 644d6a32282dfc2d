//! A prekey store with eventual consistency, as a rival. It speaks as much of the API as a
//! messenger needs to register and to make a first contact.
//!
//! Each region has a replica that answers from its own memory, and tells the others afterwards. It
//! is given every advantage: it has no disk, checks nothing, and picks keys at random, so that two
//! replicas rarely pick the same.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use anyhow::Result;
use axum::{
    Json, Router,
    extract::{Path, State},
    http::StatusCode,
    response::{IntoResponse, Response},
    routing::{get, post, put},
    serve::ListenerExt as _,
};
use oncekey_api::{
    Code, Problem,
    bundle::{Bundle, BundledPreKey, Fetched},
    keys::{self, KeyCounts, PoolCount, PreKey, PublishKeys, Published},
    path,
    user::{Device, User},
};
use oncekey_local::{Network, observed::IssuedKey};
use oncekey_types::{
    ByteString, DeviceId, HashedAccessKey, InstallationId, OneTimePreKeyId, PreKeyKind, Seq,
    TimestampMs, UnixSeconds, UserId,
    key::{DeviceList, IdentityKey, KemPreKey, OneTimePreKey, SignedPreKey},
};
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
    runtime::{self, Runtime},
    sync::mpsc,
};

use crate::rivals::bundled;

/// Each user has one device, which registers once.
const DEVICE: DeviceId = DeviceId(1);
const INSTALLATION: InstallationId = InstallationId(1);
const DEVICE_LIST_SEQ: Option<Seq> = Some(Seq(1));
const KINDS: [PreKeyKind; 2] = [PreKeyKind::X25519, PreKeyKind::MlKem1024];

/// A replica, which runs until it is dropped.
pub(super) struct Replica {
    pub(super) region: String,
    /// Where it serves clients.
    pub(super) address: SocketAddr,
    store: Arc<Store>,
    /// All its connections close with this, as if its process was killed.
    runtime: Option<Runtime>,
}

struct Store {
    users: Mutex<BTreeMap<UserId, Record>>,
    /// The changes that wait for each other replica. The benchmark's load bounds them.
    others: Vec<mpsc::UnboundedSender<(UserId, Change)>>,
}

/// What a replica has of a user.
struct Record {
    identity_key: IdentityKey,
    authentication_key: ByteString,
    authentication_signature: ByteString,
    signed_prekey: SignedPreKey,
    device_list: Option<DeviceList>,
    last_write: TimestampMs,
    pools: BTreeMap<PreKeyKind, Vec<OneTimePreKey>>,
    access_key: Option<HashedAccessKey>,
}

/// What a replica tells the others.
#[derive(Clone, Serialize, Deserialize)]
enum Change {
    Published(Box<PublishKeys>),
    AccessKey(HashedAccessKey),
    HandedOut(PreKeyKind, OneTimePreKeyId),
}

impl Replica {
    /// Starts a replica in each region of `network`.
    pub(super) fn start_all(network: &Network) -> Result<Vec<Self>> {
        let regions = network.regions().names();
        let peers = regions.map(|region| Ok((region, listen()?))).collect::<Result<Vec<_>>>()?;
        let start = |(region, listener): &(&str, std::net::TcpListener)| {
            let others = peers.iter().filter(|(other, _)| other != region);
            let routes = others.map(|(other, at)| network.route(region, other, at.local_addr()?));
            Self::start(region, listener.try_clone()?, routes.collect::<Result<_>>()?)
        };
        peers.iter().map(start).collect()
    }

    fn start(region: &str, peers: std::net::TcpListener, others: Vec<SocketAddr>) -> Result<Self> {
        let clients = listen()?;
        let address = clients.local_addr()?;
        let runtime =
            runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let others = others.into_iter().map(|other| {
            let (sender, changes) = mpsc::unbounded_channel();
            runtime.spawn(tell(other, changes));
            sender
        });
        let store = Arc::new(Store { users: Mutex::default(), others: others.collect() });
        runtime.spawn(hear(Arc::clone(&store), peers));
        runtime.spawn(serve(Arc::clone(&store), clients));
        Ok(Self { region: region.to_owned(), address, store, runtime: Some(runtime) })
    }

    /// The one-time prekeys that it would still hand out.
    pub(super) fn keys(&self) -> Vec<IssuedKey> {
        let mut keys = Vec::new();
        for (user, record) in self.store.users().iter() {
            for (&kind, pool) in &record.pools {
                let ids = pool.iter().map(|key| key.id);
                keys.extend(ids.map(|id| IssuedKey {
                    user: user.clone(),
                    device: DEVICE,
                    kind,
                    id,
                }));
            }
        }
        keys
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Store {
    fn users(&self) -> MutexGuard<'_, BTreeMap<UserId, Record>> {
        self.users.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn apply(&self, user: UserId, change: Change) {
        let mut users = self.users();
        match (change, users.get_mut(&user)) {
            (Change::Published(publish), None) => {
                users.extend(Record::new(*publish).map(|record| (user, record)));
            }
            (Change::Published(publish), Some(record)) if publish.time > record.last_write => {
                record.add(*publish);
            }
            (Change::AccessKey(key), Some(record)) => record.access_key = Some(key),
            (Change::HandedOut(kind, id), Some(record)) => {
                record.pool(kind).retain(|key| key.id != id);
            }
            // The change is a retry, or its user is unknown.
            _ => {}
        }
    }

    fn announce(&self, user: &UserId, change: &Change) {
        for other in &self.others {
            // Fails only if the other replica is lost.
            let _ = other.send((user.clone(), change.clone()));
        }
    }

    fn write(&self, user: &UserId, change: Change) {
        self.announce(user, &change);
        self.apply(user.clone(), change);
    }

    fn reply<R>(&self, user: &UserId, reply: impl FnOnce(&mut Record) -> R) -> Reply<R> {
        let mut users = self.users();
        let record = users.get_mut(user).ok_or(UnknownUser)?;
        Ok(Json(reply(record)))
    }
}

impl Record {
    /// Returns `None` unless `publish` has all that a registration needs.
    fn new(mut publish: PublishKeys) -> Option<Self> {
        let last_resort = publish.pools.iter_mut().find_map(|pool| pool.last_resort.take());
        let kem = last_resort.map(|PreKey { key, signature, .. }| KemPreKey { key, signature });
        let keys::SignedPreKey { id, key, signature, created, expires } =
            publish.signed_prekey.take()?;

        let mut record = Self {
            identity_key: publish.identity_key.take()?,
            authentication_key: publish.authentication_key.take()?,
            authentication_signature: publish.authentication_signature.take()?,
            signed_prekey: SignedPreKey { id, key, created, expires, signature, kem },
            device_list: publish.device_list.take(),
            last_write: publish.time,
            pools: BTreeMap::new(),
            access_key: None,
        };
        record.add(publish);
        Some(record)
    }

    fn pool(&mut self, kind: PreKeyKind) -> &mut Vec<OneTimePreKey> {
        self.pools.entry(kind).or_default()
    }

    fn add(&mut self, publish: PublishKeys) {
        self.last_write = publish.time;
        for pool in publish.pools {
            let prekeys =
                pool.one_time_prekeys.into_iter().filter_map(|PreKey { id, key, signature }| {
                    Some(OneTimePreKey { id: OneTimePreKeyId(id?), key, signature })
                });
            self.pool(pool.kind).extend(prekeys);
        }
    }

    fn counts(&self) -> Vec<PoolCount> {
        let counts = self.pools.iter().map(|(&kind, keys)| PoolCount {
            kind,
            count: u32::try_from(keys.len()).unwrap_or(u32::MAX),
            ids: Some(keys.iter().map(|key| (key.id, key.id)).collect()),
            ..PoolCount::default()
        });
        counts.collect()
    }

    fn take_any(&mut self, kind: PreKeyKind) -> BundledPreKey {
        let keys = self.pool(kind);
        let taken = (!keys.is_empty()).then(|| keys.remove(rand::random_range(0..keys.len())));
        bundled(kind, taken, Some(&self.signed_prekey))
    }
}

type Reply<R> = Result<Json<R>, UnknownUser>;

struct UnknownUser;

impl IntoResponse for UnknownUser {
    fn into_response(self) -> Response {
        let problem = Problem::new(Code::UnknownUser, "the user has no device");
        (StatusCode::NOT_FOUND, Json(problem)).into_response()
    }
}

fn listen() -> Result<std::net::TcpListener> {
    let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// Sends each change at once. During a cut, the changes wait in the connection.
async fn tell(
    other: SocketAddr,
    mut changes: mpsc::UnboundedReceiver<(UserId, Change)>,
) -> Result<()> {
    let mut stream = TcpStream::connect(other).await?;
    stream.set_nodelay(true)?;
    while let Some(change) = changes.recv().await {
        stream.write_all((serde_json::to_string(&change)? + "\n").as_bytes()).await?;
    }
    Ok(())
}

async fn hear(store: Arc<Store>, listener: std::net::TcpListener) -> Result<()> {
    let listener = TcpListener::from_std(listener)?;
    loop {
        let mut lines = BufReader::new(listener.accept().await?.0).lines();
        let store = Arc::clone(&store);
        tokio::spawn(async move {
            while let Some(line) = lines.next_line().await? {
                let (user, change) = serde_json::from_str(&line)?;
                store.apply(user, change);
            }
            anyhow::Ok(())
        });
    }
}

async fn serve(store: Arc<Store>, listener: std::net::TcpListener) -> Result<()> {
    let router = Router::new()
        .route(path::KEYS, post(publish).get(count))
        .route(path::ACCESS_KEY, put(put_access_key))
        .route(path::USER, get(user))
        .route(path::USER_BUNDLES, post(fetch));
    let listener = TcpListener::from_std(listener)?.tap_io(|stream| {
        // As the nodes do.
        let _ = stream.set_nodelay(true);
    });
    Ok(axum::serve(listener, router.with_state(store)).await?)
}

async fn publish(
    State(store): State<Arc<Store>>,
    Path((user, _)): Path<(UserId, DeviceId)>,
    Json(publish): Json<PublishKeys>,
) -> Reply<Published> {
    store.write(&user, Change::Published(Box::new(publish)));
    store.reply(&user, |record| Published { pools: record.counts(), ..Published::default() })
}

async fn put_access_key(
    State(store): State<Arc<Store>>,
    Path((user, _)): Path<(UserId, DeviceId)>,
    Json(key): Json<HashedAccessKey>,
) {
    store.write(&user, Change::AccessKey(key));
}

async fn count(
    State(store): State<Arc<Store>>,
    Path((user, _)): Path<(UserId, DeviceId)>,
) -> Reply<KeyCounts> {
    store.reply(&user, |record| KeyCounts {
        as_of: None,
        identity_key: record.identity_key.clone(),
        registration_id: None,
        signed_prekey_id: Some(record.signed_prekey.id),
        signed_prekey: None,
        signed_prekey_age_ms: Some(0),
        pools: record.counts(),
        last_write: record.last_write,
        access_key: record.access_key,
        device_list_seq: DEVICE_LIST_SEQ,
        account_key_reset: None,
    })
}

async fn user(State(store): State<Arc<Store>>, Path(user): Path<UserId>) -> Reply<User> {
    store.reply(&user, |record| {
        let devices = vec![Device {
            device_name: None,
            pools: None,
            device: DEVICE,
            installation: INSTALLATION,
            registration_id: None,
            last_active: UnixSeconds(0),
            expires: None,
            identity_key: record.identity_key.clone(),
            authentication_key: record.authentication_key.clone(),
            authentication_signature: record.authentication_signature.clone(),
        }];
        let device_list = record.device_list.clone();
        User { user: user.clone(), devices, device_list, as_of: None, tlog: None }
    })
}

async fn fetch(
    State(store): State<Arc<Store>>,
    Path(user): Path<UserId>,
    // An unread body would close the connection.
    _: axum::body::Bytes,
) -> Reply<Fetched> {
    store.reply(&user, |record| {
        let one_time_prekeys = Vec::from(KINDS.map(|kind| record.take_any(kind)));
        for BundledPreKey { kind, prekey, .. } in &one_time_prekeys {
            if let Some(key) = prekey {
                store.announce(&user, &Change::HandedOut(*kind, key.id));
            }
        }
        let bundles = vec![Bundle {
            device_name: None,
            device: DEVICE,
            installation: INSTALLATION,
            registration_id: None,
            identity_key: record.identity_key.clone(),
            signed_prekey: Some(record.signed_prekey.clone().into()),
            one_time_prekeys,
        }];
        Fetched {
            unknown_devices: Vec::new(),
            user: user.clone(),
            device_list_seq: DEVICE_LIST_SEQ,
            bundles,
            repeated: false,
            as_of: None,
        }
    })
}
