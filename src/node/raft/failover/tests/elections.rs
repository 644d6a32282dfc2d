//! When a node campaigns.

use super::*;
use crate::cluster::{
    member::{Incarnation, Location, NodeInfo},
    state::{ClusterState, MemberRecord, MemberState},
};

/// When the nodes 2 and 3 campaign after node 1 has fallen silent, if `prepare` has changed both.
fn turns(prepare: impl Fn(&mut Scenario)) -> [Option<u64>; 2] {
    [N2, N3].map(|me| {
        let mut node = Scenario::started(me);
        prepare(&mut node);
        node.elect(N1, 1);
        node.run(1000);
        node.silent.insert(N1);
        node.until_campaign()
    })
}

/// Each node is in a region of its own, and the regions are preferred in this order.
fn preferring(nodes: [NodeId; 3]) -> Arc<ClusterState> {
    let region = |node| format!("region-{node}");
    let record = |node| MemberRecord {
        member_state: MemberState::Active,
        member: Member::default(),
        incarnation: Incarnation(1),
        info: Some(NodeInfo {
            location: Location { region: region(node), zone: String::new() },
            program: String::new(),
            versions: Default::default(),
        }),
        since: 0,
    };
    Arc::new(ClusterState {
        nodes: nodes.map(|node| (node, record(node))).into(),
        voting_regions: nodes.map(region).into(),
        ..ClusterState::default()
    })
}

#[test]
fn a_follower_of_a_live_leader_only_routes_to_it() {
    let mut node = Scenario::started(N2);
    node.elect(N1, 1);
    assert_eq!(node.run(HORIZON_MS), [Action::Route(Destination::Leader(N1))]);
    assert!(node.failover.has_steady_leader(&node.view()));

    node.silent.insert(N1);
    assert_eq!(node.until(|node| !node.failover.has_steady_leader(&node.view())), Some(150));
}

#[test]
fn a_leader_reports_its_election_once_and_sends_a_heartbeat_each_second_or_when_nodes_change() {
    let mut node = Scenario::started(N1);
    node.elect(N1, 7);
    let elected = Action::Report(Event::Elected { term: 7 });
    let routed = Action::Route(Destination::Leader(N1));
    assert_eq!(node.tick(), [elected, Action::SendHeartbeat, routed]);
    assert_eq!(node.run(3500), [Action::SendHeartbeat; 3]);

    node.local.node.liveness_changed = true;
    assert_eq!(node.tick(), [Action::SendHeartbeat]);
}

#[test]
fn the_voters_campaign_in_turn_and_shards_spread_over_them() {
    assert_eq!(turns(|_| {}), [Some(300), Some(380)]);
    assert_eq!(turns(|node| node.group = ShardId(1)), [Some(380), Some(300)]);
}

#[test]
fn a_voter_in_a_preferred_region_campaigns_first_in_every_shard() {
    for shard in 0..3 {
        let turns = turns(|node| {
            node.group = ShardId(shard);
            node.local.cluster = preferring([N1, N3, N2]);
        });
        assert_eq!(turns, [Some(380), Some(300)], "shard {shard}");
    }
}

#[test]
fn distant_voters_wait_longer_for_the_leader_and_for_each_other() {
    assert_eq!(turns(|node| node.set_round_trip(100)), [Some(500), Some(730)]);
}

#[test]
fn a_voter_on_standby_campaigns_last_and_nobody_waits_for_it() {
    let turns = turns(|node| match node.raft.me {
        N2 => node.local.node.is_on_standby = true,
        _ => node.peer(N2).fitness = Fitness::Follower,
    });
    assert_eq!(turns, [Some(450), Some(300)]);
}

#[test]
fn a_voter_campaigns_last_for_half_a_minute_after_a_local_alarm() {
    let turn = |recovered_for_ms| {
        let mut node = Scenario::follower(N2);
        node.local.condition = Condition::Deleted;
        node.tick();
        node.local.condition = Condition::Confirmed;
        node.run(recovered_for_ms);
        node.silent.insert(N1);
        node.until_campaign()
    };
    assert_eq!([29_000, 30_000].map(turn), [Some(450), Some(300)]);
}

