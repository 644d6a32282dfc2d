//! What an operator sees of a real cluster: the status page in a real browser, traces in a
//! collector, logs, and the alerts and the dashboard in a real Prometheus.

mod alarms;
pub(crate) mod browser;
mod dashboard;
mod logs;
mod status_page;
mod tracing;

use std::time::Duration;

use anyhow::Result;
use hyper::Method;
use oncekey_admin::http::Http;
use oncekey_harness::Cluster;
use oncekey_types::NodeId;

/// Time for anything that a test waits for; a busy machine and a browser are slow together.
const LIMIT: Duration = Duration::from_secs(120);

/// What `node` serves at `/metrics`.
pub(crate) async fn metrics(cluster: &Cluster, node: NodeId) -> Result<String> {
    let url = format!("{}{}", cluster.admin(node), oncekey_api::path::METRICS);
    let reply = Http::default().request(Method::GET, &url).await?;
    reply.expect_success()?;
    Ok(reply.text())
}
