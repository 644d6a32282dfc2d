//! Runs the programs that `cargo xtask languages` has installed.

use std::{fs, time::Duration};

use anyhow::{Context, Result, ensure};
use oncekey_admin::issuer::Claims;
use oncekey_harness::Cluster;
use tokio::{process::Command, time::timeout};

use crate::support::file;

/// Time for a program, or for one of its commands. It includes the start of a JVM or a browser
/// beside other tests.
pub(super) const PROGRAM_LIMIT: Duration = Duration::from_secs(180);

#[derive(Clone, Copy, Debug)]
pub(crate) enum Language {
    Python,
    /// The package of the last release, with the programs of its commit.
    ReleasedPython,
    Kotlin,
    Swift,
    Node,
    Chromium,
}

impl Language {
    /// The name of the user whose first device is written in this language.
    pub(super) fn user(self) -> &'static str {
        match self {
            Self::Python => "python",
            Self::ReleasedPython => "released-python",
            Self::Kotlin => "kotlin",
            Self::Swift => "swift",
            Self::Node => "node",
            Self::Chromium => "chromium",
        }
    }

    pub(super) fn command(self, program: &str) -> Result<Command> {
        let projects = file("target/languages").canonicalize();
        let projects =
            projects.context("the packages are not installed; run `cargo xtask languages`")?;
        let path = |path: &str| projects.join(path).display().to_string();
        let words: &[&str] = match self {
            Self::Python => {
                &[&path("python/venv/bin/python"), &path(&format!("python/{program}.py"))]
            }
            Self::ReleasedPython => &[
                &path("released-python/venv/bin/python"),
                &path(&format!("released-python/{program}.py")),
            ],
            Self::Kotlin => &["java", "-XX:TieredStopAtLevel=1", "-cp", &path("kotlin/*"), program],
            Self::Swift => {
                &["swift", "run", "--skip-build", "--package-path", &path("swift"), program]
            }
            Self::Node => &["node", &path(&format!("web/{program}.mjs"))],
            Self::Chromium => &["node", &path("web/chromium.mjs")],
        };
        let mut command = Command::new(words[0]);
        command.args(&words[1..]).env("LC_ALL", "C.UTF-8").kill_on_drop(true);
        Ok(command)
    }
}

pub(super) fn token(cluster: &Cluster, user: &str) -> Result<String> {
    Ok(cluster.issuer().context("the cluster has no issuer")?.token(&Claims::new(user)))
}

pub(crate) async fn run_readme(language: Language) -> Result<()> {
    let cluster = oncekey_harness::builder().nodes(1).start().await?;
    let printed = output(language.command("readme")?.env("NODE", &cluster.endpoints()[0])).await?;
    // Each README has users of its own, so that a reader can try them all at one cluster.
    let text = printed.split_once(": ").map(|(_, text)| text);
    ensure!(text == Some("hello\n"), "the README's program in {language:?} prints {printed:?}");
    cluster.finish().await
}

/// Runs a `program` that tries what is particular to its language, against a node with TLS, tokens
/// and a transparency log.
pub(crate) async fn run_checks(language: Language, program: &str) -> Result<()> {
    let nodes = oncekey_harness::builder().nodes(1).shards(1);
    let cluster = nodes.tls().authenticated().witnessed(None).start().await?;
    let authority = cluster.certs().context("the cluster has no certificates")?.file("ca.pem");
    let policy = cluster.tlog_policy_file().context("the cluster has no witness")?;
    let mut checks = language.command(program)?;
    checks.env("NODE", &cluster.endpoints()[0]);
    checks.env("CA", fs::read_to_string(authority)?).env("POLICY", fs::read_to_string(policy)?);
    for user in ["ann", "ben", "cat", "dan"] {
        checks.env(format!("TOKEN_{user}"), token(&cluster, user)?);
    }
    let printed = output(&mut checks).await?;
    ensure!(printed == "checked\n", "the checks in {language:?} print {printed:?}");
    cluster.finish().await
}

/// Runs a program in an empty folder.
async fn output(command: &mut Command) -> Result<String> {
    let folder = tempfile::tempdir()?;
    let output = timeout(PROGRAM_LIMIT, command.current_dir(&folder).output()).await;
    let output = output.context("the program does not end")??;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}
