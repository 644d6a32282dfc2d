//! Backups of a cluster, in a folder or an object store. Each has a folder of its own:
//!
//! ```text
//! manifest.json            written last: a backup without it is incomplete
//! users-ffffffff.backup …  one file for each range of user hashes, named after its last hash
//! ```
//!
//! A backup has the users, their devices with identity keys and signed prekeys, and their device
//! lists. It has no one-time prekeys, because the cluster may hand those out after the backup is
//! taken, and a restored cluster would then hand them out a second time. A backup contains no
//! secret keys, but it does contain every user name.
//!
//! Each user's data is consistent; different files may be from different times.
//!
//! [`NextBackup`] adds a backup to the chain of a location, and [`newest`] finds its end.
//! [`Changes`] compares a backup with what has happened since, for [`restore()`] and [`export()`].

#[cfg(feature = "s3")]
mod bucket;
mod chain;
mod changes;
mod devices;
mod erasures;
mod export;
mod frames;
#[cfg(feature = "test-util")]
pub mod fuzzing;
mod location;
mod manifest;
mod replicas;
mod restore;
mod retention;
mod take;
mod verify;

#[cfg(feature = "s3")]
pub use bucket::BucketError;
pub use chain::{ChainError, newest};
pub use changes::{Changes, CorrectedBackup};
pub use devices::CurrentDevices;
pub use erasures::{LaterBackups, LaterErasuresError, RecordedErasures, later_erasures};
pub use export::{ExportError, Exported, export};
pub use frames::StreamError;
pub use location::{Location, LocationError};
pub use manifest::{BackupFile, Manifest, ManifestError};
pub use oncekey_state_machine::BackupTotals;
pub use restore::{RestoreError, restore};
pub use retention::{PruneError, prune};
pub use take::{NextBackup, ReadFrom, TakeError};
pub use verify::{VerifiedBackup, VerifyError, verify};

pub use crate::lines::RecordsError;
