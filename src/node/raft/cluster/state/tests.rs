use oncekey_types::{ShardMap, Split};
use proptest::prelude::*;
use serde::de::DeserializeOwned;

use super::*;
use crate::cluster::member::Location;

/// Nodes with odd ids are in one region, the others in another.
fn node_info(node: u64) -> NodeInfo {
    let region = if node % 2 == 1 { "eu" } else { "us" };
    NodeInfo {
        location: Location { region: region.to_owned(), zone: String::new() },
        program: "1.0.0".to_owned(),
        versions: Default::default(),
    }
}

fn formed() -> ClusterState {
    let mut state = ClusterState::default();
    let cluster = Cluster { name: "test".to_owned(), id: 7, replicas: 3 };
    let nodes = (1..=3).map(|id| (NodeId(id), (Member::default(), Incarnation(1)))).collect();
    let voters = BTreeSet::from([1, 2, 3].map(NodeId));
    let commands = [
        ClusterCommand::Bootstrap {
            cluster,
            nodes,
            voters: voters.clone(),
            version: ClusterVersion::FIRST,
        },
        ClusterCommand::RequestShards { count: Some(2) },
        ClusterCommand::BeginSplit { target: ShardId(1), on: Replicas::of_voters(voters) },
        ClusterCommand::FinishSplit { target: ShardId(1) },
    ];
    commands.into_iter().for_each(|command| apply(&mut state, command).unwrap());
    state
}

fn announce_with(node: u64, incarnation: u64) -> ClusterCommand {
    let member = Member::default();
    let incarnation = Incarnation(incarnation);
    ClusterCommand::Announce {
        node: NodeId(node),
        announcement: Announcement { member, incarnation, info: node_info(node) },
    }
}

#[test]
fn a_node_that_asks_to_join_waits_until_it_is_activated() {
    let mut state = formed();
    apply(&mut state, announce_with(4, 1)).unwrap();
    assert_eq!(state.nodes[&NodeId(4)].member_state, MemberState::Joining);
    apply(&mut state, ClusterCommand::Activate { nodes: [NodeId(4)].into() }).unwrap();
    assert_eq!(state.active().collect::<Vec<_>>(), [1, 2, 3, 4].map(NodeId));
    apply(&mut state, announce_with(4, 1)).unwrap();
    assert_eq!(
        state.nodes[&NodeId(4)].member_state,
        MemberState::Active,
        "a repeated announcement does not change the member's state"
    );
}

#[test]
fn another_disk_under_a_known_id_is_refused() {
    let mut state = formed();
    apply(&mut state, announce_with(3, 1)).unwrap();
    let refusal = apply(&mut state, announce_with(3, 2)).unwrap_err();
    assert_eq!(refusal, ClusterRefusal::IncarnationMismatch(NodeId(3)));
}

#[test]
fn a_waiting_node_owns_no_id_and_uses_no_place_of_others() {
    let mut state = formed();
    apply(&mut state, announce_with(4, 1)).unwrap();
    apply(&mut state, announce_with(4, 2)).unwrap();
    assert_eq!(
        state.nodes[&NodeId(4)].incarnation,
        Incarnation(2),
        "the first one was not activated"
    );
    for unknown in 100..200 {
        apply(&mut state, announce_with(unknown, 1)).unwrap();
        assert!(state.nodes.len() <= 3 + WAITING_MAX);
    }
    apply(&mut state, announce_with(4, 2)).unwrap();
    apply(&mut state, ClusterCommand::Activate { nodes: [NodeId(4)].into() }).unwrap();
    assert_eq!(state.admitted().collect::<Vec<_>>(), [1, 2, 3, 4].map(NodeId));
    apply(&mut state, ClusterCommand::Drain { nodes: [NodeId(199)].into(), is_forced: true })
        .unwrap();
    assert!(!state.nodes.contains_key(&NodeId(199)) && state.removed.contains(&NodeId(199)));
    apply(&mut state, announce_with(1198, 1)).unwrap();
    assert!(!state.nodes.contains_key(&NodeId(198)), "a certificate waits once");
}

