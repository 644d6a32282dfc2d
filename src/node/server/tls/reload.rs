//! Certificates that are reloaded when their files change. If the new files are invalid, the old
//! certificate stays in use.

use std::{sync::Arc, time::Duration};

use oncekey_types::UnixSeconds;
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;

use super::files::{LoadError, Loaded};

/// Time between two warnings about the same certificate.
const WARNING_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);
const DAY_S: u64 = 24 * 60 * 60;

/// A TLS configuration that is replaced whenever its files are reloaded.
pub(super) struct Reloadable<T>(RwLock<Arc<T>>);

impl<T> Reloadable<T> {
    pub(super) fn get(&self) -> Arc<T> {
        Arc::clone(&self.0.read())
    }
}

/// Watches the files of one certificate, and updates its [`Reloadable`] when they change.
pub(crate) struct Certificate {
    pub(crate) label: &'static str,
    reload: Reload,
    status: Mutex<Status>,
}

/// Loads the files, and compares their digest with the argument. If the files have changed, it
/// updates the [`Reloadable`], and returns the new digest and expiry time.
type Reload =
    Box<dyn Fn([u8; 32]) -> Result<Option<([u8; 32], UnixSeconds)>, LoadError> + Send + Sync>;

struct Status {
    digest: [u8; 32],
    expires: UnixSeconds,
    reloads: u64,
    failures: u64,
    /// Why the last reload has failed. It is kept so that the same error is logged only once.
    last_error: Option<String>,
    warned: Option<Instant>,
}

/// Loads a TLS configuration with `load`. Returns the configuration, and the [`Certificate`] that
/// calls `load` again to update it.
pub(super) fn load<T: Send + Sync + 'static>(
    label: &'static str,
    load: impl Fn() -> Result<Loaded<T>, LoadError> + Send + Sync + 'static,
) -> Result<(Arc<Reloadable<T>>, Arc<Certificate>), LoadError> {
    let Loaded { value, digest, expires } = load()?;
    let current = Arc::new(Reloadable(RwLock::new(Arc::new(value))));

    let updated = Arc::clone(&current);
    let reload = Box::new(move |known| {
        let Loaded { value, digest, expires } = load()?;
        if digest == known {
            return Ok(None);
        }
        *updated.0.write() = Arc::new(value);
        Ok(Some((digest, expires)))
    });

    let status =
        Status { digest, expires, reloads: 0, failures: 0, last_error: None, warned: None };
    Ok((current, Arc::new(Certificate { label, reload, status: Mutex::new(status) })))
}

impl Certificate {
    pub(crate) fn expires(&self) -> UnixSeconds {
        self.status.lock().expires
    }

    /// How often changed files were loaded, and how often they were refused.
    pub(crate) fn reloads(&self) -> (u64, u64) {
        let status = self.status.lock();
        (status.reloads, status.failures)
    }

    /// Loads the files if they have changed.
    pub(super) fn reload(&self) {
        let known = self.status.lock().digest;
        let reloaded = (self.reload)(known);

        let mut status = self.status.lock();
        let certificate = self.label;
        match reloaded {
            Ok(None) => status.last_error = None,
            Ok(Some((digest, expires))) => {
                status.digest = digest;
                status.expires = expires;
                status.last_error = None;
                status.warned = None;
                status.reloads += 1;
                tracing::info!(certificate, expires = expires.0, "certificate reloaded");
            }
            Err(error) => {
                let error = Some(error.to_string());
                if status.last_error != error {
                    let message = "reload failed; the old certificate stays in use";
                    tracing::error!(certificate, error, "{message}");
                    status.failures += 1;
                    status.last_error = error;
                }
            }
        }
    }

    /// Logs a warning, at most once a day, if the certificate expires within `warning` of `now`.
    pub(super) fn warn_if_expiring(&self, now: UnixSeconds, warning: Duration) {
        let mut status = self.status.lock();
        let left_s = status.expires.0.saturating_sub(now.0);
        let lately = status.warned.is_some_and(|at| at.elapsed() < WARNING_INTERVAL);
        if left_s > warning.as_secs() || lately {
            return;
        }

        status.warned = Some(Instant::now());
        let certificate = self.label;
        if left_s == 0 {
            tracing::error!(certificate, "the certificate has expired: connections are refused");
        } else {
            tracing::warn!(certificate, left_s, left_days = left_s / DAY_S, "certificate expires");
        }
    }
}
