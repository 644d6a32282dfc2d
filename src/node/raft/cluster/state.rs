//! The state machine of the membership group: who belongs to the cluster, and which nodes hold
//! which shard.
//!
//! It is pure and deterministic. A refusal is a result like any other: it is the same on every
//! replica, and changes nothing. Every command is idempotent, because it may arrive twice. The id
//! of a removed node is never used again. The state only holds decisions; the
//! [rebalancer](crate::membership::rebalancer) carries them out.

mod replicas;
mod splits;
mod upgrade;

use std::collections::{BTreeMap, BTreeSet};

use oncekey_state_machine::ClusterVersion;
use oncekey_types::{InvalidShardCount, NodeId, ShardId, TimestampMs, limits};
use serde::{Deserialize, Serialize};

use crate::cluster::{
    member::{Announcement, Incarnation, Location, Member, NodeInfo},
    placement::{Load, Placement, Replicas},
    version::{VersionRefusal, VersionState},
};

/// The id under which the membership group appears wherever a shard id is expected. It is stored on
/// disk, so it must never change.
pub(crate) const MEMBERSHIP_GROUP: ShardId = ShardId(u16::MAX - 1);

/// The shard that `group` replicates, or `None` for the membership group.
pub(crate) fn shard_of_group(group: ShardId) -> Option<ShardId> {
    (group != MEMBERSHIP_GROUP).then_some(group)
}

/// The name of a group in logs.
pub(crate) fn group_name(group: ShardId) -> String {
    shard_of_group(group).map_or_else(|| "membership".to_owned(), |shard| shard.to_string())
}

const _: () = assert!(limits::SHARDS_MAX < MEMBERSHIP_GROUP.0, "a shard could have this id");

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ClusterState {
    /// Set when the cluster is formed.
    pub(crate) cluster: Option<Cluster>,
    pub(crate) nodes: BTreeMap<NodeId, MemberRecord>,
    /// Shard ids have no gaps. The target of a running split is the last one.
    pub(crate) shards: BTreeMap<ShardId, Placement>,
    pub(crate) growth: SplitPlan,
    /// The members that an operator has paused. They lead a group only if no other node can.
    pub(crate) paused: BTreeSet<NodeId>,
    /// The regions that have the voters, most preferred first. Leaders go to the first region that
    /// can take them, and every region without a voter gets learners. If the list is empty, any
    /// region may have voters.
    pub(crate) voting_regions: Vec<String>,
    /// Ids that cannot be used again.
    pub(crate) removed: BTreeSet<NodeId>,
    /// Grows with every command that was not refused.
    pub(crate) revision: u64,
    /// When the last backup was completed; 0 if there was none.
    pub(crate) last_backup: TimestampMs,
    pub(crate) version: VersionState,
}

/// The splits that are decided. One runs at a time, in the order of the
/// [`ShardMap`](oncekey_types::ShardMap).
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct SplitPlan {
    /// Shards split until there are this many.
    pub(crate) shards_wanted: u16,
    /// The number of active nodes when `shards_wanted` was decided. The cluster splits by itself
    /// only when it has more nodes than this, so it never overrules an operator's choice.
    pub(crate) nodes: usize,
    /// The number of shards that an operator last asked for. Pending splits beyond this number are
    /// dropped if the nodes no longer call for them.
    shards_requested: u16,
    /// The initial voters of the shard that a running split creates, or `None` if no split runs.
    /// Each of these nodes writes the list as the first entry of the new shard's log.
    pub(crate) first_voters: Option<BTreeMap<NodeId, Member>>,
}

/// The most nodes that can wait to join. A further node pushes out the one that has waited longest,
/// which will ask again.
const WAITING_MAX: usize = 16;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Cluster {
    pub(crate) name: String,
    /// A random number that distinguishes clusters of the same name.
    pub(crate) id: u64,
    /// The number of replicas that each shard should have.
    pub(crate) replicas: u16,
}

/// A node that belongs to the cluster or wants to.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct MemberRecord {
    pub(crate) member_state: MemberState,
    pub(crate) member: Member,
    pub(crate) incarnation: Incarnation,
    /// Set once the node has announced itself.
    pub(crate) info: Option<NodeInfo>,
    /// The revision of the state in which the node was added.
    pub(crate) since: u64,
}

