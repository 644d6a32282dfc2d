//! Keeps this device's keys, and its user's device list, on the servers.
//!
//! `status` reads what the servers have, `write` changes the device's keys, and `devices` changes the list. `maintain`
//! finds out what is due and does it, `background` repeats that, and `report` tells the servers why handshakes fail.

mod background;
mod devices;
mod error;
mod maintain;
mod report;
mod status;
mod write;

pub use error::WriteError;
pub use maintain::MaintenanceResult;
pub use status::StatusReport;
