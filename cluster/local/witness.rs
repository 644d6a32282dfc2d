//! The transparency log of a cluster, and the witness on this machine that cosigns it.

use std::{
    fs::{self, OpenOptions},
    io::Write as _,
    net::SocketAddr,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result, bail};
use oncekey_admin::key_file;
use oncekey_api::path;
use oncekey_tlog::{Cosigner, Secret};
use oncekey_types::Epoch;
use toml::Value;

use crate::{
    plan::Plan,
    ports::Port,
    process::{Process, describe},
};

/// The name of the log, without the epoch.
const LOG_NAME: &str = "keys.example";
const WITNESS_NAME: &str = "witness.example";

const POLICY: &str = "policy";

#[derive(Debug)]
pub(crate) struct Witness {
    dir: PathBuf,
    address: SocketAddr,
    /// The CA certificate of the nodes, if they use TLS.
    ca: Option<PathBuf>,
    operator_key: Option<String>,
    process: Option<Process>,
    _port: Option<Port>,
}

impl Witness {
    /// Creates the secret of the log and the key of the witness in `dir`, unless they exist. Also
    /// writes the file `policy`, which the nodes, the witness and clients read.
    pub(crate) fn prepare(
        dir: &Path,
        plan: &Plan,
        at: Option<SocketAddr>,
        ca: Option<PathBuf>,
        operator_key: Option<String>,
    ) -> Result<Self> {
        fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let key = dir.join("key.jwk");
        let seed = if key.exists() { key_file::open(&key)? } else { key_file::create(&key)? };

        let secret = dir.join("tlog.key");
        if !secret.exists() {
            let mut bytes = [0; 32];
            getrandom::fill(&mut bytes).context("no randomness")?;
            let digits = bytes.iter().map(|byte| format!("{byte:02x}"));
            let mut file =
                OpenOptions::new().write(true).create_new(true).mode(0o600).open(&secret)?;
            file.write_all(digits.collect::<String>().as_bytes())?;
        }
        let secret = Secret::from_text(&fs::read_to_string(&secret)?)?;

        let port = if at.is_none() { Some(Port::any()?) } else { None };
        let address =
            at.or(port.as_ref().map(Port::address)).context("the witness has no address")?;

        // The policy has the log at the first node, and this one witness as its quorum.
        let node = plan.nodes.values().next().context("the cluster has no node")?.public;
        let scheme = if ca.is_some() { "https" } else { "http" };
        let url = path::tlog(&format!("{scheme}://{node}"), Epoch::FIRST);
        let log = secret.policy(LOG_NAME, Epoch::FIRST, Some(&url));
        let witness = Cosigner::new(WITNESS_NAME, &seed)
            .context("the name of the witness is invalid")?
            .public()
            .clone();
        let witnesses = format!("witness local {witness} http://{address}\nquorum local\n");
        fs::write(dir.join(POLICY), log + &witnesses)?;

        Ok(Self { dir: dir.to_owned(), address, ca, operator_key, process: None, _port: port })
    }

    /// Returns the settings that make a node publish the log.
    pub(crate) fn settings(&self) -> Result<[(String, Value); 3]> {
        let file = |name: &str| -> Result<Value> {
            let path = self.dir.join(name);
            Ok(path.to_str().context("the path of the folder is not UTF-8")?.into())
        };
        Ok([
            ("tlog.name".into(), LOG_NAME.into()),
            ("tlog.key_file".into(), file("tlog.key")?),
            ("tlog.policy_file".into(), file(POLICY)?),
        ])
    }

    /// Returns the path of the policy, which clients need to verify proofs.
    pub(crate) fn policy_file(&self) -> PathBuf {
        self.dir.join(POLICY)
    }

    pub(crate) fn log(&self) -> PathBuf {
        self.dir.join("witness.log")
    }

    /// Starts the witness, unless it is already running.
    pub(crate) fn start(&mut self, program: &Path) -> Result<()> {
        if self.process.is_some() {
            return Ok(());
        }

        let mut command = Command::new(program);
        command.args(["witness", "--name", WITNESS_NAME, "--tlog-policy"]).arg(self.policy_file());
        command.arg("--dir").arg(&self.dir).arg("--listen").arg(self.address.to_string());
        command.arg("--parent").arg(std::process::id().to_string());
        command.args(self.operator_key.iter().map(|key| format!("--operator-key={key}")));

        // The shell may still have the CA of another cluster, which the witness must not inherit.
        command.env_remove("ONCEKEY_CA");
        command.envs(self.ca.iter().map(|ca| ("ONCEKEY_CA", ca)));

        self.process = Some(Process::spawn(command, &self.log())?);
        Ok(())
    }

    /// Fails if the witness has exited. Each exit is reported only once.
    pub(crate) fn check_running(&mut self) -> Result<()> {
        if let Some(process) = &mut self.process
            && let Some(status) = process.ended()?
        {
            self.process = None;
            bail!("the witness ended with {}; see {}", describe(status), self.log().display());
        }
        Ok(())
    }
}