impl MemberRecord {
    /// Whether the node is a member, and no longer waits to join.
    pub(crate) fn is_admitted(&self) -> bool {
        match self.member_state {
            MemberState::Joining => false,
            MemberState::Active | MemberState::Draining { .. } => true,
        }
    }
}

/// Whether a node is joining, serving or leaving. Variants are serialized by position, so add new
/// ones only at the end.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MemberState {
    /// The node has asked to join and waits for an operator to activate it.
    Joining,
    /// The node may hold replicas.
    Active,
    /// Its replicas move to other nodes; then it is removed.
    Draining {
        /// The node that gets all its replicas, if an operator named one.
        replacement: Option<NodeId>,
    },
}

/// An entry in the membership group's log. Variants are serialized by position, so add new ones
/// only at the end.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum ClusterCommand {
    /// Record how the cluster was formed. Only the first such command has an effect.
    Bootstrap {
        cluster: Cluster,
        nodes: BTreeMap<NodeId, (Member, Incarnation)>,
        voters: BTreeSet<NodeId>,
        version: ClusterVersion,
    },
    /// A node announces itself. An unknown node asks to join this way.
    Announce { node: NodeId, announcement: Announcement },
    /// Let joining or draining nodes hold replicas.
    Activate { nodes: BTreeSet<NodeId> },
    /// See [`MembershipChange::Drain`].
    Drain { nodes: BTreeSet<NodeId>, is_forced: bool },
    /// Move everything from `old` to `new`, which has asked to join; then remove `old`.
    Replace { old: NodeId, new: NodeId },
    /// Pause or resume a node. A paused node leads a group only if no other node can.
    Pause { node: NodeId, is_paused: bool },
    /// Set [`ClusterState::voting_regions`].
    SetVotingRegions { regions: Vec<String> },
    /// Change the replicas of a shard, if its placement is still `from`.
    Move { shard: ShardId, from: Placement, to: Replicas },
    /// Record that the replicas of a shard have changed.
    FinishMove { shard: ShardId, to: Replicas },
    /// Remove a draining node that holds nothing any more.
    Remove { node: NodeId },
    /// Record that a backup was completed.
    RecordBackup { at: TimestampMs },
    /// Split until there are `count` shards, or else the [recommended
    /// number](ClusterState::recommended_shards).
    RequestShards { count: Option<u16> },
    /// Add the next shard on these nodes, and let it take over its users. A split cannot be
    /// cancelled.
    BeginSplit { target: ShardId, on: Replicas },
    /// Record that the target has all its users.
    FinishSplit { target: ShardId },
    /// Split to use added nodes, unless an operator has chosen a number since they were added.
    SplitForAddedNodes,
    /// Raise the cluster version, as soon as every member has *pinned* it, which keeps older
    /// releases from starting on the member's disk.
    Finalize { version: ClusterVersion },
    /// Raise [`Cluster::replicas`].
    RaiseReplicas { replicas: u16 },
}

/// A change of the membership's state that an operator asks for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MembershipChange {
    /// Let joining or draining nodes hold replicas. If one node is refused, the whole change is.
    Activate { nodes: BTreeSet<NodeId> },
    /// Move everything away from nodes, then remove them. If one node is refused, the whole change
    /// is. Only a forced drain may leave fewer active nodes than a shard has replicas.
    Drain { nodes: BTreeSet<NodeId>, is_forced: bool },
    /// Pause or resume a node. A paused node leads a shard only if no other node can.
    Pause { node: NodeId, is_paused: bool },
    /// Let only these regions vote. Earlier regions are preferred for the leaders. If the list is
    /// empty, any region may have voters.
    SetVotingRegions { regions: Vec<String> },
    /// Raise the number of voters of each shard.
    RaiseReplicas { replicas: u16 },
    /// Move everything from one node to another, which has asked to join; then remove the first.
    Replace { old: NodeId, new: NodeId },
    /// Record that a backup was completed at this time.
    RecordBackup { at: TimestampMs },
    /// Split until there are this many shards. Without a number, split until every node can lead a
    /// shard, if there are more nodes than a shard has replicas.
    Split { shards: Option<u16> },
    /// Raise the cluster version, if the programs of all members support it.
    Finalize { version: ClusterVersion },
}

