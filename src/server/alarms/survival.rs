//! Says which further losses the cluster survives, so that every shard and the membership group keep a quorum.

use std::collections::{BTreeMap, BTreeSet};

use oncekey_api::alarm::Survival;
use oncekey_types::NodeId;

use super::{
    view::{ClusterView, FailureDomain, GroupView},
    words::{list, printable},
};

/// The smallest number of failure domains over which voters must be spread to survive the loss of any one.
pub(super) const PLACES_MIN: usize = 3;

/// Returns none on a node that is not a member, because such a node cannot know.
pub(crate) fn survival(view: &ClusterView) -> Option<Survival> {
    if !view.is_member() {
        return None;
    }
    let Some(nodes) = view.groups.iter().map(|group| spare_voters(view, group)).min().flatten()
    else {
        return Some(survives_nothing(
            "the cluster survives no further loss: it lacks a quorum already",
        ));
    };
    if nodes == 0 {
        let tight = view.groups.iter().filter(|group| spare_voters(view, group) == Some(0));
        let needed: BTreeSet<NodeId> = tight.flat_map(|group| view.healthy_voters(group)).collect();
        let needed = list(needed, "or");
        return Some(survives_nothing(&format!(
            "the cluster does not survive the loss of node {needed}"
        )));
    }
    let fatal_regions = fatal_domains(view, FailureDomain::Region);
    let fatal_zones = fatal_domains(view, FailureDomain::Zone);
    let region = fatal_regions.is_empty();
    let zone = region || fatal_zones.is_empty();
    let any_nodes =
        if nodes == 1 { "any one node".to_owned() } else { format!("any {nodes} nodes") };
    let losses = if region {
        format!("any one region, or of {any_nodes}")
    } else if zone {
        let limit = limit(view, FailureDomain::Region, &fatal_regions).unwrap_or_default();
        format!("any one zone, or of {any_nodes}{limit}")
    } else {
        let of_zones = limit(view, FailureDomain::Zone, &fatal_zones);
        let limit = of_zones.or_else(|| limit(view, FailureDomain::Region, &fatal_regions));
        format!("{any_nodes}{}", limit.unwrap_or_default())
    };
    let summary = printable(&format!("the cluster survives the loss of {losses}"));
    Some(Survival { region, zone, nodes, summary })
}

fn survives_nothing(summary: &str) -> Survival {
    Survival { region: false, zone: false, nodes: 0, summary: summary.to_owned() }
}

/// How many voters `group` can lose; none if it does not work even now.
fn spare_voters(view: &ClusterView, group: &GroupView) -> Option<usize> {
    view.healthy_voters(group).len().checked_sub(group.quorum()).filter(|_| group.has_leader)
}

/// The failure domains whose loss would leave some group without a quorum. A node without a configured location may
/// be anywhere, so it counts towards every domain, and towards an unnamed one.
fn fatal_domains(view: &ClusterView, domain: FailureDomain) -> BTreeSet<Option<String>> {
    let mut fatal = BTreeSet::new();
    for group in &view.groups {
        let healthy = view.healthy_voters(group);
        let mut voters_by_place = BTreeMap::<_, usize>::new();
        for voter in &healthy {
            *voters_by_place.entry(view.place(*voter, domain)).or_default() += 1;
        }
        let unplaced = voters_by_place.get(&None).copied().unwrap_or_default();
        for (place, voters) in voters_by_place {
            let lost = if place.is_some() { voters + unplaced } else { voters };
            if healthy.len() - lost < group.quorum() {
                fatal.insert(place);
            }
        }
    }
    fatal
}

/// Returns the clause of the summary that lists the `fatal` failure domains, or `None` if none of them has a name. If
/// no placement would do better, no alarm is raised, so this clause also tells the operator why.
fn limit(
    view: &ClusterView,
    domain: FailureDomain,
    fatal: &BTreeSet<Option<String>>,
) -> Option<String> {
    let names: Vec<_> = fatal.iter().flatten().collect();
    if names.is_empty() {
        return None;
    }
    let mut limit = format!(", but not of {domain} {}", list(names, "or"));
    if !view.could_spread(PLACES_MIN, domain) {
        limit += &format!("; that takes voters in three {domain}s");
    }
    Some(limit)
}
