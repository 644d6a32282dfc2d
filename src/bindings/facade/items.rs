//! What a messenger gives to its application.

use std::time::SystemTime;

use oncekey_client as client;

use crate::{
    Reason, TrustEvent, Verification,
    redacted::redacted,
    tickets::{Queue, Tickets},
    time::time,
};

/// Bytes that the application has to put into the mailbox of a device. They hide their sender.
#[cfg_attr(feature = "uniffi", derive(uniffi::Record), uniffi::export(Debug, Display))]
pub struct Envelope {
    /// The device whose mailbox gets the bytes, such as `bob/2`.
    pub to: String,
    /// What that device gives to `receive`.
    pub bytes: Vec<u8>,
    /// The id that was given to `send`. Absent for receipts and the like. Do not give it to the mailbox.
    pub message_id: Option<String>,
    /// An opaque handle, valid until the messenger is closed.
    pub ticket: String,
}

/// What `receive` has done with an envelope. In every case, the mailbox may forget it.
#[cfg_attr(feature = "uniffi", derive(uniffi::Enum))]
pub enum Received {
    /// It was decrypted. If it had a message, that is in the inbox.
    Decrypted,
    /// It has arrived before.
    Duplicate,
    /// It is stored, and is read when its sender can be trusted. After 30 days it may be reported as unreadable.
    Held {
        /// What it waits for.
        reason: Reason,
    },
    /// It could not be decrypted, and the outbox asks its sender to send it again.
    ResendRequested,
    /// It will never be read, and is reported as unreadable unless it had no message, its sender is blocked, or it is an
    /// expired message in a running conversation.
    Refused {
        /// What is wrong with it.
        reason: Reason,
    },
}

/// Something in the inbox.
#[cfg_attr(feature = "uniffi", derive(uniffi::Record), uniffi::export(Debug, Display))]
pub struct Item {
    /// A message, a trust event or a report.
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
        /// The message and its sender.
        message: Message,
    },
    /// A user's keys have changed.
    TrustEvent {
        /// What to ask the user, and to give to `resolve`.
        event: TrustEvent,
    },
    /// Something has arrived that cannot be read.
    Unreadable {
        /// The sender's address, if it is a trusted device.
        sender: Option<String>,
        /// Why it was not read. If it could not be decrypted, it may still come.
        reason: Reason,
    },
    /// A message has arrived at the first of a recipient's devices. That does not mean that the user has read it.
    Delivered {
        /// The id that was given to `send`.
        id: String,
        /// The recipient.
        user: String,
    },
    /// A device has sent no receipts for a week. This is reported once, not for each message.
    SilentDevice {
        /// Its address, such as `bob/2`.
        device: String,
    },
    /// The messenger has given up sending a message to a user or to a device.
    Undelivered {
        /// The id that was given to `send`.
        id: String,
        /// Who has not got it, and why.
        to: UnsentRecipient,
    },
}

/// A message from a device on its user's signed list.
#[cfg_attr(feature = "uniffi", derive(uniffi::Record), uniffi::export(Debug, Display))]
pub struct Message {
    /// The id that the sender has given to `send`.
    pub id: String,
    /// 16 random bytes. By these and `sender`, recognize a message that you had stored when you crashed before `acknowledge`.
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
    pub body: Vec<u8>,
    /// Why the sender's account key is trusted. Mark a message that is `Unverified`: one node could have forged it.
    pub verification: Verification,
}

/// A user, or one of its devices, that has no envelope of a message in the outbox.
#[cfg_attr(feature = "uniffi", derive(uniffi::Record), uniffi::export(Debug, Display))]
pub struct UnsentRecipient {
    /// A recipient, or the own user.
    pub user: String,
    /// Absent if it concerns all devices of the user.
    pub device: Option<u32>,
    /// Unless the reason is final, the message waits and is sent as soon as it can be.
    pub reason: Reason,
}

/// A user, or one of its devices, from which no receipt for a message has come.
#[cfg_attr(feature = "uniffi", derive(uniffi::Record), uniffi::export(Debug, Display))]
pub struct UnconfirmedDelivery {
    /// A recipient, or the own user.
    pub user: String,
    /// Absent if it concerns all devices of the user.
    pub device: Option<u32>,
    /// Whether the outbox has returned an envelope for it.
    pub is_sent: bool,
    /// Why the message waits or was given up, if so.
    pub reason: Option<Reason>,
}

/// What `cancel` has achieved.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(feature = "uniffi", derive(uniffi::Enum))]
pub enum Cancellation {
    /// The outbox has never returned an envelope of the message, so nobody will see it.
    NeverSent,
    /// An envelope may have been carried already. It is not sent again.
    MayArrive,
}

/// A device on a user's signed list.
#[cfg_attr(feature = "uniffi", derive(uniffi::Record))]
pub struct DeviceInfo {
    /// Its number.
    pub device: u32,
    /// The 32 bytes of its public identity key, by which `set_device_trust` names it.
    pub identity_key: Vec<u8>,
    /// When it was added, by the clock of the device that added it.
    pub added_at: SystemTime,
    /// For an own device: when it has last uploaded keys, which it does every week. One node reports it, unverified.
    pub last_active: Option<SystemTime>,
    /// Why it gets no messages now, if so.
    pub unusable: Option<Reason>,
}

