//! The example backend of `docs/build/migration.md` moves its users from PostgreSQL to Oncekey.
//!
//! `clients/migration.mjs` runs the backend and the apps, and checks what the apps get. This file
//! builds the backend, and does to the cluster what the script asks for.

use std::{fs, path::Path};

use anyhow::{Context, Result, bail, ensure};
use oncekey_harness::{
    Cluster,
    backups::{admins, backup, restore},
};
use oncekey_local::wait;
use serde_json::json;
use tokio::process::Command;

use crate::support::{
    LIMIT, file, installed, node::Script, postgres::Postgres, program::succeeds, small,
};

/// Debian's copy of the PostgreSQL driver, with which the build needs no network.
const DRIVER: &str = "/usr/share/gocode/src/github.com/lib/pq";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Go, PostgreSQL, Node.js and libsignal"]
async fn a_messenger_moves_in_from_postgresql_and_loses_no_message() -> Result<()> {
    let example = tempfile::tempdir()?;
    build_example(example.path()).await?;
    let postgres = Postgres::start().await?;
    let mut cluster = small().authenticated().start().await?;
    let backups = cluster.dir().join("backups").display().to_string();
    let setting = json!({
        "example": example.path(),
        "guide": file("docs/build/migration.md"),
        "postgres": postgres.variables(),
        "backendKey": cluster.backend_key().context("the cluster has no backend key")?,
    });

    let mut script = Script::start("migration.mjs", "libsignal", &cluster.endpoints()).await?;
    while let Some(request) = script.next_request().await? {
        let mut answer = String::new();
        match Vec::from_iter(request.iter().map(String::as_str))[..] {
            ["setting"] => answer = setting.to_string(),
            ["kill the leader of", user] => {
                let leader = cluster.leader_of(&user.parse()?).await?;
                cluster.kill(leader)?;
            }
            ["kill all nodes"] => kill_all(&mut cluster)?,
            ["start all nodes"] => cluster.start_all().await?,
            ["back up"] => drop(succeeds(&backup(&backups, &admins(&cluster))).await?),
            ["restore"] => restore_in_place(&mut cluster, &backups).await?,
            _ => bail!("the script has asked {request:?}"),
        }
        script.answer(&answer).await?;
    }

    postgres.stop().await?;
    cluster.finish().await
}

/// Copies the example into `dir`, and builds it there.
async fn build_example(dir: &Path) -> Result<()> {
    ensure!(Path::new(DRIVER).is_dir(), "lib/pq is not installed; run `cargo xtask setup`");
    for entry in fs::read_dir(file("deploy/example-backend"))? {
        let entry = entry?;
        fs::copy(entry.path(), dir.join(entry.file_name()))?;
    }

    go(dir, &["mod", "edit", "-replace", &format!("github.com/lib/pq={DRIVER}")]).await?;
    go(dir, &["build", "-buildvcs=false"]).await
}

async fn go(dir: &Path, arguments: &[&str]) -> Result<()> {
    let mut go = Command::new(installed("go")?);
    go.args(arguments).current_dir(dir).env("CGO_ENABLED", "0").env("GOPROXY", "off");
    let output = go.output().await?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "go {arguments:?} failed: {errors}");
    Ok(())
}

fn kill_all(cluster: &mut Cluster) -> Result<()> {
    cluster.running().into_iter().try_for_each(|node| cluster.kill(node))
}

/// Restores the newest backup into a new cluster at the same addresses.
async fn restore_in_place(cluster: &mut Cluster, backups: &str) -> Result<()> {
    kill_all(cluster)?;
    for node in cluster.nodes() {
        cluster.wipe(node)?;
        cluster.set_variable(node, "ONCEKEY_CLUSTER_STARTS_FROM", "backup")?;
        cluster.launch(node)?;
    }

    let admin = admins(cluster);
    let init = async || Ok(succeeds(&["cluster", "init", "--admin", &admin]).await.into());
    wait::until(LIMIT, "a new cluster", init).await?;
    succeeds(&restore(backups, &admin)).await?;
    cluster.wait_ready().await
}
