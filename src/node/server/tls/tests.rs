use std::{fs, io, path::PathBuf, time::Duration};

use oncekey_http::Pem;
use oncekey_raft::environment::{Layered, Proof, SecuredStream};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    RevokedCertParams, SerialNumber, date_time_ymd,
};
use rustls::{
    HandshakeKind, NamedGroup, SupportedProtocolVersion,
    sign::{CertifiedKey, SingleCertAndKey},
    version::{TLS12, TLS13},
};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::*;

struct Ca {
    pem: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Ca {
    fn new(name: &str) -> Self {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate().unwrap();
        let pem = params.self_signed(&key).unwrap().pem();
        Self { pem, issuer: Issuer::new(params, key) }
    }

    /// A CA below this one, whose certificate has the number `serial`.
    fn intermediate(&self, name: &str, serial: u64) -> Self {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.serial_number = Some(serial.into());
        let key = KeyPair::generate().unwrap();
        let pem = params.signed_by(&key, &self.issuer).unwrap().pem();
        Self { pem, issuer: Issuer::new(params, key) }
    }

    /// Writes the certificate of a node with the number `serial` into `dir`.
    fn node(&self, dir: &Path, node: u64, serial: u64) -> NodeFiles {
        self.issue(dir, &[&name(node)], |params| {
            params.serial_number = Some(SerialNumber::from(serial));
        })
    }

    /// Writes a certificate for `names`, changed by `change`, into `dir`.
    fn issue(
        &self,
        dir: &Path,
        names: &[&str],
        change: impl FnOnce(&mut CertificateParams),
    ) -> NodeFiles {
        let names: Vec<_> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut params = CertificateParams::new(names).unwrap();
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        change(&mut params);
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        let files = files(dir);
        fs::write(&files.own.key, key.serialize_pem()).unwrap();
        fs::write(&files.own.certificate, certificate.pem()).unwrap();
        fs::write(&files.authorities, &self.pem).unwrap();
        files
    }

    /// A list that revokes the certificate with the number `serial`.
    fn revoke(&self, serial: u64) -> String {
        let revoked = RevokedCertParams {
            serial_number: SerialNumber::from(serial),
            revocation_time: date_time_ymd(2024, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: date_time_ymd(2024, 1, 1),
            next_update: date_time_ymd(2124, 1, 1),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: vec![revoked],
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(&self.issuer).unwrap().pem().unwrap()
    }
}

fn name(node: u64) -> String {
    node_name(NodeId(node), "test")
}

fn files(dir: &Path) -> NodeFiles {
    NodeFiles {
        own: CertificateFiles { certificate: dir.join("node.pem"), key: dir.join("node-key.pem") },
        authorities: dir.join("ca.pem"),
        revoked: None,
    }
}

/// A node's certificate and its files.
struct Node {
    dir: TempDir,
    certificates: Certificates,
}

impl Node {
    fn try_new(node: u64, make: impl FnOnce(&Path) -> NodeFiles) -> Result<Self, LoadError> {
        Self::listening_at("127.0.0.1:8080", node, make)
    }

    fn listening_at(
        advertised: &str,
        node: u64,
        make: impl FnOnce(&Path) -> NodeFiles,
    ) -> Result<Self, LoadError> {
        let listener = advertised.parse().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let tls = Tls {
            public_min_version: super::MinVersion::Tls12,
            public: None,
            node: Some(make(dir.path())),
            poll_interval: Duration::from_secs(10),
            expiry_warning: Duration::from_secs(1),
        };
        let certificates = Certificates::load(&tls, NodeId(node), "test", listener, advertised)?;
        Ok(Self { dir, certificates })
    }

    fn new(node: u64, ca: &Ca) -> Self {
        Self::try_new(node, |dir| ca.node(dir, node, node)).unwrap()
    }

    fn certificate(&self) -> &Certificate {
        &self.certificates.all[0]
    }
}

/// The node that the peer has proved to be.
type Proved = io::Result<(NodeId, Proof)>;

/// Has `one` dial `other` and exchange a byte; returns what each knows about the other.
async fn connect(one: &Node, other: &Node) -> (Proved, Proved) {
    let (here, there) = duplex(64 * 1024);
    let here = Box::new(Layered(here));
    let there = Box::new(Layered(there));
    let guards =
        (one.certificates.peer_security().unwrap(), other.certificates.peer_security().unwrap());
    let talk = async |SecuredStream { mut stream, node, proof }: SecuredStream| {
        stream.write_u8(7).await?;
        stream.flush().await?;
        // A refusal of the other end arrives here.
        stream.read_u8().await?;
        Ok((node.unwrap(), proof))
    };
    let dialling = async { talk(guards.0.dialled(here).await?).await };
    let accepting = async { talk(guards.1.accepted(there).await?).await };
    tokio::join!(dialling, accepting)
}

async fn agree(one: &Node, other: &Node) -> bool {
    for (dialling, accepting) in [(one, other), (other, one)] {
        if !matches!(connect(dialling, accepting).await, (Ok(_), Ok(_))) {
            return false;
        }
    }
    true
}

#[tokio::test]
async fn nodes_authenticate_each_other() {
    let ours = Ca::new("same name");
    let theirs = Ca::new("same name");
    let first = Node::new(1, &ours);
    let second = Node::new(2, &ours);
    let (dialled, accepted) = connect(&first, &second).await;
    assert_eq!((dialled.unwrap().0, accepted.unwrap().0), (NodeId(2), NodeId(1)));

    let outsider = Node::new(2, &theirs);
    for (dialling, accepting) in [(&first, &outsider), (&outsider, &first)] {
        let (dialled, accepted) = connect(dialling, accepting).await;
        assert!(dialled.is_err() && accepted.is_err());
    }
    let (mut here, there) = duplex(64 * 1024);
    here.write_all(b"a frame without TLS").await.unwrap();
    let peer_security = first.certificates.peer_security().unwrap();
    assert!(peer_security.accepted(Box::new(Layered(there))).await.is_err());
}

#[test]
fn a_certificate_that_other_nodes_would_refuse_is_refused_at_once() {
    let ca = Ca::new("one");
    let refusal = |make: &dyn Fn(&Path) -> NodeFiles| match Node::try_new(1, make) {
        Ok(_) => panic!("the certificate was accepted"),
        Err(error) => error.to_string(),
    };
    let own = name(1);
    let other = name(2);
    let no_node = "names no node of the cluster \"test\"";
    for (names, reason) in [
        (&[&*other][..], "is that of node 2, this is node 1"),
        (&[&*own, &*other], "names more than one node"),
        (&["*.test.oncekey"], no_node),
        (&["node-1.prod.oncekey"], no_node),
        (&["127.0.0.1"], no_node),
        (&[], no_node),
    ] {
        let error = refusal(&|dir| ca.issue(dir, names, |_| {}));
        assert!(error.ends_with(reason), "{error}");
    }
    let further = ["a.example", &own, "10.0.0.1"];
    assert!(Node::try_new(1, |dir| ca.issue(dir, &further, |_| {})).is_ok());

    // An error names the file, and contains nothing of a key.
    let key = "-----BEGIN PRIVATE KEY-----\nc2VjcmV0!\n-----END PRIVATE KEY-----\n";
    let other_key = KeyPair::generate().unwrap().serialize_pem();
    let other_ca = Ca::new("another").pem;
    type File = fn(&NodeFiles) -> &PathBuf;
    let own: File = |files| &files.own.certificate;
    let own_key: File = |files| &files.own.key;
    let authorities: File = |files| &files.authorities;
    for (file, text, reason) in [
        (own_key, key, "node-key.pem has a damaged PEM block"),
        (own_key, &*other_key, "node.pem cannot be used with"),
        (own, "", "node.pem is empty or not PEM"),
        (authorities, "x", "ca.pem is empty or not PEM"),
        (authorities, &*other_ca, "would be refused by the other nodes"),
    ] {
        let error = refusal(&|dir| {
            let files = ca.node(dir, 1, 1);
            fs::write(file(&files), text).unwrap();
            files
        });
        assert!(error.contains(reason) && !error.contains("c2Vj"), "{error}");
    }
    let usage = refusal(&|dir| {
        ca.issue(dir, &[&name(1)], |params| {
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        })
    });
    assert!(usage.contains("would be refused by the other nodes"), "{usage}");
    assert!(refusal(&files).contains("node.pem: No such file"));
}

#[tokio::test]
async fn a_ca_is_replaced_while_nodes_stay_connected() {
    let old = Ca::new("old");
    let new = Ca::new("new");
    let nodes = [Node::new(1, &old), Node::new(2, &old)];
    let both = format!("{}{}", old.pem, new.pem);
    // Trust both, then issue new certificates, then trust the new one only.
    for (authorities, is_issued) in [(&both, false), (&both, true), (&new.pem, false)] {
        for (node, id) in nodes.iter().zip(1..) {
            if is_issued {
                new.node(node.dir.path(), id, 10 + id);
            }
            fs::write(files(node.dir.path()).authorities, authorities).unwrap();
            node.certificate().reload();
            assert!(agree(&nodes[0], &nodes[1]).await);
        }
    }
    assert_eq!(nodes[0].certificate().reloads(), (3, 0));
    assert!(!agree(&Node::new(3, &old), &nodes[0]).await, "the old CA is still trusted");
}

#[tokio::test]
async fn an_invalid_file_leaves_the_old_certificate_in_use() {
    let ca = Ca::new("one");
    let first = Node::new(1, &ca);
    let second = Node::new(2, &ca);
    let certificate = files(first.dir.path()).own.certificate;
    let valid = fs::read(&certificate).unwrap();
    fs::write(&certificate, "half of a").unwrap();
    first.certificate().reload();
    first.certificate().reload();
    assert_eq!(first.certificate().reloads(), (0, 1), "a failure counts once");
    assert!(agree(&first, &second).await);
    fs::write(&certificate, valid).unwrap();
    first.certificate().reload();
    assert_eq!(first.certificate().reloads(), (0, 1), "nothing has changed");
    let before = first.certificate().validity().expires;
    ca.issue(first.dir.path(), &[&name(1)], |params| params.not_after = date_time_ymd(2100, 1, 1));
    first.certificate().reload();
    assert_eq!(first.certificate().reloads(), (1, 1));
    assert!(first.certificate().validity().expires < before);
    assert!(agree(&first, &second).await);
}

#[tokio::test]
async fn a_revoked_certificate_is_refused_and_no_longer_a_proof() {
    let ca = Ca::new("one");
    let thief = Node::new(3, &ca);
    let node = Node::try_new(1, |dir| {
        let list = dir.join("crl.pem");
        fs::write(&list, ca.revoke(99)).unwrap();
        NodeFiles { revoked: Some(list), ..ca.node(dir, 1, 1) }
    });
    let node = node.unwrap();
    let (_, accepted) = connect(&thief, &node).await;
    let (dialled, _) = connect(&node, &thief).await;
    let proofs = [accepted.unwrap().1, dialled.unwrap().1];
    assert!(proofs.iter().all(Proof::holds));
    fs::write(node.dir.path().join("crl.pem"), ca.revoke(3)).unwrap();
    node.certificate().reload();
    assert!(!proofs.iter().any(Proof::holds));
    assert!(connect(&thief, &node).await.1.is_err());
    assert!(connect(&node, &thief).await.0.is_err());

    fs::write(node.dir.path().join("crl.pem"), Ca::new("other").revoke(99)).unwrap();
    node.certificate().reload();
    assert!(node.certificate().reload_error().unwrap().contains("no revocation list from a CA"));
    assert!(connect(&thief, &node).await.1.is_err());
}

#[tokio::test]
async fn a_revocation_takes_effect_even_if_it_names_the_node_or_comes_with_a_bad_certificate() {
    let ca = Ca::new("one");
    let node = Node::try_new(1, |dir| {
        let list = dir.join("crl.pem");
        fs::write(&list, ca.revoke(99)).unwrap();
        NodeFiles { revoked: Some(list), ..ca.node(dir, 1, 1) }
    });
    let node = node.unwrap();
    let list = node.dir.path().join("crl.pem");

    // The thief's certificate has the same serial number, so that one entry revokes both.
    let thief = Node::try_new(3, |dir| ca.node(dir, 3, 1)).unwrap();
    fs::write(&list, ca.revoke(1)).unwrap();
    node.certificate().reload();
    assert!(connect(&thief, &node).await.1.is_err());
    assert!(node.certificate().reload_error().unwrap().contains("is revoked"));

    let other = Node::new(2, &ca);
    fs::write(files(node.dir.path()).own.certificate, "half of a").unwrap();
    fs::write(&list, ca.revoke(2)).unwrap();
    node.certificate().reload();
    assert!(connect(&other, &node).await.1.is_err());
}

#[test]
fn a_renewed_certificate_that_clients_could_refuse_is_not_used() {
    let ca = Ca::new("one");
    let own = name(1);
    let both = [own.as_str(), "keys.example.org"];
    let node = Node::try_new(1, |dir| ca.issue(dir, &both, |_| {})).unwrap();
    let renew = |names: &[&str], first_year, last_year| {
        ca.issue(node.dir.path(), names, |params| {
            params.not_before = date_time_ymd(first_year, 1, 1);
            params.not_after = date_time_ymd(last_year, 1, 1);
        });
        node.certificate().reload();
        node.certificate().reload_error()
    };

    assert!(renew(&[&own], 2020, 2100).unwrap().contains("is not valid for keys.example.org"));
    assert!(renew(&both, 2020, 2021).unwrap().contains("has expired"));
    assert!(renew(&both, 2099, 2100).unwrap().contains("is not valid yet"));
    assert_eq!(node.certificate().reloads().0, 0);
    assert_eq!(renew(&[&own, "*.example.org"], 2020, 2100), None);
    assert_eq!(node.certificate().reloads().0, 1);
}

#[tokio::test]
async fn an_expiring_operator_is_remembered_until_the_certificate_is_revoked_or_long_expired() {
    let ca = Ca::new("one");
    let node = Node::try_new(1, |dir| {
        fs::write(dir.join("crl.pem"), ca.revoke(99)).unwrap();
        NodeFiles { revoked: Some(dir.join("crl.pem")), ..ca.node(dir, 1, 1) }
    });
    let node = node.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let end = date_time_ymd(2100, 1, 1);
    let files = ca.issue(dir.path(), &["operator.test.oncekey"], |params| {
        params.serial_number = Some(7.into());
        params.not_after = end;
    });
    let certificate = Arc::new(present(&node, &files.own, &TLS13).await.unwrap());

    let day = Duration::from_secs(24 * 60 * 60);
    let warns = |days: i64| {
        let now = end.unix_timestamp() + days * 24 * 60 * 60;
        let now = UnixSeconds(now.try_into().unwrap());
        node.certificates.expiring_operator(now, 14 * day).is_some()
    };
    let revoke = |serial| {
        fs::write(node.dir.path().join("crl.pem"), ca.revoke(serial)).unwrap();
        node.certificate().reload();
    };

    node.certificates.verify_operator(&certificate).unwrap();
    revoke(98);
    assert_eq!([-15, -13, 6, 8].map(warns), [false, true, true, false]);
    node.certificates.verify_operator(&certificate).unwrap();
    revoke(7);
    assert!(!warns(-13));
}

#[test]
fn a_start_and_a_dry_run_refuse_a_certificate_that_clients_would_refuse() {
    let ca = Ca::new("one");
    let own = name(1);
    for (host, first_year, last_year, reason) in [
        ("192.0.2.2", 2020, 2100, "is not valid for the advertised host 192.0.2.1"),
        ("192.0.2.1", 2020, 2021, "has expired"),
        ("192.0.2.1", 2099, 2100, "is not valid yet"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let files = ca.issue(dir.path(), &[&own, host], |params| {
            params.not_before = date_time_ymd(first_year, 1, 1);
            params.not_after = date_time_ymd(last_year, 1, 1);
        });
        let error = Node::listening_at("192.0.2.1:8080", 1, |_| files.clone()).err().unwrap();
        assert!(error.to_string().contains(reason) && !error.is_foreign, "{error}");
        assert_eq!(inspect::server(&files.own, Some("192.0.2.1:8080")), [error]);
    }
}

#[tokio::test]
async fn each_list_of_a_file_takes_effect_or_the_file_is_refused() {
    let (old, new) = (Ca::new("old"), Ca::new("new"));
    let with_lists = |lists: String| {
        Node::try_new(1, |dir| {
            let files = old.node(dir, 1, 1);
            fs::write(&files.authorities, format!("{}{}", old.pem.trim_end(), new.pem)).unwrap();
            fs::write(dir.join("crl.pem"), lists).unwrap();
            NodeFiles { revoked: Some(dir.join("crl.pem")), ..files }
        })
    };

    let node = with_lists(format!("{}\u{feff}{}", old.revoke(99), new.revoke(7))).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let thief = new.issue(dir.path(), &["operator.test.oncekey"], |params| {
        params.serial_number = Some(7.into());
    });
    let presented = Arc::new(present(&node, &thief.own, &TLS13).await.unwrap());
    assert_eq!(node.certificates.verify_operator(&presented).unwrap_err(), "is revoked");

    // A reload keeps the list of a CA that is still trusted.
    fs::write(node.dir.path().join("crl.pem"), old.revoke(99)).unwrap();
    node.certificate().reload();
    assert!(node.certificate().reload_error().unwrap().contains("would undo revocations"));
    assert_eq!(node.certificates.verify_operator(&presented).unwrap_err(), "is revoked");

    let error = with_lists(old.revoke(98) + &old.revoke(99)).err().unwrap();
    assert!(error.to_string().contains("has two lists of the CA CN=old"), "{error}");
    let error = with_lists(old.revoke(99) + &Ca::new("new").revoke(7)).err().unwrap();
    assert!(error.to_string().contains("give each CA a name of its own"), "{error}");
}

/// Puts the certificate of `ca` behind the one in `files`.
fn add_to_chain(files: &NodeFiles, ca: &Ca) {
    let leaf = fs::read_to_string(&files.own.certificate).unwrap();
    fs::write(&files.own.certificate, leaf + &ca.pem).unwrap();
}

#[tokio::test]
async fn a_revoked_intermediate_ca_certifies_nobody_even_if_it_is_among_the_cas() {
    let root = Ca::new("root");
    let middle = root.intermediate("middle", 7);
    let dir = tempfile::tempdir().unwrap();
    let operator = middle.issue(dir.path(), &["operator.test.oncekey"], |_| {});
    add_to_chain(&operator, &middle);

    for (also_trusted, serial) in [("", 99), ("", 7), (&middle.pem, 99), (&middle.pem, 7)] {
        let node = Node::try_new(1, |dir| {
            let files = root.node(dir, 1, 1);
            fs::write(&files.authorities, format!("{also_trusted}{}", root.pem)).unwrap();
            fs::write(dir.join("crl.pem"), root.revoke(serial)).unwrap();
            NodeFiles { revoked: Some(dir.join("crl.pem")), ..files }
        });
        let node = node.unwrap();
        let presented = Arc::new(present(&node, &operator.own, &TLS13).await.unwrap());
        let refusal = node.certificates.verify_operator(&presented).err();
        assert_eq!(refusal.as_deref(), (serial == 7).then_some("is revoked"));
    }
}

#[test]
fn a_renewed_certificate_for_clients_keeps_its_intermediate_ca() {
    let middle = Ca::new("root").intermediate("middle", 7);
    let issue = |dir: &Path| middle.issue(dir, &[&name(1), "192.0.2.1"], |_| {});
    let node = Node::listening_at("192.0.2.1:8080", 1, |dir| {
        let files = issue(dir);
        add_to_chain(&files, &middle);
        files
    });
    let node = node.unwrap();

    let renewed = issue(node.dir.path());
    node.certificate().reload();
    assert!(node.certificate().reload_error().unwrap().contains("lacks an intermediate CA"));
    add_to_chain(&renewed, &middle);
    node.certificate().reload();
    assert_eq!(node.certificate().reload_error(), None);
}

#[test]
fn nodes_report_the_same_only_if_they_trust_and_revoke_the_same() {
    let ca = Ca::new("one");
    let reported = |list: String, other_ca: &str| {
        let node = Node::try_new(1, |dir| {
            let files = ca.node(dir, 1, 1);
            fs::write(&files.authorities, format!("{other_ca}{}", ca.pem)).unwrap();
            fs::write(dir.join("crl.pem"), list).unwrap();
            NodeFiles { revoked: Some(dir.join("crl.pem")), ..files }
        });
        Vec::from_iter(node.unwrap().certificates.fingerprints())
    };

    let first = reported(ca.revoke(98), "");
    assert_eq!(reported(ca.revoke(98), &ca.pem), first);
    assert_ne!(reported(ca.revoke(99), ""), first);
    assert_ne!(reported(ca.revoke(98), &Ca::new("two").pem), first);
}

/// Connects to the admin listener of node 1 with `own`, and returns what that learns.
async fn present(
    node: &Node,
    own: &CertificateFiles,
    version: &'static SupportedProtocolVersion,
) -> io::Result<ClientCertificate> {
    let files::Pair { chain, key, .. } = files::pair(own).unwrap();
    let key = files::provider().key_provider.load_private_key(key).unwrap();
    let ca = files(node.dir.path()).authorities;
    let client = ClientConfig::builder_with_provider(oncekey_http::crypto_provider().into())
        .with_protocol_versions(&[version])
        .unwrap()
        .with_root_certificates(
            files::authorities(&ca, Pem::parse(&fs::read(&ca)?).unwrap()).unwrap(),
        )
        .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain, key))));
    let server = node.certificates.for_operators().unwrap();

