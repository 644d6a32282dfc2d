//! Changes of trust that the application must ask its user about.

use oncekey_tlog::{Listed, Proof};
use oncekey_types::{DeviceId, Seq, TimestampMs, UserId};
use oncekey_x3dh::{
    Address,
    device_list::{ListedDevice, SuccessionError},
    keys::{AccountPublic, IdentityPublic},
};
use serde::{Deserialize, Serialize};

use super::{DeviceListRefused, PinnedDeviceList};

/// Identifies a [`TrustEvent`] within one key store.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct TrustEventId(pub u64);

/// Something that the application must ask its user about, or at least show.
///
/// A change is stored when it is noticed, and stays [pending](crate::handshake::Client::pending_trust_changes) until it
/// is [answered](crate::handshake::Client::answer). What contradicts a pin takes no effect before the answer; see
/// [`Change`]. The same change is one event, however often it is noticed, and a rejected one is not asked
/// about again.
#[derive(Clone, PartialEq, Eq, Debug)]
#[must_use = "a change of trust waits for an answer"]
pub struct TrustEvent {
    /// Errors name the event that blocks a device by this id.
    pub id: TrustEventId,
    /// When it was noticed, or noticed last with other keys.
    pub noticed: TimestampMs,
    /// The change that the application should show to its user.
    pub change: Change,
}

/// Something about a user's keys that differs from what this device has trusted. `docs/client-guide.md` says what to
/// tell the user about each.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Change {
    /// A device shows another identity key than the pinned one, and no signed list names
    /// it. Until it is accepted, nothing is sent to the device or taken from it.
    Identity(IdentityChanged),
    /// The pinned account key has signed a new list. Rejecting blocks the added and renewed devices, and ends their
    /// sessions.
    Devices(DevicesChanged),
    /// This device has trusted keys under the user's name, or has sessions with them, that are not on the user's device
    /// list. The sessions are unverified, and the safety number matches nobody's. Accepting and rejecting both
    /// [end](crate::handshake::Session::is_ended) them. The event is deleted if the user adds the devices to the list before.
    Unlisted(UnlistedDevices),
    /// The user has another account key, or none any more. Until that is accepted, the pinned list stays and no
    /// bundle of the user is used. Accepting ends the sessions with all devices that are not on the new list.
    Account(AccountChanged),
    /// A device of this user is about to replace the account key. To object, [remove] it before; accepting
    /// and rejecting both mean that the user has seen it.
    ///
    /// [remove]: crate::handshake::Client::remove_device
    StartOver(StartOver),
    /// A server shows a list that contradicts the pinned one. No answer makes it true: accepting
    /// and rejecting both mean that the user has seen it.
    Contradiction(ListContradiction),
    /// The transparency log contradicts the servers. Until they agree, bundles of the user are refused, and no session
    /// with keys that the log does not have is verified. Accepting and rejecting both only close this notice.
    LogContradiction(LogContradiction),
    /// For at least a day, the transparency log has not confirmed the user's device list. The event is deleted when it
    /// does. Accepting and rejecting both only close this notice.
    Unconfirmed(UnconfirmedList),
}

/// The identity key that a peer shows is not the one pinned.
///
/// The peer has a new device or has reinstalled, or someone is intercepting.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the identity key of a device has changed")]
pub struct IdentityChanged {
    /// The device whose key has changed.
    pub peer: Address,
    /// The key that this device has trusted so far.
    pub pinned: IdentityPublic,
    /// The key that accepting would pin in its place.
    pub offered: IdentityPublic,
}

/// A user's account key has signed another list of devices.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DevicesChanged {
    /// The user; this device's own, perhaps.
    pub user: UserId,
    /// Position of the new list.
    pub seq: Seq,
    /// Devices that were not listed before.
    pub added: Vec<ListedDevice>,
    /// Devices that are listed with other keys than before: reinstalled.
    pub renewed: Vec<ListedDevice>,
    /// Devices that are no longer listed. Their sessions have ended, and no new ones start.
    pub removed: Vec<DeviceId>,
    /// Whether added and renewed devices are trusted unless the answer is no
    /// ([`NewDevices::Trusted`]), or not before the answer is yes ([`NewDevices::AskUser`]).
    pub trusted: bool,
}

