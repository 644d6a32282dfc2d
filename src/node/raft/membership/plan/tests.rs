mod disks;
mod evenness;
mod repair;
mod survival;

use proptest::prelude::*;

use super::*;
use crate::cluster::{
    member::{Incarnation, Location, Member, NodeInfo},
    state::{Cluster, ClusterCommand, MemberRecord, MemberState, apply},
};

fn node(member_state: MemberState, region: &str, zone: &str) -> MemberRecord {
    let location = Location { region: region.to_owned(), zone: zone.to_owned() };
    let info = NodeInfo { location, program: String::new(), versions: Default::default() };
    let member = Member::default();
    let incarnation = Incarnation(1);
    MemberRecord { member_state, member, incarnation, info: Some(info), since: 0 }
}

fn cluster(nodes: &[(u64, MemberState, &str, &str)], shards: &[&[u64]]) -> ClusterState {
    let cluster = Cluster { name: String::new(), id: 1, replicas: 3 };
    let placed = |nodes: &&[u64]| Placement::new(replicas(nodes, &[]));
    ClusterState {
        cluster: Some(cluster),
        nodes: nodes
            .iter()
            .map(|(id, member_state, region, zone)| {
                (NodeId(*id), node(*member_state, region, zone))
            })
            .collect(),
        shards: (0..).map(ShardId).zip(shards.iter().map(placed)).collect(),
        ..ClusterState::default()
    }
}

/// Makes all planned moves while all nodes are up, and returns their number.
fn settle(state: &mut ClusterState) -> usize {
    settle_with(state, &ClusterHealth::default())
}

fn settle_with(state: &mut ClusterState, health: &ClusterHealth) -> usize {
    for moves in 0..1000 {
        let Some(Move { shard, to, .. }) = begin_move(state, health) else { return moves };
        apply(state, ClusterCommand::FinishMove { shard, to }).unwrap();
    }
    panic!("planning does not end: {state:#?}");
}

/// Begins the next move, after checking that a shard's leader could carry it out.
fn begin_move(state: &mut ClusterState, health: &ClusterHealth) -> Option<Move> {
    let next = next_move(state, health)?;
    let Move { shard, from, to, .. } = next.clone();
    assert_feasible(&from.current.voters, &to.voters, health);
    apply(state, ClusterCommand::Move { shard, from, to }).unwrap();
    Some(next)
}

fn assert_feasible(from: &BTreeSet<NodeId>, to: &BTreeSet<NodeId>, health: &ClusterHealth) {
    let places: BTreeSet<_> = to.iter().map(|node| node.place()).collect();
    assert_eq!(places.len(), to.len(), "a certificate has two votes: {to:?}");
    let needs_lost = from != to && to.iter().any(|voter| health.is_lost(*voter));
    assert!(!needs_lost, "{from:?} to {to:?} would wait for a lost node: {health:?}");
}

const ACTIVE: MemberState = MemberState::Active;

/// The voters at which the membership group comes to rest while all nodes are up.
fn membership(state: &ClusterState, current: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    membership_with(state, &ClusterHealth::default(), current)
}

fn membership_with(
    state: &ClusterState,
    health: &ClusterHealth,
    current: &BTreeSet<NodeId>,
) -> BTreeSet<NodeId> {
    let mut voters = current.clone();
    for _ in 0..100 {
        let next = membership_voters(state, health, &voters);
        if next == voters {
            return voters;
        }
        assert_feasible(&voters, &next, health);
        voters = next;
    }
    panic!("the voters of the membership group move back and forth: {voters:?} in {state:#?}");
}

/// A cluster in which these `nodes` have this `health`, and all others are up.
fn health_of(health: Health, nodes: &[u64]) -> ClusterHealth {
    let nodes = ids(nodes).into_iter().map(|node| (node, health)).collect();
    ClusterHealth { nodes, ..ClusterHealth::default() }
}

