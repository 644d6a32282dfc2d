//! PostgreSQL: a primary with a synchronous standby. A pop is a prepared `DELETE` of the first row that
//! nobody else has locked.
//!
//! `fsync` and `synchronous_commit` are on: a commit is on both disks before it is acknowledged.
//! PostgreSQL refuses to run as root; then it runs as the user `postgres`.

use std::{
    fs,
    path::PathBuf,
    process::Command,
    sync::atomic::{AtomicUsize, Ordering},
};

use anyhow::{Context, Result, ensure};
use rustix::process::geteuid;
use tokio_postgres::{Client, NoTls, Statement};

use super::servers::{CONNECTIONS, KEY_BYTES, Servers, command};
use crate::population::KEYS_PER_USER;

/// Where Debian puts the versions.
const VERSIONS: &str = "/usr/lib/postgresql";

/// Usual tuning for many short transactions on a small machine.
const SETTINGS: [&str; 12] = [
    "listen_addresses=127.0.0.1",
    "unix_socket_directories=",
    "max_connections=300",
    "shared_buffers=512MB",
    "fsync=on",
    "synchronous_commit=on",
    "wal_level=replica",
    "max_wal_size=8GB",
    "checkpoint_timeout=30min",
    // A pop's plan never depends on the user.
    "plan_cache_mode=force_generic_plan",
    "jit=off",
    // Rows are deleted as fast as they come: clean up behind them.
    "autovacuum_naptime=5s",
];

const POP: &str = "\
    DELETE FROM opk WHERE ctid = \
      (SELECT ctid FROM opk WHERE user_id = $1 ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED) \
    RETURNING key";

/// Starts and fills both servers; gives the port of the primary.
pub(super) async fn start(servers: &mut Servers, users: u32) -> Result<u16> {
    let folder = servers.dir().join("postgres");
    fs::create_dir(&folder)?;
    if geteuid().is_root() {
        run(Command::new("chown").arg("postgres:postgres").arg(&folder))?;
    }
    let [primary, standby] = [servers.port()?, servers.port()?];
    let data = folder.join("primary");
    let options = ["--auth=trust", "--no-locale", "--encoding=UTF8", "--username=postgres"];
    run(program("initdb").args(options).arg("--pgdata").arg(&data))?;
    start_server(servers, "primary", primary)?;
    servers.until("PostgreSQL", async || session(primary).await.map(drop)).await?;
    load(&session(primary).await?, users).await?;

    let options = ["--host=127.0.0.1", "--username=postgres", "--write-recovery-conf"];
    let mut copy = program("pg_basebackup");
    copy.args(options).args(["--checkpoint=fast", "--port", &primary.to_string(), "--pgdata"]);
    run(copy.arg(folder.join("standby")))?;
    start_server(servers, "standby", standby)?;
    // From now on a commit waits until the standby has it on disk.
    let client = session(primary).await?;
    let wait = "ALTER SYSTEM SET synchronous_standby_names = 'FIRST 1 (standby)'";
    for statement in [wait, "SELECT pg_reload_conf()"] {
        client.batch_execute(statement).await?;
    }
    let caught_up = "SELECT 1 FROM pg_stat_replication WHERE state = 'streaming' \
                     AND sync_state = 'sync' AND flush_lsn = pg_current_wal_lsn()";
    servers
        .until("PostgreSQL's standby", async || {
            client.query_opt(caught_up, &[]).await?.map(drop).context("it has not caught up")
        })
        .await?;
    Ok(primary)
}

fn start_server(servers: &mut Servers, name: &str, port: u16) -> Result<()> {
    let data = servers.dir().join("postgres").join(name);
    let mut server = program("postgres");
    server.arg("-D").arg(data).args(["-p", &port.to_string()]);
    // The standby reports to its primary under this name.
    let settings = SETTINGS.map(str::to_owned).into_iter().chain([format!("cluster_name={name}")]);
    servers.start(name, server, settings.flat_map(|setting| ["-c".to_owned(), setting]))
}

/// Fills the table, then brings it into the state of a table that has been there for long: vacuumed,
/// analysed and written out.
async fn load(client: &Client, users: u32) -> Result<()> {
    // Behind its id a key has digests of it, which do not compress.
    let fill = format!(
        "INSERT INTO opk SELECT u, k, int4send(k) || substring(decode(string_agg( \
           md5(u || '-' || k || '-' || part), ''), 'hex') for {}) \
         FROM generate_series(0, {users} - 1) u, generate_series(1, {KEYS_PER_USER}) k, \
              generate_series(1, 6) part \
         GROUP BY u, k ORDER BY u, k",
        KEY_BYTES - 4
    );
    let create = "CREATE TABLE opk (user_id int NOT NULL, id int NOT NULL, key bytea NOT NULL, \
                  PRIMARY KEY (user_id, id))";
    for statement in [create, &fill, "VACUUM ANALYZE opk", "CHECKPOINT"] {
        client.batch_execute(statement).await?;
    }
    Ok(())
}

/// Connections, on which requests are pipelined: PostgreSQL gets slower with more of them.
pub(super) struct Postgres {
    connections: Vec<(Client, Statement)>,
    next: AtomicUsize,
}

impl Postgres {
    pub(super) async fn connect(port: u16) -> Result<Self> {
        let mut connections = Vec::new();
        for _ in 0..CONNECTIONS {
            let client = session(port).await?;
            let pop = client.prepare(POP).await?;
            connections.push((client, pop));
        }
        Ok(Self { connections, next: AtomicUsize::new(0) })
    }

    /// Pops the key with the lowest id.
    pub(super) async fn pop(&self, user: u32) -> Result<Option<Vec<u8>>> {
        let next = self.next.fetch_add(1, Ordering::Relaxed) % self.connections.len();
        let (client, pop) = &self.connections[next];
        let row = client.query_opt(pop, &[&i32::try_from(user)?]).await?;
        Ok(row.map(|row| row.try_get(0)).transpose()?)
    }
}

/// The program `name` of the newest version, as a user that may run it.
fn program(name: &str) -> Command {
    let versions = fs::read_dir(VERSIONS).into_iter().flatten().flatten();
    let newest = versions.filter_map(|entry| {
        let version: u32 = entry.file_name().to_str()?.parse().ok()?;
        let program = entry.path().join("bin").join(name);
        program.is_file().then_some((version, program))
    });
    let program = newest.max().map_or_else(|| PathBuf::from(name), |(_, program)| program);
    let mut command = command(program, geteuid().is_root().then_some("postgres"));
    // Not the caller's, where its user may not be.
    command.current_dir("/");
    command
}

fn run(command: &mut Command) -> Result<()> {
    let output = command.output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

async fn session(port: u16) -> Result<Client> {
    let settings = format!("host=127.0.0.1 port={port} user=postgres dbname=postgres");
    let (client, connection) = tokio_postgres::connect(&settings, NoTls).await?;
    // Ends with its client; a fault of the connection is reported to the queries on it.
    tokio::spawn(connection);
    Ok(client)
}
