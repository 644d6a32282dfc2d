//! `oncekey certs`: creates a private CA, and issues and revokes certificates. The revocation list
//! is the only file that these commands ever overwrite.

mod ca;

use std::{
    fmt,
    fs::DirBuilder,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand, ValueHint};
use oncekey_cli::output;
use oncekey_server::tls::{node_name, operator_name};
use oncekey_types::{Escaped, NodeId};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose,
};
use time::{Duration, OffsetDateTime};

use self::ca::{CRL_FILE, Ca, Issued, SKEW, generate_key};

/// Create a private certificate authority (CA) and TLS certificates.
///
/// Each node needs a certificate of its own, which it presents to other nodes, operators and
/// clients. Operators authenticate with a client certificate from the same CA. All files are in
/// --dir, in PEM.
///
/// Existing certificates are never overwritten. To renew a certificate, copy ca.pem and ca-key.pem
/// to another folder, create the certificate there, and move both new files into place. A node
/// reloads them within seconds, without a restart.
///
/// Anyone with ca-key.pem can impersonate any node or operator, so keep it off the nodes. A node
/// needs only ca.pem, crl.pem, its own certificate and its own key.
#[derive(Debug, Args)]
#[command(after_help = "\
Set up three nodes and an operator:

  oncekey certs ca
  for id in 1 2 3; do oncekey certs node --id $id --name node-$id.example.org; done
  oncekey certs operator

See docs/operate/tls.md to renew certificates and to rotate the CA.")]
pub(crate) struct Arguments {
    /// Directory that holds the CA and receives the new files. Created if missing.
    #[arg(long, value_name = "DIR", global = true, default_value = "./certs",
          value_hint = ValueHint::DirPath)]
    dir: PathBuf,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a CA: ca.pem, ca-key.pem, and its empty revocation list crl.pem.
    ///
    /// If the directory has a CA from another tool, only the list is created.
    Ca {
        /// Number of days until the certificate expires.
        #[arg(long, value_name = "DAYS", default_value = "3650",
              value_parser = clap::value_parser!(u16).range(1..=36500))]
        days: u16,
    },
    /// Create a node's certificate: node-ID.pem and node-ID-key.pem.
    Node {
        /// The node's id, as in its node.id setting.
        #[arg(long, value_name = "N",
              value_parser = clap::value_parser!(u64).range(1..NodeId::PLACES))]
        id: u64,
        /// The cluster's name, as in the cluster.name setting.
        #[arg(long, value_name = "NAME", default_value = "oncekey")]
        cluster: String,
        /// A host name or IP address at which operators or clients reach the node, so that the
        /// certificate is valid for their connections, too. May be repeated.
        #[arg(long = "name", value_name = "HOST")]
        hosts: Vec<String>,
        #[command(flatten)]
        lifetime: Lifetime,
    },
    /// Create an operator's certificate, together with its key in one file: operator.pem.
    Operator {
        /// The cluster's name, as in the cluster.name setting.
        #[arg(long, value_name = "NAME", default_value = "oncekey")]
        cluster: String,
        /// Base name of the file: NAME.pem. Give each person and each job a certificate of its own.
        #[arg(long = "file-name", value_name = "NAME", default_value = "operator", value_parser = file_name)]
        file: String,
        #[command(flatten)]
        lifetime: Lifetime,
    },
    /// Add the certificate of an operator or a node to the revocation list crl.pem.
    Revoke {
        /// The certificate to revoke. If the file has several, all are revoked, except CAs.
        #[arg(value_name = "FILE", value_hint = ValueHint::FilePath)]
        certificate: PathBuf,
    },
    /// Create a certificate that serves only clients, for example for a proxy: server.pem and
    /// server-key.pem.
    Server {
        /// A host name or IP address at which clients reach the nodes. May be repeated.
        #[arg(long = "name", value_name = "HOST", required = true)]
        names: Vec<String>,
        /// Base name of the two files: NAME.pem and NAME-key.pem.
        #[arg(long = "file-name", value_name = "NAME", default_value = "server", value_parser = file_name)]
        file: String,
        #[command(flatten)]
        lifetime: Lifetime,
    },
}

#[derive(Debug, Args)]
struct Lifetime {
    /// Number of days until the certificate expires.
    #[arg(long, value_name = "DAYS", default_value = "365",
          value_parser = clap::value_parser!(u16).range(1..=36500))]
    days: u16,
}

pub(crate) fn run(Arguments { dir, command }: &Arguments) -> Result<()> {
    match command {
        Command::Ca { days } => ca(dir, *days),
        Command::Node { id, cluster, hosts, lifetime } => {
            node(dir, *id, cluster, hosts, lifetime.days)
        }
        Command::Operator { cluster, file, lifetime } => {
            operator(dir, cluster, file, lifetime.days)
        }
        Command::Revoke { certificate } => revoke(dir, certificate),
        Command::Server { names, file, lifetime } => server(dir, names, file, lifetime.days),
    }
}

