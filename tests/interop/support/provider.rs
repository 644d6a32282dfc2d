//! A real OpenID provider: `oidc-provider` from npm, as `clients/provider.mjs` sets it up.

use std::{fs, process::Stdio};

use anyhow::{Context, Result, ensure};
use oncekey_harness::Builder;
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines},
    process::{Child, ChildStdin, ChildStdout, Command},
    time::timeout,
};

use super::{LIMIT, file, installed};

const AUDIENCE: &str = "https://keys.example";

/// It ends when this is dropped.
pub(crate) struct Provider {
    issuer: String,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
    _process: Child,
    _dir: TempDir,
}

impl Provider {
    pub(crate) async fn start() -> Result<Self> {
        let libraries = file("target/clients");
        ensure!(
            libraries.join("node_modules/oidc-provider").is_dir(),
            "oidc-provider is not installed; run `cargo xtask setup`"
        );
        // Node.js looks for packages in the folders above a script.
        let dir = tempfile::tempdir_in(libraries)?;
        fs::copy(file("tests/interop/clients/provider.mjs"), dir.path().join("provider.mjs"))?;
        let mut process = Command::new(installed("node")?)
            .arg(dir.path().join("provider.mjs"))
            .env("ONCEKEY_AUDIENCE", AUDIENCE)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let input = process.stdin.take().context("a pipe")?;
        let mut output = BufReader::new(process.stdout.take().context("a pipe")?).lines();
        let issuer = line(&mut output).await?;
        Ok(Self { issuer, input, output, _process: process, _dir: dir })
    }

    /// Makes a cluster accept the provider's tokens, also in place of the signatures of devices.
    pub(crate) fn trusted_by(&self, cluster: Builder) -> Builder {
        cluster
            .set("auth.issuer", &*self.issuer)
            .set("auth.audience", AUDIENCE)
            .set("auth.devices", "token")
            .set("auth.device_claim", "https://keys.example/device")
    }

    /// Logs `user` in on device 1, and returns the access token.
    pub(crate) async fn user_token(&mut self, user: &str) -> Result<String> {
        self.device_token(user, 1).await
    }

    pub(crate) async fn device_token(&mut self, user: &str, device: u32) -> Result<String> {
        self.ask(&format!("user {device} {user}")).await
    }

    /// An access token from client credentials, with this `scope`.
    pub(crate) async fn program_token(&mut self, scope: &str) -> Result<String> {
        self.ask(&format!("program {scope}")).await
    }

    /// Replaces the signing key at once.
    pub(crate) async fn rotate(&mut self) -> Result<()> {
        self.ask("rotate").await.map(drop)
    }

    async fn ask(&mut self, command: &str) -> Result<String> {
        self.input.write_all(format!("{command}\n").as_bytes()).await?;
        line(&mut self.output).await
    }
}

async fn line(output: &mut Lines<BufReader<ChildStdout>>) -> Result<String> {
    let line = timeout(LIMIT, output.next_line()).await.context("the provider is silent")??;
    line.context("the provider has ended")
}
