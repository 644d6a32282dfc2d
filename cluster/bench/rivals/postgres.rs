//! PostgreSQL: a primary and two standbys. Each operation is one prepared statement. A fetch deletes the first row of
//! each pool that nobody else has locked.
//!
//! `fsync` and `synchronous_commit` are on: a commit is on two disks before it is acknowledged.
//! PostgreSQL refuses to run as root; then it runs as the user `postgres`.

use std::{fs, path::PathBuf, process::Command, sync::Arc};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::geteuid;
use tokio_postgres::{Client, NoTls, Statement};

use super::{
    connections::least_busy,
    servers::{Servers, command},
    store::{Fetch, Store, Taken, Upload},
};

const CONNECTIONS: usize = 64;
/// Where Debian puts the versions.
const VERSIONS: &str = "/usr/lib/postgresql";

/// Usual tuning for many short transactions on a small machine.
const SETTINGS: [&str; 13] = [
    "listen_addresses=127.0.0.1",
    "unix_socket_directories=",
    "max_connections=300",
    "shared_buffers=512MB",
    "fsync=on",
    "synchronous_commit=on",
    "wal_level=replica",
    "max_wal_size=8GB",
    "checkpoint_timeout=30min",
    // A plan never depends on the user, and must use the indexes although it is made while the tables are empty.
    "plan_cache_mode=force_generic_plan",
    "enable_seqscan=off",
    "jit=off",
    // Rows are deleted as fast as they come: clean up behind them.
    "autovacuum_naptime=5s",
];

/// Keys do not compress, and are read fastest from their own rows.
const SCHEMA: &str = "\
    CREATE TABLE devices (name text PRIMARY KEY, record bytea NOT NULL); \
    CREATE TABLE prekeys (pool text, id int, key bytea NOT NULL, PRIMARY KEY (pool, id)); \
    ALTER TABLE devices ALTER record SET STORAGE PLAIN; \
    ALTER TABLE prekeys ALTER key SET STORAGE PLAIN";

const ADD: &str = "\
    INSERT INTO prekeys SELECT $1::text, * FROM unnest($2::int[], $3::bytea[]) ON CONFLICT DO NOTHING";
/// Goes before [`ADD`].
const REGISTER: &str =
    "WITH device AS (INSERT INTO devices VALUES ($4, $5) ON CONFLICT DO NOTHING)";

/// Starts the servers, and returns their ports, first that of the primary.
pub(super) async fn start(servers: &mut Servers) -> Result<Vec<u16>> {
    let folder = servers.dir().join("postgres");
    fs::create_dir(&folder)?;
    if geteuid().is_root() {
        run(Command::new("chown").arg("postgres:postgres").arg(&folder))?;
    }
    let primary = servers.port()?;
    let data = folder.join("primary");
    let options = ["--auth=trust", "--no-locale", "--encoding=UTF8", "--username=postgres"];
    run(program("initdb").args(options).arg("--pgdata").arg(&data))?;
    start_server(servers, "primary", primary)?;
    servers.until("PostgreSQL", async || session(primary).await.map(drop)).await?;
    let client = session(primary).await?;
    client.batch_execute(SCHEMA).await?;

    let mut ports = vec![primary];
    for standby in ["standby1", "standby2"] {
        let options = ["--host=127.0.0.1", "--username=postgres", "--write-recovery-conf"];
        let mut copy = program("pg_basebackup");
        copy.args(options).args(["--checkpoint=fast", "--port", &primary.to_string(), "--pgdata"]);
        copy.arg(folder.join(standby));
        // Without a slot, the next copy could remove the log that this standby begins with.
        run(copy.args(["--create-slot", "--slot", standby]))?;
        let port = servers.port()?;
        start_server(servers, standby, port)?;
        ports.push(port);
    }
    // From now on a commit waits until a standby has it on disk.
    let wait = "ALTER SYSTEM SET synchronous_standby_names = 'ANY 1 (*)'";
    for statement in [wait, "SELECT pg_reload_conf()"] {
        client.batch_execute(statement).await?;
    }
    let streaming =
        "SELECT 1 FROM pg_stat_replication WHERE state = 'streaming' AND sync_state = 'quorum'";
    servers
        .until("PostgreSQL's standbys", async || {
            let count = client.query(streaming, &[]).await?.len();
            ensure!(count == ports.len() - 1, "{count} of them are streaming");
            Ok(())
        })
        .await?;
    Ok(ports)
}

