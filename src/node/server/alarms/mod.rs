//! The one list of what is wrong with the cluster. The status page, `oncekey cluster status` and
//! the metric `oncekey_alarm` only show this list, and have no rules of their own. Prometheus
//! alerts on the metric, and adds alerts for what no node can know.
//!
//! A node computes the list on demand, without asking other nodes, so the list is also available
//! without a quorum. [`view`] collects what the node knows, and [`cluster`] and [`survival`] are
//! pure functions of that view. Some problems are visible to only one node, such as its failed
//! requests or the answers of the witnesses. Each node checks for those every second ([`local`],
//! [`trends`]), and puts the result into its report, which all other nodes fetch.
//!
//! A node also raises an alarm when it lacks information: when it is not a member, cannot reach
//! another node, or gets no reports from another node. So an empty list means that all is well, and
//! never that nothing is known.
//!
//! The list describes the present moment. Prometheus alerts only when an alarm has lasted for a
//! while, so that an election wakes nobody.
//!
//! To add an alarm, declare it in [`kind`], give it a section in `docs/operate/runbook.md`, and
//! raise it in [`cluster`] or [`local`].

mod cluster;
mod kind;
mod local;
mod survival;
#[cfg(test)]
mod tests;
mod trends;
mod view;
mod words;

pub(crate) use self::{
    cluster::alarms, kind::AlarmKind, local::watch, survival::survival, view::ClusterView,
    words::printable,
};
