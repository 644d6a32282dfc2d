//! Redis: a primary and two replicas, each with an append-only file that is synced at every write.
//! A pool is a list. Each operation is one round trip, and a write ends with `WAIT 1`.
//!
//! `WAIT 1` says that one replica has *received* the change. Whether it has synced it is not known
//! before `WAITAOF` of Redis 7.2.

use std::{path::Path, process::Command, sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use redis::{
    AsyncConnectionConfig, Client, Pipeline, Value, aio::MultiplexedConnection, cmd,
    from_redis_value,
};

use super::{
    connections::{Connect, least_busy},
    servers::{Servers, command},
    store::{Fetch, Found, Store, Taken, Upload},
};

const REPLICAS: usize = 2;
/// `WAIT` holds up its connection, so with more clients than this, operations wait for each other.
pub(super) const CONNECTIONS: usize = 256;
/// How long an operation waits for a replica.
const WAIT_MS: u64 = 5_000;
const TIMEOUT: Duration = Duration::from_secs(60);

/// The first key names the answer, and the others the pools.
const POP_OR_REPEAT: &str = "\
    local before = redis.call('GET', KEYS[1]) \
    if before then return cmsgpack.unpack(before) end \
    local popped = {} \
    for i = 2, #KEYS do popped[i - 1] = redis.call('LPOP', KEYS[i]) end \
    redis.call('SET', KEYS[1], cmsgpack.pack(popped), 'EX', 600) \
    return popped";

/// Starts the servers, and returns their ports, first that of the primary.
pub(super) async fn start(servers: &mut Servers) -> Result<Vec<u16>> {
    let primary = servers.port()?;
    let mut ports = vec![primary];
    start_server(servers, primary, None)?;
    for _ in 0..REPLICAS {
        let port = servers.port()?;
        start_server(servers, port, Some(primary))?;
        ports.push(port);
    }
    wait_for_replicas(servers, primary).await?;
    Ok(ports)
}

pub(super) async fn wait_for_replicas(servers: &mut Servers, primary: u16) -> Result<()> {
    servers
        .until("Redis and its replicas", async || {
            let info: String =
                cmd("INFO").arg("replication").query_async(&mut session(primary).await?).await?;
            let online = info.matches("state=online").count();
            ensure!(online == REPLICAS, "{online} of {REPLICAS} replicas are online");
            Ok(())
        })
        .await
}

fn start_server(servers: &mut Servers, port: u16, replica_of: Option<u16>) -> Result<()> {
    let name = format!("redis-{port}");
    let data = servers.dir().join(&name);
    std::fs::create_dir(&data)?;
    servers.start(&name, server(&data, port, replica_of))
}

pub(super) fn server(data: &Path, port: u16, replica_of: Option<u16>) -> Command {
    let mut server = command("redis-server", None);
    server.args(["--bind", "127.0.0.1", "--port", &port.to_string(), "--dir"]).arg(data);
    server.args(["--appendonly", "yes", "--appendfsync", "always"]);
    // Neither a dump nor a rewrite of the file in the middle of a measurement.
    server.args(["--save", "", "--auto-aof-rewrite-percentage", "0"]);
    server.args(["--repl-diskless-sync-delay", "0", "--repl-backlog-size", "64mb"]);
    server.args(["--client-output-buffer-limit", "replica 0 0 0"]);
    if let Some(primary) = replica_of {
        server.args(["--replicaof", "127.0.0.1", &primary.to_string()]);
    }
    server
}

pub(super) struct Redis {
    connections: Vec<Arc<MultiplexedConnection>>,
    /// Reads wait for no replica, so they are cheapest if they share one connection.
    reader: MultiplexedConnection,
    /// Digest of the script, if fetches keep their answers.
    script: Option<String>,
}

impl Connect for Redis {
    async fn connect(port: u16, connections: usize) -> Result<Self> {
        let sessions = try_join_all((0..connections).map(|_| session(port)));
        let (sessions, reader) = tokio::try_join!(sessions, session(port))?;
        Ok(Self { connections: sessions.into_iter().map(Arc::new).collect(), reader, script: None })
    }
}

impl Redis {
    pub(super) async fn recognizing_retries(self) -> Result<Self> {
        let connection = least_busy(&self.connections)?;
        let script = cmd("SCRIPT")
            .arg("LOAD")
            .arg(POP_OR_REPEAT)
            .query_async(&mut (*connection).clone())
            .await?;
        Ok(Self { script: Some(script), ..self })
    }

    /// Returns the replies to `commands` when a replica has received their changes.
    async fn replicate(&self, mut commands: Pipeline) -> Result<Vec<Value>> {
        commands.cmd("WAIT").arg(1).arg(WAIT_MS);
        let connection = least_busy(&self.connections)?;
        let mut replies: Vec<Value> = commands.query_async(&mut (*connection).clone()).await?;
        let replicas: u32 = from_redis_value(replies.pop().context("WAIT has no reply")?)?;
        ensure!(replicas >= 1, "no replica has acknowledged a change within {WAIT_MS} ms");
        Ok(replies)
    }
}

impl Store for Redis {
    async fn register(&self, device: &str, record: Vec<u8>, uploads: Vec<Upload>) -> Result<()> {
        let mut commands = push(&uploads);
        commands.cmd("SET").arg(device).arg(&record[..]);
        self.replicate(commands).await.map(drop)
    }

    async fn update(&self, device: &str, record: Vec<u8>) -> Result<()> {
        let mut commands = Pipeline::new();
        commands.cmd("SET").arg(device).arg(&record[..]);
        self.replicate(commands).await.map(drop)
    }

    async fn read(&self, device: &str, pools: Option<&[String; 2]>) -> Result<Found> {
        let mut reader = self.reader.clone();
        let Some([first, second]) = pools else {
            let record = cmd("GET").arg(device).query_async(&mut reader).await?;
            return Ok(Found { record, counts: [0; 2] });
        };

        let mut commands = Pipeline::new();
        commands.cmd("GET").arg(device).cmd("LLEN").arg(first).cmd("LLEN").arg(second);
        let (record, first, second) = commands.query_async(&mut reader).await?;
        Ok(Found { record, counts: [first, second] })
    }

    async fn add(&self, uploads: Vec<Upload>) -> Result<()> {
        self.replicate(push(&uploads)).await.map(drop)
    }

    async fn take(&self, Fetch { device, pools, idempotency_key }: Fetch<'_>) -> Result<Taken> {
        let mut commands = Pipeline::new();
        if let Some(script) = &self.script {
            let answer = format!("retry:{idempotency_key}");
            commands.cmd("EVALSHA").arg(script).arg(1 + pools.len()).arg(answer).arg(pools);
        } else {
            for pool in pools {
                commands.cmd("LPOP").arg(pool);
            }
        }
        commands.cmd("GET").arg(device);
        let mut replies = self.replicate(commands).await?;
        let record = from_redis_value(replies.pop().context("GET has no reply")?)?;
        // The script returns all keys in one reply.
        if let [Value::Array(popped)] = &mut replies[..] {
            replies = std::mem::take(popped);
        }
        Ok(Taken {
            record,
            keys: replies.into_iter().map(from_redis_value).collect::<Result<_, _>>()?,
        })
    }
}

fn push(uploads: &[Upload]) -> Pipeline {
    let mut commands = Pipeline::new();
    for upload in uploads {
        commands.cmd("RPUSH").arg(&upload.pool);
        for key in &upload.keys {
            commands.arg(&key.bytes[..]);
        }

        // The old keys go last, so that no fetch finds the pool empty.
        if upload.replace {
            let first_kept = -upload.keys.len().cast_signed();
            commands.cmd("LTRIM").arg(&upload.pool).arg(first_kept).arg(-1);
        }
    }
    commands
}

pub(super) async fn session(port: u16) -> Result<MultiplexedConnection> {
    let settings = AsyncConnectionConfig::new().set_response_timeout(Some(TIMEOUT));
    let client = Client::open(format!("redis://127.0.0.1:{port}/"))?;
    Ok(client.get_multiplexed_async_connection_with_config(&settings).await?)
}