/// A session that has not ended.
#[cfg_attr(feature = "uniffi", derive(uniffi::Record), uniffi::export(Debug, Display))]
pub struct SessionInfo {
    /// The hash of the handshake; the same 32 bytes on both sides.
    pub id: Vec<u8>,
    /// The address of the other device.
    pub peer: String,
    /// When this device started or accepted it.
    pub started_at: SystemTime,
    /// Whether messages are sent in it. The other sessions with the peer only receive and repeat messages.
    pub is_current: bool,
    /// Whether the peer is known to have it.
    pub is_acknowledged: bool,
}

redacted!(Envelope, Item, Content, Message, UnsentRecipient { reason }, SessionInfo);
redacted!(UnconfirmedDelivery { reason });

impl Envelope {
    pub(crate) fn new(envelope: client::Envelope, tickets: &Tickets) -> Self {
        Self {
            ticket: tickets.issue(Queue::Outbox, envelope.number()),
            to: envelope.to.to_string(),
            bytes: envelope.bytes,
            message_id: envelope.message_id,
        }
    }
}

impl Item {
    pub(crate) fn new(item: client::Item, tickets: &Tickets) -> Self {
        let line = item.to_string();
        let issue = |number| tickets.issue(Queue::Inbox, number);
        let (ticket, content) = match item {
            client::Item::Message(message) => {
                (issue(message.number()), Content::Message { message: message.into() })
            }
            client::Item::TrustEvent(event) => {
                let event = TrustEvent::new(&event, tickets);
                (event.ticket.clone(), Content::TrustEvent { event })
            }
            client::Item::Unreadable(report) => {
                let sender = report.from.as_ref().map(ToString::to_string);
                (
                    issue(report.number()),
                    Content::Unreadable { sender, reason: report.reason.into() },
                )
            }
            client::Item::Delivered(report) => {
                let user = report.user.as_str().to_owned();
                (issue(report.number()), Content::Delivered { id: report.id, user })
            }
            client::Item::SilentDevice(report) => {
                let device = report.device.to_string();
                (issue(report.number()), Content::SilentDevice { device })
            }
            client::Item::Undelivered(report) => (
                issue(report.number()),
                Content::Undelivered { id: report.id, to: report.to.into() },
            ),
        };
        Self { content, line, ticket }
    }
}

impl From<client::Message> for Message {
    fn from(message: client::Message) -> Self {
        Self {
            id: message.id,
            unique_id: message.unique_id.into(),
            sender: message.from.as_str().to_owned(),
            device: message.device.0,
            to: message.to.iter().map(|user| user.as_str().to_owned()).collect(),
            sent_at: time(message.sent_at),
            body: message.body,
            verification: message.verification.into(),
        }
    }
}

impl From<client::Received> for Received {
    fn from(received: client::Received) -> Self {
        match received {
            client::Received::Decrypted => Self::Decrypted,
            client::Received::Duplicate => Self::Duplicate,
            client::Received::Held(reason) => Self::Held { reason: reason.into() },
            client::Received::ResendRequested => Self::ResendRequested,
            client::Received::Refused(reason) => Self::Refused { reason: reason.into() },
        }
    }
}

impl From<client::UnsentRecipient> for UnsentRecipient {
    fn from(recipient: client::UnsentRecipient) -> Self {
        Self {
            user: recipient.user.as_str().to_owned(),
            device: recipient.device.map(|device| device.0),
            reason: recipient.reason.into(),
        }
    }
}

impl From<client::UnconfirmedDelivery> for UnconfirmedDelivery {
    fn from(delivery: client::UnconfirmedDelivery) -> Self {
        Self {
            user: delivery.user.as_str().to_owned(),
            device: delivery.device.map(|device| device.0),
            is_sent: delivery.is_sent,
            reason: delivery.reason.map(Into::into),
        }
    }
}

impl From<client::Cancellation> for Cancellation {
    fn from(outcome: client::Cancellation) -> Self {
        match outcome {
            client::Cancellation::NeverSent => Self::NeverSent,
            client::Cancellation::MayArrive => Self::MayArrive,
        }
    }
}

impl From<client::DeviceInfo> for DeviceInfo {
    fn from(info: client::DeviceInfo) -> Self {
        Self {
            device: info.device.0,
            identity_key: info.identity_key.into(),
            added_at: time(info.added_at),
            last_active: info.last_active.map(time),
            unusable: info.unusable.map(Into::into),
        }
    }
}

impl From<client::SessionInfo> for SessionInfo {
    fn from(session: client::SessionInfo) -> Self {
        Self {
            id: session.id.into(),
            peer: session.peer.to_string(),
            started_at: time(session.started_at),
            is_current: session.is_current,
            is_acknowledged: session.is_acknowledged,
        }
    }
}
