//! What happens to the replicas of nodes that are lost.

use super::*;

/// Two nodes in each of three regions, with eight shards that are spread and balanced. Nodes 1 and
/// 2 are in region a.
pub(super) fn six_nodes() -> ClusterState {
    let mut state = in_regions(&["a", "a", "b", "b", "c", "c"], 8, &[]);
    settle(&mut state);
    state
}

pub(super) fn reasons(state: &ClusterState, health: &ClusterHealth) -> Vec<Postponed> {
    let membership = membership_with(state, health, &membership(state, &ids(ALL)));
    postponed(state, health, &membership).into_iter().collect()
}

fn holds_nothing(state: &ClusterState, nodes: &[u64]) -> bool {
    let is_whole = |placement: &Placement| placement.current.voters.len() == 3;
    state.shards.values().all(is_whole) && !ids(nodes).iter().any(|node| state.holds_any(*node))
}

#[test]
fn a_dead_node_is_replaced_within_its_region_and_used_again_when_it_has_stayed_up() {
    let mut state = six_nodes();
    assert_eq!(settle_with(&mut state, &health_of(Health::Lost, &[1])), 0);
    assert_eq!(reasons(&state, &health_of(Health::Lost, &[1])), [Postponed::NotDue(NodeId(1))]);

    assert_eq!(settle_with(&mut state, &health_of(Health::Dead, &[1])), 4);
    assert!(state.shards.values().all(|placement| placement.wanted().voters.contains(&NodeId(2))));

    let returned = health_of(Health::Suspect, &[1]);
    assert_eq!(settle_with(&mut state, &returned), 0);
    assert_eq!(reasons(&state, &returned), [Postponed::Suspect(NodeId(1))]);
    assert_eq!(settle(&mut state), 4);
}

#[test]
fn the_replicas_of_a_region_are_rebuilt_in_others_only_after_a_long_time() {
    let mut state = six_nodes();
    let cut_off = health_of(Health::Dead, &[1, 2]);
    assert_eq!(settle_with(&mut state, &cut_off), 0);
    assert!(reasons(&state, &cut_off).contains(&Postponed::Spread(NodeId(1))));

    let mut returning = health_of(Health::Dead, &[1]);
    returning.nodes.insert(NodeId(2), Health::Suspect);
    assert_eq!(settle_with(&mut state, &returning), 0);

    let gone = health_of(Health::LongDead, &[1, 2]);
    settle_with(&mut state, &gone);
    assert!(holds_nothing(&state, &[1, 2]), "{state:#?}");
    let voters = membership_with(&state, &gone, &ids(&[1, 2, 3, 4, 5]));
    assert!(voters.is_disjoint(&ids(&[1, 2])), "{voters:?}");
}

#[test]
fn the_drain_of_one_lost_node_does_not_wait_for_another() {
    let mut state = six_nodes();
    let lost = health_of(Health::Lost, &[1, 2]);
    drain(&mut state, &[1]);
    settle_with(&mut state, &lost);
    assert!(holds_nothing(&state, &[1]), "{state:#?}");
    assert!(!membership_with(&state, &lost, &ids(&[1, 2, 3, 4, 5])).contains(&NodeId(1)));
}

#[test]
fn a_repair_without_a_node_room_or_quorum_waits_and_says_why() {
    let mut state = in_regions(&["", "", ""], 2, &[]);
    let mut health = health_of(Health::LongDead, &[3]);
    assert_eq!(settle_with(&mut state, &health), 0);
    assert_eq!(reasons(&state, &health), [Postponed::NoNode(NodeId(3))]);
    assert_eq!(reasons(&state, &health_of(Health::LongDead, &[2, 3])), [Postponed::NoQuorum]);

    state.nodes.insert(NodeId(4), node(ACTIVE, "", ""));
    health.usage.disks.insert(NodeId(4), DiskSpace::new(0, 0));
    assert_eq!(settle_with(&mut state, &health), 0);
    drain(&mut state, &[3]);
    assert_eq!(settle_with(&mut state, &health), 0, "a drain needs room, too");
    assert_eq!(reasons(&state, &health), [Postponed::NoRoom(NodeId(4))]);

    health.usage.disks.clear();
    assert_eq!(settle_with(&mut state, &health), 2);
}

#[test]
fn a_node_that_answers_keeps_its_replicas_until_another_can_take_them() {
    let mut state = in_regions(&["", "", "", ""], 1, &[]);
    drain(&mut state, &[3]);
    assert_eq!(settle_with(&mut state, &health_of(Health::LongDead, &[4])), 0);
    assert_eq!(settle(&mut state), 1);
}

#[test]
fn repairs_do_not_wait_for_moves_that_only_balance() {
    let nodes: Vec<_> = (1..=8).map(|id| (id, ACTIVE, "", "")).collect();
    let mut state = cluster(&nodes, &[ALL, ALL, ALL, ALL, &[4, 5, 6], &[4, 5, 6], &[4, 5, 6]]);
    let purposes = |state: &mut ClusterState, health: ClusterHealth| {
        Vec::from_iter(std::iter::from_fn(|| begin_move(state, &health)).map(|next| next.purpose))
    };
    assert_eq!(purposes(&mut state, ClusterHealth::default()), [MovePurpose::Balance; MOVES_MAX]);
    assert_eq!(
        purposes(&mut state, health_of(Health::Dead, &[6])),
        [MovePurpose::Repair; MOVES_MAX]
    );
}

