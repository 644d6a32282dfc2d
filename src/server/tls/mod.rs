//! Certificates of the listeners, and of this node for connections to other nodes.
//!
//! Only TLS 1.3 is used, unless the operator allows 1.2 on the listener for clients. Files that change are
//! reloaded, for new connections. Anyone with the key of a certificate that a CA in `tls.peer_ca` has signed for the
//! name of a node can act as that node; see [`node_name`].

pub(crate) mod files;
pub(crate) mod inspect;
pub(crate) mod name;
pub(crate) mod peers;
mod reload;

use std::{path::Path, sync::Arc, time::Duration};

use oncekey_raft::{Environment, environment::PeerSecurity};
use oncekey_types::NodeId;
use rustls::{ClientConfig, ServerConfig};
use sha2::{Digest as _, Sha256};
use tokio::{sync::Notify, time::sleep};

use self::peers::{PeerGuard, PeerTls};
pub use self::{
    files::{CertificateFiles, LoadError, MinVersion, PeerFiles},
    name::node_name,
};
pub(crate) use self::{
    name::server_name,
    reload::{Certificate, Reloadable},
};

/// The certificates of a node. A listener without one accepts unencrypted connections.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Tls {
    /// The certificate of the listener for clients.
    pub public: Option<CertificateFiles>,
    /// The oldest version of TLS that the listener for clients accepts.
    pub public_min_version: MinVersion,
    /// The certificate of the listener for operators.
    pub admin: Option<CertificateFiles>,
    /// The files for connections between nodes.
    pub peer: Option<PeerFiles>,
    pub handshake_timeout: Duration,
    pub poll_interval: Duration,
    pub expiry_warning: Duration,
}

/// A client that trusts the CA certificates in the file `path`.
pub(crate) fn client(path: &Path) -> Result<ClientConfig, LoadError> {
    let roots = files::authorities(path, &files::read(path, &mut Sha256::new())?)?;
    let unusable = |error| LoadError::new(path, format!("cannot be used: {error}"));
    let config = ClientConfig::builder_with_provider(files::provider());
    let config = config.with_safe_default_protocol_versions().map_err(unusable)?;
    Ok(config.with_root_certificates(roots).with_no_client_auth())
}

/// The configuration of a listener for clients, with TLS 1.3 only and without reloads.
pub fn listener(files: &CertificateFiles) -> Result<ServerConfig, LoadError> {
    files::server(files, MinVersion::Tls13).map(|loaded| loaded.value)
}

/// The certificates that a node has loaded.
pub(crate) struct Certificates {
    pub(crate) public: Option<Arc<Reloadable<ServerConfig>>>,
    pub(crate) admin: Option<Arc<Reloadable<ServerConfig>>>,
    peer: Option<Arc<Reloadable<PeerTls>>>,
    /// The state of the files behind each of the three, for reloads and metrics.
    pub(crate) all: Vec<Arc<Certificate>>,
    node: NodeId,
    cluster: String,
}

impl Certificates {
    /// Loads the files of `tls` for `node` of `cluster`.
    pub(crate) fn load(tls: &Tls, node: NodeId, cluster: &str) -> Result<Self, LoadError> {
        let mut all = Vec::new();
        let mut listener = |label, files: &Option<CertificateFiles>, min_version| {
            let Some(files) = files.clone() else { return Ok(None) };
            let (current, certificate) =
                reload::load(label, move || files::server(&files, min_version))?;
            all.push(certificate);
            Ok(Some(current))
        };
        let public = listener("public", &tls.public, tls.public_min_version)?;
        let admin = listener("admin", &tls.admin, MinVersion::Tls13)?;
        let mut peer = None;
        if let Some(files) = tls.peer.clone() {
            let cluster = cluster.to_owned();
            let load = move || peers::load(&files, node, &cluster);
            let (current, certificate) = reload::load("peer", load)?;
            all.push(certificate);
            peer = Some(current);
        }
        Ok(Self { public, admin, peer, all, node, cluster: cluster.to_owned() })
    }

    /// Protects the connections to other nodes, if there is a certificate for them.
    pub(crate) fn peer_security(&self) -> Option<Arc<dyn PeerSecurity>> {
        let current = Arc::clone(self.peer.as_ref()?);
        let cluster = self.cluster.clone();
        Some(Arc::new(PeerGuard { current, node: self.node, cluster }))
    }

    /// Reloads certificates when their files change. It checks them periodically, and at once when `requested` is
    /// notified.
    pub(crate) fn reload(
        &self,
        tls: &Tls,
        environment: &Environment,
        requested: Arc<Notify>,
    ) -> impl Future<Output = ()> + Send + 'static {
        let poll = tls.poll_interval;
        let warning = tls.expiry_warning;
        let all = self.all.clone();
        let environment = environment.clone();
        async move {
            loop {
                for certificate in &all {
                    certificate.warn_if_expiring(environment.clock.now().to_seconds(), warning);
                }
                tokio::select! {
                    () = sleep(poll) => {}
                    () = requested.notified() => tracing::info!("reloading certificates; other settings need a restart"),
                }
                for certificate in &all {
                    let certificate = Arc::clone(certificate);
                    if environment.blocking.run(move || certificate.reload()).await.is_err() {
                        tracing::error!("checking a certificate failed");
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
