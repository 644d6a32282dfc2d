//! Trust events tell the application that a user's keys or devices have changed.
//!
//! A user's trust record keeps at most one event of each kind, except that replaced sessions have
//! one event per device. So neither a contact nor a server can make events pile up.

use std::{fmt, mem::discriminant};

use oncekey_tlog::{Listed, Proof};
use oncekey_types::{DeviceId, Escaped, Seq, TimestampMs, UserId, debug_only};
use oncekey_x3dh::{SafetyNumber, keys::AccountPublic};
use serde::{Deserialize, Serialize};

use crate::protocol::encoding;

/// A change of a user's keys. `Display` gives a sentence in English.
#[derive(Clone)]
pub struct TrustEvent {
    /// The user whose keys have changed; it may be this device's own.
    pub user: UserId,
    /// What has changed.
    pub kind: TrustEventKind,
    /// When this device noticed the change.
    pub noticed: TimestampMs,
    pub(crate) cause: Box<Cause>,
    pub(crate) is_own: bool,
}

debug_only!(TrustEvent { kind });

/// What a [`TrustEvent`] is about. Only `AccountChanged` asks for a decision; resolving any other
/// event just closes it.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum TrustEventKind {
    /// The user's devices have changed. The account key has signed the new ones, so they are used.
    DevicesChanged {
        /// Devices that are new or reinstalled, or are back after a logout.
        added: Vec<DeviceId>,
        /// Devices that were removed or have logged out.
        removed: Vec<DeviceId>,
    },
    /// A device has replaced a working session. It was restored from a backup, or somebody has
    /// stolen its keys; these cases cannot be told apart.
    SessionReplaced {
        /// The id of that device.
        device: DeviceId,
    },
    /// The user has reset the account key, or somebody is intercepting. Messages to and from the
    /// user wait until a key is accepted or verified, whatever the servers show meanwhile.
    ///
    /// If the event is about this device's own user, there is nothing to decide: pair this device
    /// again.
    AccountChanged {
        /// The safety number for the new key. Accept only if the other user sees the same.
        safety_number: Option<SafetyNumber>,
    },
    /// Another device is about to take over this user's account. To object, remove it.
    AccountKeyReset {
        /// The id of that device.
        device: DeviceId,
        /// The time from which it may do so.
        at: TimestampMs,
    },
    /// The service contradicts the pinned keys, its transparency log or another device of this
    /// user, or its log has not confirmed the keys for a day. The event's text says which.
    Contradiction,
    /// A contact code, a pairing or another of your devices has replaced the account key, or the
    /// device that had accepted or verified the key was removed. Unlike `Contradiction`, this does
    /// not suggest that the service has misbehaved.
    TrustRevised,
}

/// The identity provider has authorized `device` to reset the local user's account key, from the
/// time `at` on.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct PendingReset {
    pub device: DeviceId,
    pub at: TimestampMs,
}