fn drain(state: &mut ClusterState, nodes: &[u64]) {
    apply(state, ClusterCommand::Drain { nodes: ids(nodes), is_forced: true }).unwrap();
}

const ALL: &[u64] = &[1, 2, 3];

#[test]
fn a_new_node_gets_its_share_and_no_more() {
    let nodes: Vec<_> = (1..=4).map(|id| (id, ACTIVE, "", "")).collect();
    let mut state = cluster(&nodes, &[ALL; 4]);
    assert_eq!(settle(&mut state), 3, "three of the twelve replicas move");
    let held = state.shards.values().filter(|placement| placement.includes(NodeId(4))).count();
    assert_eq!(held, 3);
}

#[test]
fn a_node_with_a_new_disk_never_votes_beside_the_old_one() {
    let draining = |replacement| MemberState::Draining { replacement };
    let nodes = [
        (1, ACTIVE, "", ""),
        (2, draining(None), "", ""),
        (3, draining(Some(NodeId(1003))), "", ""),
        (1003, ACTIVE, "", ""),
    ];
    // Node 1003 holds nothing yet, and would be the best for the first shard.
    let mut state = cluster(&nodes, &[&[2, 3], ALL]);
    settle(&mut state);
    assert!(state.shards.values().all(|placement| placement.current.voters == ids(&[1, 1003])));
}

#[test]
fn two_active_nodes_with_one_certificate_share_no_shard() {
    let nodes = [1, 2, 3, 1003].map(|id| (id, ACTIVE, "", ""));
    let mut state = cluster(&nodes, &[ALL; 4]);
    assert_eq!(settle(&mut state), 2, "node 1003 takes over half of what node 3 holds");
}

#[test]
fn a_replacement_gets_every_replica_of_the_old_node() {
    let draining = MemberState::Draining { replacement: Some(NodeId(4)) };
    let nodes =
        [(1, ACTIVE, "", ""), (2, ACTIVE, "", ""), (3, draining, "", ""), (4, ACTIVE, "", "")];
    let mut state = cluster(&nodes, &[ALL; 2]);
    assert_eq!(settle(&mut state), 2);
    assert!(state.shards.values().all(|placement| placement.current.voters == ids(&[1, 2, 4])));
}

#[test]
fn replicas_go_to_different_regions_then_to_different_zones() {
    let nodes = [
        (1, ACTIVE, "eu", "a"),
        (2, ACTIVE, "eu", "a"),
        (3, ACTIVE, "eu", "b"),
        (4, ACTIVE, "us", "a"),
        (5, ACTIVE, "us", "b"),
    ];
    let mut state = cluster(&nodes, &[ALL; 3]);
    settle(&mut state);
    for placement in state.shards.values() {
        let voters = &placement.current.voters;
        let regions: BTreeSet<_> = voters.iter().map(|node| state.region(*node)).collect();
        let zones: BTreeSet<_> = voters.iter().map(|node| state.location(*node)).collect();
        assert_eq!((regions.len(), zones.len()), (2, 3), "{placement:?}");
    }
}

/// Makes all planned transfers to the nodes `ready`, and returns the leaders of the shards in
/// order.
fn lead(state: &ClusterState, leaders: &[u64], ready: &[u64]) -> Vec<u64> {
    let mut leaders = (0..).map(ShardId).zip(leaders.iter().copied().map(NodeId)).collect();
    for _ in 0..1000 {
        let Some(LeadershipTransfer { shard, to, .. }) =
            next_transfer(state, &leaders, |_, node| ready.contains(&node.0))
        else {
            return leaders.into_values().map(|node| node.0).collect();
        };
        leaders.insert(shard, to);
    }
    panic!("leaders move back and forth: {leaders:?}");
}

#[test]
fn leadership_moves_from_the_node_with_most_leaders_to_the_one_with_fewest() {
    let nodes: Vec<_> = (1..=3).map(|id| (id, ACTIVE, "", "")).collect();
    let state = cluster(&nodes, &[ALL; 4]);
    assert_eq!(lead(&state, &[1, 1, 1, 2], ALL), [3, 1, 1, 2]);
    assert_eq!(lead(&state, &[1, 1], &[]), [1, 1]);
}

