//! The trust record of one user, and the queries on it that need no clock.

use std::{collections::BTreeMap, time::Duration};

use oncekey_types::{AccessKey, DeviceId, Epoch, Seq, TimestampMs, UserId};
use oncekey_x3dh::{
    device_list::ListedDevice,
    keys::{AccountPublic, IdentityPublic},
};
use serde::{Deserialize, Serialize};

use super::{
    events::{EventFilter, Events},
    log::{LogCheck, LogStatus, is_day_over},
    statements::{Statements, Topic},
};
use crate::protocol::{
    Approval, Basis, Fact, Fingerprint, PairingSecret, PeerDevice, PendingTrustChange,
    PinnedDeviceList, Reason, SessionId, Statement, TrustChange, encoding,
};

/// The longest pause after a lookup that has failed.
pub(super) const RETRY_MAX: Duration = Duration::from_secs(5 * 60);

/// A device of the record's user with an identity key.
pub(crate) type DeviceKey = (DeviceId, IdentityPublic);

/// How well a user's account key is verified. Each level withstands stronger attackers than the one before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub enum Verification {
    /// The key comes from the servers, and is pinned: only a later change of it is detected.
    #[default]
    TrustedOnFirstUse,
    /// The key is in the [transparency log](crate::Config::tlog_policy), which witnesses have
    /// cosigned. Servers that lie get caught.
    Logged,
    /// A contact code, a safety number or a pairing has verified the key, on any device of this user. This holds even
    /// if all servers lie.
    Verified,
}

/// All that this device trusts about one user.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct TrustRecord {
    pub(super) user: UserId,
    /// The application has named the user or was shown a message of the user, here or on another device. Until then, the
    /// record holds only what an unknown sender has claimed: it raises no events, and cleanup deletes it.
    pub(super) is_known: bool,
    /// The account key, the access key, decisions and blocks, each with its source.
    pub(super) statements: Statements,
    /// What servers have shown under the account key in use.
    pub(super) pin: Pin,
    /// A different account key that servers show, until the user decides about it.
    pub(super) offer: Option<Offer>,
    pub(super) log: LogCheck,
    /// Why the lookups since the last good one have failed.
    pub(super) failure: Option<Failure>,
    /// Further access keys that may be the user's, the newest first: former ones, which a restore of the servers can bring
    /// back, and those from the user's envelopes, which can overtake each other.
    pub(super) spare_access_keys: Vec<AccessKey>,
    /// The identity keys that the bare handshake has pinned. While there is a list, they are all on it.
    #[serde(with = "encoding")]
    pub(super) identities: Vec<DeviceKey>,
    /// For each device, the last replacement of a session that the user has accepted.
    pub(super) accepted_sessions: Vec<(DeviceId, SessionId)>,
    /// For this device's own user: the secret of the pairing code that this device shows.
    pub(super) pairing_secret: Option<PairingSecret>,
    pub(super) events: Events,
}

/// The state that is discarded when another account key comes into use.
#[derive(Clone, PartialEq, Default, Serialize, Deserialize)]
pub(super) struct Pin {
    #[serde(with = "encoding")]
    pub(super) list: Option<PinnedDeviceList>,
    /// The cluster's epoch in which the list was shown.
    pub(super) epoch: Epoch,
    pub(super) log_status: LogStatus,
    /// The start of the last lookup that showed the list to be current.
    pub(super) checked: Option<TimestampMs>,
    /// The listed devices that were registered then. Until there is such a lookup, it also has those that announce a logout.
    pub(super) registered: Vec<DeviceId>,
    /// The newest list that a device of the user has named in an envelope.
    pub(super) announced: Option<ListPosition>,
    /// The listed devices that have announced their logout, and when each announcement arrived.
    pub(super) logouts: BTreeMap<DeviceId, TimestampMs>,
}

/// A device's claim about which list is its user's current one.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) struct ListPosition {
    pub(super) seq: Seq,
    pub(super) device: Fingerprint,
    pub(super) arrived: TimestampMs,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Offer {
    /// None if the servers show the user without an account key.
    #[serde(with = "encoding")]
    pub(super) list: Option<PinnedDeviceList>,
    pub(super) epoch: Epoch,
    /// The access key that a device on that list has sent. It is adopted only together with the list.
    pub(super) access_key: Option<AccessKey>,
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) struct Failure {
    pub(super) reason: Reason,
    pub(super) since: TimestampMs,
    pub(super) retry_at: TimestampMs,
}

impl TrustRecord {
    /// The record of a user of whom nothing is known.
    pub(crate) fn new(user: UserId) -> Self {
        Self {
            user,
            is_known: false,
            statements: Statements::default(),
            pin: Pin::default(),
            offer: None,
            log: LogCheck::default(),
            failure: None,
            spare_access_keys: Vec::new(),
            identities: Vec::new(),
            accepted_sessions: Vec::new(),
            pairing_secret: None,
            events: Events::default(),
        }
    }

