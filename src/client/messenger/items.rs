//! What a messenger gives to its application. `Debug` shows neither names nor texts; `Display` does.

use std::fmt;

use oncekey_types::{DeviceId, TimestampMs, UserId, debug_only};
use oncekey_x3dh::{Address, SafetyNumber};

use crate::protocol::{Reason, TrustEvent};

/// Bytes that the application has to put into the mailbox of a device.
///
/// They show their carrier nothing but the recipient, and have one of a few sizes. Receipts travel in envelopes, too.
#[derive(Clone)]
pub struct Envelope {
    /// The device whose mailbox gets the bytes. Its `Display` is `bob/2`.
    pub to: Address,
    /// What that device gives to [`receive`](crate::Messenger::receive).
    pub bytes: Vec<u8>,
    pub(super) number: i64,
}

debug_only!(Envelope { number });

/// What [`receive`](crate::Messenger::receive) has done with an envelope. In every case, the mailbox may forget it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Received {
    /// It was read. If it had a text, that is in the inbox.
    Read,
    /// It has arrived before, or another task has just dealt with it.
    Duplicate,
    /// It is stored, and is read when its sender can be trusted. After 30 days it may be reported as [`Unreadable`].
    Held(Reason),
    /// It could not be decrypted, and the outbox asks its sender to send it again in a new session. If that has not
    /// happened after a day, it is reported as [`Unreadable`].
    AskedAgain,
    /// It will never be read, and is reported as [`Unreadable`].
    Refused(Reason),
}

/// Something in the [inbox](crate::Messenger::inbox). `Display` gives a line for the user.
#[derive(Clone, Debug)]
pub enum Item {
    /// A text from a trusted device.
    Message(Message),
    /// A user's keys have changed.
    Question(Question),
    /// Something has arrived that cannot be read.
    Unreadable(Unreadable),
    /// A text of this device has not reached a device.
    Undelivered(Undelivered),
}

/// A text. Its sender is on the signed device list of `from`, and no question about it is open.
#[derive(Clone)]
pub struct Message {
    /// The id that the sender has given to [`send`](crate::Messenger::send), by which later texts can refer to this one.
    pub id: String,
    /// Random bytes that all copies of the message have. Together with `from`, they let the application recognize a
    /// message that it had stored when it crashed before `done`.
    pub unique_id: [u8; 16],
    /// The user who wrote it. That is this device's own user if it is the copy of what another own device has sent.
    pub from: UserId,
    /// The device that has sent it.
    pub device: DeviceId,
    /// For such a copy, the users that it was sent to. Otherwise only this device's user: recipients do not learn of
    /// each other.
    pub to: Vec<UserId>,
    /// When it was written, by the sender's clock. Messages can arrive in any order, so sort them by this.
    pub sent_at: TimestampMs,
    /// What the sender has given to `send`.
    pub text: Vec<u8>,
    pub(super) number: i64,
}

debug_only!(Message { number });

/// The report of an envelope that was not read.
#[derive(Clone)]
pub struct Unreadable {
    /// The sender, if it is a trusted device. A name that anybody could have claimed is left out.
    pub from: Option<Address>,
    /// Why it was not read. After [`Reason::Undecryptable`], the message may still come.
    pub reason: Reason,
    pub(super) number: i64,
}

debug_only!(Unreadable { reason });

/// The report that a messenger has given up sending a text to a user or to one of its devices.
#[derive(Clone)]
pub struct Undelivered {
    /// The id that was given to [`send`](crate::Messenger::send).
    pub id: String,
    /// Who has not got it, and why.
    pub to: LeftOut,
    pub(super) number: i64,
}

debug_only!(Undelivered { to });

/// A user, or one of its devices, for whom a text is not in the outbox.
#[derive(Clone, PartialEq, Eq)]
pub struct LeftOut {
    /// A recipient, or this device's own user.
    pub user: UserId,
    /// None if it concerns all devices of the user.
    pub device: Option<DeviceId>,
    /// Unless the reason [is final](Reason::is_final), the text waits and is sent as soon as it can be.
    pub reason: Reason,
}

debug_only!(LeftOut { device, reason });

/// A change of a user's keys. `Display` gives the question in English.
#[derive(Clone)]
pub struct Question {
    /// The user whose keys have changed; it may be this device's own.
    pub user: UserId,
    /// What has changed.
    pub kind: QuestionKind,
    pub(super) event: Box<TrustEvent>,
}

debug_only!(Question { kind });

/// What a [`Question`] is about, and what an answer does.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum QuestionKind {
    /// The user's account key has signed another list of devices. Rejecting blocks the added ones for good.
    DevicesChanged {
        /// Devices that are new or reinstalled.
        added: Vec<DeviceId>,
        /// Devices that get nothing more, and are no longer believed.
        removed: Vec<DeviceId>,
        /// Whether the added devices wait until they are accepted, as with [`Preset::SecurityFirst`](crate::Preset).
        are_waiting: bool,
    },
    /// The user has started over with a new account key, or somebody is intercepting. Messages to and from the user
    /// wait for the answer. Accepting replaces all devices of the user; rejecting keeps the old ones.
    AccountChanged {
        /// The safety number after accepting. Accept only if the other user sees the same.
        safety_number: Option<SafetyNumber>,
    },
    /// Another device is about to take over this user's account. To object,
    /// [remove](crate::Messenger::remove_device) it; an answer changes nothing.
    StartOver {
        /// The number of that device.
        device: DeviceId,
        /// The time from which it may do so.
        at: TimestampMs,
    },
    /// The servers show keys that contradict the pinned ones or the transparency log. An answer changes nothing.
    Contradiction,
    /// The transparency log has not confirmed the user's keys for a day. An answer changes nothing.
    Unconfirmed,
}

