//! What a messenger gives to its application.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use oncekey_client::{self as client, DeviceId, TimestampMs};

use crate::{
    OncekeyError, Reason,
    redacted::redacted,
    tickets::{Queue, Tickets},
};

/// The start of the year 9999, the last that Python has.
const LATEST_MS: u64 = 253_370_764_800_000;

/// Bytes that the application has to put into the mailbox of a device. They hide their sender.
#[cfg_attr(feature = "uniffi", derive(uniffi::Record), uniffi::export(Debug, Display))]
pub struct Envelope {
    /// The device whose mailbox gets the bytes, such as `bob/2`.
    pub to: String,
    /// What that device gives to `receive`.
    pub bytes: Vec<u8>,
    /// An opaque handle, valid until the messenger is closed.
    pub ticket: String,
}

/// What `receive` has done with an envelope. In every case, the mailbox may forget it.
#[cfg_attr(feature = "uniffi", derive(uniffi::Enum))]
pub enum Received {
    /// It was read. If it had a text, that is in the inbox.
    Read,
    /// It has arrived before.
    Duplicate,
    /// It is stored, and is read when its sender can be trusted. After 30 days it may be reported as unreadable.
    Held {
        /// What it waits for.
        reason: Reason,
    },
    /// It could not be decrypted, and the outbox asks its sender to send it again.
    AskedAgain,
    /// It will never be read, and is reported as unreadable.
    Refused {
        /// What is wrong with it.
        reason: Reason,
    },
}

/// Something in the inbox.
#[cfg_attr(feature = "uniffi", derive(uniffi::Record), uniffi::export(Debug, Display))]
pub struct Item {
    /// A message, a question or a report.
    pub content: Content,
    /// The content as one English line for the user, such as `ann: hello`. Control characters are escaped.
    pub line: String,
    /// An opaque handle, valid until the messenger is closed.
    pub ticket: String,
}

/// What an item of the inbox is.
#[cfg_attr(feature = "uniffi", derive(uniffi::Enum), uniffi::export(Debug, Display))]
pub enum Content {
    /// A trusted device has written.
    Message {
        /// The text and its sender.
        message: Message,
    },
    /// A user's keys have changed.
    Question {
        /// What to ask the user, and to give to `answer`.
        question: Question,
    },
    /// Something has arrived that cannot be read.
    Unreadable {
        /// The sender's address, if it is a trusted device.
        sender: Option<String>,
        /// Why it was not read. If it could not be decrypted, it may still come.
        reason: Reason,
    },
    /// The messenger has given up sending a text to a user or to a device.
    Undelivered {
        /// The id that was given to `send`.
        id: String,
        /// Who has not got it, and why.
        to: LeftOut,
    },
}

/// A text from a device on its user's signed list.
#[cfg_attr(feature = "uniffi", derive(uniffi::Record), uniffi::export(Debug, Display))]
pub struct Message {
    /// The id that the sender has given to `send`.
    pub id: String,
    /// 16 random bytes. By these and `sender`, recognize a message that you had stored when you crashed before `done`.
    pub unique_id: Vec<u8>,
    /// The user who wrote it. That is the own user for the copy of what another own device has sent.
    pub sender: String,
    /// The number of the device that has sent it.
    pub device: u32,
    /// For such a copy, the users that it was sent to. Otherwise only the own user.
    pub to: Vec<String>,
    /// When it was written, by the sender's clock. Messages can arrive in any order, so sort them by this.
    pub sent_at: SystemTime,
    /// What the sender has given to `send`. It need not be UTF-8.
    pub text: Vec<u8>,
}

/// A user, or one of its devices, that has no envelope of a text in the outbox.
#[cfg_attr(feature = "uniffi", derive(uniffi::Record), uniffi::export(Debug, Display))]
pub struct LeftOut {
    /// A recipient, or the own user.
    pub user: String,
    /// Absent if it concerns all devices of the user.
    pub device: Option<u32>,
    /// Unless the reason is final, the text waits and is sent as soon as it can be.
    pub reason: Reason,
}

