//! The connections of this node to the other members.
//!
//! There is at most one [`Link`] to each member, at its last known address or through other
//! members. A node that does not respond is dialled again after [`REDIAL`] at the earliest. A node
//! gets no requests if its *incarnation*, the random id of its disk, is not the one that we have
//! recorded.

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use oncekey_storage::metrics::Counter;
use oncekey_types::NodeId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{sync::Semaphore, time::Instant};

use crate::{
    cluster::{
        exclusion::Exclusion,
        identity::{Identity, LogProgress, PeerError},
        known_members::{KnownMembers, MemberList, MemberLookup},
        member::{Incarnation, Member, Protocols},
        not_a_member::NotAMember,
    },
    environment::{
        Blocking, Environment, Network, PeerSecurity, Proof,
        fault::{Fault, FaultSink},
        throttle::Throttle,
        ticks::Ticks,
    },
    transport::{link::Link, refusals::Refusals},
};

/// Minimum time between two attempts to connect to the same node.
pub(crate) const REDIAL: Duration = Duration::from_millis(50);

/// Asks a node which others it knows.
#[derive(Serialize, Deserialize)]
pub(crate) struct ListPeers;

#[derive(Serialize, Deserialize)]
pub(crate) struct Peers {
    /// The nodes that it has connected to.
    pub(crate) known: Vec<NodeId>,
    pub(crate) members: MemberList,
}

/// This node's links to the other members. `dial.rs` has the methods that open links, and
/// `greeter.rs` those that accept connections.
pub(crate) struct PeerPool {
    pub(crate) identity: Arc<Identity>,
    pub(crate) known_members: KnownMembers,
    pub(crate) ticks: Ticks,
    /// How many requests the members have sent to this node, by their number.
    pub(crate) received: [Counter; 256],
    pub(super) me: Member,
    pub(super) protocols: Protocols,
    /// How long a node may pause before it counts as lost.
    pub(super) node_timeout: Duration,
    pub(super) network: Arc<dyn Network>,
    pub(super) peer_security: Arc<dyn PeerSecurity>,
    blocking: Blocking,
    /// Has one permit, for writing a new member's incarnation to disk. If the disk hangs, only one
    /// thread waits for it, however often that member connects.
    storing_peer: Arc<Semaphore>,
    faults: FaultSink,
    peers: Mutex<BTreeMap<NodeId, Arc<Peer>>>,
    pub(super) refusals: Refusals,
    pub(super) warnings: Throttle,
    pub(super) refusal_warnings: Throttle,
}

#[derive(Default)]
pub(super) struct Peer {
    /// The last link, perhaps closed, and the means to check that the peer's certificate is still
    /// valid.
    pub(super) current: Mutex<Option<(Arc<Link>, Proof)>>,
    /// Locked by the task that dials, so that other callers wait for its result.
    pub(super) attempts: tokio::sync::Mutex<Attempts>,
}

#[derive(Default)]
pub(super) struct Attempts {
    /// When this node dialled last, and why that failed.
    pub(super) last: Option<(Instant, Result<(), String>)>,
    /// The number of attempts through other nodes since the last direct link.
    pub(super) relayed: usize,
}

impl PeerPool {
    pub(crate) fn new(
        identity: Arc<Identity>,
        known_members: KnownMembers,
        me: Member,
        protocols: Protocols,
        node_timeout: Duration,
        environment: &Environment,
        faults: FaultSink,
    ) -> Self {
        Self {
            identity,
            known_members,
            ticks: Ticks::starting_now(),
            received: std::array::from_fn(|_| Counter::default()),
            me,
            protocols,
            node_timeout,
            network: Arc::clone(&environment.network),
            peer_security: Arc::clone(&environment.peer_security),
            blocking: environment.blocking.clone(),
            storing_peer: Arc::new(Semaphore::new(1)),
            faults,
            peers: Mutex::default(),
            refusals: Refusals::default(),
            warnings: Throttle::default(),
            refusal_warnings: Throttle::default(),
        }
    }

    pub(crate) fn peers(&self) -> Peers {
        Peers { known: self.identity.known_peers(), members: self.known_members.member_list() }
    }

    pub(crate) fn fault(&self, fault: &Fault) {
        self.faults.raise(fault);
    }

    /// Checks the `incarnation` and the log `progress` that the member `node` reports against those
    /// that this node has recorded for it.
    ///
    /// The first contact writes to our disk, so it runs on a blocking thread. Operators often add a
    /// node precisely because a disk hangs. If that disk is ours, the new node's connection must
    /// not block the threads with which we answer the others.
    pub(super) async fn check_peer(
        &self,
        node: NodeId,
        incarnation: Incarnation,
        progress: LogProgress,
    ) -> Result<(), PeerError> {
        if self.identity.incarnation_of(node).is_some() {
            return self.identity.check_peer(node, incarnation, progress);
        }

        // The semaphore is never closed.
        let permit = Arc::clone(&self.storing_peer).acquire_owned().await.ok();
        let identity = Arc::clone(&self.identity);
        let check = move || {
            let _permit = permit;
            identity.check_peer(node, incarnation, progress)
        };
        self.blocking.run(check).await.map_err(io::Error::other)?
    }

    /// Records the log progress that `node` reported.
    pub(crate) fn note_progress(&self, node: NodeId, progress: LogProgress) {
        self.identity.note_progress(node, progress);
    }

    /// Closes the connections to nodes that are no longer members, or whose certificate has expired
    /// or was revoked.
    pub(crate) fn close_invalid(&self) {
        self.peers.lock().retain(|node, peer| {
            let is_member = self.known_members.member(*node).is_some();
            let is_invalid = |(_, proof): &mut (_, Proof)| !is_member || !proof.holds();
            if let Some((link, _)) = peer.current.lock().take_if(is_invalid) {
                link.close();
            }
            is_member
        });
    }