    let (here, there) = duplex(64 * 1024);
    let dialling = TlsConnector::from(Arc::new(client)).connect(name(1).try_into().unwrap(), here);
    let (_dialled, accepted) = tokio::join!(dialling, TlsAcceptor::from(server()).accept(there));
    Ok(ClientCertificate::of(accepted?.get_ref().1).unwrap())
}

#[tokio::test]
async fn only_a_valid_certificate_for_the_operators_name_and_its_key_make_an_operator() {
    let ca = Ca::new("one");
    let node = Node::try_new(1, |dir| {
        fs::write(dir.join("crl.pem"), ca.revoke(99)).unwrap();
        NodeFiles { revoked: Some(dir.join("crl.pem")), ..ca.node(dir, 1, 1) }
    });
    let node = node.unwrap();
    let verify = |presented: &_| node.certificates.operators().unwrap().verify(presented);
    let dir = tempfile::tempdir().unwrap();
    let operator = "operator.test.oncekey";
    for (ca, name, last_year, reason) in [
        (&ca, operator, 2020, "has expired"),
        (&Ca::new("one"), operator, 2100, "is not signed by a CA"),
        (&ca, "node-2.test.oncekey", 2100, "is not for an operator"),
        (&ca, "*.test.oncekey", 2100, "is not for an operator"),
        (&ca, "operator.prod.oncekey", 2100, "is not for an operator"),
    ] {
        let end = date_time_ymd(last_year, 1, 1);
        let files = ca.issue(dir.path(), &[name], |params| params.not_after = end);
        let error = verify(&present(&node, &files.own, &TLS13).await.unwrap()).unwrap_err();
        assert!(error.starts_with(reason), "{name}: {error}");
    }

    let files = ca.issue(dir.path(), &[operator], |params| params.serial_number = Some(7.into()));
    let open = present(&node, &files.own, &TLS13).await.unwrap();
    assert_eq!(verify(&open), Ok(()));
    assert!(present(&node, &files.own, &TLS12).await.is_err(), "TLS 1.2 is for clients only");
    assert!(name::node_of(&files::pair(&files.own).unwrap().chain[0], "test").is_err());

    fs::write(&files.own.key, KeyPair::generate().unwrap().serialize_pem()).unwrap();
    assert!(present(&node, &files.own, &TLS13).await.is_err(), "the key is not checked");

    fs::write(node.dir.path().join("crl.pem"), ca.revoke(7)).unwrap();
    node.certificate().reload();
    assert_eq!(verify(&open).unwrap_err(), "is revoked");
}

