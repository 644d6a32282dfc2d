//! Changes of trust that the application must ask its user about.

use oncekey_tlog::{Listed, Proof};
use oncekey_types::{DeviceId, Seq, TimestampMs, UserId};
use oncekey_x3dh::{
    Address,
    device_list::ListedDevice,
    keys::{AccountPublic, IdentityPublic},
};
use serde::{Deserialize, Serialize};

use super::{PinnedDeviceList, SessionId, encoding};

/// A change of trust that the application must ask its user about, or at least show.
///
/// A change is stored when it is noticed, and stays [pending](crate::handshake::Client::pending_trust_changes) until it
/// is [resolved](crate::handshake::Client::resolve). A key that contradicts a pin has no effect before the decision; see
/// [`TrustChange`]. The same change is one event, however often it is noticed, and a rejected one is not asked
/// about again.
#[derive(Clone, PartialEq, Eq, Debug)]
#[must_use = "a change of trust waits for a decision"]
pub struct PendingTrustChange {
    /// When it was noticed, or noticed last with other keys.
    pub noticed: TimestampMs,
    /// The change that the application should show to its user.
    pub change: TrustChange,
}

/// Something about a user's keys that differs from what this device has trusted. `docs/build/contacts.md` says what to
/// tell the user about each.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum TrustChange {
    /// A device shows a different identity key than the pinned one, and no signed list names it. Until the key is
    /// accepted, nothing is sent to the device or received from it.
    Identity(IdentityChanged),
    /// The pinned account key has signed a new list. Rejecting blocks the added and renewed devices, and ends their
    /// sessions.
    Devices(DevicesChanged),
    /// This device has trusted keys under the user's name, or has sessions with them, that are not on the user's device
    /// list. The sessions are unverified, and the safety number matches nobody's. Accepting and rejecting both
    /// [end](crate::handshake::Session::is_ended) them. The event is deleted if the user adds the devices to the list
    /// first.
    Unlisted(UnlistedDevices),
    /// The user has another account key, or none any more. Until that is accepted, the pinned list stays and no
    /// bundle of the user is used. Accepting ends the sessions with all devices that are not on the new list.
    Account(AccountChanged),
    /// A device of this user is about to replace the account key. To object, [remove] it in time; accepting
    /// and rejecting both mean that the user has seen it.
    ///
    /// [remove]: crate::handshake::Client::remove_device
    AccountKeyReset(AccountKeyReset),
    /// A server shows a list that contradicts the pinned one. No decision makes it true: accepting
    /// and rejecting both mean that the user has seen it.
    Contradiction(ListContradiction),
    /// The transparency log contradicts the servers. Until they agree, bundles of the user are refused, and no session
    /// with keys that the log does not have is verified. Accepting and rejecting both only close this notice.
    LogContradiction(LogContradiction),
    /// For at least a day, the transparency log has not confirmed the user's device list. The event is deleted when it
    /// does. Accepting and rejecting both only close this notice.
    Unconfirmed(UnconfirmedList),
    /// Only for a messenger; see [`TrustEventKind::SessionReplaced`](crate::TrustEventKind::SessionReplaced).
    #[doc(hidden)]
    Session(SessionReplaced),
    /// Only for a messenger; see [`TrustEventKind::DecisionsRevoked`](crate::TrustEventKind::DecisionsRevoked).
    #[doc(hidden)]
    DecisionsRevoked(DecisionsRevoked),
    /// Only for a messenger; see [`TrustEventKind::Unreachable`](crate::TrustEventKind::Unreachable).
    #[doc(hidden)]
    Unreachable(UserId),
}

/// A device has replaced a working session.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SessionReplaced {
    pub(crate) user: UserId,
    pub(crate) device: DeviceId,
    #[serde(with = "encoding")]
    pub(crate) identity: IdentityPublic,
    pub(crate) is_waiting: bool,
    /// The session that the device has begun; none if it has asked this device to begin one.
    pub(crate) session: Option<SessionId>,
}

/// Decisions about a user were revoked together with the device that had made them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DecisionsRevoked {
    pub(crate) user: UserId,
    pub(crate) was_verified: bool,
    pub(crate) was_blocked: bool,
}