#[test]
fn a_dead_learner_is_replaced_within_its_region() {
    let mut state = in_regions(&["us", "us", "us", "eu", "eu"], 2, &["us"]);
    settle(&mut state);
    assert_eq!(settle_with(&mut state, &health_of(Health::Lost, &[4])), 0);
    assert_eq!(settle_with(&mut state, &health_of(Health::Dead, &[4])), 1);
    assert!(!state.holds_any(NodeId(4)));
}

#[test]
fn the_membership_group_shrinks_if_only_fewer_voters_survive_a_region_after_a_death() {
    let state = in_regions(&["a", "a", "a", "b", "b", "c"], 1, &[]);
    let before = membership(&state, &ids(ALL));
    assert_eq!(before, ids(&[2, 3, 4, 5, 6]));
    assert_eq!(membership_with(&state, &health_of(Health::Lost, &[4]), &before), before);
    assert_eq!(membership_with(&state, &health_of(Health::Dead, &[4]), &before), ids(&[2, 5, 6]));
}

#[test]
fn a_dead_voter_does_not_keep_the_membership_group_from_shrinking() {
    let mut state = in_regions(&[""; 5], 1, &[]);
    drain(&mut state, &[4]);
    let voters = membership_with(&state, &health_of(Health::Dead, &[5]), &ids(&[1, 2, 3, 4, 5]));
    assert_eq!(voters, ids(ALL));
}

#[test]
fn a_node_that_may_have_become_a_voter_is_removed_only_after_the_next_move() {
    let mut state = in_regions(&[""; 5], 1, &[]);
    drain(&mut state, &[3]);
    let first = begin_move(&mut state, &ClusterHealth::default()).unwrap();
    assert_eq!(first.to.voters, ids(&[1, 2, 4]));

    drain(&mut state, &[4]);
    let Move { shard, to, .. } = begin_move(&mut state, &ClusterHealth::default()).unwrap();
    assert_eq!(to.voters, ids(&[1, 2, 5]));
    assert!(state.shards[&shard].includes(NodeId(4)));
    assert!(
        !state.shards[&shard].current.contains(NodeId(4)),
        "reads must not count on its replica"
    );
    let remove = ClusterCommand::Remove { node: NodeId(4) };
    apply(&mut state, remove.clone()).expect_err("the shard may have finished the first move");

    apply(&mut state, ClusterCommand::FinishMove { shard, to }).unwrap();
    apply(&mut state, remove).unwrap();
}

#[test]
fn the_move_of_an_only_voter_finishes_although_its_new_node_is_drained() {
    let nodes: Vec<_> = (1..=3).map(|id| (id, ACTIVE, "", "")).collect();
    let mut state = cluster(&nodes, &[&[1]]);
    state.cluster.as_mut().unwrap().replicas = 1;
    drain(&mut state, &[1]);
    let Move { shard, to, .. } = begin_move(&mut state, &ClusterHealth::default()).unwrap();
    assert_eq!(to.voters, ids(&[2]));

    drain(&mut state, &[2]);
    assert_eq!(next_move(&state, &ClusterHealth::default()), None);
    let without_it = next_move(&state, &health_of(Health::Lost, &[2])).unwrap();
    assert_eq!(without_it.to.voters, ids(&[3]));

    apply(&mut state, ClusterCommand::FinishMove { shard, to }).unwrap();
    assert_eq!(settle(&mut state), 1);
    assert_eq!(state.shards[&shard].current.voters, ids(&[3]));
}

#[test]
fn a_node_that_was_lost_as_it_became_the_only_voter_keeps_its_replica_during_the_next_move() {
    let nodes: Vec<_> = (1..=3).map(|id| (id, ACTIVE, "", "")).collect();
    let mut state = cluster(&nodes, &[&[1]]);
    state.cluster.as_mut().unwrap().replicas = 1;
    drain(&mut state, &[1]);
    begin_move(&mut state, &ClusterHealth::default()).unwrap();

    let Move { shard, to, .. } = begin_move(&mut state, &health_of(Health::Lost, &[2])).unwrap();
    assert_eq!(to.voters, ids(&[3]));
    assert!(state.shards[&shard].includes(NodeId(2)));
    apply(&mut state, ClusterCommand::FinishMove { shard, to }).unwrap();
    assert!(!state.shards[&shard].includes(NodeId(2)));
}

#[test]
fn draining_the_second_node_of_a_cluster_cancels_the_copy_to_it() {
    let mut state = cluster(&[(1, ACTIVE, "", ""), (2, ACTIVE, "", "")], &[&[1]]);
    let copy = begin_move(&mut state, &ClusterHealth::default()).unwrap();
    assert_eq!(copy.to.voters, ids(&[1, 2]));
    drain(&mut state, &[2]);
    let cancelled = next_move(&state, &ClusterHealth::default()).unwrap();
    assert_eq!(cancelled.to.voters, ids(&[1]));
}

#[test]
fn a_membership_group_with_enough_voters_does_not_ask_for_a_node() {
    let state = in_regions(&[""; 5], 1, &[]);
    let reasons = postponed(&state, &health_of(Health::Lost, &[3]), &ids(&[1, 2, 4, 5]));
    assert_eq!(reasons, [Postponed::NotDue(NodeId(3))].into());
}
