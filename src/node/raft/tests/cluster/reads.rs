//! Reads on nodes that do not lead.
//!
//! A proxy counts and drops requests, whose format is defined in `transport::wire`.

use std::io;

use futures_util::future::try_join;
use oncekey_state_machine::outcome::DeviceSummary;
use oncekey_testnet::Pipe;
use parking_lot::Mutex;

use super::*;

pub(crate) const APPEND: u8 = 1;
const READ_REPLICA: u8 = 14;
const READ_LEADER: u8 = 16;
pub(crate) const HEARTBEAT: u8 = 20;
pub(crate) const GET_READ_INDEX: u8 = 17;

/// The network of all nodes.
#[derive(Clone, Default)]
struct Proxy {
    /// The address of the node that no entries reach.
    lagging: Arc<Mutex<Option<String>>>,
    /// The kinds of the requests that nodes have sent to read Bob's records.
    reads: Arc<Mutex<Vec<u8>>>,
    /// The term of the vote in the last request for a read index.
    last_term: Arc<Mutex<Option<u64>>>,
}

impl Proxy {
    fn network(&self) -> Arc<dyn Network> {
        let proxy = self.clone();
        TestNetwork::over_tcp().with_relay(move |address, link| {
            let proxy = proxy.clone();
            let address = address.to_owned();
            let requests = forward(link.outbound, move |frame| proxy.inspect(frame, &address));
            tokio::spawn(try_join(requests, link.inbound.carry_all()));
            Ok(())
        })
    }

    /// Counts the request in `frame`, and returns whether it reaches the node at `address`.
    fn inspect(&self, frame: &[u8], address: &str) -> bool {
        let kind = request_kind(frame).unwrap();
        if kind == APPEND {
            return self.lagging.lock().as_deref() != Some(address);
        }

        if kind == GET_READ_INDEX {
            *self.last_term.lock() = term_of_vote(frame);
        }

        let names_bob = frame.windows(4).any(|bytes| bytes == b"\x03bob");
        if names_bob || kind == GET_READ_INDEX {
            self.reads.lock().push(kind);
        }
        true
    }
}

pub(crate) fn request_kind(frame: &[u8]) -> Option<u8> {
    let ((_id, _position, kind), _): ((u64, u64, u8), usize) =
        bincode::serde::decode_from_slice(frame, bincode::config::standard()).ok()?;
    Some(kind)
}

/// A request for a read index begins with the shard and the vote, and a vote with its term.
fn term_of_vote(frame: &[u8]) -> Option<u64> {
    type Header = (u64, u64, u8);
    let ((_header, _shard, term), _): ((Header, ShardId, Option<u64>), usize) =
        bincode::serde::decode_from_slice(frame, bincode::config::standard()).unwrap();
    term
}

/// Forwards the greeting and each later frame that `passes`.
pub(crate) async fn forward(
    Pipe { mut from, mut to }: Pipe,
    passes: impl Fn(&[u8]) -> bool,
) -> io::Result<()> {
    let mut has_greeted = false;
    loop {
        let mut frame = vec![0; from.read_u32().await?.try_into().unwrap()];
        from.read_exact(&mut frame).await?;
        let is_forwarded = !has_greeted || passes(&frame);
        has_greeted = true;
        if is_forwarded {
            to.write_u32(frame.len().try_into().unwrap()).await?;
            to.write_all(&frame).await?;
        }
    }
}

/// Four nodes and one shard, whose three replicas all have Bob.
struct Scene {
    cluster: Cluster,
    proxy: Proxy,
    leader: NodeId,
    followers: [NodeId; 2],
    without_replica: NodeId,
}

impl Scene {
    async fn start() -> Self {
        let mut cluster = Cluster::planned(4, 1000);
        cluster.split_after_ms = 3_600_000;
        let proxy = Proxy::default();
        for node in (1..=4).map(NodeId) {
            let mut config = cluster.config(node);
            config.environment.network = proxy.network();
            // A busy machine must not cause an election.
            config.timing.node_timeout_ms = 3000;
            cluster.start_with(config).await;
        }
        cluster.form(Some(3)).await;
        cluster.wait("all are members", |node| node.status().members.len() == 4).await;
        let first = &cluster.nodes[&NodeId(1)];
        submit(first, register()).await;
        let voters = first.status().placement[0].replicas.clone();
        let has_bob = |node: &Node| {
            let answer = read_replica(node, &query()).map(|read| read.answer);
            matches!(answer, Some(QueryResult::Summary(Some(_))))
                || !voters.contains(&node.status().node)
        };
        cluster.wait("all replicas have bob", has_bob).await;
        let leader = first.query(&query(), Instant::now() + DEADLINE).await.unwrap().leader;
        let without_replica = *cluster.nodes.keys().find(|node| !voters.contains(node)).unwrap();
        let followers = Vec::from_iter(voters.into_iter().filter(|node| *node != leader));
        Self { cluster, proxy, leader, followers: followers.try_into().unwrap(), without_replica }
    }