/// A change of a user's keys.
#[cfg_attr(feature = "uniffi", derive(uniffi::Record), uniffi::export(Debug, Display))]
pub struct Question {
    /// The user whose keys have changed; it may be the own one.
    pub user: String,
    /// What has changed.
    pub kind: QuestionKind,
    /// Whether messages wait for the `answer`.
    pub needs_answer: bool,
    /// The question in English, for the user.
    pub line: String,
    /// An opaque handle, valid until the messenger is closed.
    pub ticket: String,
}

/// What a question is about, and what an answer does.
#[cfg_attr(feature = "uniffi", derive(uniffi::Enum))]
pub enum QuestionKind {
    /// The user has signed another list of devices. Rejecting blocks the added ones for good.
    DevicesChanged {
        /// Devices that are new or reinstalled.
        added: Vec<u32>,
        /// Devices that get nothing more, and are no longer believed.
        removed: Vec<u32>,
    },
    /// The user has started over, or somebody is intercepting. Accepting replaces all devices of the user.
    AccountChanged {
        /// The safety number after accepting. Accept only if the other user sees the same.
        safety_number: Option<SafetyNumber>,
    },
    /// Another device is about to take over the own account. To object, call `remove_device`; an answer changes nothing.
    StartOver {
        /// The number of that device.
        device: u32,
        /// The time from which it may do so.
        at: SystemTime,
    },
    /// The servers show keys that contradict the pinned ones or the transparency log. An answer changes nothing.
    Contradiction,
    /// The transparency log has not confirmed the user's keys for a day. An answer changes nothing.
    Unconfirmed,
}

/// The user's answer to a question.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(feature = "uniffi", derive(uniffi::Enum))]
pub enum Decision {
    /// The new keys take the place of the pinned ones.
    Accept,
    /// The pinned keys stay, and the new ones stay refused.
    Reject,
}

/// What two users compare. If both see the same, nobody is between them.
#[cfg_attr(feature = "uniffi", derive(uniffi::Record))]
pub struct SafetyNumber {
    /// 60 digits, which are the same for both users.
    pub digits: String,
    /// The content of this user's QR code, which differs from the other's.
    pub code: Vec<u8>,
}

/// A device on a user's signed list.
#[cfg_attr(feature = "uniffi", derive(uniffi::Record))]
pub struct DeviceInfo {
    /// Its number.
    pub device: u32,
    /// When it was added, by the clock of the device that added it.
    pub added_at: SystemTime,
    /// For an own device: when it has last uploaded keys, which it does every week. One node reports it, unverified.
    pub last_active: Option<SystemTime>,
    /// Why it gets no texts now, if so.
    pub left_out: Option<Reason>,
}

/// A session that has not ended.
#[cfg_attr(feature = "uniffi", derive(uniffi::Record), uniffi::export(Debug, Display))]
pub struct SessionInfo {
    /// The hash of the handshake; the same 32 bytes on both sides.
    pub id: Vec<u8>,
    /// The address of the other device.
    pub peer: String,
    /// When this device started or accepted it.
    pub began: SystemTime,
    /// Whether texts are sent in it. The other sessions with the peer only read messages that are late.
    pub is_current: bool,
    /// Whether the peer is known to have it.
    pub is_answered: bool,
}

redacted!(Envelope, Item, Content, Message, LeftOut { reason }, Question, SessionInfo);

#[cfg_attr(feature = "uniffi", uniffi::export)]
impl SafetyNumber {
    /// Whether the other user's QR code matches this number. It fails with `InvalidArgument` if the code is no safety
    /// number, which does not mean that the keys differ.
    pub fn matches_code(&self, scanned: Vec<u8>) -> Result<bool, OncekeyError> {
        client::SafetyNumber::from_code(&self.code)
            .and_then(move |own| own.matches_code(&scanned))
            .map_err(|error| OncekeyError::InvalidArgument { detail: error.to_string() })
    }
}

/// A sender chooses its times. One that a language cannot represent would make every call of `inbox` fail.
pub(crate) fn time(at: TimestampMs) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(at.0.min(LATEST_MS))
}

