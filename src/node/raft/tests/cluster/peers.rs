//! Who may speak the peer protocol: members, but no outsiders and no removed nodes.
//!
//! Frames are encoded by hand. A field that is added to a message has to be added here, too.

use std::io;

use serde::Serialize;
use tokio::net::TcpStream;

use super::*;

const OUTSIDER: u64 = 99;
/// A member that is stopped before the test speaks in its name.
const TAKEN: NodeId = NodeId(3);
/// What a run of a node says about its log.
const PROGRESS: (u64, u64, u64) = (5, 1 << 40, 1 << 40);

/// What follows in a greeting after who the node is.
mod purpose {
    pub(super) const SERVE: u32 = 0;
    pub(super) const ASK: u32 = 1;
    pub(super) const RELAY: u32 = 2;
}

/// The class of a connection.
const DATA: u32 = 0;

/// The first byte of the reply to a greeting.
mod hello_reply {
    pub(super) const WELCOME: u8 = 0;
    pub(super) const ANSWER: u8 = 2;
    pub(super) const REFUSED: u8 = 3;
    pub(super) const INCARNATION_MISMATCH: u8 = 4;
    pub(super) const REMOVED: u8 = 6;
}

/// The kinds of requests.
mod kind {
    pub(super) const LIST_PEERS: u8 = 0;
    pub(super) const APPEND: u8 = 1;
    pub(super) const ASK_FOR_VOTE: u8 = 2;
    pub(super) const SUBMIT: u8 = 7;
    pub(super) const PROBE: u8 = 10;
    pub(super) const FORM_CLUSTER: u8 = 11;
    pub(super) const JOIN: u8 = 12;
}

/// How the reply to a request begins.
mod reply {
    pub(super) const ANSWERED: &[u8] = &[0];
    pub(super) const REFUSED: &[u8] = &[1];
}

/// Asks the node `by` to serve a direct connection for data. The greeting has no padding.
fn serve(by: u64) -> impl Serialize {
    (purpose::SERVE, by, DATA, false, "")
}

fn encoded(message: impl Serialize) -> Vec<u8> {
    bincode::serde::encode_to_vec(message, bincode::config::standard()).unwrap()
}

async fn send(stream: &mut TcpStream, message: impl Serialize) -> io::Result<()> {
    let body = encoded(message);
    stream.write_u32(u32::try_from(body.len()).unwrap()).await?;
    stream.write_all(&body).await
}

/// The next frame; none when the other side has closed the connection.
async fn receive(stream: &mut TcpStream) -> Option<Vec<u8>> {
    let length = stream.read_u32().await.ok()?;
    let mut frame = vec![0; usize::try_from(length).unwrap()];
    stream.read_exact(&mut frame).await.ok()?;
    Some(frame)
}

/// Who the test claims to be.
#[derive(Clone, Debug)]
struct Speaker {
    node: u64,
    incarnation: u64,
    peer: String,
}

impl Speaker {
    fn outsider() -> Self {
        Self { node: OUTSIDER, incarnation: 7, peer: "127.0.0.1:1".to_owned() }
    }

    /// The member `node`, with the incarnation on its disk.
    fn member(cluster: &Cluster, node: NodeId) -> Self {
        let file = std::fs::read(cluster.folder(node).join("identity.json")).unwrap();
        let identity: serde_json::Value = serde_json::from_slice(&file).unwrap();
        let incarnation = identity["incarnation"].as_u64().unwrap();
        Self { node: node.0, incarnation, peer: cluster.members[&node].peer.clone() }
    }

    /// Greets the node at `address`; the answer, and the connection.
    async fn greet(&self, address: &str, purpose: impl Serialize) -> (Vec<u8>, TcpStream) {
        self.greet_on(TcpStream::connect(address).await.unwrap(), purpose).await
    }

    async fn greet_on(
        &self,
        mut stream: TcpStream,
        purpose: impl Serialize,
    ) -> (Vec<u8>, TcpStream) {
        let who = (self.node, self.incarnation, PROGRESS, (&self.peer, ""));
        let Protocols { newest, oldest } = Protocols::default();
        send(&mut stream, ((newest, oldest), "test", who, purpose)).await.unwrap();
        let answer = tokio::time::timeout(DEADLINE, receive(&mut stream)).await.unwrap();
        (answer.unwrap(), stream)
    }