#[test]
fn leadership_first_leaves_a_draining_node() {
    let draining = MemberState::Draining { replacement: None };
    let nodes = [(1, draining, "", ""), (2, ACTIVE, "", ""), (3, ACTIVE, "", "")];
    assert_eq!(lead(&cluster(&nodes, &[ALL; 2]), &[1, 2], &[2, 3]), [3, 2]);
}

/// Active nodes from 1 on in these `regions`, and so many `shards` on the first three.
fn in_regions(regions: &[&str], shards: usize, voting: &[&str]) -> ClusterState {
    let nodes: Vec<_> = (1..).zip(regions).map(|(id, region)| (id, ACTIVE, *region, "")).collect();
    let voting_regions = voting.iter().copied().map(str::to_owned).collect();
    ClusterState { voting_regions, ..cluster(&nodes, &vec![ALL; shards]) }
}

fn ids(numbers: &[u64]) -> BTreeSet<NodeId> {
    numbers.iter().copied().map(NodeId).collect()
}

fn replicas(voters: &[u64], learners: &[u64]) -> Replicas {
    Replicas { voters: ids(voters), learners: ids(learners) }
}

#[test]
fn leaders_go_to_the_first_region_that_is_ready_and_are_balanced_only_there() {
    let mut state = in_regions(&["eu", "us", "us", "asia"], 4, &["us", "eu"]);
    assert_eq!(lead(&state, &[1, 1, 2, 2], ALL), [3, 3, 2, 2]);
    assert_eq!(lead(&state, &[1, 1, 2, 2], &[1, 2]), [2, 2, 2, 2]);
    assert_eq!(lead(&state, &[1; 4], &[1, 4]), [1; 4]);
    for placement in state.shards.values_mut() {
        placement.target = Some(replicas(&[1, 2, 4], &[]));
    }
    assert_eq!(lead(&state, &[1; 4], ALL), [2; 4], "a move that is stuck does not hold them back");
}

#[test]
fn voters_move_to_the_voting_regions_and_those_that_leave_stay_as_learners() {
    let regions = ["eu", "east", "asia", "central", "west"];
    let mut state = in_regions(&regions, 1, &["east", "central", "west"]);
    assert_eq!(settle(&mut state), 2, "no learner is copied again");
    assert_eq!(state.shards[&ShardId(0)].current, replicas(&[2, 4, 5], &[1, 3]));
    assert_eq!(membership(&state, &ids(&[1, 2, 3, 4, 5])), ids(&[2, 4, 5]));

    state.nodes.insert(NodeId(5), node(ACTIVE, "eu", ""));
    assert_eq!(settle(&mut state), 1);
    assert_eq!(
        state.shards[&ShardId(0)].current,
        replicas(&[2, 4, 5], &[3]),
        "a moved node goes on voting"
    );

    state.voting_regions.clear();
    settle(&mut state);
    assert_eq!(state.shards[&ShardId(0)].current, replicas(&[2, 4, 5], &[]));
}

#[test]
fn voters_move_away_from_lost_nodes_first_and_not_towards_them() {
    let target = |state: &ClusterState, lost| {
        next_move(state, &health_of(Health::Lost, &[lost]))
            .map(|planned| Vec::from_iter(planned.to.voters.iter().map(|node| node.0)))
    };
    let regions = ["a", "b", "c", "d", "e"];
    assert_eq!(target(&in_regions(&regions, 1, &["d", "e", "a"]), 3), Some(vec![1, 2, 4]));

    let mut state = in_regions(&regions, 1, &["e", "a", "b"]);
    begin_move(&mut state, &ClusterHealth::default()).unwrap();
    assert_eq!(target(&state, 4), None, "the move to node 5 goes on");
    assert_eq!(target(&state, 5), Some(vec![1, 2, 3]), "it is undone");
    drain(&mut state, &[3]);
    assert_eq!(target(&state, 5), Some(vec![1, 2, 4]), "a node of another region steps in");
}

