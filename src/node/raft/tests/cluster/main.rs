//! Three nodes in one process, over real sockets and real disks.

#![expect(
    clippy::unwrap_used,
    clippy::panic,
    reason = "helpers of tests fail by panicking, as tests do"
)]

mod abandoned;
mod catch_up;
mod cost;
mod distance;
mod distant_split;
mod early_commit;
mod guard;
mod half_failures;
mod integrity;
mod large;
mod leadership_transfer;
mod links;
mod membership;
mod minority;
mod moved;
mod old_disk;
mod paused_leader;
mod peers;
mod quota;
mod reads;
mod regions;
mod replaced_leader;
mod replicas;
mod snapshots;
mod split;
mod sweep;
mod time;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use futures_util::future::{FutureExt as _, join_all, ready};
use oncekey_raft::{
    ChangeError, EngineKind, Environment, LocalRead, Location, Member, MemberState,
    MembershipChange, Node, NodeConfig, Protocols, ShardStatus, StartError, SubmitError, Timing,
    environment::Network,
};
use oncekey_state_machine::{
    command::{
        BucketPolicy, Caller, Command, Credentials, Devices, Fetch, Policy, PublishKeys,
        RemoveDevice,
    },
    outcome::{OneTimePreKeyResult, Outcome},
    query::{Listing, Query, QueryResult},
};
use oncekey_testnet::{TestNetwork, Verdict};
use oncekey_types::{
    CallerId, DeviceId, IdempotencyKey, NodeId, PreKeyKind, ShardId, TimestampMs, UnixSeconds,
    UserId,
};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpSocket,
    runtime::Handle,
    task::block_in_place,
    time::Instant,
};

const DEADLINE: Duration = Duration::from_secs(30);
const KEYS: u32 = 100;
const SHARDS: u16 = 2;

struct Cluster {
    dir: TempDir,
    members: BTreeMap<NodeId, Member>,
    ports: Vec<TcpSocket>,
    log_entries_max: u64,
    split_after_ms: u64,
    nodes: BTreeMap<NodeId, Node>,
}

impl Cluster {
    async fn start(log_entries_max: u64) -> Self {
        Self::of(3, log_entries_max).await
    }

    async fn of(nodes: u64, log_entries_max: u64) -> Self {
        let mut cluster = Self::planned(nodes, log_entries_max);
        for id in 1..=nodes {
            cluster.start_node(NodeId(id)).await;
        }
        cluster.formed().await;
        cluster
    }

    /// Without starting the nodes.
    fn planned(nodes: u64, log_entries_max: u64) -> Self {
        let (members, ports) = (1..=nodes)
            .map(|id| {
                let (member, port) = hold_port();
                ((NodeId(id), member), port)
            })
            .unzip();
        let dir = tempfile::tempdir().unwrap();
        Self {
            dir,
            members,
            ports,
            log_entries_max,
            split_after_ms: Timing::default().split_after_ms,
            nodes: BTreeMap::new(),
        }
    }

    /// Forms a cluster of the running nodes. Safe to repeat.
    async fn form(&self, replicas: Option<u16>) {
        let (first, node) = self.nodes.first_key_value().unwrap();
        let others = self.members.iter().filter(|(id, _)| *id != first);
        let others: Vec<_> = others.map(|(_, member)| member.peer.clone()).collect();
        node.bootstrap(&others, replicas).await.unwrap();
        for node in self.nodes.values() {
            node.formed(Instant::now() + DEADLINE).await.unwrap();
        }
    }

    /// Splits the cluster into so many `shards`, and waits until that is done.
    async fn split(&self, shards: u16) {
        self.wait("the cluster is formed", |node| node.status().cluster_id.is_some()).await;
        let node = self.nodes.values().next().unwrap();
        change_membership(node, MembershipChange::Split { shards: Some(shards) }).await.unwrap();
        // The splits run one after the other, so each has its own deadline.
        for count in 2..=usize::from(shards) {
            self.wait("the next shard is added", |node| node.shards().count() >= count).await;
        }
        self.wait("the shards have split", |node| {
            node.shards().count() == usize::from(shards) && node.split_status().is_none()
        })
        .await;
    }

