//! Which other nodes are alive, and the pings that show it.

pub(crate) mod detector;
pub(crate) mod messages;
pub(crate) mod peer_table;
pub(crate) mod pings;
pub(crate) mod round_trip;
pub(crate) mod timing;
