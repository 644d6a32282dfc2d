//! All nodes of a cluster get other addresses at once.

use std::fs;

use anyhow::{Result, ensure};
use oncekey_local::wait::{self, Seen};
use oncekey_types::PreKeyKind;

use crate::support::{LIMIT, device, nodes, small};

const POOL: usize = 50;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_have_all_moved_find_each_other_through_cluster_join() -> Result<()> {
    let mut cluster = small().tls().start().await?;
    let bob = device("bob", nodes(&cluster, &cluster.endpoints(), "bob")?)?;
    bob.publish(POOL).await?;
    cluster.stop_all().await?;
    let ids = cluster.nodes();
    let old = cluster.peer(ids[1]);
    // The first one does not know where the others will be, but they know where it is.
    for node in &ids {
        cluster.relocate(*node)?;
    }
    cluster.launch(ids[0])?;
    let log = cluster.log(ids[0]);
    wait::until(LIMIT, "the node to say which address is wrong", async || {
        let text = fs::read_to_string(&log)?;
        let line = text.lines().find(|line| line.contains("set cluster.join"));
        let names = line.is_some_and(|line| line.contains(&old));
        Ok(Seen::when(names, || format!("{line:?}")))
    })
    .await?;

    cluster.start_all().await?;
    wait::until(LIMIT, "all nodes to be alive", async || {
        let members = cluster.status(ids[0]).await?.members;
        Ok(Seen::when(members.iter().all(|member| member.alive), || format!("{members:?}")))
    })
    .await?;
    let bob = bob.with_transport(nodes(&cluster, &cluster.endpoints(), "bob")?);
    ensure!(usize::try_from(bob.status().await?.server.pool(PreKeyKind::X25519).count)? == POOL);
    cluster.finish().await
}
