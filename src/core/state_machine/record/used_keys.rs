//! A user's *used keys*: one small record for each prekey that waits in a pool or may have been
//! handed out (ADR 19). `apply/used_keys.rs` has the rules.
//!
//! An account can have millions of these records, so their keys are short and their values almost
//! always empty. The records of one account share all but their last six bytes, which the state
//! engine stores only once.

use oncekey_types::{InstallationId, UserId};

use super::{CorruptRecord, Key, KeyReader, KeyWriter, Kind, Value, corrupt};
use crate::{
    digest::{self, PreKeyTag, UserTag},
    state::Record,
};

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

/// Consecutive used keys of one account, packed into one record of a backup.
///
/// Its key is what theirs have in common. Its value has groups of up to eight keys: a byte whose
/// bit `i` is set if key `i` is reusable, and then their tags.
pub(crate) struct Run {
    pub(crate) key: Vec<u8>,
    pub(crate) value: Vec<u8>,
}

impl Run {
    const KEY_BYTES: usize = 1 + size_of::<AccountTag>();
    const TAG_BYTES: usize = size_of::<PreKeyTag>();
    const GROUP_BYTES: usize = 1 + 8 * Self::TAG_BYTES;

    /// Begins a run with a record, if that is a used key.
    pub(crate) fn begin(key: &[u8], value: &[u8]) -> Option<Self> {
        let account = key.get(..Self::KEY_BYTES).filter(|key| Self::is_key(key))?;
        let mut run = Self { key: account.to_vec(), value: Vec::new() };
        run.push(key, value).then_some(run)
    }

    /// Adds a record, and returns whether it was a used key of the same account.
    pub(crate) fn push(&mut self, key: &[u8], value: &[u8]) -> bool {
        let tag = key.strip_prefix(self.key.as_slice()).filter(|tag| tag.len() == Self::TAG_BYTES);
        let (Some(tag), Ok(role)) = (tag, Role::from_bytes(value)) else { return false };

        let in_group = self.value.len() % Self::GROUP_BYTES;
        let group = self.value.len() - in_group;
        if in_group == 0 {
            self.value.push(0);
        }
        self.value[group] |= u8::from(role == Role::Reusable) << (in_group / Self::TAG_BYTES);
        self.value.extend_from_slice(tag);
        true
    }

    pub(crate) fn is_key(key: &[u8]) -> bool {
        key.len() == Self::KEY_BYTES && key[0] == Kind::UsedKey as u8
    }

    /// Appends the used keys of a run to `records`. Returns `None` if its `value` is malformed.
    pub(crate) fn unpack(key: &[u8], value: &[u8], records: &mut Vec<Record>) -> Option<()> {
        for group in value.chunks(Self::GROUP_BYTES) {
            let (roles, tags) = group.split_first()?;
            let (tags, []) = tags.as_chunks::<{ Self::TAG_BYTES }>() else { return None };
            if tags.is_empty() || u32::from(*roles) >> tags.len() != 0 {
                return None;
            }

            for (position, tag) in tags.iter().enumerate() {
                let role = if roles >> position & 1 == 1 { Role::Reusable } else { Role::OneTime };
                let mut value = Vec::new();
                role.append_to(&mut value);
                records.push(([key, tag].concat(), value));
            }
        }
        (!value.is_empty()).then_some(())
    }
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
