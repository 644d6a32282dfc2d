//! Carries out what the membership group has decided. Runs on the leader of that group.
//!
//! A move takes three steps. The rebalancer commits the planner's proposal as the shard's target,
//! asks the shard's leader to change its members, and commits that the move has finished. A new
//! rebalancer continues from the committed targets. Only [a few](plan::MOVES_MAX) shards move at a
//! time. Leadership moves one shard at a time, and never to a node that has just started.
//!
//! After the membership group has changed its leader, the old and the new rebalancer may both run
//! for a moment. A shard's leader checks each change against its own node's copy of the placement,
//! but that copy may be stale too. So a change from the old rebalancer can slip through. To undo
//! it, shards that are not moving are reconciled with their placement every few seconds.
//!
//! A change that fails is retried until an operator decides otherwise.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use oncekey_types::{NodeId, ShardId};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use crate::{
    cluster::{
        identity::Identity,
        placement::Replicas,
        state::{
            Cluster, ClusterCommand, ClusterRefusal, ClusterState, MEMBERSHIP_GROUP, MemberState,
        },
    },
    group::{
        raft_group::GroupMembers,
        voters::{ChangeError, GroupChange},
    },
    membership::{
        group::MembershipGroup,
        groups::Groups,
        health::ClusterHealth,
        plan::{self, LeadershipTransfer, Postponed, TransferReason},
    },
};

const CHECK_EVERY: Duration = Duration::from_millis(250);
const RECONCILE_EVERY: Duration = Duration::from_secs(5);
/// Time after which a change of voters is reported as failed and retried. Copying does not count.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(120);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum time after a transfer of leadership that only balances the load.
const TRANSFER_EVERY: Duration = Duration::from_secs(2);
/// How long a node must have been alive before it becomes a leader.
const SETTLE_TIME: Duration = Duration::from_secs(10);
/// The longest pause of [`Backoff`].
const BACKOFF_MAX: Duration = Duration::from_secs(600);

pub(crate) struct Rebalancer {
    groups: Arc<Groups>,
    identity: Arc<Identity>,
    /// Returns the current health of the nodes.
    health: Box<dyn Fn() -> ClusterHealth + Send + Sync>,
    /// What was last logged about repairs and drains that wait.
    postponed: BTreeSet<Postponed>,
    /// The running changes of members, at most one for each group.
    changes: JoinSet<Changed>,
    /// The groups that have a running change, and the members that it gives them.
    busy: BTreeMap<ShardId, Replicas>,
    /// The transfer of leadership that is running. It returns its shard.
    transfer: JoinSet<(ShardId, Result<(), ChangeError>)>,
    /// When leadership may move again.
    next_transfer: Instant,
    backoff: Backoff,
    next_reconciliation: Instant,
}

/// Keeps leadership from going to the same node again and again.
///
/// A node can be a good follower and yet fail as a leader, for example if its large packets are
/// lost. Each attempt stalls the shard for seconds, so the pause before the next one doubles.
#[derive(Default)]
struct Backoff {
    /// For a shard and a node, the time of the last transfer and the pause after it.
    transfers: BTreeMap<(ShardId, NodeId), (Instant, Duration)>,
    voting_regions: Vec<String>,
}

impl Backoff {
    fn allows(&self, shard: ShardId, to: NodeId) -> bool {
        self.transfers.get(&(shard, to)).is_none_or(|(at, pause)| at.elapsed() >= *pause)
    }

    fn note(&mut self, shard: ShardId, to: NodeId) {
        let last = self.transfers.get(&(shard, to));
        let pause = last.map_or(SETTLE_TIME, |(_, pause)| BACKOFF_MAX.min(2 * *pause));
        self.transfers.insert((shard, to), (Instant::now(), pause));
    }

    /// Forgets a transfer if it has not been repeated for a while after its pause ended, which
    /// suggests that the node leads well. Forgets all transfers when the operator changes the
    /// voting regions.
    fn forget(&mut self, state: &ClusterState) {
        self.transfers.retain(|_, (at, pause)| at.elapsed() < *pause + 3 * SETTLE_TIME);
        if self.voting_regions != state.voting_regions {
            *self = Self { voting_regions: state.voting_regions.clone(), ..Self::default() };
        }
    }
}

/// A change of a group's members that has ended.
struct Changed {
    group: ShardId,
    to: Replicas,
    result: Result<(), ChangeError>,
}

