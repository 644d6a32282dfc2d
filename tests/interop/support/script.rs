//! Scripts that play the clients, and ask their test to do things to the servers.

use std::{fs, path::Path, process::Stdio};

use anyhow::{Context, Result, ensure};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines},
    process::{Child, ChildStdin, ChildStdout, Command},
    time::timeout,
};

use super::{LIMIT, file, node::Project};

/// A running script of the folder `clients`. It asks by printing `ask` and a JSON array, and reads
/// one line as the answer.
pub(crate) struct Script {
    process: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
    _project: Option<Project>,
}

impl Script {
    pub(crate) async fn start(name: &str, guide: &str, endpoints: &[String]) -> Result<Self> {
        Self::start_from(&file(""), name, guide, endpoints).await
    }

    /// Like [`start`](Self::start), with the script as `repository` has it.
    pub(crate) async fn start_from(
        repository: &Path,
        name: &str,
        guide: &str,
        endpoints: &[String],
    ) -> Result<Self> {
        let project = Project::new(guide).await?;
        for name in [name, "support.mjs"] {
            fs::copy(
                repository.join("tests/interop/clients").join(name),
                project.path().join(name),
            )?;
        }
        let script = Self::spawn(project.node(name, endpoints)?)?;
        Ok(Self { _project: Some(project), ..script })
    }

    pub(crate) fn spawn(mut command: Command) -> Result<Self> {
        let mut process =
            command.kill_on_drop(true).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let input = process.stdin.take().context("a pipe")?;
        let output = BufReader::new(process.stdout.take().context("a pipe")?).lines();
        Ok(Self { process, input, output, _project: None })
    }

    /// The arguments of the script's next `ask`, or none when it has ended well.
    #[expect(clippy::print_stdout, reason = "what a script says helps when it fails")]
    pub(crate) async fn next_request(&mut self) -> Result<Option<Vec<String>>> {
        while let Some(line) =
            timeout(LIMIT, self.output.next_line()).await.context("the script is silent")??
        {
            match line.strip_prefix("ask ") {
                Some(request) => return Ok(Some(serde_json::from_str(request)?)),
                None => println!("{line}"),
            }
        }
        let status = self.process.wait().await?;
        ensure!(status.success(), "the script ended with {status}");
        Ok(None)
    }

    pub(crate) async fn answer(&mut self, line: &str) -> Result<()> {
        Ok(self.input.write_all(format!("{line}\n").as_bytes()).await?)
    }
}
