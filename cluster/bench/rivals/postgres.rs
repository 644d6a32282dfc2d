//! PostgreSQL: a primary and two standbys. Each operation is one prepared statement. A fetch
//! deletes the first row of each pool that nobody else has locked.
//!
//! `fsync` and `synchronous_commit` are on: a commit is on two disks before it is acknowledged.
//! PostgreSQL refuses to run as root; then it runs as the user `postgres`.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
};

use anyhow::{Context, Result, bail, ensure};
use futures_util::future::try_join_all;
use rustix::process::geteuid;
use tokio_postgres::{Client, NoTls, Statement};

use super::{
    connections::{Connect, least_busy},
    servers::{Servers, command},
    store::{Fetch, Found, Store, Taken, Upload},
};

pub(super) const CONNECTIONS: usize = 64;
/// Where Debian puts the versions.
const VERSIONS: &str = "/usr/lib/postgresql";

/// Usual tuning for many short transactions on a small machine.
pub(super) const SETTINGS: [&str; 13] = [
    "listen_addresses=127.0.0.1",
    "unix_socket_directories=",
    "max_connections=300",
    "shared_buffers=512MB",
    "fsync=on",
    "synchronous_commit=on",
    "wal_level=replica",
    "max_wal_size=8GB",
    "checkpoint_timeout=30min",
    // A plan never depends on the user, and must use the indexes although it is made while the
    // tables are empty.
    "plan_cache_mode=force_generic_plan",
    "enable_seqscan=off",
    "jit=off",
    // Rows are deleted as fast as they come: clean up behind them.
    "autovacuum_naptime=5s",
];

/// Keys do not compress, and are read fastest from their own rows.
pub(super) const SCHEMA: &str = "\
    CREATE TABLE devices (name text PRIMARY KEY, record bytea NOT NULL); \
    CREATE TABLE prekeys (pool text, id int, key bytea NOT NULL, PRIMARY KEY (pool, id)); \
    ALTER TABLE devices ALTER record SET STORAGE PLAIN; \
    ALTER TABLE prekeys ALTER key SET STORAGE PLAIN";

/// Goes before [`ADD`], and empties the pools that are replaced.
const REPLACE: &str = "WITH replaced AS (DELETE FROM prekeys WHERE pool = ANY($4))";
const ADD: &str = "\
    INSERT INTO prekeys SELECT * FROM unnest($1::text[], $2::int[], $3::bytea[]) ON CONFLICT DO NOTHING";
const READ: &str = "SELECT record FROM devices WHERE name = $1";
const COUNT: &str = "SELECT count(*) FROM prekeys WHERE pool";
const UPDATE: &str = "UPDATE devices SET record = $2 WHERE name = $1";
/// Goes before [`ADD`].
const REGISTER: &str =
    "WITH device AS (INSERT INTO devices VALUES ($4, $5) ON CONFLICT DO NOTHING)";

/// Starts the servers, and returns their ports, first that of the primary.
pub(super) async fn start(servers: &mut Servers) -> Result<Vec<u16>> {
    let folder = servers.dir().join("postgres");
    init(&folder)?;
    let primary = servers.port()?;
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

/// Creates `folder` for the user of the servers, with the data directory `primary` in it.
pub(super) fn init(folder: &Path) -> Result<()> {
    fs::create_dir(folder)?;
    if geteuid().is_root() {
        run(Command::new("chown").arg("postgres:postgres").arg(folder))?;
    }

    let options = ["--auth=trust", "--no-locale", "--encoding=UTF8", "--username=postgres"];
    run(program("initdb").args(options).arg("--pgdata").arg(folder.join("primary")))
}

fn start_server(servers: &mut Servers, name: &str, port: u16) -> Result<()> {
    let data = servers.dir().join("postgres").join(name);
    let mut server = program("postgres");
    server.arg("-D").arg(data).args(["-p", &port.to_string()]);
    server.args(SETTINGS.iter().flat_map(|setting| ["-c", setting]));
    servers.start(name, server)
}

/// Brings the tables into the state of ones that have been there for long: vacuumed, analysed and
/// written out.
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
    update: Statement,
    read: Statement,
    count: Statement,
    add: Statement,
    take_one: Statement,
    take_two: Statement,
}

