//! Two of three nodes are down: a client that asks the third gets identity key and signed prekey,
//! marked as such, and never a one-time prekey. When the others are back, the same request gets
//! one.

use std::fs;

use anyhow::{Context, Result, ensure};
use oncekey_api::bundle::OneTimePreKeyStatus;
use oncekey_client::handshake::FetchOptions;
use oncekey_harness::{
    bob::{Bob, any_node},
    support::{LIMIT, check_history, device, small},
    workload::{Load, Workload},
};
use oncekey_local::wait::{self, Seen};

const POOL: usize = 60;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_quorum_bundles_have_no_one_time_prekey_and_say_so() -> Result<()> {
    let mut cluster = small().set("http.fetch_timeout_ms", 800).start().await?;
    let bob = Bob::publish_listed(&cluster, "bob", POOL).await?;
    let fetcher = bob.fetcher(&cluster.endpoints())?;
    Workload::start(&fetcher, &Load::new("before", 1, 10)).finish().await?;

    let nodes = cluster.nodes();
    let (survivor, lost) = nodes.split_first().context("nodes")?;
    for node in lost {
        cluster.kill(*node)?;
    }
    let recorder = cluster.recorder().clone();
    let alice = device("alice", any_node(&[cluster.endpoint(*survivor)], "alice", &recorder)?)?;
    let request =
        FetchOptions { idempotency_key: Some("request".parse()?), ..FetchOptions::default() };
    let fetched = alice.fetch(&bob.user, &request).await?;
    ensure!(fetched.as_of.is_some(), "an answer without a quorum says how old its data is");
    let bundle = fetched.bundles.into_iter().next().context("a bundle")?;
    ensure!(bundle.one_time_prekey_status == OneTimePreKeyStatus::Unavailable, "{bundle:?}");
    ensure!(bundle.one_time_prekey.is_none(), "{bundle:?}");
    let outgoing = alice.initiate(bundle.bundle?, b"hello", b"")?;
    bob.devices[0].receive_offline(&outgoing.message, b"")?;

    wait::until(LIMIT, "the log to say what clients suffer, and why", async || {
        // The first line may come before the node has noticed the loss.
        alice.fetch(&bob.user, &request).await?;
        let log = fs::read_to_string(cluster.log(*survivor))?;
        let says = |line: &str| {
            line.contains("bundles_without_quorum") && line.contains("node 2 does not answer")
        };
        Ok(Seen::when(log.lines().any(says), || log.clone()))
    })
    .await?;

    // Clients that know the other nodes accept such an answer only after asking them.
    let alice = alice.with_transport(any_node(&cluster.endpoints(), "alice", &recorder)?);
    let fetched = alice.fetch(&bob.user, &request).await?;
    ensure!(fetched.as_of.is_some() && fetched.attempts.len() == 3, "{fetched:?}");

    for node in lost {
        cluster.launch(*node)?;
    }
    cluster.wait_ready().await?;
    let fetched = alice.fetch(&bob.user, &request).await?;
    ensure!(fetched.as_of.is_none(), "{fetched:?}");
    let id = fetched.bundles[0].one_time_prekey.context("a key after the outage")?;
    let again = alice.fetch(&bob.user, &request).await?;
    ensure!(again.repeated && again.bundles[0].one_time_prekey == Some(id), "{again:?}");

    bob.settle(&fetcher).await?;
    check_history(cluster.recorder())?;
    cluster.finish().await
}
