//! Scenarios of failover: each changes what one node sees, advances the time, and expects actions.
//!
//! They use the default timing, in which a silent node is lost after 300 ms. Unless a scenario says
//! otherwise, the nodes 1, 2 and 3 vote, and their round trips are zero.

mod alarms;
mod elections;
mod freshness;
mod slowness;
mod votes;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use oncekey_types::{NodeId, ShardId, TimestampMs};
use openraft::Membership;
use tokio::time::Instant;

use crate::{
    cluster::member::Member,
    environment::ticks::Ticks,
    failover::{
        alarm::GroupAlarm,
        destination::Destination,
        fitness,
        freshness::{Freshness, Sender},
        machine::{Action, Event, Failover, Verdict},
        view::{LocalView, NodeView, PreVote, RaftView, View},
    },
    liveness::{
        messages::{Fitness, ReadPoint},
        peer_table::{Peer, PeerTable},
        round_trip::RoundTrip,
        timing::Timing,
    },
    replication::{
        backlog::WorkStatus,
        integrity::Condition,
        types::{LogId, StoredMembership, Vote},
    },
};

const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);
const N3: NodeId = NodeId(3);

const TICK_MS: u64 = 10;
/// What has not happened after this time is taken never to happen.
const HORIZON_MS: u64 = 20_000;

const IDLE: WorkStatus = WorkStatus { is_waiting: false, progress: 0 };
const HANGING: WorkStatus = WorkStatus { is_waiting: true, progress: 0 };

/// One node in one group, and the world that it sees. It plays the parts of the driver and of the
/// pings.
struct Scenario {
    failover: Failover,
    now: Instant,
    group: ShardId,
    raft: RaftView,
    local: LocalView,
    writes: WorkStatus,
    peers: BTreeMap<NodeId, Peer>,
    round_trip: Duration,
    /// The nodes that do not answer pings.
    silent: BTreeSet<NodeId>,
    /// The nodes that answer pings, but cannot connect to this one.
    one_way: BTreeSet<NodeId>,
    destination: Destination,
}

impl Scenario {
    /// The node `me` has just started, and has heard of no leader since term 1.
    fn started(me: NodeId) -> Self {
        let now = Instant::now();
        let node = NodeView {
            is_log_stalled: false,
            liveness_changed: false,
            is_on_standby: false,
            is_member: true,
            is_refused: false,
        };
        let peer = Peer { since: Some(now), fit_since: Some(now), ..Peer::default() };
        let others = [N1, N2, N3].into_iter().filter(|node| *node != me);

        Self {
            failover: Failover::new(Ticks::starting_at(now)),
            now,
            group: ShardId(0),
            raft: RaftView {
                me,
                term: 1,
                vote: Vote::new(1, N1),
                leader: None,
                members: members(&[&[N1, N2, N3]]),
                last_log: Some(10),
                committed: entry(10),
                applied: entry(10),
                checkpointed: None,
                purged: None,
                quorum_acked_ago: None,
            },
            local: LocalView {
                node,
                condition: Condition::Confirmed,
                has_dissenters: false,
                is_discarded: false,
                freshness: Freshness::default(),
                applies: IDLE,
                failed_appends: BTreeMap::new(),
                cluster: Arc::default(),
                pre_vote: PreVote::None,
            },
            writes: IDLE,
            peers: others.map(|node| (node, peer.clone())).collect(),
            round_trip: Duration::ZERO,
            silent: BTreeSet::new(),
            one_way: BTreeSet::new(),
            destination: Destination::Unknown,
        }
    }

    /// The node `me` has followed node 1 for a second.
    fn follower(me: NodeId) -> Self {
        let mut node = Self::started(me);
        node.elect(N1, 1);
        node.run(1000);
        node
    }

    /// The node `me` has led for a second.
    fn leader(me: NodeId) -> Self {
        let mut node = Self::started(me);
        node.elect(me, 1);
        node.run(1000);
        node
    }

    /// Makes `leader` the only node that leads, and lets openraft know.
    fn elect(&mut self, leader: NodeId, term: u64) {
        self.raft.term = term;
        self.raft.vote = Vote::new_committed(term, leader);
        self.raft.leader = Some(leader);
        self.raft.quorum_acked_ago = self.raft.is_elected().then_some(Duration::ZERO);

        for peer in self.peers.values_mut() {
            peer.leads.clear();
        }
        if leader != self.raft.me {
            self.claim(leader, read_point(10));
        }
    }

    /// Makes `node` say in its replies that it leads.
    fn claim(&mut self, node: NodeId, point: ReadPoint) {
        let group = self.group;
        self.peer(node).leads.insert(group, Some(point));
    }

    /// Lets openraft vote for `candidate` in the next term.
    fn vote_for(&mut self, candidate: NodeId) {
        self.raft.term += 1;
        self.raft.vote = Vote::new(self.raft.term, candidate);
        self.raft.leader = None;
    }