impl Connection {
    async fn open(port: u16) -> Result<Arc<Self>> {
        let client = session(port).await?;
        let prepare = async |statement: String| client.prepare(&statement).await;
        // Together they take one round trip, which counts in a failover.
        let (register, update, read, count, add, take_one, take_two) = tokio::try_join!(
            prepare(format!("{REGISTER} {ADD}")),
            prepare(UPDATE.to_owned()),
            prepare(READ.to_owned()),
            prepare(format!("SELECT ({READ}), ({COUNT} = $2), ({COUNT} = $3)")),
            prepare(format!("{REPLACE} {ADD}")),
            prepare(take_statement(1)),
            prepare(take_statement(2)),
        )?;
        Ok(Arc::new(Self { client, register, update, read, count, add, take_one, take_two }))
    }
}

impl Connect for Postgres {
    async fn connect(port: u16, connections: usize) -> Result<Self> {
        let opening = (0..connections).map(|_| Connection::open(port));
        Ok(Self { connections: try_join_all(opening).await? })
    }
}

impl Store for Postgres {
    async fn register(&self, device: &str, record: Vec<u8>, uploads: Vec<Upload>) -> Result<()> {
        let connection = least_busy(&self.connections)?;
        let Connection { client, register, .. } = &*connection;
        let Columns { pools, ids, keys } = Columns::of(&uploads);
        client.execute(register, &[&pools, &ids, &keys, &device, &record]).await?;
        Ok(())
    }

    async fn update(&self, device: &str, record: Vec<u8>) -> Result<()> {
        let connection = least_busy(&self.connections)?;
        connection.client.execute(&connection.update, &[&device, &record]).await?;
        Ok(())
    }

    async fn read(&self, device: &str, pools: Option<&[String; 2]>) -> Result<Found> {
        let connection = least_busy(&self.connections)?;
        let Connection { client, read, count, .. } = &*connection;
        let Some([first, second]) = pools else {
            let row = client.query_opt(read, &[&device]).await?;
            return Ok(Found {
                record: row.map(|row| row.try_get(0)).transpose()?,
                counts: [0; 2],
            });
        };

        let row = client.query_one(count, &[&device, first, second]).await?;
        let count = |column| anyhow::Ok(row.try_get::<_, i64>(column)?.try_into()?);
        Ok(Found { record: row.try_get(0)?, counts: [count(1)?, count(2)?] })
    }

    async fn add(&self, uploads: Vec<Upload>) -> Result<()> {
        let connection = least_busy(&self.connections)?;
        let Connection { client, add, .. } = &*connection;
        let Columns { pools, ids, keys } = Columns::of(&uploads);
        let replacing = uploads.iter().filter(|upload| upload.replace);
        let replaced = Vec::from_iter(replacing.map(|upload| &upload.pool));
        client.execute(add, &[&pools, &ids, &keys, &replaced]).await?;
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

/// The parameters of [`ADD`], which have an element for each key.
#[derive(Default)]
struct Columns<'a> {
    pools: Vec<&'a str>,
    ids: Vec<i32>,
    keys: Vec<&'a [u8]>,
}

impl<'a> Columns<'a> {
    fn of(uploads: &'a [Upload]) -> Self {
        let mut columns = Self::default();
        for upload in uploads {
            for key in &upload.keys {
                columns.pools.push(&upload.pool);
                columns.ids.push(key.id.cast_signed());
                columns.keys.push(&key.bytes);
            }
        }
        columns
    }
}

/// Selects the record of the device `$1`, and a key that it deletes from each of so many `pools`,
/// from `$2` on.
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

/// The folder with the programs of the newest version. It is empty if they must be in `PATH`.
pub(super) fn bin_dir() -> PathBuf {
    let versions = fs::read_dir(VERSIONS).into_iter().flatten().flatten();
    let servers = versions.filter_map(|entry| {
        let version: u32 = entry.file_name().to_str()?.parse().ok()?;
        let dir = entry.path().join("bin");
        dir.join("postgres").is_file().then_some((version, dir))
    });
    servers.max().map(|(_, dir)| dir).unwrap_or_default()
}

/// The program `name` of the newest version, as a user that may run it.
fn program(name: &str) -> Command {
    let mut command = command(bin_dir().join(name), geteuid().is_root().then_some("postgres"));
    // Not the caller's, where its user may not be.
    command.current_dir("/");
    command
}

pub(super) fn run(command: &mut Command) -> Result<()> {
    let output = command.output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

pub(super) async fn session(port: u16) -> Result<Client> {
    let settings = format!("host=127.0.0.1 port={port} user=postgres dbname=postgres");
    let (client, connection) = tokio_postgres::connect(&settings, NoTls).await?;
    // Ends with its client; a fault of the connection is reported to the queries on it.
    tokio::spawn(connection);
    Ok(client)
}
