//! The state machine of failover for one group on one node.

use std::time::Duration;

use oncekey_types::NodeId;
use tokio::time::Instant;

use crate::{
    environment::ticks::Ticks,
    failover::{
        alarm::GroupAlarm,
        alarms::{self, Alarms, HEARTBEAT_EVERY, Role},
        destination::{Destination, Router},
        elections::{Candidacy, ElectionPriority, ElectionTimer},
        fitness,
        leadership::Leadership,
        slow_commits::Slowness,
        view::{LocalView, PreVote, RaftView, View},
    },
    liveness::{messages::Fitness, peer_table::PeerTable, timing::Timing},
    replication::{backlog::WorkStatus, types::Vote},
};

/// Decides when this node campaigns, votes and steps down in one group, and where the group's
/// requests go.
pub(crate) struct Failover {
    leadership: Leadership,
    alarms: Alarms,
    slowness: Slowness,
    elections: ElectionTimer,
    router: Router,
    /// The last term in which this node was elected, and when that began.
    elected: Option<(u64, Instant)>,
    heartbeat_at: Option<Instant>,
    ticks: Ticks,
}

/// What the driver must do after a tick.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Action {
    SendHeartbeat,
    /// Sends the group's requests elsewhere from now on.
    Route(Destination),
    /// Starts a pre-vote. It contains this node's current vote.
    StartPreVote(Vote),
    AbortPreVote,
    /// Tells the operator.
    Report(Event),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Event {
    Elected {
        term: u64,
    },
    /// This leader commits slowly, so the node goes on standby.
    FoundSlow,
    /// Another node is slow as well, so this one ends its standby.
    OtherNodeSlow,
}

/// The answer to a candidate, before the logs are compared.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    /// The candidate gets the vote if Raft's rules allow it.
    Consider,
    Refuse,
}

impl Failover {
    /// Heartbeats are due at the node's `ticks`.
    pub(crate) fn new(ticks: Ticks) -> Self {
        Self {
            leadership: Leadership::default(),
            alarms: Alarms::default(),
            slowness: Slowness::default(),
            elections: ElectionTimer::default(),
            router: Router::default(),
            elected: None,
            heartbeat_at: None,
            ticks,
        }
    }

    /// Measures the group's `writes` to the log, and returns whether they have stalled. The driver
    /// asks all groups before it lets any of them [tick](Self::tick).
    pub(crate) fn check_log(&mut self, peers: &PeerTable, writes: WorkStatus) -> bool {
        self.alarms.check_log(peers, writes)
    }

    /// Does one tick's work. Each rule sees what the rules before it have decided. The actions must
    /// be carried out in their order.
    pub(crate) fn tick(&mut self, view: &View, local: &LocalView) -> Vec<Action> {
        let mut actions = Vec::new();

        let role = if view.raft.is_elected() {
            let since = self.note_election(view, &mut actions);
            self.send_heartbeat(view, local, &mut actions);
            Role::Elected { since }
        } else if self.leadership.followed_leader(view).is_some() {
            Role::Follower
        } else {
            Role::Leaderless
        };

        self.alarms.update(view, local, role, self.router.destination);
        self.check_slowness(view, &mut actions);
        self.route(view, local, role, &mut actions);
        self.campaign(view, local, role, &mut actions);

        debug_assert!(
            !actions.contains(&Action::StartPreVote(view.raft.vote))
                || view.raft.has_voter(view.raft.me) && !self.alarms.has_local(),
            "only a voter without a local alarm campaigns"
        );
        actions
    }

    /// Notes that `leader`, which openraft follows, has said that it leads.
    pub(crate) fn on_leader_contact(&mut self, now: Instant, leader: NodeId) {
        self.leadership.note_contact(now, leader);
    }

    /// Notes that the leader of `term`, which may be this node, transfers its leadership.
    ///
    /// From now on openraft accepts no writes in that term, even if the target never campaigns.
    /// Normally openraft's election timer would end that state, but it is off. So the leader stops
    /// reporting that it leads, which lets any voter campaign.
    pub(crate) fn on_transfer(&mut self, term: u64) {
        self.leadership.note_transfer(term);
    }

    /// Judges a pre-vote. Unless it is refused, the log is [held](Self::is_log_held) for a while.
    pub(crate) fn on_pre_vote(&mut self, view: &View, candidate: NodeId) -> Verdict {
        if self.refuses(view, candidate) {
            return Verdict::Refuse;
        }
        // This node could not forward requests to a leader that it cannot reach.
        if !view.peers.is_alive(candidate) {
            return Verdict::Refuse;
        }

        self.leadership.hold_log(view);
        Verdict::Consider
    }

    /// Judges a request for a vote. This takes the place of openraft's lease.
    pub(crate) fn on_vote_request(&mut self, view: &View, candidate: NodeId) -> Verdict {
        if self.refuses(view, candidate) {
            return Verdict::Refuse;
        }

        self.elections.note_vote_request();
        Verdict::Consider
    }

    /// Begins a pre-vote of this node, whose current vote is `vote`.
    pub(crate) fn candidacy(&self, vote: Vote) -> Candidacy {
        self.elections.candidacy(vote)
    }

    /// Whether another node has started an election during this node's pre-vote. This node must
    /// then stand back, because its election would have a higher term and depose the winner.
    pub(crate) fn has_rival(&self, raft: &RaftView, candidacy: Candidacy) -> bool {
        self.elections.has_rival(raft, candidacy)
    }

    /// Whether entries from `leader` are refused at the moment, so that an election can succeed.
    pub(crate) fn is_log_held(&self, view: &View, leader: &Vote) -> bool {
        self.leadership.is_log_held(view, leader)
    }

