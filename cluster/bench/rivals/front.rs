//! The HTTPS server in front of a store. It takes the requests of a node, checks them with the code
//! of a node, and answers like one.
//!
//! It does less than a node wherever that is in doubt. It keeps the keys that verify uploads in its
//! memory, has no rate limits, does not order writes, and remembers no used keys. It counts keys only
//! when it is asked to, lists no ids, and does not store a backend's last-resort prekeys. It reaches
//! its store without TLS.

use std::{
    collections::HashMap,
    fmt::Display,
    io,
    net::SocketAddr,
    sync::{Arc, Mutex},
};

use anyhow::bail;
use axum::{
    Json, Router,
    body::Bytes,
    extract::{Path, State},
    http::{header::AUTHORIZATION, request::Parts},
    response::{IntoResponse, Response},
    routing::{get, post, put},
    serve::Listener,
};
use oncekey_admin::issuer::{AUDIENCE, ISSUER};
use oncekey_api::{
    Code, Problem,
    bundle::{Bundle, BundledPreKey, Fetched, OneTimePreKeyStatus},
    header,
    keys::{KeyCounts, PoolCount, Published},
    path,
    user::{self, User},
};
use oncekey_server::{
    Config, Overrides,
    config::Auth,
    standalone::{self, RegisteredDevice, Tokens},
};
use oncekey_state_machine::command::{PoolUpload, PublishKeys};
use oncekey_types::{
    AccessKey, ByteString, DeviceId, HashedAccessKey, InstallationId, PreKeyKind, TimestampMs,
    UnixSeconds, UserId,
    key::{DeviceList, IdentityKey, OneTimePreKey, SignedPreKey},
};
use serde::{Deserialize, Serialize};
use tokio::{
    net::{TcpListener, TcpStream},
    task::{JoinSet, spawn_blocking},
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};

use super::store::{Fetch, Found, Key, Store, Taken, Upload};
use crate::mutex::lock;

const INSTALLATION: InstallationId = InstallationId(1);

struct Front<S> {
    store: S,
    tokens: Tokens,
    /// The header `Authorization` of a backend, if the front accepts one.
    backend: Option<String>,
    /// The devices that sign their requests.
    devices: Mutex<HashMap<UserId, Arc<RegisteredDevice>>>,
    /// The identity keys of the backend's devices.
    identities: Mutex<HashMap<UserId, IdentityKey>>,
}

impl<S> Front<S> {
    fn is_backend(&self, head: &Parts) -> bool {
        let sent = head.headers.get(AUTHORIZATION);
        self.backend.as_ref().zip(sent).is_some_and(|(expected, sent)| sent == expected)
    }

    /// Returns the device that must have signed the request. Like a node, it also verifies the
    /// token that comes with a signature.
    async fn signer(&self, user: &UserId, head: &Parts) -> Result<Arc<RegisteredDevice>, Problem> {
        self.tokens.user(head).await?;
        let registered = lock(&self.devices).get(user).cloned();
        registered.ok_or_else(|| Problem::new(Code::UnknownDevice, "no such device"))
    }
}

type Shared<S> = State<Arc<Front<S>>>;

/// What a store keeps of the only device of a user.
#[derive(Serialize, Deserialize)]
struct Record {
    device: DeviceId,
    identity_key: IdentityKey,
    signed_prekey: Option<SignedPreKey>,
    authentication_key: ByteString,
    authentication_signature: ByteString,
    device_list: Option<DeviceList>,
    access_key: Option<HashedAccessKey>,
}

impl Record {
    fn new(registration: PublishKeys) -> Self {
        let signed = registration.signed.map(|signed| (signed.authentication, signed.device_list));
        let (authentication, device_list) = signed.unwrap_or_default();
        let authentication = authentication.unwrap_or_default();
        Self {
            device: registration.device.number_in_replies(),
            identity_key: registration.identity_key,
            signed_prekey: registration.signed_prekey,
            authentication_key: authentication.key,
            authentication_signature: authentication.signature,
            device_list: device_list.map(|list| list.signed),
            access_key: None,
        }
    }

    fn decode(found: &Found) -> Result<Self, Problem> {
        let unknown = || Problem::new(Code::UnknownUser, "the user has no device");
        postcard::from_bytes(found.record.as_ref().ok_or_else(unknown)?).map_err(internal)
    }
}

