//! Identifiers, public keys and limits shared by every Oncekey crate.
//!
//! A user id is validated when it is created, and its hash decides which shard stores the user:
//!
//! ```
//! use oncekey_types::{ShardMap, UserHash, UserId};
//!
//! assert!(UserId::new("").is_err());
//! let alice = UserId::new("alice")?;
//!
//! let shards = ShardMap::new(4)?;
//! let shard = shards.shard_of(&alice);
//! assert!(shards.range(shard).contains(UserHash::of(&alice)));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
// The derived schemas need std.
#![cfg_attr(not(feature = "openapi"), no_std)]

extern crate alloc;

mod access_key;
mod backup;
mod bytes;
mod debug;
mod device;
mod escaped;
mod ids;
pub mod key;
mod kind;
pub mod limits;
#[cfg(feature = "serde")]
pub mod octets;
#[cfg(feature = "openapi")]
pub mod openapi;
mod placement;
mod plural;
mod text;
mod time;

pub use access_key::{AccessKey, AccessKeyHash, HashedAccessKey};
pub use backup::{BackupId, InvalidBackupId};
pub use bytes::ByteString;
pub use device::{AnyDeviceId, DeviceName};
pub use escaped::{Escaped, escape_output};
pub use ids::{
    DeviceId, Epoch, InstallationId, LogIndex, NodeId, OneTimePreKeyId, Seq, ShardId,
    SignalRegistrationId, SignedPreKeyId,
};
pub use kind::{PreKeyKind, UnknownPreKeyKind};
pub use placement::{HashRange, InvalidShardCount, ShardMap, Split, UserHash};
pub use plural::plural;
pub use text::{CallerId, IdempotencyKey, TextError, UserId};
pub use time::{TimestampMs, UnixSeconds};
