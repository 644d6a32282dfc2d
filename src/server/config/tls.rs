//! The section `tls`, and which listeners need it.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use oncekey_raft::NodeConfig;

use super::{Auth, DAY_MS, Error, Settings};
use crate::tls::{CertificateFiles, PeerFiles, Tls, server_name};

pub(super) fn tls(settings: &Settings, node: &NodeConfig) -> Result<Tls, Error> {
    let peer = together(settings, ["tls.peer_certificate", "tls.peer_key", "tls.peer_ca"])?;
    let revoked = settings.optional::<PathBuf>("tls.peer_crl")?;
    if peer.is_none() && revoked.is_some() {
        return Err(lacks(settings, "tls.peer_crl", "tls.peer_certificate"));
    }
    let peer = peer.map(|[certificate, key, authorities]| PeerFiles {
        own: CertificateFiles { certificate, key },
        authorities,
        revoked,
    });
    if node.admits_by_certificate && peer.is_none() {
        let reason = "is \"certificate\", but nodes have none: set tls.peer_certificate, \
                      tls.peer_key and tls.peer_ca";
        return Err(settings.error("cluster.admission", reason));
    }
    if peer.is_some() && server_name(node.node, &node.cluster).is_none() {
        let reason = "cannot be part of a DNS name, which the certificate of a node needs";
        return Err(settings.error("cluster.name", reason));
    }
    let files = |[certificate, key]: [PathBuf; 2]| CertificateFiles { certificate, key };
    let days: u64 = settings.integer("tls.expiry_warning_days", 0..=10_000)?;
    Ok(Tls {
        public: together(settings, ["tls.certificate", "tls.key"])?.map(files),
        admin: together(settings, ["tls.admin_certificate", "tls.admin_key"])?.map(files),
        peer,
        handshake_timeout: settings.milliseconds("tls.handshake_timeout_ms", 1..=600_000)?,
        poll_interval: settings.milliseconds("tls.poll_ms", 10..=DAY_MS)?,
        expiry_warning: Duration::from_millis(days * DAY_MS),
    })
}

/// The files of all `keys`, or none when none is set.
fn together<const N: usize>(
    settings: &Settings,
    keys: [&'static str; N],
) -> Result<Option<[PathBuf; N]>, Error> {
    let given = keys.iter().find(|key| settings.has(key));
    let missing = keys.iter().find(|key| !settings.has(key));
    match (given, missing) {
        (Some(given), Some(missing)) => Err(lacks(settings, given, missing)),
        (None, _) => Ok(None),
        (Some(_), None) => {
            let paths = keys.into_iter().map(|key| settings.parsed(key));
            Ok(paths.collect::<Result<Vec<_>, _>>()?.try_into().ok())
        }
    }
}

fn lacks(settings: &Settings, given: &'static str, missing: &str) -> Error {
    settings.error(given, format!("is set without {missing}"))
}

/// Refuses listeners that other machines can reach without TLS, or without authentication.
pub(super) fn check_listeners(
    settings: &Settings,
    [public, admin, peer]: [SocketAddr; 3],
    tls: &Tls,
    auth: &Auth,
) -> Result<(), Error> {
    let is_reachable = |address: SocketAddr| !address.ip().to_canonical().is_loopback();
    for (listener, address) in [("listen.public", public), ("listen.admin", admin)] {
        if *auth == Auth::Open && is_reachable(address) {
            let reason = format!(
                "is open, which is allowed on loopback only, but {listener} is {address}: set \
                 auth.issuer, auth.audience and auth.jwks_file or auth.jwks_url"
            );
            return Err(settings.error("auth.mode", reason));
        }
    }
    for (listener, address, is_protected, clients, keys) in [
        ("listen.public", public, tls.public.is_some(), "clients", "tls.certificate and tls.key"),
        (
            "listen.admin",
            admin,
            tls.admin.is_some(),
            "operators",
            "tls.admin_certificate and tls.admin_key",
        ),
        (
            "listen.peer",
            peer,
            tls.peer.is_some(),
            "nodes",
            "tls.peer_certificate, tls.peer_key and tls.peer_ca",
        ),
    ] {
        if is_reachable(address) && !is_protected {
            let reason = format!(
                "is {address}, which other machines can reach, and {clients} need TLS there: set \
                 {keys}; `oncekey certs` makes certificates for a trial"
            );
            return Err(settings.error(listener, reason));
        }
    }
    Ok(())
}
