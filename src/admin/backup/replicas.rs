//! Chooses the replicas from which a backup without a quorum is read.
//!
//! Replicas that stopped at different moments of a split overlap, or leave a gap. So the choice is made for each hash.

use oncekey_api::{backup::Replica, path};
use oncekey_types::HashRange;

use crate::backup::admin::{Admin, UserStream};

/// Replicas, each with the node that has it.
pub(crate) struct Replicas<Node = Admin>(Vec<(Node, Replica)>);

impl Replicas {
    /// Asks each node once what it has.
    pub(crate) async fn ask(admin: &Admin) -> Self {
        let mut replicas = Vec::new();
        for node in admin.each_node() {
            match node.plan().await {
                Ok(plan) => replicas.extend(plan.replicas.into_iter().map(|it| (node.clone(), it))),
                Err(error) => tracing::warn!(%error, "the backup leaves out a node"),
            }
        }
        Self(replicas)
    }

    /// Streams the users from the hash `from` on, from the newest replica that can still be read, if any can.
    pub(crate) async fn stream(&mut self, from: u64) -> Option<UserStream> {
        loop {
            let (place, hashes) = self.newest(from)?;
            match self.0[place].0.stream(&path::backup_replica(hashes), from).await {
                Ok(stream) => return Some(stream),
                Err(error) => tracing::warn!(%error, "the backup leaves out a replica"),
            }
            self.0.swap_remove(place);
        }
    }
}

impl<Node> Replicas<Node> {
    /// The place of the newest replica of the hash `from`, and the hashes from there on for which no other is newer.
    fn newest(&self, from: u64) -> Option<(usize, HashRange)> {
        let all = self.0.iter().map(|(_, it)| it).enumerate();
        let candidates = all.filter(|(_, it)| (it.from..it.to).contains(&from));
        let (place, newest) = candidates.max_by_key(|(_, it)| it.recency)?;
        let newer = self.above(from).filter(|it| it.recency > newest.recency);
        let end = newer.map(|it| it.from).fold(newest.to, u64::min);
        Some((place, HashRange { start: from, end }))
    }

    /// The hashes that no replica has.
    pub(crate) fn gaps(&self) -> Vec<HashRange> {
        let (mut gaps, mut start) = (Vec::new(), 0);
        while start < HashRange::ALL.end {
            start = if let Some((_, hashes)) = self.newest(start) {
                hashes.end
            } else {
                let end = self.above(start).map(|it| it.from).fold(HashRange::ALL.end, u64::min);
                gaps.push(HashRange { start, end });
                end
            };
        }
        gaps
    }

    /// The replicas that begin above `hash`.
    fn above(&self, hash: u64) -> impl Iterator<Item = &Replica> {
        self.0.iter().map(|(_, it)| it).filter(move |it| it.from > hash)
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
                let (to, recency) =
                    (rng.random_range(from + 1..=8), [rng.random_range(0..3), node]);
                (node, Replica { from: from * STEP, to: to * STEP, recency })
            };
            let replicas = Replicas((0..count).map(replica).collect());
            let (gaps, mut reading) = (replicas.gaps(), None::<(usize, HashRange)>);
            for hash in (0..8).map(|step| step * STEP) {
                reading = reading.filter(|(_, it)| hash < it.end).or_else(|| replicas.newest(hash));
                let having = replicas.0.iter().filter(|(_, it)| it.from <= hash && hash < it.to);
                let newest = having.max_by_key(|(_, it)| it.recency).map(|(node, _)| node);
                assert_eq!(
                    reading.map(|(place, _)| &replicas.0[place].0),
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
