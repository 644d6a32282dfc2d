//! The requests that change a device's keys on the servers (*writes*), and how the device continues
//! when one is refused.
//!
//! A refused write is never resent. If it was refused because its sequence number or key ids are
//! already used, the device builds a new write with numbers above those that the server reports.
//! This is a *resync*.
//!
//! A lying server could report huge numbers in order to use up the device's ids. So one resync
//! skips at most [`RESYNC_JUMP_MAX`](limits::RESYNC_JUMP_MAX) ids. A few thousand lies would still
//! use up all ids, so once half of them are gone, a resync skips at most the size of one upload.

use oncekey_api::{
    Code, Problem,
    device::{Pool, Status},
};
use oncekey_types::{
    Epoch, OneTimePreKeyId, RegistrationId, Seq, SignedPreKeyId, TimestampMs, UnixSeconds,
    debug_only, limits,
};
use oncekey_x3dh::keys::{KemPreKeyPair, OneTimePreKeyPair, SignedPreKeyPair};

/// Counters of a device, and the write whose outcome it does not know.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeviceState {
    /// The id that the servers gave this device when it registered; none while it is not
    /// registered.
    pub registration: Option<RegistrationId>,
    /// The cluster's epoch, which rises with each restore from a backup. Every upload names it.
    pub epoch: Epoch,
    /// Number of the last write; 0 before the first.
    pub seq: Seq,
    /// The signed prekey that a server last accepted.
    pub current: Option<SignedPreKeyId>,
    /// The highest signed prekey id that was generated here or reported as used; 0 before the
    /// first.
    pub highest_signed_prekey: SignedPreKeyId,
    /// The same for one-time prekeys. X25519 and KEM prekeys share this counter.
    pub highest_one_time_prekey: OneTimePreKeyId,
    /// The write that was stored and whose outcome is not known.
    pub pending: Option<PendingWrite>,
}

/// What a write does. The numbers are stored, so never change or reuse one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum WriteKind {
    /// Publishes the identity key, a signed prekey and the first one-time prekeys.
    Register = 1,
    /// Replaces the signed prekey.
    Rotate = 2,
    /// Adds one-time prekeys to the pool of their kind.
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
    /// The number of the write among those of its device. By it, the servers recognize a write that
    /// arrives twice.
    pub seq: Seq,
    /// Decides the method and the path of the request.
    pub kind: WriteKind,
    /// The signed prekey that it publishes, if any.
    pub signed_prekey: Option<SignedPreKeyId>,
    /// The body; empty for a removal.
    pub body: Vec<u8>,
}

debug_only!(PendingWrite { seq, kind });

/// A write together with the secrets of the keys that it publishes.
pub struct PreparedWrite {
    /// The `seq` of the state from which this write was built. The key store refuses to store the
    /// write if its `seq` has changed since.
    pub after: Seq,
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

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WriteOutcome {
    Registered(RegistrationId),
    Accepted,
    Unregistered,
    /// A server refused the write; it will not be sent again. Its secrets are kept: an attempt
    /// that is still on its way may yet be accepted.
    Refused(Resync),
}

/// The numbers that a server says are used already, above which the device continues.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Resync {
    /// Number of the last write accepted.
    pub(crate) seq: Option<Seq>,
    /// The current signed prekey.
    pub(crate) signed_prekey: Option<SignedPreKeyId>,
    /// The one-time prekey id after which ids are free.
    pub(crate) one_time_prekey: Option<OneTimePreKeyId>,
}

/// Returns the outcome of a refused write that was built from `state`, and whether to rebuild and
/// retry it.
pub(crate) fn refused(state: &DeviceState, problem: &Problem) -> (WriteOutcome, bool) {
    let used = Resync {
        seq: problem.extensions.seq,
        signed_prekey: problem.extensions.signed_prekey,
        one_time_prekey: problem.extensions.highest,
    };
    let refused = WriteOutcome::Refused(used.bounded(state));

    match problem.code {
        Code::StaleSeq
        | Code::RegistrationChanged
        | Code::PreKeyIdUsed
        | Code::DeviceListOutOfOrder => (refused, true),
        // The cluster was restored from a backup. Retry, but skip no numbers, because those of
        // different epochs are not comparable.
        Code::EpochChanged => (WriteOutcome::Refused(Resync::default()), true),
        _ => (refused, false),
    }
}

impl Resync {
    /// What a status and the pool of KEM prekeys say is used.
    pub(crate) fn of_status(status: &Status, kem_pool: Option<Pool>) -> Self {
        let highest_kem = kem_pool.and_then(|pool| pool.highest_accepted);
        Self {
            seq: Some(status.seq),
            signed_prekey: status.pool.signed_prekey,
            one_time_prekey: status.pool.highest_accepted.max(highest_kem),
        }
    }

    /// Lowers each number so that the device skips no more than the limit.
    pub(crate) fn bounded(self, state: &DeviceState) -> Self {
        let max_seq = |from: u64| from.saturating_add(limits::RESYNC_JUMP_MAX);
        let max_id = |from: u32| {
            let are_ids_scarce = from > limits::PREKEY_ID_MAX / 2;
            let jump = if are_ids_scarce {
                u32::try_from(limits::UPLOAD_MAX)
            } else {
                u32::try_from(limits::RESYNC_JUMP_MAX)
            };
            from.saturating_add(jump.unwrap_or_default())
        };

        let spk = state.highest_signed_prekey.0;
        let opk = state.highest_one_time_prekey.0;
        Self {
            seq: self.seq.map(|seq| Seq(seq.0.min(max_seq(state.seq.0)))),
            signed_prekey: self.signed_prekey.map(|id| SignedPreKeyId(id.0.min(max_id(spk)))),
            one_time_prekey: self.one_time_prekey.map(|id| OneTimePreKeyId(id.0.min(max_id(opk)))),
        }
    }
}
