//! A user's *used keys*: one small record for each prekey that waits in a pool or may have been
//! handed out (ADR 19). `apply/used_keys.rs` has the rules.
//!
//! An account can have millions of these records, so their keys are short and their values almost
//! always empty. The records of one account share all but their last six bytes, which the state
//! engine stores only once.

use oncekey_types::{InstallationId, UserId};

use super::{CorruptRecord, Key, KeyReader, KeyWriter, Kind, Value, corrupt};
use crate::digest::{self, PreKeyTag, UserTag};

/// Identifies an account without its user's name. Each owner of a name has another one, so the used
/// keys of an erased user can be deleted while the next owner adds new ones.
#[derive(Clone, Copy)]
pub(crate) struct AccountTag([u8; 16]);

impl AccountTag {
    /// The first twelve bytes of the user's tag, which begin with the hash that places the user in
    /// a shard, and the `first` installation id of the account.
    pub(crate) fn of(user: &UserId, first: InstallationId) -> Self {
        let mut bytes = [0; 16];
        bytes[..12].copy_from_slice(&digest::user(user).0[..12]);
        bytes[12..].copy_from_slice(&first.0.to_be_bytes());
        Self(bytes)
    }

    /// Reads the tag from the `key` of a used key or of an erased account.
    pub(crate) fn in_key(key: &[u8]) -> Option<Self> {
        key.get(1..)?.first_chunk().copied().map(Self)
    }
}

pub(crate) struct UsedKeyKey(pub(crate) AccountTag, pub(crate) PreKeyTag);

/// How a key was published. It keeps that role for as long as it is remembered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Role {
    OneTime,
    /// A signed or last-resort prekey.
    Reusable,
}

impl Value for Role {
    const KIND: Kind = Kind::UsedKey;

    fn append_to(&self, bytes: &mut Vec<u8>) {
        match self {
            Self::OneTime => {}
            Self::Reusable => bytes.push(1),
        }
    }

    fn from_bytes(bytes: &[u8]) -> Result<Self, CorruptRecord> {
        match bytes {
            [] => Ok(Self::OneTime),
            [1] => Ok(Self::Reusable),
            _ => Err(corrupt(Self::KIND, "value", "is no role")),
        }
    }
}

impl Key for UsedKeyKey {
    type Value = Role;

    fn write(&self, bytes: &mut KeyWriter<'_>) {
        bytes.raw(&self.0.0);
        bytes.raw(&self.1.0);
    }
}

pub(super) fn read_key(key: &mut KeyReader<'_>) -> Option<()> {
    read_account(key)?;
    key.take(size_of::<PreKeyTag>()).map(drop)
}

pub(crate) struct UnsweptKey(pub(crate) AccountTag);

/// Marks an erased account whose used keys have yet to be deleted (see [`sweep`](crate::sweep)).
#[derive(serde::Serialize, serde::Deserialize)]
pub(crate) struct Unswept {
    /// The tag under which the chunks of its pools are stored. Some of them may be left, too.
    pub(crate) user: UserTag,
    /// The chunks of later installations belong to the next owner of the name.
    pub(crate) last_installation: InstallationId,
}

impl super::BincodeValue for Unswept {
    const KIND: Kind = Kind::Unswept;
}

impl Key for UnsweptKey {
    type Value = Unswept;

    fn write(&self, bytes: &mut KeyWriter<'_>) {
        bytes.raw(&self.0.0);
    }
}

pub(super) fn read_account(key: &mut KeyReader<'_>) -> Option<()> {
    key.take(size_of::<AccountTag>()).map(drop)
}
