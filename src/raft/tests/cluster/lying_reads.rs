//! One node lies in its replies to reads, while the log and all replicas stay true.
//!
//! A proxy rewrites its frames, whose format is defined in `transport::wire`.

use std::{io, net::SocketAddr};

use oncekey_raft::environment::{Listener, Network, RequestRefusal, Stream, Tcp};
use oncekey_state_machine::outcome::DeviceStatus;
use oncekey_types::{LogIndex, OneTimePreKeyId};
use parking_lot::Mutex;
use serde::{Serialize, de::DeserializeOwned};
use tokio::net::{
    TcpListener, TcpStream,
    tcp::{OwnedReadHalf, OwnedWriteHalf},
};

use super::*;

const APPEND: u8 = 1;
const READ_REPLICA: u8 = 14;
const READ_LEADER: u8 = 16;
const GET_READ_INDEX: u8 = 28;
const READ_APPLIED: u8 = 29;

/// A frame begins with the id of its request and the progress of its sender.
type Head = (u64, (u64, u64));

#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "a test has only a few")]
enum Behaviour {
    Answers {
        answer: QueryResult,
        index: LogIndex,
    },
    Refuses,
    /// The node is honest, but no entries reach it.
    Lags,
}

impl Behaviour {
    fn denies_bob(index: u64) -> Self {
        Self::Answers { answer: QueryResult::Status(None), index: LogIndex(index) }
    }

    /// The forged reply to a request of this `kind`, if there is one.
    fn reply(self, kind: u8) -> Option<Vec<u8>> {
        const REFUSED: u32 = 2;
        Some(match (self, kind) {
            (Self::Answers { index, .. }, GET_READ_INDEX) => encode(Ok::<_, ()>(index)),
            (Self::Answers { answer, index }, READ_LEADER) => encode(Ok::<_, ()>((answer, index))),
            (Self::Answers { answer, index }, READ_APPLIED) => encode(Some((answer, index))),
            (Self::Answers { answer, index }, READ_REPLICA) => encode(Some(LocalRead {
                answer,
                shard: ShardId::FIRST,
                index,
                as_of: None,
                leader: None,
                is_local_leader_read: false,
            })),
            (Self::Refuses, GET_READ_INDEX | READ_LEADER) => {
                encode(Err::<(), _>((REFUSED, RequestRefusal::default())))
            }
            _ => return None,
        })
    }
}

/// The network of all nodes. It has the behaviour of each faulty one, by its address.
#[derive(Clone, Default)]
struct Proxy(Arc<Mutex<BTreeMap<String, Behaviour>>>);

impl Network for Proxy {
    fn bind(
        &self,
        address: SocketAddr,
        buffer_bytes: Option<u32>,
    ) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        Tcp.bind(address, buffer_bytes)
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        Box::pin(async move {
            let callee = TcpStream::connect(address).await?;
            let between = TcpListener::bind("127.0.0.1:0").await?;
            let stream = Tcp.connect(&between.local_addr()?.to_string()).await?;
            let (caller, _) = between.accept().await?;
            tokio::spawn(self.clone().carry(caller, callee, address.to_owned()));
            Ok(stream)
        })
    }
}

impl Proxy {
    async fn carry(self, caller: TcpStream, callee: TcpStream, address: String) -> io::Result<()> {
        let (from_caller, to_caller) = caller.into_split();
        let (from_callee, to_callee) = callee.into_split();
        let behaviour = || self.0.lock().get(&address).cloned();
        let kinds = Mutex::new(BTreeMap::new());
        let requests = forward(from_caller, to_callee, |frame| {
            let ((id, _), kind) = decode::<(Head, u8)>(&frame)?;
            kinds.lock().insert(id, kind);
            let is_dropped = kind == APPEND && matches!(behaviour(), Some(Behaviour::Lags));
            (!is_dropped).then_some(frame)
        });
        let forge = |frame: &[u8]| {
            let head = decode::<Head>(frame)?;
            let kind = kinds.lock().remove(&head.0)?;
            Some([encode((head, Ok::<(), ()>(()))), behaviour()?.reply(kind)?].concat())
        };
        let replies = forward(from_callee, to_caller, |frame| forge(&frame).or(Some(frame)));
        tokio::try_join!(requests, replies).map(drop)
    }
}

/// Forwards the greeting as it is, and what `change` makes of each later frame.
async fn forward(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    change: impl Fn(Vec<u8>) -> Option<Vec<u8>>,
) -> io::Result<()> {
    to.as_ref().set_nodelay(true)?;
    let mut has_greeted = false;
    loop {
        let mut frame = vec![0; from.read_u32().await?.try_into().unwrap()];
        from.read_exact(&mut frame).await?;
        let frame = if has_greeted { change(frame) } else { Some(frame) };
        has_greeted = true;
        if let Some(frame) = frame {
            to.write_u32(frame.len().try_into().unwrap()).await?;
            to.write_all(&frame).await?;
        }
    }
}