/// The identity key that a peer shows is not the one pinned.
///
/// The peer has a new device or has reinstalled, or someone is intercepting.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
#[error("the identity key of a device has changed")]
pub struct IdentityChanged {
    /// The device whose key has changed.
    #[serde(with = "encoding")]
    pub peer: Address,
    /// The key that this device has trusted so far.
    #[serde(with = "encoding")]
    pub pinned: IdentityPublic,
    /// The key that accepting would pin in its place.
    #[serde(with = "encoding")]
    pub offered: IdentityPublic,
}

/// A user's account key has signed a new device list.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DevicesChanged {
    /// The user whose devices have changed; it may be this device's own.
    pub user: UserId,
    /// The sequence number of the new list.
    pub seq: Seq,
    /// Devices that were not listed before.
    #[serde(with = "encoding")]
    pub added: Vec<ListedDevice>,
    /// Devices that are listed with other keys than before: reinstalled.
    #[serde(with = "encoding")]
    pub renewed: Vec<ListedDevice>,
    /// Devices that are no longer listed. Their sessions have ended, and no new ones start.
    pub removed: Vec<DeviceId>,
    /// Whether added and renewed devices are trusted unless the user rejects them
    /// ([`NewDevices::Trusted`]), or only after the user accepts them ([`NewDevices::AskUser`]).
    pub trusted: bool,
}

/// Devices that are not on their user's device list: somebody has posed as the user, or the user has not added them
/// yet.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UnlistedDevices {
    /// The user under whose name the devices have appeared.
    pub user: UserId,
    /// Each with the identity key that it used.
    #[serde(with = "encoding")]
    pub devices: Vec<(DeviceId, IdentityPublic)>,
}

/// The servers show a device list signed by a different account key than the pinned one, or no list.
///
/// The user has lost every device that had the account key, the pinned key was false, or someone is intercepting.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AccountChanged {
    /// The user whose account key has changed; it may be this device's own.
    pub user: UserId,
    /// The pinned account key; for this device's own user, the one that this device has.
    #[serde(with = "encoding")]
    pub pinned: AccountPublic,
    /// The list shown, with its account key. None if there is no list, as for a user whom the operator has reset and
    /// who has come back without an account key.
    #[serde(with = "encoding")]
    pub offered: Option<PinnedDeviceList>,
}

/// The account system lets a device of this user reset the account key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AccountKeyReset {
    /// This device's own user.
    pub user: UserId,
    /// The device to [remove](crate::handshake::Client::remove_device) in order to object.
    pub device: DeviceId,
    /// The time from which it may do so.
    pub at: TimestampMs,
}

/// A server shows a list that contradicts the pinned one: proof that it lies, or that a device
/// with the account key was restored from an old copy.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListContradiction {
    /// The user whose list it is.
    pub user: UserId,
    /// How the two lists differ.
    pub kind: Contradiction,
}

/// The transparency log has a different device list for a user than the servers show, so different people get different
/// keys.
///
/// For this device's own user, it can also mean that the log had lists that the user has not signed, even if it is
/// right again ([`is_over`](Self::is_over)).
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LogContradiction {
    /// The user whose list it is.
    pub user: UserId,
    /// What the servers showed; none if they showed no list.
    pub shown: Option<Listed>,
    /// What the log has, for others to [verify](Proof::verify).
    pub proof: Proof,
}

impl LogContradiction {
    /// Whether the log has the right list again.
    pub fn is_over(&self) -> bool {
        self.shown.as_ref() == self.proof.list()
    }
}

/// The same lists are the same contradiction, whichever checkpoint proves it.
impl PartialEq for LogContradiction {
    fn eq(&self, other: &Self) -> bool {
        self.user == other.user
            && self.shown == other.shown
            && self.proof.listed == other.proof.listed
            && self.proof.count == other.proof.count
    }
}

impl Eq for LogContradiction {}

/// A device list that the transparency log does not confirm: its witnesses are down, or the servers hide something.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UnconfirmedList {
    /// The user whose list it is.
    pub user: UserId,
    /// When a check first failed to confirm the list, by this device's clock.
    pub since: TimestampMs,
}

/// In what way a list contradicts the pinned one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Contradiction {
    /// It is older.
    RolledBack {
        /// The sequence number of the pinned list.
        pinned: Seq,
        /// The lower sequence number of the list that was shown.
        offered: Seq,
    },
    /// It does not continue the pinned one.
    Forked {
        /// The sequence number of the list that was shown.
        offered: Seq,
    },
    /// The servers have shown another account key for a while.
    Withdrawn,
    /// Another device of this user was shown another account key.
    BetweenOwnDevices,
    /// A contact code, or a decision on another device of this user, has replaced the account key that servers had shown.
    Replaced,
}