/// Devices that are not on their user's device list: somebody has posed as the user, or the user has not added them
/// yet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UnlistedDevices {
    /// The user under whose name the devices have appeared.
    pub user: UserId,
    /// Each with the identity key that it used.
    pub devices: Vec<(DeviceId, IdentityPublic)>,
}

/// The servers show a device list of another account key than the pinned one, or no list.
///
/// The user has lost every device that had the account key, the pinned key was false, or someone is intercepting.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AccountChanged {
    /// The user whose account key has changed; it may be this device's own.
    pub user: UserId,
    /// The account key pinned; for the own user, the one that this device has.
    pub pinned: AccountPublic,
    /// The list shown, with its account key. None if there is no list, as for a user whom the operator has reset and
    /// who has come back without an account key.
    pub offered: Option<PinnedDeviceList>,
}

/// The account system lets a device of this user replace the account key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StartOver {
    /// This device's own user.
    pub user: UserId,
    /// The device to [remove](crate::handshake::Client::remove_device) in order to object.
    pub device: DeviceId,
    /// The time from which it may do so.
    pub at: TimestampMs,
}

/// A server shows a list that contradicts the pinned one: proof that it lies, or that a device
/// with the account key was restored from an old copy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ListContradiction {
    /// The user whose list it is.
    pub user: UserId,
    /// How the two lists differ.
    pub kind: Contradiction,
}

/// The transparency log has another device list of a user than the servers show, so different people get different
/// keys.
///
/// For this device's own user, it can also mean that the log had lists that the user has not signed, even if it is
/// right again ([`is_over`](Self::is_over)).
#[derive(Clone, Debug)]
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
        let listed = |it: &Self| (it.proof.listed.clone(), it.proof.count);
        (&self.user, &self.shown, listed(self)) == (&other.user, &other.shown, listed(other))
    }
}

impl Eq for LogContradiction {}

/// A device list that the transparency log does not confirm: its witnesses are down, or the servers hide something.
#[derive(Clone, PartialEq, Eq, Debug)]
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
}

/// The user's answer to a [`TrustEvent`]. The numbers are stable, never reuse.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum TrustDecision {
    /// The change is right: what is offered takes the place of what was pinned.
    Accept = 1,
    /// The change is wrong: what was pinned stays, and what is offered stays refused.
    Reject = 2,
}

impl TrustDecision {
    pub(crate) fn from_number(number: u8) -> Option<Self> {
        match number {
            1 => Some(Self::Accept),
            2 => Some(Self::Reject),
            _ => None,
        }
    }
}

/// What to do with devices that a pinned account key adds to its list.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum NewDevices {
    /// Trust them, because the account key has signed them, and show the change.
    #[default]
    Trusted,
    /// Trust them when the user has said so: a thief of the account key gains nothing
    /// silently. People who read on a new device wait for their peers.
    AskUser,
}

impl Change {
    /// The name of the user whose keys or devices have changed, in UTF-8.
    pub fn user(&self) -> &[u8] {
        match self {
            Self::Identity(changed) => changed.peer.user(),
            Self::Devices(changed) => changed.user.as_bytes(),
            Self::Unlisted(unlisted) => unlisted.user.as_bytes(),
            Self::Account(changed) => changed.user.as_bytes(),
            Self::StartOver(start_over) => start_over.user.as_bytes(),
            Self::Contradiction(contradiction) => contradiction.user.as_bytes(),
            Self::LogContradiction(contradiction) => contradiction.user.as_bytes(),
            Self::Unconfirmed(unconfirmed) => unconfirmed.user.as_bytes(),
        }
    }

