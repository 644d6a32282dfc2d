//! Loads a node's certificate, and uses it for mutual TLS between nodes.
//!
//! Both ends prove that a CA in `tls.ca` has signed a certificate for the name of a node of this
//! cluster. Sessions are never resumed, so each connection is checked against the current CAs and
//! revocations. A certificate that expires or is revoked also stops being accepted on connections
//! that are already open.

use std::{collections::BTreeSet, io, sync::Arc};

use futures_util::future::BoxFuture;
use oncekey_raft::environment::{Layered, PeerSecurity, Proof, SecuredStream, Stream};
use oncekey_types::NodeId;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, ServerConfig,
    SignatureScheme,
    client::{
        Resumption, VerifierBuilderError, WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    pki_types::{CertificateDer, CertificateRevocationListDer, ServerName, UnixTime},
    server::{NoServerSessionStorage, WebPkiClientVerifier, danger::ClientCertVerifier},
    version::TLS13,
};
use sha2::{Digest as _, Sha256};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use super::{
    files::{self, IfRevoked, LoadError, Loaded, MinVersion, NodeFiles, Pair, provider},
    name::{node_of, server_name},
    operators::OperatorVerifier,
    reload::Reloadable,
    revocations::Revocations,
};

/// The TLS configurations that use the node's certificate. A reload replaces all of them together.
pub(super) struct NodeTls {
    pub(super) public: Arc<ServerConfig>,
    pub(super) admin: Arc<ServerConfig>,
    pub(super) operators: Arc<OperatorVerifier>,
    /// For connections that this node opens to other nodes.
    pub(super) dialling: Arc<ClientConfig>,
    /// For connections that other nodes open to this node.
    pub(super) accepting: Arc<ServerConfig>,
    /// Fingerprints of the CAs and of what is revoked, by their setting, which nodes compare.
    pub(super) fingerprints: [(&'static str, Option<String>); 2],
    verifiers: Verifiers,
}

/// Loads the CAs and revocation lists of `files` for `node` of `cluster`, and checks that other
/// nodes will accept the certificate in `pair`. If it succeeds, it replaces the lists `in_use`.
pub(super) fn load(
    files: &NodeFiles,
    Pair { chain, key, mut digest, .. }: Pair,
    if_revoked: IfRevoked,
    node: NodeId,
    cluster: &str,
    public_min_version: MinVersion,
    in_use: &mut Revocations,
) -> Result<Loaded<NodeTls>, LoadError> {
    let unusable = |reason: String| LoadError::new(&files.own.certificate, reason);
    let foreign = |reason| LoadError::foreign(&files.own.certificate, reason);
    let mismatch = |error| files.own.mismatch(&error);

    // The certificate must name this node.
    match chain.first().map(|leaf| node_of(leaf, cluster)) {
        Some(Ok(named)) if named == node => {}
        Some(Ok(named)) => {
            return Err(foreign(format!("is that of node {named}, this is node {node}")));
        }
        Some(Err(reason)) => return Err(foreign(reason)),
        None => return Err(unusable("is missing".to_owned())),
    }

    // Verify our own certificate as the other nodes will.
    let path = &files.authorities;
    let mut trusted = files::read(path, &mut digest)?;
    let revocations = match &files.revoked {
        Some(path) => {
            let pem = files::read(path, &mut digest)?;
            let revocations = Revocations::parse(path, pem, &trusted.certificates, &chain)?;
            revocations.check_successor(path, in_use, &trusted.certificates)?;
            revocations
        }
        None => Revocations::default(),
    };
    // rustls never checks whether a trust anchor is revoked, and an intermediate CA may be one.
    trusted.certificates.retain(|authority| !revocations.contains(authority));
    let roots = files::authorities(path, trusted)?;
    let keys = roots.roots.iter().map(|root| root.subject_public_key_info.to_vec()).collect();
    let fingerprints =
        [("tls.ca", fingerprint(&keys)), ("tls.crl", fingerprint(&revocations.revoked))];
    let verifiers = Verifiers::new(roots, revocations.lists.clone(), cluster).map_err(|error| {
        let path = files.revoked.as_ref().unwrap_or(path);
        LoadError::new(path, format!("cannot be used to check other nodes: {error}"))
    })?;
    match verifiers.verify(&chain) {
        Ok(()) => {}
        // `Pair::check` refuses such a certificate when it is new. One that has expired in use must
        // not keep new CAs and revocation lists from taking effect.
        Err(Error::InvalidCertificate(
            CertificateError::Expired
            | CertificateError::ExpiredContext { .. }
            | CertificateError::NotValidYet
            | CertificateError::NotValidYetContext { .. },
        )) => {}
        Err(Error::InvalidCertificate(CertificateError::Revoked)) => {
            if if_revoked == IfRevoked::Fail {
                return Err(unusable("is revoked; give the node a new certificate".to_owned()));
            }
        }
        Err(error) => {
            return Err(unusable(format!("would be refused by the other nodes: {error}")));
        }
    }

    // Configure the three listeners. Those with client certificates never resume a session.
    let mutual = |clients: Arc<dyn ClientCertVerifier>| {
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(clients)
            .with_single_cert(chain.clone(), key.clone_key())?;
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(Arc::new(config))
    };
    let accepting = mutual(Arc::clone(&verifiers.dialling_peers)).map_err(mismatch)?;
    let operators = Arc::new(OperatorVerifier::new(Arc::clone(&verifiers.dialling_peers), cluster));
    let admin = mutual(Arc::<OperatorVerifier>::clone(&operators)).map_err(mismatch)?;
    let public = files::public(chain.clone(), key.clone_key(), public_min_version);
    let public = Arc::new(public.map_err(mismatch)?);

    // Configure the outgoing connections to other nodes.
    let mut dialling = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(mismatch)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::<ClusterNodeVerifier>::clone(
            &verifiers.accepting_peers,
        ))
        .with_client_auth_cert(chain, key)
        .map_err(mismatch)?;
    dialling.resumption = Resumption::disabled();
    dialling.enable_sni = false;
    let dialling = Arc::new(dialling);

    *in_use = revocations;
    let value = NodeTls { public, admin, operators, dialling, accepting, fingerprints, verifiers };
    Ok(Loaded { value, digest: digest.finalize().into() })
}

/// A short hash of `items`, unless there are none.
fn fingerprint(items: &BTreeSet<Vec<u8>>) -> Option<String> {
    let hash = items.iter().fold(Sha256::new(), |all, item| all.chain_update(Sha256::digest(item)));
    (!items.is_empty()).then(|| format!("fingerprint {}", hex::encode(&hash.finalize()[..4])))
}

pub(crate) struct Verifiers {
    /// Checks the nodes that dial this one.
    dialling_peers: Arc<dyn ClientCertVerifier>,
    /// Checks the nodes that this one dials.
    accepting_peers: Arc<ClusterNodeVerifier>,
}

impl Verifiers {
    /// Creates verifiers that accept a node of `cluster` if one of `roots` has signed its
    /// certificate and `revoked` does not list it.
    pub(crate) fn new(
        roots: RootCertStore,
        revoked: Vec<CertificateRevocationListDer<'static>>,
        cluster: &str,
    ) -> Result<Self, VerifierBuilderError> {
        let roots = Arc::new(roots);

        // A CA without a revocation list has revoked nothing.
        let chains = WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots), provider())
            .with_crls(revoked.iter().cloned())
            .allow_unknown_revocation_status()
            .build()?;
        let dialling_peers = WebPkiClientVerifier::builder_with_provider(roots, provider())
            .with_crls(revoked)
            .allow_unknown_revocation_status()
            .build()?;

