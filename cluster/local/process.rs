//! A node or another server as a child process.
//!
//! The child is killed when its [`Process`] is dropped. On Linux, a node also exits when this
//! process is killed. The kernel ties that to the *thread* that started the node, so start nodes
//! from the main thread or a worker of the runtime, and not from a blocking task, whose thread may
//! end early. Ctrl-C does not reach the child, because it has its own process group.

use std::{
    env,
    fs::{self, File, OpenOptions},
    io::{Read, Seek, SeekFrom},
    os::unix::process::{CommandExt, ExitStatusExt},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Signal, kill_process};

use crate::wait::{self, Seen};

/// How many bytes [`log_tail`] reads from the end of a log.
const TAIL_MAX_BYTES: u64 = 64 * 1024;

/// The prefixes of the variables that say which node a process is, and where it finds the others.
/// They would override the file of every node with the same value, so a node does not inherit them.
const NODE_VARIABLES: [&str; 6] = [
    "ONCEKEY_NODE_",
    "ONCEKEY_LISTEN_",
    "ONCEKEY_ADVERTISE_",
    "ONCEKEY_CLUSTER_NAME",
    "ONCEKEY_CLUSTER_JOIN",
    "ONCEKEY_CLUSTER_STARTS_FROM",
];

/// Everything that is needed to start a node.
#[derive(Clone, Debug)]
pub(crate) struct Launch {
    /// A wrapper command that executes the program, for example in a network namespace. It is empty
    /// if the program runs directly.
    pub(crate) enter: Vec<String>,
    pub(crate) program: PathBuf,
    pub(crate) config: PathBuf,
    pub(crate) log: PathBuf,
    pub(crate) environment: Vec<(String, String)>,
}

/// A child process, which is killed when this handle is dropped.
#[derive(Debug)]
pub struct Process {
    child: Child,
    pid: Pid,
}

impl Process {
    /// Starts `oncekey serve --config …`.
    pub(crate) fn start(launch: &Launch) -> Result<Self> {
        let mut command = match launch.enter.split_first() {
            None => Command::new(&launch.program),
            Some((enter, arguments)) => {
                let mut command = Command::new(enter);
                command.args(arguments).arg(&launch.program);
                command
            }
        };

        for (name, _) in env::vars_os() {
            if NODE_VARIABLES.iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
                command.env_remove(name);
            }
        }

        command
            .arg("serve")
            .arg("--config")
            .arg(&launch.config)
            .arg("--parent")
            .arg(std::process::id().to_string())
            .envs(launch.environment.iter().map(|(name, value)| (name, value)));
        Self::spawn(command, &launch.log)
    }

    /// Starts `command`, and appends its standard output and standard error to the file `log`.
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be opened or the program cannot be started.
    pub fn spawn(mut command: Command, log: &Path) -> Result<Self> {
        let log = append_to(log)?;
        let child = command
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .process_group(0)
            .spawn()
            .with_context(|| format!("cannot start {}", command.get_program().display()))?;

        let pid = Pid::from_child(&child);
        Ok(Self { child, pid })
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    pub fn signal(&self, signal: Signal) -> Result<()> {
        kill_process(self.pid, signal).with_context(|| format!("cannot send {signal:?}"))
    }

    /// How the process ended, if it has.
    pub fn ended(&mut self) -> Result<Option<ExitStatus>> {
        self.child.try_wait().context("cannot look after a node")
    }

    /// Kills the process with `SIGKILL` and reaps it. A paused process dies as well.
    pub(crate) fn kill(mut self) -> Result<ExitStatus> {
        self.child.kill().context("cannot kill a node")?;
        self.child.wait().context("cannot wait for a killed node")
    }

    /// Waits until the process ends by itself.
    ///
    /// # Errors
    ///
    /// Fails if the process still runs after `limit`.
    pub async fn wait(&mut self, limit: Duration) -> Result<ExitStatus> {
        wait::until(limit, &format!("process {} to end", self.id()), async || {
            Ok(match self.ended()? {
                Some(status) => Seen::Done(status),
                None => Seen::not_yet("it runs"),
            })
        })
        .await
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Fails only for a process that has ended.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Describes an exit status for an error message.
pub(crate) fn describe(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, Some(signal)) => format!("signal {signal}"),
        (None, None) => status.to_string(),
    }
}

pub(crate) fn expect_success(status: ExitStatus) -> Result<()> {
    if !status.success() {
        bail!("ended with {}", describe(status));
    }
    Ok(())
}

/// The last `lines` lines of `log`.
pub fn log_tail(log: &Path, lines: usize) -> Result<String> {
    let mut file = File::open(log).with_context(|| format!("no log at {}", log.display()))?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(TAIL_MAX_BYTES)))?;
    let mut bytes = Vec::new();
    file.take(TAIL_MAX_BYTES).read_to_end(&mut bytes)?;

    let text = String::from_utf8_lossy(&bytes);
    let all: Vec<_> = text.lines().collect();
    Ok(all[all.len().saturating_sub(lines)..].join("\n"))
}

fn append_to(log: &Path) -> Result<File> {
    if let Some(folder) = log.parent() {
        fs::create_dir_all(folder)?;
    }
    OpenOptions::new()
        .create(true)
        .append(true)
        .open(log)
        .with_context(|| format!("cannot write {}", log.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A script in place of a node.
    ///
    /// The shell reads it. Executing it would fail with "text file busy" whenever another test
    /// forks while the file is being written, because the child holds it open until its own `exec`.
    fn fake_node(script: &str) -> (tempfile::TempDir, Launch) {
        let folder = tempfile::tempdir().unwrap();
        let program = folder.path().join("node");
        fs::write(&program, script).unwrap();
        let launch = Launch {
            enter: vec!["sh".into()],
            program,
            config: folder.path().join("node.toml"),
            log: folder.path().join("node.log"),
            environment: vec![("FRUIT".into(), "pear".into())],
        };
        (folder, launch)
    }

    #[tokio::test]
    async fn output_and_arguments_of_every_start_are_in_the_log() {
        let (_folder, launch) = fake_node("echo \"$FRUIT $1 $2\"; echo failure >&2");
        for _ in 0..2 {
            let mut process = Process::start(&launch).unwrap();
            let status = process.wait(Duration::from_secs(10)).await.unwrap();
            expect_success(status).unwrap();
        }
        assert_eq!(log_tail(&launch.log, 3).unwrap(), "failure\npear serve --config\nfailure");
    }

    #[tokio::test]
    async fn a_process_ends_with_its_handle_even_when_paused() {
        let (_folder, launch) = fake_node("exec sleep 600");
        let process = Process::start(&launch).unwrap();
        process.signal(Signal::STOP).unwrap();
        let pid = process.pid;
        drop(process);
        assert!(rustix::process::test_kill_process(pid).is_err(), "process {pid:?} lives on");
    }
}