impl From<MembershipChange> for ClusterCommand {
    fn from(change: MembershipChange) -> Self {
        match change {
            MembershipChange::Activate { nodes } => Self::Activate { nodes },
            MembershipChange::Drain { nodes, is_forced } => Self::Drain { nodes, is_forced },
            MembershipChange::Pause { node, is_paused } => Self::Pause { node, is_paused },
            MembershipChange::SetVotingRegions { regions } => Self::SetVotingRegions { regions },
            MembershipChange::RaiseReplicas { replicas } => Self::RaiseReplicas { replicas },
            MembershipChange::Replace { old, new } => Self::Replace { old, new },
            MembershipChange::RecordBackup { at } => Self::RecordBackup { at },
            MembershipChange::Split { shards } => Self::RequestShards { count: shards },
            MembershipChange::Finalize { version } => Self::Finalize { version },
        }
    }
}

/// Why the membership group refused a command. The state is unchanged.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum ClusterRefusal {
    #[error(
        "the cluster has no node {0}; `oncekey cluster status` lists its nodes, and new ones once they have started"
    )]
    UnknownNode(NodeId),
    #[error("node {0} was removed from the cluster; its id cannot be used again")]
    Removed(NodeId),
    #[error("node id {0} belongs to a node with another data directory")]
    IncarnationMismatch(NodeId),
    #[error("node {0} is the last active node")]
    LastActive(NodeId),
    #[error(
        "node {new} is already a member and cannot replace node {old}; to remove node {old}, drain it"
    )]
    AlreadyAMember { old: NodeId, new: NodeId },
    #[error("node {0} cannot replace itself")]
    SameNode(NodeId),
    #[error("the cluster is not formed yet")]
    NotFormed,
    #[error("the cluster has {} nodes, which is the maximum", limits::NODES_MAX)]
    TooManyNodes,
    #[error("the placement of shard {0} has changed in the meantime")]
    PlacementConflict(ShardId),
    #[error("no active node has node.region = {region:?}; the active nodes have {known:?}")]
    UnknownRegion { region: String, known: Vec<String> },
    #[error("the region {0:?} is named twice")]
    RepeatedRegion(String),
    #[error(
        "each shard has {replicas} voters, but these regions have only {nodes} active nodes: name more regions, \
         or add nodes first"
    )]
    TooFewVoters { nodes: usize, replicas: u16 },
    #[error("node {0} still holds replicas")]
    StillHolds(NodeId),
    #[error("{}", InvalidShardCount(*.0))]
    InvalidShardCount(u16),
    #[error("the cluster has {has} shards, and cannot go back to {wanted}: shards do not merge")]
    FewerShards { wanted: u16, has: u16 },
    #[error(transparent)]
    Version(#[from] VersionRefusal),
    #[error(
        "each shard has {replicas} replicas, but only {nodes} active nodes would remain: add a node first, or use \
         `oncekey cluster drain --force` to go on with fewer replicas"
    )]
    TooFewNodes { nodes: usize, replicas: u16 },
    #[error("each shard has {0} replicas, and that number cannot be lowered")]
    FewerReplicas(u16),
    #[error("{0} replicas survive no more failures than one fewer: choose an odd number")]
    EvenReplicas(u16),
    #[error(
        "{replicas} replicas need as many nodes that may vote, but the cluster has {nodes}: add nodes \
         with `oncekey cluster join`, or name more regions with `oncekey cluster regions`"
    )]
    TooManyReplicas { nodes: usize, replicas: u16 },
    #[error(
        "one region or zone would have most of the {0} replicas, so the cluster would no longer survive \
         its loss: add nodes in the others first"
    )]
    ConcentratedReplicas(u16),
}

pub(crate) type ClusterResult = Result<(), ClusterRefusal>;

pub(crate) fn apply(state: &mut ClusterState, command: ClusterCommand) -> ClusterResult {
    // Work on a copy. A command for several nodes may be refused at the last of them, and must then
    // have changed nothing.
    let mut next = state.clone();
    apply_command(&mut next, command)?;

    next.advance_version();
    next.revision += 1;
    *state = next;
    Ok(())
}

