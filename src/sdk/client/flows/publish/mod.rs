//! Keeps this device's keys, and its user's device list, on the servers.
//!
//! Each file calls only those before it:
//!
//! 1. `status` reads what the servers have, and `report` tells them of failed handshakes.
//! 2. `own_list` reads and uploads the user's device list, and `events` listens to the servers.
//! 3. `write` stores and sends one request that changes the device's keys. Its `Writer` holds the
//!    lock that serializes such requests.
//! 4. `pools` uploads one-time prekeys, `registration` registers the device and repairs a rollback
//!    of the servers, and `reset` replaces the account key.
//! 5. `publisher` has the [`Publisher`], which decides what is due. `account` has its methods for
//!    the user's devices and keys, and `refill` runs it when first messages have used prekeys.

mod account;
mod error;
mod events;
pub(crate) mod own_list;
mod pools;
mod publisher;
mod refill;
mod registration;
pub(super) mod report;
mod reset;
pub(super) mod status;
mod write;

pub use error::WriteError;
pub use pools::Pools;
pub use publisher::MaintenanceResult;
pub(crate) use publisher::{PollOutcome, Publisher, Rotation};
pub(crate) use refill::Refiller;
