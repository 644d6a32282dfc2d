//! The rules of the protocol, without I/O.

mod device;
mod device_list;
mod pairing;
mod pool_plan;
#[cfg(feature = "qr")]
pub mod qr;
mod signer;
mod trust;
pub(crate) mod wire;
mod write;

pub use device::{Device, Lifetimes, PlanError, Signing};
pub use device_list::{DeviceListRefused, ListChange, PinnedDeviceList};
pub use pairing::{PairingCode, PairingCodeError};
pub use pool_plan::{Demand, PoolPlan, PoolPlanSteps};
pub use signer::{Method, SignatureFields, Signer};
pub(crate) use trust::questioned_by;
pub use trust::{
    AccountChanged, Change, Contradiction, DevicesChanged, IdentityChanged, ListContradiction,
    LogContradiction, NewDevices, StartOver, TrustDecision, TrustEvent, TrustEventId,
    UnconfirmedList, UnlistedDevices,
};
pub use wire::BundleMalformed;
pub use write::{DeviceState, HeldSignedPreKey, PendingWrite, PreparedWrite, WriteKind};
pub(crate) use write::{Resync, WriteOutcome, refused};
