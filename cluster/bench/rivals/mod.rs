//! Stores that an operator might use instead of Oncekey.
//!
//! Each is started from nothing with three replicas, and gets the same requests as the nodes,
//! through a [`front`] in a process of its own. The CPU time of the front counts as that of the
//! store.

#[cfg(feature = "rivals")]
mod connections;
#[cfg(feature = "rivals")]
mod etcd;
mod front;
mod memory;
#[cfg(feature = "rivals")]
mod postgres;
#[cfg(feature = "rivals")]
mod redis;
#[cfg(feature = "rivals")]
pub(crate) mod regional;
mod servers;
pub(crate) mod settings;
mod store;

pub(crate) use front::bundled;
use std::{fs, net::Ipv4Addr, path::PathBuf, process::Command, sync::Arc};

use anyhow::{Context as _, Result};
use clap::{Args, ValueEnum};
use oncekey_admin::{backend_key, issuer::KEY_SET_FILE};
use oncekey_cli::runtime;
use oncekey_local::Cluster;
use oncekey_server::tls::{self, CertificateFiles};
use tokio::net::{TcpListener, TcpStream};

#[cfg(feature = "rivals")]
use self::connections::Connect as _;
use self::{front::TlsListener, memory::Memory, servers::Servers};
use crate::usage::Meter;

/// A store to compare the nodes with.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Rival {
    /// No store, disk or replica: what HTTPS and the checks alone cost.
    Memory,
    /// Three nodes, which sync every write. They never compact their history, so that cost is
    /// missing.
    #[cfg(feature = "rivals")]
    Etcd,
    /// A primary and two standbys, one of which must have the change on disk. Each has 512 MB of
    /// shared buffers, while a node has at most 256 MiB of cache. Checkpoints are up to 30 minutes
    /// apart, and one is forced only after publishing, so the CPU time and the writes of a workload
    /// lack most of their cost. Each key is a row, and a count is a count(*) of these.
    #[cfg(feature = "rivals")]
    Postgres,
    /// A primary and two replicas, one of which must have received the change (WAIT 1). Each syncs
    /// its append-only file at every write (appendfsync always) and never rewrites it, so that cost
    /// is missing.
    #[cfg(feature = "rivals")]
    Redis,
    /// The same with a script that also keeps the answer for retries, as Oncekey does.
    #[cfg(feature = "rivals")]
    RedisRetry,
}

impl Rival {
    pub(crate) fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    pub(crate) fn uses_disk(self) -> bool {
        self != Self::Memory
    }
}

/// The processes of a store and its front, which end with this handle.
pub(crate) struct Running {
    rival: Rival,
    servers: Servers,
    /// Where the replicas listen, first the one that takes writes.
    store_ports: Vec<u16>,
    front_port: u16,
}

impl Running {
    /// The front gets the certificate of the `nodes`, and accepts their credentials.
    pub(crate) async fn start(rival: Rival, nodes: &Cluster) -> Result<Self> {
        let mut servers = Servers::new()?;
        let store_ports = match rival {
            Rival::Memory => Vec::new(),
            #[cfg(feature = "rivals")]
            Rival::Etcd => etcd::start(&mut servers).await?,
            #[cfg(feature = "rivals")]
            Rival::Postgres => postgres::start(&mut servers).await?,
            #[cfg(feature = "rivals")]
            Rival::Redis | Rival::RedisRetry => redis::start(&mut servers).await?,
        };
        let mut running = Self { rival, front_port: servers.port()?, servers, store_ports };
        running.start_front(nodes).await?;
        Ok(running)
    }

