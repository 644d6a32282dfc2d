//! Plans only when something has changed, and never on the threads that answer heartbeats.
//!
//! A plan weighs every move of every voter to every node. In the largest cluster, those are some 50,000 moves.

use std::{collections::BTreeSet, sync::Arc};

use oncekey_types::NodeId;

use super::{Move, Postponed, next_move, postponed};
use crate::{
    cluster::state::ClusterState, environment::Blocking, membership::health::ClusterHealth,
};

/// Everything that a [`RebalancePlan`] depends on.
#[derive(PartialEq, Eq)]
pub(crate) struct Inputs {
    pub(crate) state: Arc<ClusterState>,
    pub(crate) health: ClusterHealth,
    pub(crate) membership_voters: BTreeSet<NodeId>,
}

#[derive(Clone)]
pub(crate) struct RebalancePlan {
    pub(crate) next_move: Option<Move>,
    pub(crate) postponed: BTreeSet<Postponed>,
}

impl RebalancePlan {
    fn new(Inputs { state, health, membership_voters }: &Inputs) -> Self {
        Self {
            next_move: next_move(state, health),
            postponed: postponed(state, health, membership_voters),
        }
    }
}

#[derive(Default)]
pub(crate) struct PlanCache {
    last: Option<(Inputs, RebalancePlan)>,
}

impl PlanCache {
    /// The plan for `inputs`; none if planning panicked.
    pub(crate) async fn get(
        &mut self,
        inputs: Inputs,
        blocking: &Blocking,
    ) -> Option<RebalancePlan> {
        if let Some((planned_from, plan)) = &self.last
            && *planned_from == inputs
        {
            return Some(plan.clone());
        }
        let search = move || (RebalancePlan::new(&inputs), inputs);
        let (plan, inputs) = blocking.compute(search).await.ok()?;
        self.last = Some((inputs, plan.clone()));
        Some(plan)
    }
}
