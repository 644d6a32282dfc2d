//! Voters and leaders are even on any number of nodes, however the cluster has come to them.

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

    /// What each node has when leadership has come to rest. At first, `elect` chooses among the voters of each shard.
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
            for voter in voters {
                shares.get_mut(voter).unwrap().held += size;
            }
        }
        shares
    }

    /// The sets of nodes between which regions and zones give no reason for a difference.
    fn peers(&self) -> Vec<Vec<NodeId>> {
        let state = &self.state;
        let mut zones = BTreeMap::<_, BTreeMap<_, Vec<_>>>::new();
        for node in state.active() {
            let Location { region, zone } = state.location(node).unwrap();
            zones.entry(region).or_default().entry(zone).or_default().push(node);
        }
        let mut peers = BTreeMap::<_, Vec<_>>::new();
        for region in zones.values() {
            let mut shape = Vec::from_iter(region.values().map(Vec::len));
            shape.sort_unstable();
            for zone in region.values() {
                let kind = (state.rank(zone[0]), shape.clone(), zone.len());
                peers.entry(kind).or_default().extend(zone);
            }
        }
        peers.into_values().collect()
    }

    fn assert_even(&self, shares: &BTreeMap<NodeId, Share>) {
        let state = &self.state;
        let difference = |nodes: &[NodeId], count: fn(&Share) -> u64| {
            let counts = || nodes.iter().map(|node| count(&shares[node]));
            counts().max().unwrap() - counts().min().unwrap()
        };
        let peers = self.peers();
        for nodes in &peers {
            assert!(difference(nodes, |share| share.held) <= 1, "voters of {nodes:?}: {shares:?}");
        }
        // If every voter led an equal fraction of its shard, leaders would be as even as voters. A flow that has a
        // solution in fractions has one in whole numbers, too.
        let first_rank = state.active().map(|node| state.rank(node)).min();
        let leading = state.active().filter(|node| Some(state.rank(*node)) == first_rank);
        let leading = Vec::from_iter(leading);
        if difference(&leading, |share| share.held) <= 1 {
            assert!(difference(&leading, |share| share.led) <= 1, "leaders: {shares:?}");
        }
        if peers.len() == 1 && state.shards.len() >= shares.len() {
            let (busiest, all) = work(shares);
            let nodes = u64::try_from(shares.len()).unwrap();
            assert!(4 * busiest * nodes <= 5 * all, "over 1.25 times the mean: {shares:?}");
        }
    }
}

/// The users of a node, in units of the smallest shard.
#[derive(Clone, Copy, Default, Debug)]
struct Share {
    held: u64,
    led: u64,
}

/// The work of the busiest node and of all nodes, if leading a shard is as much work as holding it.
fn work(shares: &BTreeMap<NodeId, Share>) -> (u64, u64) {
    let of_nodes = || shares.values().map(|share| share.held + share.led);
    (of_nodes().max().unwrap(), of_nodes().sum())
}

#[test]
#[ignore = "slow"]
fn after_growth_no_placement_would_leave_the_busiest_node_less_work() {
    for (replicas, nodes) in (4..=NODES_MAX).flat_map(|nodes| [(3, nodes), (5, nodes)]) {
        let mut model = Model::new(Layout { replicas, ..ONE_ZONE });
        model.undergo(Event::Grow(nodes - ALL.len()));
        let shares = model.shares(|voters| voters[0]);
        model.assert_even(&shares);
        let (busiest, all) = work(&shares);
        if model.state.shards.len() > 1 {
            assert_eq!(busiest, all.div_ceil(nodes.try_into().unwrap()), "{shares:?}");
        }
    }
}

#[test]
fn leadership_passes_through_a_third_node_if_the_idle_one_shares_no_shard_with_the_busy_one() {
    let nodes = Vec::from_iter((1..=4).map(|id| (id, ACTIVE, "", "")));
    let state = cluster(&nodes, &[ALL, ALL, &[2, 3, 4], &[2, 3, 4]]);
    assert_eq!(lead(&state, &[1, 1, 2, 3], &[1, 2, 3, 4]), [2, 1, 4, 3]);
}

#[test]
fn voters_pass_through_a_third_region_if_no_direct_move_keeps_them_spread() {
    let mut model = Model::new(Layout { regions: 5, ..ONE_ZONE });
    for _ in ALL.len()..12 {
        model.undergo(Event::Grow(1));
        model.assert_even(&model.shares(|voters| voters[0]));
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