impl Rebalancer {
    pub(crate) fn new(
        groups: Arc<Groups>,
        identity: Arc<Identity>,
        health: impl Fn() -> ClusterHealth + Send + Sync + 'static,
    ) -> Self {
        Self {
            groups,
            identity,
            health: Box::new(health),
            postponed: BTreeSet::new(),
            changes: JoinSet::new(),
            busy: BTreeMap::new(),
            transfer: JoinSet::new(),
            next_transfer: Instant::now() + TRANSFER_EVERY,
            backoff: Backoff::default(),
            next_reconciliation: Instant::now() + RECONCILE_EVERY,
        }
    }

    pub(crate) async fn run(mut self) {
        let membership = Arc::clone(&self.groups.membership);
        let mut states = membership.watch();
        let mut ticks = self.groups.pool.ticks.every(CHECK_EVERY);

        loop {
            let ended = tokio::select! {
                _ = ticks.tick() => None,
                Ok(()) = states.changed() => None,
                Some(ended) = self.changes.join_next() => ended.ok(),
            };

            if !membership.leads() {
                self.changes.abort_all();
                self.transfer.abort_all();
                self.busy.clear();
                continue;
            }

            // When a change ends, we take no step right away. A change that fails at once would
            // otherwise be retried in a busy loop.
            match ended {
                Some(changed) => self.finish(&membership, changed).await,
                None => self.step(&membership).await,
            }
        }
    }

    /// Starts whatever is due. Changes and transfers run in the background, so this does not wait
    /// for them.
    async fn step(&mut self, membership: &MembershipGroup) {
        let state = membership.state();
        if state.cluster.is_none() {
            if let Some(command) = self.bootstrap_command() {
                decide(membership, command).await;
            }
            return;
        }

        let health = (self.health)();
        self.update_membership_group(membership, &state, &health);

        // Carry out the moves that are committed, including those of an earlier leader.
        for (shard, placement) in &state.shards {
            if let Some(target) = &placement.target {
                // A move of voters never waits for a learner.
                let awaited = if placement.changes_voters() {
                    BTreeSet::new()
                } else {
                    target.learners.difference(&placement.current.learners).copied().collect()
                };
                self.start(*shard, target.clone(), awaited);
            }
        }

        self.move_replicas(membership, Arc::clone(&state), health).await;
        self.move_leaders(&state);
        self.finish_drains(membership, &state).await;
        self.reconcile(membership).await;
    }

    /// Proposes the next move of a shard's replicas, if there is one.
    async fn move_replicas(
        &mut self,
        membership: &MembershipGroup,
        state: Arc<ClusterState>,
        health: ClusterHealth,
    ) {
        let voters = membership.group.members().voters;
        // In a large cluster, planning takes too long for the threads that answer heartbeats.
        let plan = membership.group.blocking.compute(move || {
            (plan::next_move(&state, &health), plan::postponed(&state, &health, &voters))
        });
        let Ok((next_move, postponed)) = plan.await else { return };

        self.log_postponed(postponed);
        if let Some(plan::Move { shard, from, to, purpose }) = next_move {
            tracing::info!(shard = shard.0, ?purpose, voters = ?to.voters, learners = ?to.learners, "changing the replicas of a shard");
            decide(membership, ClusterCommand::Move { shard, from, to }).await;
        }
    }

    fn log_postponed(&mut self, postponed: BTreeSet<Postponed>) {
        for reason in postponed.difference(&self.postponed) {
            tracing::warn!(%reason, "a move of replicas is postponed");
        }
        self.postponed = postponed;
    }

    /// Tells each shard that is not moving which members it should have, in case an outdated change
    /// has reached it. Usually that changes nothing.
    async fn reconcile(&mut self, membership: &MembershipGroup) {
        if Instant::now() < self.next_reconciliation {
            return;
        }
        self.next_reconciliation = Instant::now() + RECONCILE_EVERY;

        // A deposed leader would ask for stale placements.
        if membership.group.confirm_leadership(None).await.is_err() {
            return;
        }

        for (&shard, placement) in &membership.state().shards {
            let has_leader =
                self.groups.get(shard).is_some_and(|group| group.routing_leader().is_some());
            if has_leader && placement.target.is_none() {
                self.start(shard, placement.current.clone(), BTreeSet::new());
            }
        }
    }

    /// Returns the first command of a new cluster, which records its initial members.
    fn bootstrap_command(&self) -> Option<ClusterCommand> {
        let identity = &self.identity;
        let initial = identity.initial_members()?;
        let voters = initial.voters().into_keys().collect();
        let replicas = initial.replicas_wanted();
        let cluster = Cluster { name: identity.cluster.clone(), id: rand::random(), replicas };
        Some(ClusterCommand::Bootstrap {
            cluster,
            nodes: initial.nodes,
            voters,
            version: initial.version,
        })
    }

