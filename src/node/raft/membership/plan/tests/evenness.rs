//! Voters and leaders are nearly even on any number of nodes, however the cluster has come to them.

use oncekey_types::ShardMap;
use proptest::sample::Index;

use super::*;

const NODES_MAX: usize = 32;

/// New nodes go to the regions in turn, and then to their zones.
#[derive(Clone, Copy, Debug)]
struct Layout {
    replicas: u16,
    regions: usize,
    zones: usize,
    /// How many of the regions are named as voting ones.
    voting: usize,
}

const ONE_ZONE: Layout = Layout { replicas: 3, regions: 1, zones: 1, voting: 0 };

#[derive(Clone, Copy, Debug)]
enum Event {
    /// So many nodes join, and the shards split.
    Grow(usize),
    Drain(Index),
}

struct Model {
    layout: Layout,
    state: ClusterState,
}

impl Model {
    /// Three nodes with one shard.
    fn new(layout: Layout) -> Self {
        let mut model = Self { layout, state: cluster(&[], &[ALL]) };
        model.state.cluster.as_mut().unwrap().replicas = layout.replicas;
        model.state.voting_regions = (0..layout.voting).map(|region| region.to_string()).collect();
        model.join(ALL.len());
        model
    }

    fn join(&mut self, count: usize) {
        let Layout { regions, zones, .. } = self.layout;
        let room = NODES_MAX - self.state.active().count();
        for position in (self.state.nodes.len()..).take(count.min(room)) {
            let region = position % regions;
            let zone = position / regions % zones;
            let id = NodeId(u64::try_from(position).unwrap() + 1);
            self.state.nodes.insert(id, node(ACTIVE, &region.to_string(), &zone.to_string()));
        }
        settle(&mut self.state);
    }

    fn undergo(&mut self, event: Event) {
        let active = Vec::from_iter(self.state.active());
        match event {
            Event::Grow(count) => {
                self.join(count);
                split(&mut self.state);
            }
            Event::Drain(_) if active.len() <= self.layout.replicas.into() => {}
            Event::Drain(index) => {
                let leaving = *index.get(&active);
                drain(&mut self.state, &[leaving.0]);
                settle(&mut self.state);
                // It stays in the map, so that its id is not used again.
                self.state.nodes.insert(leaving, node(MemberState::Joining, "", ""));
            }
        }
        settle(&mut self.state);
    }

    /// What each node has when leadership has come to rest. At first, `elect` chooses among the
    /// voters of each shard.
    fn shares(&self, mut elect: impl FnMut(&[u64]) -> u64) -> BTreeMap<NodeId, Share> {
        let state = &self.state;
        let numbers = |nodes: &BTreeSet<NodeId>| Vec::from_iter(nodes.iter().map(|node| node.0));
        let voters = || state.shards.values().map(|placement| &placement.current.voters);
        let elected = Vec::from_iter(voters().map(|voters| elect(&numbers(voters))));
        let leaders = lead(state, &elected, &numbers(&state.active().collect()));
        let map = ShardMap::new(state.shard_count()).unwrap();
        let mut shares = BTreeMap::from_iter(state.active().map(|node| (node, Share::default())));
        for ((shard, voters), leader) in map.shards().zip(voters()).zip(leaders) {
            let size = map.range(shard).width() / map.range(ShardId::FIRST).width();
            shares.get_mut(&NodeId(leader)).unwrap().led += size;
            shares.get_mut(&NodeId(leader)).unwrap().followers.extend(voters);
            for voter in voters {
                shares.get_mut(voter).unwrap().held += size;
            }
        }
        shares
    }

    /// Checks that the nodes of a zone hold equal shares, and that no leader has a follower that is
    /// placed as well and leads two shards fewer.
    fn assert_even(&self, shares: &BTreeMap<NodeId, Share>) {
        let state = &self.state;
        for (node, share) in shares {
            for (other, other_share) in shares {
                if state.location(*node) == state.location(*other) {
                    assert!(share.held <= other_share.held + 1, "voters: {shares:?}");
                }
                if share.followers.contains(other) && state.rank(*node) == state.rank(*other) {
                    assert!(share.led <= other_share.led + 1, "leaders: {shares:?}");
                }
            }
        }
    }
}

/// The users of a node, in units of the smallest shard.
#[derive(Default, Debug)]
struct Share {
    held: u64,
    led: u64,
    /// The voters of the shards that it leads.
    followers: BTreeSet<NodeId>,
}

/// The work of the busiest node and of all nodes, if leading a shard is as much work as holding it.
fn work(shares: &BTreeMap<NodeId, Share>) -> (u64, u64) {
    let of_nodes = || shares.values().map(|share| share.held + share.led);
    (of_nodes().max().unwrap(), of_nodes().sum())
}

#[test]
#[ignore = "slow"]
fn after_growth_the_busiest_node_has_at_most_one_shard_more_than_its_share() {
    for (replicas, nodes) in (4..=NODES_MAX).flat_map(|nodes| [(3, nodes), (5, nodes)]) {
        let mut model = Model::new(Layout { replicas, ..ONE_ZONE });
        model.undergo(Event::Grow(nodes - ALL.len()));
        let shares = model.shares(|voters| voters[0]);
        model.assert_even(&shares);
        let (busiest, all) = work(&shares);
        if model.state.shards.len() > 1 {
            assert!(busiest <= all.div_ceil(nodes.try_into().unwrap()) + 1, "{shares:?}");
        }
    }
}

#[test]
fn a_shard_of_twice_the_size_counts_twice() {
    let mut model = Model::new(ONE_ZONE);
    model.join(1);
    apply(&mut model.state, ClusterCommand::RequestShards { count: Some(5) }).unwrap();
    split_as_requested(&mut model.state);
    settle(&mut model.state);
    for elected in 0..ALL.len() {
        let shares = model.shares(|voters| voters[elected]);
        assert!(shares.values().all(|share| (share.held, share.led) == (6, 2)), "{shares:?}");
    }
}

fn layout() -> impl Strategy<Value = Layout> {
    let regions = prop::sample::select(vec![1, 1, 2, 3, 4, 5]);
    let voting = prop::sample::select(vec![0, 0, 1, 3]);
    (prop::sample::select(vec![3, 5]), regions, 1..=4usize, voting).prop_map(
        |(replicas, regions, zones, voting)| Layout {
            replicas,
            regions,
            zones,
            voting: regions.min(voting),
        },
    )
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        (1..4usize).prop_map(Event::Grow),
        (4..16usize).prop_map(Event::Grow),
        any::<Index>().prop_map(Event::Drain)
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 16, ..ProptestConfig::with_cases(12) })]

    #[test]
    #[ignore = "slow"]
    fn prop_voters_and_leaders_are_even_after_any_joins_and_drains(
        layout in layout(),
        events in prop::collection::vec(event(), 1..5),
        elections in prop::collection::vec(any::<Index>(), NODES_MAX),
    ) {
        let mut model = Model::new(layout);
        for event in events {
            model.undergo(event);
            let mut elections = elections.iter();
            model.assert_even(&model.shares(|voters| *elections.next().unwrap().get(voters)));
        }
    }
}
