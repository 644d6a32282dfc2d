//! Stale changes of a shard's members. The public API cannot stall one at a chosen moment.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::FutureExt as _;
use oncekey_state_machine::command::Policy;
use oncekey_types::{NodeId, ShardId};
use openraft::ChangeMembers;
use tempfile::TempDir;
use tokio::{
    net::TcpSocket,
    time::{Instant, interval},
};

use crate::{
    EngineKind, Environment, Location, Member, Node, NodeConfig, Protocols, Timing,
    cluster::{placement::Replicas, state::ClusterCommand},
    group::{raft_group::Group, voters::GroupChange},
};

const VOTER: NodeId = NodeId(1);
const LEARNER: NodeId = NodeId(2);

/// Two nodes in two regions. At first, only the voter has a replica of the shard.
struct Cluster {
    voter: Node,
    _learner: Node,
    _dir: TempDir,
}

impl Cluster {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let voter = start_node(&dir, VOTER, "eu").await;
        let learner = start_node(&dir, LEARNER, "us").await;
        voter.bootstrap(&[learner.inner.peer_address.to_string()], Some(1)).await.unwrap();
        let cluster = Self { voter, _learner: learner, _dir: dir };
        let membership = &cluster.voter.inner.groups.membership;
        until(|| cluster.shard().leads() && membership.state().regions().len() == 2).await;
        cluster
    }

    fn shard(&self) -> &Group {
        &self.voter.inner.groups.shards.first().group
    }

    fn has_learner(&self) -> bool {
        self.shard().members().all.contains(&LEARNER)
    }

    /// Changes the placement, and waits until the move has finished.
    async fn add_learner(&self) {
        let membership = &self.voter.inner.groups.membership;
        let command = ClusterCommand::SetVotingRegions { regions: vec!["eu".to_owned()] };
        membership.decide(&command).await.unwrap().unwrap();
        until(|| membership.state().shards[&ShardId(0)].current.contains(LEARNER)).await;
    }
}

async fn start_node(dir: &TempDir, node: NodeId, region: &str) -> Node {
    // The socket reserves the port until the node listens there.
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap();
    let config = NodeConfig {
        node,
        cluster: "test".to_owned(),
        data_dir: dir.path().join(region),
        peer_listen: address,
        me: Member { peer: address.to_string(), public: String::new() },
        join: Vec::new(),
        admits_by_certificate: false,
        location: Location { region: region.to_owned(), zone: String::new() },
        protocols: Protocols::default(),
        supported_version: oncekey_state_machine::ClusterVersion::SUPPORTED,
        engine: EngineKind::Fjall,
        state_cache_bytes: 8 << 20,
        policy: Policy::default(),
        shared_settings: BTreeMap::new(),
        timing: Timing::default(),
        wal_segment_bytes: 1 << 20,
        log_entries_max: 1000,
        environment: Environment::default(),
    };
    Node::start(config).await.unwrap()
}

async fn until(condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    let mut poll = interval(Duration::from_millis(10));
    while !condition() {
        assert!(Instant::now() < deadline, "the cluster has not reached the expected state");
        poll.tick().await;
    }
}

#[tokio::test]
async fn a_stalled_change_of_members_does_not_undo_the_next_one() {
    let cluster = Cluster::start().await;
    let change =
        GroupChange::SetMembers { to: Replicas::of_voters([VOTER]), awaited: BTreeSet::new() };
    let mut stalled = Box::pin(cluster.shard().change_as_leader(&change));
    assert!((&mut stalled).now_or_never().is_none());
    cluster.add_learner().await;
    stalled.await.expect_err("the stale change was made");
    assert!(cluster.has_learner());
}

#[tokio::test]
#[ignore = "slow"]
async fn a_shard_that_is_not_moving_gets_the_members_of_its_placement_back() {
    let cluster = Cluster::start().await;
    cluster.add_learner().await;
    let stale = ChangeMembers::RemoveNodes(BTreeSet::from([LEARNER]));
    let removal = cluster.shard().raft().change_membership(stale, false).await.unwrap();
    until(|| cluster.shard().applied() > Some(removal.log_id) && cluster.has_learner()).await;
}