fn start_server(servers: &mut Servers, name: &str, port: u16) -> Result<()> {
    let data = servers.dir().join("postgres").join(name);
    let mut server = program("postgres");
    server.arg("-D").arg(data).args(["-p", &port.to_string()]);
    server.args(SETTINGS.iter().flat_map(|setting| ["-c", setting]));
    servers.start(name, server)
}

/// Brings the tables into the state of ones that have been there for long: vacuumed, analysed and written out.
pub(super) async fn checkpoint(ports: &[u16]) -> Result<()> {
    let primary = *ports.first().context("there is no primary")?;
    session(primary).await?.batch_execute("VACUUM ANALYZE").await?;
    for &port in ports {
        session(port).await?.batch_execute("CHECKPOINT").await?;
    }
    Ok(())
}

/// Connections, on which requests are pipelined: PostgreSQL gets slower with more of them.
pub(super) struct Postgres {
    connections: Vec<Arc<Connection>>,
}

struct Connection {
    client: Client,
    register: Statement,
    add: Statement,
    take_one: Statement,
    take_two: Statement,
}

impl Postgres {
    pub(super) async fn connect(port: u16) -> Result<Self> {
        let mut connections = Vec::new();
        for _ in 0..CONNECTIONS {
            let client = session(port).await?;
            connections.push(Arc::new(Connection {
                register: client.prepare(&format!("{REGISTER} {ADD}")).await?,
                add: client.prepare(ADD).await?,
                take_one: client.prepare(&take_statement(1)).await?,
                take_two: client.prepare(&take_statement(2)).await?,
                client,
            }));
        }
        Ok(Self { connections })
    }
}

impl Store for Postgres {
    async fn register(&self, device: &str, record: Vec<u8>, upload: Upload) -> Result<()> {
        let connection = least_busy(&self.connections)?;
        let Connection { client, register, .. } = &*connection;
        let (ids, keys) = columns(&upload);
        client.execute(register, &[&upload.pool, &ids, &keys, &device, &record]).await?;
        Ok(())
    }

    async fn add(&self, upload: Upload) -> Result<()> {
        let connection = least_busy(&self.connections)?;
        let Connection { client, add, .. } = &*connection;
        let (ids, keys) = columns(&upload);
        client.execute(add, &[&upload.pool, &ids, &keys]).await?;
        Ok(())
    }

    async fn take(&self, Fetch { device, pools, .. }: Fetch<'_>) -> Result<Taken> {
        let connection = least_busy(&self.connections)?;
        let Connection { client, take_one, take_two, .. } = &*connection;
        let row = match pools {
            [pool] => client.query_one(take_one, &[&device, pool]).await?,
            [first, second] => client.query_one(take_two, &[&device, first, second]).await?,
            _ => bail!("a fetch must name one or two kinds"),
        };
        let keys = (1..row.len()).map(|column| row.try_get(column));
        Ok(Taken { record: row.try_get(0)?, keys: keys.collect::<Result<_, _>>()? })
    }
}

fn columns(upload: &Upload) -> (Vec<i32>, Vec<&[u8]>) {
    upload.keys.iter().map(|key| (key.id.cast_signed(), &key.bytes[..])).unzip()
}

/// Selects the record of the device `$1`, and a key that it deletes from each of so many `pools`, from `$2` on.
fn take_statement(pools: usize) -> String {
    let deletions = (2..pools + 2).map(|number| {
        format!(
            "pool{number} AS (DELETE FROM prekeys WHERE ctid = (SELECT ctid FROM prekeys WHERE pool = ${number} \
             ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED) RETURNING key)"
        )
    });
    let keys = (2..pools + 2).map(|number| format!("(SELECT key FROM pool{number})"));
    let (deletions, keys) = (Vec::from_iter(deletions).join(", "), Vec::from_iter(keys).join(", "));
    format!("WITH {deletions} SELECT record, {keys} FROM devices WHERE name = $1")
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