    /// Forms a cluster of the running nodes, and waits until it works.
    async fn formed(&self) {
        // Every node gets a replica of every shard.
        self.form(u16::try_from(self.members.len().max(3)).ok()).await;
        self.split(SHARDS).await;
        self.wait("every shard has a leader", |node| {
            let shards = node.status().shards;
            shards.len() == usize::from(SHARDS) && shards.iter().all(|shard| shard.is_ready())
        })
        .await;
        let active = |member_state| member_state == MemberState::Active;
        self.wait("all are members", |node| {
            let members = node.status().members;
            let members = members.values().filter(|member| active(member.member_state)).count();
            members == self.members.len()
        })
        .await;
    }

    fn folder(&self, node: NodeId) -> PathBuf {
        self.dir.path().join(node.to_string())
    }

    fn config(&self, node: NodeId) -> NodeConfig {
        NodeConfig {
            node,
            cluster: "test".to_owned(),
            data_dir: self.folder(node),
            peer_listen: self.members[&node].peer.parse().unwrap(),
            me: self.members[&node].clone(),
            join: Vec::new(),
            admits_by_certificate: false,
            location: Location::default(),
            protocols: Protocols::default(),
            supported_version: oncekey_state_machine::ClusterVersion::SUPPORTED,
            engine: EngineKind::Fjall,
            state_cache_bytes: 8 << 20,
            policy: Policy {
                per_caller: BucketPolicy { capacity: 0, refill_ms: 1 },
                ..Policy::default()
            },
            shared_settings: BTreeMap::new(),
            timing: Timing { split_after_ms: self.split_after_ms, ..Timing::default() },
            // A short log also reaches its limit soon, because each write fills a segment.
            wal_segment_bytes: if self.log_entries_max <= 20 { 256 } else { 1 << 20 },
            log_entries_max: self.log_entries_max,
            environment: Environment::default(),
        }
    }

    async fn start_node(&mut self, node: NodeId) {
        self.start_with(self.config(node)).await;
    }

    async fn start_with(&mut self, config: NodeConfig) {
        let node = config.node;
        let started = self.try_start(config).await.unwrap();
        self.nodes.insert(node, started);
    }

    /// Starts a node as soon as the stopped one has released its folder.
    async fn try_start(&self, config: NodeConfig) -> Result<Node, StartError> {
        let deadline = Instant::now() + DEADLINE;
        loop {
            match Node::start(config.clone()).await {
                Err(StartError::Identity(reason)) if reason.contains("is in use") => {
                    assert!(Instant::now() < deadline, "its folder was not released: {reason}");
                    tokio::task::yield_now().await;
                }
                started => return started,
            }
        }
    }

    async fn stop(&mut self, node: NodeId) {
        self.nodes.remove(&node).unwrap().shutdown().await;
    }

    /// The folder of a stopped node, once its last background write has ended.
    async fn released_folder(&self, node: NodeId) -> PathBuf {
        let folder = self.folder(node);
        let lock = std::fs::File::open(folder.join("LOCK")).unwrap();
        let deadline = Instant::now() + DEADLINE;
        while lock.try_lock().is_err() {
            assert!(Instant::now() < deadline, "node {node} has not released its folder");
            tokio::task::yield_now().await;
        }
        folder
    }

    async fn wait(&self, what: &str, condition: impl Fn(&Node) -> bool) {
        let deadline = Instant::now() + DEADLINE;
        let mut poll = tokio::time::interval(Duration::from_millis(10));
        let status = || Vec::from_iter(self.nodes.values().map(Node::status));
        while !self.nodes.values().all(&condition) {
            assert!(Instant::now() < deadline, "never happened: {what}; now: {:#?}", status());
            poll.tick().await;
        }
    }
}