    /// Makes every member of the cluster a member of the membership group, and some of them voters.
    fn update_membership_group(
        &mut self,
        membership: &MembershipGroup,
        state: &ClusterState,
        health: &ClusterHealth,
    ) {
        let GroupMembers { voters: current, all: nodes, incoming } = membership.group.members();
        // A joint consensus is finished first, because the planner needs a single set of voters.
        let is_joint = incoming.is_some();
        let voters = incoming.unwrap_or_else(|| plan::membership_voters(state, health, &current));

        let all: BTreeSet<NodeId> = state.admitted().collect();
        if is_joint || voters != current || nodes != all {
            let learners = all.difference(&voters).copied().collect();
            self.start(MEMBERSHIP_GROUP, Replicas { voters, learners }, BTreeSet::new());
        }
    }

    /// Starts to change the members of a group, unless it is changing already. The change also
    /// waits for the `awaited` learners to catch up.
    fn start(&mut self, id: ShardId, to: Replicas, awaited: BTreeSet<NodeId>) {
        if self.busy.contains_key(&id) {
            return;
        }
        self.busy.insert(id, to.clone());

        let groups = Arc::clone(&self.groups);
        self.changes.spawn(async move {
            let change = GroupChange::SetMembers { to: to.clone(), awaited };
            let result = tokio::select! {
                result = change_group(&groups, id, change, CHANGE_TIMEOUT) => result,
                () = outdated(&groups, id, &to) => Err(ClusterRefusal::PlacementConflict(id).into()),
            };
            Changed { group: id, to, result }
        });
    }

    /// Handles the end of a change. If it completed a move, commits that.
    async fn finish(
        &mut self,
        membership: &MembershipGroup,
        Changed { group, to, result }: Changed,
    ) {
        self.busy.remove(&group);
        let state = membership.state();
        let target = state.shards.get(&group).and_then(|placement| placement.target.as_ref());

        match result {
            // The change was not the shard's current move, but for example a reconciliation.
            Ok(()) if target != Some(&to) => {}
            Ok(()) => {
                let Replicas { voters, learners } = &to;
                tracing::info!(shard = %group, ?voters, ?learners, "the replicas of a shard have changed");
                decide(membership, ClusterCommand::FinishMove { shard: group, to }).await;
            }
            // Another move has replaced the one that this change belonged to.
            Err(ChangeError::Refused(ClusterRefusal::PlacementConflict(_))) => {}
            // A split has just created this shard, and this node has not started its group yet.
            Err(ChangeError::UnknownShard) => {}
            Err(error) => tracing::warn!(%group, %error, "a change failed and will be retried"),
        }
    }

    /// Moves the leadership of one shard if another node should have it.
    fn move_leaders(&mut self, state: &ClusterState) {
        if let Some(Ok((shard, Err(error)))) = self.transfer.try_join_next() {
            tracing::warn!(%shard, %error, "a transfer of leadership failed and will be retried");
        }

        self.backoff.forget(state);
        if !self.transfer.is_empty() || Instant::now() < self.next_transfer {
            return;
        }

        let shards = self.groups.shards.iter();
        let leaders =
            shards.filter_map(|shard| Some((shard.id(), shard.group.routing_leader()?))).collect();
        let is_ready = |node: &NodeId| {
            let alive_for = if *node == self.groups.me {
                Some(self.groups.started.elapsed())
            } else {
                self.groups.liveness.peers().alive_for(*node)
            };
            alive_for.is_some_and(|time| time >= SETTLE_TIME) && !self.groups.is_on_standby(*node)
        };
        let ready: BTreeSet<NodeId> = state.active().filter(is_ready).collect();
        let may_lead = |shard, node| ready.contains(&node) && self.backoff.allows(shard, node);
        let next = plan::next_transfer(state, &leaders, may_lead);
        let Some(LeadershipTransfer { shard, to, reason }) = next else { return };

        self.backoff.note(shard, to);
        tracing::info!(shard = shard.0, to = to.0, ?reason, "transferring leadership");
        if reason == TransferReason::Balance {
            self.next_transfer = Instant::now() + TRANSFER_EVERY;
        }

        let groups = Arc::clone(&self.groups);
        self.transfer.spawn(async move {
            let transfer = GroupChange::TransferLeadership { to };
            let result = change_group(&groups, shard, transfer, TRANSFER_TIMEOUT).await;

            // The next plan must see the new leader, or it would move the same shard again.
            if result.is_ok()
                && let Some(group) = groups.get(shard)
            {
                let mut destinations = group.destination.subscribe();
                let seen = destinations.wait_for(|destination| destination.leader() == Some(to));
                let _ = timeout(TRANSFER_EVERY, seen).await;
            }
            (shard, result)
        });
    }