fn apply_command(state: &mut ClusterState, command: ClusterCommand) -> ClusterResult {
    match command {
        ClusterCommand::Bootstrap { cluster, nodes, voters, version } => {
            bootstrap(state, cluster, nodes, voters, version)
        }
        ClusterCommand::Announce { node, announcement } => announce(state, node, announcement),
        ClusterCommand::Activate { nodes } => {
            nodes.into_iter().try_for_each(|id| state.activate(id))
        }
        ClusterCommand::Drain { nodes, is_forced } => {
            let places_before = state.active_places();
            nodes.into_iter().try_for_each(|id| drain(state, id, None))?;

            // Unless it is forced, a drain must leave enough nodes for all replicas of a shard.
            // Draining a node costs nothing if another node with the same certificate remains,
            // because only one of the two could vote in a group anyway.
            let nodes = state.active_places();
            let replicas = state.replicas();
            if nodes < places_before.min(replicas.into()) && !is_forced {
                return Err(ClusterRefusal::TooFewNodes { nodes, replicas });
            }
            Ok(())
        }
        ClusterCommand::Replace { old, new } => replace(state, old, new),
        ClusterCommand::Pause { node, is_paused: true } => state.pause(node),
        ClusterCommand::Pause { node, is_paused: false } => state.resume(node),
        ClusterCommand::SetVotingRegions { regions } => state.set_voting_regions(regions),
        ClusterCommand::RaiseReplicas { replicas } => state.raise_replicas(replicas),

        ClusterCommand::Move { shard, from, to } => {
            let conflict = ClusterRefusal::PlacementConflict(shard);
            let placement = state.shards.get_mut(&shard).ok_or(conflict.clone())?;
            if *placement != from || to.voters.is_empty() {
                return Err(conflict);
            }
            placement.move_to(to);
            Ok(())
        }
        ClusterCommand::FinishMove { shard, to } => {
            let conflict = ClusterRefusal::PlacementConflict(shard);
            let placement = state.shards.get_mut(&shard).ok_or(conflict.clone())?;
            if *placement.wanted() != to {
                return Err(conflict);
            }
            *placement = Placement::new(to);
            Ok(())
        }

        ClusterCommand::Remove { node } => remove(state, node),
        ClusterCommand::RecordBackup { at } => {
            state.last_backup = state.last_backup.max(at);
            Ok(())
        }

        ClusterCommand::RequestShards { count } => state.request_shards(count),
        ClusterCommand::SplitForAddedNodes if state.has_grown() => state.request_shards(None),
        ClusterCommand::SplitForAddedNodes => Ok(()),
        ClusterCommand::BeginSplit { target, on } => state.begin_split(target, on),
        ClusterCommand::Finalize { version } => state.finalize(version),
        ClusterCommand::FinishSplit { target } => {
            if state.split().is_some_and(|split| split.target == target) {
                state.growth.first_voters = None;
            }
            Ok(())
        }
    }
}

impl ClusterState {
    /// The nodes that may hold replicas.
    pub(crate) fn active(&self) -> impl Iterator<Item = NodeId> {
        let active =
            |(_, node): &(&NodeId, &MemberRecord)| node.member_state == MemberState::Active;
        self.nodes.iter().filter(active).map(|(id, _)| *id)
    }

    /// The number of active nodes that can vote together in one group.
    ///
    /// A node whose disk is replaced gets a new id, but keeps its certificate and its
    /// [*place*](NodeId::place). Ids with the same place never vote in the same group, so they
    /// count as one.
    pub(crate) fn active_places(&self) -> usize {
        self.active().map(NodeId::place).collect::<BTreeSet<_>>().len()
    }

    /// The number of voters that each shard should have.
    pub(crate) fn replicas(&self) -> u16 {
        self.cluster.as_ref().map_or(1, |cluster| cluster.replicas)
    }

    pub(crate) fn is_admitted(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(MemberRecord::is_admitted)
    }

    pub(crate) fn admitted(&self) -> impl Iterator<Item = NodeId> {
        self.nodes.iter().filter(|(_, node)| node.is_admitted()).map(|(id, _)| *id)
    }

    /// Sums up, for each node, the [weights](Self::weight) of the shards that it will hold once the
    /// running moves have finished. `counted` selects the voters or the learners.
    pub(crate) fn load(&self, counted: impl Fn(&Replicas) -> &BTreeSet<NodeId>) -> Load {
        let mut load = Load::default();
        for (shard, placement) in &self.shards {
            for node in counted(placement.wanted()) {
                load.add(*node, self.weight(*shard));
            }
        }
        load
    }

    /// Whether `node` holds a replica of any shard, or will.
    pub(crate) fn holds_any(&self, node: NodeId) -> bool {
        self.shards.values().any(|placement| placement.includes(node))
    }

    /// The location of `node`, or `None` until it has announced itself.
    pub(crate) fn location(&self, node: NodeId) -> Option<&Location> {
        Some(&self.nodes.get(&node)?.info.as_ref()?.location)
    }