#[test]
fn a_node_is_removed_only_when_it_holds_nothing_and_never_comes_back() {
    let mut state = formed();
    let replace = ClusterCommand::Replace { old: NodeId(3), new: NodeId(4) };
    let refusal = apply(&mut state, replace.clone()).unwrap_err();
    assert_eq!(refusal, ClusterRefusal::UnknownNode(NodeId(4)), "it has not asked to join");
    apply(&mut state, announce_with(4, 1)).unwrap();
    apply(&mut state, replace).unwrap();
    let refusal = apply(&mut state, ClusterCommand::Remove { node: NodeId(3) }).unwrap_err();
    assert_eq!(refusal, ClusterRefusal::StillHolds(NodeId(3)));
    for shard in (0..2).map(ShardId) {
        let from = state.shards[&shard].clone();
        let to = Replicas::of_voters([1, 2, 4].map(NodeId));
        apply(&mut state, ClusterCommand::Move { shard, from, to: to.clone() }).unwrap();
        apply(&mut state, ClusterCommand::FinishMove { shard, to }).unwrap();
    }
    apply(&mut state, ClusterCommand::Remove { node: NodeId(3) }).unwrap();
    let refusal = apply(&mut state, announce_with(3, 1)).unwrap_err();
    assert_eq!(refusal, ClusterRefusal::Removed(NodeId(3)));
    assert!(apply(&mut state, ClusterCommand::Activate { nodes: [NodeId(3)].into() }).is_err());
}

#[test]
fn only_a_forced_drain_leaves_fewer_nodes_than_replicas_and_its_repetition_needs_no_force() {
    let mut state = formed();
    let drain = |is_forced| ClusterCommand::Drain { nodes: [NodeId(3)].into(), is_forced };
    let refusal = ClusterRefusal::TooFewNodes { nodes: 2, replicas: 3 };
    assert_eq!(apply(&mut state, drain(false)), Err(refusal));
    assert_eq!(apply(&mut state, drain(true)), Ok(()));
    assert_eq!(apply(&mut state, drain(false)), Ok(()));
}

#[test]
fn the_last_active_node_cannot_be_drained() {
    let mut state = formed();
    for node in [1, 2].map(NodeId) {
        apply(&mut state, ClusterCommand::Drain { nodes: [node].into(), is_forced: true }).unwrap();
    }
    let refusal =
        apply(&mut state, ClusterCommand::Drain { nodes: [NodeId(3)].into(), is_forced: true })
            .unwrap_err();
    assert_eq!(refusal, ClusterRefusal::LastActive(NodeId(3)));
}

#[test]
fn of_two_moves_of_a_shard_the_second_is_refused() {
    let mut state = formed();
    let from = state.shards[&ShardId(0)].clone();
    let to = |last| Replicas::of_voters([1, 2, last].map(NodeId));
    apply(&mut state, ClusterCommand::Move { shard: ShardId(0), from: from.clone(), to: to(4) })
        .unwrap();
    assert!(
        apply(&mut state, ClusterCommand::Move { shard: ShardId(0), from, to: to(5) }).is_err()
    );
    assert!(
        apply(&mut state, ClusterCommand::FinishMove { shard: ShardId(0), to: to(5) }).is_err()
    );
}

#[test]
fn voting_regions_must_exist_and_have_a_node_for_each_voter() {
    let mut state = formed();
    for node in [1, 2, 3, 5] {
        apply(&mut state, announce_with(node, 1)).unwrap();
    }
    let set = |state: &mut ClusterState, regions: &[&str]| {
        let regions = regions.iter().copied().map(str::to_owned).collect();
        apply(state, ClusterCommand::SetVotingRegions { regions })
            .map_err(|refusal| refusal.to_string())
    };
    let unknown = r#"no active node has node.region = "asia"; the active nodes have ["eu", "us"]"#;
    assert_eq!(set(&mut state, &["eu", "asia"]).unwrap_err(), unknown);
    assert!(set(&mut state, &["eu", "us", "eu"]).unwrap_err().contains("named twice"));
    assert!(
        set(&mut state, &["eu"]).unwrap_err().contains("only 2 active"),
        "node 5 is not active"
    );
    set(&mut state, &["us", "eu"]).unwrap();
    assert_eq!([1, 2].map(|node| state.rank(NodeId(node))), [1, 0]);
    apply(&mut state, ClusterCommand::Activate { nodes: [NodeId(5)].into() }).unwrap();
    set(&mut state, &["eu"]).unwrap();
    assert_eq!([1, 2].map(|node| state.is_outside(NodeId(node))), [false, true]);
    set(&mut state, &[]).unwrap();
    assert_eq!((state.rank(NodeId(2)), state.is_outside(NodeId(2))), (0, false));
}

