//! Support diagnoses and erases users with `oncekey user`, and the status counts them.

use anyhow::{Context as _, Result, ensure};
use oncekey_admin::issuer::Claims;
use oncekey_api::cluster::UserCount;
use oncekey_client::http::{HttpConfig, HttpTransport, Tls};
use oncekey_harness::Cluster;
use oncekey_local::wait::{self, Seen};
use oncekey_types::NodeId;

use crate::support::{LIMIT, device, program, small};

const ASKED: NodeId = NodeId(1);
const SUPPORT: &str = "oncekey:support";
const ERASE: &str = "oncekey:erase";

/// The arguments of `oncekey user …`, with a token that has this `scope`.
fn user(cluster: &Cluster, scope: &str, command: &str) -> Result<Vec<String>> {
    let claims = Claims { scope: scope.to_owned(), ..Claims::new("sam") };
    let token = cluster.issuer().context("no issuer")?.token(&claims);
    let ca = cluster.certs().context("no certificates")?.ca();
    let admin = cluster.admin(ASKED);
    let line = format!("user {command} --admin {admin} --ca {} --token {token}", ca.display());
    Ok(line.split(' ').map(str::to_owned).collect())
}

async fn register(cluster: &Cluster, name: &str) -> Result<()> {
    let config = HttpConfig::new(vec![cluster.endpoint(ASKED).parse()?], name.parse()?)?;
    let config = cluster.as_user(config, name);
    let ca = std::fs::read(cluster.certs().context("no certificates")?.ca())?;
    device(name, HttpTransport::with_tls(config, Tls::from_pem(&ca)?))?.publish(40).await?;
    Ok(())
}

async fn shows(cluster: &Cluster, command: &str, text: &str) -> Result<()> {
    let arguments = user(cluster, SUPPORT, command)?;
    wait::until(LIMIT, text, async || {
        let shown = program::succeeds(&arguments).await?;
        Ok(Seen::when(shown.contains(text), || shown.clone()))
    })
    .await
}

/// Waits until every node counts so many `users`, each with one device.
pub(crate) async fn counts(cluster: &Cluster, users: u64) -> Result<()> {
    for node in cluster.running() {
        wait::until(LIMIT, "the count", async || {
            let count = cluster.status(node).await?.count;
            let is_right = count == Some(UserCount { users, devices: users });
            Ok(Seen::when(is_right, || format!("node {node} counts {count:?}")))
        })
        .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn support_diagnoses_and_erases_users_and_every_node_counts_them() -> Result<()> {
    let builder = small().shards(1).exposed().witnessed(None);
    let mut cluster = builder.set("tlog.publish_interval_ms", 20).start().await?;
    for name in ["alice", "bob", "carol", "dave", "mia"] {
        register(&cluster, name).await?;
    }
    cluster.split(Some(3)).await?;
    cluster.wait_split(LIMIT).await?;
    counts(&cluster, 5).await?;
    shows(&cluster, "show bob --sender alice", "transparency log: up to date").await?;

    for (scope, command, reason) in [
        (ERASE, "show mia", "needs the scope oncekey:support"),
        (SUPPORT, "erase mia --yes", "needs the scope oncekey:erase"),
        (ERASE, "erase mia", "pass --yes"),
        (ERASE, "erase Mia --yes", "no device has registered under this name"),
        (SUPPORT, "show Mia", "no device has registered under this name"),
    ] {
        program::fails(&user(&cluster, scope, command)?, reason).await?;
    }
    let erase = user(&cluster, ERASE, "erase mia --yes --idempotency-key ticket-7")?;
    let record = program::succeeds(&erase).await?;
    ensure!(record.starts_with(r#"{"user":"mia","next_installation":"#), "{record}");
    ensure!(program::succeeds(&erase).await? == record);
    program::fails(&user(&cluster, SUPPORT, "show mia")?, "was erased").await?;
    counts(&cluster, 4).await?;
    register(&cluster, "mia").await?;
    program::fails(&erase, "nobody was erased now").await?;
    shows(&cluster, "show mia", "an earlier user with this name was erased").await?;
    counts(&cluster, 5).await?;

    cluster.kill(NodeId(2))?;
    cluster.kill(NodeId(3))?;
    shows(&cluster, "show bob", "has no quorum").await?;
    let erase = user(&cluster, ERASE, "erase bob --yes --timeout-s 1")?;
    program::fails(&erase, "is unknown; run the command again with --idempotency-key").await?;
    counts(&cluster, 5).await?;
    cluster.finish().await
}
