//! What a removal or an erasure leaves behind, so that a write from before it is refused however
//! late it arrives (see `apply::order`).
//!
//! The record is stored under a hash of the user's name, and nothing in the account refers to it.
//! So it moves in a split, outlasts an erasure, and can belong to a user who has never registered.
//! Backups leave it out, because a restored cluster refuses all writes from before its restore.

use oncekey_types::{AnyDeviceId, TimestampMs, UserId, limits::REMOVED_DEVICES_MAX};
use serde::{Deserialize, Serialize};

use super::{BincodeValue, Key, KeyReader, KeyWriter, Kind};
use crate::digest::{self, UserTag};

pub(crate) struct TombstonesKey<'a>(pub(crate) &'a UserId);

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Tombstones {
    /// The time of the last erasure, or of the last tombstone that has left the list.
    all_devices: TimestampMs,
    /// For each former device id, the time before which writes are refused. The earliest comes
    /// first.
    devices: Vec<(TimestampMs, AnyDeviceId)>,
}

impl Tombstones {
    /// Returns the earliest time at which a device may register with this id. It is zero if no
    /// tombstone applies.
    pub(crate) fn earliest(&self, device: AnyDeviceId) -> TimestampMs {
        self.all_devices.max(self.of_device(device))
    }

    /// Returns the time before which no device may register, or zero.
    pub(crate) fn of_all_devices(&self) -> TimestampMs {
        self.all_devices
    }

    /// Returns the time of the id's own tombstone, or zero.
    pub(crate) fn of_device(&self, device: AnyDeviceId) -> TimestampMs {
        let own = self.devices.iter().find(|(_, other)| *other == device);
        own.map_or(TimestampMs(0), |(time, _)| *time)
    }

    /// Refuses the writes for `device` from before `time`.
    pub(crate) fn add(&mut self, device: AnyDeviceId, time: TimestampMs) {
        let time = time.max(self.earliest(device));
        self.devices.retain(|(_, other)| *other != device);
        let position = self.devices.partition_point(|(other, _)| *other <= time);
        self.devices.insert(position, (time, device));

        // A full list must not forget a tombstone, so its earliest one then applies to all ids.
        if self.devices.len() > REMOVED_DEVICES_MAX {
            let (earliest, _) = self.devices.remove(0);
            self.all_devices = self.all_devices.max(earliest);
        }
    }

    /// Refuses the writes for all devices from before `time`, and forgets the device ids.
    pub(crate) fn erase(&mut self, time: TimestampMs) {
        let times = self.devices.drain(..).map(|(time, _)| time);
        self.all_devices = times.fold(self.all_devices.max(time), TimestampMs::max);
    }
}

impl BincodeValue for Tombstones {
    const KIND: Kind = Kind::Tombstones;
}

impl Key for TombstonesKey<'_> {
    type Value = Tombstones;

    fn write(&self, bytes: &mut KeyWriter<'_>) {
        bytes.raw(&digest::user(self.0).0);
    }
}

pub(super) fn read_key(key: &mut KeyReader<'_>) -> Option<()> {
    key.take(size_of::<UserTag>()).map(drop)
}
