//! A node checks a write of keys against its own replica before it passes it on, and that replica
//! may lag.

use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use oncekey_api::{
    keys::{PublishKeys, Published},
    path,
};
use oncekey_client::{
    handshake::{Client, SqliteKeyStore, error::CallError},
    http::{HttpConfig, HttpTransport},
    internal::{Call, Credentials, Method},
};
use oncekey_local::Regions;
use oncekey_types::{
    NodeId, TimestampMs,
    key::{IdentityKey, IdentityKind},
};

use crate::support::{device, small};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_lags_neither_refuses_a_new_device_nor_accepts_a_removed_one() -> Result<()>
{
    let near = Duration::ZERO;
    let regions = Regions::new(&[("a", "b", near), ("b", "c", near), ("a", "c", near)])?;
    let cluster = small().shards(1).regions(regions).authenticated().start().await?;
    let through = |node: NodeId, user: &str, deadline_s| -> Result<_> {
        let mut config = HttpConfig::new(vec![cluster.endpoint(node).parse()?], user.parse()?)?;
        config.deadline = Duration::from_secs(deadline_s);
        Ok(HttpTransport::new(cluster.as_user(config, user)))
    };
    let leader = cluster.leader_of(&"old".parse()?).await?;
    let lagging = cluster.nodes().into_iter().rfind(|node| *node != leader).context("nodes")?;
    let others = || cluster.nodes().into_iter().filter(|node| *node != lagging);
    let old = device("old", through(lagging, "old", 60)?)?;
    old.publish(1).await?;
    old.rotate().await?;

    let network = cluster.network()?;
    others().for_each(|other| network.cut(lagging, other));
    // A copy of the device removes it, so that the original goes on writing.
    let copy =
        Client::import(SqliteKeyStore::in_memory()?, through(leader, "old", 60)?, &old.export()?)?;
    copy.publish(1).await?;
    copy.remove().await?;
    let new = device("new", through(leader, "new", 60)?)?;
    new.publish(1).await?;
    let (by_old, by_new) = tokio::try_join!(
        publish(&old, through(lagging, "old", 1)?),
        publish(&new, through(lagging, "new", 1)?)
    )?;
    for written in [by_old, by_new] {
        ensure!(written.as_ref().is_err_and(CallError::is_retryable), "{written:?}");
    }

    others().for_each(|other| network.repair(lagging, other));
    publish(&new, through(lagging, "new", 60)?).await??;
    let by_old = publish(&old, through(lagging, "old", 60)?).await?;
    ensure!(by_old.as_ref().is_err_and(|error| !error.is_retryable()), "{by_old:?}");
    cluster.finish().await
}

/// Sends a signed publish of `owner`. The client itself would not get that far, because it counts
/// its keys before it writes.
async fn publish(owner: &Client, through: HttpTransport) -> Result<Result<Published, CallError>> {
    let device = owner.export()?.device;
    let time = TimestampMs(0).plus(UNIX_EPOCH.elapsed()?);
    let key = (*device.identity().public().as_bytes()).into();
    let identity_key = Some(IdentityKey { kind: IdentityKind::Ed25519, key });
    let body = serde_json::to_vec(&PublishKeys { time, identity_key, ..PublishKeys::default() })?;

    let path = path::keys(owner.user(), owner.address().device());
    let credentials = Credentials::Signature(device.signer(time));
    let call = Call::new(Method::Post, path, body.into(), credentials);
    Ok(through.call(&call).await.map(|response| response.reply))
}
