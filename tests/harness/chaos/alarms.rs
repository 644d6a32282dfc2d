//! Checks that no node says that all is well while its clients suffer.
//!
//! Most faults are healed within seconds, before a node must have an alarm. So a fault stays for as
//! long as some node both fails a read and lists no alarm. The read needs a quorum and changes
//! nothing, so the history need not know of it.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use hyper::Method;
use oncekey_admin::http::Http;
use oncekey_api::{cluster::Cluster as Status, path};
use oncekey_types::{DeviceId, NodeId, UserId};
use tokio::{task::JoinSet, time::sleep};

use crate::Cluster;

/// A client that waits longer for a read suffers.
const READ_LIMIT: Duration = Duration::from_secs(2);
/// A node that takes longer to list its alarms claims nothing.
const STATUS_LIMIT: Duration = Duration::from_secs(1);
/// Twice the time in which keys must flow again.
const SILENCE_MAX: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(200);

/// Returns when each running node has served a read of `user`, has listed an alarm, or has not
/// said.
pub(super) async fn check(cluster: &Cluster, user: &UserId) -> Result<()> {
    let key = cluster.backend_key().map(|key| format!("Bearer {key}").parse()).transpose()?;
    let reader = Http::with_timeout(READ_LIMIT).authorized(key);

    let mut nodes = JoinSet::new();
    for node in cluster.running() {
        let read = format!("{}{}", cluster.endpoint(node), path::keys(user, DeviceId(1)));
        let status = format!("{}{}", cluster.admin(node), path::CLUSTER);
        nodes.spawn(check_node(node, reader.clone(), read, status));
    }
    nodes.join_all().await.into_iter().collect()
}

async fn check_node(
    node: NodeId,
    reader: Http,
    read_url: String,
    status_url: String,
) -> Result<()> {
    let began = Instant::now();
    loop {
        let failure = match reader.request(Method::GET, &read_url).await {
            Ok(reply) if reply.status.is_server_error() => reply.text(),
            // Any other refusal means that the read is wrong, and would never show anything.
            Ok(reply) => return reply.expect_success(),
            Err(error) => format!("{error:#}"),
        };
        let Ok(reply) = Http::with_timeout(STATUS_LIMIT).request(Method::GET, &status_url).await
        else {
            return Ok(());
        };
        if !reply.parse::<Status>()?.alarms.is_empty() {
            return Ok(());
        }
        ensure!(
            began.elapsed() < SILENCE_MAX,
            "node {node} has failed every read for {SILENCE_MAX:?}, and lists no alarm: {failure}"
        );
        sleep(PAUSE).await;
    }
}
