//! Which other nodes are alive, and the pings that show it.

pub(crate) mod detector;
pub(crate) mod pings;
pub(crate) mod round_trip;
