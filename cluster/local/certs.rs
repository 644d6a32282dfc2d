//! Certificates of a cluster on this machine, created by the program that the nodes run.

use std::{
    ffi::OsStr,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use oncekey_admin::{certificate::OperatorCertificate, http::Http};
use oncekey_client::{http::Tls, internal::Connector};
use oncekey_types::NodeId;
use toml::Value;

/// A folder with a certificate authority and its certificates.
#[derive(Clone, Debug)]
pub struct Certs {
    program: PathBuf,
    dir: PathBuf,
    cluster: String,
}

impl Certs {
    /// Uses `program` to create whichever of these are missing in `dir`: the CA, a server
    /// certificate for 127.0.0.1 and localhost, and an operator's certificate.
    ///
    /// # Errors
    ///
    /// Fails if `oncekey certs` cannot be run or reports an error.
    pub fn make(program: &Path, dir: &Path, cluster: &str) -> Result<Self> {
        let certs =
            Self { program: program.to_owned(), dir: dir.to_owned(), cluster: cluster.to_owned() };

        if !certs.ca().exists() {
            certs.run(["ca"])?;
        }
        if !certs.file("server.pem").exists() {
            certs.run(["server", "--name", "127.0.0.1", "--name", "localhost"])?;
        }
        if !certs.operator().exists() {
            certs.run(["operator", "--cluster", cluster])?;
        }

        Ok(certs)
    }

    /// Like [`make`](Self::make), for a second CA of the same cluster in the sibling folder `name`.
    pub fn another(&self, name: &str) -> Result<Self> {
        Self::make(&self.program, &self.dir.with_file_name(name), &self.cluster)
    }

    pub fn ca(&self) -> PathBuf {
        self.file("ca.pem")
    }

    /// The file with an operator's certificate and key.
    pub fn operator(&self) -> PathBuf {
        self.file("operator.pem")
    }

    /// Returns an HTTP client that presents the operator's certificate, and trusts the CAs in `ca`.
    pub(crate) fn operator_client(&self, ca: &Path) -> Result<Http> {
        let pem = fs::read(ca).with_context(|| format!("cannot read {}", ca.display()))?;
        let tls = OperatorCertificate::read(&[self.operator()])?.add_to(Tls::from_pem(&pem)?);
        Ok(Http::default().with_connector(Connector::with_tls(tls)))
    }

    pub fn file(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Makes the certificate of `node`, unless there is one.
    pub fn node(&self, node: NodeId) -> Result<()> {
        if self.file(&format!("node-{node}.pem")).exists() {
            return Ok(());
        }

        let id = node.to_string();
        self.run([
            "node",
            "--cluster",
            &self.cluster,
            "--id",
            &id,
            "--name=127.0.0.1",
            "--name=localhost",
        ])
    }

    /// Returns the `tls` settings of `node`. The files that they name are copied to the folder
    /// `into`, so that a test can replace them for this node alone.
    pub(crate) fn settings(&self, node: NodeId, into: &Path) -> Result<Vec<(String, Value)>> {
        self.node(node)?;
        fs::create_dir_all(into).with_context(|| format!("cannot create {}", into.display()))?;

        let certificate = format!("node-{node}.pem");
        let private_key = format!("node-{node}-key.pem");
        let files = [
            ("tls.public_certificate", "server.pem", "server.pem"),
            ("tls.public_key", "server-key.pem", "server-key.pem"),
            ("tls.certificate", certificate.as_str(), "node.pem"),
            ("tls.key", private_key.as_str(), "node-key.pem"),
            ("tls.ca", "ca.pem", "ca.pem"),
            ("tls.crl", "crl.pem", "crl.pem"),
        ];

        let mut settings = Vec::new();
        for (key, from, to) in files {
            let (from, to) = (self.file(from), into.join(to));
            if !to.exists() {
                fs::copy(&from, &to).with_context(|| format!("cannot copy {}", from.display()))?;
            }
            let to = to.to_str().context("the path of a certificate is not UTF-8")?;
            settings.push((key.to_owned(), Value::from(to)));
        }
        Ok(settings)
    }

    /// Runs `oncekey certs` with these `arguments` on the folder.
    fn run<const N: usize>(&self, arguments: [&str; N]) -> Result<()> {
        let output = Command::new(&self.program)
            .arg("certs")
            .args(arguments)
            .args([OsStr::new("--dir"), self.dir.as_os_str()])
            .output()
            .with_context(|| format!("cannot run {}", self.program.display()))?;

        ensure!(
            output.status.success(),
            "oncekey certs {}: {}",
            arguments.join(" "),
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(())
    }
}
