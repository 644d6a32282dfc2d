//! The arguments and the result of [`apply`](super::apply).

use oncekey_types::{AccessKey, DeviceId, Epoch, Seq, TimestampMs};
use oncekey_x3dh::keys::{AccountPublic, IdentityPublic};

use super::{
    claim::ServersClaim,
    log::Unconfirmed,
    record::{DeviceKey, TrustRecord},
    user::CheckedUser,
};
use crate::protocol::{
    AccountKeyReset, ContactCode, Device, DeviceListRefused, Fingerprint, NewDevices, PairingProof,
    PairingSecret, PeerDevice, PinnedDeviceList, SessionId, Statement, TrustChange, TrustDecision,
};

/// Everything that can change what is trusted about a user.
#[derive(Clone, Copy)]
pub(crate) enum Evidence<'a> {
    // From the servers.
    Response(&'a ServersClaim, Policy),
    /// The user is to be judged by the pins, because no node was asked or none has responded.
    NoResponse(Policy),
    /// A lookup that began at this time has failed.
    LookupFailed(LookupFailure, TimestampMs),
    /// Another device is about to reset this user's account key. None if no reset is pending any more.
    PendingReset(Option<&'a AccountKeyReset>),

    // From the application.
    Decision(Decision<'a>),

    // From the devices of the record's user.
    Header(Header<'a>),
    /// The device says that it has logged out.
    Logout(&'a PeerDevice),
    /// The inbox has an item that names the user as its sender.
    MessageShown,
    /// A device has begun this session in place of a working one. Without a session, it has asked this device to begin one.
    SessionReplaced(&'a PeerDevice, Option<SessionId>, NewDevices),
    /// The bare handshake has written to this key, or has had it confirmed.
    IdentityUsed(DeviceId, &'a IdentityPublic),
    /// The bare handshake has met this key in place of a pinned one.
    IdentityOffered(DeviceId, &'a IdentityPublic),

    // From this device and the other devices of its user.
    /// `listed` are the devices on this user's list.
    Statements {
        sender: Fingerprint,
        statements: &'a [Statement],
        listed: &'a [Fingerprint],
    },
    StatementsSent,
    /// This user's device list has changed, and has these devices now.
    OwnDevices(&'a [Fingerprint]),
    /// The servers have accepted this list from this device.
    OwnListPublished(&'a PinnedDeviceList, Epoch),
    PairingStarted(PairingSecret),
    PairingProof(&'a PairingProof),
    /// The record comes from a backup.
    Restored,
}

/// The application's actions and decisions about a user.
#[derive(Clone, Copy)]
pub(crate) enum Decision<'a> {
    /// The application wants the user's keys.
    LookUp,
    AllowIdentifiedLookup,
    Write,
    Exclude,
    Block,
    Unblock,
    ScanCode(&'a ContactCode),
    /// The safety number of this key has matched.
    Verify(&'a AccountPublic),
    Account(&'a AccountPublic, TrustDecision),
    Device(Fingerprint, TrustDecision),
    Resolve(&'a TrustChange, TrustDecision),
    Acknowledge(&'a TrustChange),
}

/// What every envelope says about its sender's user.
#[derive(Clone, Copy)]
pub(crate) struct Header<'a> {
    pub(crate) sender: &'a PeerDevice,
    pub(crate) list: Seq,
    pub(crate) access_key: Option<AccessKey>,
    /// When the envelope arrived, if it was held. A held envelope's header is applied again at each attempt to read it.
    pub(crate) held_since: Option<TimestampMs>,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum LookupFailure {
    Unavailable,
    /// The servers have refused every access key, or there is no way to ask.
    AccessKeyRefused,
    /// The servers do not know the user. A replica without a quorum never gives this refusal.
    UnknownUser,
}

/// The client's settings that decide whether a response of the servers is accepted.
#[derive(Clone, Copy)]
pub(crate) struct Policy {
    pub(crate) has_log: bool,
    pub(crate) require_log_proof: bool,
    pub(crate) new_devices: NewDevices,
}

/// What a transition needs besides the record and the evidence.
pub(crate) struct Context<'a> {
    pub(crate) now: TimestampMs,
    pub(crate) me: &'a Device,
    /// The keys of the sessions with the user that have not ended.
    pub(crate) sessions: &'a [DeviceKey],
    /// Those of them that the bare handshake has confirmed.
    pub(crate) confirmed_sessions: &'a [DeviceKey],
}

/// The result of a transition. The key store saves it even if the evidence was refused, because a refusal can raise an
/// event.
pub(crate) struct Outcome {
    pub(crate) record: TrustRecord,
    /// The sessions with these keys must end in the same transaction.
    pub(crate) ended_sessions: Vec<DeviceKey>,
    /// [`Evidence::Response`] and [`Evidence::NoResponse`] give a checked user.
    pub(crate) verdict: Result<Option<CheckedUser>, Refusal>,
}

#[derive(Debug, PartialEq)]
pub(crate) enum Refusal {
    List(DeviceListRefused),
    Unconfirmed(Unconfirmed),
    /// The evidence is about an event, a key or a list that is no longer current.
    Stale,
}
