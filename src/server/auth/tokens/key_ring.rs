//! The current keys for tokens.
//!
//! A file is checked every few seconds, a URL as often as configured; both also when a token names an unknown
//! key, though at most every ten seconds. If new keys cannot be loaded, the old ones stay in use, and the
//! node tries again every few seconds.
//!
//! Keys are not kept on disk, where they would outlive their revocation. A node that starts while the issuer is
//! down is not ready instead, which stops a rolling restart.

use std::{
    fmt, io,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use axum::http::{StatusCode, Uri};
use http_body_util::{BodyExt as _, Limited};
use jsonwebtoken::DecodingKey;
use oncekey_api::{Code, Problem};
use oncekey_raft::environment::{Tcp, throttle::Throttle};
use oncekey_types::limits;
use parking_lot::RwLock;
use tokio::{
    sync::Mutex,
    task::{JoinHandle, spawn_blocking},
    time::{Instant, sleep, timeout},
};

use super::{jwt::invalid, key_set::KeySet};
use crate::{
    config::auth::{Algorithm, KeySource, Tokens},
    http::client::{self, HttpsClient},
};

const FILE_EVERY: Duration = Duration::from_secs(5);
/// Time until a load that failed is tried again. A node without keys gets no tokens from a load balancer, so it
/// cannot wait for one to cause that.
const RETRY_EVERY: Duration = Duration::from_secs(5);
/// Minimum time between two loads for unknown keys.
const UNKNOWN_EVERY: Duration = Duration::from_secs(10);
const FETCH_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, thiserror::Error)]
#[error("cannot load the token keys: {0}")]
pub struct KeysError(String);

/// The last attempt to load the keys has failed.
pub(crate) struct KeyTrouble {
    /// Whether an earlier attempt has succeeded.
    pub(crate) has_keys: bool,
    error: String,
}

impl fmt::Display for KeyTrouble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let refused = if self.has_keys { "tokens with a new key" } else { "all tokens" };
        write!(
            f,
            "the node refuses {refused}, because it cannot load the token keys: {}",
            self.error
        )
    }
}

enum Source {
    File(PathBuf),
    /// The client is missing when the machine has no CA certificates.
    Url(Uri, Option<Box<HttpsClient>>),
}

pub(super) struct KeyRing {
    inner: Arc<Inner>,
    reloading: JoinHandle<()>,
}

struct Inner {
    source: Source,
    algorithm: Algorithm,
    keys: RwLock<Option<Arc<KeySet>>>,
    /// Grows with each change of the keys.
    generation: AtomicU64,
    last: Mutex<LastLoad>,
    /// Why the last load has failed. It is not in `last`, which is locked while the issuer is asked.
    error: RwLock<Option<String>>,
    warned: Throttle,
}

#[derive(Default)]
struct LastLoad {
    tried: Option<Instant>,
    bytes: Vec<u8>,
}

impl KeyRing {
    pub(super) async fn start(settings: &Tokens) -> Result<Self, KeysError> {
        let (source, every) = match &settings.keys {
            KeySource::File(path) => (Source::File(path.clone()), FILE_EVERY),
            KeySource::Url { url, authorities } => {
                let client = client::new(Arc::new(Tcp), authorities.as_deref());
                let client = client.map_err(|error| KeysError(error.to_string()))?;
                (Source::Url(url.clone(), client.map(Box::new)), settings.refresh)
            }
        };
        let inner = Arc::new(Inner {
            source,
            algorithm: settings.algorithm,
            keys: RwLock::new(None),
            generation: AtomicU64::new(0),
            last: Mutex::default(),
            error: RwLock::new(None),
            warned: Throttle::default(),
        });
        match (inner.load(&mut *inner.last.lock().await).await, &inner.source) {
            (Ok(()), _) => {}
            // The server may start at the same time.
            (Err(error), Source::Url(..)) => inner.note(Err(error)),
            (Err(error), Source::File(_)) => return Err(KeysError(error)),
        }
        let reloaded = Arc::clone(&inner);
        let reloading = tokio::spawn(async move {
            let tick = every.min(RETRY_EVERY);
            loop {
                sleep(tick).await;
                let has_failed = reloaded.error.read().is_some();
                reloaded.reload(if has_failed { Duration::ZERO } else { every - tick }).await;
            }
        });
        Ok(Self { inner, reloading })
    }

