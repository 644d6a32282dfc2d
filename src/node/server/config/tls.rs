//! Validates the section `tls`, and refuses a configuration in which other machines can reach a
//! listener that lacks TLS or authentication.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use super::{
    auth::is_open,
    common::{address, admits_by_certificate, cluster_name, node_id},
    error::{Error, all, both, gather},
    settings::Settings,
    sources::{DAY_MS, Setting},
};
use crate::tls::{CertificateFiles, MinVersion, NodeFiles, Tls, is_reachable, server_name};

pub(super) fn tls(settings: &Settings) -> Result<Tls, Error> {
    let tls = &settings.tls;
    gather!(Tls {
        node: node(settings)?,
        public: public(settings)?,
        public_min_version: tls
            .min_version
            .one_of(&[("1.3", MinVersion::Tls13), ("1.2", MinVersion::Tls12)])?,
        poll_interval: tls.reload_interval_ms.milliseconds(10..=DAY_MS)?,
        expiry_warning: Duration::from_millis(tls.expiry_warning_days.within(0..=10_000)? * DAY_MS),
    })
}

pub(super) fn public(settings: &Settings) -> Result<Option<CertificateFiles>, Error> {
    let paths = together([&settings.tls.public_certificate, &settings.tls.public_key])?;
    Ok(paths.map(|[certificate, key]| CertificateFiles { certificate, key }))
}

/// Reads the paths of the node's certificate, key, CAs and revocation lists. Returns `None` if the
/// node has no certificate, provided that no other setting needs one.
pub(super) fn node(settings: &Settings) -> Result<Option<NodeFiles>, Error> {
    let tls = &settings.tls;
    let paths = together([&tls.certificate, &tls.key, &tls.ca]);
    let (paths, revoked) = both(paths, tls.crl.optional())?;

    let Some([certificate, key, authorities]) = paths else {
        if revoked.is_some() {
            return Err(lacks(&tls.crl, &tls.certificate));
        }
        if admits_by_certificate(settings)? {
            let reason = "is \"certificate\", but nodes have none: set tls.certificate, \
                          tls.key and tls.ca";
            return Err(settings.cluster.admission.error(reason));
        }
        return Ok(None);
    };

    if server_name(node_id(settings)?, &cluster_name(&settings.cluster.name)?).is_none() {
        let reason = "cannot be part of a DNS name, which the certificate of a node needs";
        return Err(settings.cluster.name.error(reason));
    }
    Ok(Some(NodeFiles { own: CertificateFiles { certificate, key }, authorities, revoked }))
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

/// Refuses listeners that other machines can reach without TLS, or without authentication,
/// and two that have the same address.
pub(super) fn check_listeners(settings: &Settings) -> Result<(), Error> {
    let Settings { listen, tls, .. } = settings;
    let has_public_files = tls.public_certificate.is_set() || tls.public_key.is_set();

    all([
        check_authentication(settings, &listen.public),
        check_authentication(settings, &listen.admin),
        if has_public_files { Ok(()) } else { check_tls(settings, &listen.public, "clients") },
        check_tls(settings, &listen.admin, "operators"),
        check_tls(settings, &listen.peer, "nodes"),
        check_apart(&listen.admin, &listen.public),
        check_apart(&listen.peer, &listen.public),
        check_apart(&listen.peer, &listen.admin),
    ])
    .map(drop)
}

fn check_apart(one: &Setting<SocketAddr>, other: &Setting<SocketAddr>) -> Result<(), Error> {
    let (first, second) = both(address(one), address(other))?;
    if first == second {
        return Err(one.error(format!("is {first}, which {} is, too", other.key)));
    }
    Ok(())
}

fn check_authentication(settings: &Settings, listener: &Setting<SocketAddr>) -> Result<(), Error> {
    let address = address(listener)?;
    if is_open(settings)? && is_reachable(address) {
        let key = listener.key;
        let reason = format!(
            "is open, which is allowed on loopback only, but {key} is {address}: set auth.issuer \
             and auth.audience, or auth.backend_keys; for development, run `oncekey dev --listen`"
        );
        return Err(settings.auth.mode.error(reason));
    }
    Ok(())
}

/// Requires a node certificate if other machines can reach `listener`. Any one of the certificate's
/// three settings satisfies this check, because [`together`] already reports the missing ones.
fn check_tls(
    Settings { tls, .. }: &Settings,
    listener: &Setting<SocketAddr>,
    callers: &str,
) -> Result<(), Error> {
    let address = address(listener)?;
    let has_files = tls.certificate.is_set() || tls.key.is_set() || tls.ca.is_set();

    if is_reachable(address) && !has_files {
        let reason = format!(
            "is {address}, which other machines can reach, and {callers} need TLS there: set \
             tls.certificate, tls.key and tls.ca; `oncekey certs` makes certificates"
        );
        return Err(listener.error(reason));
    }
    Ok(())
}