    /// The region of `node`; empty if it has none.
    pub(crate) fn region(&self, node: NodeId) -> &str {
        self.location(node).map_or("", |location| &location.region)
    }

    /// The regions that have an active node.
    pub(crate) fn regions(&self) -> BTreeSet<&str> {
        self.active().map(|node| self.region(node)).filter(|region| !region.is_empty()).collect()
    }

    /// The position of the node's region in the list of voting regions, or the length of that list
    /// if the region is not in it. Nodes of lower rank are preferred as leaders.
    pub(crate) fn rank(&self, node: NodeId) -> usize {
        self.voting_regions.iter().take_while(|region| *region != self.region(node)).count()
    }

    /// Whether `node` has a replica of `group`, now or after the current move. Also true if the
    /// group has no placement.
    pub(crate) fn places(&self, group: ShardId, node: NodeId) -> bool {
        self.shards.get(&group).is_none_or(|placement| placement.includes(node))
    }

    /// Whether voting regions are set, and the region of `node` is not among them.
    pub(crate) fn is_outside(&self, node: NodeId) -> bool {
        !self.voting_regions.is_empty() && self.rank(node) == self.voting_regions.len()
    }

    /// A node that is being drained, if there is one.
    pub(crate) fn draining(&self) -> Option<NodeId> {
        let is_draining =
            |node: &MemberRecord| matches!(node.member_state, MemberState::Draining { .. });
        self.nodes.iter().find(|(_, node)| is_draining(node)).map(|(id, _)| *id)
    }

    /// Returns the record of `node`, or the refusal for a node that is removed or unknown.
    fn known(&mut self, node: NodeId) -> Result<&mut MemberRecord, ClusterRefusal> {
        if self.removed.contains(&node) {
            return Err(ClusterRefusal::Removed(node));
        }
        self.nodes.get_mut(&node).ok_or(ClusterRefusal::UnknownNode(node))
    }

    fn activate(&mut self, id: NodeId) -> ClusterResult {
        self.check_version_of(id)?;
        if !self.known(id)?.is_admitted() && self.admitted().count() >= limits::NODES_MAX {
            return Err(ClusterRefusal::TooManyNodes);
        }
        self.known(id)?.member_state = MemberState::Active;
        Ok(())
    }

    fn check_admitted(&mut self, id: NodeId) -> ClusterResult {
        if !self.known(id)?.is_admitted() {
            return Err(ClusterRefusal::UnknownNode(id));
        }
        Ok(())
    }

    fn pause(&mut self, id: NodeId) -> ClusterResult {
        self.check_admitted(id)?;
        self.paused.insert(id);
        Ok(())
    }

    fn resume(&mut self, id: NodeId) -> ClusterResult {
        self.check_admitted(id)?;
        self.paused.remove(&id);
        Ok(())
    }

    fn set_voting_regions(&mut self, regions: Vec<String>) -> ClusterResult {
        let replicas = self.cluster.as_ref().ok_or(ClusterRefusal::NotFormed)?.replicas;

        let known = self.regions();
        for (position, region) in regions.iter().enumerate() {
            if regions[..position].contains(region) {
                return Err(ClusterRefusal::RepeatedRegion(region.clone()));
            }
            if !known.contains(region.as_str()) {
                let known = known.into_iter().map(str::to_owned).collect();
                return Err(ClusterRefusal::UnknownRegion { region: region.clone(), known });
            }
        }

        let nodes =
            self.active().filter(|node| regions.iter().any(|region| region == self.region(*node)));
        // Nodes with the same certificate never vote in the same group, so they count as one.
        let nodes = nodes.map(NodeId::place).collect::<BTreeSet<_>>().len();
        if !regions.is_empty() && nodes < usize::from(replicas) {
            return Err(ClusterRefusal::TooFewVoters { nodes, replicas });
        }

        self.voting_regions = regions;
        Ok(())
    }

    /// Removes a node, and remembers its id so that no other node can use it. Beyond
    /// [`limits::NODES_REMOVED_MAX`] ids, the lowest are forgotten.
    fn remove_permanently(&mut self, id: NodeId) {
        self.nodes.remove(&id);
        self.paused.remove(&id);
        self.removed.insert(id);
        while self.removed.len() > limits::NODES_REMOVED_MAX {
            self.removed.pop_first();
        }
    }