/// The stored form of an event. It decides the text, and whether two events are the same.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) enum Cause {
    /// Devices were added or removed, as of the device list with this sequence number.
    Devices { list: Seq, added: Vec<DeviceId>, removed: Vec<DeviceId> },
    /// The device has replaced a working session.
    Session(DeviceId),
    /// The user is asked whether to accept this account key.
    Offer(#[serde(with = "encoding")] AccountPublic),
    /// Another device is about to reset the local user's account key.
    Reset(PendingReset),

    // These are reported as `TrustEventKind::Contradiction`.
    /// The servers show an older device list than this device knows of.
    OlderList { shown: Seq },
    /// The account key has signed a list that conflicts with the pinned one.
    ForkedList { shown: Seq },
    /// The servers have shown two different account keys for the user.
    TwoKeys,
    /// The transparency log contradicts the servers, or the lists that the local user has signed.
    Log(Box<LogConflict>),
    /// The transparency log has not confirmed the user's keys for a day.
    NoProof,

    // These are reported as `TrustEventKind::TrustRevised`.
    /// A verification, a pairing or another of the local user's devices has put this key into use.
    Replaced(#[serde(with = "encoding")] AccountPublic),
    /// The local user has removed the device from which the account key or its verification came.
    Withdrawn,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct LogConflict {
    pub(crate) shown: Option<Listed>,
    pub(crate) proof: Proof,
}

/// Two conflicts are equal if they are about the same lists, even if their proofs use different
/// checkpoints. Otherwise each new checkpoint would raise the event again.
impl PartialEq for LogConflict {
    fn eq(&self, other: &Self) -> bool {
        self.shown == other.shown
            && self.proof.listed == other.proof.listed
            && self.proof.count == other.proof.count
    }
}

impl Cause {
    pub(crate) fn kind(&self) -> TrustEventKind {
        match self.clone() {
            Self::Devices { added, removed, .. } => {
                TrustEventKind::DevicesChanged { added, removed }
            }
            Self::Session(device) => TrustEventKind::SessionReplaced { device },
            Self::Offer(_) => TrustEventKind::AccountChanged { safety_number: None },
            Self::Reset(PendingReset { device, at }) => {
                TrustEventKind::AccountKeyReset { device, at }
            }
            Self::OlderList { .. }
            | Self::ForkedList { .. }
            | Self::TwoKeys
            | Self::Log(_)
            | Self::NoProof => TrustEventKind::Contradiction,
            Self::Replaced(_) | Self::Withdrawn => TrustEventKind::TrustRevised,
        }
    }
}

impl TrustEvent {
    /// Whether messages wait until the user decides.
    pub fn needs_decision(&self) -> bool {
        self.offered_account().is_some() && !self.is_own
    }

    /// For `AccountChanged`: the account key that accepting would put into use.
    pub fn offered_account(&self) -> Option<AccountPublic> {
        if let Cause::Offer(key) = *self.cause { Some(key) } else { None }
    }

    /// If the event reports that the transparency log contradicts the servers, returns the log's
    /// proof, which third parties can verify.
    pub fn log_proof(&self) -> Option<&Proof> {
        if let Cause::Log(conflict) = &*self.cause { Some(&conflict.proof) } else { None }
    }

    /// The list that the servers showed with the [`log_proof`](Self::log_proof), if any. If the
    /// proof has this same list, then the log's newest entry is right, and the contradiction is
    /// that the log has earlier entries which this user has not signed.
    pub fn shown_list(&self) -> Option<&Listed> {
        if let Cause::Log(conflict) = &*self.cause { conflict.shown.as_ref() } else { None }
    }
}

/// Two events are the same if they are about the same change to the same keys.
impl PartialEq for TrustEvent {
    fn eq(&self, other: &Self) -> bool {
        self.user == other.user && self.cause == other.cause
    }
}

impl fmt::Display for TrustEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let user = Escaped(if self.is_own { "your account" } else { self.user.as_str() });
        let advice = if self.is_own { "" } else { " Compare your safety numbers." };
        let contradiction = format!("The service has shown contradictory keys for {user}");

        match &*self.cause {
            Cause::Devices { added, removed, .. } if self.is_own => {
                let warning = " If that was not you, reset your account key.";
                let warning = if added.is_empty() { "" } else { warning };
                let changes = [clauses("have added", added), clauses("no longer use", removed)];
                write!(f, "You {}.{warning}", changes.concat().join(" and "))
            }
            Cause::Devices { added, removed, .. } => {
                let changes = [clauses("has added", added), clauses("no longer uses", removed)];
                write!(f, "{user} {}.", changes.concat().join(" and "))
            }
            Cause::Session(device) if self.is_own => write!(
                f,
                "Your device {device} has replaced its session. If you have not restored it, \
                 remove it."
            ),
            Cause::Session(device) => write!(
                f,
                "Device {device} of {user} has replaced its session. Ask {user} whether it was \
                 restored."
            ),
            Cause::Offer(_) if self.is_own => f.write_str(
                "Your account has another key. If you have reset it, pair this device again. If \
                 not, tell the service, and then pair it again.",
            ),
            Cause::Offer(_) => {
                write!(f, "{user} has new keys, or somebody is intercepting.")?;
                match self.kind {
                    TrustEventKind::AccountChanged { safety_number: Some(number) } => {
                        write!(f, " Accept only if {user} sees this number, too: {number}")
                    }
                    _ => write!(f, " Ask {user} before you accept."),
                }
            }
            Cause::Reset(PendingReset { device, .. }) => write!(
                f,
                "Device {device} is about to take over your account. If it is not yours, remove it."
            ),
            Cause::ForkedList { .. } => write!(
                f,
                "{contradiction}: the account key has signed two conflicting lists of devices. \
                 The service has lost a list, or the key was stolen, so {} must reset the account \
                 key.",
                if self.is_own { Escaped("you") } else { user }
            ),
            Cause::OlderList { .. } => write!(
                f,
                "{contradiction}: it lacks the newest list of devices. If that lasts, {} must \
                 reset the account key.",
                if self.is_own { Escaped("you") } else { user }
            ),
            Cause::TwoKeys => write!(f, "{contradiction}.{advice}"),
            Cause::Log(_) => write!(f, "{contradiction}, as its transparency log proves.{advice}"),
            Cause::NoProof => write!(
                f,
                "The keys of {user} could not be confirmed for a day: the service gives no proof \
                 from its transparency log, or this device's date is wrong.{advice}"
            ),
            Cause::Replaced(_) => {
                write!(f, "A code or another of your devices has replaced the keys of {user}.")
            }
            Cause::Withdrawn => {
                write!(f, "You have removed the device that vouched for {user}.{advice}")
            }
        }
    }
}