pub(super) fn router<S: Store>(store: S, tokens: Tokens, backend_key: Option<&str>) -> Router {
    let backend = backend_key.map(|key| format!("Bearer {key}"));
    let front =
        Front { store, tokens, backend, devices: Mutex::default(), identities: Mutex::default() };

    Router::new()
        .route(path::KEYS, post(publish::<S>).get(count::<S>))
        .route(path::ACCESS_KEY, put(put_access_key::<S>))
        .route(path::USER, get(look_up::<S>))
        .route(path::USER_BUNDLES, post(fetch::<S>))
        .with_state(Arc::new(front))
}

/// Verifies tokens with the settings of a local node.
pub(super) async fn tokens(key_set: &str) -> anyhow::Result<Tokens> {
    let node = Overrides::default().set("node.id", "1").set("node.data_dir", "unused");
    let settings = node
        .set("auth.issuer", ISSUER)
        .set("auth.audience", AUDIENCE)
        .set("auth.jwks_file", key_set);
    let Auth::Tokens(settings) = Config::from_sources(None, [], &settings)?.auth else {
        bail!("a node does not require tokens by default");
    };
    Ok(Tokens::start(&settings).await?)
}

async fn publish<S: Store>(
    State(front): Shared<S>,
    Path((user, device)): Path<(UserId, DeviceId)>,
    head: Parts,
    body: Bytes,
) -> Result<Json<Published>, Rejection> {
    if front.is_backend(&head) {
        publish_for_backend(&front, user, device, body).await?;
        return Ok(Json(Published::default()));
    }

    let caller = front.tokens.user(&head).await?;
    if caller != user {
        return Err(Problem::new(Code::TokenInvalid, "the token is of another user").into());
    }

    let registered = lock(&front.devices).get(&user).cloned();
    match registered {
        Some(registered) => add(&front.store, registered, head, body).await?,
        None => register(&front, user, device, head, body).await?,
    }
    Ok(Json(Published::default()))
}

async fn publish_for_backend<S: Store>(
    front: &Front<S>,
    user: UserId,
    device: DeviceId,
    body: Bytes,
) -> Result<(), Problem> {
    let stored = lock(&front.identities).get(&user).cloned();
    let is_new = stored.is_none();
    let checked = spawn_blocking(move || standalone::backend_publish(user, device, stored, &body));
    let command = checked.await.map_err(internal)??;
    if !is_new {
        return store_keys(&front.store, &command).await;
    }

    let (user, identity_key) = (command.user.clone(), command.identity_key.clone());
    store_device(&front.store, command).await?;
    lock(&front.identities).insert(user, identity_key);
    Ok(())
}

async fn register<S: Store>(
    front: &Front<S>,
    user: UserId,
    device: DeviceId,
    head: Parts,
    body: Bytes,
) -> Result<(), Problem> {
    let checked = spawn_blocking(move || RegisteredDevice::register(&user, device, &head, &body));
    let (registered, command) = checked.await.map_err(internal)??;

    let user = command.user.clone();
    store_device(&front.store, command).await?;
    lock(&front.devices).insert(user, Arc::new(registered));
    Ok(())
}

async fn add(
    store: &impl Store,
    registered: Arc<RegisteredDevice>,
    head: Parts,
    body: Bytes,
) -> Result<(), Problem> {
    let checked = spawn_blocking(move || registered.publish(&head, &body));
    store_keys(store, &checked.await.map_err(internal)??).await
}

async fn store_device(store: &impl Store, registration: PublishKeys) -> Result<(), Problem> {
    let user = registration.user.clone();
    let uploads = uploads(&registration)?;
    let record = postcard::to_allocvec(&Record::new(registration)).map_err(internal)?;
    store.register(user.as_str(), record, uploads).await.map_err(internal)
}

async fn store_keys(store: &impl Store, command: &PublishKeys) -> Result<(), Problem> {
    // This is a retry of the registration, whose keys the store has.
    if command.signed_prekey.is_some() {
        return Ok(());
    }
    store.add(uploads(command)?).await.map_err(internal)
}