#[test]
fn a_voter_that_is_lost_during_a_move_leaves_first() {
    let mut state = in_regions(&["a", "b", "c", "d", "e"], 1, &["d", "e", "a"]);
    let from = state.shards[&ShardId(0)].clone();
    let to = replicas(&[1, 3, 4], &[2]);
    apply(&mut state, ClusterCommand::Move { shard: ShardId(0), from, to }).unwrap();
    assert_eq!(
        next_move(&state, &health_of(Health::Lost, &[5])),
        None,
        "the move does not need node 5"
    );
    let next = begin_move(&mut state, &health_of(Health::Lost, &[3])).unwrap();
    assert_eq!(next.to.voters, ids(&[1, 2, 4]));
    assert_eq!(next_move(&state, &health_of(Health::Lost, &[3])), None);
}

#[test]
fn learners_do_not_move_to_a_node_that_is_lost() {
    let mut state = in_regions(&["us", "us", "us", "eu"], 4, &["us"]);
    settle(&mut state);
    state.nodes.insert(NodeId(5), node(ACTIVE, "eu", ""));
    assert_eq!(next_move(&state, &health_of(Health::Lost, &[5])), None);
    assert_eq!(settle(&mut state), 2);
}

#[test]
fn learners_that_never_catch_up_keep_no_shard_from_its_voters() {
    let mut state = in_regions(&["us", "us", "us", "us", "eu"], 4, &["us"]);
    settle(&mut state);
    state.nodes.insert(NodeId(6), node(ACTIVE, "asia", ""));
    while begin_move(&mut state, &ClusterHealth::default()).is_some() {}
    assert_eq!(
        state.shards.values().filter(|placement| placement.target.is_some()).count(),
        MOVES_MAX
    );
    drain(&mut state, &[1]);
    while let Some(Move { shard, to, .. }) = begin_move(&mut state, &ClusterHealth::default()) {
        if !to.contains(NodeId(6)) {
            apply(&mut state, ClusterCommand::FinishMove { shard, to }).unwrap();
        }
    }
    assert!(!state.holds_any(NodeId(1)), "{state:#?}");
}

#[test]
fn the_membership_has_an_odd_number_of_voters_and_keeps_those_it_has() {
    let nodes: Vec<_> = (1..=6).map(|id| (id, ACTIVE, "", "")).collect();
    let sizes = [1, 2, 3, 3, 5, 5];
    for (count, size) in (1..=6).zip(sizes) {
        let state = cluster(&nodes[..count], &[]);
        let voters = membership(&state, &ids(&[1]));
        assert_eq!(voters.len(), size, "of {count}");
    }
    let state = cluster(&nodes, &[]);
    let current = ids(&[2, 4, 5, 6]);
    assert!(membership(&state, &current).is_superset(&current));
}

#[test]
fn the_number_of_replicas_rises_only_where_that_helps() {
    use crate::cluster::state::ClusterRefusal::*;
    let raise = |state: &mut ClusterState, replicas| {
        apply(state, ClusterCommand::RaiseReplicas { replicas })
    };

    let mut lopsided = in_regions(&["a", "b", "c", "a", "a"], 1, &[]);
    assert_eq!(raise(&mut lopsided, 5), Err(ConcentratedReplicas(5)));
    let mut confined = in_regions(&["a", "b", "c", "d", "e"], 1, &["a", "b", "c"]);
    assert_eq!(raise(&mut confined, 5), Err(TooManyReplicas { nodes: 3, replicas: 5 }));

    let mut state = in_regions(&["a", "b", "c", "a", "b"], 1, &[]);
    apply(&mut state, ClusterCommand::SplitForAddedNodes).unwrap();
    assert_eq!(raise(&mut state, 4), Err(EvenReplicas(4)));
    assert_eq!(raise(&mut state, 7), Err(TooManyReplicas { nodes: 5, replicas: 7 }));
    assert_eq!([raise(&mut state, 5), raise(&mut state, 5)], [Ok(()), Ok(())]);
    assert_eq!(raise(&mut state, 3), Err(FewerReplicas(5)));

    assert_eq!(state.growth.shards_wanted, 1, "every node gets a replica, so no split is needed");
    assert_eq!(settle(&mut state), 1);
    assert_eq!(state.shards[&ShardId(0)].current.voters.len(), 5);
    assert_eq!(membership(&state, &ids(ALL)).len(), 5);
}