    /// Whether the log may be [held](Self::is_log_held). It spares an append the cost of a view.
    pub(crate) fn may_hold_log(&self, now: Instant, timing: Timing, round_trip: Duration) -> bool {
        self.leadership.has_recent_hold(now, timing, round_trip)
    }

    /// Whether this node leads the group and can serve it.
    pub(crate) fn leads(&self, raft: &RaftView) -> bool {
        raft.is_elected()
            && !self.leadership.is_transferred(raft)
            && !self.alarm().is_some_and(GroupAlarm::deposes_leader)
    }

    /// The node that leads and can serve, as far as this node knows. Another node's claim to lead
    /// counts only if this replica follows no live leader, because a deposed leader may still make
    /// that claim.
    pub(crate) fn live_leader(&self, view: &View) -> Option<NodeId> {
        if self.leads(&view.raft) {
            return Some(view.raft.me);
        }
        self.leadership.followed_leader(view).or_else(|| view.peers.leader_of(view.group))
    }

    /// Whether this node leads, or another node claims to lead and has answered a ping within half
    /// the node timeout. Otherwise a failover may be near.
    pub(crate) fn has_steady_leader(&self, view: &View) -> bool {
        let is_recent = |leader| view.peers.silent_for(leader) < view.node_timeout() / 2;
        self.leads(&view.raft) || view.peers.leader_of(view.group).is_some_and(is_recent)
    }

    pub(crate) fn alarm(&self) -> Option<&GroupAlarm> {
        self.alarms.current.as_ref()
    }

    /// Whether entries have waited for seconds, and none was committed.
    pub(crate) fn is_stuck(&self) -> bool {
        self.alarms.is_stuck
    }

    /// The best that the node can be, given what this group has shown.
    pub(crate) fn fitness(&self, now: Instant) -> Fitness {
        let speed = if self.slowness.is_standing_by(now) { Fitness::Slow } else { Fitness::Leader };
        self.alarm().map_or(speed, |alarm| fitness::with_alarm(alarm).max(speed))
    }

    /// Reports the election of this node once, and returns when it was first seen.
    fn note_election(&mut self, view: &View, actions: &mut Vec<Action>) -> Instant {
        let term = view.raft.term;
        if let Some((_, since)) = self.elected.filter(|(elected, _)| *elected == term) {
            return since;
        }

        self.elected = Some((term, view.now()));
        actions.push(Action::Report(Event::Elected { term }));
        view.now()
    }

    /// Sends a heartbeat when one is due, and at once if another node's liveness has changed.
    fn send_heartbeat(&mut self, view: &View, local: &LocalView, actions: &mut Vec<Action>) {
        let is_due = self.heartbeat_at.is_none_or(|at| view.now() >= at);
        if is_due || local.node.liveness_changed {
            self.heartbeat_at = Some(self.ticks.next_after(view.now(), HEARTBEAT_EVERY));
            actions.push(Action::SendHeartbeat);
        }
    }

    fn check_slowness(&mut self, view: &View, actions: &mut Vec<Action>) {
        if self.slowness.yield_to_other(view) {
            actions.push(Action::Report(Event::OtherNodeSlow));
        }

        if !self.leads(&view.raft) {
            self.slowness.reset();
        } else if self.slowness.check(view) {
            actions.push(Action::Report(Event::FoundSlow));
        }
    }

    fn route(&mut self, view: &View, local: &LocalView, role: Role, actions: &mut Vec<Action>) {
        let previous = self.router.destination;
        let live_leader = self.live_leader(view);

        // During a dispute the leader refuses every request. Declaring an outage makes requests
        // fail quickly, instead of being retried until their deadlines.
        let is_disputed =
            alarms::is_disputed(view, local, role) && view.raft.has_voter(view.raft.me);
        if is_disputed && live_leader.is_some() {
            self.router.declare_outage(view);
        } else {
            self.router.follow(view, live_leader);
        }

        if self.router.destination != previous {
            actions.push(Action::Route(self.router.destination));
        }
    }

    /// Starts a pre-vote if this node votes, sees no live leader, and it is its turn.
    fn campaign(&mut self, view: &View, local: &LocalView, role: Role, actions: &mut Vec<Action>) {
        let raft = &view.raft;
        let is_running = local.pre_vote == PreVote::Running;

        let may_campaign = matches!(role, Role::Leaderless)
            && raft.has_voter(raft.me)
            && !local.node.is_refused
            && !self.alarms.has_local();
        if !may_campaign {
            self.elections.reset(raft);
            if is_running {
                actions.push(Action::AbortPreVote);
            }
            return;
        }

        let yields = local.node.is_on_standby || self.alarms.had_local(view.now());
        let priority = if yields { ElectionPriority::Low } else { ElectionPriority::Normal };
        if self.elections.is_due(view, local, priority) && !is_running {
            actions.push(Action::StartPreVote(raft.vote));
        }
    }

    /// Whether this node denies `candidate` both votes and pre-votes, however up to date the
    /// candidate's log is.
    fn refuses(&self, view: &View, candidate: NodeId) -> bool {
        self.has_other_leader(view, candidate) || self.alarm() == Some(&GroupAlarm::LogStalled)
    }

    /// Whether the group has a live leader other than `node`, as far as this node knows.
    fn has_other_leader(&self, view: &View, node: NodeId) -> bool {
        let View { raft, peers, .. } = view;
        match raft.leader {
            Some(leader) if leader == node || self.leadership.is_transferred(raft) => false,
            Some(leader) if leader == raft.me => {
                self.leads(raft) && raft.has_quorum(|voter| peers.is_alive(voter))
            }
            Some(leader) => self.leadership.has_contact_with(view, leader),
            None => false,
        }
    }
}
