//! The types and formats that the trust rules share with the rest of the client.
//!
//! * `clock` decides which time has certainly been reached, and `backoff` when to retry.
//! * `wire` parses bundles, and `device_list` parses, compares and makes signed device lists.
//! * `decision` is the user's answer to a changed account key.
//! * `escaped` safely displays strings that other users have chosen.
//! * `encoding` serializes validated keys.
//! * `ids` names installations and sessions, and `reason` says why a message may not arrive.
//! * `pairing` and `contact_code` authenticate an account key without the servers.

mod backoff;
mod clock;
mod contact_code;
mod decision;
mod device_list;
pub mod encoding;
mod ids;
mod pairing;
mod reason;
pub mod wire;

pub use backoff::retry_at;
pub use clock::{CLOCK_TOLERANCE, Clock, ConfirmedTime, Correction, Expiry, Reading, Time};
pub use contact_code::{ContactCode, ContactCodeError, SharedAccessKey};
pub use decision::TrustDecision;
pub use device_list::{DeviceListRefused, ListChange, PinnedDeviceList};
pub use ids::{Fingerprint, PeerDevice, SessionId};
pub use pairing::{PairingProof, PairingSecret};
pub use reason::Reason;
pub use wire::BundleMalformed;