#[test]
fn a_restarted_voter_campaigns_last_unless_the_group_has_never_had_a_leader() {
    let turn = |term| {
        let mut node = Scenario::started(N1);
        node.raft.term = term;
        node.until_campaign()
    };
    assert_eq!([0, 1].map(turn), [Some(10), Some(240)]);
}

#[test]
fn learners_refused_nodes_and_damaged_replicas_never_campaign() {
    assert_eq!(turns(|node| node.raft.members = members(&[&[N1, N3]])), [None, Some(300)]);
    assert_eq!(turns(|node| node.local.node.is_refused = true), [None, None]);
    assert_eq!(turns(|node| node.local.condition = Condition::Damaged("bad".into())), [None, None]);
}

#[test]
fn a_leader_that_answers_pings_but_stops_saying_that_it_leads_is_replaced() {
    let mut node = Scenario::follower(N2);
    node.peer(N1).leads.clear();
    node.peer(N1).fitness = Fitness::Stalled;
    assert_eq!(node.until_campaign(), Some(300));
}

#[test]
fn a_campaign_waits_a_second_while_a_node_that_this_one_does_not_follow_claims_to_lead() {
    let mut node = Scenario::follower(N2);
    node.silent.insert(N1);
    node.claim(N3, read_point(10));
    assert_eq!(node.until_campaign(), Some(1300));
    assert_eq!(node.destination, Destination::Leader(N3));
}

#[test]
fn one_pre_vote_runs_at_a_time_and_a_failed_one_is_repeated_after_a_pause() {
    let mut node = Scenario::follower(N2);
    node.silent.insert(N1);
    assert_eq!(node.run(2000), [Action::StartPreVote(node.raft.vote)]);

    node.local.pre_vote = PreVote::Ended;
    assert_eq!(node.until_campaign(), Some(60));
}

#[test]
fn elections_without_a_winner_back_off_until_there_is_a_leader_again() {
    let lose_election = |node: &mut Scenario| {
        node.vote_for(N2);
        node.local.pre_vote = PreVote::Ended;
        node.until_campaign().unwrap()
    };
    let mut node = Scenario::follower(N2);
    node.silent.insert(N1);
    node.until_campaign();
    assert_eq!([(); 5].map(|()| lose_election(&mut node)), [160, 310, 610, 1210, 1210]);

    node.elect(N3, 10);
    assert_eq!(node.tick(), [Action::Route(Destination::Leader(N3)), Action::AbortPreVote]);

    node.silent.insert(N3);
    node.until_campaign();
    assert_eq!(lose_election(&mut node), 160);
}

#[test]
fn a_candidate_stands_back_if_a_rival_asks_for_its_vote_during_the_pre_vote() {
    let has_rival = |meanwhile: fn(&mut Scenario)| {
        let mut node = Scenario::follower(N2);
        node.silent.insert(N1);
        node.until_campaign();
        let candidacy = node.failover.candidacy(node.raft.vote);
        meanwhile(&mut node);
        node.failover.has_rival(&node.raft, candidacy)
    };
    assert!(has_rival(|node| assert_eq!(node.vote_request(N3), Verdict::Consider)));
    assert!(has_rival(|node| node.vote_for(N3)));
    assert!(!has_rival(|node| assert_eq!(node.pre_vote(N3), Verdict::Consider)));
}

#[test]
fn a_transfer_that_nobody_takes_ends_in_an_election() {
    let mut leader = Scenario::leader(N1);
    leader.failover.on_transfer(1);
    assert!(!leader.leads(), "openraft accepts no more writes in this term");
    assert_eq!(leader.pre_vote(N3), Verdict::Consider);

    // The followers need not wait until they miss the leader.
    let mut follower = Scenario::follower(N2);
    follower.failover.on_transfer(1);
    assert_eq!(follower.vote_request(N3), Verdict::Consider);

    leader.elect(N1, 2);
    assert!(leader.leads(), "the transfer ends with its term");
}
