//! A private PostgreSQL server, which listens only on a socket in its own folder.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use oncekey_local::{
    Process, log_tail,
    wait::{self, Seen},
};
use rustix::process::{Signal, geteuid};
use tempfile::TempDir;

use super::{LIMIT, installed};

/// Where Debian puts the programs of each version.
const VERSIONS: &str = "/usr/lib/postgresql";

pub(crate) struct Postgres {
    server: Process,
    dir: TempDir,
}

impl Postgres {
    pub(crate) async fn start() -> Result<Self> {
        // The path of a socket must be short, and the server's user must be able to reach it.
        let dir = tempfile::tempdir_in("/tmp")?;
        fs::set_permissions(&dir, Permissions::from_mode(0o777))?;
        let (data, log) = (dir.path().join("data"), dir.path().join("log"));
        let options = ["--auth=trust", "--no-locale", "--no-sync", "-EUTF8", "-Upostgres"];
        let created = program("initdb", dir.path())?.args(options).arg(&data).output()?;
        ensure!(created.status.success(), "{}", String::from_utf8_lossy(&created.stderr));
        let mut server = program("postgres", dir.path())?;
        server.args(["-F", "-h", "", "-D"]).arg(data).arg("-k").arg(dir.path());
        let postgres = Self { server: Process::spawn(server, &log)?, dir };
        wait::until(LIMIT, "PostgreSQL to answer", async || {
            let mut psql = Command::new(installed("psql")?);
            let answer = psql.envs(postgres.variables()).args(["-c", "SELECT"]).output()?;
            Ok(Seen::when(answer.status.success(), || log_tail(&log, 10).unwrap_or_default()))
        })
        .await?;
        Ok(postgres)
    }

    /// The environment with which `psql` reaches the server as its superuser.
    pub(crate) fn variables(&self) -> [(&'static str, String); 3] {
        let host = self.dir.path().display().to_string();
        [("PGHOST", host), ("PGUSER", "postgres".into()), ("PGDATABASE", "postgres".into())]
    }

    pub(crate) async fn stop(&mut self) -> Result<()> {
        self.server.signal(Signal::INT)?;
        self.server.wait(LIMIT).await.map(drop)
    }
}

/// A program of the server, which runs in `dir`. It refuses to run as root.
fn program(name: &str, dir: &Path) -> Result<Command> {
    let versions = fs::read_dir(VERSIONS).into_iter().flatten().flatten();
    let of_debian: Option<PathBuf> =
        versions.map(|version| version.path().join("bin").join(name)).max();
    let path = of_debian.map_or_else(|| installed(name), Ok).context("PostgreSQL is missing")?;
    let mut command = Command::new(&path);
    if geteuid().is_root() {
        command = Command::new(installed("setpriv")?);
        command.args(["--reuid=nobody", "--clear-groups", "--pdeathsig=KILL"]).arg(path);
    }
    command.current_dir(dir);
    Ok(command)
}
