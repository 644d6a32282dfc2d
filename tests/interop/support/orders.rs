//! What the script of a backend may ask its test to do to the cluster.

use anyhow::{Result, bail};
use oncekey_harness::{
    Cluster,
    backups::{admins, backup, restore},
};
use oncekey_local::wait;
use serde_json::json;

use super::{LIMIT, program::succeeds};

/// Carries out `order`, and returns the answer for the script.
pub(crate) async fn carry_out(cluster: &mut Cluster, order: &[&str]) -> Result<String> {
    let backups = cluster.dir().join("backups").display().to_string();
    match *order {
        ["kill the leader of", user] => {
            let leader = cluster.leader_of(&user.parse()?).await?;
            cluster.kill(leader)?;
        }
        ["kill all nodes but one"] => kill_all_but(cluster, 1)?,
        ["kill all nodes"] => kill_all_but(cluster, 0)?,
        ["start all nodes"] => cluster.start_all().await?,
        ["start a new cluster"] => {
            replace(cluster, "nothing").await?;
            cluster.wait_ready().await?;
        }
        ["back up"] => drop(succeeds(&backup(&backups, &admins(cluster))).await?),
        ["restore"] => restore_in_place(cluster, &backups, &[]).await.map(drop)?,
        ["restore with", devices] => {
            let output = restore_in_place(cluster, &backups, &["--devices", devices]).await?;
            return Ok(json!(output).to_string());
        }
        _ => bail!("the script has asked {order:?}"),
    }
    Ok(String::new())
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
    replace(cluster, "backup").await?;
    let output = succeeds(&[&restore(backups, &admins(cluster)), options].concat()).await?;
    cluster.wait_ready().await?;
    Ok(output)
}

/// Puts a new cluster at the same addresses, with this value of `cluster.starts_from`.
async fn replace(cluster: &mut Cluster, starts_from: &str) -> Result<()> {
    kill_all_but(cluster, 0)?;
    for node in cluster.nodes() {
        cluster.wipe(node)?;
        cluster.set_variable(node, "ONCEKEY_CLUSTER_STARTS_FROM", starts_from)?;
        cluster.launch(node)?;
    }

    let admin = admins(cluster);
    let init = async || Ok(succeeds(&["cluster", "init", "--admin", &admin]).await.into());
    wait::until(LIMIT, "a new cluster", init).await.map(drop)
}
