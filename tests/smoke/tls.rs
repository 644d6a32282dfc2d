//! Certificates are renewed and authorities replaced while the nodes go on.

use std::{fs, path::Path};

use anyhow::{Context, Result, ensure};
use oncekey_client::http::{HttpConfig, HttpTransport, Tls};
use oncekey_harness::{
    Cluster,
    support::{LIMIT, device, expect_log_line, small},
};
use oncekey_local::{
    Certs,
    wait::{self, Seen},
};
use oncekey_types::NodeId;
use tokio::net::TcpStream;

/// Files are looked at this often.
const POLL_MS: i64 = 50;

/// A client that trusts the authority in `ca` and no other.
fn nodes(endpoints: &[String], ca: &Path) -> Result<HttpTransport> {
    let endpoints = endpoints.iter().map(|endpoint| endpoint.parse()).collect::<Result<_, _>>()?;
    let tls = Tls::from_pem(&fs::read(ca)?)?;
    Ok(HttpTransport::with_tls(HttpConfig::new(endpoints, "tls".parse()?)?, tls))
}

/// Whether somebody who trusts `ca` gets through to `node`.
async fn serves(cluster: &Cluster, node: NodeId, ca: &Path) -> Result<bool> {
    let endpoint = cluster.endpoint(node);
    let address = endpoint.strip_prefix("https://").context("no https")?;
    let stream = TcpStream::connect(address).await?;
    Ok(Tls::from_pem(&fs::read(ca)?)?.connect("127.0.0.1", stream).await.is_ok())
}

/// The files of a node's certificate.
const NODE: [&str; 2] = ["node.pem", "node-key.pem"];

/// Replaces the files `targets` of `node` by the files `sources` of `from`.
fn replace(
    cluster: &Cluster,
    node: NodeId,
    from: &Certs,
    sources: &[&str],
    targets: &[&str],
) -> Result<()> {
    for (source, target) in sources.iter().zip(targets) {
        // As a rename would: no reader finds half of a file.
        let target = cluster.node_dir(node).join(target);
        let draft = target.with_extension("new");
        fs::copy(from.file(source), &draft)?;
        fs::rename(draft, target)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificates_and_authorities_are_replaced_without_a_restart() -> Result<()> {
    let mut cluster = small().tls().set("tls.reload_interval_ms", POLL_MS).start().await?;
    let old = cluster.certs().context("the cluster has no certificates")?.clone();
    let new = old.another("new-certs")?;
    let bob = device("bob", nodes(&cluster.endpoints(), &old.ca())?)?;
    bob.publish(10).await?;

    // Clients: a new connection sees the new certificate.
    for node in cluster.nodes() {
        let files = ["server.pem", "server-key.pem"];
        replace(&cluster, node, &new, &files, &files)?;
        wait::until(LIMIT, "the new certificate to be shown", async || {
            let shown = serves(&cluster, node, &new.ca()).await?;
            Ok(Seen::when(shown, || "the old one is shown".to_owned()))
        })
        .await?;
        ensure!(!serves(&cluster, node, &old.ca()).await?, "the old one is shown as well");
    }

    // Nodes: both authorities, then new certificates, then the new authority alone.
    let both = old.file("both.pem");
    fs::write(&both, [fs::read(old.ca())?, fs::read(new.ca())?].concat())?;
    cluster.operate_with(&new, &both)?;
    for node in cluster.nodes() {
        replace(&cluster, node, &old, &["both.pem"], &["ca.pem"])?;
        until_reloaded(&cluster, node, 1).await?;
    }
    for node in cluster.nodes() {
        new.node(node)?;
        let (pem, key) = (format!("node-{node}.pem"), format!("node-{node}-key.pem"));
        replace(&cluster, node, &new, &[&pem, &key], &NODE)?;
        until_reloaded(&cluster, node, 2).await?;
    }
    for node in cluster.nodes() {
        let files = ["ca.pem", "crl.pem"];
        replace(&cluster, node, &new, &files, &files)?;
        until_reloaded(&cluster, node, 3).await?;
    }
    let bob = bob.with_transport(nodes(&cluster.endpoints(), &new.ca())?);
    bob.replenish(20).await?;

    // A node that comes back finds its way with the new ones.
    let follower = cluster.nodes()[0];
    cluster.kill(follower)?;
    cluster.restart(follower).await?;

    // A broken file changes nothing.
    fs::write(cluster.node_dir(follower).join("server.pem"), "half of a certifi")?;
    wait::until(LIMIT, "the node to complain", async || {
        let said = expect_log_line(&cluster, follower, "the old certificate stays in use");
        Ok(Seen::when(said.is_ok(), || "it said nothing".to_owned()))
    })
    .await?;
    ensure!(serves(&cluster, follower, &new.ca()).await?);
    cluster.finish().await
}

/// Waits until `node` has taken up its own certificate `times` times.
async fn until_reloaded(cluster: &Cluster, node: NodeId, times: usize) -> Result<()> {
    wait::until(LIMIT, &format!("node {node} to take up its files"), async || {
        let log = fs::read_to_string(cluster.log(node))?;
        let said = |line: &&str| line.contains("certificate reloaded") && !line.contains("public");
        let seen = log.lines().filter(said).count();
        Ok(Seen::when(seen >= times, || format!("{seen} of {times} times")))
    })
    .await
}
