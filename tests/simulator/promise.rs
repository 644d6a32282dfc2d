//! Checks that keys keep flowing.
//!
//! The promise: if a majority of a shard's voters have working disks, need no snapshot and can
//! reach each other, every node that can reach one of them hands out the one-time prekeys that
//! pools and limits allow, within five seconds or thirty round trips, whichever is longer. And a
//! node that hands out none for so long says so, promised or not: it is not ready, it logs a
//! warning, and it lists an alarm. If the healthy majority exists without it, it also fails the
//! health check of load balancers.
//!
//! The same holds for uploads, if the disks of that majority have room. So a sick node must do no
//! more harm than a dead one.
//!
//! During a split, a user in transit needs such a majority in both shards, and the time that its
//! round spends on the links. A node whose own disk hangs cannot start the group of a new shard or
//! connect to a new node, so it need not serve while it lacks one. Copies of one state cannot
//! outvote a replica that has diverged, so they wait for the operator.
//!
//! The condition is read from the world again and again, because voters change, logs are purged and
//! users move meanwhile. The time counts from when it became true, or from the node's last key.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use oncekey_raft::{NodeStatus, ShardStatus};
use oncekey_types::{LogIndex, NodeId, ShardId, UserHash};

use crate::{
    network::Host,
    workload::{Claim, Probed, Stage},
    world::World,
};

/// A node that has warned so shortly before a stage need not repeat itself, unless it has served
/// since.
const WARNING_LASTS: Duration = Duration::from_secs(10);

/// How long a node may hand out no key.
#[derive(Clone, Copy)]
pub(crate) struct Limit {
    least: Duration,
    round_trips: u32,
}

impl Limit {
    pub(crate) const PROMISED: Self = Self { least: Duration::from_secs(5), round_trips: 30 };
    /// Three seconds where the longest round trip is 150 ms, as between three continents.
    pub(crate) const AFTER_REPAIR: Self = Self { least: Duration::from_secs(3), round_trips: 20 };
    const AFTER_READY: Self = Self { least: Duration::from_secs(1), round_trips: 6 };

    pub(crate) fn of(self, world: &World) -> Duration {
        self.least.max(self.round_trips * world.round_trip_max())
    }

    /// A probe asks only so often, and may see the first key that much later.
    fn observed(self, world: &World) -> Duration {
        self.of(world) + world.shared.stage().probe_every()
    }
}

/// What a probe asks for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Request {
    Fetch,
    Upload,
}

/// What the running members say about themselves at one moment.
pub(crate) struct Replicas(BTreeMap<NodeId, NodeStatus>);

impl Replicas {
    pub(crate) fn of(world: &World) -> Self {
        Self::among(world, &world.living())
    }

    pub(crate) fn among(world: &World, nodes: &[NodeId]) -> Self {
        let status = |id: &NodeId| Some((*id, world.node(*id)?.status()));
        Self(nodes.iter().filter_map(status).collect())
    }

    fn of_shard(&self, shard: ShardId) -> impl Iterator<Item = (NodeId, &ShardStatus)> {
        let replica = move |(id, status): (&NodeId, _)| Some((*id, replica(status, shard)?));
        self.0.iter().filter_map(replica)
    }

    /// The last entry of each shard that is known to be committed.
    pub(crate) fn committed(&self) -> BTreeMap<ShardId, LogIndex> {
        let mut committed = BTreeMap::new();
        for replica in self.0.values().flat_map(|status| &status.shards) {
            let highest = committed.entry(replica.shard).or_insert(replica.committed);
            *highest = replica.committed.max(*highest);
        }
        committed
    }

    /// Any replica may become the leader, so a replica needs no snapshot only if all have the
    /// entries that it lacks.
    fn needs_snapshot(&self, replica: &ShardStatus) -> bool {
        self.of_shard(replica.shard).any(|(_, other)| other.purged > replica.last_log)
    }