fn encode(value: impl Serialize) -> Vec<u8> {
    bincode::serde::encode_to_vec(value, bincode::config::standard()).unwrap()
}

fn decode<T: DeserializeOwned>(frame: &[u8]) -> Option<T> {
    Some(bincode::serde::decode_from_slice(frame, bincode::config::standard()).ok()?.0)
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
            config.environment.network = Arc::new(proxy.clone());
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
            matches!(answer, Some(QueryResult::Status(Some(_))))
                || !voters.contains(&node.status().node)
        };
        cluster.wait("all replicas have bob", has_bob).await;
        let leader = first.query(&query(), Instant::now() + DEADLINE).await.unwrap().leader;
        let without_replica = *cluster.nodes.keys().find(|node| !voters.contains(node)).unwrap();
        let followers = Vec::from_iter(voters.into_iter().filter(|node| *node != leader));
        Self { cluster, proxy, leader, followers: followers.try_into().unwrap(), without_replica }
    }

    fn set(&self, node: NodeId, behaviour: Behaviour) {
        self.proxy.0.lock().insert(self.cluster.members[&node].peer.clone(), behaviour);
    }

    async fn status_at(&self, node: NodeId) -> DeviceStatus {
        let read = self.cluster.nodes[&node].query(&query(), Instant::now() + DEADLINE).await;
        match read.unwrap().answer {
            QueryResult::Status(Some(status)) => status,
            answer => panic!("node {node} answers {answer:?}"),
        }
    }

    async fn assert_no_quorum_at(&self, node: NodeId) {
        let deadline = Instant::now() + Duration::from_millis(1500);
        let read = self.cluster.nodes[&node].query(&query(), deadline).await;
        assert!(matches!(read, Err(SubmitError::NoQuorum(_))), "node {node}: {read:?}");
    }
}

fn query() -> Query {
    Query::status(bob(), DeviceId(1))
}

#[tokio::test(flavor = "multi_thread")]
async fn no_node_repeats_the_false_answer_of_a_leader_or_a_follower() {
    let scene = Scene::start().await;
    for liar in [scene.leader].into_iter().chain(scene.followers) {
        scene.proxy.0.lock().clear();
        scene.set(liar, Behaviour::denies_bob(0));
        for (id, node) in &scene.cluster.nodes {
            let status = scene.status_at(*id).await;
            let stale = node.query_own_or_two_replicas(&query(), Instant::now() + DEADLINE).await;
            assert_eq!(stale.unwrap().unwrap().answer, QueryResult::Status(Some(status)));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_cannot_force_its_answer_with_a_huge_index_or_a_refusal() {
    let mut scene = Scene::start().await;
    for behaviour in [Behaviour::Refuses, Behaviour::denies_bob(u64::MAX)] {
        scene.set(scene.leader, behaviour);
        let nodes = [scene.followers[0], scene.without_replica];
        join_all(nodes.map(|node| scene.assert_no_quorum_at(node))).await;
    }
    for follower in scene.followers {
        scene.cluster.stop(follower).await;
    }
    let node = &scene.cluster.nodes[&scene.without_replica];
    let stale = node.query_own_or_two_replicas(&query(), Instant::now() + DEADLINE).await;
    assert_eq!(stale.unwrap(), None, "only the liar has a replica");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_lags_makes_no_read_stale() {
    let scene = Scene::start().await;
    scene.set(scene.followers[0], Behaviour::Lags);
    submit(&scene.cluster.nodes[&scene.leader], fetch_command(1)).await;
    for node in scene.cluster.nodes.keys() {
        assert_eq!(scene.status_at(*node).await.pool.count, KEYS - 1, "node {node}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn two_replicas_may_differ_only_in_prekeys_that_were_fetched() {
    let mut scene = Scene::start().await;
    let before = scene.status_at(scene.leader).await;
    submit(&scene.cluster.nodes[&scene.leader], fetch_command(1)).await;
    let after = scene.status_at(scene.followers[0]).await;
    // The other replicas may have answered for the follower.
    let follower = &scene.cluster.nodes[&scene.followers[0]];
    let expected = QueryResult::Status(Some(after.clone()));
    let has_fetch =
        |_: &Node| read_replica(follower, &query()).is_some_and(|read| read.answer == expected);
    scene.cluster.wait("the follower has applied the fetch", has_fetch).await;
    scene.cluster.stop(scene.followers[1]).await;
    let claim = |status| {
        let answer = QueryResult::Status(Some(status));
        scene.set(scene.leader, Behaviour::Answers { answer, index: LogIndex(0) });
    };
    claim(before);
    assert_eq!(scene.status_at(scene.without_replica).await, after);

    let mut smaller = after;
    smaller.pool.count = 1;
    let used = OneTimePreKeyId(1);
    claim(DeviceStatus { ids: vec![(used, used)], ..smaller.clone() });
    scene.assert_no_quorum_at(scene.without_replica).await;
    smaller.seq.0 += 1;
    claim(smaller);
    scene.assert_no_quorum_at(scene.without_replica).await;
}
