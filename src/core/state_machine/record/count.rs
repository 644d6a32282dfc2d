//! A shard's part of the number of users and devices in the cluster.

use serde::{Deserialize, Serialize};

use super::{BincodeValue, Key, KeyWriter, Kind};

pub(crate) struct NetCountKey;

/// The users and devices that the commands of one shard have added, minus those that they have
/// removed. A user counts while it has a device.
///
/// The sum over all shards is the number in the cluster. A split moves users without changing the
/// count of either shard. So the sum stays right throughout the split, although the two shards take
/// their steps at different times. The price is that the count of a single shard says nothing about
/// its size, and can be negative.
///
/// A backup does not have this record, because a restore counts the users as it adds them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NetCount {
    pub users: i64,
    pub devices: i64,
}

impl NetCount {
    /// Returns how the counts change when a user's number of devices goes from `before` to `after`.
    pub(crate) fn of_change(before: usize, after: usize) -> Self {
        let signed = |devices| i64::try_from(devices).unwrap_or(i64::MAX);
        Self {
            users: i64::from(after > 0) - i64::from(before > 0),
            devices: signed(after) - signed(before),
        }
    }
}

impl std::ops::Add for NetCount {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            users: self.users.saturating_add(other.users),
            devices: self.devices.saturating_add(other.devices),
        }
    }
}

impl BincodeValue for NetCount {
    const KIND: Kind = Kind::NetCount;
}

impl Key for NetCountKey {
    type Value = NetCount;

    fn write(&self, _: &mut KeyWriter<'_>) {}
}
