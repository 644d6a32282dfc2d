//! Holds the placement against a search of all placements, after any history of the cluster.

use super::*;

#[derive(Clone, Debug)]
enum Event {
    Join {
        region: String,
        zone: String,
    },
    /// The index chooses among the active nodes, here and below.
    Drain(prop::sample::Index),
    /// A node restarts with other labels.
    Relabel {
        node: prop::sample::Index,
        region: String,
        zone: String,
    },
    NameRegions(Vec<&'static str>),
    Split,
    RaiseReplicas,
    /// So many moves begin, and are overtaken by the next event.
    BeginMoves(usize),
    Settle,
}

fn event() -> impl Strategy<Value = Event> {
    let node = any::<prop::sample::Index>;
    let named = prop::sample::subsequence(vec!["a", "b", "c", "d"], 0..=4).prop_shuffle();
    prop_oneof![
        4 => location().prop_map(|(region, zone)| Event::Join { region, zone }),
        2 => node().prop_map(Event::Drain),
        1 => (node(), location()).prop_map(|(node, (region, zone))| Event::Relabel { node, region, zone }),
        1 => named.prop_map(Event::NameRegions),
        1 => Just(Event::RaiseReplicas),
        1 => Just(Event::Split),
        2 => (1..3usize).prop_map(Event::BeginMoves),
        3 => Just(Event::Settle),
    ]
}

/// Most nodes are in the first regions, so that layouts are uneven.
fn location() -> impl Strategy<Value = (String, String)> {
    ("a|a|a|b|b|c|d", "[xyz]")
}

struct Model {
    state: ClusterState,
    membership: BTreeSet<NodeId>,
}

impl Model {
    fn form(locations: &[(String, String)], replicas: u16) -> Self {
        let nodes =
            (1..).zip(locations).map(|(id, (region, zone))| (id, ACTIVE, &**region, &**zone));
        let nodes: Vec<_> = nodes.collect();
        let first: Vec<u64> = nodes.iter().map(|(id, ..)| *id).take(replicas.into()).collect();
        let mut state = cluster(&nodes, &[&first]);
        state.cluster.as_mut().unwrap().replicas = replicas;
        Self { state, membership: ids(&first) }
    }

    fn undergo(&mut self, event: Event) {
        let state = &mut self.state;
        let active: Vec<_> = state.active().collect();
        match event {
            Event::Join { region, zone } => {
                let id = NodeId(u64::try_from(state.nodes.len()).unwrap() + 1);
                state.nodes.insert(id, node(ACTIVE, &region, &zone));
            }
            Event::Drain(index) if active.len() > 1 => drain(state, &[index.get(&active).0]),
            Event::Relabel { node: index, region, zone } => {
                state.nodes.insert(*index.get(&active), node(ACTIVE, &region, &zone));
            }
            Event::NameRegions(regions) => {
                let regions = regions.into_iter().map(str::to_owned).collect();
                // Regions that have too few nodes are refused.
                let _ = apply(state, ClusterCommand::SetVotingRegions { regions });
            }
            Event::Split => {
                let current = new_replicas(state, &BTreeSet::new());
                state.shards.insert(ShardId(state.shard_count()), Placement::new(current));
            }
            Event::RaiseReplicas => {
                // It is refused if the nodes are too few or badly spread.
                let _ = apply(state, ClusterCommand::RaiseReplicas { replicas: 5 });
            }
            Event::BeginMoves(count) => {
                for _ in 0..count {
                    begin_move(state, &ClusterHealth::default());
                }
            }
            Event::Settle => self.settle(&ClusterHealth::default()),
            Event::Drain(_) => {}
        }
    }

    fn settle(&mut self, health: &ClusterHealth) {
        // The moves that are in progress finish unless they are cancelled first.
        while begin_move(&mut self.state, health).is_some() {}
        for placement in self.state.shards.values_mut() {
            *placement = Placement::new(placement.wanted().clone());
        }
        settle_with(&mut self.state, health);
        self.membership = membership_with(&self.state, health, &self.membership);
    }

    fn groups(&self) -> impl Iterator<Item = &BTreeSet<NodeId>> {
        let shards = self.state.shards.values().map(|placement| &placement.current.voters);
        shards.chain([&self.membership])
    }

