//! The transparency log stays consistent while leaders are killed: a witness that checks every
//! entry never has to refuse. Afterwards the log proves the device list of every user. A shard that
//! is down holds up no other.

use anyhow::{Context as _, Result, ensure};
use oncekey_admin::http::Http;
use oncekey_api::{path, user::User};
use oncekey_client::{
    Config,
    handshake::{Client, NewDevice, SqliteKeyStore},
};
use oncekey_local::wait::{self, Seen};
use oncekey_types::{NodeId, ShardId, ShardMap, UserId};

use crate::support::{LIMIT, expect_log_line, nodes, small};

const ROUNDS: usize = 6;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_transparency_log_stays_consistent_while_leaders_are_killed() -> Result<()> {
    let mut cluster =
        small().shards(2).witnessed(None).set("tlog.publish_interval_ms", 20).start().await?;
    let device = |name: &str| -> Result<_> {
        let device = NewDevice::new(name.parse()?, 1).with_new_account();
        let nodes = nodes(&cluster, &cluster.endpoints(), name)?;
        let config = Config { tlog_policy: cluster.tlog_policy()?, ..Config::default() };
        Ok(Client::create(SqliteKeyStore::in_memory()?, nodes, device)?.with_config(config))
    };
    let auditor = device("auditor")?;
    let names = |round| (0..4).map(move |number| format!("user-{round}-{number}"));
    let devices: Vec<Vec<_>> = (0..ROUNDS)
        .map(|round| names(round).map(|name| device(&name)).collect())
        .collect::<Result<_>>()?;
    for round in &devices {
        for device in round {
            device.publish(1).await?;
        }
        let leader = cluster.leader_of(round[0].user()).await?;
        cluster.kill(leader)?;
        cluster.restart(leader).await?;
    }
    for user in devices.iter().flatten().map(Client::user) {
        wait::until(LIMIT, &format!("{user} in the log"), async || {
            let fetched = auditor.fetch(user, &Default::default()).await?;
            Ok(Seen::when(fetched.unconfirmed_since.is_none(), || "unconfirmed".to_owned()))
        })
        .await?;
    }
    let changes = auditor.trust_events()?;
    ensure!(changes.is_empty(), "the log contradicts the servers: {changes:?}");
    let refusals = cluster.witness_refusals()?;
    ensure!(refusals.is_empty(), "the witness refused:\n{refusals}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_that_is_down_keeps_no_other_from_the_log_or_from_its_readers() -> Result<()> {
    let builder = small().nodes(5).shards(3).replicas(3).witnessed(None);
    let builder = builder.set("tlog.publish_interval_ms", 20);
    let mut cluster = builder.start().await?;
    let placement = cluster.status(NodeId(1)).await?.placement;
    let planned = [[1, 2, 3], [1, 4, 5], [2, 3, 4]].map(|nodes| nodes.map(NodeId));
    ensure!(placement.iter().map(|placed| &placed.replicas).eq(&planned), "{placement:?}");
    let map = ShardMap::new(3)?;
    let mut names = (0..).flat_map(|number| UserId::new(format!("user-{number}")));
    let user =
        names.find(|user| map.shard_of(user) == ShardId(2)).context("shard 2 has no users")?;
    let endpoint = cluster.endpoint(NodeId(3));
    let (http, url) = (Http::with_timeout(LIMIT), format!("{endpoint}{}", path::user(&user)));
    let shows = async |what: &str, is_wanted: fn(&User) -> bool| {
        wait::until(LIMIT, what, async || {
            let reply = http.request(hyper::Method::GET, &url).await?;
            Ok(Seen::when(reply.parse().is_ok_and(|user| is_wanted(&user)), || reply.text()))
        })
        .await
    };
    let new = NewDevice::new(user.clone(), 1).with_new_account();
    let nodes = nodes(&cluster, std::slice::from_ref(&endpoint), user.as_str())?;
    let device = Client::create(SqliteKeyStore::in_memory()?, nodes, new)?;

    cluster.kill(NodeId(4))?;
    cluster.kill(NodeId(5))?;
    device.publish(1).await?;
    shows("the list in the log", |user| {
        user.tlog.as_ref().is_some_and(|proof| proof.list().is_some())
    })
    .await?;
    wait::until(LIMIT, "a warning about shard 1", async || {
        let warns = |node| expect_log_line(&cluster, node, "lists of shard 1 wait").is_ok();
        Ok(Seen::when(cluster.running().into_iter().any(warns), || "none".to_owned()))
    })
    .await?;

    cluster.restart(NodeId(4)).await?;
    cluster.restart(NodeId(5)).await?;
    cluster.kill(NodeId(1))?;
    cluster.kill(NodeId(2))?;
    shows("a current user without a proof", |user| user.as_of.is_none() && user.tlog.is_none())
        .await?;
    // The node writes its log in the background.
    wait::until(LIMIT, "a warning about the proof", async || {
        Ok(expect_log_line(&cluster, NodeId(3), "users are served without a proof").into())
    })
    .await?;
    cluster.finish().await
}