    /// The record of a user who was blocked and then forgotten at that time.
    pub(crate) fn blocked(user: UserId, forgotten: TimestampMs) -> Self {
        let mut record = Self::new(user);
        record.statements.state(Fact::Blocked, forgotten);
        record
    }

    pub(crate) fn user(&self) -> &UserId {
        &self.user
    }

    pub(crate) fn is_known(&self) -> bool {
        self.is_known
    }

    /// The account key in use.
    pub(crate) fn account(&self) -> Option<AccountPublic> {
        self.statements.account().map(|(key, _)| key)
    }

    /// The account key in use, if it is verified independently of the servers.
    pub(crate) fn verified_account(&self) -> Option<AccountPublic> {
        self.account().filter(|_| self.verification() == Some(Verification::Verified))
    }

    /// None while no account key is in use.
    pub(crate) fn verification(&self) -> Option<Verification> {
        let (key, basis) = self.statements.account()?;
        Some(if self.statements.is_rejected(&key) {
            Verification::TrustedOnFirstUse
        } else if basis == Basis::Verified {
            Verification::Verified
        } else if self.pin.log_status == LogStatus::Included && !self.log.is_disputed() {
            Verification::Logged
        } else {
            Verification::TrustedOnFirstUse
        })
    }

    pub(crate) fn is_account_rejected(&self) -> bool {
        self.account().is_some_and(|key| self.statements.is_rejected(&key))
    }

    /// Whether the pinned list is void, because a contact code has named an earlier one.
    pub(super) fn is_list_rewound(&self) -> bool {
        self.list().is_some() && self.statements.is_list_rewound()
    }

    /// Whether the account key in use is not verified, and has not passed the check against the
    /// transparency log either.
    pub(crate) fn is_unconfirmed(&self) -> bool {
        let has_passed = self.pin.log_status != LogStatus::Unconfirmed && !self.log.is_disputed();
        self.verification() == Some(Verification::TrustedOnFirstUse) && !has_passed
    }

    /// The pinned device list. The account key in use has signed it.
    pub(crate) fn list(&self) -> Option<&PinnedDeviceList> {
        self.pin.list.as_ref()
    }

    /// The list of another account key that the servers show.
    pub(crate) fn offered_list(&self) -> Option<&PinnedDeviceList> {
        self.offer.as_ref()?.list.as_ref()
    }

    pub(crate) fn has_offer(&self) -> bool {
        self.offer.is_some()
    }

    pub(crate) fn listed(&self) -> &[ListedDevice] {
        self.list().map_or(&[], PinnedDeviceList::devices)
    }

    pub(crate) fn devices(&self) -> Vec<PeerDevice> {
        let peer = |listed: &ListedDevice| PeerDevice {
            user: self.user.clone(),
            device: listed.device,
            identity: listed.identity,
        };
        self.listed().iter().map(peer).collect()
    }

    pub(crate) fn fingerprints(&self) -> Vec<Fingerprint> {
        self.listed().iter().map(|listed| Fingerprint::of(&listed.identity)).collect()
    }

    /// Checks that a device is on the pinned list and is not rejected.
    pub(crate) fn check_listed(&self, device: DeviceId, key: Fingerprint) -> Result<(), Reason> {
        if self.list().is_none() && self.account().is_some() {
            // The account key has just changed, and its list may have the device.
            return Err(Reason::Unconfirmed);
        }
        let listed = self.listed().iter().find(|listed| listed.device == device);
        if listed.map(|listed| Fingerprint::of(&listed.identity)) != Some(key) {
            return Err(Reason::NotListed);
        }
        if self.statements.approval(key) == Some(Approval::Rejected) {
            return Err(Reason::Rejected);
        }
        Ok(())
    }

    /// Whether the last lookup has shown the listed device as registered.
    pub(crate) fn is_registered(&self, device: DeviceId) -> bool {
        self.pin.checked.is_some() && self.pin.registered.contains(&device)
    }

    /// Whether a device has announced its logout, and the servers no longer show it as registered. Both are required,
    /// so that neither a replayed announcement nor a lying server alone can cut the device off.
    pub(crate) fn is_logged_out(&self, device: DeviceId) -> bool {
        self.pin.logouts.contains_key(&device) && !self.pin.registered.contains(&device)
    }

    /// Whether the servers have none of the listed devices.
    pub(crate) fn has_no_devices(&self) -> bool {
        self.list().is_some() && self.pin.checked.is_some() && self.pin.registered.is_empty()
    }

