//! Runs the commands of the operator's pages against real nodes. Other tests check their effects in
//! depth.

use std::fs;

use anyhow::{Context, Result, ensure};
use oncekey_admin::issuer::Claims;
use oncekey_harness::{Cluster, backups::admins};
use oncekey_local::wait::{self, Seen};
use oncekey_types::NodeId;

use super::{page::Page, shell::Shell};
use crate::support::{LIMIT, installed};

pub(super) const CLUSTER_PAGES: [&str; 5] = [
    "docs/operate/membership.md",
    "docs/operate/monitoring.md",
    "docs/operate/regions.md",
    "docs/operate/scaling.md",
    "docs/operate/upgrade.md",
];
pub(super) const USER_PAGES: [&str; 5] = [
    "docs/operate/account-recovery.md",
    "docs/operate/backup.md",
    "docs/operate/erasure.md",
    "docs/operate/support.md",
    "docs/operate/tokens.md",
];

/// The regions of nodes 1 to 7.
const REGIONS: [&str; 7] =
    ["us-east", "us-central", "us-west", "us-central", "us-east", "us-west", "us-west"];

/// Starts a new node, and waits until it has asked to join.
async fn start_joining(cluster: &mut Cluster) -> Result<NodeId> {
    let node = cluster.launch_joining()?;
    wait::until(LIMIT, "the node to ask to join", async || {
        let members = cluster.status(NodeId(1)).await?.members;
        Ok(Seen::when(members.iter().any(|member| member.id == node), String::new))
    })
    .await?;
    Ok(node)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_commands_that_change_a_cluster_succeed() -> Result<()> {
    let mut page = Page::read_all(&CLUSTER_PAGES)?;
    let mut builder = oncekey_harness::builder().shards(1);
    for (node, region) in (1..).map(NodeId).zip(REGIONS) {
        builder = builder.variable(node, "ONCEKEY_NODE_REGION", region);
    }
    let mut cluster = builder.start().await?;
    let mut shell = Shell::new()?;
    shell.export("ONCEKEY_ADMIN", cluster.admin(NodeId(1)));

    // This is refused until the nodes have announced their regions.
    shell.retry(&page.script("cluster regions")?).await?;
    for words in ["cluster check", "cluster pause", "cluster finalize"] {
        shell.run(&page.script(words)?).await?;
    }

    start_joining(&mut cluster).await?;
    for words in ["cluster join 4\n", "split --shards 1", "cluster drain 2"] {
        shell.run(&page.script(words)?).await?;
    }
    cluster.wait_exit(NodeId(2), LIMIT).await?;

    start_joining(&mut cluster).await?;
    start_joining(&mut cluster).await?;
    shell.expect(&page.script("cluster join 4 5 6")?, "the cluster has 8 shards").await?;

    cluster.kill(NodeId(3))?;
    let new = start_joining(&mut cluster).await?;
    shell.run(&format!("oncekey cluster replace 3 {new}")).await?;
    shell.run(&page.script("cluster replicas 5")?).await?;

    page.finish()?;
    cluster.finish().await
}

fn token(cluster: &Cluster, subject: &str, scope: &str) -> Result<String> {
    let claims = Claims { scope: scope.to_owned(), ..Claims::new(subject) };
    Ok(cluster.issuer().context("no issuer")?.token(&claims))
}

/// Gives `shell` the files and variables for `cluster` that the pages assume.
fn log_in(shell: &mut Shell, cluster: &Cluster) -> Result<()> {
    let certs = cluster.certs().context("no certificates")?;
    fs::copy(certs.ca(), shell.file("ca.pem"))?;
    fs::copy(certs.operator(), shell.file("operator.pem"))?;
    for role in ["support", "erase"] {
        let token = token(cluster, role, &format!("oncekey:{role}"))?;
        fs::write(shell.file(&format!("{role}.jwt")), token)?;
    }
    shell.export("ONCEKEY_ADMIN", admins(cluster));
    shell.export("ONCEKEY_CA", "ca.pem");
    shell.export("ONCEKEY_CERTIFICATE", "operator.pem");
    shell.export("ONCEKEY_OPERATOR_KEY_FILE", "operator.jwk");
    shell.export("CURL_CA_BUNDLE", "ca.pem");
    shell.export("ONCEKEY_BACKEND_KEY", cluster.backend_key().context("no backend key")?);
    shell.export("TOKEN", token(cluster, "alice", "")?);
    shell.export("KEY_FROM_ALICES_APP", "first");
    Ok(())
}

/// Registers a device of `user`, with its key store in the folder `home`.
async fn register(shell: &Shell, cluster: &Cluster, user: &str, home: &str) -> Result<()> {
    fs::write(shell.file("user.jwt"), token(cluster, user, "")?)?;
    let endpoints = cluster.endpoints().join(",");
    let script = format!(
        "export ONCEKEY_HOME={home} ONCEKEY_PASSPHRASE=secret ONCEKEY_TOKEN_FILE=user.jwt
         oncekey device new --user {user} --endpoints {endpoints}
         oncekey device sync"
    );
    shell.run(&script).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl"]
async fn the_commands_for_users_and_backups_succeed() -> Result<()> {
    installed("curl")?;
    let mut page = Page::read_all(&USER_PAGES)?;
    let cluster = oncekey_harness::builder().exposed().start().await?;
    let mut shell = Shell::new()?;
    log_in(&mut shell, &cluster)?;
    for example in &mut page.examples {
        let script = example.script.replace("https://keys.example", &cluster.endpoint(NodeId(1)));
        let script = script.replace("https://10.0.0.3:9080", &cluster.admin(NodeId(3)));
        // The shell has no terminal on which to confirm.
        let script = script.replace("oncekey user erase", "oncekey user erase --yes");
        example.script = script.replace(" /backups", " backups");
    }
    for user in ["alice", "bob", "mia"] {
        register(&shell, &cluster, user, user).await?;
    }

    shell.run(&page.script("token backend")?).await?;
    shell.expect(&page.script("users/nobody")?, "unknown_user").await?;
    shell.expect(&page.script("On-Behalf-Of")?, r#""status":"issued""#).await?;
    shell.expect(&page.script("user show")?, "bob").await?;

    shell.run(&page.script("backup key")?).await?;
    shell.run(&page.script("--keep")?).await?;
    shell.run(&page.script("backup verify")?).await?;

    shell.run(&page.script("user erase")?).await?;
    shell.expect("cat erasures.jsonl", r#""user":"mia""#).await?;
    register(&shell, &cluster, "mia", "next-mia").await?;
    let reply = shell.run(&page.script("-X DELETE")?).await?;
    ensure!(!reply.contains("urn:oncekey:problem"), "the device was not removed: {reply}");

    page.finish()?;
    cluster.finish().await
}
