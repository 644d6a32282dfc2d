//! The operator, who forms the cluster and changes it during the run.

use std::{sync::atomic::Ordering, time::Duration};

use anyhow::Result;
use oncekey_api::{
    cluster::{Drain, Init, Join, NodeIds, Regions, Replace, Replicas, Split},
    path,
};
use oncekey_client::internal::Method;
use oncekey_types::{CallerId, NodeId};
use rand::{RngExt as _, rngs::StdRng, seq::SliceRandom as _};
use serde::Serialize;
use tokio::time::sleep;

use super::{Clients, Newcomer, Stage, call};
use crate::{network::Host, node::ADMIN};

/// Time between two looks at what is to be done, and between two attempts.
const PAUSE: Duration = Duration::from_millis(50);
/// Longest time between two changes of the voting regions.
const REGIONS_EVERY_MAX_MS: u64 = 10_000;

impl Clients {
    pub(super) async fn form(&self) -> Result<()> {
        let first = [NodeId(1)];
        let init = Init { peers: Vec::new(), replicas: Some(self.plan.replicas) };
        // The nodes may still be starting. With many distant ones, the first requests end too
        // early, as an operator's may.
        let mut patience = 1;
        while !self.change_cluster(&first, path::CLUSTER_INIT, &init, patience).await? {
            patience += 1;
            sleep(PAUSE).await;
        }
        let split = Split { shards: Some(self.plan.shards_first) };
        while !self.change_cluster(&first, path::CLUSTER_SPLIT, &split, patience).await? {
            sleep(PAUSE).await;
        }
        Ok(())
    }

    /// Lets each new machine join, or replace another.
    pub(super) async fn admit(self) -> Result<()> {
        let mut rng = self.rng("newcomers");
        while self.shared.stage() != Stage::Ending {
            sleep(PAUSE).await;
            let Some(Newcomer { new, replaces }) = *self.shared.newcomer.lock() else { continue };
            let mut nodes = self.shuffled_members(&mut rng);
            nodes.retain(|node| *node != new);
            let is_done = if let Some(old) = replaces {
                self.change_cluster(&nodes, path::CLUSTER_REPLACE, &Replace { old, new }, 1).await?
            } else {
                self.change_cluster(
                    &nodes,
                    path::CLUSTER_JOIN,
                    &Join { node: Some(NodeIds::One(new)) },
                    1,
                )
                .await?
            };
            if is_done {
                *self.shared.newcomer.lock() = None;
            }
        }
        Ok(())
    }

    pub(super) async fn drain_nodes(self) -> Result<()> {
        let mut rng = self.rng("drains");
        while self.shared.stage() != Stage::Ending {
            sleep(PAUSE).await;
            let nodes = self.shared.to_drain.lock().clone();
            if nodes.is_empty() {
                continue;
            }
            let drain = Drain { node: NodeIds::Several(nodes), force: false };
            let members = self.shuffled_members(&mut rng);
            if self.change_cluster(&members, path::CLUSTER_DRAIN, &drain, 1).await? {
                self.shared.to_drain.lock().clear();
            }
        }
        Ok(())
    }

    /// Asks for more shards when the run wants them. A request that was confirmed is not repeated,
    /// so the cluster must remember it.
    pub(super) async fn split(self) -> Result<()> {
        let (mut rng, mut confirmed) = (self.rng("splits"), 0);
        while self.shared.stage() != Stage::Ending {
            sleep(PAUSE).await;
            let shards = self.shared.shards_requested.load(Ordering::Relaxed);
            if shards > confirmed {
                let (nodes, split) =
                    (self.shuffled_members(&mut rng), Split { shards: Some(shards) });
                if self.change_cluster(&nodes, path::CLUSTER_SPLIT, &split, 1).await? {
                    confirmed = shards;
                }
            }
        }
        Ok(())
    }

    /// Asks for more replicas during the faults. That is refused while few regions vote.
    pub(super) async fn raise_replicas(self) -> Result<()> {
        let Some(replicas) = self.plan.raised_replicas() else { return Ok(()) };
        let mut rng = self.rng("replicas");
        sleep(self.plan.safety.mul_f64(rng.random())).await;

        while !self.is_ending() {
            let nodes = self.shuffled_members(&mut rng);
            if self
                .change_cluster(&nodes, path::CLUSTER_REPLICAS, &Replicas { replicas }, 1)
                .await?
            {
                break;
            }
            sleep(10 * PAUSE).await;
        }
        Ok(())
    }

    /// Names other voting regions again and again, so that voters and learners change places during
    /// the faults.
    pub(super) async fn change_regions(self) -> Result<()> {
        let mut rng = self.rng("regions");
        while self.plan.regions > 1 && !self.is_ending() {
            let mut voting: Vec<_> =
                (0..self.plan.regions).map(|number| self.plan.region(number)).collect();
            voting.shuffle(&mut rng);
            // Some of these have too few nodes and are refused.
            voting.truncate(if rng.random_ratio(1, 8) { 0 } else { rng.random_range(2..=4) });
            let nodes = self.shuffled_members(&mut rng);
            self.change_cluster(&nodes, path::CLUSTER_REGIONS, &Regions { voting }, 1).await?;
            sleep(Duration::from_millis(rng.random_range(0..=REGIONS_EVERY_MAX_MS))).await;
        }
        Ok(())
    }

    fn shuffled_members(&self, rng: &mut StdRng) -> Vec<NodeId> {
        let mut members = self.shared.members.lock().clone();
        members.shuffle(rng);
        members
    }

    /// Asks the `nodes` for a change of the cluster, with `patience` times the usual timeout. False
    /// if it was not done.
    async fn change_cluster(
        &self,
        nodes: &[NodeId],
        path: &str,
        change: &impl Serialize,
        patience: u32,
    ) -> Result<bool> {
        let admins: Vec<_> =
            nodes.iter().map(|id| format!("{}:{ADMIN}", Host::loopback(*id))).collect();
        let mut config = self.config(&admins, CallerId::new("operator")?)?;
        config.attempt_timeout *= patience;
        let nodes = self.nodes.with_config(config);
        let body = serde_json::to_vec(change)?;
        let call = call(Method::Post, path.to_owned(), body.into());
        Ok(nodes.call::<()>(&call).await.is_ok())
    }
}
