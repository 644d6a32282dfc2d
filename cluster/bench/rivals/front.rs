//! The HTTPS server in front of a store. It takes the requests of a node, checks them with the code
//! of a node, and answers like one.
//!
//! It does less than a node wherever that is in doubt. It keeps the keys that verify uploads in its
//! memory, has no rate limits, does not order writes, and remembers no used keys. It counts only
//! the X25519 pool, only when it is asked to, and lists no ids. It reaches its store without TLS.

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
    http::request::Parts,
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
    AccessKey, ByteString, DeviceId, HashedAccessKey, PreKeyKind, RegistrationId, TimestampMs,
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

const REGISTRATION: RegistrationId = RegistrationId(1);

struct Front<S> {
    store: S,
    tokens: Tokens,
    devices: Mutex<HashMap<UserId, Arc<RegisteredDevice>>>,
}

impl<S> Front<S> {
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
    fn new(registration: PublishKeys) -> Result<Self, Problem> {
        let signed = registration.signed.ok_or_else(|| internal("the publish is not signed"))?;
        let authentication = signed.authentication.unwrap_or_default();
        Ok(Self {
            device: registration.device,
            identity_key: registration.identity_key,
            signed_prekey: registration.signed_prekey,
            authentication_key: authentication.key,
            authentication_signature: authentication.signature,
            device_list: signed.device_list.map(|list| list.signed),
            access_key: None,
        })
    }

    fn decode(found: &Found) -> Result<Self, Problem> {
        let unknown = || Problem::new(Code::UnknownUser, "the user has no device");
        postcard::from_bytes(found.record.as_ref().ok_or_else(unknown)?).map_err(internal)
    }
}

pub(super) fn router<S: Store>(store: S, tokens: Tokens) -> Router {
    Router::new()
        .route(path::KEYS, post(publish::<S>).get(count::<S>))
        .route(path::ACCESS_KEY, put(put_access_key::<S>))
        .route(path::USER, get(look_up::<S>))
        .route(path::USER_BUNDLES, post(fetch::<S>))
        .with_state(Arc::new(Front { store, tokens, devices: Mutex::default() }))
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

async fn register<S: Store>(
    front: &Front<S>,
    user: UserId,
    device: DeviceId,
    head: Parts,
    body: Bytes,
) -> Result<(), Problem> {
    let checked = spawn_blocking(move || RegisteredDevice::register(&user, device, &head, &body));
    let (registered, command) = checked.await.map_err(internal)??;

    // A registration has no one-time KEM prekeys.
    let user = command.user.clone();
    let pool = command.pools.iter().find(|pool| pool.kind == PreKeyKind::X25519);
    let upload = upload(&user, pool.ok_or_else(|| internal("the X25519 pool is missing"))?)?;
    let record = postcard::to_allocvec(&Record::new(command)?).map_err(internal)?;

    front.store.register(user.as_str(), record, upload).await.map_err(internal)?;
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
    let command = checked.await.map_err(internal)??;

    // This is a retry of the registration, whose keys the store has.
    if command.signed_prekey.is_some() {
        return Ok(());
    }

    let uploads = command.pools.iter().map(|pool| upload(&command.user, pool));
    let uploads = uploads.collect::<Result<_, _>>()?;
    store.add(uploads).await.map_err(internal)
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
    front.signer(&user, &head).await?.authenticate(&head, &[])?;

    let kind = PreKeyKind::X25519;
    let name = pool_name(&user, kind);
    let found = front.store.read(user.as_str(), Some(&name)).await.map_err(internal)?;
    let record = Record::decode(&found)?;
    Ok(Json(KeyCounts {
        identity_key: record.identity_key,
        registration_id: None,
        signed_prekey_id: record.signed_prekey.map(|prekey| prekey.id),
        signed_prekey: None,
        signed_prekey_age_ms: None,
        pools: vec![PoolCount { kind, count: found.keys, ..PoolCount::default() }],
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
        device: record.device,
        installation: REGISTRATION,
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
    front.tokens.user(&head).await?;
    let idempotency_key =
        head.headers.get(header::IDEMPOTENCY_KEY).and_then(|key| key.to_str().ok());
    let idempotency_key = idempotency_key
        .ok_or_else(|| Problem::new(Code::IdempotencyKeyMissing, "a fetch needs one"))?;
    let kinds = standalone::parse_fetch(&body)?.kinds;

    let pools = Vec::from_iter(kinds.iter().map(|kind| pool_name(&user, *kind)));
    let fetch = Fetch { device: user.as_str(), pools: &pools, idempotency_key };
    let taken = front.store.take(fetch).await.map_err(internal)?;

    let bundles = vec![bundle(&kinds, &taken).map_err(internal)?];
    let fetched = Fetched { user, device_list_seq: None, bundles, repeated: false, as_of: None };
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
        device,
        installation: REGISTRATION,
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

fn upload(user: &UserId, pool: &PoolUpload) -> Result<Upload, Problem> {
    let keys = pool.one_time_prekeys.iter().map(|prekey| {
        let bytes = postcard::to_allocvec(prekey).map_err(internal)?;
        Ok(Key { id: prekey.id.0, bytes })
    });
    Ok(Upload { pool: pool_name(user, pool.kind), keys: keys.collect::<Result<_, Problem>>()? })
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