    async fn start_front(&mut self, nodes: &Cluster) -> Result<()> {
        let certs = nodes.certs().context("the nodes have no certificates")?;
        let mut front = Command::new(std::env::current_exe()?);
        front.args(["front", "--parent", &std::process::id().to_string()]);
        front.args(["--rival", &self.rival.name(), "--port", &self.front_port.to_string()]);
        front.args(["--store-port", &self.store_ports.first().unwrap_or(&0).to_string()]);
        front.arg("--certificate").arg(certs.file("server.pem"));
        front.arg("--key").arg(certs.file("server-key.pem"));
        front.arg("--key-set").arg(nodes.dir().join(KEY_SET_FILE));
        front.arg("--backend-key").arg(nodes.dir().join(backend_key::FILE));
        self.servers.start("front", front)?;
        let address = (Ipv4Addr::LOCALHOST, self.front_port);
        self.servers
            .until("the front", async || Ok(TcpStream::connect(address).await.map(drop)?))
            .await
    }

    pub(crate) fn endpoint(&self) -> String {
        format!("https://127.0.0.1:{}", self.front_port)
    }

    pub(crate) fn meter(&self) -> Meter {
        let dir = self.rival.uses_disk().then(|| self.servers.dir().into());
        Meter { processes: self.servers.process_ids(), has_front: true, dir }
    }

    /// Makes the store write what it would otherwise put off for longer than a benchmark lasts.
    pub(crate) async fn checkpoint(&self) -> Result<()> {
        #[cfg(feature = "rivals")]
        if self.rival == Rival::Postgres {
            postgres::checkpoint(&self.store_ports).await?;
        }
        Ok(())
    }

    pub(crate) async fn stop(self) -> Result<()> {
        self.servers.stop().await
    }
}

/// Serve the keys of another store.
#[derive(Debug, Args)]
pub(crate) struct FrontArguments {
    /// Be killed when the process with this id, the parent, ends.
    #[arg(long, value_name = "PID")]
    parent: i32,
    #[arg(long)]
    rival: Rival,
    #[arg(long)]
    port: u16,
    #[arg(long)]
    store_port: u16,
    #[arg(long)]
    certificate: PathBuf,
    #[arg(long)]
    key: PathBuf,
    /// The public keys of the issuer.
    #[arg(long)]
    key_set: String,
    #[arg(long)]
    backend_key: PathBuf,
}

/// Serves until SIGINT. It then returns, so that a build for profile-guided optimisation writes its
/// profile.
pub(crate) async fn serve_front(arguments: &FrontArguments) -> Result<()> {
    runtime::die_with(arguments.parent)?;
    let tokens = front::tokens(&arguments.key_set).await?;
    let key = fs::read_to_string(&arguments.backend_key)?;
    let key = Some(key.trim());

    #[cfg(feature = "rivals")]
    let port = arguments.store_port;
    let router = match arguments.rival {
        Rival::Memory => front::router(Memory::default(), tokens, key),
        #[cfg(feature = "rivals")]
        Rival::Etcd => {
            front::router(etcd::Etcd::connect(port, etcd::CONNECTIONS).await?, tokens, key)
        }
        #[cfg(feature = "rivals")]
        Rival::Postgres => front::router(
            postgres::Postgres::connect(port, postgres::CONNECTIONS).await?,
            tokens,
            key,
        ),
        #[cfg(feature = "rivals")]
        Rival::Redis => {
            front::router(redis::Redis::connect(port, redis::CONNECTIONS).await?, tokens, key)
        }
        #[cfg(feature = "rivals")]
        Rival::RedisRetry => {
            let store = redis::Redis::connect(port, redis::CONNECTIONS)
                .await?
                .recognizing_retries()
                .await?;
            front::router(store, tokens, key)
        }
    };
    let files =
        CertificateFiles { certificate: arguments.certificate.clone(), key: arguments.key.clone() };
    let acceptor = Arc::new(tls::listener(&files)?).into();
    let tcp = TcpListener::bind((Ipv4Addr::LOCALHOST, arguments.port)).await?;
    tokio::select! {
        ended = axum::serve(TlsListener::new(tcp, acceptor), router) => ended.context("the front has ended"),
        _ = tokio::signal::ctrl_c() => Ok(()),
    }
}
