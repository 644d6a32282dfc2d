//! The section `tls`, and which listeners need it.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use super::{
    auth::is_open,
    common::{address, admits_by_certificate, cluster_name, node_id},
    error::{Error, all, both, gather},
    settings::Settings,
    sources::{DAY_MS, Setting},
};
use crate::tls::{CertificateFiles, MinVersion, PeerFiles, Tls, server_name};

pub(super) fn tls(settings: &Settings) -> Result<Tls, Error> {
    let tls = &settings.tls;
    gather!(Tls {
        public: certificate([&tls.certificate, &tls.key])?,
        public_min_version: tls
            .min_version
            .one_of(&[("1.3", MinVersion::Tls13), ("1.2", MinVersion::Tls12)])?,
        admin: certificate([&tls.admin_certificate, &tls.admin_key])?,
        peer: peer(settings)?,
        handshake_timeout: tls.handshake_timeout_ms.milliseconds(1..=600_000)?,
        poll_interval: tls.reload_interval_ms.milliseconds(10..=DAY_MS)?,
        expiry_warning: Duration::from_millis(tls.expiry_warning_days.within(0..=10_000)? * DAY_MS),
    })
}

/// Reads the settings of a certificate and of its key.
pub(super) fn certificate(
    settings: [&Setting<PathBuf>; 2],
) -> Result<Option<CertificateFiles>, Error> {
    Ok(together(settings)?.map(|[certificate, key]| CertificateFiles { certificate, key }))
}

pub(super) fn peer(settings: &Settings) -> Result<Option<PeerFiles>, Error> {
    let tls = &settings.tls;
    let paths = together([&tls.peer_certificate, &tls.peer_key, &tls.peer_ca]);
    let (paths, revoked) = both(paths, tls.peer_crl.optional())?;
    let Some([certificate, key, authorities]) = paths else {
        if revoked.is_some() {
            return Err(lacks(&tls.peer_crl, &tls.peer_certificate));
        }
        if admits_by_certificate(settings)? {
            let reason = "is \"certificate\", but nodes have none: set tls.peer_certificate, \
                          tls.peer_key and tls.peer_ca";
            return Err(settings.cluster.admission.error(reason));
        }
        return Ok(None);
    };
    if server_name(node_id(settings)?, &cluster_name(&settings.cluster.name)?).is_none() {
        let reason = "cannot be part of a DNS name, which the certificate of a node needs";
        return Err(settings.cluster.name.error(reason));
    }
    Ok(Some(PeerFiles { own: CertificateFiles { certificate, key }, authorities, revoked }))
}

/// Reads the paths of settings that only make sense together: all of them must be set, or none.
fn together<const N: usize>(
    settings: [&Setting<PathBuf>; N],
) -> Result<Option<[PathBuf; N]>, Error> {
    let given = settings.iter().find(|setting| setting.is_set());
    let missing = settings.iter().find(|setting| !setting.is_set());
    match (given, missing) {
        (Some(given), Some(missing)) => Err(lacks(given, missing)),
        (None, _) => Ok(None),
        (Some(_), None) => {
            let paths = settings.into_iter().map(Setting::parsed);
            Ok(all(paths)?.try_into().ok())
        }
    }
}

fn lacks(given: &Setting<PathBuf>, missing: &Setting<PathBuf>) -> Error {
    given.error(format!("is set without {}", missing.key))
}

/// Refuses listeners that other machines can reach without TLS, or without authentication.
pub(super) fn check_listeners(settings: &Settings) -> Result<(), Error> {
    let Settings { listen, tls, .. } = settings;
    all([
        check_authentication(settings, &listen.public),
        check_authentication(settings, &listen.admin),
        check_tls(&listen.public, "clients", &[&tls.certificate], &tls.key),
        check_tls(&listen.admin, "operators", &[&tls.admin_certificate], &tls.admin_key),
        check_tls(&listen.peer, "nodes", &[&tls.peer_certificate, &tls.peer_key], &tls.peer_ca),
    ])
    .map(drop)
}

fn is_reachable(address: SocketAddr) -> bool {
    !address.ip().to_canonical().is_loopback()
}

fn check_authentication(settings: &Settings, listener: &Setting<SocketAddr>) -> Result<(), Error> {
    let address = address(listener)?;
    if is_open(settings)? && is_reachable(address) {
        let key = listener.key;
        let reason = format!(
            "is open, which is allowed on loopback only, but {key} is {address}: set auth.issuer \
             and auth.audience"
        );
        return Err(settings.auth.mode.error(reason));
    }
    Ok(())
}

/// Requires the settings `files` and `last_file` if other machines can reach `listener`. If only some of them are set,
/// [`together`] reports that.
fn check_tls(
    listener: &Setting<SocketAddr>,
    callers: &str,
    files: &[&Setting<PathBuf>],
    last_file: &Setting<PathBuf>,
) -> Result<(), Error> {
    let address = address(listener)?;
    let has_files = files.iter().any(|file| file.is_set()) || last_file.is_set();
    if is_reachable(address) && !has_files {
        let keys: Vec<_> = files.iter().map(|file| file.key).collect();
        let reason = format!(
            "is {address}, which other machines can reach, and {callers} need TLS there: set {} and \
             {}; `oncekey certs` makes certificates",
            keys.join(", "),
            last_file.key
        );
        return Err(listener.error(reason));
    }
    Ok(())
}
