//! The one list of what is wrong with the cluster. The status page, `oncekey cluster status`, the metric
//! `oncekey_alarm` and the alerts of Prometheus only show it.
//!
//! Every node computes the list whenever it is asked, from what it knows already, so it also answers without a quorum.
//! [`view`] collects that knowledge, and [`cluster`] and [`survival`] are pure functions of it. Some things only one
//! node can know, such as its failed requests or the answers of the witnesses. It checks them every second ([`local`],
//! [`trends`]) and puts the result into the report that all other nodes fetch.
//!
//! What a node does not know is an alarm, too: it is not a member, it does not reach a node, or it gets no reports from
//! one. So an empty list means that all is well, and not that nothing is known.
//!
//! The list describes this moment. Prometheus waits until an alarm has lasted, so that an election wakes nobody.
//!
//! To add an alarm, declare it in [`kind`], give it a section in `docs/operate/runbook.md`, and raise it in [`cluster`] or
//! [`local`].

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
