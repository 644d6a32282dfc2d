//! Three nodes on three continents, with the default settings: keys keep flowing at every node that
//! can reach a majority, and none comes twice.

use std::{
    fs,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail, ensure};
use oncekey_client::{
    handshake::{Client, NewDevice, SqliteKeyStore},
    http::{HttpConfig, HttpTransport, Tls},
};
use oncekey_harness::{
    Cluster,
    bob::Bob,
    support::{LIMIT, check_history},
    workload::{FetchOutcome, Load, Workload},
};
use oncekey_local::{
    Regions,
    wait::{self, Seen},
};
use oncekey_types::{NodeId, PreKeyKind};

/// So many keys that every fetch gets one before the pool is rationed.
const POOL: usize = 60;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn across_regions_keys_flow_while_a_link_is_cut_and_after_the_leader_is_killed() -> Result<()>
{
    let ms = Duration::from_millis;
    let round_trips = [("eu", "us", ms(80)), ("us", "asia", ms(120)), ("eu", "asia", ms(150))];
    let mut cluster =
        oncekey_harness::builder().regions(Regions::new(&round_trips)?).start().await?;
    let bob = Bob::publish(&cluster, "bob", 1, POOL).await?;
    every_node_hands_out_keys(&cluster, &bob, "whole").await?;

    let leader = cluster.leader_of(&bob.user).await?;
    let follower = cluster.nodes().into_iter().rfind(|node| *node != leader).context("nodes")?;
    cluster.network()?.cut(follower, leader);
    every_node_hands_out_keys(&cluster, &bob, "cut").await?;
    cluster.network()?.repair(follower, leader);

    let leader = cluster.leader_of(&bob.user).await?;
    let fetcher = bob.fetcher(&cluster.endpoints())?;
    let in_flight = Workload::start(&fetcher, &Load::new("in-flight", 6, 3));
    in_flight.decide(3, LIMIT).await?;
    cluster.kill(leader)?;
    every_node_hands_out_keys(&cluster, &bob, "killed").await?;
    in_flight.finish().await?;

    bob.settle_without_draining(&fetcher).await?;
    check_history(cluster.recorder())?;
    cluster.finish().await
}

#[tokio::test]
async fn a_distant_client_uses_tls_and_gets_proofs_of_the_transparency_log() -> Result<()> {
    let regions = Regions::continents()?.with_nodes_in(&["us"])?;
    let builder = oncekey_harness::builder().nodes(1).regions(regions.clone()).tls();
    let cluster = builder.witnessed(None).set("tlog.publish_interval_ms", 20).start().await?;
    let tls = Tls::from_pem(&fs::read(cluster.certs().context("no certificates")?.ca())?)?;
    let endpoint = cluster.endpoints_from("asia")?.remove(0).parse()?;
    let nodes = HttpTransport::with_tls(HttpConfig::new(vec![endpoint], "bob".parse()?)?, tls);
    let device = |name: &str| -> Result<_> {
        let new = NewDevice::new(name.parse()?, 1).with_new_account();
        let config =
            oncekey_client::Config { tlog_policy: cluster.tlog_policy()?, ..Default::default() };
        Ok(Client::create(SqliteKeyStore::in_memory()?, nodes.clone(), new)?.with_config(config))
    };
    let (alice, bob) = (device("alice")?, device("bob")?);
    bob.publish(1).await?;
    wait::until(LIMIT, "a proof that the witness has cosigned", async || {
        let began = Instant::now();
        let fetched = alice.fetch(bob.user(), &Default::default()).await?;
        // A busy machine only makes this longer.
        ensure!(began.elapsed() >= regions.round_trip("asia", "us"), "the client has no distance");
        Ok(Seen::when(fetched.unconfirmed_since.is_none(), || "unconfirmed".to_owned()))
    })
    .await?;
    cluster.finish().await
}

/// Asks each running node, and no other in its place, until it has handed out two keys.
async fn every_node_hands_out_keys(cluster: &Cluster, bob: &Bob, phase: &str) -> Result<()> {
    let ask = async |node: NodeId| {
        let fetcher = bob.fetcher(&[cluster.endpoint(node)])?;
        for number in 0..2 {
            let name = format!("{phase}-{node}-{number}");
            let answer = fetcher.fetch(&name.parse()?, &name.parse()?, 0).await?;
            let FetchOutcome::Committed(fetched) = &answer else {
                bail!("{phase}: node {node} hands out no key: {answer:?}")
            };
            let key = fetched.bundles.first().and_then(|bundle| bundle.issued(PreKeyKind::X25519));
            ensure!(key.is_some(), "{phase}: node {node} hands out no key: {answer:?}");
        }
        Ok(())
    };
    futures_util::future::try_join_all(cluster.running().into_iter().map(ask)).await.map(drop)
}