    /// The addresses of `node`, which may be this node.
    pub(crate) fn member(&self, node: NodeId) -> Option<Member> {
        if node == self.identity.node {
            return Some(self.me.clone());
        }
        self.known_members.member(node)
    }

    pub(crate) fn others(&self) -> BTreeMap<NodeId, Member> {
        self.known_members.others()
    }

    /// Why this node is not a member, if it is not. A member that has just started may not know yet
    /// that it is one.
    pub(crate) fn not_a_member(&self) -> Option<NotAMember> {
        let me = self.identity.node;
        let known_members = &self.known_members;
        if let Some(why) = self.refused() {
            Some(NotAMember::Refused(me, why))
        } else if known_members.is_member() {
            None
        } else {
            let no_cluster = || self.identity.is_new().then_some(NotAMember::NoCluster(me));
            known_members.waiting.lock().clone().or_else(no_cluster)
        }
    }

    pub(super) fn peer(&self, node: NodeId) -> Arc<Peer> {
        Arc::clone(self.peers.lock().entry(node).or_default())
    }

    /// The open links, by the node at their other end.
    pub(super) fn open_links(&self) -> BTreeMap<NodeId, Arc<Link>> {
        let peers = self.peers.lock();
        peers.iter().filter_map(|(node, peer)| Some((*node, peer.open_link()?))).collect()
    }

    /// Notes that `node`, which runs on the disk `incarnation`, refuses this node. See
    /// [`refusals`](crate::transport::refusals) for when that stops this node.
    pub(crate) fn note_refusal(&self, node: NodeId, incarnation: Incarnation, why: Exclusion) {
        let known_disk = match self.known_members.lookup(node) {
            MemberLookup::Removed => return,
            MemberLookup::Member(Some(recorded)) => Some(recorded),
            MemberLookup::Member(None) | MemberLookup::Unknown => {
                self.identity.incarnation_of(node)
            }
        };

        self.refusals.record(node, why);

        // If we do not know the refusing node's disk, it may belong to another cluster. Its refusal
        // then only counts towards `refused`.
        if known_disk != Some(incarnation) {
            return;
        }

        if why != Exclusion::DiskMismatch {
            return self.exclude(why);
        }

        // Two disks have used our node id, and ours may be the rightful one: a single member with
        // outdated knowledge may have met the other disk first. So it takes two refusals to stop
        // this node, and even then we do not mark our disk as excluded.
        if self.refusals.recent().len() > 1 {
            self.fault(&Fault::new(why.advice(self.identity.node)));
        }
    }

    /// Stops this node because nodes whose disks it does not know refuse it. The disk is not marked
    /// as excluded, because a restart may help: those nodes may belong to another cluster, and a
    /// node with a new disk can take an unused id when it starts.
    pub(crate) fn stop_until_restart(&self, why: Exclusion) {
        let advice = why.advice(self.identity.node);
        // A node that was drained while it was down learns of that here, and no restart undoes it.
        let is_final = why == Exclusion::Removed && !self.identity.is_new();
        self.fault(&if is_final { Fault::new(advice) } else { Fault::transient(advice) });
    }

    /// Why this node may not take part, if more nodes refuse it than serve it. Then it answers no
    /// client and does not campaign.
    pub(crate) fn refused(&self) -> Option<Exclusion> {
        let refusals = self.refusals.recent();
        let why = refusals.values().next().copied();
        why.filter(|_| refusals.len() > self.open_links().len())
    }

    /// Stops this node, and makes sure that it does not start with this disk again.
    ///
    /// It blocks the calling thread, so that the exclusion is durable before the caller goes on or
    /// the process ends.
    pub(crate) fn exclude(&self, why: Exclusion) {
        if let Err(error) = self.identity.exclude(why) {
            self.fault(&Fault::new(format!("cannot write identity.json: {error}")));
        }
        self.fault(&Fault::new(why.advice(self.identity.node)));
    }
}

impl Peer {
    pub(super) fn open_link(&self) -> Option<Arc<Link>> {
        let current = self.current.lock();
        current.as_ref().map(|(link, _)| link).filter(|link| !link.is_closed()).cloned()
    }
}

#[cfg(test)]
mod tests {
    use std::{future::pending, path::Path};

    use futures_util::FutureExt as _;
    use oncekey_storage::disk::SimDisk;

    use super::*;

    #[tokio::test]
    async fn a_hanging_disk_delays_only_the_first_contact_with_a_member() {
        let me = NodeId(1);
        let known = NodeId(2);
        let added = NodeId(3);
        let disk = Arc::new(SimDisk::new().mount());
        let identity = Arc::new(Identity::open(Path::new("data"), disk, "test", me).unwrap());
        let progress = identity.progress();
        identity.check_peer(known, Incarnation(7), progress).unwrap();
        let hanging = Blocking::Inline(Arc::new(|_| pending().boxed()));
        let pool = PeerPool::new(
            identity,
            KnownMembers::new(me, None),
            Member::default(),
            Protocols::default(),
            Duration::ZERO,
            &Environment { blocking: hanging, ..Environment::default() },
            FaultSink::default(),
        );

        let mut first_contact = Box::pin(pool.check_peer(added, Incarnation(8), progress));
        assert!((&mut first_contact).now_or_never().is_none(), "the async thread used the disk");
        let later_contact = pool.check_peer(known, Incarnation(7), progress).now_or_never();
        assert!(matches!(later_contact, Some(Ok(()))));
    }
}
