//! Identifiers, public keys and limits shared by every Oncekey crate.
// The derived schemas need std.
#![cfg_attr(not(feature = "openapi"), no_std)]

extern crate alloc;

mod access_key;
mod backup;
mod bytes;
mod debug;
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
pub use ids::{
    DeviceId, Epoch, LogIndex, NodeId, OneTimePreKeyId, RegistrationId, Seq, ShardId,
    SignalRegistrationId, SignedPreKeyId,
};
pub use kind::{PreKeyKind, UnknownPreKeyKind};
pub use placement::{HashRange, InvalidShardCount, ShardMap, Split, UserHash};
pub use plural::plural;
pub use text::{CallerId, IdempotencyKey, TextError, UserId};
pub use time::{TimestampMs, UnixSeconds};