    /// Sends a request that needs no membership; the reply, and the connection.
    async fn ask(
        &self,
        address: &str,
        kind: u8,
        request: impl Serialize,
    ) -> (Option<Vec<u8>>, TcpStream) {
        let (answer, stream) = self.greet(address, (purpose::ASK, kind, encoded(request))).await;
        assert_eq!(answer[0], hello_reply::ANSWER, "{answer:?}");
        let ((_, _, reply), _): ((u32, u64, Vec<u8>), usize) =
            bincode::serde::decode_from_slice(&answer, bincode::config::standard()).unwrap();
        (Some(reply), stream)
    }

    async fn served(&self, by: &Node) -> TcpStream {
        let serve = serve(by.status().node.0);
        let (answer, stream) = self.greet(&by.peer_addr().to_string(), serve).await;
        assert_eq!(answer[0], hello_reply::WELCOME, "{answer:?}");
        stream
    }
}

/// The reply to `request`; none when the connection was closed.
async fn ask(stream: &mut TcpStream, kind: u8, request: impl Serialize) -> Option<Vec<u8>> {
    let position = 1u64 << 40;
    // A connection that is closed may fail here already.
    let _ = send(stream, (1u64, position, kind, request)).await;
    let reply = tokio::time::timeout(DEADLINE, receive(stream)).await.unwrap()?;
    // The reply begins with the number of the request and the position of its sender.
    let (_, head): ((u64, u64), usize) =
        bincode::serde::decode_from_slice(&reply, bincode::config::standard()).unwrap();
    Some(reply[head..].to_vec())
}

#[track_caller]
fn assert_begins(reply: Option<&Vec<u8>>, with: &[u8], what: &str) {
    assert!(reply.is_some_and(|reply| reply.starts_with(with)), "{what}: {reply:?}");
}

