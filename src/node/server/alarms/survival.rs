//! Computes the cluster's remaining fault tolerance: how many more nodes it can lose, and whether
//! it can lose a zone or a region. The cluster survives a loss if every shard and the membership
//! group keep a quorum.

use std::collections::{BTreeMap, BTreeSet};

use oncekey_api::alarm::Survival;
use oncekey_types::NodeId;

use super::{
    view::{ClusterView, FailureDomain, GroupView},
    words::{list, printable},
};

/// The smallest number of failure domains over which voters must be spread to survive the loss of
/// any one.
pub(super) const PLACES_MIN: usize = 3;

/// Works out how many more nodes the cluster can lose, and whether it can lose any one zone or
/// region. Returns `None` on a node that is not a member, because such a node cannot know.
pub(crate) fn survival(view: &ClusterView) -> Option<Survival> {
    if !view.is_member() {
        return None;
    }

    // The group with the fewest spare voters decides. `None` sorts first, so it is the minimum if
    // any group lacks a quorum.
    let Some(nodes) = view.groups.iter().map(|group| spare_voters(view, group)).min().flatten()
    else {
        return Some(survives_nothing(
            "the cluster survives no further loss: it already lacks a quorum",
        ));
    };
    if nodes == 0 {
        let tight = view.groups.iter().filter(|group| spare_voters(view, group) == Some(0));
        let needed: BTreeSet<NodeId> = tight.flat_map(|group| view.healthy_voters(group)).collect();
        let needed = list(needed, "or");
        return Some(survives_nothing(&format!(
            "the cluster has a quorum, but does not survive the loss of node {needed}"
        )));
    }

    let fatal_regions = fatal_domains(view, FailureDomain::Region);
    let fatal_zones = fatal_domains(view, FailureDomain::Zone);
    let region = fatal_regions.is_empty();
    let zone = region || fatal_zones.is_empty();

    // The summary names the largest loss that the cluster survives, and the regions or zones whose
    // loss it would not survive.
    let any_nodes =
        if nodes == 1 { "any one node".to_owned() } else { format!("any {nodes} nodes") };
    let losses = if region {
        format!("any one region, or of {any_nodes}")
    } else if zone {
        let caveat = caveat(view, FailureDomain::Region, &fatal_regions).unwrap_or_default();
        format!("any one zone, or of {any_nodes}{caveat}")
    } else {
        let of_zones = caveat(view, FailureDomain::Zone, &fatal_zones);
        let caveat = of_zones.or_else(|| caveat(view, FailureDomain::Region, &fatal_regions));
        format!("{any_nodes}{}", caveat.unwrap_or_default())
    };
    let summary = printable(&format!("the cluster survives the loss of {losses}"));
    Some(Survival { region, zone, nodes, summary })
}

fn survives_nothing(summary: &str) -> Survival {
    Survival { region: false, zone: false, nodes: 0, summary: summary.to_owned() }
}

/// Returns how many healthy voters `group` can lose, or `None` if it already lacks a quorum. An
/// election changes nothing about that, and a group that stays without a leader has its own alarm.
fn spare_voters(view: &ClusterView, group: &GroupView) -> Option<usize> {
    view.healthy_voters(group).len().checked_sub(group.quorum())
}

/// Returns the regions or zones whose loss would leave some group without a quorum.
///
/// A node without a configured location may be anywhere, so we assume that it is lost with every
/// domain. Such nodes also form a domain of their own, which is `None` in the result.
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

/// Returns the clause of the summary that lists the `fatal` failure domains (", but not of zone
/// a"), or `None` if none of them has a name. If the nodes span fewer than three domains, no
/// placement of voters can survive the loss of every single one. The clause then says so, because
/// there may be no alarm that tells the operator.
fn caveat(
    view: &ClusterView,
    domain: FailureDomain,
    fatal: &BTreeSet<Option<String>>,
) -> Option<String> {
    let names: Vec<_> = fatal.iter().flatten().collect();
    if names.is_empty() {
        return None;
    }

    let mut clause = format!(", but not of {domain} {}", list(names, "or"));
    if !view.could_spread(PLACES_MIN, domain) {
        clause += &format!("; that takes voters in three {domain}s");
    }
    Some(clause)
}
