//! Keeps this device's keys on the servers.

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