async fn put_access_key<S: Store>(
    State(front): Shared<S>,
    Path((user, _)): Path<(UserId, DeviceId)>,
    head: Parts,
    body: Bytes,
) -> Result<(), Rejection> {
    front.signer(&user, &head).await?.authenticate(&head, &body)?;
    let access_key: HashedAccessKey = serde_json::from_slice(&body).map_err(internal)?;

    let found = front.store.read(user.as_str(), None).await.map_err(internal)?;
    let mut record = Record::decode(&found)?;
    record.access_key = Some(access_key);

    let record = postcard::to_allocvec(&record).map_err(internal)?;
    Ok(front.store.update(user.as_str(), record).await.map_err(internal)?)
}

async fn count<S: Store>(
    State(front): Shared<S>,
    Path((user, _)): Path<(UserId, DeviceId)>,
    head: Parts,
) -> Result<Json<KeyCounts>, Rejection> {
    if !front.is_backend(&head) {
        front.signer(&user, &head).await?.authenticate(&head, &[])?;
    }

    let kinds = [PreKeyKind::X25519, PreKeyKind::MlKem1024];
    let names = kinds.map(|kind| pool_name(&user, kind));
    let found = front.store.read(user.as_str(), Some(&names)).await.map_err(internal)?;
    let record = Record::decode(&found)?;

    let pools = kinds.into_iter().zip(found.counts);
    let pools = pools.map(|(kind, count)| PoolCount { kind, count, ..PoolCount::default() });
    Ok(Json(KeyCounts {
        as_of: None,
        identity_key: record.identity_key,
        registration_id: None,
        signed_prekey_id: record.signed_prekey.map(|prekey| prekey.id),
        signed_prekey: None,
        signed_prekey_age_ms: None,
        pools: pools.collect(),
        last_write: TimestampMs(0),
        access_key: record.access_key,
        device_list_seq: None,
        account_key_reset: None,
    }))
}

async fn look_up<S: Store>(
    State(front): Shared<S>,
    Path(user): Path<UserId>,
    head: Parts,
) -> Result<Json<User>, Rejection> {
    let access_key = head.headers.get(header::ACCESS_KEY);
    let access_key = access_key.and_then(|key| AccessKey::from_text(key.to_str().ok()?));
    if access_key.is_none() {
        front.tokens.user(&head).await?;
    }

    let found = front.store.read(user.as_str(), None).await.map_err(internal)?;
    let record = Record::decode(&found)?;
    let stored_hash = record.access_key.map(|stored| stored.hash);
    if access_key.is_some_and(|key| Some(key.hash_for(&user)) != stored_hash) {
        return Err(Problem::new(Code::AccessKeyInvalid, "the access key is wrong").into());
    }

    let devices = vec![user::Device {
        device_name: None,
        pools: None,
        device: record.device,
        installation: INSTALLATION,
        registration_id: None,
        last_active: UnixSeconds(0),
        expires: None,
        identity_key: record.identity_key,
        authentication_key: record.authentication_key,
        authentication_signature: record.authentication_signature,
    }];
    Ok(Json(User { user, devices, device_list: record.device_list, as_of: None, tlog: None }))
}

async fn fetch<S: Store>(
    State(front): Shared<S>,
    Path(user): Path<UserId>,
    head: Parts,
    body: Bytes,
) -> Result<Response, Rejection> {
    if !front.is_backend(&head) {
        front.tokens.user(&head).await?;
    }

    let idempotency_key =
        head.headers.get(header::IDEMPOTENCY_KEY).and_then(|key| key.to_str().ok());
    let idempotency_key = idempotency_key
        .ok_or_else(|| Problem::new(Code::IdempotencyKeyMissing, "a fetch needs one"))?;
    let kinds = standalone::parse_fetch(&body)?.kinds;

    let pools = Vec::from_iter(kinds.iter().map(|kind| pool_name(&user, *kind)));
    let fetch = Fetch { device: user.as_str(), pools: &pools, idempotency_key };
    let taken = front.store.take(fetch).await.map_err(internal)?;

    let bundles = vec![bundle(&kinds, &taken).map_err(internal)?];
    let fetched = Fetched {
        user,
        device_list_seq: None,
        bundles,
        unknown_devices: Vec::new(),
        repeated: false,
        as_of: None,
    };
    Ok(standalone::fetch_response(&fetched)?)
}