#[test]
fn the_certificate_of_the_node_serves_clients_beyond_loopback() {
    let Node { certificates, .. } = Node::new(1, &Ca::new("one"));
    for (listener, has_tls) in [("0.0.0.0:1", true), ("127.0.0.1:1", false), ("[::1]:1", false)] {
        assert_eq!(certificates.for_clients(listener.parse().unwrap()).is_some(), has_tls);
    }
}

/// Returns the key exchange that `server` agrees on with the client that `dial` starts, and whether
/// the client has had to send a second hello.
async fn key_exchange<T>(
    server: &Arc<ServerConfig>,
    dial: impl AsyncFnOnce(DuplexStream) -> io::Result<T>,
) -> (NamedGroup, bool) {
    let (here, there) = duplex(64 * 1024);
    let (dialled, accepted) =
        tokio::join!(dial(here), TlsAcceptor::from(Arc::clone(server)).accept(there));
    assert!(dialled.is_ok());

    let (_, connection) = accepted.unwrap().into_inner();
    let was_retried = connection.handshake_kind() == Some(HandshakeKind::FullWithHelloRetryRequest);
    (connection.negotiated_key_exchange_group().unwrap().name(), was_retried)
}

#[tokio::test]
async fn every_kind_of_connection_has_a_post_quantum_key_exchange_if_the_client_offers_one() {
    let ca = Ca::new("one");
    let node = Node::new(1, &ca);
    let own = node.certificates.own.as_ref().unwrap().get();
    let host = name(1);
    let files::Pair { chain, key, .. } = files::pair(&files(node.dir.path()).own).unwrap();
    let certificate = CertifiedKey::from_der(chain, key, &files::provider()).unwrap();
    let certificate = Arc::new(SingleCertAndKey::from(certificate));
    let connect = async |config: Arc<ClientConfig>, stream| {
        TlsConnector::from(config).connect(host.clone().try_into().unwrap(), stream).await
    };

    // Our own clients are the library, the operator's commands, and another node.
    let library = oncekey_http::Tls::from_pem(ca.pem.as_bytes()).unwrap();
    let operator = library.clone().with_client_certificate(certificate.clone());
    let agreed = [
        key_exchange(&own.public, async |stream| library.connect(&host, stream).await).await,
        key_exchange(&own.admin, async |stream| operator.connect(&host, stream).await).await,
        key_exchange(&own.accepting, async |stream| connect(own.dialling.clone(), stream).await)
            .await,
    ];
    assert_eq!(agreed, [(NamedGroup::X25519MLKEM768, false); 3]);

    for curve in [NamedGroup::X25519, NamedGroup::secp256r1, NamedGroup::secp384r1] {
        let mut provider = oncekey_http::crypto_provider();
        provider.kx_groups.retain(|group| group.name() == curve);
        let roots =
            files::authorities(node.dir.path(), Pem::parse(ca.pem.as_bytes()).unwrap()).unwrap();
        let classical = ClientConfig::builder_with_provider(provider.into())
            .with_protocol_versions(&[&TLS13])
            .unwrap()
            .with_root_certificates(roots)
            .with_client_cert_resolver(certificate.clone());
        let classical = Arc::new(classical);
        for server in [&own.public, &own.admin, &own.accepting] {
            let agreed =
                key_exchange(server, async |stream| connect(classical.clone(), stream).await);
            assert_eq!(agreed.await, (curve, false));
        }
    }
}
