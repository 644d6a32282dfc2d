//! The HTTPS server in front of a store. It takes the requests of a node, checks them with the code of a node, and
//! answers like one.
//!
//! It does less than a node wherever that is in doubt. It keeps the keys that verify uploads in its memory, has no rate
//! limits, does not count the keys of a pool, and remembers no used ones. It reaches its store without TLS.

use std::{
    collections::HashMap,
    fmt::Display,
    io,
    net::SocketAddr,
    sync::{Arc, Mutex},
};

use axum::{
    Json, Router,
    body::Bytes,
    extract::{Path, State},
    http::request::Parts,
    response::{IntoResponse, Response},
    routing::{post, put},
    serve::Listener,
};
use oncekey_api::{
    Code, Problem,
    bundle::{Bundle, BundledPreKey, Fetched, OneTimePreKeyStatus},
    device::{Pool, Registered},
    header, path,
};
use oncekey_server::standalone::{self, RegisteredDevice, Tokens};
use oncekey_types::{
    DeviceId, PreKeyKind, RegistrationId, UserId,
    key::{IdentityKey, OneTimePreKey, SignedPreKey},
};
use serde::{Deserialize, Serialize};
use tokio::{
    net::{TcpListener, TcpStream},
    task::spawn_blocking,
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};

use super::store::{Fetch, Key, Store, Taken, Upload};
use crate::mutex::lock;

const REGISTRATION: RegistrationId = RegistrationId(1);

struct Front<S> {
    store: S,
    tokens: Tokens,
    devices: Mutex<HashMap<UserId, Arc<RegisteredDevice>>>,
}

type Shared<S> = State<Arc<Front<S>>>;

/// What a store keeps of the only device of a user.
#[derive(Serialize, Deserialize)]
struct Record {
    device: DeviceId,
    identity_key: IdentityKey,
    signed_prekey: Option<SignedPreKey>,
}

pub(super) fn router<S: Store>(store: S, tokens: Tokens) -> Router {
    Router::new()
        .route(path::DEVICE, put(register::<S>))
        .route(path::ONE_TIME_PREKEYS, post(add::<S>))
        .route(path::USER_BUNDLES, post(fetch::<S>))
        .with_state(Arc::new(Front { store, tokens, devices: Mutex::default() }))
}

async fn register<S: Store>(
    State(front): Shared<S>,
    Path((user, device)): Path<(UserId, DeviceId)>,
    head: Parts,
    body: Bytes,
) -> Result<Json<Registered>, Rejection> {
    let caller = front.tokens.user(&head).await?;
    if caller != user {
        return Err(Problem::new(Code::TokenInvalid, "the token is of another user").into());
    }
    let checked = spawn_blocking(move || RegisteredDevice::register(&caller, device, &head, &body));
    let (registered, body) = checked.await.map_err(internal)??;
    let record =
        Record { device, identity_key: body.identity_key, signed_prekey: Some(body.signed_prekey) };
    let record = postcard::to_allocvec(&record).map_err(internal)?;
    let upload = upload(&user, PreKeyKind::X25519, &body.one_time_prekeys)?;
    front.store.register(user.as_str(), record, upload).await.map_err(internal)?;
    lock(&front.devices).insert(user, Arc::new(registered));
    Ok(Json(Registered { registration: REGISTRATION, pool: pool(PreKeyKind::X25519) }))
}

async fn add<S: Store>(
    State(front): Shared<S>,
    Path((user, _)): Path<(UserId, DeviceId)>,
    head: Parts,
    body: Bytes,
) -> Result<Json<Pool>, Rejection> {
    let registered = lock(&front.devices).get(&user).cloned();
    let registered =
        registered.ok_or_else(|| Problem::new(Code::UnknownDevice, "no such device"))?;
    let body =
        spawn_blocking(move || registered.upload(&head, &body)).await.map_err(internal)??;
    let upload = upload(&user, body.kind, &body.one_time_prekeys)?;
    front.store.add(upload).await.map_err(internal)?;
    Ok(Json(pool(body.kind)))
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
    let bundles = vec![bundle(&kinds, taken).map_err(internal)?];
    let fetched = Fetched { user, device_list_seq: None, bundles, repeated: false, as_of: None };
    Ok(standalone::fetch_response(&fetched)?)
}

fn bundle(kinds: &[PreKeyKind], taken: Taken) -> postcard::Result<Bundle> {
    let Record { device, identity_key, signed_prekey } = postcard::from_bytes(&taken.record)?;
    let prekeys = kinds.iter().zip(taken.keys).map(|(&kind, bytes)| {
        let prekey = bytes.as_deref().map(postcard::from_bytes).transpose()?;
        let status = match prekey {
            Some(_) => OneTimePreKeyStatus::Issued,
            None => OneTimePreKeyStatus::Exhausted,
        };
        Ok(BundledPreKey { kind, status, prekey })
    });
    Ok(Bundle {
        device,
        registration: REGISTRATION,
        registration_id: None,
        identity_key,
        signed_prekey,
        one_time_prekeys: prekeys.collect::<postcard::Result<_>>()?,
    })
}

fn upload(user: &UserId, kind: PreKeyKind, prekeys: &[OneTimePreKey]) -> Result<Upload, Problem> {
    let keys = prekeys.iter().map(|prekey| {
        let bytes = postcard::to_allocvec(prekey).map_err(internal)?;
        Ok(Key { id: prekey.id.0, bytes })
    });
    Ok(Upload { pool: pool_name(user, kind), keys: keys.collect::<Result<_, Problem>>()? })
}

fn pool_name(user: &UserId, kind: PreKeyKind) -> String {
    format!("{}/{kind}", user.as_str())
}

fn pool(kind: PreKeyKind) -> Pool {
    Pool { kind, count: 0, low_watermark: 0, signed_prekey: None, highest_accepted: None }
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

/// Accepts one connection at a time, which is enough on loopback.
pub(super) struct TlsListener {
    pub(super) tcp: TcpListener,
    pub(super) acceptor: TlsAcceptor,
}

impl Listener for TlsListener {
    type Io = TlsStream<TcpStream>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Self::Io, SocketAddr) {
        loop {
            let (stream, address) = Listener::accept(&mut self.tcp).await;
            if stream.set_nodelay(true).is_ok()
                && let Ok(stream) = self.acceptor.accept(stream).await
            {
                return (stream, address);
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.tcp.local_addr()
    }
}
