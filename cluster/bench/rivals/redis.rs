//! Redis: a primary and two replicas, each with an append-only file that is synced at every write. A pop is
//! `LPOP` from the list of a user, and `WAIT 1` in the same round trip.
//!
//! `WAIT 1` says that one replica has *received* the pop. Whether it has synced it is not known before
//! `WAITAOF` of Redis 7.2.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use redis::{AsyncConnectionConfig, Client, Pipeline, aio::MultiplexedConnection, cmd};

use super::servers::{Servers, command, value};
use crate::population::KEYS_PER_USER;

const REPLICAS: usize = 2;
/// `WAIT` holds up its connection, so there is one per client.
const CONNECTIONS: usize = 256;
/// How long a pop waits for a replica.
const WAIT_MS: u64 = 5_000;
const TIMEOUT: Duration = Duration::from_secs(60);
/// Users that are loaded in one round trip.
const LOAD_BATCH: usize = 100;

const POP_OR_REPEAT: &str = "\
    local before = redis.call('GET', KEYS[2]) \
    if before then return before end \
    local key = redis.call('LPOP', KEYS[1]) \
    if key then redis.call('SET', KEYS[2], key, 'EX', 600) end \
    return key";

/// Starts and fills the servers; gives the port of the primary.
pub(super) async fn start(servers: &mut Servers, users: u32) -> Result<u16> {
    let primary = servers.port()?;
    let mut ports = vec![primary];
    start_server(servers, primary, None)?;
    for _ in 0..REPLICAS {
        let port = servers.port()?;
        start_server(servers, port, Some(primary))?;
        ports.push(port);
    }
    servers
        .until("Redis and its replicas", async || {
            let info: String =
                cmd("INFO").arg("replication").query_async(&mut session(primary).await?).await?;
            let online = info.matches("state=online").count();
            ensure!(online == REPLICAS, "{online} of {REPLICAS} replicas are online");
            Ok(())
        })
        .await?;
    load(primary, users).await?;
    for port in ports {
        let mut connection = session(port).await?;
        let always = ["SET", "appendfsync", "always"];
        cmd("CONFIG").arg(&always).query_async::<()>(&mut connection).await?;
    }
    Ok(primary)
}

fn start_server(servers: &mut Servers, port: u16, replica_of: Option<u16>) -> Result<()> {
    let name = format!("redis-{port}");
    let data = servers.dir().join(&name);
    std::fs::create_dir(&data)?;
    let mut server = command("redis-server", None);
    server.args(["--bind", "127.0.0.1", "--port", &port.to_string(), "--dir"]).arg(data);
    // No sync of each write before all is loaded.
    server.args(["--appendonly", "yes", "--appendfsync", "no"]);
    // Neither a dump nor a rewrite of the file in the middle of a measurement.
    server.args(["--save", "", "--auto-aof-rewrite-percentage", "0"]);
    server.args(["--repl-diskless-sync-delay", "0", "--repl-backlog-size", "64mb"]);
    server.args(["--client-output-buffer-limit", "replica 0 0 0"]);
    let of = replica_of.map(|primary| format!("--replicaof 127.0.0.1 {primary}"));
    servers.start(&name, server, of.iter().flat_map(|of| of.split(' ')))
}

/// Fills the pools, and waits until all replicas have them.
async fn load(port: u16, users: u32) -> Result<()> {
    let mut connection = session(port).await?;
    for batch in (0..users).collect::<Vec<_>>().chunks(LOAD_BATCH) {
        let mut pipe = Pipeline::new();
        for user in batch {
            pipe.cmd("RPUSH").arg(pool_of(*user));
            for id in 1..=KEYS_PER_USER {
                pipe.arg(&value(id)[..]);
            }
            pipe.ignore();
        }
        pipe.query_async::<()>(&mut connection).await?;
    }
    let caught_up: usize =
        cmd("WAIT").arg(REPLICAS).arg(WAIT_MS).query_async(&mut connection).await?;
    ensure!(caught_up >= REPLICAS, "{caught_up} of {REPLICAS} replicas have the keys");
    Ok(())
}

pub(super) struct Redis {
    connections: Vec<MultiplexedConnection>,
    next: AtomicUsize,
    /// Digest of the script, if the pop keeps its answers.
    script: Option<String>,
}

impl Redis {
    pub(super) async fn connect(port: u16, retry: bool) -> Result<Self> {
        let mut connections = Vec::new();
        for _ in 0..CONNECTIONS {
            connections.push(session(port).await?);
        }
        let first = connections.first_mut().context("no connection")?;
        let script = match retry {
            true => Some(cmd("SCRIPT").arg("LOAD").arg(POP_OR_REPEAT).query_async(first).await?),
            false => None,
        };
        Ok(Self { connections, next: AtomicUsize::new(0), script })
    }

    /// Pops the key that was loaded first.
    pub(super) async fn pop(&self, user: u32, request: &str) -> Result<Option<Vec<u8>>> {
        let next = self.next.fetch_add(1, Ordering::Relaxed) % self.connections.len();
        let mut connection = self.connections[next].clone();
        let mut pipe = Pipeline::with_capacity(2);
        match &self.script {
            None => pipe.cmd("LPOP").arg(pool_of(user)),
            Some(script) => {
                let answer = format!("retry:{request}");
                pipe.cmd("EVALSHA").arg(script).arg(2).arg(pool_of(user)).arg(answer)
            }
        };
        pipe.cmd("WAIT").arg(1).arg(WAIT_MS);
        let (value, replicas): (Option<Vec<u8>>, u32) = pipe.query_async(&mut connection).await?;
        ensure!(replicas >= 1, "no replica acknowledged the pop within {WAIT_MS} ms");
        Ok(value)
    }
}

fn pool_of(user: u32) -> String {
    format!("opk:{user}")
}

async fn session(port: u16) -> Result<MultiplexedConnection> {
    let settings = AsyncConnectionConfig::new().set_response_timeout(Some(TIMEOUT));
    let client = Client::open(format!("redis://127.0.0.1:{port}/"))?;
    Ok(client.get_multiplexed_async_connection_with_config(&settings).await?)
}
