//! Chooses the replicas from which a backup without a quorum is read.
//!
//! Each replica covers a range of user hashes. If replicas stopped at different stages of a shard
//! split, their ranges overlap or leave gaps. So the backup picks the newest replica for each range
//! of hashes, not for each shard.

use oncekey_api::{
    backup::{Plan, Replica},
    path,
};
use oncekey_types::HashRange;

use crate::nodes::{Admin, MixedClusters, UserStream};

/// Replicas, each with the node that has it.
pub(crate) struct Replicas<Node = Admin>(Vec<(Node, Replica)>);

impl Replicas {
    /// Asks each node once for its replicas, and skips nodes that do not answer. Fails if a node
    /// belongs to another cluster than the one that `first` describes.
    pub(crate) async fn ask(admin: &Admin, first: &Plan) -> Result<Self, MixedClusters> {
        let mut replicas = Vec::new();
        for node in admin.each_node() {
            match node.plan().await {
                Ok(plan) => {
                    MixedClusters::check(first, &plan)?;
                    replicas
                        .extend(plan.replicas.into_iter().map(|replica| (node.clone(), replica)));
                }
                Err(error) => tracing::warn!(%error, "the backup leaves out a node"),
            }
        }
        Ok(Self(replicas))
    }

    /// A backup goes from the highest user hash down to zero, and has reached `to`. This opens a
    /// stream of the next range, from the newest replica that has it. A replica that fails is
    /// dropped from the list. Returns `None` when no such replica is left.
    pub(crate) async fn stream(&mut self, to: u64) -> Option<UserStream> {
        loop {
            let (position, hashes) = self.newest(to)?;
            let (node, _) = &self.0[position];
            match node.stream(&path::backup_replica(hashes), to).await {
                Ok(stream) => return Some(stream),
                Err(error) => tracing::warn!(%error, "the backup leaves out a replica"),
            }
            self.0.swap_remove(position);
        }
    }
}

impl<Node> Replicas<Node> {
    /// Finds the newest replica that covers the hash `to - 1`. Returns its index in the list, and
    /// the range of hashes to read from it. That range ends at `to`, and extends downwards until
    /// the replica's own range ends or a newer replica takes over.
    fn newest(&self, to: u64) -> Option<(usize, HashRange)> {
        let all = self.0.iter().map(|(_, replica)| replica).enumerate();
        let candidates = all.filter(|(_, replica)| replica.from < to && to <= replica.to);
        let (position, newest) = candidates.max_by_key(|(_, replica)| replica.recency)?;
        let newer = self.below(to).filter(|replica| replica.recency > newest.recency);
        let start = newer.map(|replica| replica.to).fold(newest.from, u64::max);
        Some((position, HashRange { start, end: to }))
    }

    /// The hashes that no replica has.
    pub(crate) fn gaps(&self) -> Vec<HashRange> {
        let mut gaps = Vec::new();
        let mut end = HashRange::ALL.end;
        while end > 0 {
            if let Some((_, covered)) = self.newest(end) {
                end = covered.start;
                continue;
            }
            let start = self.below(end).map(|replica| replica.to).max().unwrap_or(0);
            gaps.insert(0, HashRange { start, end });
            end = start;
        }
        gaps
    }

    /// The replicas that end below `hash`.
    fn below(&self, hash: u64) -> impl Iterator<Item = &Replica> {
        self.0.iter().map(|(_, replica)| replica).filter(move |replica| replica.to < hash)
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    use super::*;

    #[test]
    fn every_hash_is_read_from_its_newest_replica_or_reported_as_a_gap() {
        const STEP: u64 = HashRange::ALL.end / 8;
        let mut rng = StdRng::seed_from_u64(1);
        for _ in 0..1000 {
            let count = rng.random_range(0..6);
            let replica = |node| {
                let from = rng.random_range(0..8);
                let to = rng.random_range(from + 1..=8);
                let recency = [rng.random_range(0..3), node];
                (node, Replica { from: from * STEP, to: to * STEP, recency })
            };
            let replicas = Replicas((0..count).map(replica).collect());
            let gaps = replicas.gaps();
            let mut reading = None::<(usize, HashRange)>;
            for hash in (0..8).rev().map(|step| step * STEP) {
                reading = reading
                    .filter(|(_, hashes)| hashes.start <= hash)
                    .or_else(|| replicas.newest(hash + STEP));
                let having = replicas
                    .0
                    .iter()
                    .filter(|(_, replica)| replica.from <= hash && hash < replica.to);
                let newest =
                    having.max_by_key(|(_, replica)| replica.recency).map(|(node, _)| node);
                assert_eq!(
                    reading.map(|(position, _)| &replicas.0[position].0),
                    newest,
                    "{hash} of {:?}",
                    replicas.0
                );
                let is_in_gap = gaps.iter().any(|gap| gap.start <= hash && hash < gap.end);
                assert_eq!(is_in_gap, newest.is_none(), "{hash} of {:?}", replicas.0);
            }
        }
    }
}
