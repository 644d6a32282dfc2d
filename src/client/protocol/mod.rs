//! The rules that a device follows, without I/O: time and random numbers are arguments.
//!
//! * `device` makes the writes of a device, and `write` says what their refusals mean. `pool_plan` says how many
//!   one-time prekeys to keep on the servers, and `signer` signs requests. `progress` detects a rollback of the servers.
//! * `clock` decides which time has certainly been reached.
//! * `wire` parses bundles, and `device_list` parses, compares and makes signed device lists.
//! * `change` defines the changes of trust that a user is told about, and `statement` what a user's devices tell each other.
//!   `encoding` serializes the keys in both.
//! * `packet` has the formats that messengers exchange, and `reason` why a message may not arrive.
//! * `pairing`, `contact_code` and `qr` carry keys and safety numbers from one screen to another device.
//!
//! Code that needs the key store or a server belongs in `flows`.

mod backoff;
mod change;
mod clock;
mod contact_code;
mod device;
mod device_list;
pub(crate) mod encoding;
mod ids;
pub(crate) mod packet;
mod pairing;
mod pool_plan;
mod progress;
#[cfg(feature = "qr")]
pub mod qr;
mod reason;
mod signer;
mod statement;
pub(crate) mod wire;
mod write;

pub(crate) use backoff::retry_at;
pub use change::{
    AccountChanged, AccountKeyReset, Contradiction, DevicesChanged, IdentityChanged,
    ListContradiction, LogContradiction, NewDevices, PendingTrustChange, TrustChange,
    TrustDecision, UnconfirmedList, UnlistedDevices,
};
pub(crate) use change::{DecisionsRevoked, SessionReplaced};
pub(crate) use clock::{CLOCK_TOLERANCE, Clock, ConfirmedTime, Correction, Expiry, Reading, Time};
pub use contact_code::{ContactCode, ContactCodeError};
pub use device::{Device, Lifetimes, Signing};
pub(crate) use device::{PrepareError, Upload};
pub use device_list::{DeviceListRefused, ListChange, PinnedDeviceList};
pub use ids::SessionId;
pub(crate) use ids::{Fingerprint, PeerDevice};
pub use pairing::{PairingCode, PairingCodeError};
pub(crate) use pairing::{PairingProof, PairingSecret};
pub use pool_plan::{Demand, PoolPlan};
pub(crate) use progress::{Progress, issued_up_to};
pub use reason::Reason;
pub use signer::{Method, SignatureFields, Signer};
pub(crate) use statement::{Approval, Basis, Fact, Statement};
pub(crate) use wire::BundleMalformed;
pub use write::{DeviceState, PreparedWrite};
pub(crate) use write::{HeldSignedPreKey, PendingWrite, Resync, WriteKind, WriteOutcome, refused};