    /// Every majority of the shard's voters that the promise is about.
    fn healthy_majorities(
        &self,
        world: &World,
        shard: ShardId,
        request: Request,
    ) -> Vec<Vec<NodeId>> {
        let newest = self
            .of_shard(shard)
            .map(|(_, replica)| replica)
            .max_by_key(|replica| replica.committed);
        let Some(ShardStatus { voters, .. }) = newest else { return Vec::new() };
        let mut sets = vec![Vec::new()];
        for (id, replica) in self.of_shard(shard) {
            let has_room = request == Request::Fetch || world.has_room(id);
            let is_healthy =
                has_room && world.has_working_disks(id) && !self.needs_snapshot(replica);
            if voters.contains(&id) && is_healthy {
                let is_linked =
                    |other: &NodeId| reaches(world, id, *other) && reaches(world, *other, id);
                let joinable = sets.iter().filter(|set| set.iter().all(is_linked));
                let joined: Vec<_> = joinable.map(|set| [&set[..], &[id]].concat()).collect();
                sets.extend(joined);
            }
        }
        sets.retain(|set| 2 * set.len() > voters.len());
        if voters.iter().any(|voter| world.has_diverged(*voter)) {
            sets.retain(|set| has_two_sources(world, shard, set));
        }
        sets
    }

    /// What keeps the cluster from having all replicas in their places with the `wanted` entries,
    /// if anything does.
    pub(crate) fn behind(
        &self,
        world: &World,
        wanted: &BTreeMap<ShardId, LogIndex>,
    ) -> Option<String> {
        if let Some(id) = world.members().into_iter().find(|id| !self.0.contains_key(id)) {
            return Some(format!("node-{id} has not started"));
        }
        for (shard, wanted) in wanted {
            for (id, replica) in self.of_shard(*shard) {
                let has = format!("node-{id} has applied shard {shard} up to {}", replica.applied);
                if self.needs_snapshot(replica) {
                    return Some(format!("{has} and still needs a snapshot"));
                } else if replica.applied < *wanted {
                    return Some(format!("{has} and not up to {wanted}"));
                }
            }
        }
        let mut placements = self.0.values().flat_map(|status| &status.placement);
        if let Some((shard, (to, _))) =
            placements.find_map(|placed| Some((placed.shard, placed.target.as_ref()?)))
        {
            return Some(format!("shard {shard} is still moving to {}", names(to)));
        }
        for status in self.0.values() {
            let wanted = usize::from(status.replicas_wanted);
            if let Some(short) =
                status.placement.iter().find(|placed| placed.replicas.len() < wanted)
            {
                return Some(format!("shard {} has fewer than {wanted} voters", short.shard));
            }
        }
        (!world.is_whole()).then(|| "not all nodes know the current members".to_owned())
    }
}

fn has_two_sources(world: &World, shard: ShardId, replicas: &[NodeId]) -> bool {
    let nodes = replicas.iter().filter_map(|id| world.node(*id));
    BTreeSet::from_iter(nodes.map(|node| node.source_of_state(shard))).len() >= 2
}

/// Whether the node `id` has had a report from every other member that was added during the run.
fn has_met_added_nodes(world: &World, id: NodeId) -> bool {
    let Some(node) = world.node(id) else { return false };
    let others = node.others();
    let has_met = |other: NodeId| others.get(&other).is_some_and(|seen| seen.report.is_some());
    let added = world.members().into_iter().filter(|member| member.0 > world.plan.nodes);
    added.filter(|member| *member != id).all(has_met)
}

/// Watches all nodes and probed users for one stage of a run.
pub(crate) struct Watch {
    limit: Duration,
    began: Duration,
    /// Since when each node has been running.
    running: BTreeMap<NodeId, Duration>,
    /// Since when the promise has applied to a node and a user.
    promised: BTreeMap<(NodeId, UserHash), Duration>,
    /// Since when a healthy majority has existed for a node's user, with or without that node.
    others_serve: BTreeMap<(NodeId, UserHash), Duration>,
    /// When each user was last seen in transit.
    in_transit: BTreeMap<UserHash, Duration>,
    /// The nodes that were reported, each only once.
    reported: BTreeSet<NodeId>,
    /// Whether every member has handed out a key of each user since the stage began, or was
    /// reported.
    pub(crate) has_served: bool,
    /// Whether the promise has applied to some node for longer than the limit, so that it could
    /// have been broken.
    pub(crate) was_promised: bool,
    /// Whether some node has handed out no key for longer than the limit, and has said so.
    pub(crate) was_reported: bool,
}