    /// Adds a node that asks to join. It replaces a waiting node that has the same certificate.
    fn add_waiting(&mut self, id: NodeId, node: MemberRecord) {
        let place = id.place();
        self.nodes.retain(|other, known| known.is_admitted() || other.place() != place);

        let waiting = || self.nodes.iter().filter(|(_, node)| !node.is_admitted());
        if waiting().count() >= WAITING_MAX
            && let Some(first) = waiting().min_by_key(|(_, node)| node.since).map(|(id, _)| *id)
        {
            self.nodes.remove(&first);
        }
        self.nodes.insert(id, node);
    }
}

fn bootstrap(
    state: &mut ClusterState,
    cluster: Cluster,
    nodes: BTreeMap<NodeId, (Member, Incarnation)>,
    voters: BTreeSet<NodeId>,
    version: ClusterVersion,
) -> ClusterResult {
    if state.cluster.is_some() {
        return Ok(());
    }

    state.cluster = Some(cluster);
    state.version = VersionState::starting_at(version);
    let since = state.revision;
    for (id, (member, incarnation)) in nodes {
        let member_state = MemberState::Active;
        let node = MemberRecord { member_state, member, incarnation, info: None, since };
        state.nodes.insert(id, node);
    }

    let placement = Placement::new(Replicas::of_voters(voters));
    state.shards = BTreeMap::from([(ShardId::FIRST, placement)]);
    state.growth.shards_wanted = 1;
    Ok(())
}

/// Updates the details of a member, or records another node as waiting to join.
fn announce(state: &mut ClusterState, id: NodeId, announcement: Announcement) -> ClusterResult {
    let Announcement { member, incarnation, info } = announcement;
    if state.cluster.is_none() {
        return Err(ClusterRefusal::NotFormed);
    }

    let since = state.revision;
    match state.known(id) {
        Ok(node) if node.is_admitted() => {
            if node.incarnation != incarnation {
                return Err(ClusterRefusal::IncarnationMismatch(id));
            }
            node.member = member;
            node.info = Some(info);
        }
        // A waiting node does not own its id yet, so another disk may ask under the same id.
        Ok(_) | Err(ClusterRefusal::UnknownNode(_)) => {
            let member_state = MemberState::Joining;
            let node = MemberRecord { member_state, member, incarnation, info: Some(info), since };
            state.add_waiting(id, node);
        }
        Err(refusal) => return Err(refusal),
    }
    Ok(())
}

fn drain(state: &mut ClusterState, id: NodeId, replacement: Option<NodeId>) -> ClusterResult {
    if state.removed.contains(&id) {
        // The command is a retry, and the drain has finished meanwhile.
        return Ok(());
    }

    // A node that only waits to join holds nothing, so it is removed at once.
    if !state.known(id)?.is_admitted() {
        state.remove_permanently(id);
        return Ok(());
    }

    if !state.active().any(|other| other != id) {
        return Err(ClusterRefusal::LastActive(id));
    }
    state.known(id)?.member_state = MemberState::Draining { replacement };
    Ok(())
}

fn replace(state: &mut ClusterState, old: NodeId, new: NodeId) -> ClusterResult {
    if old == new {
        return Err(ClusterRefusal::SameNode(old));
    }
    if state.removed.contains(&old) && state.is_admitted(new) {
        // The command is a retry, and the replacement has finished meanwhile.
        return Ok(());
    }

    let replaced = state.known(old)?;
    if !replaced.is_admitted() {
        return Err(ClusterRefusal::UnknownNode(old));
    }
    let replacement = Some(new);
    let is_repeated = replaced.member_state == MemberState::Draining { replacement };
    if !is_repeated && state.known(new)?.is_admitted() {
        return Err(ClusterRefusal::AlreadyAMember { old, new });
    }

    state.check_version_of(new)?;
    // The maximum number of nodes is not checked, because the old node leaves.
    state.known(new)?.member_state = MemberState::Active;
    drain(state, old, replacement)
}

fn remove(state: &mut ClusterState, id: NodeId) -> ClusterResult {
    if state.removed.contains(&id) {
        return Ok(());
    }

    let draining = matches!(state.known(id)?.member_state, MemberState::Draining { .. });
    if !draining || state.holds_any(id) {
        return Err(ClusterRefusal::StillHolds(id));
    }

    state.remove_permanently(id);
    state.drop_needless_splits();
    Ok(())
}

#[cfg(test)]
mod tests;