fn clauses(verb: &str, devices: &[DeviceId]) -> Vec<String> {
    devices.iter().map(|device| format!("{verb} device {device}")).collect()
}

/// Which events to list.
#[derive(Clone, Copy)]
pub enum EventFilter {
    /// Those that the application has not acknowledged.
    New,
    /// The new events, and an `AccountChanged` that was acknowledged but still awaits a decision.
    Open,
}

#[derive(Clone, PartialEq, Default, Serialize, Deserialize)]
pub(crate) struct Events(Vec<Event>);

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Event {
    pub(crate) cause: Cause,
    pub(crate) noticed: TimestampMs,
    /// An acknowledged event is kept, so that the same cause is not reported again.
    is_acknowledged: bool,
}

impl Events {
    /// Reports `cause`, unless it was reported already.
    pub(crate) fn raise(&mut self, cause: Cause, now: TimestampMs) {
        if !self.has(&cause) {
            self.raise_again(cause, now);
        }
    }

    /// Reports `cause` even if it was reported before. The new event replaces the earlier event of
    /// its kind. A `Session` event replaces only the earlier one about the same device.
    pub(crate) fn raise_again(&mut self, cause: Cause, now: TimestampMs) {
        self.delete(|earlier| match cause {
            Cause::Session(_) => *earlier == cause,
            _ => discriminant(earlier) == discriminant(&cause),
        });
        self.0.push(Event { cause, noticed: now, is_acknowledged: false });
    }

    pub(crate) fn acknowledge(&mut self, cause: &Cause) {
        for event in &mut self.0 {
            event.is_acknowledged |= event.cause == *cause;
        }
    }

    pub(crate) fn delete(&mut self, is_obsolete: impl Fn(&Cause) -> bool) {
        self.0.retain(|event| !is_obsolete(&event.cause));
    }

    pub(crate) fn has(&self, cause: &Cause) -> bool {
        self.0.iter().any(|event| event.cause == *cause)
    }

    pub(crate) fn is_acknowledged(&self, cause: &Cause) -> bool {
        self.0.iter().any(|event| event.cause == *cause && event.is_acknowledged)
    }

    pub(crate) fn matching(&self, filter: EventFilter) -> impl Iterator<Item = &Event> {
        self.0.iter().filter(move |event| match (filter, &event.cause) {
            (EventFilter::Open, Cause::Offer(_)) => true,
            _ => !event.is_acknowledged,
        })
    }
}