impl Watch {
    pub(crate) fn new(world: &World, limit: Limit) -> Self {
        Self {
            limit: limit.observed(world),
            began: world.now(),
            running: BTreeMap::new(),
            promised: BTreeMap::new(),
            others_serve: BTreeMap::new(),
            in_transit: BTreeMap::new(),
            reported: BTreeSet::new(),
            has_served: false,
            was_promised: false,
            was_reported: false,
        }
    }

    pub(crate) fn set_limit(&mut self, world: &World, limit: Limit) {
        self.limit = limit.observed(world);
    }

    /// Returns the violations that are new.
    pub(crate) fn look(&mut self, world: &World, replicas: &Replicas) -> Vec<String> {
        let now = world.now();
        let mut violations = Vec::new();
        self.running.retain(|id, _| replicas.0.contains_key(id));
        self.promised.retain(|(id, _), _| replicas.0.contains_key(id));
        self.others_serve.retain(|(id, _), _| replicas.0.contains_key(id));
        self.has_served = replicas.0.len() == world.members().len();
        for (user, request) in probes(world) {
            let shards = world.splits.needed_by(user);
            if shards.len() > 1 {
                self.in_transit.insert(user, now);
            }
            let majorities: Vec<_> = shards
                .iter()
                .map(|shard| replicas.healthy_majorities(world, *shard, request))
                .collect();
            for (id, status) in replicas.0.iter().map(|(id, status)| (*id, status)) {
                if world.shared.is_avoided(id) {
                    continue;
                }
                let running = *self.running.entry(id).or_insert(now);
                let probed = world.shared.probed(id, user);
                self.has_served &= probed.served > self.began || self.reported.contains(&id);
                let is_reached = |set: &&Vec<_>| set.iter().any(|to| reaches(world, id, *to));
                let is_joining = id.0 > world.plan.nodes && !status.members.contains_key(&id);
                let reached: Option<Vec<_>> = majorities
                    .iter()
                    .map(|sets| Some(names(sets.iter().find(is_reached)?)))
                    .collect();
                let knows = |shard: &ShardId| {
                    world.node(id).is_some_and(|node| node.shards().any(|id| id == *shard))
                };
                let knows_all = || shards.iter().all(knows) && has_met_added_nodes(world, id);
                let can_route = world.has_working_disks(id) || knows_all();
                let has_moved = self.in_transit.get(&user).is_some_and(|at| *at > probed.served);
                let transit = u32::from(has_moved) * world.plan.transit_time();
                let reached = reached.filter(|_| can_route && !is_joining);
                let broken =
                    self.check_keys(now, (id, user), reached, probed, self.limit + transit);
                // A repair shortens the time for keys, but not the time in which a node notices an
                // outage.
                let report_limit = Limit::PROMISED.observed(world) + transit;
                let silent = self.check_report(world, id, running, probed, report_limit);
                let unlisted = check_alarms(world, running, probed, report_limit);
                let others_serve = majorities.iter().all(|sets| !sets.is_empty());
                let unremoved =
                    self.check_health(world, (id, user), others_serve, probed, report_limit);
                let violation = broken.or(silent).or(unlisted).or(unremoved).map(|how| {
                    let shards: Vec<_> = shards.iter().map(ToString::to_string).collect();
                    let failure = match request {
                        Request::Fetch => "handed out no one-time prekey",
                        Request::Upload => "stored no upload",
                    };
                    format!("node-{id} {failure} of shard {} {how}", shards.join(" and "))
                });
                if let Some(violation) = violation
                    && self.reported.insert(id)
                {
                    tracing::error!(at = ?now, violation);
                    violations.push(violation);
                }
            }
        }
        violations
    }

