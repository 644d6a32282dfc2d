//! Certificates that are reloaded when their files change.
//!
//! A new certificate is used only if the node could start with it, and if it has all names of the
//! old one. Otherwise the old certificate stays in use. New CAs and revocation lists take effect
//! even then, and even if they revoke the node's own certificate, because they may lock out a
//! thief.

use std::{path::Path, sync::Arc, time::Duration};

use oncekey_types::UnixSeconds;
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;

use super::{
    files::{self, CertificateFiles, IfRevoked, LoadError, Loaded, Pair},
    name,
    validity::Validity,
};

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
    files: CertificateFiles,
    /// The host at which clients expect this certificate, if they get it.
    host: Option<String>,
    install: Install,
    status: Mutex<Status>,
}

/// Makes a TLS configuration with the given certificate, and returns the digest of its files. If
/// that differs from the given digest, it also updates the [`Reloadable`].
type Install = Box<dyn Fn(Pair, IfRevoked, [u8; 32]) -> Result<[u8; 32], LoadError> + Send + Sync>;

struct Status {
    /// The certificate that is in use.
    pair: Pair,
    digest: [u8; 32],
    reloads: u64,
    failures: u64,
    /// Why the last reload has failed, if it has.
    last_error: Option<String>,
    warned: Option<Instant>,
}

/// Reads the certificate in `files`, and makes a TLS configuration of it with `configure`. Returns
/// the configuration, and the [`Certificate`] that calls `configure` again to update it.
pub(super) fn load<T: Send + Sync + 'static>(
    label: &'static str,
    files: CertificateFiles,
    host: Option<String>,
    configure: impl Fn(Pair, IfRevoked) -> Result<Loaded<T>, LoadError> + Send + Sync + 'static,
) -> Result<(Arc<Reloadable<T>>, Arc<Certificate>), LoadError> {
    let pair = files::pair(&files)?;
    pair.check(&files.certificate, host.as_deref())?;
    let Loaded { value, digest } = configure(pair.clone(), IfRevoked::Fail)?;
    let current = Arc::new(Reloadable(RwLock::new(Arc::new(value))));

    let updated = Arc::clone(&current);
    let install = Box::new(move |pair, if_revoked, known| {
        let Loaded { value, digest } = configure(pair, if_revoked)?;
        if digest != known {
            *updated.0.write() = Arc::new(value);
        }
        Ok(digest)
    });

    let status = Status { pair, digest, reloads: 0, failures: 0, last_error: None, warned: None };
    Ok((current, Arc::new(Certificate { label, files, host, install, status: Mutex::new(status) })))
}

/// Fails if clients could refuse the `new` certificate at `path`, although they accept the `old`
/// one.
fn check_renewal(path: &Path, host: Option<&str>, old: &Pair, new: &Pair) -> Result<(), LoadError> {
    let (Some(old_leaf), Some(new_leaf)) = (old.chain.first(), new.chain.first()) else {
        return Ok(());
    };
    if old.chain == new.chain {
        return Ok(());
    }
    new.check(path, host)?;
    if host.is_some() && old.has_intermediate() && !new.has_intermediate() {
        let reason = "lacks an intermediate CA, which the certificate in use has: use the full chain, \
                      or restart the node if clients trust its issuer directly";
        return Err(LoadError::new(path, reason));
    }

    let listed = name::all_names(new_leaf);
    let mut missing = name::all_names(old_leaf);
    missing.retain(|name| !listed.contains(name) && !name::is_valid_for(new_leaf, name));
    if !missing.is_empty() {
        let reason = format!(
            "is not valid for {}, which the certificate in use is: issue it again with all names, \
             or restart the node if no client needs them any more",
            missing.join(", ")
        );
        return Err(LoadError::new(path, reason));
    }
    Ok(())
}

impl Certificate {
    pub(crate) fn validity(&self) -> Validity {
        self.status.lock().pair.validity
    }

    /// How often changed files were loaded, and how often they were refused.
    pub(crate) fn reloads(&self) -> (u64, u64) {
        let status = self.status.lock();
        (status.reloads, status.failures)
    }

    /// Why the files are not in use as they are now, if they are not.
    pub(crate) fn reload_error(&self) -> Option<String> {
        self.status.lock().last_error.clone()
    }

    /// Loads the files if they have changed.
    pub(crate) fn reload(&self) {
        let old = self.status.lock().pair.clone();
        let renewed = files::pair(&self.files).and_then(|new| {
            check_renewal(&self.files.certificate, self.host.as_deref(), &old, &new)?;
            self.use_pair(new, IfRevoked::Fail)
        });

        let mut errors = Vec::from_iter(renewed.err().map(|error| error.to_string()));
        if !errors.is_empty() {
            let kept = self.use_pair(old, IfRevoked::Load);
            errors.extend(kept.err().map(|error| error.to_string()));
            errors.dedup();
        }
        let error = (!errors.is_empty()).then(|| errors.join("; "));

        let mut status = self.status.lock();
        if error.is_some() && error != status.last_error {
            let certificate = self.label;
            tracing::error!(certificate, error, "reload failed; the old certificate stays in use");
            status.failures += 1;
        }
        status.last_error = error;
    }

    /// Puts `pair` to use, with the current CAs and revocation lists.
    fn use_pair(&self, pair: Pair, if_revoked: IfRevoked) -> Result<(), LoadError> {
        let known = self.status.lock().digest;
        let digest = (self.install)(pair.clone(), if_revoked, known)?;
        if digest == known {
            return Ok(());
        }

        let expires = pair.validity.expires.0;
        tracing::info!(certificate = self.label, expires, "certificate reloaded");
        let mut status = self.status.lock();
        status.pair = pair;
        status.digest = digest;
        status.warned = None;
        status.reloads += 1;
        Ok(())
    }

    /// Logs a warning, at most once a day, if the certificate [is expiring](Validity::is_expiring).
    pub(crate) fn warn_if_expiring(&self, now: UnixSeconds, warning: Duration) {
        let mut status = self.status.lock();
        let left_s = status.pair.validity.left_s(now);
        let lately = status.warned.is_some_and(|at| at.elapsed() < WARNING_INTERVAL);
        if !status.pair.validity.is_expiring(now, warning) || lately {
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
