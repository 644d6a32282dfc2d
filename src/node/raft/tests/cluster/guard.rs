//! Authentication of nodes.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use futures_util::future::BoxFuture;
use oncekey_raft::{
    NotAMember,
    environment::{PeerSecurity, Proof, SecuredStream, Stream},
};

use super::*;

/// Authenticates each side as the node that it claims to be, in eight bytes. A zero claims nothing.
struct Claims {
    node: u64,
    proofs: AtomicUsize,
    /// Whether the proofs of others are still valid.
    holds: Arc<AtomicBool>,
}

impl Claims {
    fn to_be(node: u64) -> Arc<Self> {
        let holds = Arc::new(AtomicBool::new(true));
        Arc::new(Self { node, proofs: AtomicUsize::new(0), holds })
    }
}

impl PeerSecurity for Claims {
    fn dialled(&self, mut stream: Box<dyn Stream>) -> BoxFuture<'_, io::Result<SecuredStream>> {
        Box::pin(async move {
            self.proofs.fetch_add(1, Ordering::SeqCst);
            stream.write_u64(self.node).await?;
            stream.flush().await?;
            let node = Some(NodeId(stream.read_u64().await?)).filter(|node| node.0 > 0);
            let holds = Arc::clone(&self.holds);
            let proof = Proof::new(move || holds.load(Ordering::SeqCst));
            Ok(SecuredStream { stream, node, proof })
        })
    }

    fn accepted(&self, stream: Box<dyn Stream>) -> BoxFuture<'_, io::Result<SecuredStream>> {
        self.dialled(stream)
    }
}

/// Starts node 1, authenticated as node `first`, and node 2, which joins it, authenticated as node
/// `second`. Returns whether they accept each other.
async fn accept_each_other(first: u64, second: u64) -> bool {
    let mut cluster = Cluster::planned(2, 1000);
    let first = Claims::to_be(first);
    let second = Claims::to_be(second);
    let mut config = cluster.config(NodeId(1));
    config.environment.peer_security = Arc::<Claims>::clone(&first);
    cluster.start_with(config).await;
    cluster.nodes[&NodeId(1)].bootstrap(&[], None).await.unwrap();
    // Until then, it refuses every node.
    cluster.nodes[&NodeId(1)].formed(Instant::now() + DEADLINE).await.unwrap();
    let mut config = cluster.config(NodeId(2));
    config.join = vec![cluster.members[&NodeId(1)].peer.clone()];
    config.environment.peer_security = Arc::<Claims>::clone(&second);
    cluster.start_with(config).await;

    let deadline = Instant::now() + DEADLINE;
    let mut poll = tokio::time::interval(Duration::from_millis(10));
    let accepted = loop {
        let is_noted = cluster.nodes[&NodeId(1)].status().members.contains_key(&NodeId(2));
        let waits = cluster.nodes[&NodeId(2)].status().not_a_member;
        let accepted = is_noted && waits == Some(NotAMember::Joining(NodeId(2)));
        if accepted || second.proofs.load(Ordering::SeqCst) >= 3 {
            break accepted;
        }
        assert!(Instant::now() < deadline, "the nodes do not try to connect");
        poll.tick().await;
    };
    for node in cluster.nodes.into_values() {
        node.shutdown().await;
    }
    accepted
}

#[tokio::test]
async fn a_node_with_the_identity_of_another_is_refused_at_either_end() {
    assert!(accept_each_other(1, 2).await, "two honest nodes refuse each other");
    assert!(!accept_each_other(1, 3).await, "node 1 accepted a node with the identity of another");
    assert!(!accept_each_other(3, 2).await, "node 2 joined a node with the identity of another");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_is_closed_when_its_proof_is_no_longer_valid() {
    let mut cluster = Cluster::planned(2, 1000);
    let mut guards = Vec::new();
    for id in [1, 2].map(NodeId) {
        let peer_security = Claims::to_be(id.0);
        let mut config = cluster.config(id);
        config.environment.peer_security = Arc::<Claims>::clone(&peer_security);
        cluster.start_with(config).await;
        guards.push(peer_security);
    }
    cluster.formed().await;
    let sees = |alive: bool| {
        move |node: &Node| {
            let status = node.status();
            let other = NodeId(3 - status.node.0);
            status.node == NodeId(1) || status.members[&other].is_alive == alive
        }
    };
    for holds in [false, true] {
        guards[0].holds.store(holds, Ordering::SeqCst);
        cluster.wait("node 1 serves node 2 as long as its proof is valid", sees(holds)).await;
    }
}

/// Starts a node that has the certificate of `claimed`, in a cluster where that is enough to join.
async fn start_certified(cluster: &mut Cluster, node: NodeId, claimed: u64) {
    let join = cluster.members.values().map(|member| member.peer.clone()).collect();
    let mut config = NodeConfig { join, admits_by_certificate: true, ..cluster.config(node) };
    config.environment.peer_security = Claims::to_be(claimed);
    // On a busy machine, two nodes of three keep a leader only if the timeout is long.
    config.timing = Timing { replace_after_ms: 2_000, ..Timing::new(200, 1_500) };
    cluster.start_with(config).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_lost_its_disk_comes_back_by_its_certificate() {
    let mut cluster = Cluster::planned(3, 1000);
    for id in 1..=3 {
        start_certified(&mut cluster, NodeId(id), id).await;
    }
    cluster.formed().await;
    let newcomer = NodeId(4);
    let lost = NodeId(3);
    let (member, port) = hold_port();
    cluster.members.insert(newcomer, member);
    cluster.ports.push(port);
    start_certified(&mut cluster, newcomer, 0).await;

    cluster.stop(lost).await;
    let old_disk = cluster.dir.path().join("old disk");
    std::fs::rename(cluster.folder(lost), &old_disk).unwrap();
    start_certified(&mut cluster, lost, lost.0).await;
    cluster
        .wait("another disk has replaced the lost one", |node| {
            let status = node.status();
            let states = status.members.iter().map(|(id, member)| (id.0, member.member_state));
            let active = MemberState::Active;
            let joining = MemberState::Joining;
            let expected = [(1, active), (2, active), (4, joining), (1003, active)];
            let is_placed = |replicas: &[NodeId]| replicas == [1, 2, 1003].map(NodeId);
            status.node == newcomer
                || states.eq(expected)
                    && status.placement.iter().all(|placed| is_placed(&placed.replicas))
        })
        .await;

    // The old disk is found again.
    cluster.stop(lost).await;
    std::fs::rename(cluster.folder(lost), cluster.dir.path().join("new disk")).unwrap();
    std::fs::rename(old_disk, cluster.folder(lost)).unwrap();
    start_certified(&mut cluster, lost, lost.0).await;
    let removed = cluster.nodes.remove(&lost).unwrap();
    let fault = tokio::time::timeout(DEADLINE, removed.faulted()).await.unwrap();
    assert!(fault.to_string().contains("node 3 was removed from the cluster"), "{fault}");
    removed.shutdown().await;
}
