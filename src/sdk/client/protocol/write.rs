//! The requests that change a device's keys on the servers (*writes*).
//!
//! Each write has a later time than the one before it. The servers order writes by these times, and
//! the device compares them to notice that it or the servers have gone back to an earlier state.

use oncekey_types::{
    Epoch, OneTimePreKeyId, SignedPreKeyId, TimestampMs, UnixSeconds, debug_only, limits,
};
use oncekey_x3dh::keys::{KemPreKeyPair, OneTimePreKeyPair, SignedPreKeyPair};

/// The latest time that the key store can hold.
const TIME_MAX: TimestampMs = TimestampMs(u64::MAX >> 1);

/// Counters of a device, and the write whose outcome it does not know.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeviceState {
    /// The time of the write that has registered the device; none while it is not registered.
    pub registered: Option<TimestampMs>,
    /// The cluster's epoch, which rises with each restore from a backup. Every publish names it.
    pub epoch: Epoch,
    /// The latest time of a write that the servers may have applied, apart from the pending one; 0
    /// before the first.
    pub last_write: TimestampMs,
    /// The signed prekey that a server last accepted.
    pub current: Option<SignedPreKeyId>,
    /// The highest signed prekey id that was generated or skipped here; 0 before the first.
    pub highest_signed_prekey: SignedPreKeyId,
    /// The same for one-time prekeys. X25519 and KEM prekeys share this counter.
    pub highest_one_time_prekey: OneTimePreKeyId,
    /// The write that was stored and whose outcome is not known.
    pub pending: Option<PendingWrite>,
}

impl DeviceState {
    /// The latest time of a write that was made from this key store, even if it is still pending.
    pub(crate) fn written(&self) -> TimestampMs {
        let pending = self.pending.as_ref().map(|pending| pending.time);
        self.last_write.max(pending.unwrap_or_default())
    }

    /// The time for the next write, if the servers' clocks show `now`. It is later than the last
    /// write, unless the servers would refuse such a time. Otherwise one wrong date, from a lying
    /// server or a wrong clock, would hold up all later writes.
    pub(crate) fn next_time(&self, now: TimestampMs) -> TimestampMs {
        let after_last = self.last_write.next();
        let is_acceptable = after_last.since(now) <= limits::WRITE_TIME_AHEAD_MAX;
        let time = if is_acceptable { now.max(after_last) } else { now };
        time.min(TIME_MAX)
    }
}

/// What a write does. The numbers are stored, so never change or reuse one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum WriteKind {
    /// Publishes the identity key, a signed prekey and the first one-time prekeys, in place of all
    /// prekeys that the servers may have of the device.
    Register = 1,
    /// Replaces the signed prekey.
    Rotate = 2,
    /// Adds one-time prekeys to the pools.
    Replenish = 3,
    /// Removes the device and its keys from the servers.
    Remove = 4,
}

impl WriteKind {
    pub(crate) fn from_number(number: u8) -> Option<Self> {
        let kinds = [Self::Register, Self::Rotate, Self::Replenish, Self::Remove];
        kinds.into_iter().find(|kind| *kind as u8 == number)
    }
}

/// A write as it is sent, and sent again byte for byte until it is answered.
#[derive(Clone, PartialEq, Eq)]
pub struct PendingWrite {
    /// The time by which the servers order the write.
    pub time: TimestampMs,
    /// Decides the method and the path of the request.
    pub kind: WriteKind,
    /// The signed prekey that it publishes, if any.
    pub signed_prekey: Option<SignedPreKeyId>,
    /// The body; empty for a removal.
    pub body: Vec<u8>,
}

debug_only!(PendingWrite { time, kind });

/// A write together with the secrets of the keys that it publishes.
pub struct PreparedWrite {
    /// The state from which this write was built. The key store refuses to store the write if its
    /// state has changed since.
    pub after: DeviceState,
    /// What is sent. Store the secrets below before sending it.
    pub write: PendingWrite,
    /// The new signed prekey of a registration or a rotation.
    pub signed_prekey: Option<HeldSignedPreKey>,
    /// The new one-time prekeys, in ascending order of their ids.
    pub one_time_prekeys: Vec<OneTimePreKeyPair>,
    /// The new one-time KEM prekeys with their ids on the servers, in ascending order.
    pub(crate) one_time_kem_prekeys: Vec<(OneTimePreKeyId, KemPreKeyPair)>,
}

debug_only!(PreparedWrite { write });

/// A signed prekey with its secret.
pub struct HeldSignedPreKey {
    /// The X25519 key pair (SPK) with its id.
    pub pair: SignedPreKeyPair,
    /// The last-resort KEM prekey that was made with it.
    pub kem: KemPreKeyPair,
    /// When it was created, as stated in its signature. The time until its rotation counts from
    /// here.
    pub created: UnixSeconds,
    /// When it stops being valid, as signed.
    pub expires: UnixSeconds,
    /// When a server accepted its successor.
    pub replaced: Option<TimestampMs>,
}

debug_only!(HeldSignedPreKey { created, replaced });

/// What became of a write. One that was refused is never sent again, but its secrets are kept.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WriteOutcome {
    Accepted,
    /// An earlier attempt may have been applied all the same, or may still be on its way.
    Refused,
    /// The device was removed, and the write had asked not to bring it back.
    StaysRemoved,
}
