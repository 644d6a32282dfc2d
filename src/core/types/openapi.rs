//! OpenAPI schemas of ids, names, times and bytes.
//!
//! The schemas of byte strings have no `pattern`. Generated clients would enforce it, and Java's
//! regular expressions overflow the stack on a long key.

use alloc::format;

use utoipa::{
    PartialSchema, ToSchema,
    openapi::{ObjectBuilder, RefOr, Schema, Type, schema::SchemaType},
};

use crate::{
    AccessKeyHash, AnyDeviceId, BackupId, ByteString, DeviceId, Epoch, IdempotencyKey,
    InstallationId, LogIndex, NodeId, OneTimePreKeyId, PreKeyKind, Seq, ShardId,
    SignalRegistrationId, SignedPreKeyId, TimestampMs, UnixSeconds, UserId, limits,
};

macro_rules! numbers {
    ($($name:ident($inner:ty) = $doc:literal;)*) => {$(
        impl PartialSchema for $name {
            fn schema() -> RefOr<Schema> {
                ObjectBuilder::new()
                    .schema_type(Type::Integer)
                    .minimum(Some(<$inner>::MIN))
                    .maximum(Some(<$inner>::MAX))
                    .description(Some($doc))
                    .into()
            }
        }

        impl ToSchema for $name {}
    )*};
}

numbers! {
    NodeId(u64) = "A node of the cluster.";
    ShardId(u16) = "A shard.";
    DeviceId(u32) = "The number of a device.";
    InstallationId(u32) = "An installation of a device; grows with every new one.";
    SignalRegistrationId(u32) = "The registration id of libsignal. The device chooses it.";
    SignedPreKeyId(u32) = "A signed prekey of a device.";
    OneTimePreKeyId(u32) = "A one-time or last-resort prekey. Each kind of each device has its own ids.";
    LogIndex(u64) = "A position in the log of a shard.";
    Epoch(u64) = "The epoch of a cluster; each restore from a backup starts a higher one.";
    Seq(u64) = "The position of a device list in its user's chain of lists, from 1.";
    TimestampMs(u64) = "Unix milliseconds.";
    UnixSeconds(u64) = "Unix seconds.";
}

macro_rules! names {
    ($($name:ident, $limit:expr, $pattern:expr, $doc:literal;)*) => {$(
        impl PartialSchema for $name {
            fn schema() -> RefOr<Schema> {
                ObjectBuilder::new()
                    .schema_type(Type::String)
                    .min_length(Some(1))
                    .max_length(Some($limit))
                    .pattern($pattern)
                    .description(Some(format!($doc, $limit)))
                    .into()
            }
        }

        impl ToSchema for $name {}
    )*};
}

names! {
    UserId, limits::USER_ID_MAX_BYTES, None::<&str>, "A user: 1 to {} bytes of UTF-8, except `.` and `..`.";
    IdempotencyKey, limits::IDEMPOTENCY_KEY_MAX_BYTES, Some("^[!-~]+$"),
        "An idempotency key: 1 to {} visible ASCII characters.";
}

/// It has no type, because generated clients need extra code or libraries for a choice of two.
impl PartialSchema for AnyDeviceId {
    fn schema() -> RefOr<Schema> {
        let description = format!(
            "A device of a user: an integer of 32 bits, or a name of 1 to {} bytes of UTF-8.",
            limits::DEVICE_NAME_MAX_BYTES
        );
        ObjectBuilder::new().schema_type(SchemaType::AnyValue).description(Some(description)).into()
    }
}

impl ToSchema for AnyDeviceId {}

impl PartialSchema for PreKeyKind {
    fn schema() -> RefOr<Schema> {
        ObjectBuilder::new()
            .schema_type(Type::String)
            .pattern(Some("^(x25519|ml-kem-1024|mls-([1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}))$"))
            .description(Some(
                "A kind of one-time prekeys: `x25519`, `ml-kem-1024`, or `mls-` and the number of a cipher \
                 suite.",
            ))
            .into()
    }
}

impl ToSchema for PreKeyKind {}

impl PartialSchema for BackupId {
    fn schema() -> RefOr<Schema> {
        ObjectBuilder::new()
            .schema_type(Type::String)
            .pattern(Some("^[0-9a-f]{32}$"))
            .description(Some("The id of a backup: 32 hexadecimal digits."))
            .into()
    }
}

impl ToSchema for BackupId {}

/// The schema for a [`ByteString`] field that holds a public key of 32 bytes.
pub struct PublicKey;

/// The schema for a [`ByteString`] field that holds a signature of 64 bytes.
pub struct Signature;

macro_rules! bytes {
    ($($name:ident = $doc:literal;)*) => {$(
        impl PartialSchema for $name {
            fn schema() -> RefOr<Schema> {
                ObjectBuilder::new().schema_type(Type::String).description(Some($doc)).into()
            }
        }

        impl ToSchema for $name {}
    )*};
}

bytes! {
    ByteString = "Bytes in base64url without padding. A request may also use standard base64.";
    PublicKey = "A public key of 32 bytes in base64url without padding. Its encoding is canonical \
        and its point of full order.";
    Signature = "A signature of 64 bytes in base64url without padding.";
    AccessKeyHash = "The SHA-256 of the string `Oncekey v1 access key`, the 16 bytes of the key \
        and the user's name, in base64url without padding.";
}