    fn take_reads(&self) -> Vec<u8> {
        std::mem::take(&mut self.proxy.reads.lock())
    }

    async fn status_at(&self, node: NodeId) -> DeviceSummary {
        let read = self.cluster.nodes[&node].query(&query(), Instant::now() + DEADLINE).await;
        match read.unwrap().answer {
            QueryResult::Summary(Some(status)) => status,
            answer => panic!("node {node} answers {answer:?}"),
        }
    }
}

fn query() -> Query {
    summary(bob(), DeviceId(1))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_asks_one_other_node() {
    let mut scene = Scene::start().await;
    scene.take_reads();

    scene.status_at(scene.without_replica).await;
    assert_eq!(scene.take_reads(), [READ_LEADER]);

    // On a busy machine the replica may be so slow that the leader is asked, too.
    let deadline = Instant::now() + DEADLINE;
    while scene.take_reads() != [GET_READ_INDEX] {
        assert!(Instant::now() < deadline, "the follower never answers from its own replica");
        scene.status_at(scene.followers[0]).await;
    }

    // Without a quorum, the last replica is enough for a stale read.
    for follower in scene.followers {
        scene.cluster.stop(follower).await;
    }
    let are_lost = |node: &Node| scene.followers.iter().all(|id| !node.others()[id].alive);
    scene.cluster.wait("the followers are lost", are_lost).await;
    let node = &scene.cluster.nodes[&scene.without_replica];
    let stale = node.query_any_replica(&query(), Instant::now() + DEADLINE).await.unwrap();
    assert!(matches!(stale.unwrap().answer, QueryResult::Summary(Some(_))));
    assert_eq!(scene.take_reads(), [READ_REPLICA]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_lags_makes_no_read_stale() {
    let scene = Scene::start().await;
    let address = scene.cluster.members[&scene.followers[0]].peer.clone();
    *scene.proxy.lagging.lock() = Some(address);
    submit(&scene.cluster.nodes[&scene.leader], fetch_command(1)).await;
    for node in scene.cluster.nodes.keys() {
        assert_eq!(scene.status_at(*node).await.pools[0].count, KEYS - 1, "node {node}");
    }
}

/// With an older vote, a follower could confirm a leader that it has helped to replace.
#[tokio::test(flavor = "multi_thread")]
async fn a_read_carries_the_newest_vote_of_its_node() {
    let scene = Scene::start().await;
    let [reader, other] = scene.followers;
    let node = |id: NodeId| &scene.cluster.nodes[&id];
    let id = node(reader).shard_of(&bob());
    scene.status_at(reader).await;

    let mut sent = Vec::new();
    for (request, leader) in (1..).zip([other, scene.leader, other, scene.leader]) {
        let deadline = Instant::now() + DEADLINE;
        // On a busy machine it may not be elected in time.
        while let Err(error) = node(leader).transfer_leader(id, leader, deadline).await {
            assert!(Instant::now() < deadline, "{error}");
        }

        // A replica that has applied an entry of a term has a vote of that term or a later one.
        let term = shard(node(leader), id).term;
        submit(node(leader), fetch_command(request)).await;
        let logged = shard(node(leader), id).last_log;
        let has_entry = |_: &Node| shard(node(reader), id).applied >= logged;
        scene.cluster.wait("the reader has the entry", has_entry).await;

        // On a busy machine the reader may have been elected, and then it asks nobody.
        scene.proxy.last_term.lock().take();
        scene.status_at(reader).await;
        sent.extend(scene.proxy.last_term.lock().map(|voted| (term, voted)));
    }

    assert!(!sent.is_empty(), "the reader has never asked for a read index");
    for (term, voted) in sent {
        assert!(voted >= term, "in term {term}, a read has a vote of term {voted}");
    }
}
