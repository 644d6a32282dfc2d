//! Decides when a node campaigns, votes and steps down, and where requests go.

pub(crate) mod alarm;
pub(crate) mod slow_commits;
pub(crate) mod view;
