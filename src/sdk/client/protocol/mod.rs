//! The rules that a device follows, without I/O: time and random numbers are arguments.
//!
//! * `device` builds the requests that change a device's keys on the servers, and `write` has what
//!   the device stores of them.
//! * `pool_plan` says how many one-time prekeys to keep on the servers.
//! * `progress` detects a rollback of the servers.
//! * `packet` has the formats that messengers exchange.
//! * `pairing` and `qr` carry keys and safety numbers from one screen to another device.
//!
//! The types that decisions about trust need are in [`oncekey_trust::protocol`].
//! Code that needs the key store or a server belongs in `flows`.

mod device;
pub(crate) mod packet;
mod pairing;
mod pool_plan;
mod progress;
#[cfg(feature = "qr")]
pub mod qr;
mod write;

pub(crate) use device::PrepareError;
pub use device::{Device, Lifetimes, PoolRefill, Refill, Registration, Signing};
pub use pairing::{PairingCode, PairingCodeError};
pub use pool_plan::{Demand, PoolPlan};
pub(crate) use progress::{Progress, has_id_up_to};
pub use write::{DeviceState, PreparedWrite};
pub(crate) use write::{HeldSignedPreKey, PendingWrite, WriteKind, WriteOutcome};