impl Envelope {
    pub(crate) fn new(it: client::Envelope, tickets: &Tickets) -> Self {
        Self {
            ticket: tickets.issue(Queue::Outbox, it.number()),
            to: it.to.to_string(),
            bytes: it.bytes,
        }
    }
}

impl Item {
    pub(crate) fn new(item: client::Item, tickets: &Tickets) -> Self {
        let line = item.to_string();
        let issue = |number| tickets.issue(Queue::Inbox, number);
        let (ticket, content) = match item {
            client::Item::Message(it) => {
                (issue(it.number()), Content::Message { message: it.into() })
            }
            client::Item::Question(it) => {
                let question = Question::new(&it, tickets);
                (question.ticket.clone(), Content::Question { question })
            }
            client::Item::Unreadable(it) => {
                let sender = it.from.as_ref().map(ToString::to_string);
                (issue(it.number()), Content::Unreadable { sender, reason: it.reason.into() })
            }
            client::Item::Undelivered(it) => {
                (issue(it.number()), Content::Undelivered { id: it.id, to: it.to.into() })
            }
        };
        Self { content, line, ticket }
    }
}

impl Question {
    pub(crate) fn new(it: &client::Question, tickets: &Tickets) -> Self {
        use client::QuestionKind as Kind;
        let numbers = |devices: &[DeviceId]| devices.iter().map(|device| device.0).collect();
        let kind = match &it.kind {
            Kind::DevicesChanged { added, removed, .. } => {
                QuestionKind::DevicesChanged { added: numbers(added), removed: numbers(removed) }
            }
            Kind::AccountChanged { safety_number } => {
                QuestionKind::AccountChanged { safety_number: safety_number.map(Into::into) }
            }
            Kind::StartOver { device, at } => {
                QuestionKind::StartOver { device: device.0, at: time(*at) }
            }
            Kind::Unconfirmed => QuestionKind::Unconfirmed,
            _ => QuestionKind::Contradiction,
        };
        Self {
            user: it.user.as_str().to_owned(),
            kind,
            needs_answer: it.needs_answer(),
            line: it.to_string(),
            ticket: tickets.issue_for(it),
        }
    }
}

impl From<client::Message> for Message {
    fn from(it: client::Message) -> Self {
        Self {
            id: it.id,
            unique_id: it.unique_id.into(),
            sender: it.from.as_str().to_owned(),
            device: it.device.0,
            to: it.to.iter().map(|user| user.as_str().to_owned()).collect(),
            sent_at: time(it.sent_at),
            text: it.text,
        }
    }
}

impl From<client::Received> for Received {
    fn from(it: client::Received) -> Self {
        match it {
            client::Received::Read => Self::Read,
            client::Received::Duplicate => Self::Duplicate,
            client::Received::Held(reason) => Self::Held { reason: reason.into() },
            client::Received::AskedAgain => Self::AskedAgain,
            client::Received::Refused(reason) => Self::Refused { reason: reason.into() },
        }
    }
}

impl From<client::LeftOut> for LeftOut {
    fn from(it: client::LeftOut) -> Self {
        Self {
            user: it.user.as_str().to_owned(),
            device: it.device.map(|device| device.0),
            reason: it.reason.into(),
        }
    }
}

impl From<client::SafetyNumber> for SafetyNumber {
    fn from(it: client::SafetyNumber) -> Self {
        Self { digits: it.to_string(), code: it.to_code().into() }
    }
}

impl From<client::DeviceInfo> for DeviceInfo {
    fn from(it: client::DeviceInfo) -> Self {
        Self {
            device: it.device.0,
            added_at: time(it.added_at),
            last_active: it.last_active.map(time),
            left_out: it.left_out.map(Into::into),
        }
    }
}

impl From<client::SessionInfo> for SessionInfo {
    fn from(it: client::SessionInfo) -> Self {
        Self {
            id: it.id.into(),
            peer: it.peer.to_string(),
            began: time(it.began),
            is_current: it.is_current,
            is_answered: it.is_answered,
        }
    }
}

impl From<Decision> for client::TrustDecision {
    fn from(it: Decision) -> Self {
        match it {
            Decision::Accept => Self::Accept,
            Decision::Reject => Self::Reject,
        }
    }
}