    fn check_keys(
        &mut self,
        now: Duration,
        probe: (NodeId, UserHash),
        majorities: Option<Vec<String>>,
        probed: Probed,
        limit: Duration,
    ) -> Option<String> {
        let Some(majorities) = majorities else {
            self.promised.remove(&probe);
            return None;
        };
        let promised = *self.promised.entry(probe).or_insert(now);
        self.was_promised |= now - promised > limit;
        let since = promised.max(probed.served);
        (now.saturating_sub(since) > limit).then(|| {
            format!(
                "from {since:.1?} to {now:.1?}, although it reaches the healthy majority of {}",
                majorities.join(" and ")
            )
        })
    }

    /// A node that hands out no key for longer than the `limit`, while others can, must not go on
    /// attracting clients.
    fn check_health(
        &mut self,
        world: &World,
        probe: (NodeId, UserHash),
        others_serve: bool,
        probed: Probed,
        limit: Duration,
    ) -> Option<String> {
        if !others_serve {
            self.others_serve.remove(&probe);
            return None;
        }

        let since = probed.served.max(*self.others_serve.entry(probe).or_insert(world.now()));
        let Claim { first, asked, .. } = probed.healthy.filter(|claim| claim.is_well)?;
        // A node that has just become healthy may have its first key on the way.
        let has_insisted = asked >= first + Limit::AFTER_READY.observed(world);
        (has_insisted && asked > since + limit)
            .then(|| format!("from {since:.1?} to {asked:.1?}, and passes its health check"))
    }

    fn check_report(
        &mut self,
        world: &World,
        id: NodeId,
        running: Duration,
        probed: Probed,
        limit: Duration,
    ) -> Option<String> {
        let since = running.max(probed.served);
        let Claim { is_well: is_ready, first, asked } =
            probed.ready.filter(|probe| probe.asked > since + limit)?;
        // A node that has just become ready may have its first key on the way.
        if is_ready && asked < first + Limit::AFTER_READY.observed(world) {
            return None;
        }
        let recently = probed.served.clamp(self.began.saturating_sub(WARNING_LASTS), self.began);
        let has_warned = world.warned_at(id).is_some_and(|at| at >= recently);
        self.was_reported |= !is_ready && has_warned;
        let silence = match (is_ready, has_warned) {
            (true, _) => "says that it is ready",
            (false, false) => "has logged no warning",
            (false, true) => return None,
        };
        Some(format!("from {since:.1?} to {asked:.1?}, and {silence}"))
    }
}

/// The users for whom the probes send requests now.
fn probes(world: &World) -> Vec<(UserHash, Request)> {
    let shared = &world.shared;
    let fetched = shared.probed_users.lock().clone();
    let uploader = shared.uploader.lock().filter(|_| shared.stage() == Stage::Lasting);

    let fetches = fetched.into_iter().map(|user| (user, Request::Fetch));
    fetches.chain(uploader.map(|user| (user, Request::Upload))).collect()
}

/// A node that hands out no key for longer than the `limit` must not go on saying that all is well.
fn check_alarms(
    world: &World,
    running: Duration,
    probed: Probed,
    limit: Duration,
) -> Option<String> {
    let since = running.max(probed.served);
    let Claim { first, asked, .. } = probed.without_alarms.filter(|claim| claim.is_well)?;
    // A node whose last alarm has just ended may have its first key on the way.
    let has_insisted = asked >= first + Limit::AFTER_READY.observed(world);
    (has_insisted && asked > since + limit)
        .then(|| format!("from {since:.1?} to {asked:.1?}, and lists no alarm"))
}

fn replica(status: &NodeStatus, shard: ShardId) -> Option<&ShardStatus> {
    status.shards.iter().find(|replica| replica.shard == shard)
}

fn reaches(world: &World, from: NodeId, to: NodeId) -> bool {
    from == to || world.network.can_dial(Host::Node(from), Host::Node(to))
}

pub(crate) fn names(nodes: &[NodeId]) -> String {
    let names: Vec<_> = nodes.iter().map(|id| Host::Node(*id).to_string()).collect();
    format!("[{}]", names.join(", "))
}
