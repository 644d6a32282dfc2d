//! `oncekey serve`: runs one node until a signal stops it.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, bail};
use clap::{Args, ValueHint};
use oncekey_cli::{logging, runtime, stderr};
use oncekey_server::{Config, Draft, Overrides, Server};
use oncekey_types::limits::{NODES_MAX, SHARDS_MAX};
use rustix::process::{Resource, getrlimit};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::exit;

/// Reserved file descriptors: 128 for the log and for operators, six for each other node, and two
/// for each shard (the value file that it appends to, and the one that it rewrites). In addition,
/// the state engine keeps an eighth of the limit open for reading, and a long log a sixteenth.
const RESERVED_DESCRIPTORS: u64 = 128 + 6 * NODES_MAX as u64 + 2 * SHARDS_MAX as u64;
const DESCRIPTORS_MIN: u64 = 256;
/// How long to wait for threads to end after the node has stopped.
const THREADS_TIMEOUT: Duration = Duration::from_secs(2);

/// Run one node of a cluster.
///
/// Settings come from the configuration file, then environment variables, then --set; later sources
/// override earlier ones. `oncekey config` documents every setting.
///
/// After SIGTERM, the node fails its health checks but serves for five more seconds (see
/// http.drain_timeout_ms). Then it finishes the requests in flight, transfers leadership and stops.
/// Ctrl-C (SIGINT) does the same without the wait. A second signal stops it immediately, without
/// losing acknowledged data. SIGHUP reloads the certificates and the backend keys.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  oncekey serve --config /etc/oncekey/node.toml
  oncekey serve --config node.toml --set log.format=json --set node.region=eu
  ONCEKEY_LISTEN_PUBLIC=127.0.0.1:8081 oncekey serve --config node.toml")]
pub(crate) struct Arguments {
    /// The configuration file, in TOML.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    config: Option<PathBuf>,
    #[command(flatten)]
    set: Settings,
    /// Exit when the parent process, which has this id, ends.
    #[arg(long, value_name = "PID", hide = true)]
    parent: Option<i32>,
}

/// Keys of the configuration that override its file.
#[derive(Debug, Args)]
pub(crate) struct Settings {
    /// Override one setting of the configuration. May be repeated.
    #[arg(long, value_name = "SECTION.KEY=VALUE", value_parser = key_value)]
    set: Vec<(String, String)>,
}

impl Settings {
    pub(crate) fn load(&self, file: Option<&Path>) -> Result<Draft, oncekey_server::config::Error> {
        let none = Overrides::default();
        let overrides = self.set.iter().fold(none, |all, (key, value)| all.set(key, value));
        Draft::load(file, &overrides)
    }
}

impl Arguments {
    /// Whether this node is the child process of another `oncekey` command, as in a development
    /// cluster.
    pub(crate) fn is_child(&self) -> bool {
        self.parent.is_some()
    }
}

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    // SIGHUP ends a process that has no handler, and a renewal may send it at any moment.
    let runtime = runtime::new()?;
    let hang_up = runtime.block_on(async { signal(SignalKind::hangup()) })?;

    stderr::never_block()?;
    runtime::create_files_private();
    if let Some(parent) = arguments.parent {
        runtime::die_with(parent)?;
    }

    let mut config = arguments.set.load(arguments.config.as_deref())?.config()?;
    logging::start(&config.log.filter, config.log.format)?;

    let possible = possible_connections()?;
    if config.http.connections_max > possible {
        tracing::warn!(
            configured = config.http.connections_max,
            possible,
            "http.connections_max is lowered: the process may open too few files (ulimit -n)"
        );
        config.http.connections_max = possible;
    }

    let served = runtime.block_on(serve(config, hang_up));
    // Simply dropping the runtime would wait for its blocking threads, which never end if the disk
    // hangs.
    runtime.shutdown_timeout(THREADS_TIMEOUT);
    served
}

/// How many connections of clients fit into the limit of open files.
pub(crate) fn possible_connections() -> Result<usize> {
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    if files < DESCRIPTORS_MIN {
        let detail = format!(
            "this process may open only {files} files, and it needs {DESCRIPTORS_MIN}: raise the \
             hard limit (ulimit -Hn, or LimitNOFILE in systemd)"
        );
        return Err(exit::Usage(detail).into());
    }

    let reserved = files / 8 + files / 16 + RESERVED_DESCRIPTORS.min(files / 2);
    Ok(usize::try_from(files - reserved).unwrap_or(usize::MAX))
}

/// Starts the node, and runs it until it fails or a signal stops it.
async fn serve(config: Config, mut hang_up: Signal) -> Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut stop_signal = async move || {
        tokio::select! {
            _ = terminate.recv() => "SIGTERM",
            _ = interrupt.recv() => "SIGINT",
        }
    };

    // A signal also stops a node that is still starting.
    let server = tokio::select! {
        server = Server::start(config) => server.context("cannot start the node")?,
        _ = stop_signal() => return Ok(()),
    };

    let reload = server.reload();
    tokio::spawn(async move {
        while hang_up.recv().await.is_some() {
            reload.notify_one();
        }
    });

    // The first signal begins a graceful shutdown. This task ends at the second signal, which stops
    // the node at once.
    let (shutdown, shutdown_requested) = tokio::sync::oneshot::channel();
    let signals = tokio::spawn(async move {
        let signal = stop_signal().await;
        tracing::info!(signal, "shutting down after a signal");
        // Sending fails if the server has already stopped by itself.
        let _ = shutdown.send(signal);
        stop_signal().await
    });

    // After SIGTERM, the node first fails its health checks for a while, so that load balancers
    // move their clients away. Ctrl-C skips that wait.
    let announcement = server.announce_shutdown();
    let drained = async {
        if shutdown_requested.await == Ok("SIGTERM") {
            announcement.await;
        }
    };

    tokio::select! {
        ended = server.run_until(drained) => Ok(ended?),
        signal = signals => bail!("stopped at once by a second signal, {}", signal.unwrap_or_default()),
    }
}

fn key_value(text: &str) -> Result<(String, String), String> {
    text.split_once('=')
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .ok_or_else(|| format!("{text:?} is not SECTION.KEY=VALUE"))
}