    /// The question to ask, if any, after the list that was `shown` has been refused. `account` is the account key that
    /// this device knows for `user`.
    pub(crate) fn of_refused_list(
        user: &UserId,
        refused: &DeviceListRefused,
        account: Option<&AccountPublic>,
        shown: Option<&PinnedDeviceList>,
    ) -> Option<Self> {
        let kind = match refused {
            DeviceListRefused::AccountChanged | DeviceListRefused::Disappeared => {
                return Some(Self::Account(AccountChanged {
                    user: user.clone(),
                    pinned: *account?,
                    offered: shown.cloned(),
                }));
            }
            DeviceListRefused::Succession(SuccessionError::Rollback { pinned, offered }) => {
                Contradiction::RolledBack { pinned: *pinned, offered: *offered }
            }
            DeviceListRefused::Succession(SuccessionError::Fork { offered }) => {
                Contradiction::Forked { offered: *offered }
            }
            _ => return None,
        };
        Some(Self::Contradiction(ListContradiction { user: user.clone(), kind }))
    }

    /// Whether `later` is the same question with other keys: asked in its place, not beside it.
    pub(crate) fn is_replaced_by(&self, later: &Self) -> bool {
        match (self, later) {
            (Self::Identity(old), Self::Identity(new)) => old.peer == new.peer,
            (Self::Unlisted(old), Self::Unlisted(new)) => old.user == new.user,
            (Self::Account(old), Self::Account(new)) => old.user == new.user,
            (Self::StartOver(old), Self::StartOver(new)) => old.user == new.user,
            (Self::Contradiction(old), Self::Contradiction(new)) => old.user == new.user,
            (Self::LogContradiction(old), Self::LogContradiction(new)) => old.user == new.user,
            (Self::Unconfirmed(old), Self::Unconfirmed(new)) => old.user == new.user,
            _ => false,
        }
    }
}

impl DevicesChanged {
    /// What changes for `user` from the list `old` to `new`; none when nothing does.
    pub(crate) fn between(
        user: &UserId,
        old: &PinnedDeviceList,
        new: &PinnedDeviceList,
        policy: NewDevices,
    ) -> Option<Self> {
        let (before, after) = (old.devices(), new.devices());
        let was = |device: DeviceId| before.iter().find(|listed| listed.device == device);
        let is = |device: DeviceId| after.iter().any(|listed| listed.device == device);
        let added: Vec<_> = after.iter().filter(|now| was(now.device).is_none()).copied().collect();
        let renewed: Vec<_> = after
            .iter()
            .filter(|now| was(now.device).is_some_and(|then| then.identity != now.identity))
            .copied()
            .collect();
        let removed: Vec<_> =
            before.iter().map(|then| then.device).filter(|device| !is(*device)).collect();
        let trusted = policy == NewDevices::Trusted;
        let changed = Self { user: user.clone(), seq: new.seq(), added, renewed, removed, trusted };
        (!changed.is_empty()).then_some(changed)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.added.is_empty() && self.renewed.is_empty() && self.removed.is_empty()
    }

    fn names(&self, device: DeviceId, identity: &IdentityPublic) -> bool {
        let mut listed = self.added.iter().chain(&self.renewed);
        listed.any(|listed| listed.device == device && listed.identity == *identity)
    }
}

/// The event for which a listed device is not trusted, after all `events` of its user in the order in which
/// they were noticed: it waits for its answer, or was rejected.
pub(crate) fn questioned_by(
    events: &[(TrustEvent, Option<TrustDecision>)],
    device: DeviceId,
    identity: &IdentityPublic,
) -> Option<TrustEventId> {
    let (event, changed, answer) =
        events.iter().rev().find_map(|(event, answer)| match &event.change {
            Change::Devices(changed) if changed.names(device, identity) => {
                Some((event.id, changed, answer))
            }
            _ => None,
        })?;
    match answer {
        Some(TrustDecision::Reject) => Some(event),
        None if !changed.trusted => Some(event),
        Some(TrustDecision::Accept) | None => None,
    }
}
