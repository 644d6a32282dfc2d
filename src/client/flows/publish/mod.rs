//! Keeps this device's keys, and its user's device list, on the servers.
//!
//! `status` reads what the servers have, `write` changes the device's keys, and `devices` changes the list. `maintain`
//! refills and rotates keys when that is due, `background` runs it regularly, and `report` reports failed handshakes.
//! `access_key` sets the key with which contacts look the user up anonymously. `rollback` repairs what the servers
//! have lost if all of them were started on old disks. `reset` replaces the account key. `refill` uploads
//! one-time prekeys in the background when first messages have used them.
//! `poll` spares an idle device most of its maintenance, and `logout` ends the device.

mod access_key;
mod background;
mod devices;
mod error;
mod kem;
mod logout;
mod maintain;
mod poll;
mod refill;
mod report;
mod reset;
mod rollback;
mod status;
mod write;

pub use error::WriteError;
pub use maintain::MaintenanceResult;
pub(crate) use maintain::Rotation;
pub(crate) use poll::PollOutcome;
pub(crate) use refill::Refiller;
use status::StatusReport;