    /// Fails if no keys were loaded so far.
    pub(super) fn expect_keys(&self) -> Result<(), KeysError> {
        match &self.inner.source {
            Source::Url(url, _) if self.inner.keys.read().is_none() => {
                Err(KeysError(format!("{url} gives none")))
            }
            Source::Url(..) | Source::File(_) => Ok(()),
        }
    }

    pub(super) fn trouble(&self) -> Option<KeyTrouble> {
        self.inner.trouble()
    }

    pub(super) fn generation(&self) -> u64 {
        self.inner.generation.load(Ordering::Acquire)
    }

    /// The key called `name`, and the generation that it belongs to.
    pub(super) async fn find_or_load(
        &self,
        name: Option<&str>,
    ) -> Result<(DecodingKey, u64), Problem> {
        if let Some(found) = self.find(name) {
            return Ok(found);
        }
        self.inner.reload(UNKNOWN_EVERY).await;
        if let Some(found) = self.find(name) {
            return Ok(found);
        }
        // The issuer may have a new key, so the token may be valid.
        if self.inner.error.read().is_some() {
            let detail = "the node cannot load them; try another node, or retry later";
            return Err(Problem::new(Code::KeysUnavailable, detail));
        }
        Err(invalid("it is signed with an unknown key (kid)"))
    }

    fn find(&self, name: Option<&str>) -> Option<(DecodingKey, u64)> {
        // Read first: if the keys change in between, the token is verified again.
        let generation = self.generation();
        let keys = self.inner.keys.read().clone()?;
        keys.find(name).map(|key| (key.clone(), generation))
    }
}

impl Drop for KeyRing {
    fn drop(&mut self) {
        self.reloading.abort();
    }
}

impl Inner {
    /// Loads the keys, unless that was tried less than `pause` ago.
    async fn reload(&self, pause: Duration) {
        let mut last = self.last.lock().await;
        if last.tried.is_some_and(|tried| tried.elapsed() < pause) {
            return;
        }
        self.note(self.load(&mut last).await);
    }

    /// Keeps and logs the result of a load.
    fn note(&self, loaded: Result<(), String>) {
        let before = std::mem::replace(&mut *self.error.write(), loaded.err());
        match self.trouble() {
            Some(trouble) if self.warned.is_due() => tracing::warn!("{trouble}"),
            None if before.is_some() => tracing::info!("the token keys can be loaded again"),
            Some(_) | None => {}
        }
    }

    fn trouble(&self) -> Option<KeyTrouble> {
        let error = self.error.read().clone()?;
        Some(KeyTrouble { has_keys: self.keys.read().is_some(), error })
    }

    async fn load(&self, last: &mut LastLoad) -> Result<(), String> {
        last.tried = Some(Instant::now());
        let bytes = self.source.read().await?;
        if bytes == last.bytes {
            return Ok(());
        }
        let keys = KeySet::parse(&bytes, self.algorithm)?;
        last.bytes = bytes;
        let is_first = self.keys.write().replace(Arc::new(keys)).is_none();
        self.generation.fetch_add(1, Ordering::Release);
        if !is_first {
            tracing::info!("token keys reloaded");
        }
        Ok(())
    }
}

impl Source {
    async fn read(&self) -> Result<Vec<u8>, String> {
        match self {
            Self::File(path) => {
                let path = path.clone();
                let read = spawn_blocking(move || std::fs::read(path)).await;
                read.map_err(io::Error::other).flatten().map_err(|error| error.to_string())
            }
            Self::Url(_, None) => {
                Err("this machine has no CA certificates; set auth.jwks_ca".to_owned())
            }
            Self::Url(url, Some(client)) => {
                let fetched = timeout(FETCH_TIMEOUT, fetch(client, url.clone())).await;
                fetched.unwrap_or_else(|_| Err("their server did not respond in time".to_owned()))
            }
        }
    }
}

async fn fetch(client: &HttpsClient, url: Uri) -> Result<Vec<u8>, String> {
    let response = client.get(url).await.map_err(|_| "cannot connect to their server")?;
    if response.status() != StatusCode::OK {
        return Err(format!("their server responded with {}", response.status()));
    }
    let body = Limited::new(response.into_body(), limits::KEY_SET_MAX_BYTES).collect();
    Ok(body.await.map_err(|_| "the response is incomplete or too long")?.to_bytes().to_vec())
}
