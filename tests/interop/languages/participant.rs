//! A device in any language, which the conversation drives.
//!
//! Its program gets the arguments `FOLDER ADDRESS TOKEN NODE...`. It reads one command in each
//! line, and answers with one line: `ok` and the results, or `error`, a name such as `NotPaired`,
//! and `true` or `false` for `is_retryable`. Tabs separate the words.
//!
//! | command | results |
//! |---|---|
//! | `open PASSPHRASE`, `sync`, `receive HEX`, `add_device CODE` | |
//! | `send ID TEXT USER...` | the users who are left out |
//! | `outbox` | `TO HEX` for each envelope, after `mark_sent` |
//! | `inbox` | the line of each item, after `acknowledge` |
//! | `pairing_code` | the code |
//! | `safety_number USER` | the digits |

use std::process::Stdio;

use anyhow::{Context, Result, bail, ensure};
use oncekey_client::{Config, Error, KeyStoreError, Messenger, StoreSecret};
use oncekey_harness::Cluster;
use rustix::process::{Pid, Signal, kill_process_group};
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines},
    process::{Child, ChildStdin, ChildStdout},
    time::timeout,
};

use super::projects::{Language, PROGRAM_LIMIT, token};
use crate::support::nodes;

pub(super) struct Participant {
    pub(super) user: &'static str,
    pub(super) address: String,
    /// None for Rust, which runs in this process and without the facade.
    language: Option<Language>,
    device: Device,
    folder: TempDir,
}

enum Device {
    Killed,
    Rust(oncekey_client::http::HttpTransport, Option<Box<Messenger>>),
    Program(Box<Program>),
}

struct Program {
    process: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
}

impl Program {
    /// Kills its browser, too.
    fn kill(&self) {
        if let Some(group) = self.process.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
            kill_process_group(group, Signal::KILL).ok();
        }
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        self.kill();
    }
}

impl Participant {
    pub(super) fn new(user: &'static str, device: u32, language: Option<Language>) -> Result<Self> {
        let (address, folder) = (format!("{user}/{device}"), tempfile::tempdir()?);
        Ok(Self { user, address, language, device: Device::Killed, folder })
    }

    /// Starts the program, after killing it with SIGKILL if it runs. Its messenger is not open yet.
    pub(super) async fn restart(&mut self, cluster: &Cluster) -> Result<()> {
        if let Device::Program(mut program) = std::mem::replace(&mut self.device, Device::Killed) {
            program.kill();
            program.process.wait().await?;
        }
        let Some(language) = self.language else {
            self.device =
                Device::Rust(nodes(cluster, &cluster.endpoints_from("eu")?, self.user)?, None);
            return Ok(());
        };
        let mut command = language.command("participant")?;
        command.arg(self.folder.path()).arg(&self.address).arg(token(cluster, self.user)?);
        command.args(cluster.endpoints_from("eu")?).process_group(0);
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let input = process.stdin.take().context("a pipe")?;
        let output = BufReader::new(process.stdout.take().context("a pipe")?).lines();
        self.device = Device::Program(Box::new(Program { process, input, output }));
        Ok(())
    }

    /// The results of a command that must succeed.
    pub(super) async fn call(&mut self, command: &[&str]) -> Result<Vec<String>> {
        let mut answer = self.ask(command).await?;
        ensure!(answer[0] == "ok", "{} answers {} with {answer:?}", self.address, command[0]);
        Ok(answer.split_off(1))
    }

    /// Runs a command that must fail for good, with this `error`.
    pub(super) async fn fails(&mut self, command: &[&str], error: &str) -> Result<()> {
        let answer = self.ask(command).await?;
        ensure!(
            answer == ["error", error, "false"],
            "{} answers {command:?} with {answer:?}",
            self.address
        );
        Ok(())
    }

    async fn ask(&mut self, command: &[&str]) -> Result<Vec<String>> {
        let line = timeout(PROGRAM_LIMIT, Box::pin(self.exchange(command))).await;
        let line = line.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let line =
            line.with_context(|| format!("{} does not answer {}", self.address, command[0]))?;
        Ok(line.split('\t').map(str::to_owned).collect())
    }

    async fn exchange(&mut self, command: &[&str]) -> Result<String> {
        let results = match (&mut self.device, command) {
            (Device::Program(program), _) => {
                program.input.write_all((command.join("\t") + "\n").as_bytes()).await?;
                return program.output.next_line().await?.context("its program has ended");
            }
            (Device::Rust(nodes, chat), ["open", passphrase]) => {
                let (unlock, address) =
                    (StoreSecret::passphrase(*passphrase)?, self.address.parse()?);
                let opened = Messenger::open(
                    &self.folder,
                    unlock,
                    nodes.clone(),
                    address,
                    Config::default(),
                );
                opened
                    .await
                    .map(|opened| *chat = Some(Box::new(opened)))
                    .map(|()| Vec::new())
                    .map_err(Into::into)
            }
            (Device::Rust(_, Some(chat)), _) => Box::pin(run(chat, command)).await,
            _ => bail!("it is not open"),
        };
        Ok(match results {
            Ok(results) => [vec!["ok".to_owned()], results].concat().join("\t"),
            Err(error) => match error.downcast()? {
                Error::Store(KeyStoreError::Locked) => "error\tLocked\tfalse".to_owned(),
                error => format!("error\t{error:?}\t{}", error.is_retryable()),
            },
        })
    }
}

async fn run(chat: &Messenger, command: &[&str]) -> Result<Vec<String>> {
    let mut results = Vec::new();
    match command {
        ["sync"] => drop(chat.sync().await?),
        ["receive", bytes] => drop(chat.receive(&hex::decode(bytes)?).await?),
        ["add_device", code] => chat.add_device(&code.parse()?).await?,
        ["send", id, text, to @ ..] => {
            results.extend(
                chat.send(id, to, text).await?.iter().map(|unsent| unsent.user.to_string()),
            );
        }
        ["outbox"] => {
            for envelope in chat.outbox().await? {
                results.extend([envelope.to.to_string(), hex::encode(&envelope.bytes)]);
                chat.mark_sent(&envelope).await?;
            }
        }
        ["inbox"] => {
            for item in chat.inbox().await? {
                results.push(item.to_string());
                chat.acknowledge(&item).await?;
            }
        }
        ["pairing_code"] => results.push(chat.pairing_code().await?.to_string()),
        ["safety_number", user] => {
            results.push(chat.safety_number(user).await?.current.to_string())
        }
        _ => bail!("there is no such command"),
    }
    Ok(results)
}