    /// Whether the user seems to be gone. Servers refuse the access key of an erased user like one that was rotated, so a
    /// refusal counts only after a day in which the new key could arrive.
    pub(super) fn is_unreachable(&self) -> bool {
        let is_refused = self.failure.is_some_and(|failure| {
            failure.reason == Reason::AccessKeyRefused
                && is_day_over(failure.since, failure.retry_at)
        });
        is_refused || self.has_no_devices()
    }

    /// Whether the user has rejected this key, or has yet to accept it.
    pub(crate) fn is_unapproved(&self, identity: &IdentityPublic) -> bool {
        let approval = self.statements.approval(Fingerprint::of(identity));
        matches!(approval, Some(Approval::Pending | Approval::Rejected))
    }

    pub(crate) fn pinned_identity(&self, device: DeviceId) -> Option<IdentityPublic> {
        self.identities.iter().find(|(pinned, _)| *pinned == device).map(|(_, key)| *key)
    }

    /// Whether a session with this key may be stored: the key matches the pinned identity and list, and is neither
    /// rejected nor waiting for approval.
    pub(crate) fn allows_session(&self, device: DeviceId, identity: &IdentityPublic) -> bool {
        let fits_pin = self.pinned_identity(device).is_none_or(|pinned| pinned == *identity);
        let fits_list = self.list().is_none_or(|list| list.has(device, identity));
        fits_pin && fits_list && !self.is_unapproved(identity)
    }

    pub(crate) fn is_blocked(&self) -> bool {
        self.statements.latest(Topic::Block) == Some(Fact::Blocked)
    }

    /// Whether this device's user has written to the user, and has not excluded or blocked the user since. Only such a user
    /// gets the access key, and replies to envelopes that the application does not see.
    pub(crate) fn has_access(&self) -> bool {
        self.statements.latest(Topic::Access) == Some(Fact::Granted) && !self.is_blocked()
    }

    pub(crate) fn is_excluded(&self) -> bool {
        self.statements.latest(Topic::Access) == Some(Fact::Excluded)
    }

    /// Why the last lookup has failed, if it has.
    pub(crate) fn failure(&self) -> Option<Reason> {
        self.failure.map(|failure| failure.reason)
    }

    /// Whether the transparency log has other keys of the user than the pinned ones.
    pub(crate) fn is_disputed(&self) -> bool {
        self.log.is_disputed()
    }

    /// Whether the log has confirmed the pinned list, or its absence, in the last day.
    pub(crate) fn is_in_log(&self, now: TimestampMs) -> bool {
        self.log.confirms(self.list(), now)
    }

    pub(crate) fn log_checked(&self) -> TimestampMs {
        self.log.checked
    }

    pub(crate) fn awaits_log(&self) -> bool {
        let is_open = self.log.unconfirmed_since.is_some() || self.log.is_disputed();
        // Servers must not escape the warning about a forged key by denying the user afterwards.
        let is_gone = self.has_access() && self.is_unreachable() && !self.is_log_warning_pending();
        is_open && self.is_known && !self.is_blocked() && !is_gone
    }

    /// Whether the proof of the account key is missing, and no event has reported that yet.
    fn is_log_warning_pending(&self) -> bool {
        let mut reported = self.events.history();
        let is_reported = reported.any(|change| matches!(change, TrustChange::Unconfirmed(_)));
        self.is_unconfirmed() && self.log.unconfirmed_since.is_some() && !is_reported
    }

    /// Whether the cluster, which is in `epoch`, was restored from a backup since it showed the pinned list. Then an
    /// older list contradicts nothing.
    pub(crate) fn is_from_before(&self, epoch: Option<Epoch>) -> bool {
        epoch.is_some_and(|epoch| !epoch.is_first() && epoch != self.pin.epoch)
    }

    pub(crate) fn pairing_secret(&self) -> Option<PairingSecret> {
        self.pairing_secret
    }

    /// The events for the application. Those of a blocked user wait until the block ends.
    pub(crate) fn events(&self, filter: EventFilter) -> Vec<PendingTrustChange> {
        if self.is_blocked() { Vec::new() } else { self.events.pending(filter) }
    }

    pub(super) fn has_open(&self, is_wanted: impl FnMut(&TrustChange) -> bool) -> bool {
        self.events.changes(EventFilter::Open).any(is_wanted)
    }

    /// Whether the user's other devices have yet to be sent the [statements](Self::statements).
    pub(crate) fn is_unsynced(&self) -> bool {
        self.is_known && self.statements.is_unsynced
    }

    /// The logical clocks of the user's explicit decisions. They identify a decision if another device sends it again.
    pub(crate) fn decision_clocks(&self) -> Vec<u64> {
        self.statements.decision_clocks()
    }

    pub(crate) fn statements(&self) -> Vec<Statement> {
        self.statements.to_send()
    }
}