    /// Removes draining nodes that hold nothing any more.
    async fn finish_drains(&self, membership: &MembershipGroup, state: &ClusterState) {
        let voters = membership.group.members().voters;
        for node in drained(state, &voters, self.busy.get(&MEMBERSHIP_GROUP)) {
            decide(membership, ClusterCommand::Remove { node }).await;
        }
    }
}

/// Returns the draining nodes that no group needs any more.
///
/// `voters` are the current voters of the membership group, and `changing_to` is its running
/// change, if any. That change may have begun before the drain. If we removed a node that it is
/// about to make a voter, the group could lose its quorum.
fn drained(
    state: &ClusterState,
    voters: &BTreeSet<NodeId>,
    changing_to: Option<&Replicas>,
) -> Vec<NodeId> {
    let is_needed = |node: &NodeId| {
        let will_vote = changing_to.is_some_and(|to| to.voters.contains(node));
        state.holds_any(*node) || voters.contains(node) || will_vote
    };
    let nodes = state.nodes.iter();
    let draining =
        nodes.filter(|(_, node)| matches!(node.member_state, MemberState::Draining { .. }));
    draining.map(|(id, _)| *id).filter(|node| !is_needed(node)).collect()
}

/// Waits until the change of the group `id` to the members `to` is outdated. The caller then
/// abandons the change, which might otherwise keep waiting for a lost node.
async fn outdated(groups: &Groups, id: ShardId, to: &Replicas) {
    if id != MEMBERSHIP_GROUP {
        let is_replaced = |state: &ClusterState| {
            state.shards.get(&id).is_some_and(|placement| placement.wanted() != to)
        };
        let _ = groups.membership.watch().wait_for(|state| is_replaced(state)).await;
        return;
    }

    // The wanted voters of the membership group are not stored, so there is no placement to compare
    // `to` with. Instead, its change counts as outdated as soon as the inputs from which it was
    // planned change.
    let inputs = || {
        let state = groups.membership.state();
        (state.voting_regions.clone(), BTreeSet::from_iter(state.active()), groups.lost())
    };
    let planned_from = inputs();
    while inputs() == planned_from {
        sleep(CHECK_EVERY).await;
    }
}

async fn change_group(
    groups: &Groups,
    id: ShardId,
    change: GroupChange,
    limit: Duration,
) -> Result<(), ChangeError> {
    groups.get(id).ok_or(ChangeError::UnknownShard)?.change(&change, Instant::now() + limit).await
}

/// Commits `command`. A failure needs no handling, because the next step plans from the state as it
/// is then.
async fn decide(membership: &MembershipGroup, command: ClusterCommand) {
    if let Some(Err(refusal)) = membership.decide(&command).await {
        // The state has changed since we planned, for example through another rebalancer.
        tracing::debug!(%refusal, "the membership group refused a step");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{
        member::{Incarnation, Member},
        state::MemberRecord,
    };

    #[test]
    fn a_node_is_not_removed_while_it_becomes_a_voter_of_the_membership_group() {
        let old = NodeId(1);
        let new = NodeId(2);
        let draining = MemberRecord {
            member_state: MemberState::Draining { replacement: None },
            member: Member::default(),
            incarnation: Incarnation(2),
            info: None,
            since: 0,
        };
        let state = ClusterState { nodes: [(new, draining)].into(), ..ClusterState::default() };
        let alone = Replicas::of_voters([old]);
        let both = Replicas::of_voters([old, new]);
        assert!(drained(&state, &alone.voters, Some(&both)).is_empty());
        assert!(drained(&state, &both.voters, Some(&alone)).is_empty());
        assert_eq!(drained(&state, &alone.voters, Some(&alone)), [new]);
        assert_eq!(drained(&state, &alone.voters, None), [new]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_keeps_losing_a_shard_gets_it_ever_more_seldom() {
        let mut backoff = Backoff::default();
        let state = ClusterState::default();
        let mut times = Vec::new();
        for second in 0..300 {
            backoff.forget(&state);
            // From the hundredth second on, it keeps the shard.
            if second < 100 && backoff.allows(ShardId(0), NodeId(1)) {
                backoff.note(ShardId(0), NodeId(1));
                times.push(second);
            }
            assert!(backoff.allows(ShardId(0), NodeId(2)) && backoff.allows(ShardId(1), NodeId(1)));
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        assert_eq!(times, [0, 10, 30, 70]);
        assert!(backoff.transfers.is_empty());
    }
}
