//! The arguments and the result of [`apply`](super::apply), which updates the trust record of one
//! user. That user is either a contact or the *local user*, who owns this device.

use std::time::Duration;

use oncekey_types::{Epoch, Seq, TimestampMs, UserId};
use oncekey_x3dh::keys::{AccountPublic, IdentityPublic};

use crate::{
    claim::ServersClaim,
    events::{PendingReset, TrustEvent},
    log::Unconfirmed,
    lookup::Lookup,
    protocol::{
        ContactCode, DeviceListRefused, Fingerprint, PairingProof, PairingSecret, PeerDevice,
        PinnedDeviceList, SharedAccessKey, TrustDecision,
    },
    record::{DeviceKey, TrustRecord},
    statements::Statements,
};

/// Everything that can change what is trusted about a user.
#[derive(Clone, Copy)]
pub enum Evidence<'a> {
    // From the servers.
    /// The servers have answered a lookup.
    Response(&'a ServersClaim, Policy),
    /// A lookup that began at this time has failed.
    LookupFailed(LookupFailure, TimestampMs, Policy),
    /// The servers have refused the access key of one request.
    KeyRefused(&'a Lookup),
    /// The rate limit that all holders of the request's access key share is used up.
    KeyRateLimited(&'a Lookup),
    /// Another device is about to reset the local user's account key. `None` means that no reset is
    /// pending any more.
    PendingReset(Option<PendingReset>),

    // From the application.
    Decision(Decision<'a>),

    // From the devices of the record's user.
    /// An envelope with this header has arrived.
    Header(Header<'a>),
    /// The device says that it has logged out.
    Logout(&'a PeerDevice),
    /// An item from this user was put into the inbox, so the application now knows of the user.
    MessageShown,
    /// The device has replaced a working session.
    SessionReplaced(&'a PeerDevice),

    // From this device and the other devices of the local user.
    /// The device `sender` has synced what it knows about the contact. `listed` are the devices on
    /// the local user's list.
    Statements {
        sender: Fingerprint,
        statements: &'a Statements,
        listed: &'a [Fingerprint],
    },
    /// This device has synced what it knows about the contact to the local user's other devices.
    StatementsSent,
    /// The local user's device list has changed. `before` and `after` are the local user's records,
    /// while the record being updated is a contact's.
    OwnDevices {
        before: &'a TrustRecord,
        after: &'a TrustRecord,
    },
    /// The servers have accepted this list from this device.
    OwnListPublished(&'a PinnedDeviceList, Epoch),
    /// This device shows a pairing code with this secret.
    PairingStarted(PairingSecret),
    /// A proof of the account key has arrived, supposedly from the device that scanned the code.
    PairingProof(&'a PairingProof),
    /// The record comes from a backup.
    Restored,
}

/// The application's actions and decisions about a user.
#[derive(Clone, Copy)]
pub enum Decision<'a> {
    /// The application wants the user's keys.
    LookUp,
    /// Lookups may use this device's token until an access key works again.
    AllowIdentifiedLookup,
    /// The application sends a message to the user, who thereby becomes a contact.
    Write,
    Block,
    Unblock,
    ScanCode(&'a ContactCode),
    /// The safety number of this key has matched.
    Verify(&'a AccountPublic),
    /// The local user accepts or rejects this account key.
    Account(&'a AccountPublic, TrustDecision),
    /// Acknowledges the event. If the event asks about a new account key, also accepts or rejects
    /// that key.
    Resolve(&'a TrustEvent, TrustDecision),
    Acknowledge(&'a TrustEvent),
}

/// What every envelope says about its sender's user.
#[derive(Clone, Copy)]
pub struct Header<'a> {
    pub sender: &'a PeerDevice,
    /// The sequence number of the device list that the sender has for its own user.
    pub list: Seq,
    pub access_key: Option<SharedAccessKey>,
    /// Whether the envelope was held back because it could not be read yet. The header of such an
    /// envelope is applied again at each attempt to read it.
    pub is_held: bool,
}

#[derive(Clone, Copy, PartialEq)]
pub enum LookupFailure {
    /// No node has replied, so this device may be offline.
    NoReply,
    /// A node has replied with an error.
    Unavailable,
    /// The servers have refused every access key, or there is no credential to ask with.
    AccessKeyRefused,
    /// The cluster, in this epoch, does not know the user. A replica without a quorum never gives
    /// this refusal.
    UnknownUser(Option<Epoch>),
}

/// The client's settings that concern trust. `oncekey_client::Config` describes them.
#[derive(Clone, Copy)]
pub struct Policy {
    pub has_log: bool,
    pub require_log_proof: bool,
    pub require_quorum: bool,
    pub token_fallback: bool,
    pub carry_over_messages: bool,
    pub max_list_age: Duration,
}

impl Policy {
    /// Whether a user's device list is looked up before the bundles are fetched, and not
    /// concurrently. If the list is then refused for lack of a proof from the transparency log, no
    /// one-time prekey has been wasted.
    pub fn looks_up_before_fetch(self) -> bool {
        self.require_log_proof && self.has_log
    }
}

/// The user and the public keys of the device that keeps the record.
pub struct OwnDevice<'a> {
    pub user: &'a UserId,
    pub identity: &'a IdentityPublic,
    /// The user's public account key, if this device holds the private key.
    pub account: Option<AccountPublic>,
}

/// What a transition needs besides the record and the evidence.
pub struct Context<'a> {
    pub now: TimestampMs,
    pub me: OwnDevice<'a>,
    /// The user's devices with which this device has a session that has not ended.
    pub sessions: &'a [DeviceKey],
}

/// The result of a transition. The key store saves it even if the evidence was refused, because a
/// refusal can raise an event.
pub struct Outcome {
    pub record: TrustRecord,
    /// The sessions with these keys must end in the same transaction.
    pub ended_sessions: Vec<DeviceKey>,
    /// The sessions with these keys may only decrypt from now on.
    pub retired_sessions: Vec<DeviceKey>,
    pub verdict: Result<(), Refusal>,
}

/// Why a piece of evidence was refused.
#[derive(Debug, PartialEq)]
pub enum Refusal {
    List(DeviceListRefused),
    Unconfirmed(Unconfirmed),
    /// The evidence is about an event, a key or a list that is no longer current.
    Stale,
}