fn request(state: &mut ClusterState, count: Option<u16>) -> Result<u16, ClusterRefusal> {
    apply(state, ClusterCommand::RequestShards { count }).map(|()| state.growth.shards_wanted)
}

fn begin(state: &mut ClusterState, target: u16, voters: &[u64]) -> ClusterResult {
    let on = Replicas::of_voters(voters.iter().copied().map(NodeId));
    apply(state, ClusterCommand::BeginSplit { target: ShardId(target), on })
}

#[test]
fn a_request_for_shards_can_be_lowered_but_not_below_the_splits_that_have_begun() {
    assert_eq!(request(&mut ClusterState::default(), None), Err(ClusterRefusal::NotFormed));
    let mut state = formed();
    for count in [0, limits::SHARDS_MAX + 1] {
        assert_eq!(request(&mut state, Some(count)), Err(ClusterRefusal::InvalidShardCount(count)));
    }
    assert_eq!(request(&mut state, Some(8)), Ok(8));
    assert_eq!(request(&mut state, None), Ok(8), "one shard would fit");
    begin(&mut state, 2, &[1, 2, 3]).unwrap();
    assert_eq!(
        request(&mut state, Some(2)),
        Err(ClusterRefusal::FewerShards { wanted: 2, has: 3 })
    );
    assert_eq!(request(&mut state, Some(3)), Ok(3));
    apply(&mut state, announce_with(4, 1)).unwrap();
    assert_eq!((request(&mut state, None), state.growth.nodes), (Ok(3), 3), "node 4 only waits");
    apply(&mut state, ClusterCommand::Activate { nodes: [NodeId(4)].into() }).unwrap();
    assert_eq!((request(&mut state, None), state.growth.nodes), (Ok(4), 4));
}

#[test]
fn an_automatic_split_that_comes_late_does_not_overrule_the_operator() {
    let mut state = formed();
    apply(&mut state, announce_with(4, 1)).unwrap();
    apply(&mut state, ClusterCommand::Activate { nodes: [NodeId(4)].into() }).unwrap();
    let mut decided = state.clone();
    request(&mut decided, Some(2)).unwrap();
    for (mut state, wanted) in [(state, 4), (decided, 2)] {
        apply(&mut state, ClusterCommand::SplitForAddedNodes).unwrap();
        assert_eq!(state.growth.shards_wanted, wanted);
    }
}

#[test]
fn splits_for_a_node_that_has_left_are_dropped_unless_their_number_was_named() {
    for (count, wanted) in [(None, 4), (Some(8), 8)] {
        let mut state = formed();
        for node in [4, 5] {
            apply(&mut state, announce_with(node, 1)).unwrap();
            apply(&mut state, ClusterCommand::Activate { nodes: [NodeId(node)].into() }).unwrap();
        }
        assert_eq!(request(&mut state, count), Ok(8));
        apply(&mut state, ClusterCommand::Drain { nodes: [NodeId(5)].into(), is_forced: true })
            .unwrap();
        apply(&mut state, ClusterCommand::Remove { node: NodeId(5) }).unwrap();
        assert_eq!(state.growth.shards_wanted, wanted);
    }
}

#[test]
fn wanted_splits_run_one_at_a_time_in_their_order_and_begin_only_on_active_nodes() {
    let mut state = formed();
    assert!(begin(&mut state, 2, &[1, 2, 3]).is_err(), "nobody has asked for it");
    request(&mut state, Some(4)).unwrap();
    apply(&mut state, announce_with(4, 1)).unwrap();
    apply(&mut state, ClusterCommand::Drain { nodes: [NodeId(3)].into(), is_forced: true })
        .unwrap();
    assert!(begin(&mut state, 2, &[1, 2]).is_err(), "a node is being drained");
    apply(&mut state, ClusterCommand::Activate { nodes: [NodeId(3)].into() }).unwrap();
    for (target, voters) in [(1, &[1][..]), (3, &[1]), (2, &[]), (2, &[4]), (2, &[9])] {
        assert!(begin(&mut state, target, voters).is_err(), "shard {target} on {voters:?}");
    }
    begin(&mut state, 2, &[1, 2]).unwrap();
    for other in [1, 3] {
        apply(&mut state, ClusterCommand::FinishSplit { target: ShardId(other) }).unwrap();
    }
    assert_eq!(state.split(), Split::creating(ShardId(2)));
    assert_eq!(Ok(state.finished_map()), ShardMap::new(2));
    assert!(begin(&mut state, 2, &[1]).is_err() && begin(&mut state, 3, &[1]).is_err());
    apply(&mut state, ClusterCommand::FinishSplit { target: ShardId(2) }).unwrap();
    assert_eq!((state.split(), Ok(state.finished_map())), (None, ShardMap::new(3)));
    begin(&mut state, 3, &[1]).unwrap();
}