    fn set_round_trip(&mut self, ms: u64) {
        self.round_trip = Duration::from_millis(ms);
        let samples = [self.round_trip; 200];
        let steady = samples.into_iter().fold(RoundTrip::new(self.round_trip), RoundTrip::with);
        for peer in self.peers.values_mut() {
            peer.round_trip = steady;
        }
    }

    fn peer(&mut self, node: NodeId) -> &mut Peer {
        self.peers.get_mut(&node).unwrap()
    }

    fn view(&self) -> View {
        let peers = PeerTable {
            now: self.now,
            timing: Timing::default(),
            round_trip: self.round_trip,
            peers: Arc::new(self.peers.clone()),
        };
        View { group: self.group, raft: self.raft.clone(), peers }
    }

    fn leads(&self) -> bool {
        self.failover.leads(&self.raft)
    }

    fn alarm(&self) -> Option<GroupAlarm> {
        self.failover.alarm().cloned()
    }

    fn fitness(&self) -> Fitness {
        fitness::of_node(&self.view().peers, [self.failover.fitness(self.now)].into_iter())
    }

    fn pre_vote(&mut self, candidate: NodeId) -> Verdict {
        let view = self.view();
        self.failover.on_pre_vote(&view, candidate)
    }

    fn vote_request(&mut self, candidate: NodeId) -> Verdict {
        let view = self.view();
        self.failover.on_vote_request(&view, candidate)
    }

    /// Lets one tick's time pass, receives the replies to pings, and ticks.
    fn tick(&mut self) -> Vec<Action> {
        self.now += Duration::from_millis(TICK_MS);
        self.receive_pings();

        let view = self.view();
        self.local.node.is_log_stalled = self.failover.check_log(&view.peers, self.writes);
        let actions = self.failover.tick(&view, &self.local);

        if self.local.pre_vote == PreVote::Ended {
            self.local.pre_vote = PreVote::None;
        }
        for action in &actions {
            match action {
                Action::StartPreVote(_) => self.local.pre_vote = PreVote::Running,
                Action::AbortPreVote => self.local.pre_vote = PreVote::Ended,
                Action::Route(destination) => self.destination = *destination,
                Action::SendHeartbeat | Action::Report(_) => {}
            }
        }
        actions
    }

    fn receive_pings(&mut self) {
        let now = self.now;
        for (node, peer) in self.peers.iter_mut().filter(|(node, _)| !self.silent.contains(node)) {
            peer.last_reply = Some(now);
            if !self.one_way.contains(node) {
                peer.last_ping = Some(now);
            }

            let Some(Some(point)) = peer.leads.get(&self.group).copied() else { continue };
            let gets_requests = self.destination.leader() == Some(*node);
            let sender = if gets_requests { Sender::RoutingLeader } else { Sender::OtherLeader };
            self.local.freshness.note_quorum(point, now, sender);
            if self.raft.leader == Some(*node) {
                self.failover.on_leader_contact(now, *node);
                self.local.freshness.note_read_point(point, now, self.raft.applied_index());
            }
        }
    }

    /// Ticks for `ms`, and returns all actions.
    fn run(&mut self, ms: u64) -> Vec<Action> {
        (0..ms / TICK_MS).flat_map(|_| self.tick()).collect()
    }

    /// Ticks until `condition` holds, and returns the milliseconds that took.
    fn until(&mut self, condition: impl Fn(&Self) -> bool) -> Option<u64> {
        (1..=HORIZON_MS / TICK_MS).map(|ticks| ticks * TICK_MS).find(|_| {
            self.tick();
            condition(self)
        })
    }

    fn until_campaign(&mut self) -> Option<u64> {
        self.until(|node| node.local.pre_vote == PreVote::Running)
    }

    /// The milliseconds until the alarm changes, and the new one.
    fn next_alarm(&mut self) -> Option<(u64, Option<GroupAlarm>)> {
        let previous = self.alarm();
        let ms = self.until(|node| node.alarm() != previous)?;
        Some((ms, self.alarm()))
    }
}

/// The nodes 1 to 3, with these sets of voters. The others are learners.
fn members(voter_sets: &[&[NodeId]]) -> Arc<StoredMembership> {
    let voter_sets = voter_sets.iter().map(|voters| voters.iter().copied().collect()).collect();
    let nodes = BTreeMap::from([N1, N2, N3].map(|node| (node, Member::default())));
    Arc::new(StoredMembership::new(entry(0), Membership::new(voter_sets, nodes).unwrap()))
}

fn entry(index: u64) -> Option<LogId> {
    Some(LogId::new(Vote::new(1, N1).leader_id, index))
}

/// That of a leader which has a quorum right now.
fn read_point(index: u64) -> ReadPoint {
    ReadPoint { index, ago_ms: 0, log_time: TimestampMs(0), is_stuck: false, replicated: None }
}