impl Question {
    /// Whether rejecting has an effect. Otherwise it is only news, and [`done`](crate::Messenger::done) closes it.
    pub(super) fn can_be_rejected(&self) -> bool {
        matches!(&self.kind, QuestionKind::DevicesChanged { added, .. } if !added.is_empty())
            || self.needs_answer()
    }

    /// Whether messages wait for the [answer](crate::Messenger::answer).
    pub fn needs_answer(&self) -> bool {
        match &self.kind {
            QuestionKind::DevicesChanged { added, are_waiting, .. } => {
                *are_waiting && !added.is_empty()
            }
            QuestionKind::AccountChanged { .. } => true,
            QuestionKind::StartOver { .. }
            | QuestionKind::Contradiction
            | QuestionKind::Unconfirmed => false,
        }
    }
}

/// A device on a user's signed list.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeviceInfo {
    /// Its number.
    pub device: DeviceId,
    /// When it was added, by the clock of the device that added it.
    pub added_at: TimestampMs,
    /// For a device of the own user: when it has last uploaded keys, which it does every week while it is in use. It is
    /// the word of one node, and none if no node answers.
    pub last_active: Option<TimestampMs>,
    /// Why it gets no texts now, if so.
    pub left_out: Option<Reason>,
}

/// A session that has not ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SessionInfo {
    /// The hash of the handshake; the same on both sides.
    pub id: [u8; 32],
    /// The other device.
    pub peer: Address,
    /// When this device started or accepted it.
    pub began: TimestampMs,
    /// Whether texts are sent in it. The other sessions with the peer only read messages that are late.
    pub is_current: bool,
    /// Whether the peer is known to have it. Until then, every message repeats the handshake.
    pub is_answered: bool,
}

/// Lets the bindings read the number under which something is in its queue. No number is used twice.
macro_rules! numbered {
    ($($name:ident),*) => {$(
        impl $name {
            #[doc(hidden)]
            pub fn number(&self) -> i64 {
                self.number
            }
        }
    )*};
}

numbered!(Envelope, Message, Unreadable, Undelivered);

/// Two questions are the same if they are about the same change to the same keys.
impl PartialEq for Question {
    fn eq(&self, other: &Self) -> bool {
        self.event == other.event
    }
}

impl fmt::Display for Item {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Message(it) => {
                // A stranger named `bob: hi` must not look like Bob.
                let quote = if it.from.as_str().contains(':') { "\"" } else { "" };
                write!(f, "{quote}{}{quote}: ", Escaped(it.from.as_str()))?;
                Escaped(&String::from_utf8_lossy(&it.text)).fmt(f)
            }
            Self::Question(question) => question.fmt(f),
            Self::Unreadable(Unreadable { from: Some(from), reason, .. }) => {
                write!(f, "A message of {} was not read: {reason}.", Escaped(&from.to_string()))
            }
            Self::Unreadable(it) => write!(f, "A message was not read: {}.", it.reason),
            Self::Undelivered(it) => write!(f, "Message {} was not delivered to {}.", it.id, it.to),
        }
    }
}

impl fmt::Display for LeftOut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let user = Escaped(self.user.as_str());
        match self.device {
            Some(device) => write!(f, "{user}/{device}: {}", self.reason),
            None => write!(f, "{user}: {}", self.reason),
        }
    }
}

impl fmt::Display for Question {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let user = Escaped(self.user.as_str());
        match &self.kind {
            QuestionKind::DevicesChanged { added, removed, .. } => {
                let added = added.iter().map(|device| format!("added device {device}"));
                let removed = removed.iter().map(|device| format!("removed device {device}"));
                write!(f, "{user} has {}.", Vec::from_iter(added.chain(removed)).join(" and "))?;
                match self.needs_answer() {
                    true => write!(f, " Ask {user} whether that is right."),
                    false => Ok(()),
                }
            }
            QuestionKind::AccountChanged { safety_number } => {
                write!(f, "{user} has started over with new keys, or somebody is intercepting.")?;
                match safety_number {
                    Some(number) => {
                        write!(f, " Accept only if {user} sees this number, too: {number}")
                    }
                    None => write!(f, " Ask {user} before you accept."),
                }
            }
            QuestionKind::StartOver { device, .. } => write!(
                f,
                "Device {device} is about to take over your account. If it is not yours, remove it."
            ),
            QuestionKind::Contradiction => write!(
                f,
                "The service shows contradictory keys for {user}. Compare your safety numbers."
            ),
            QuestionKind::Unconfirmed => write!(
                f,
                "The keys of {user} could not be confirmed for a day. Compare your safety numbers."
            ),
        }
    }
}

/// Shows what another user has chosen without the characters that control a terminal or change the direction of text,
/// with which it could forge a line.
struct Escaped<'a>(&'a str);

impl fmt::Display for Escaped<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_direction = |it| matches!(it, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        self.0.chars().try_for_each(|it| match it.is_control() || is_direction(it) {
            true => it.escape_default().fmt(f),
            false => it.fmt(f),
        })
    }
}
