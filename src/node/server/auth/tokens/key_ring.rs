//! Keeps the issuer's public keys, which verify tokens, up to date.
//!
//! A file is reloaded every few seconds, and a URL as often as configured. Both are also reloaded
//! when no key verifies a token, but at most every ten seconds. If new keys cannot be loaded, the
//! old ones stay in use, and the node tries again every few seconds. A well-formed set replaces
//! them even if it has no usable key, because that is how an issuer withdraws a key that has
//! leaked.
//!
//! Downloaded keys are not cached on disk, because a restarted node could then use a key that the
//! issuer has revoked. So a node that starts while the issuer is down has no keys. It reports that
//! it is not ready, which halts a rolling restart before the other nodes lose their keys too.

use std::{
    fmt,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use axum::body::Bytes;
use oncekey_api::{Code, Problem};
use oncekey_http::file;
use oncekey_raft::environment::{Blocking, throttle::Throttle};
use parking_lot::RwLock;
use serde_json::{Map, Value};
use tokio::{
    sync::Mutex,
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

use super::{
    download,
    jwt::{Jwt, Unverified},
    key_set::KeySet,
};
use crate::{
    config::auth::{Algorithm, KeySource, KeysUrl, Tokens},
    http::client::{self, HttpsClient},
    network,
};

const FILE_EVERY: Duration = Duration::from_secs(5);
/// Time until a load that failed is tried again. A load balancer sends no requests to a node
/// without keys, so the node cannot rely on an incoming token to trigger the reload.
const RETRY_EVERY: Duration = Duration::from_secs(5);
/// Minimum time between two reloads that are triggered by a token that no key verifies.
const UNKNOWN_EVERY: Duration = Duration::from_secs(10);
/// How long the request with such a token waits for the reload.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(5);

/// The public keys of the token issuer cannot be loaded.
#[derive(Debug, thiserror::Error)]
#[error("cannot load the token keys: {0}")]
pub struct KeysError(String);

/// The last attempt to load the keys has failed, or has found none.
pub(crate) struct KeysFailure {
    /// Whether keys from an earlier attempt are in use.
    pub(crate) has_keys: bool,
    error: String,
}

impl fmt::Display for KeysFailure {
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
    File(PathBuf, Blocking),
    Url {
        url: KeysUrl,
        issuer: String,
        /// None when the machine has no CA certificates.
        client: Option<Box<HttpsClient>>,
    },
}

pub(super) struct KeyRing {
    inner: Arc<Inner>,
    reloading: JoinHandle<()>,
}

struct Inner {
    source: Source,
    algorithm: Option<Algorithm>,
    keys: RwLock<Option<Arc<KeySet>>>,
    /// Grows with each change of the keys.
    generation: AtomicU64,
    last: Arc<Mutex<LastLoad>>,
    /// Why the last load has failed. It is kept outside `last`, which stays locked during a
    /// download, so that it can be read without waiting.
    error: RwLock<Option<String>>,
    warned: Throttle,
}

#[derive(Default)]
struct LastLoad {
    tried: Option<Instant>,
    /// The raw bytes of the key set in use, to detect whether a reload has changed it.
    bytes: Option<Bytes>,
}

impl KeyRing {
    /// Loads the keys, and starts a task that reloads them. An unusable file is an error, but a
    /// failed download is only retried.
    pub(super) async fn start(settings: &Tokens, blocking: Blocking) -> Result<Self, KeysError> {
        let (source, every) = match &settings.keys {
            KeySource::File(path) => (Source::File(path.clone(), blocking), FILE_EVERY),
            KeySource::Url { url, authorities } => {
                let client = client::new(network::system(), authorities.as_deref());
                let client = client.map_err(|error| KeysError(error.to_string()))?;
                let url = url.clone();
                let issuer = settings.issuer.clone();
                (Source::Url { url, issuer, client: client.map(Box::new) }, settings.refresh)
            }
        };

        let inner = Inner::new(source, settings.algorithm);
        let loaded = inner.load(&mut *inner.last.lock().await).await;
        let is_file = matches!(inner.source, Source::File(..));
        *inner.error.write() = loaded.err();
        match inner.failure() {
            Some(failure) if is_file => return Err(KeysError(failure.error)),
            // The issuer may be starting at the same time.
            Some(failure) => tracing::warn!("{failure}"),
            None => {}
        }

        // Wake up often enough to retry a failed load soon. While loads succeed, `reload` does
        // nothing until the keys are about `every` old.
        let reloaded = Arc::clone(&inner);
        let reloading = tokio::spawn(async move {
            let tick = every.min(RETRY_EVERY);
            loop {
                sleep(tick).await;
                let has_failed = reloaded.failure().is_some();
                reloaded.reload(if has_failed { Duration::ZERO } else { every - tick }).await;
            }
        });
        Ok(Self { inner, reloading })
    }

    /// The keys that are in use, unless none were ever loaded.
    pub(super) fn current(&self) -> Option<Arc<KeySet>> {
        self.inner.keys.read().clone()
    }

    pub(super) fn check(&self) -> Result<(), KeysError> {
        self.failure().map_or(Ok(()), |failure| Err(KeysError(failure.error)))
    }

    pub(super) fn failure(&self) -> Option<KeysFailure> {
        self.inner.failure()
    }

    pub(super) fn generation(&self) -> u64 {
        self.inner.generation.load(Ordering::Acquire)
    }

    /// Returns the claims of `token` if the issuer has signed it, and the generation of the keys
    /// that verified it.
    pub(super) async fn verify(
        &self,
        token: &Jwt<'_>,
    ) -> Result<(Map<String, Value>, u64), Problem> {
        let attempt = || {
            let keys = self.current().ok_or(Unverified::UnknownKey)?;
            token.verify(&keys)
        };

        // Read the generation before the keys. If the keys change in between, the token is cached
        // under the old generation, and is verified again at its next use.
        let mut generation = self.generation();
        let mut claims = attempt();
        let mut is_loading = false;

        // The issuer may have rotated its key, so reload and try again. We do that even for a wrong
        // signature, because some issuers reuse the key id.
        if claims.is_err() {
            is_loading = timeout(RELOAD_TIMEOUT, self.inner.reload(UNKNOWN_EVERY)).await.is_err();
            let reloaded = self.generation();
            if reloaded != generation {
                generation = reloaded;
                claims = attempt();
            }
        }

        match claims {
            Ok(claims) => Ok((claims, generation)),
            // We could not get the issuer's latest keys, so we cannot say that the token is
            // invalid.
            Err(Unverified::UnknownKey) if is_loading || self.inner.error.read().is_some() => {
                let detail = "the node cannot load them; try another node, or retry later";
                Err(Problem::new(Code::TokenKeysUnavailable, detail))
            }
            Err(why) => Err(token.refusal(why)),
        }
    }
}

impl Drop for KeyRing {
    fn drop(&mut self) {
        self.reloading.abort();
    }
}

impl Inner {
    fn new(source: Source, algorithm: Option<Algorithm>) -> Arc<Self> {
        Arc::new(Self {
            source,
            algorithm,
            keys: RwLock::new(None),
            generation: AtomicU64::new(0),
            last: Arc::default(),
            error: RwLock::new(None),
            warned: Throttle::default(),
        })
    }

    /// Loads the keys, unless that was tried less than `pause` ago.
    async fn reload(self: &Arc<Self>, pause: Duration) {
        let mut last = Arc::clone(&self.last).lock_owned().await;
        if last.tried.is_some_and(|tried| tried.elapsed() < pause) {
            return;
        }

        // Load in a separate task, so that a client's disconnect cannot cancel the load. Otherwise
        // an attacker could trigger a reload with a forged token and disconnect at once. The
        // cancelled load would still count as an attempt and postpone the next one. By repeating
        // this, the attacker could keep the node from learning that a key was revoked.
        let inner = Arc::clone(self);
        let loading = tokio::spawn(async move {
            let loaded = inner.load(&mut last).await;
            inner.note(loaded);
        });
        // The task fails only if it panics or the node stops, and the old keys then stay in use.
        let _ = loading.await;
    }

    /// Keeps and logs the result of a load.
    fn note(&self, loaded: Result<(), String>) {
        let before = std::mem::replace(&mut *self.error.write(), loaded.err());
        match self.failure() {
            Some(failure) if self.warned.is_due() => tracing::warn!("{failure}"),
            None if before.is_some() => tracing::info!("the token keys can be loaded again"),
            Some(_) | None => {}
        }
    }

    fn failure(&self) -> Option<KeysFailure> {
        let keys = self.keys.read().clone();
        let why_empty = keys.as_ref().and_then(|keys| keys.why_empty.clone());
        let has_keys = keys.is_some() && why_empty.is_none();
        Some(KeysFailure { has_keys, error: self.error.read().clone().or(why_empty)? })
    }

    /// Reads the key set from its source, and puts it into use if it has changed.
    async fn load(&self, last: &mut LastLoad) -> Result<(), String> {
        last.tried = Some(Instant::now());
        let bytes = self.source.read().await?;
        if last.bytes.as_ref() == Some(&bytes) {
            return Ok(());
        }

        let keys = KeySet::parse(&bytes, self.algorithm)?;
        last.bytes = Some(bytes);
        let is_first = self.keys.write().replace(Arc::new(keys)).is_none();
        self.generation.fetch_add(1, Ordering::Release);
        if !is_first {
            tracing::info!("token keys reloaded");
        }
        Ok(())
    }
}

impl Source {
    async fn read(&self) -> Result<Bytes, String> {
        match self {
            Self::File(path, blocking) => {
                let path = path.clone();
                let read = blocking.run(move || file::read_text(&path)).await;
                let text = read.map_err(|error| error.to_string())?;
                Ok(text.map_err(|error| error.to_string())?.to_string().into())
            }
            Self::Url { client: None, .. } => {
                Err("this machine has no CA certificates; set auth.jwks_ca".to_owned())
            }
            Self::Url { url, issuer, client: Some(client) } => {
                download::key_set(client, url, issuer).await
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use serde_json::json;
    use tokio::task::spawn_blocking;

    use super::*;

    #[test]
    fn keys_are_reloaded_even_if_the_client_that_caused_it_disconnects() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("jwks.json");
        let key = json!({"kty": "OKP", "crv": "Ed25519", "x": "A".repeat(43)});
        std::fs::write(&file, json!({ "keys": [key] }).to_string()).unwrap();
        let inner = Inner::new(Source::File(file, Blocking::Threads), None);
        let runtime =
            tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build().unwrap();
        runtime.block_on(async {
            // The only blocking thread is busy, so the file cannot be read before the request is
            // dropped.
            let (release, released) = std::sync::mpsc::channel();
            spawn_blocking(move || released.recv());
            assert_eq!(inner.reload(UNKNOWN_EVERY).now_or_never(), None);
            release.send(()).unwrap();
            inner.reload(UNKNOWN_EVERY).await;
        });
        assert!(inner.keys.read().is_some());
    }
}
