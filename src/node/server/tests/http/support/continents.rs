//! Nodes in distant regions, in virtual time. Only the links between regions take time, so the time
//! of a request counts its round trips, whatever the machine.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::future::{FutureExt as _, join_all, ready};
use oncekey_raft::{
    Member, MembershipChange,
    environment::{Blocking, Clock, Disks, Network},
};
use oncekey_storage::SimDisks;
use oncekey_testnet::{BUFFER_BYTES, TestNetwork, Verdict};
use oncekey_types::{NodeId, ShardId, TimestampMs};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    time::{Instant, sleep},
};

use super::{Fixture, LONG, Reply, Request, config, credentials::Issuer, libsignal::now_ms, until};

/// Between any two regions.
pub(crate) const ROUND_TRIP: Duration = Duration::from_millis(100);
/// The first of them has the leader.
const VOTING_REGIONS: [&str; 3] = ["us", "eu", "asia"];

/// A cluster with one shard.
pub(crate) struct Continents {
    /// In the order of their ids, from 1.
    pub(crate) nodes: Vec<Fixture>,
    pub(crate) issuer: Issuer,
    network: TestNetwork,
    /// The node that gets no packet on the connections of others, or 0.
    deaf: Arc<AtomicU64>,
}

impl Continents {
    /// Starts a node in each of `regions`, and waits until their replicas are in place.
    pub(crate) async fn start(regions: &'static [&'static str], replicas: u16) -> Self {
        let network = TestNetwork::in_memory(BUFFER_BYTES);
        let deaf = Arc::default();
        let mut cluster = Self { nodes: Vec::new(), issuer: Issuer::new(), network, deaf };
        let ids = 1..=regions.len();
        cluster.nodes = join_all(ids.clone().map(|id| cluster.serve(id, regions))).await;

        let first = &cluster.nodes[0].raft;
        let others = Vec::from_iter(ids.skip(1).map(|id| address(id, 0).to_string()));
        first.bootstrap(&others, Some(replicas)).await.unwrap();
        let located = || first.status().members.into_values().filter_map(|member| member.location);
        until(async || located().count() == regions.len()).await;
        let regions = VOTING_REGIONS.map(str::to_owned).into();
        let change = MembershipChange::SetVotingRegions { regions };
        first.change_membership(change, Instant::now() + LONG).await.unwrap();

        let leader_region = || {
            let leader = first.status().placement.first()?.leader?;
            Some(first.status().members.remove(&leader)?.location?.region)
        };
        until(async || !first.is_rebalancing() && leader_region().as_deref() == Some("us")).await;
        sleep(20 * ROUND_TRIP).await;
        cluster
    }

    async fn serve(&self, id: usize, regions: &'static [&'static str]) -> Fixture {
        let disk = tempfile::tempdir().unwrap();
        let mut config = config(&disk);
        config.auth = self.issuer.auth();
        config.node.node = NodeId(id as u64);
        config.node.location.region = regions[id - 1].to_owned();
        config.node.timing.split_after_ms = 24 * 60 * 60 * 1000;
        config.node.peer_listen = address(id, 0);
        config.public = address(id, 1);
        config.admin = address(id, 2);
        config.node.me =
            Member { peer: address(id, 0).to_string(), public: format!("node-{id}:1") };

        let start = TimestampMs(now_ms());
        let began = Instant::now();
        let environment = &mut config.node.environment;
        environment.clock = Clock::new(move || start.plus(began.elapsed()));
        environment.disks = Disks::Simulated(SimDisks::new());
        environment.blocking = Blocking::Inline(Arc::new(|_| ready(()).boxed()));
        environment.network = self.links_of(regions[id - 1], regions);
        Fixture::serve(config, disk).await
    }

    fn links_of(&self, region: &'static str, regions: &'static [&'static str]) -> Arc<dyn Network> {
        let deaf = Arc::clone(&self.deaf);
        self.network.with_relay(move |to, link| {
            let peer = usize::from(to.parse::<SocketAddr>().unwrap().port() / 10);
            let delay = if regions[peer - 1] == region { Duration::ZERO } else { ROUND_TRIP / 2 };
            for pipe in [link.outbound, link.inbound] {
                let deaf = Arc::clone(&deaf);
                tokio::spawn(pipe.carry(BUFFER_BYTES, async move |_| {
                    match deaf.load(Ordering::Relaxed) == peer as u64 {
                        true => Verdict::Drop,
                        false => Verdict::DeliverAt(Instant::now() + delay),
                    }
                }));
            }
            Ok(())
        })
    }

    /// Lets the replica of `node` fall behind for good. The node still reaches the others.
    pub(crate) fn stop_replicating_to(&self, node: &Fixture) {
        self.deaf.store(node.raft.status().node.0, Ordering::Relaxed);
    }

    /// The node in `region` with this `role` in the shard.
    pub(crate) fn node(&self, region: &str, role: Role) -> &Fixture {
        let is_wanted = |node: &&Fixture| {
            let status = node.raft.status();
            let placed = status.placement.iter().find(|placed| placed.shard == ShardId::FIRST);
            let placed = placed.unwrap();
            let found = match status.node {
                id if placed.leader == Some(id) => Role::Leader,
                id if placed.replicas.contains(&id) => Role::Voter,
                id if placed.learners.contains(&id) => Role::Learner,
                _ => Role::NoReplica,
            };
            let location = status.members[&status.node].location.as_ref();
            found == role && location.unwrap().region == region
        };
        self.nodes.iter().find(is_wanted).unwrap_or_else(|| panic!("no {role:?} in {region}"))
    }

    /// Sends `request` to `node` from its own region. An event stream ends after its head.
    pub(crate) async fn send(&self, node: &Fixture, request: &Request) -> Reply {
        let mut stream =
            self.network.connect(&node.public.to_string()).await.unwrap().into_halves();
        stream.1.write_all(&[request.head().as_bytes(), &request.body].concat()).await.unwrap();

        let mut bytes = Vec::new();
        loop {
            let is_ended = stream.0.read_buf(&mut bytes).await.unwrap() == 0;
            let is_stream =
                |reply: &Reply| reply.header("content-type") == Some("text/event-stream");
            let reply = Reply::parse(&bytes).filter(|reply| is_ended || is_stream(reply));
            if let Some(reply) = reply {
                return reply;
            }
            assert!(!is_ended, "no reply to {request:?}");
        }
    }

    /// Sends a request that must succeed, and returns its round trips. Then it waits until every
    /// replica has what the request has written.
    pub(crate) async fn round_trips(&self, node: &Fixture, request: Request) -> u128 {
        let began = Instant::now();
        let reply = self.send(node, &request).await;
        assert!([200, 204].contains(&reply.status), "{request:?}: {reply:?}");
        let took = began.elapsed();
        sleep(2 * ROUND_TRIP).await;

        // Each timer on the way may add a millisecond.
        took.saturating_sub(ROUND_TRIP / 5).as_millis().div_ceil(ROUND_TRIP.as_millis())
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Role {
    Leader,
    Voter,
    Learner,
    NoReplica,
}

fn address(node: usize, listener: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 10 * u16::try_from(node).unwrap() + listener))
}
