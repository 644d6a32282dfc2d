//! `oncekey certs`: a private CA and certificates. No file is ever replaced.

use std::{
    fmt,
    fs::{self, DirBuilder},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand, ValueHint};
use oncekey_cli::output;
use oncekey_server::tls::node_name;
use oncekey_types::NodeId;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use time::{Duration, OffsetDateTime};

/// How much clocks may differ.
const SKEW: Duration = Duration::hours(1);

/// Create a private certificate authority (CA) and TLS certificates.
///
/// Nodes on different machines authenticate each other with mutual TLS (mTLS), so each needs a certificate of its own.
/// They also need a server certificate for clients, which they may share. Each subcommand writes a certificate and its
/// private key to --dir, in PEM, and prints the lines to add to the node's configuration.
///
/// Existing files are never overwritten. To renew a certificate, copy ca.pem and ca-key.pem to another folder, create
/// the certificate there, and move both new files into place. A node reloads them within seconds, without a restart.
///
/// Anyone with ca-key.pem can impersonate any node, so keep it off the nodes. A node needs only ca.pem, its own
/// certificate and its own key.
#[derive(Debug, Args)]
#[command(after_help = "\
Set up three nodes, each with a single certificate for peers, operators and clients:

  oncekey certs ca
  for id in 1 2 3; do oncekey certs node --id $id --name node-$id.example.org; done

Rotate the CA without downtime (docs/operate/tls.md):

  oncekey certs ca --dir new
  cat certs/ca.pem new/ca.pem > both.pem      # as tls.peer_ca on every node, then
  oncekey certs node --dir new --id 1         # for every node, then
  # new/ca.pem alone as tls.peer_ca on every node")]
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
    /// Create a CA: ca.pem and ca-key.pem.
    Ca {
        /// Number of days until the certificate expires.
        #[arg(long, value_name = "DAYS", default_value = "3650",
              value_parser = clap::value_parser!(u16).range(1..=36500))]
        days: u16,
    },
    /// Create a node's certificate for mTLS with its peers: node-ID.pem and node-ID-key.pem.
    Node {
        /// The node's id, as in its node.id setting.
        #[arg(long, value_name = "N",
              value_parser = clap::value_parser!(u64).range(1..NodeId::PLACES))]
        id: u64,
        /// The cluster's name, as in the cluster.name setting.
        #[arg(long, value_name = "NAME", default_value = "oncekey")]
        cluster: String,
        /// A host name or IP address at which operators or clients reach the node, so that the certificate is valid for
        /// their connections, too. May be repeated.
        #[arg(long = "name", value_name = "HOST")]
        hosts: Vec<String>,
        /// Number of days until the certificate expires.
        #[arg(long, value_name = "DAYS", default_value = "365",
              value_parser = clap::value_parser!(u16).range(1..=36500))]
        days: u16,
    },
    /// Create a server certificate that nodes present to clients: server.pem and server-key.pem.
    Server {
        /// A host name or IP address at which clients reach the nodes. May be repeated.
        #[arg(long = "name", value_name = "HOST", required = true)]
        names: Vec<String>,
        /// Base name of the two files: NAME.pem and NAME-key.pem.
        #[arg(long = "file-name", value_name = "NAME", default_value = "server", value_parser = file_name)]
        file: String,
        /// Number of days until the certificate expires.
        #[arg(long, value_name = "DAYS", default_value = "365",
              value_parser = clap::value_parser!(u16).range(1..=36500))]
        days: u16,
    },
}

pub(crate) fn run(Arguments { dir, command }: &Arguments) -> Result<()> {
    match command {
        Command::Ca { days } => ca(dir, *days),
        Command::Node { id, cluster, hosts, days } => node(dir, *id, cluster, hosts, *days),
        Command::Server { names, file, days } => server(dir, names, file, *days),
    }
}

fn ca(dir: &Path, days: u16) -> Result<()> {
    let mut params = params(&[], days)?;
    // Distinguishes several CAs of one cluster.
    let name = format!("Oncekey CA {:016x}", rand::random::<u64>());
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let key = KeyPair::generate()?;
    let certificate = params.self_signed(&key)?;
    let files = Files::new(dir, "ca");
    files.write(&certificate.pem(), &key)?;
    output::line(format_args!(
        "Created a CA, valid until {}, in {files}.\n\n\
         For the configuration of every node:\n\n  [tls]\n  peer_ca = {:?}",
        params.not_after.date(),
        files.certificate,
    ));
    Ok(())
}

fn node(dir: &Path, id: u64, cluster: &str, hosts: &[String], days: u16) -> Result<()> {
    let name = node_name(NodeId(id), cluster);
    let mut params = params(&[std::slice::from_ref(&name), hosts].concat(), days)?;
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let files = Files::new(dir, &format!("node-{id}"));
    let until = issue(dir, params, &name, &files)?;
    output::line(format_args!(
        "Created a certificate for {name}, valid until {until}, in {files}.\n\n\
         For the configuration of node {id} of {cluster:?}:\n\n  \
         [tls]\n  peer_certificate = {:?}\n  peer_key = {:?}\n  peer_ca = {:?}",
        files.certificate,
        files.key,
        Files::new(dir, "ca").certificate,
    ));
    if !hosts.is_empty() {
        for prefix in ["admin_", ""] {
            output::line(format_args!("  {prefix}certificate = {:?}", files.certificate));
            output::line(format_args!("  {prefix}key = {:?}", files.key));
        }
    }
    Ok(())
}

fn server(dir: &Path, names: &[String], file: &str, days: u16) -> Result<()> {
    let mut params = params(names, days)?;
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let files = Files::new(dir, file);
    let first = names.first().map_or("", String::as_str);
    let until = issue(dir, params, first, &files)?;
    output::line(format_args!(
        "Created a certificate for {}, valid until {until}, in {files}.\n\n\
         For the configuration of the nodes:\n\n  \
         [tls]\n  certificate = {:?}\n  key = {:?}\n\n\
         Clients need the CA: --ca {:?}",
        names.join(", "),
        files.certificate,
        files.key,
        Files::new(dir, "ca").certificate,
    ));
    Ok(())
}

/// Creates a certificate that the CA in `dir` signs; returns its last day.
fn issue(dir: &Path, mut params: CertificateParams, name: &str, files: &Files) -> Result<String> {
    let ca = Files::new(dir, "ca");
    let read = |path: &Path| {
        fs::read_to_string(path).with_context(|| {
            format!("cannot read {}; create a CA with `oncekey certs ca`", path.display())
        })
    };
    let certificate = read(&ca.certificate)?;
    let key = KeyPair::from_pem(&read(&ca.key)?)
        .with_context(|| format!("{} does not contain a private key", ca.key.display()))?;
    let end = expiry_of(&certificate)
        .with_context(|| format!("{} does not contain a certificate", ca.certificate.display()))?;
    ensure!(end > params.not_before, "the CA in {} has expired", dir.display());
    params.not_after = params.not_after.min(end);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.use_authority_key_identifier_extension = true;
    params.distinguished_name.push(DnType::CommonName, name);
    let issuer = Issuer::from_ca_cert_pem(&certificate, &key)?;
    let own = KeyPair::generate()?;
    let issued = params.signed_by(&own, &issuer)?;
    files.write(&issued.pem(), &own)?;
    Ok(params.not_after.date().to_string())
}

/// When the certificate in `text` expires.
fn expiry_of(text: &str) -> Result<OffsetDateTime> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(text.as_bytes())?;
    Ok(pem.parse_x509()?.validity().not_after.to_datetime())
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