/// Splits until there are as many shards as fit the nodes.
fn split(state: &mut ClusterState) {
    apply(state, ClusterCommand::RequestShards { count: None }).unwrap();
    split_as_requested(state);
}

fn split_as_requested(state: &mut ClusterState) {
    for target in (state.shard_count()..state.growth.shards_wanted).map(ShardId) {
        let on = new_replicas(state, &BTreeSet::new());
        apply(state, ClusterCommand::BeginSplit { target, on: on.clone() }).unwrap();
        apply(state, ClusterCommand::FinishMove { shard: target, to: on }).unwrap();
        apply(state, ClusterCommand::FinishSplit { target }).unwrap();
    }
}

#[test]
fn new_shards_are_spread_so_evenly_that_no_replica_must_move_afterwards() {
    for (nodes, shards) in [(3, 1), (4, 4), (5, 8), (6, 8), (8, 8), (9, 16)] {
        let mut state = in_regions(&vec![""; nodes], 1, &[]);
        split(&mut state);
        assert_eq!((state.shard_count(), settle(&mut state)), (shards, 0), "{nodes} nodes");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn prop_shards_split_when_a_node_has_no_replica_and_leave_nothing_to_repair_about_regions(
        locations in prop::collection::vec(("[a-d]?", "[xy]?"), 3..9),
        voting in prop::sample::subsequence(vec!["a", "b", "c", "d"], 0..=4).prop_shuffle(),
        replicas in prop::sample::select(vec![1, 3, 3, 5]),
    ) {
        let nodes = (1..).zip(&locations).map(|(id, (region, zone))| (id, ACTIVE, &**region, &**zone));
        let mut state = cluster(&Vec::from_iter(nodes), &[ALL]);
        state.cluster.as_mut().unwrap().replicas = replicas;
        let regions = voting.into_iter().filter(|region| state.regions().contains(region)).map(str::to_owned).collect();
        // If these regions have too few nodes, all regions vote.
        let _ = apply(&mut state, ClusterCommand::SetVotingRegions { regions });
        settle(&mut state);
        // With too few nodes, one may be left out to keep the number of voters odd.
        let is_everywhere = state.active().all(|node| state.holds_any(node)) || locations.len() < replicas.into();
        split(&mut state);
        let expected = if is_everywhere { 1 } else { locations.len().next_power_of_two() };
        prop_assert_eq!(state.shards.len(), expected);

        let quality = |state: &ClusterState| {
            let all_up = ClusterHealth::default();
            let allocator = Allocator::for_shards(state, &all_up);
            let of_shard = |Placement { current: Replicas { voters, learners }, .. }: &Placement| {
                let served = learners.iter().chain(voters).map(|node| state.region(*node));
                let needed = served.filter(|region| !region.is_empty() && !state.voting_regions.is_empty());
                (voters.len(), learners.len(), allocator.cost(voters), needed.collect::<BTreeSet<_>>().len())
            };
            Vec::from_iter(state.shards.values().map(of_shard))
        };
        let placed = quality(&state);
        settle(&mut state);
        prop_assert_eq!(placed, quality(&state));
    }
}

proptest! {
    #[test]
    #[ignore = "slow"]
    fn prop_whatever_the_regions_each_has_a_replica_and_the_voting_ones_have_the_voters(
        regions in prop::collection::vec("[a-d]?", 3..9),
        voting in prop::sample::subsequence(vec!["a", "b", "c", "d"], 1..4).prop_shuffle(),
        shards in 1..6usize,
        moved in (1..4u64, "[a-d]"),
    ) {
        let regions: Vec<_> = regions.iter().map(String::as_str).collect();
        let mut state = in_regions(&regions, shards, &voting);
        settle(&mut state);
        state.nodes.insert(NodeId(moved.0), node(ACTIVE, &moved.1, ""));
        settle(&mut state);
        let active: Vec<_> = state.active().collect();
        let inside: Vec<_> = active.iter().copied().filter(|node| !state.is_outside(*node)).collect();
        // Whoever names three regions wants to survive the loss of one, even if one of them has no
        // nodes.
        let inside_regions: BTreeSet<_> = inside.iter().map(|node| state.region(*node)).collect();
        let is_confined = voting.len() < 3 || inside_regions.len() >= 3;
        let inside = inside.len();
        let outside = |voters: &BTreeSet<NodeId>| voters.iter().filter(|voter| state.is_outside(**voter)).count();
        for Placement { current, .. } in state.shards.values() {
            prop_assert_eq!(current.voters.len(), 3);
            prop_assert!(!is_confined || outside(&current.voters) == 3 - inside.min(3));
            for region in state.regions() {
                let count = |nodes: &BTreeSet<NodeId>| nodes.iter().filter(|node| state.region(**node) == region).count();
                prop_assert_eq!(count(&current.learners), usize::from(count(&current.voters) == 0));
            }
        }
        let leaders: Vec<_> = state.shards.values().filter_map(|placement| Some(placement.current.voters.last()?.0)).collect();
        let best = active.iter().map(|node| state.rank(*node)).min();
        let ready: Vec<_> = active.iter().map(|node| node.0).collect();
        prop_assert!(lead(&state, &leaders, &ready).iter().all(|leader| Some(state.rank(NodeId(*leader))) == best));
        let settled = membership(&state, &ids(ALL));
        prop_assert!(!is_confined || outside(&settled) == 3 - inside.min(3));
    }

    #[test]
    fn prop_planning_ends_with_every_shard_whole_and_every_node_with_its_share(
        standings in prop::collection::vec(0..4u8, 1..8),
        zones in prop::collection::vec(0..4usize, 8),
        shards in prop::collection::vec(prop::collection::btree_set(1..8u64, 1..4), 1..12),
    ) {
        let zone = |position: usize| ["", "a", "b", "c"][zones[position]];
        let nodes: Vec<_> = standings
            .iter()
            .enumerate()
            .map(|(position, member_state)| {
                let id = u64::try_from(position).unwrap() + 1;
                // The first is active, so that there is one.
                let member_state = match member_state {
                    _ if position == 0 => ACTIVE,
                    0 => MemberState::Draining { replacement: None },
                    1 => MemberState::Joining,
                    _ => ACTIVE,
                };
                (id, member_state, "", zone(position))
            })
            .collect();
        let shards: Vec<Vec<u64>> =
            shards.iter().map(|nodes| nodes.iter().copied().collect()).collect();
        let shards: Vec<&[u64]> = shards.iter().map(Vec::as_slice).collect();
        let mut state = cluster(&nodes, &shards);
        settle(&mut state);
        let active: BTreeSet<NodeId> = state.active().collect();
        let labelled = nodes.iter().any(|(.., zone)| !zone.is_empty());
        let load = state.load(|replicas| &replicas.voters);
        for placement in state.shards.values() {
            prop_assert!(placement.current.voters.is_subset(&active), "{:?}", placement);
            prop_assert_eq!(placement.current.voters.len(), active.len().min(3));
        }
        if !labelled {
            let loads = || active.iter().map(|node| load.of(*node));
            let largest = state.shards.keys().map(|shard| state.weight(*shard)).max().unwrap();
            prop_assert!(loads().max().unwrap() - loads().min().unwrap() <= largest, "{:?}", load);
        }
    }
}
