//! TLS on the three listeners of a node. The node's certificate serves all of them, unless the
//! operator configures a separate certificate for clients.
//!
//! Nodes that do not connect over loopback authenticate each other with mTLS, so no node can claim
//! another's id. The id is part of the name in the certificate (see [`node_name`]). To act as a
//! node, one needs a certificate for that name from a CA in `tls.ca`, and its private key.
//! Operators present a client certificate from the same CAs (see [`operator_name`]).
//!
//! Only TLS 1.3 is used, unless the operator allows 1.2 on the listener for clients. Files are
//! reloaded when they change, and new connections use the new certificates.

pub(crate) mod files;
pub(crate) mod inspect;
pub(crate) mod name;
mod operators;
pub(crate) mod peers;
mod reload;
mod revocations;
mod validity;

use std::{net::SocketAddr, path::Path, sync::Arc, time::Duration};

use oncekey_raft::environment::PeerSecurity;
use oncekey_types::{NodeId, UnixSeconds};
use parking_lot::Mutex;
use rustls::{ClientConfig, ServerConfig};
use sha2::{Digest as _, Sha256};

pub use self::{
    files::{CertificateFiles, LoadError, MinVersion, NodeFiles},
    name::{node_name, operator_name},
    validity::Validity,
};
pub(crate) use self::{name::server_name, operators::ClientCertificate, reload::Certificate};
use self::{
    operators::{KnownOperators, OperatorVerifier},
    peers::{NodeTls, PeerGuard},
    reload::Reloadable,
};

/// The certificates of a node. A listener without one accepts unencrypted connections.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Tls {
    pub node: Option<NodeFiles>,
    /// The certificate that clients see in place of the node's.
    pub public: Option<CertificateFiles>,
    /// The oldest version of TLS that the listener for clients accepts.
    pub public_min_version: MinVersion,
    /// How often the files are checked for changes.
    pub poll_interval: Duration,
    /// How long before a certificate expires the node begins to warn.
    pub expiry_warning: Duration,
}

/// Whether other machines can reach `listener`. If they cannot, the public listener does not use
/// the node's certificate, so that a proxy on this machine needs no TLS.
pub(crate) fn is_reachable(listener: SocketAddr) -> bool {
    !listener.ip().to_canonical().is_loopback()
}

/// Returns the current configuration of a listener.
pub(crate) type ListenerTls = Box<dyn Fn() -> Arc<ServerConfig> + Send + Sync>;

/// Returns the configuration of a TLS client that trusts the CA certificates in the file `path`.
pub(crate) fn client(path: &Path) -> Result<ClientConfig, LoadError> {
    let roots = files::authorities(path, files::read(path, &mut Sha256::new())?)?;
    let unusable = |error| LoadError::new(path, format!("cannot be used: {error}"));
    let config = ClientConfig::builder_with_provider(files::provider());
    let config = config.with_safe_default_protocol_versions().map_err(unusable)?;
    Ok(config.with_root_certificates(roots).with_no_client_auth())
}

/// The configuration of a listener for clients, with TLS 1.3 only and without reloads.
///
/// # Errors
///
/// Fails if a file cannot be read or parsed, or if the key does not match the certificate.
pub fn listener(files: &CertificateFiles) -> Result<ServerConfig, LoadError> {
    files::server(files, MinVersion::Tls13).map(|loaded| loaded.value)
}

/// The certificates that a node has loaded.
pub(crate) struct Certificates {
    public: Option<Arc<Reloadable<ServerConfig>>>,
    own: Option<Arc<Reloadable<NodeTls>>>,
    /// The watchers of the files of `public` and `own`, for reloads, alarms and metrics.
    pub(crate) all: Vec<Arc<Certificate>>,
    known_operators: KnownOperators,
    node: NodeId,
    cluster: String,
}

impl Certificates {
    /// Loads the files of `tls` for `node` of `cluster`. Clients reach its `listener` at the
    /// `advertised` address.
    pub(crate) fn load(
        tls: &Tls,
        node: NodeId,
        cluster: &str,
        listener: SocketAddr,
        advertised: &str,
    ) -> Result<Self, LoadError> {
        let mut all = Vec::new();
        let mut host = Some(name::host_of(advertised));
        let min_version = tls.public_min_version;

        let mut public = None;
        if let Some(files) = tls.public.clone() {
            let paths = files.clone();
            let configure = move |pair, _| files::server_with(&files, pair, min_version);
            let (current, certificate) = reload::load("public", paths, host.take(), configure)?;
            all.push(certificate);
            public = Some(current);
        }

        let mut own = None;
        if let Some(files) = tls.node.clone() {
            let cluster = cluster.to_owned();
            let paths = files.own.clone();
            let lists = Mutex::default();
            let configure = move |pair, if_revoked| {
                peers::load(
                    &files,
                    pair,
                    if_revoked,
                    node,
                    &cluster,
                    min_version,
                    &mut lists.lock(),
                )
            };
            let host = host.filter(|_| is_reachable(listener));
            let (current, certificate) = reload::load("node", paths, host, configure)?;
            all.push(certificate);
            own = Some(current);
        }

        let known_operators = KnownOperators::default();
        Ok(Self { public, own, all, known_operators, node, cluster: cluster.to_owned() })
    }

    pub(crate) fn for_clients(&self, listener: SocketAddr) -> Option<ListenerTls> {
        if let Some(public) = self.public.clone() {
            return Some(Box::new(move || public.get()));
        }
        let own = self.own.clone().filter(|_| is_reachable(listener))?;
        Some(Box::new(move || Arc::clone(&own.get().public)))
    }

    pub(crate) fn for_operators(&self) -> Option<ListenerTls> {
        let own = self.own.clone()?;
        Some(Box::new(move || Arc::clone(&own.get().admin)))
    }

    /// What the node reports as the values of `tls.ca` and `tls.crl`: fingerprints of what is in
    /// use. A list that revokes nothing counts as not set.
    pub(crate) fn fingerprints(&self) -> impl Iterator<Item = (&'static str, Option<String>)> {
        self.own.iter().flat_map(|own| own.get().fingerprints.clone())
    }

    /// Returns the verifier for operators' client certificates, with the current CAs and
    /// revocations.
    fn operators(&self) -> Option<Arc<OperatorVerifier>> {
        Some(Arc::clone(&self.own.as_ref()?.get().operators))
    }

    /// Returns a name for `certificate`, if it is an operator's. An error continues the
    /// sentence "the certificate …".
    pub(crate) fn verify_operator(
        &self,
        certificate: &Arc<ClientCertificate>,
    ) -> Result<String, String> {
        self.operators().ok_or("is missing")?.verify(certificate)?;
        self.known_operators.note(certificate)
    }

    /// The subject and the expiry time of an operator's certificate that was used at this node, and
    /// expires within `warning` of `now`.
    pub(crate) fn expiring_operator(
        &self,
        now: UnixSeconds,
        warning: Duration,
    ) -> Option<(String, UnixSeconds)> {
        self.known_operators.next_expiring(&*self.operators()?, now, warning)
    }

    /// Returns the mTLS layer for connections between nodes, if the node has a certificate.
    pub(crate) fn peer_security(&self) -> Option<Arc<dyn PeerSecurity>> {
        let current = Arc::clone(self.own.as_ref()?);
        let cluster = self.cluster.clone();
        Some(Arc::new(PeerGuard { current, node: self.node, cluster }))
    }
}

#[cfg(test)]
mod tests;