fn ca(dir: &Path, days: u16) -> Result<()> {
    let list = dir.join(CRL_FILE);
    if Files::new(dir, "ca").key.exists() && !list.exists() {
        Ca::open(dir)?.create_list()?;
        output::line(format_args!("Kept the CA, and created its empty revocation list {list:?}."));
        return Ok(());
    }

    let mut params = params(&[], days)?;
    // The random part tells the old and the new CA apart during a rotation.
    let name = format!("Oncekey CA {:016x}", rand::random::<u64>());
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];

    let key = generate_key()?;
    let certificate = params.self_signed(&key)?;
    let files = Files::new(dir, "ca");
    files.write(&certificate.pem(), &key)?;
    Ca::open(dir)?.create_list()?;

    output::line(format_args!(
        "Created a CA, valid until {}, in {files}.",
        params.not_after.date()
    ));
    Ok(())
}

fn node(dir: &Path, id: u64, cluster: &str, hosts: &[String], days: u16) -> Result<()> {
    let name = node_name(NodeId(id), cluster);
    let mut params = params(&[std::slice::from_ref(&name), hosts].concat(), days)?;
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];

    let Issued { pem, key, until } = Ca::open(dir)?.issue(params, &name)?;
    let files = Files::new(dir, &format!("node-{id}"));
    files.write(&pem, &key)?;

    output::line(format_args!(
        "Created a certificate for {name}, valid until {until}, in {files}.\n\n\
         For the configuration of node {id} of {cluster:?}:\n\n  \
         [tls]\n  certificate = {:?}\n  key = {:?}\n  ca = {:?}\n  crl = {:?}",
        files.certificate,
        files.key,
        Files::new(dir, "ca").certificate,
        dir.join(CRL_FILE),
    ));
    Ok(())
}

fn operator(dir: &Path, cluster: &str, name: &str, days: u16) -> Result<()> {
    let mut params = params(&[operator_name(cluster)], days)?;
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];

    let Issued { pem, key, until } = Ca::open(dir)?.issue(params, name)?;
    let file = Files::new(dir, name).certificate;
    output::file(&file, 0o600, (pem + &key.serialize_pem()).as_bytes())?;

    output::line(format_args!(
        "Created a certificate for an operator of {cluster:?}, valid until {until}. The file has \
         the key, too, so keep it secret.\n\nFor your commands: --certificate {file:?}"
    ));
    Ok(())
}

fn server(dir: &Path, names: &[String], file: &str, days: u16) -> Result<()> {
    let mut params = params(names, days)?;
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];

    let first = names.first().map_or("", String::as_str);
    let Issued { pem, key, until } = Ca::open(dir)?.issue(params, first)?;
    let files = Files::new(dir, file);
    files.write(&pem, &key)?;

    output::line(format_args!(
        "Created a certificate for {}, valid until {until}, in {files}.\n\n\
         For the configuration of the nodes:\n\n  \
         [tls]\n  public_certificate = {:?}\n  public_key = {:?}\n\n\
         Clients need the CA: --ca {:?}",
        names.join(", "),
        files.certificate,
        files.key,
        Files::new(dir, "ca").certificate,
    ));
    Ok(())
}

fn revoke(dir: &Path, file: &Path) -> Result<()> {
    let subjects = Ca::open(dir)?.revoke(file)?.join(" and ");
    output::line(format_args!(
        "Added {} to {:?}. A node refuses the certificate once its tls.crl is a copy of this file, \
         so copy it to every node now. If the nodes trust several CAs, join it with their lists.",
        Escaped(&subjects),
        dir.join(CRL_FILE)
    ));
    Ok(())
}

fn params(names: &[String], days: u16) -> Result<CertificateParams> {
    let mut params = CertificateParams::new(names)?;
    let now = OffsetDateTime::now_utc();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.not_before = now - SKEW;
    params.not_after = now + Duration::days(days.into());
    Ok(params)
}

struct Files {
    certificate: PathBuf,
    key: PathBuf,
}

impl Files {
    fn new(dir: &Path, name: &str) -> Self {
        Self {
            certificate: dir.join(format!("{name}.pem")),
            key: dir.join(format!("{name}-key.pem")),
        }
    }

    fn write(&self, certificate: &str, key: &KeyPair) -> Result<()> {
        if let Some(dir) = self.key.parent() {
            let made = DirBuilder::new().recursive(true).mode(0o700).create(dir);
            made.with_context(|| format!("cannot create {}", dir.display()))?;
        }

        for file in [&self.certificate, &self.key] {
            ensure!(
                !file.exists(),
                "{} already exists and will not be overwritten",
                file.display()
            );
        }

        output::file(&self.key, 0o600, key.serialize_pem().as_bytes())?;
        output::file(&self.certificate, 0o644, certificate.as_bytes())
    }
}

impl fmt::Display for Files {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} and {}", self.certificate.display(), self.key.display())
    }
}

fn file_name(text: &str) -> Result<String, String> {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if text.is_empty() || !text.bytes().all(plain) || text.starts_with('.') {
        return Err(format!(
            "{text:?} must consist of letters, digits, '-', '_' and '.', and must not start with '.'"
        ));
    }
    Ok(text.to_owned())
}
