//! Finds members whose address has changed.
//!
//! A member whose address has changed connects to all others, and they learn the new address in the
//! handshake. But if two members have moved, neither can reach the other. So when a node cannot
//! reach a member, it tries the addresses that the other members have on record for that member,
//! and asks who is listening at the addresses in `cluster.join`. Trying a wrong address does no
//! harm, because the handshake checks the peer's certificate and the random id of its disk (its
//! incarnation).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use oncekey_types::NodeId;
use tokio::time::{Instant, sleep};

use crate::{
    cluster::member::NodeInfo,
    membership::join::{Join, JoinReply},
    transport::{
        link::CallError,
        pool::{ListPeers, PeerPool},
    },
};

/// Pause between two searches. It doubles up to [`PAUSE_MAX`] while the same members are lost.
const PAUSE: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(16);
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a member is unreachable before we warn the operator. It is longer than a restart takes.
const REPORT_AFTER: Duration = Duration::from_secs(10);

pub(crate) struct Search {
    pub(crate) pool: Arc<PeerPool>,
    /// The addresses in `cluster.join`.
    pub(crate) join: BTreeSet<String>,
    pub(crate) info: NodeInfo,
}

/// A member that cannot be reached.
struct Lost {
    since: Instant,
    is_reported: bool,
}

impl Search {
    pub(crate) async fn run(self) {
        let mut all_lost = BTreeMap::<NodeId, Lost>::new();
        let mut pause = PAUSE;

        loop {
            sleep(pause).await;
            let mut failures = self.failures().await;
            if !failures.is_empty() {
                self.search(&mut failures).await;
            }

            pause = if !failures.is_empty() && failures.keys().eq(all_lost.keys()) {
                (pause * 2).min(PAUSE_MAX)
            } else {
                PAUSE
            };

            // Warn once about each member that stays unreachable.
            all_lost.retain(|node, _| failures.contains_key(node));
            for (node, reason) in failures {
                let new = || Lost { since: Instant::now(), is_reported: false };
                let lost = all_lost.entry(node).or_insert_with(new);
                if !lost.is_reported && lost.since.elapsed() >= REPORT_AFTER {
                    lost.is_reported = true;
                    tracing::warn!(
                        node = node.0,
                        reason,
                        "a member cannot be reached. If it has moved, set cluster.join to the \
                         current address of any member"
                    );
                }
            }
        }
    }

    /// The members to which there is no connection, and why.
    async fn failures(&self) -> BTreeMap<NodeId, String> {
        let connect = async |node: NodeId| (node, self.pool.link(node).await);
        let links = join_all(self.pool.others().into_keys().map(connect)).await;
        let failed = links.into_iter().filter_map(|(node, link)| match link {
            Err(CallError::Unreachable(reason)) => Some((node, reason)),
            Ok(_) | Err(_) => None,
        });
        failed.collect()
    }

    /// Looks for the `lost` members, and removes from the map those that it finds.
    async fn search(&self, lost: &mut BTreeMap<NodeId, String>) {
        for (node, address) in self.candidates(lost).await {
            if lost.contains_key(&node) && self.pool.find_at(node, &address).await {
                tracing::info!(node = node.0, address, "found a member at another address");
                lost.remove(&node);
            }
        }
    }

    /// Collects addresses at which the `lost` members may be, other than those that have just
    /// failed.
    async fn candidates(&self, lost: &BTreeMap<NodeId, String>) -> BTreeSet<(NodeId, String)> {
        // Get the member lists of the members that we do reach.
        let known = self.pool.others();
        let found: BTreeMap<_, _> =
            known.iter().filter(|(node, _)| !lost.contains_key(node)).collect();
        let list = |node: &&NodeId| self.pool.call(**node, ListPeers, CALL_TIMEOUT);
        let lists = join_all(found.keys().map(list)).await;
        let mut lists: Vec<_> = lists.into_iter().flatten().map(|peers| peers.members).collect();

        // Ask at the configured addresses that belong to none of those members. Any node may send a
        // join request, and the reply shows who is there and which members it knows.
        let mut candidates = BTreeSet::new();
        let is_unidentified =
            |address: &&String| found.values().all(|member| member.peer != **address);
        let ask = async |address: &String| {
            (address.clone(), self.pool.ask(address, &Join(self.info.clone())).await)
        };
        for (address, result) in join_all(self.join.iter().filter(is_unidentified).map(ask)).await {
            let Ok((node, reply)) = result else { continue };
            candidates.insert((node, address));
            match reply {
                JoinReply::Members { members, .. } => lists.push(members),
                JoinReply::Refused { why, incarnation } => {
                    self.pool.note_refusal(node, incarnation, why)
                }
            }
        }

        for (node, member) in lists.into_iter().flat_map(|list| list.members) {
            candidates.insert((node, member.peer));
        }
        candidates.retain(|(node, address)| {
            lost.contains_key(node) && known.get(node).is_some_and(|member| member.peer != *address)
        });
        candidates
    }
}
