//! When a slow leader goes on standby.

use super::*;

const FOUND_SLOW: Action = Action::Report(Event::FoundSlow);

/// Lets the leader commit five entries that take two seconds each. Returns how often it has found
/// itself slow.
fn commit_slowly(node: &mut Scenario) -> usize {
    let mut actions = Vec::new();
    for _ in 0..5 {
        let index = node.raft.applied_index() + 1;
        node.raft.last_log = Some(index);
        actions.extend(node.run(2000));
        node.raft.committed = entry(index);
        node.raft.applied = entry(index);
    }
    actions.into_iter().filter(|action| *action == FOUND_SLOW).count()
}

#[test]
fn a_slow_leader_stands_by_for_ten_minutes_and_serves_until_another_takes_over() {
    let mut node = Scenario::leader(N1);
    assert_eq!(commit_slowly(&mut node), 1);
    assert!(node.leads());

    let fitness_after = |seconds| node.failover.fitness(node.now + Duration::from_secs(seconds));
    assert_eq!([0, 590, 600].map(fitness_after), [Fitness::Slow, Fitness::Slow, Fitness::Leader]);
}

#[test]
fn a_slow_leader_goes_on_if_the_others_are_no_fit_majority_or_one_of_them_stands_by() {
    let mut node = Scenario::leader(N1);
    node.peer(N2).fitness = Fitness::Follower;
    assert_eq!(commit_slowly(&mut node), 0);

    let mut node = Scenario::leader(N1);
    let slow = Peer { fitness: Fitness::Slow, ..Peer::default() };
    node.peers.insert(NodeId(4), slow);
    assert_eq!(commit_slowly(&mut node), 0);
}

#[test]
fn a_follower_is_never_found_slow() {
    assert_eq!(commit_slowly(&mut Scenario::follower(N2)), 0);
}

#[test]
fn of_two_slow_nodes_only_the_one_with_the_lower_id_stands_by() {
    let mut node = Scenario::leader(N2);
    commit_slowly(&mut node);

    node.peer(N3).fitness = Fitness::Slow;
    node.tick();
    assert_eq!(node.fitness(), Fitness::Slow);

    node.peer(N1).fitness = Fitness::Slow;
    assert_eq!(node.tick(), [Action::Report(Event::OtherNodeSlow)]);
    assert_eq!(node.fitness(), Fitness::Leader);
}
