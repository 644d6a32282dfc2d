//! What a node shows of itself and of its cluster.

pub(crate) mod count;
pub(crate) mod node_status;
pub(crate) mod reports;