fn bundle(kinds: &[PreKeyKind], taken: &Taken) -> postcard::Result<Bundle> {
    let Record { device, identity_key, signed_prekey, .. } = postcard::from_bytes(&taken.record)?;
    let prekeys = kinds.iter().enumerate().map(|(position, &kind)| {
        let bytes = taken.keys.get(position);
        let prekey = bytes.and_then(Option::as_deref).map(postcard::from_bytes).transpose()?;
        let mut bundled = bundled(kind, prekey, signed_prekey.as_ref());
        if bytes.is_none() {
            bundled.status = OneTimePreKeyStatus::Unavailable;
        }
        Ok(bundled)
    });
    let one_time_prekeys = prekeys.collect::<postcard::Result<_>>()?;

    Ok(Bundle {
        device_name: None,
        device,
        installation: INSTALLATION,
        registration_id: None,
        identity_key,
        signed_prekey: signed_prekey.map(Into::into),
        one_time_prekeys,
    })
}

/// A bundle's entry for one `kind`. As in Oncekey, the KEM prekey that came with the `signed` prekey
/// stands in if no key was `taken`.
pub(crate) fn bundled(
    kind: PreKeyKind,
    taken: Option<OneTimePreKey>,
    signed: Option<&SignedPreKey>,
) -> BundledPreKey {
    let last_resort = signed.filter(|_| kind.is_kem() && taken.is_none());
    let last_resort = last_resort.and_then(SignedPreKey::last_resort).map(Into::into);
    let status = match taken {
        Some(_) => OneTimePreKeyStatus::Issued,
        None => OneTimePreKeyStatus::Exhausted,
    };
    BundledPreKey { kind, status, prekey: taken.map(Into::into), last_resort, count: None }
}

fn uploads(command: &PublishKeys) -> Result<Vec<Upload>, Problem> {
    let pools = command.pools.iter().filter(|pool| !pool.one_time_prekeys.is_empty());
    pools.map(|pool| upload(&command.user, pool)).collect()
}

fn upload(user: &UserId, pool: &PoolUpload) -> Result<Upload, Problem> {
    let keys = pool.one_time_prekeys.iter().map(|prekey| {
        let bytes = postcard::to_allocvec(prekey).map_err(internal)?;
        Ok(Key { id: prekey.id.0, bytes })
    });
    let keys = keys.collect::<Result<_, Problem>>()?;
    Ok(Upload { pool: pool_name(user, pool.kind), keys, replace: pool.replace })
}

fn pool_name(user: &UserId, kind: PreKeyKind) -> String {
    format!("{}/{kind}", user.as_str())
}

fn internal(error: impl Display) -> Problem {
    Problem::new(Code::Internal, format!("{error:#}"))
}

struct Rejection(Problem);

impl From<Problem> for Rejection {
    fn from(problem: Problem) -> Self {
        Self(problem)
    }
}

impl IntoResponse for Rejection {
    fn into_response(self) -> Response {
        standalone::problem_response(self.0)
    }
}

/// Runs each handshake in a task of its own, as a node does.
pub(super) struct TlsListener {
    tcp: TcpListener,
    acceptor: TlsAcceptor,
    handshakes: JoinSet<io::Result<(TlsStream<TcpStream>, SocketAddr)>>,
}

impl TlsListener {
    pub(super) fn new(tcp: TcpListener, acceptor: TlsAcceptor) -> Self {
        Self { tcp, acceptor, handshakes: JoinSet::new() }
    }
}

impl Listener for TlsListener {
    type Io = TlsStream<TcpStream>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Self::Io, SocketAddr) {
        loop {
            let (stream, address) = tokio::select! {
                accepted = Listener::accept(&mut self.tcp) => accepted,
                Some(ended) = self.handshakes.join_next() => match ended {
                    Ok(Ok(connection)) => return connection,
                    _ => continue,
                },
            };

            let acceptor = self.acceptor.clone();
            self.handshakes.spawn(async move {
                stream.set_nodelay(true)?;
                Ok((acceptor.accept(stream).await?, address))
            });
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.tcp.local_addr()
    }
}
