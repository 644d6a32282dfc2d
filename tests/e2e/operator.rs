//! What operators do at nodes that others can reach: with a certificate, over TLS, and not
//! otherwise.

use std::fs;

use anyhow::{Context, Result, ensure};
use hyper::Method;
use oncekey_admin::{certificate::OperatorCertificate, http::Http};
use oncekey_api::path;
use oncekey_client::{http::Tls, internal::Connector};
use oncekey_harness::{Cluster, backups::awaiting_restore};
use oncekey_local::{
    Certs,
    wait::{self, Seen},
};
use oncekey_types::NodeId;
use rcgen::{CertificateParams, Issuer, KeyPair};
use serde_json::Value;
use time::OffsetDateTime;

use crate::support::{LIMIT, program, small};

async fn succeeds(command: &str) -> Result<String> {
    program::succeeds(&command.split_whitespace().collect::<Vec<_>>()).await
}

async fn fails(command: &str, why: &str) -> Result<()> {
    program::fails(&command.split_whitespace().collect::<Vec<_>>(), why).await
}

/// The option for the operator's certificate.
fn certificate(cluster: &Cluster) -> Result<String> {
    let file = cluster.certs().context("no certificates")?.operator();
    Ok(format!("--certificate {}", file.display()))
}

/// A shard may have no leader for a moment.
async fn until_healthy(command: &str) -> Result<()> {
    wait::until(LIMIT, "the node to be healthy", async || {
        let health = succeeds(command).await;
        Ok(health.map_or_else(|error| Seen::not_yet(error.to_string()), |_| Seen::Done(())))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operators_need_a_certificate_and_no_account_system() -> Result<()> {
    let mut cluster = small().exposed().start().await?;
    let (admin, dir) = (cluster.admin(NodeId(2)), cluster.dir().display().to_string());
    let ca = format!("--ca {}", cluster.certs().context("no certificates")?.ca().display());
    let operator = certificate(&cluster)?;

    let status = format!("cluster --admin {admin} status --json");
    let seen = succeeds(&format!("{status} {ca} {operator}")).await?;
    ensure!(serde_json::from_str::<Value>(&seen)?["members"].is_array(), "{seen}");
    fails(&format!("{status} {operator}"), "no node answers").await?;
    fails(&format!("{status} {ca}"), "certificate_required").await?;
    fails(&format!("user erase mia --yes --admin {admin} {ca}"), "is missing").await?;

    let key = succeeds(&format!("backup key --out {dir}/operator.jwk")).await?;
    let backup = format!("backup --timeout-s 5 --admin {admin} {ca} --key {dir}/operator.jwk");
    fails(&format!("{backup} --to {dir}/no-backup"), "certificate_required").await?;
    succeeds(&format!("{backup} {operator} --to {dir}/backup")).await?;
    succeeds(&format!("backup verify --operator-key {} {dir}/backup", key.trim())).await?;

    // The health of a node is no secret; its own certificate is enough to ask.
    let config = cluster.node_dir(NodeId(2)).join("node.toml");
    let health = format!("health --config {}", config.display());
    until_healthy(&health).await?;
    cluster.kill(NodeId(2))?;
    fails(&health, "the node is not healthy").await?;

    // The node restarts while the account system is down.
    let settings = fs::read_to_string(&config)?;
    let keys = settings.lines().find(|line| line.starts_with("jwks_file")).context("no keys")?;
    fs::write(&config, settings.replace(keys, "jwks_url = 'http://127.0.0.1:1/keys'"))?;
    cluster.launch(NodeId(2))?;
    let access = format!("--admin {admin} {ca} {operator}");
    succeeds(&format!("backup {access} --key {dir}/operator.jwk --to {dir}/backup")).await?;
    succeeds(&format!("user erase mia --yes --allow-unknown {access}")).await?;
    fails(&format!("user show mia {access}"), "was erased").await?;
    succeeds(&format!("cluster pause 3 {access}")).await?;
    fails(&health, "cannot load the token keys").await?;

    restore(&format!("--from {dir}/backup --key {dir}/operator.jwk")).await?;
    cluster.finish().await
}

/// An operator's certificate that was issued a year ago and has three days left, with its key.
fn nearly_expired(certs: &Certs, cluster: &str) -> Result<String> {
    let ca_key = KeyPair::from_pem(&fs::read_to_string(certs.file("ca-key.pem"))?)?;
    let issuer = Issuer::from_ca_cert_pem(&fs::read_to_string(certs.ca())?, ca_key)?;
    let mut params = CertificateParams::new([format!("operator.{cluster}.oncekey")])?;
    params.not_after = OffsetDateTime::now_utc() + time::Duration::days(3);
    params.not_before = params.not_after - time::Duration::days(365);
    let key = KeyPair::generate()?;
    Ok(params.signed_by(&key, &issuer)?.pem() + &key.serialize_pem())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operators_certificate_is_revoked_and_renewed_without_a_restart() -> Result<()> {
    let cluster = small().nodes(1).exposed().set("tls.reload_interval_ms", 50).start().await?;
    let certs = cluster.certs().context("no certificates")?;
    let dir = certs.file("").display().to_string();
    let name = cluster.status(NodeId(1)).await?.name;
    succeeds(&format!("certs operator --dir {dir} --cluster {name} --file-name ben")).await?;
    fs::write(certs.file("ann.pem"), nearly_expired(certs, &name)?)?;
    let tls = Tls::from_pem(&fs::read(certs.ca())?)?;
    let tls = OperatorCertificate::read(&[certs.file("ann.pem")])?.add_to(tls);
    let ann = Http::default().with_connector(Connector::with_tls(tls));
    let url = format!("{}{}", cluster.admin(NodeId(1)), path::CLUSTER);
    let until_ann_reads = async |words: &str| {
        wait::until(LIMIT, words, async || {
            let reply = ann.request(Method::GET, &url).await?.text();
            Ok(Seen::when(reply.contains(words), || reply))
        })
        .await
    };
    until_ann_reads("expires within 3 days").await?;

    // The second revocation keeps the first.
    for file in ["ann", "ben"] {
        succeeds(&format!("certs revoke --dir {dir} {dir}{file}.pem")).await?;
    }
    let foreign = certs.another("foreign")?.operator();
    fails(&format!("certs revoke --dir {dir} {}", foreign.display()), "is not from the CA").await?;
    fs::rename(certs.file("crl.pem"), cluster.node_dir(NodeId(1)).join("crl.pem"))?;
    until_ann_reads("is revoked").await?;

    // A command that is running takes up a new certificate.
    fs::copy(certs.operator(), certs.file("ann.pem"))?;
    ann.request(Method::GET, &url).await?.expect_success()?;
    cluster.finish().await
}

/// Restores a backup into a new cluster, through a node that must forward the request.
async fn restore(backup: &str) -> Result<()> {
    let mut cluster = awaiting_restore(small().exposed()).await?;
    let shards = cluster.status(NodeId(1)).await?.shards;
    let follower = cluster.nodes().into_iter().find(|node| shards[0].leader != Some(*node));
    let admin = cluster.admin(follower.context("every node leads")?);
    let ca = cluster.certs().context("no certificates")?.ca();
    let restore = format!("restore --yes {backup} --admin {admin} --ca {}", ca.display());
    fails(&restore, "certificate_required").await?;
    succeeds(&format!("{restore} {}", certificate(&cluster)?)).await?;
    cluster.wait_ready().await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_limit_that_differs_between_nodes_is_reported() -> Result<()> {
    let variable = "ONCEKEY_POLICY_PER_CALLER_CAPACITY";
    let cluster = small().variable(NodeId(2), variable, "7").start().await?;
    let problem = "problem: policy.per_caller_capacity must be the same on all nodes: it is \
                   0 on nodes 1 and 3; 7 on node 2";
    wait::until(LIMIT, "the difference to be reported", async || {
        let status = program::status(&cluster.admin(NodeId(1))).await?;
        Ok(Seen::when(status.contains(problem), || status.clone()))
    })
    .await?;
    cluster.finish().await
}