/// Reserves a port with a socket that never listens. A node can still listen there, because both
/// set `SO_REUSEADDR`.
fn hold_port() -> (Member, TcpSocket) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let peer = socket.local_addr().unwrap().to_string();
    (Member { peer, public: String::new() }, socket)
}

/// [`Node::query_local`] for the conditions of [`Cluster::wait`], which are not async.
fn read_replica(node: &Node, query: &Query) -> Option<LocalRead> {
    block_in_place(|| Handle::current().block_on(node.query_local(query))).unwrap()
}

fn bob() -> UserId {
    UserId::new("bob").unwrap()
}

fn register() -> Command {
    PublishKeys::sample(bob(), DeviceId(1), 1..=KEYS).into()
}

/// Removes a device of Bob that was registered with a [sample](PublishKeys::sample).
fn removal(device: DeviceId) -> Command {
    let by = Credentials::OPERATOR;
    Command::RemoveDevice(RemoveDevice {
        user: bob(),
        device: device.into(),
        time: TimestampMs(2),
        by,
    })
}

fn summary(user: UserId, device: DeviceId) -> Query {
    Query::Summary { user, device: device.into(), now: UnixSeconds(0), list: Listing::NOTHING }
}

fn fetch(request: u32) -> Fetch {
    Fetch {
        user: bob(),
        devices: Devices::All,
        kinds: vec![PreKeyKind::X25519],
        caller: Caller::Identified(CallerId::new("alice").unwrap()),
        idempotency_key: IdempotencyKey::new(format!("request-{request}")).unwrap(),
        is_one_of_many: false,
        require_one_time_prekey: false,
    }
}

fn fetch_command(request: u32) -> Command {
    Command::Fetch(fetch(request))
}

async fn submit(node: &Node, command: Command) -> Outcome {
    let result = try_submit(node, command).await;
    result.unwrap_or_else(|error| panic!("{error}; last seen: {:#?}", node.status()))
}

async fn try_submit(node: &Node, command: Command) -> Result<Outcome, SubmitError> {
    let deadline = Instant::now() + DEADLINE;
    let committed = match command {
        Command::Fetch(fetch) => node.fetch(fetch, deadline).await,
        command => {
            let user = command.user().cloned().unwrap_or_else(bob);
            node.write(&user, command, deadline).await
        }
    };
    Ok(committed?.outcome)
}

/// Changes the members through `node`, as an operator would.
async fn change_membership(node: &Node, change: MembershipChange) -> Result<(), ChangeError> {
    node.change_membership(change, Instant::now() + DEADLINE).await
}

fn shard(node: &Node, id: ShardId) -> ShardStatus {
    node.status().shards.into_iter().find(|shard| shard.shard == id).unwrap()
}

/// Repeats a fetch of `user` through `node`, until a replica of that shard that is down needs a
/// snapshot.
async fn purge_logs(cluster: &Cluster, node: NodeId, user: &UserId) {
    let node = &cluster.nodes[&node];
    let id = node.shard_of(user);
    let missed = shard(node, id).last_log;
    let deadline = Instant::now() + DEADLINE;
    while cluster.nodes.values().any(|node| shard(node, id).purged <= missed) {
        assert!(Instant::now() < deadline, "the logs are not purged");
        submit(node, Command::Fetch(Fetch { user: user.clone(), ..fetch(0) })).await;
    }
}

/// Makes `node` lead the shard of Bob.
async fn led_by(cluster: &Cluster, node: NodeId) -> ShardId {
    let id = cluster.nodes[&node].shard_of(&bob());
    let deadline = Instant::now() + DEADLINE;
    // On a busy machine it may not be elected in time.
    while let Err(error) = cluster.nodes[&node].transfer_leader(id, node, deadline).await {
        assert!(Instant::now() < deadline, "{error}");
    }
    cluster.wait("it leads", |seen| shard(seen, id).leader == Some(node)).await;
    id
}