/// A request to propose `command` in `shard`.
fn submit_bare(shard: ShardId, command: &Command) -> impl Serialize + use<> {
    (shard.0, vec![command.clone()], Vec::<u8>::new(), DEADLINE)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_not_a_member_is_not_served() {
    let cluster = Cluster::start(1000).await;
    let first = &cluster.nodes[&NodeId(1)];
    submit(first, register()).await;
    let shard = led_by(&cluster, NodeId(1)).await;
    let before = std::fs::read(cluster.folder(NodeId(1)).join("identity.json")).unwrap();
    let address = first.peer_addr().to_string();
    let outsider = Speaker::outsider();
    let member = Speaker { node: 2, ..outsider.clone() };
    for (speaker, expected) in
        [(outsider, hello_reply::REFUSED), (member, hello_reply::INCARNATION_MISMATCH)]
    {
        let (answer, mut stream) = speaker.greet(&address, serve(1u64)).await;
        assert_eq!(answer[0], expected, "{speaker:?}: {answer:?}");
        let removal = || submit_bare(shard, &removal(DeviceId(1)));
        assert_eq!(ask(&mut stream, kind::SUBMIT, removal()).await, None, "{speaker:?}");
        let (reply, _) = speaker.ask(&address, kind::SUBMIT, removal()).await;
        assert_begins(reply.as_ref(), reply::REFUSED, "a request that only members may send");
        let (reply, _) = speaker.ask(&address, kind::PROBE, ()).await;
        assert_begins(reply.as_ref(), reply::REFUSED, "a node that has a cluster");
        let initial_members = (vec![(speaker.node, (("a:1", ""), 7u64))], 0u8, 1u32);
        let (reply, _) = speaker.ask(&address, kind::FORM_CLUSTER, initial_members).await;
        assert_begins(reply.as_ref(), reply::REFUSED, "a node that has a cluster");
    }
    assert!(first.member(NodeId(OUTSIDER)).is_none(), "it is not dialled");
    assert_eq!(first.member(NodeId(2)), Some(cluster.members[&NodeId(2)].clone()), "nor moved");
    let peers =
        |file: &[u8]| serde_json::from_slice::<serde_json::Value>(file).unwrap()["peers"].clone();
    let after = std::fs::read(cluster.folder(NodeId(1)).join("identity.json")).unwrap();
    assert_eq!(peers(&after), peers(&before), "an outsider left something on the disk");
    assert_eq!(issued(&submit(first, fetch_command(1)).await), 1, "the device is still there");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_relays_only_from_a_member_to_another_member() {
    let mut cluster = Cluster::start(1000).await;
    cluster.stop(TAKEN).await;
    let relay = cluster.nodes[&NodeId(1)].peer_addr().to_string();
    let member = Speaker::member(&cluster, TAKEN);
    let outsider = Speaker::outsider();
    let through = |to: u64, target: u64| (purpose::RELAY, 1u64, to, target, DATA);
    let refused = [
        (&outsider, 2, 2),
        (&member, OUTSIDER, 2),
        (&member, 2, OUTSIDER),
        (&member, 1, 2),
        (&member, TAKEN.0, 2),
    ];
    for (speaker, to, target) in refused {
        let (answer, _) = speaker.greet(&relay, through(to, target)).await;
        assert_eq!(answer[0], hello_reply::REFUSED, "{speaker:?} to {to} and {target}");
    }
    // The node at the other end checks the greeting itself, whoever has asked the relay.
    for (speaker, expected) in [(&member, hello_reply::WELCOME), (&outsider, hello_reply::REFUSED)]
    {
        let (answer, stream) = member.greet(&relay, through(2, 2)).await;
        assert_eq!(answer[0], hello_reply::WELCOME, "{answer:?}");
        let (answer, _) = speaker.greet_on(stream, serve(2u64)).await;
        assert_eq!(answer[0], expected, "{speaker:?}: {answer:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_asks_to_join_waits_and_owns_no_id() {
    let mut cluster = Cluster::start(1000).await;
    let join = (("", ""), "1.0.0", (1u32, 1u32));
    let impostor = Speaker { node: 4, ..Speaker::outsider() };
    let deadline = Instant::now() + DEADLINE;
    while !cluster.nodes[&NodeId(1)].status().members.contains_key(&NodeId(4)) {
        for node in cluster.nodes.values() {
            let address = node.peer_addr().to_string();
            let (reply, mut stream) = impostor.ask(&address, kind::JOIN, join).await;
            const MEMBERS: &[u8] = &[0, 0];
            assert_begins(reply.as_ref(), MEMBERS, "it learns who the members are");
            assert_eq!(reply.unwrap()[MEMBERS.len()], 1, "without a reason, it was admitted");
            assert_eq!(ask(&mut stream, kind::LIST_PEERS, ()).await, None, "it is served");
            let (answer, _) = impostor.greet(&address, serve(node.status().node.0)).await;
            assert_eq!(answer[0], hello_reply::REFUSED, "{answer:?}");
        }
        assert!(Instant::now() < deadline, "it is not recorded as waiting");
    }

    // The node that the operator starts under this id gets it.
    super::membership::join(&mut cluster, NodeId(4)).await;
    let there = cluster.members[&NodeId(4)].clone();
    cluster
        .wait("the right one waits", |node| {
            let status = node.status();
            status.node == NodeId(4) || status.members[&NodeId(4)].member == there
        })
        .await;
    change_membership(
        &cluster.nodes[&NodeId(1)],
        MembershipChange::Activate { nodes: [NodeId(4)].into() },
    )
    .await
    .unwrap();
    cluster.wait("it is a member", |node| node.member(NodeId(4)).is_some()).await;
    cluster.wait("it holds a replica", |node| !node.status().shards.is_empty()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_greeting_is_short_and_its_strings_are_printable() {
    let cluster = Cluster::start(1000).await;
    let address = cluster.nodes[&NodeId(1)].peer_addr().to_string();
    for program in ["x".repeat(256), "\u{1b}[2J".to_owned()] {
        let join = (("", ""), &program, (1u32, 1u32));
        let (reply, _) = Speaker::outsider().ask(&address, kind::JOIN, join).await;
        assert_begins(reply.as_ref(), reply::REFUSED, &program);
        let speaker = Speaker { peer: program, ..Speaker::outsider() };
        let (answer, _) = speaker.greet(&address, serve(1u64)).await;
        assert_eq!(answer[0], hello_reply::REFUSED, "{speaker:?}");
    }
    let long = (64u32 * 1024 + 1).to_be_bytes();
    for invalid in [&long[..], b"GET / HTTP/1.1\r\n\r\n", &[0; 4], &[0, 0, 0, 2, 0xff, 0xff]] {
        let mut stream = TcpStream::connect(&address).await.unwrap();
        stream.write_all(invalid).await.unwrap();
        let reply = tokio::time::timeout(DEADLINE, receive(&mut stream)).await.unwrap();
        assert_eq!(reply, None, "{invalid:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_candidate_that_was_cut_off_does_not_depose_a_live_leader() {
    let mut cluster = Cluster::start(1000).await;
    let id = led_by(&cluster, NodeId(1)).await;
    cluster.stop(TAKEN).await;
    let leader = &cluster.nodes[&NodeId(1)];
    let mut stream = Speaker::member(&cluster, TAKEN).served(leader).await;

    let term = 1000u64;
    let last_entry = Some(((term - 1, TAKEN.0), 1000u64));
    let vote = (id.0, false, (((term, TAKEN.0), false), last_entry, 0u8));
    let reply = ask(&mut stream, kind::ASK_FOR_VOTE, vote).await;
    assert_begins(reply.as_ref(), reply::ANSWERED, "a request for a vote");

    submit(leader, register()).await;
    assert!(shard(leader, id).term < term);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_of_a_node_that_is_removed_is_closed() {
    let mut cluster = Cluster::of(4, 1000).await;
    let leaving = NodeId(4);
    cluster.stop(leaving).await;
    let speaker = Speaker::member(&cluster, leaving);
    let mut stream = speaker.served(&cluster.nodes[&NodeId(1)]).await;
    let peers = ask(&mut stream, kind::LIST_PEERS, ()).await;
    assert_begins(peers.as_ref(), reply::ANSWERED, "a member");
    change_membership(
        &cluster.nodes[&NodeId(2)],
        MembershipChange::Drain { nodes: [leaving].into(), is_forced: true },
    )
    .await
    .unwrap();
    cluster.wait("it is removed", |node| node.member(leaving).is_none()).await;
    assert_eq!(ask(&mut stream, kind::LIST_PEERS, ()).await, None, "it is still served");
    let (answer, _) = speaker.greet(&cluster.members[&NodeId(1)].peer, serve(1u64)).await;
    assert_eq!(answer[0], hello_reply::REMOVED);
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_connections_do_not_block_others() {
    let mut cluster = Cluster::start(1000).await;
    submit(&cluster.nodes[&NodeId(1)], register()).await;
    cluster.stop(TAKEN).await;
    let mut silent = Vec::new();
    // This is twice as many as a node keeps waiting. All tests of this process share a limit of
    // often 1,024 open files.
    for _ in 0..64 {
        for node in cluster.nodes.values() {
            silent.push(TcpStream::connect(node.peer_addr()).await.unwrap());
        }
    }
    let probe = Speaker::outsider();
    for node in cluster.nodes.values() {
        let asked = Instant::now();
        probe.ask(&node.peer_addr().to_string(), kind::PROBE, ()).await;
        // A connection has five seconds to greet.
        assert!(asked.elapsed() < Duration::from_secs(4), "it waited for {:?}", asked.elapsed());
    }
    drop(silent);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_has_moved_away_is_discarded_even_if_its_term_is_the_highest() {
    let (mut cluster, former, voter) = integrity::with_moved_replica().await;
    let others = Vec::from_iter(cluster.nodes.keys().copied());
    let mut term = 0;
    for node in &others {
        term = term.max(shard(&cluster.nodes[node], ShardId::FIRST).term);
        cluster.stop(*node).await;
    }
    cluster.start_node(former).await;
    let speaker = Speaker::member(&cluster, voter);
    let mut stream = speaker.served(&cluster.nodes[&former]).await;
    let append = (0u16, ((term + 3, voter.0), true), 0u8, 0u8, 0u8);
    let reply = ask(&mut stream, kind::APPEND, append).await;
    assert_begins(reply.as_ref(), reply::ANSWERED, "an append of a later term");
    drop(stream);
    assert!(integrity::has_replica(&cluster.nodes[&former]));

    // The speaker has claimed a longer log than `voter` has, so that node would look rolled back.
    for node in others.into_iter().filter(|node| *node != voter) {
        cluster.start_node(node).await;
    }
    integrity::wait_until_discarded(&cluster, former).await;
}
