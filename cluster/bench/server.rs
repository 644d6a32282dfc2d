//! The HTTP server of a rival, in a process of its own.

use std::{net::SocketAddr, process::Stdio};

use anyhow::{Context, Result};
use axum::{Router, body::Bytes, serve::ListenerExt as _};
use clap::Args;
use oncekey_cli::{output, runtime};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    net::TcpListener,
    process::{Child, Command},
};

use crate::rival::Rival;

/// What the no-op server answers; as long as a short bundle.
const NO_OP_REPLY: &str = r#"{"bundles":[{"one_time_prekeys":[{"kind":"x25519","status":"issued","prekey":{"id":1,"key":"AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA","signature":"AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA"}}]}]}"#;

/// Serve what the nodes are compared with.
#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Be killed when the process with this id, the parent, ends.
    #[arg(long, value_name = "PID")]
    parent: i32,
    /// Whose keys to serve.
    #[arg(long)]
    rival: Rival,
    /// Where the store listens on this machine.
    #[arg(long)]
    port: u16,
}

/// Prints its address and serves until it is killed.
pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    runtime::die_with(arguments.parent)?;
    runtime::new()?.block_on(async {
        let router = match arguments.rival {
            Rival::NoOp => Router::new().fallback(async |_: Bytes| NO_OP_REPLY),
            #[cfg(feature = "rivals")]
            rival => crate::rivals::router(rival, arguments.port).await?,
        };
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        output::line(listener.local_addr()?);
        let listener = listener.tap_io(|stream| {
            // As the nodes do.
            let _ = stream.set_nodelay(true);
        });
        axum::serve(listener, router).await.context("the server ended")
    })
}

/// The server as a child process, which ends with this handle.
pub(crate) struct Server {
    pub(crate) address: SocketAddr,
    child: Child,
}

impl Server {
    /// Starts the server of `rival`, whose store listens at `port`.
    pub(crate) async fn start(rival: Rival, port: u16) -> Result<Self> {
        let mut child = Command::new(std::env::current_exe()?)
            .args(["server", "--parent", &std::process::id().to_string()])
            .args(["--rival", &rival.name(), "--port", &port.to_string()])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .context("cannot start the server for comparison")?;
        let mut line = String::new();
        let stdout = child.stdout.take().context("the server has no output")?;
        BufReader::new(stdout).read_line(&mut line).await?;
        let address = line.trim().parse().context("the server printed no address")?;
        Ok(Self { address, child })
    }

    pub(crate) fn id(&self) -> Option<u32> {
        self.child.id()
    }
}