    /// The nodes that the operator lets vote. Fewer than three named regions confine the voters if
    /// they can.
    fn eligible(&self, voters: usize) -> Vec<NodeId> {
        let inside = || self.state.active().filter(|node| !self.state.is_outside(*node));
        match self.state.voting_regions.len() {
            1 | 2 if inside().count() >= voters => inside().collect(),
            1 | 2 => Vec::new(),
            _ => self.state.active().collect(),
        }
    }

    /// Whether a group that has `voters` keeps a quorum without any one `place`.
    fn survives<P: PartialEq>(voters: &BTreeSet<NodeId>, place: impl Fn(NodeId) -> P) -> bool {
        voters.iter().all(|lost| {
            let left = voters.iter().filter(|voter| place(**voter) != place(*lost));
            2 * left.count() > voters.len()
        })
    }

    /// Whether any `size` of the `nodes` survive the loss of a `place`.
    fn could_survive<P: PartialEq>(
        nodes: &[NodeId],
        size: usize,
        place: impl Fn(NodeId) -> P,
    ) -> bool {
        let masks = (0..1u32 << nodes.len()).filter(|mask| mask.count_ones() as usize == size);
        let chosen = |mask: u32| (0..).zip(nodes).filter(move |(bit, _)| mask >> bit & 1 == 1);
        let mut subsets = masks.map(|mask| chosen(mask).map(|(_, node)| *node).collect());
        subsets.any(|voters| Self::survives(&voters, &place))
    }

    /// The sizes that a group may have. The number of a shard's voters is the operator's choice if
    /// there are enough nodes.
    fn sizes(&self, voters: &BTreeSet<NodeId>) -> Vec<usize> {
        let nodes = self.state.active().count();
        match usize::from(self.state.replicas()) {
            _ if std::ptr::eq(voters, &self.membership) => vec![3, 5],
            replicas if replicas <= nodes => vec![replicas],
            _ => vec![3, nodes],
        }
    }

    fn assert_survives_what_it_could(&self) {
        let state = &self.state;
        let region = |node| state.region(node);
        let zone = |node| state.location(node);
        for voters in self.groups() {
            assert!(voters.is_subset(&state.active().collect()), "{voters:?} in {state:#?}");
            for size in self.sizes(voters) {
                let mut nodes = self.eligible(size);
                if Self::could_survive(&nodes, size, region) {
                    assert!(Self::survives(voters, region), "{voters:?} in {state:#?}");
                }
                // A zone is not worth a voter outside the voting regions.
                nodes.retain(|node| !state.is_outside(*node));
                if Self::could_survive(&nodes, size, zone) {
                    assert!(Self::survives(voters, zone), "{voters:?} in {state:#?}");
                }
            }
        }
    }
}

fn history() -> impl Strategy<Value = (Vec<(String, String)>, u16, Vec<Event>)> {
    let replicas = prop::sample::select(vec![3, 3, 5]);
    (prop::collection::vec(location(), 1..8), replicas, prop::collection::vec(event(), 0..12))
}

fn after((locations, replicas, events): (Vec<(String, String)>, u16, Vec<Event>)) -> Model {
    let mut model = Model::form(&locations, replicas);
    events.into_iter().for_each(|event| model.undergo(event));
    model
}

proptest! {
    #[test]
    fn prop_every_group_survives_what_the_layout_allows(history in history()) {
        let mut model = after(history);
        model.settle(&ClusterHealth::default());
        model.assert_survives_what_it_could();
    }

    #[test]
    #[ignore = "slow"]
    fn prop_groups_with_a_quorum_get_all_their_voters_back_and_use_nodes_that_return(
        history in history(),
        lost in prop::collection::btree_set(1..10u64, 1..4),
    ) {
        let mut model = after(history);
        model.settle(&ClusterHealth::default());
        let lost: Vec<_> = lost.into_iter().collect();
        let health = health_of(Health::LongDead, &lost);
        let live = |voters: &BTreeSet<NodeId>| voters.difference(&ids(&lost)).count();
        let had_quorum: Vec<_> = model.groups().map(|voters| 2 * live(voters) > voters.len()).collect();
        model.settle(&health);
        let live_nodes = live(&model.state.active().collect());
        for (voters, _) in model.groups().zip(had_quorum).filter(|(_, had_quorum)| *had_quorum) {
            prop_assert!(live_nodes < voters.len() || live(voters) == voters.len(), "{voters:?} in {:#?}", model.state);
            prop_assert!(live(voters) >= live_nodes.min(3));
        }
        model.settle(&ClusterHealth::default());
        model.assert_survives_what_it_could();
    }
}
