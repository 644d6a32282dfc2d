//! The example backend of `docs/backend` moves its users from PostgreSQL to Oncekey, and then serves
//! them without PostgreSQL.
//!
//! `clients/migration.mjs` builds and runs the backend and the apps, and checks what the apps get.
//! This file does to the servers what the script asks for.

use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use oncekey_harness::{
    Cluster,
    backups::{admins, backup, restore},
};
use oncekey_local::wait;
use serde_json::json;

use crate::support::{LIMIT, file, installed, node::Script, postgres::Postgres, program::succeeds};

/// Debian's copy of the PostgreSQL driver, with which the build needs no network.
const DRIVER: &str = "/usr/share/gocode/src/github.com/lib/pq";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Go, PostgreSQL, Node.js and libsignal"]
async fn a_messenger_moves_in_from_postgresql_and_loses_no_message() -> Result<()> {
    run(&file("")).await
}

/// Follows the pages of `repository`, with its example backend and its script.
pub(crate) async fn run(repository: &Path) -> Result<()> {
    ensure!(Path::new(DRIVER).is_dir(), "lib/pq is not installed; run `cargo xtask setup`");
    let go = installed("go")?;
    let mut postgres = Postgres::start().await?;
    // The guides change no limit, so this cluster has the default ones.
    let mut cluster = oncekey_harness::builder().shards(2).authenticated().start().await?;
    let backups = cluster.dir().join("backups").display().to_string();
    let setting = json!({
        "repository": repository,
        "go": go,
        "driver": DRIVER,
        "postgres": postgres.variables(),
        "backendKey": cluster.backend_key().context("the cluster has no backend key")?,
    });

    let mut script =
        Script::start_from(repository, "migration.mjs", "libsignal", &cluster.endpoints()).await?;
    while let Some(request) = script.next_request().await? {
        let mut answer = String::new();
        match Vec::from_iter(request.iter().map(String::as_str))[..] {
            ["setting"] => answer = setting.to_string(),
            ["kill the leader of", user] => {
                let leader = cluster.leader_of(&user.parse()?).await?;
                cluster.kill(leader)?;
            }
            ["kill all nodes but one"] => kill_all_but(&mut cluster, 1)?,
            ["kill all nodes"] => kill_all_but(&mut cluster, 0)?,
            ["start all nodes"] => cluster.start_all().await?,
            ["back up"] => drop(succeeds(&backup(&backups, &admins(&cluster))).await?),
            ["restore"] => restore_in_place(&mut cluster, &backups, &[]).await.map(drop)?,
            ["restore with", devices] => {
                let output =
                    restore_in_place(&mut cluster, &backups, &["--devices", devices]).await?;
                answer = json!(output).to_string();
            }
            ["stop PostgreSQL"] => postgres.stop().await?,
            _ => bail!("the script has asked {request:?}"),
        }
        script.answer(&answer).await?;
    }

    cluster.finish().await
}

fn kill_all_but(cluster: &mut Cluster, survivors: usize) -> Result<()> {
    cluster.running().into_iter().skip(survivors).try_for_each(|node| cluster.kill(node))
}

/// Restores the newest backup into a new cluster at the same addresses, and returns the output of
/// the command.
async fn restore_in_place(
    cluster: &mut Cluster,
    backups: &str,
    options: &[&str],
) -> Result<String> {
    kill_all_but(cluster, 0)?;
    for node in cluster.nodes() {
        cluster.wipe(node)?;
        cluster.set_variable(node, "ONCEKEY_CLUSTER_STARTS_FROM", "backup")?;
        cluster.launch(node)?;
    }

    let admin = admins(cluster);
    let init = async || Ok(succeeds(&["cluster", "init", "--admin", &admin]).await.into());
    wait::until(LIMIT, "a new cluster", init).await?;
    let output = succeeds(&[&restore(backups, &admin), options].concat()).await?;
    cluster.wait_ready().await?;
    Ok(output)
}
