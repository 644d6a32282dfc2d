//! A cluster hands out each one-time KEM prekey of the client library once, and the receiver uses
//! it.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use oncekey_client::{
    Config,
    handshake::{FetchOptions, ReceivedHandshake},
};
use oncekey_harness::{
    nodes,
    support::{device, listed_device, small},
};
use oncekey_types::PreKeyKind;

const KEM_PREKEYS: u32 = 4;
const SENDERS: usize = 6;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_one_time_kem_prekey_serves_one_sender_and_the_last_resort_the_others() -> Result<()> {
    let cluster = small().start().await?;
    let endpoints = cluster.endpoints();
    let config = Config { one_time_kem_prekeys: KEM_PREKEYS, ..Config::default() };
    let bob = listed_device("bob", nodes(&cluster, &endpoints, "bob")?)?.with_config(config);
    bob.publish(SENDERS).await?;

    // All at once, and through different nodes.
    let send = async |sender: usize| {
        let (name, endpoint) = (format!("alice {sender}"), &endpoints[sender % endpoints.len()]);
        let alice = device(&name, nodes(&cluster, std::slice::from_ref(endpoint), &name)?)?;
        let strict = FetchOptions { require_opk: true, ..FetchOptions::default() };
        let bundle = alice.fetch(bob.user(), &strict).await?.bundles.remove(0).bundle?;
        let kem = bundle.bundle().kem_prekey.as_ref().context("no KEM prekey")?.id.0;
        anyhow::Ok((kem, alice.initiate(bundle, b"hello", b"")?.message))
    };
    let sent = try_join_all((0..SENDERS).map(send)).await?;

    let (one_time, last_resort): (Vec<u32>, _) =
        sent.iter().map(|(kem, _)| *kem).partition(|kem| *kem >= 1 << 31);
    ensure!(BTreeSet::from_iter(&one_time).len() == KEM_PREKEYS as usize, "{one_time:?}");
    ensure!(last_resort == [1, 1], "{last_resort:?}");
    for (kem, message) in &sent {
        let received = bob.receive_offline(message, b"")?;
        ensure!(
            matches!(received, ReceivedHandshake::New { .. }),
            "KEM prekey {kem}: {received:?}"
        );
    }

    let count = async || anyhow::Ok(bob.status().await?.server.pool(PreKeyKind::MlKem1024).count);
    ensure!(count().await? == 0, "keys are left");
    bob.maintain().await?;
    ensure!(count().await? == KEM_PREKEYS, "the pool was not refilled");
    cluster.finish().await
}