/// The id of the fetched key. Tests compare ids, because even the first answer may count as
/// repeated: a node asks again when a leader is lost or unknown.
fn issued(outcome: &Outcome) -> u32 {
    let Outcome::Fetched(fetched) = outcome else { panic!("not fetched: {outcome:?}") };
    let (_, OneTimePreKeyResult::Issued(key)) = &fetched.bundles[0].one_time_prekeys[0] else {
        panic!("no key: {fetched:?}")
    };
    key.id.0
}

#[tokio::test(flavor = "multi_thread")]
async fn any_node_pops_each_key_once_and_repeats_its_answers() {
    let cluster = Cluster::start(1000).await;
    let nodes: Vec<_> = cluster.nodes.values().collect();
    submit(nodes[0], register()).await;
    let ask =
        async |node: usize, request: u32| submit(nodes[node % 3], fetch_command(request)).await;
    let first = join_all((0..33).map(|request| ask(request as usize, request))).await;
    let first: Vec<_> = first.iter().map(issued).collect();
    assert_eq!(first.iter().copied().collect::<BTreeSet<_>>(), (1..34).collect());
    for (request, key) in (0..33).zip(first) {
        let again = ask(request as usize + 1, request).await;
        assert_eq!(issued(&again), key, "request {request}, alone");
        let is_repeated = matches!(&again, Outcome::Fetched(fetched) if fetched.repeated);
        assert!(is_repeated, "{again:?}");
    }
    let query = summary(bob(), DeviceId(1));
    let read = nodes[2].query(&query, Instant::now() + DEADLINE).await.unwrap();
    let QueryResult::Summary(Some(status)) = read.answer else { panic!("{read:?}") };
    assert_eq!(status.pools[0].count, KEYS - 33);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_lacks_purged_entries_fetches_a_snapshot() {
    let mut cluster = Cluster::start(20).await;
    let late = NodeId(3);
    submit(&cluster.nodes[&NodeId(1)], register()).await;
    let id = cluster.nodes[&NodeId(1)].shard_of(&bob());
    let mut requests = 0..KEYS;
    for loses_its_state in [false, true] {
        cluster.stop(late).await;
        if loses_its_state {
            std::fs::remove_dir_all(cluster.released_folder(late).await.join("state")).unwrap();
        }
        for request in requests.by_ref().take(45) {
            submit(&cluster.nodes[&NodeId(1)], fetch_command(request)).await;
        }
        purge_logs(&cluster, NodeId(1), &bob()).await;
        let goal = shard(&cluster.nodes[&NodeId(1)], id).applied;
        cluster.start_node(late).await;
        cluster.wait("all have caught up", |node| shard(node, id).applied >= goal).await;
    }
    cluster.stop(NodeId(1)).await;
    assert_eq!(issued(&submit(&cluster.nodes[&late], fetch_command(90)).await), 91);
    let again = submit(&cluster.nodes[&late], fetch_command(3)).await;
    assert_eq!(issued(&again), 4, "idempotency records are in the snapshot");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_leader_must_be_elected_again() {
    let mut cluster = Cluster::of(1, 1000).await;
    let terms = |cluster: &Cluster| {
        let status = cluster.nodes[&NodeId(1)].status();
        status.shards.iter().map(|shard| shard.term).collect::<Vec<_>>()
    };
    let before = terms(&cluster);
    cluster.stop(NodeId(1)).await;
    cluster.start_node(NodeId(1)).await;
    cluster
        .wait("every shard has a leader", |node| {
            node.status().shards.iter().all(|shard| shard.leader.is_some())
        })
        .await;
    let after = terms(&cluster);
    assert!(
        before.iter().zip(&after).all(|(before, after)| before < after),
        "{before:?} {after:?}"
    );
}