/// The user's decision about a [`PendingTrustChange`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TrustDecision {
    /// The change is legitimate: the new keys replace the pinned ones.
    Accept,
    /// The change is not legitimate: the pinned keys stay, and the new ones are refused.
    Reject,
}

/// What to do with devices that a pinned account key adds to its list, and with devices that replace a session.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum NewDevices {
    /// Trust them, because the account key has signed them, and show the change.
    #[default]
    Trusted,
    /// Trust them only after the user accepts them, so that a thief of the account key cannot add a device unnoticed. A
    /// new device gets no messages until its contacts have accepted it.
    AskUser,
}

impl TrustChange {
    /// The name of the user whose keys or devices have changed, in UTF-8.
    pub fn user(&self) -> &[u8] {
        match self {
            Self::Identity(changed) => changed.peer.user(),
            Self::Devices(changed) => changed.user.as_bytes(),
            Self::Unlisted(unlisted) => unlisted.user.as_bytes(),
            Self::Account(changed) => changed.user.as_bytes(),
            Self::AccountKeyReset(reset) => reset.user.as_bytes(),
            Self::Contradiction(contradiction) => contradiction.user.as_bytes(),
            Self::LogContradiction(contradiction) => contradiction.user.as_bytes(),
            Self::Unconfirmed(unconfirmed) => unconfirmed.user.as_bytes(),
            Self::Session(replaced) => replaced.user.as_bytes(),
            Self::Unreachable(user) => user.as_bytes(),
            Self::DecisionsRevoked(revoked) => revoked.user.as_bytes(),
        }
    }

    pub(crate) fn user_id(&self) -> Option<UserId> {
        UserId::new(std::str::from_utf8(self.user()).ok()?).ok()
    }

    /// Whether this offers the same account key as the `earlier` change, in place of the same one, and with no older
    /// device list. An older list may have a device that was revoked since, so a decision does not carry over to it.
    pub(crate) fn continues_offer(&self, earlier: &Self) -> bool {
        let Self::Account(later) = self else { return false };
        let Self::Account(earlier) = earlier else { return false };
        let keys = |changed: &AccountChanged| {
            (changed.pinned, changed.offered.as_ref().map(|list| *list.account()))
        };
        let seq = |changed: &AccountChanged| changed.offered.as_ref().map(|list| list.seq());
        keys(later) == keys(earlier) && seq(later) >= seq(earlier)
    }

    /// Whether rejecting has an effect. Any other change only informs.
    pub(crate) fn can_be_rejected(&self) -> bool {
        match self {
            Self::Devices(changed) => changed.new_devices().next().is_some(),
            Self::Identity(_) | Self::Unlisted(_) | Self::Account(_) | Self::Session(_) => true,
            Self::AccountKeyReset(_)
            | Self::Contradiction(_)
            | Self::LogContradiction(_)
            | Self::Unconfirmed(_)
            | Self::Unreachable(_)
            | Self::DecisionsRevoked(_) => false,
        }
    }
}

impl DevicesChanged {
    pub(crate) fn none(user: &UserId, list: &PinnedDeviceList) -> Self {
        Self {
            user: user.clone(),
            seq: list.seq(),
            added: Vec::new(),
            renewed: Vec::new(),
            removed: Vec::new(),
            trusted: true,
        }
    }

    /// What changes for `user` from the list `old` to `new`.
    pub(crate) fn between(user: &UserId, old: &PinnedDeviceList, new: &PinnedDeviceList) -> Self {
        let has_id =
            |list: &PinnedDeviceList, id| list.devices().iter().any(|listed| listed.device == id);
        let mut changed = Self::none(user, new);
        for listed in new.devices() {
            if !has_id(old, listed.device) {
                changed.added.push(*listed);
            } else if !old.has(listed.device, &listed.identity) {
                changed.renewed.push(*listed);
            }
        }
        let old_ids = old.devices().iter().map(|listed| listed.device);
        changed.removed = old_ids.filter(|id| !has_id(new, *id)).collect();
        changed
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.added.is_empty() && self.renewed.is_empty() && self.removed.is_empty()
    }

    /// The devices that are added or renewed.
    pub(crate) fn new_devices(&self) -> impl Iterator<Item = &ListedDevice> {
        self.added.iter().chain(&self.renewed)
    }
}
