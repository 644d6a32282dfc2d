//! Which candidates a node considers, and when it holds its log for them.

use super::*;

const REFUSED: [Verdict; 2] = [Verdict::Refuse; 2];
const CONSIDERED: [Verdict; 2] = [Verdict::Consider; 2];

/// The verdicts on a pre-vote and on a vote request.
fn verdicts(node: &mut Scenario, candidate: NodeId) -> [Verdict; 2] {
    [node.pre_vote(candidate), node.vote_request(candidate)]
}

fn is_held(node: &Scenario) -> bool {
    node.failover.is_log_held(&node.view(), &Vote::new_committed(1, N1))
}

/// Node 2, which has just begun to miss its leader.
fn leaderless() -> Scenario {
    let mut node = Scenario::follower(N2);
    node.peer(N1).leads.clear();
    node.run(300);
    node
}

#[test]
fn a_follower_votes_for_another_node_only_when_it_misses_its_leader() {
    let mut node = Scenario::follower(N2);
    assert_eq!(verdicts(&mut node, N1), CONSIDERED, "the leader itself may campaign again");

    node.silent.insert(N1);
    node.run(290);
    assert_eq!(verdicts(&mut node, N3), REFUSED);
    node.tick();
    assert_eq!(verdicts(&mut node, N3), CONSIDERED);
}

#[test]
fn a_follower_whose_leader_refuses_connections_votes_at_once() {
    let mut node = Scenario::follower(N2);
    node.peer(N1).unreachable = Some("connection refused".to_owned());
    assert_eq!(verdicts(&mut node, N3), CONSIDERED);
}

#[test]
fn a_leader_votes_for_another_node_only_without_a_live_majority_of_each_voter_set() {
    let verdicts_without = |silent: &[NodeId], voter_sets: &[&[NodeId]]| {
        let mut node = Scenario::leader(N1);
        node.raft.members = members(voter_sets);
        node.silent.extend(silent);
        node.run(300);
        node.vote_request(N3)
    };
    assert_eq!(verdicts_without(&[N2], &[&[N1, N2, N3]]), Verdict::Refuse);
    assert_eq!(verdicts_without(&[N2, N3], &[&[N1, N2, N3]]), Verdict::Consider);
    assert_eq!(verdicts_without(&[N2], &[&[N1, N2, N3], &[N1, N2]]), Verdict::Consider);
}

#[test]
fn a_leader_with_an_alarm_votes_for_its_successor() {
    let mut node = Scenario::leader(N1);
    assert_eq!(verdicts(&mut node, N3), REFUSED);
    node.local.applies = HANGING;
    node.next_alarm();
    assert_eq!(verdicts(&mut node, N3), CONSIDERED);
}

#[test]
fn a_node_whose_log_hangs_votes_for_nobody() {
    let mut node = leaderless();
    node.writes = HANGING;
    node.run(3000);
    assert_eq!(verdicts(&mut node, N3), REFUSED);
}

#[test]
fn a_candidate_that_this_node_cannot_reach_gets_no_pre_vote() {
    let mut node = leaderless();
    node.peer(N3).unreachable = Some("no route".to_owned());
    assert_eq!(verdicts(&mut node, N3), [Verdict::Refuse, Verdict::Consider]);
    assert!(!is_held(&node));
}

#[test]
fn pre_votes_hold_the_log_for_at_most_half_of_the_time() {
    let mut node = leaderless();
    let mut changes = Vec::new();
    for ms in (0..1000).step_by(10) {
        let was_held = changes.len() % 2 == 1;
        node.pre_vote(N3);
        if is_held(&node) != was_held {
            changes.push(ms);
        }
        node.tick();
    }
    assert_eq!(changes, [0, 300, 610, 910]);
}

#[test]
fn a_held_log_accepts_a_new_leader_and_the_old_one_once_it_is_back() {
    let mut node = leaderless();
    node.pre_vote(N3);
    assert!(is_held(&node));
    assert!(!node.failover.is_log_held(&node.view(), &Vote::new_committed(2, N3)));

    node.claim(N1, read_point(10));
    node.tick();
    assert!(!is_held(&node));
}
