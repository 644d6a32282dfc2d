//! Clients and the commands of operators work with a node of a later version, which a proxy plays.

use anyhow::{Context, Result, ensure};
use futures_util::StreamExt as _;
use oncekey_api::{event::Event, path};
use oncekey_client::{
    Config, Messenger, Reason, StoreKey, StoreSecret,
    handshake::FetchManyOptions,
    internal::{Call, Method, Transport as _},
};
use oncekey_harness::{
    backups::{awaiting_restore, backup, restore},
    later_version::proxy,
};
use oncekey_local::wait::{self, Seen};
use oncekey_types::{NodeId, Seq};

use crate::support::{
    LIMIT,
    chat::exchange,
    device, nodes,
    program::{self, succeeds},
    small,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_client_library_ignores_what_it_does_not_know() -> Result<()> {
    let cluster =
        small().nodes(1).witnessed(None).set("tlog.publish_interval_ms", 100).start().await?;
    let (later, dir) = ([proxy(cluster.endpoint(NodeId(1))).await?], tempfile::tempdir()?);
    let open = async |user: &str, one_time_kem_prekeys| {
        let tlog_policy = cluster.tlog_policy()?;
        let config = Config { one_time_kem_prekeys, tlog_policy, ..Config::default() };
        let (folder, key) =
            (dir.path().join(user), StoreSecret::Key(StoreKey::from_bytes(&[7; 32])));
        let (nodes, address) = (nodes(&cluster, &later, user)?, format!("{user}/1").parse()?);
        let chat = Messenger::open(folder, key, nodes, address, config).await?;
        Box::pin(chat.sync()).await?;
        anyhow::Ok(chat)
    };
    // Ben has no one-time KEM prekeys, so his bundle has the new status.
    let (ann, ben) = (open("ann", 2).await?, open("ben", 0).await?);
    exchange(&ann, &ben, "hello").await?;
    let left_out = Box::pin(ann.send("lost", &["nobody"], "hello")).await?.pop();
    ensure!(left_out.context("the message is sent")?.reason == Reason::UnknownUser);

    let nodes = nodes(&cluster, &later, "carl")?;
    let config = Config { tlog_policy: cluster.tlog_policy()?, ..Config::default() };
    let carl = device("carl", nodes.clone())?.with_config(config);
    let users = ["ann".parse()?, "ben".parse()?];
    wait::until(LIMIT, "proofs of the transparency log", async || {
        let mut is_proven = true;
        for user in Box::pin(carl.fetch_many(&users, &FetchManyOptions::default())).await? {
            is_proven &= user.outcome?.unconfirmed_since.is_none();
        }
        Ok(Seen::when(is_proven, || "a user is unconfirmed".to_owned()))
    })
    .await?;

    let call = Call::new(
        Method::Get,
        path::EVENTS.into(),
        Vec::new().into(),
        oncekey_client::internal::Credentials::Token,
    );
    let event = nodes.subscribe(&call).await?.next().await;
    ensure!(event == Some(Event::DeviceListChanged { seq: Seq(7) }));
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_commands_of_operators_ignore_what_they_do_not_know() -> Result<()> {
    let (cluster, dir) = (small().nodes(1).start().await?, tempfile::tempdir()?);
    let later = proxy(cluster.admin(NodeId(1))).await?;
    let place = dir.path().join("backups").display().to_string();
    let devices = dir.path().join("devices").display().to_string();
    let lines = include_str!("fixtures/devices.jsonl");
    std::fs::write(&devices, lines.lines().next().unwrap_or_default())?;
    succeeds(&["import", &devices, "--admin", &later]).await?;
    succeeds(&["cluster", "split", "--shards", "3", "--admin", &later]).await?;
    let status = program::status(&later).await?;
    ensure!(status.contains("unknown"), "the node's state is not new: {status}");
    succeeds(&backup(&place, &later)).await?;
    cluster.finish().await?;

    let cluster = awaiting_restore(small().nodes(1)).await?;
    succeeds(&restore(&place, &proxy(cluster.admin(NodeId(1))).await?)).await?;
    cluster.finish().await
}