        let accepting_peers = Arc::new(ClusterNodeVerifier { chains, cluster: cluster.to_owned() });
        Ok(Self { dialling_peers, accepting_peers })
    }

    /// Verifies that `chain` is valid now, both as a server certificate and as a client
    /// certificate.
    pub(crate) fn verify(&self, chain: &[CertificateDer<'_>]) -> Result<(), Error> {
        let now = UnixTime::now();
        let (leaf, intermediates) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
        self.accepting_peers.verify(leaf, intermediates, now)?;
        self.dialling_peers.verify_client_cert(leaf, intermediates, now).map(|_| ())
    }
}

/// Accepts the certificate of any node of the cluster.
#[derive(Debug)]
struct ClusterNodeVerifier {
    chains: Arc<WebPkiServerVerifier>,
    cluster: String,
}

impl ClusterNodeVerifier {
    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let node = node_of(leaf, &self.cluster).map_err(|reason| not_a_node(&reason))?;
        let name = server_name(node, &self.cluster).ok_or(Error::UnsupportedNameType)?;
        self.chains.verify_server_cert(leaf, intermediates, &name, &[], now).map(|_| ())
    }
}

impl ServerCertVerifier for ClusterNodeVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(end_entity, intermediates, now).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}

/// Authenticates both ends of connections between nodes.
pub(super) struct PeerGuard {
    pub(super) current: Arc<Reloadable<NodeTls>>,
    pub(super) node: NodeId,
    pub(super) cluster: String,
}

impl PeerGuard {
    /// Identifies the node at the other end of a completed handshake. The result includes a
    /// `Proof`, which verifies the peer's chain again whenever it is asked, against the CAs and
    /// revocation lists of that moment.
    fn guarded(&self, stream: TlsStream<Box<dyn Stream>>) -> io::Result<SecuredStream> {
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let leaf = chain.first().ok_or_else(|| io::Error::other("no certificate"))?;
        let node = node_of(leaf, &self.cluster);
        let node = node.map_err(|reason| io::Error::other(not_a_node(&reason)))?;

        let chain: Vec<_> = chain.iter().cloned().map(CertificateDer::into_owned).collect();
        let current = Arc::clone(&self.current);
        let proof = Proof::new(move || current.get().verifiers.verify(&chain).is_ok());
        Ok(SecuredStream { stream: Box::new(Layered(stream)), node: Some(node), proof })
    }
}

impl PeerSecurity for PeerGuard {
    fn dialled(&self, stream: Box<dyn Stream>) -> BoxFuture<'_, io::Result<SecuredStream>> {
        Box::pin(async move {
            // rustls requires a server name, so we pass this node's own, which is neither sent nor
            // checked. Instead, the caller checks that the certificate names the node that it meant
            // to reach.
            let name = server_name(self.node, &self.cluster)
                .ok_or_else(|| io::Error::other(Error::UnsupportedNameType))?;
            let connector = TlsConnector::from(Arc::clone(&self.current.get().dialling));
            self.guarded(connector.connect(name, stream).await?.into())
        })
    }

    fn accepted(&self, stream: Box<dyn Stream>) -> BoxFuture<'_, io::Result<SecuredStream>> {
        Box::pin(async move {
            let acceptor = TlsAcceptor::from(Arc::clone(&self.current.get().accepting));
            self.guarded(acceptor.accept(stream).await?.into())
        })
    }
}

fn not_a_node(reason: &str) -> Error {
    Error::General(format!("the certificate {reason}"))
}
