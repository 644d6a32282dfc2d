//! A node that was removed ends, whenever it learns that, and answers nobody meanwhile.

use anyhow::{Result, ensure};
use hyper::Method;
use oncekey_admin::http::Http;
use oncekey_api::{header, path};
use oncekey_local::wait::{self, Seen};
use oncekey_types::NodeId;
use serde_json::json;

use crate::support::{Bob, LIMIT, expect_log_line, small};

const POOL: usize = 50;
const ADVICE: &str = "was removed from the cluster";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drained_node_ends_and_does_not_start_again() -> Result<()> {
    // Only one member is left to refuse the node.
    let mut cluster = small().nodes(2).start().await?;
    let node = NodeId(2);
    cluster.drain(node, NodeId(1)).await?;
    for _ in 0..2 {
        let status = cluster.wait_exit(node, LIMIT).await?;
        ensure!(status.code() == Some(3), "it ended with {status}");
        expect_log_line(&cluster, node, ADVICE)?;
        cluster.launch(node)?;
    }
    cluster.wait_exit(node, LIMIT).await?;
    cluster.retire(node)?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_was_replaced_while_it_was_down_ends_and_answers_no_fetch() -> Result<()> {
    let mut cluster = small().start().await?;
    let bob = Bob::publish(&cluster, "bob", 1, POOL).await?;
    // Of the members that node 3 knows, only node 1 is left.
    let late = NodeId(3);
    for old in [late, NodeId(2)] {
        cluster.kill(old)?;
        let new = cluster.launch_joining()?;
        cluster.replace(old, new, NodeId(1)).await?;
        cluster.wait_ready_of(&[new]).await?;
    }
    cluster.retire(NodeId(2))?;

    cluster.launch(late)?;
    let url = format!("{}{}", cluster.endpoint(late), path::user_bundles(&bob.user));
    let http = Http::default();
    let status = wait::until(LIMIT, "the node to end", async || {
        if let Some(status) = cluster.exit_status(late)? {
            return Ok(Seen::Done(status));
        }
        let headers = [(header::IDEMPOTENCY_KEY, "fetch-at-a-removed-node")];
        let reply = http.json(Method::POST, &url, &headers, &json!({})).await;
        ensure!(!reply.is_ok_and(|reply| reply.status.is_success()), "it answers a fetch");
        Ok(Seen::not_yet("it runs"))
    })
    .await?;
    ensure!(status.code() == Some(3), "it ended with {status}");
    expect_log_line(&cluster, late, ADVICE)?;
    cluster.retire(late)?;
    cluster.finish().await
}