#[test]
fn a_new_shard_starts_with_its_voters_and_gets_its_learners_by_a_move() {
    let mut state = formed();
    request(&mut state, Some(3)).unwrap();
    let current = Replicas::of_voters([1, 3].map(NodeId));
    let on = Replicas { learners: [NodeId(2)].into(), ..current.clone() };
    apply(&mut state, ClusterCommand::BeginSplit { target: ShardId(2), on: on.clone() }).unwrap();
    assert!(state.growth.first_voters.iter().flat_map(BTreeMap::keys).eq(&current.voters));
    assert_eq!(
        state.shards[&ShardId(2)],
        Placement { target: Some(on), ..Placement::new(current) }
    );
}

fn encoded_and_decoded<T: Serialize + DeserializeOwned>(value: &T) -> T {
    let bytes = bincode::serde::encode_to_vec(value, bincode::config::standard()).unwrap();
    bincode::serde::decode_from_slice(&bytes, bincode::config::standard()).unwrap().0
}

fn command() -> impl Strategy<Value = ClusterCommand> {
    let node = || (1..6u64).prop_map(NodeId);
    let nodes = || prop::collection::btree_set(node(), 1..4);
    let set = || nodes().prop_map(Replicas::of_voters);
    prop_oneof![
        (node(), 1..3u64).prop_map(|(node, disk)| announce_with(node.0, disk)),
        nodes().prop_map(|nodes| ClusterCommand::Activate { nodes }),
        (nodes(), any::<bool>())
            .prop_map(|(nodes, is_forced)| ClusterCommand::Drain { nodes, is_forced }),
        (node(), any::<bool>())
            .prop_map(|(node, is_paused)| ClusterCommand::Pause { node, is_paused }),
        prop::collection::vec("eu|us|", 0..3)
            .prop_map(|regions| ClusterCommand::SetVotingRegions { regions }),
        (0..6u16).prop_map(|replicas| ClusterCommand::RaiseReplicas { replicas }),
        (node(), node()).prop_map(|(old, new)| ClusterCommand::Replace { old, new }),
        ((0..2u16).prop_map(ShardId), set(), set()).prop_map(|(shard, from, to)| {
            ClusterCommand::Move { shard, from: Placement::new(from), to }
        }),
        ((0..2u16).prop_map(ShardId), set())
            .prop_map(|(shard, to)| ClusterCommand::FinishMove { shard, to }),
        node().prop_map(|node| ClusterCommand::Remove { node }),
        any::<u64>().prop_map(|at| ClusterCommand::RecordBackup { at: TimestampMs(at) }),
        Just(ClusterCommand::SplitForAddedNodes),
        prop::option::of(0..6u16).prop_map(|count| ClusterCommand::RequestShards { count }),
        (1..4u16, set())
            .prop_map(|(target, on)| ClusterCommand::BeginSplit { target: ShardId(target), on }),
        (1..4u16).prop_map(|target| ClusterCommand::FinishSplit { target: ShardId(target) }),
    ]
}

proptest! {
    #[test]
    fn prop_a_refused_command_changes_nothing_and_removed_nodes_stay_removed(
        commands in prop::collection::vec(command(), 0..60),
    ) {
        let mut state = formed();
        for command in commands {
            let before = state.clone();
            prop_assert_eq!(&encoded_and_decoded(&command), &command);
            if apply(&mut state, command.clone()).is_err() {
                prop_assert_eq!(&state, &before, "refused: {:?}", command);
            }
            prop_assert!(state.removed.is_superset(&before.removed));
            prop_assert!(state.removed.iter().all(|node| !state.nodes.contains_key(node)));
            prop_assert!(state.active().next().is_some(), "no node is active: {:?}", state);
            prop_assert!(state.paused.iter().all(|node| state.is_admitted(*node)));
            prop_assert!(state.shards.keys().map(|shard| shard.0).eq(0..state.shard_count()));
            prop_assert!((before.shard_count()..=state.growth.shards_wanted).contains(&state.shard_count()));
            prop_assert!(before.split().is_none() || state.shard_count() == before.shard_count());
            prop_assert_eq!(&encoded_and_decoded(&state), &state);
        }
    }
}
