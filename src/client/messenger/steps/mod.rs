//! The rules of a messenger. Each method of [`Step`] runs inside one transaction.
//!
//! `trust` says which devices may get texts and be believed. `sending` and `receiving` move messages between the queues
//! and the ratchets, `own` keeps the user's devices and contacts informed, and `upkeep` ends what is too old.

mod own;
mod receiving;
mod sending;
mod step;
mod trust;
mod upkeep;

pub(super) use own::USERS_MAX;
pub(super) use receiving::Verdict;
pub(super) use sending::Wanted;
pub(super) use step::{Local, Step};
pub(super) use trust::{Checked, Kind};
