//! A class installs the app at the same moment, behind the one address of its school.

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use oncekey_client::Config;
use oncekey_local::app::{App, Mailboxes};
use oncekey_types::NodeId;

use crate::support::{metrics, nodes};

const PUPILS: usize = 120;
const NODE: NodeId = NodeId(1);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_class_behind_one_address_finishes_its_first_syncs_at_one_node() -> Result<()> {
    // The limits are the defaults, but these exempt the loopback address.
    let builder = oncekey_harness::builder().nodes(1).authenticated();
    let cluster = builder.set("http.exempt_addresses", Vec::<String>::new()).start().await?;

    let mailboxes = Mailboxes::default();
    let first_syncs = (0..PUPILS).map(async |number| {
        let user = format!("pupil-{number}");
        let nodes = nodes(&cluster, &cluster.endpoints(), &user)?;
        let app =
            App::create(cluster.dir(), &mailboxes, &user, 1, nodes, Config::default()).await?;
        app.messenger.sync().await?;
        anyhow::Ok(())
    });
    try_join_all(first_syncs).await?;

    let metrics = metrics(&cluster, NODE).await?;
    ensure!(!metrics.contains("too_many_requests"), "requests were refused:\n{metrics}");
    cluster.finish().await
}
