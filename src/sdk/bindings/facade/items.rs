//! What a messenger returns to its application.

use std::time::SystemTime;

use oncekey_client as client;

use crate::{
    Reason, TrustEvent, Verification,
    redacted::redacted,
    tickets::{Queue, Tickets},
    time::time,
};

/// An encrypted message or receipt, which the application delivers to the mailbox of one device. It
/// does not reveal its sender.
#[cfg_attr(feature = "uniffi", derive(uniffi::Record), uniffi::export(Debug, Display))]
pub struct Envelope {
    /// The address of the device whose mailbox gets the bytes, such as `bob/2`.
    pub to: String,
    /// The bytes that the recipient passes to `receive`.
    pub bytes: Vec<u8>,
    /// The id that was passed to `send`. Absent for receipts and other control messages. Do not
    /// send it to the mailbox.
    pub message_id: Option<String>,
    /// An opaque handle, valid until the messenger is closed.
    pub ticket: String,
}

/// What `receive` did with an envelope. In every case, the mailbox can delete the envelope.
#[cfg_attr(feature = "uniffi", derive(uniffi::Enum))]
pub enum Received {
    /// The envelope was decrypted. If it contained a message, that is now in the inbox.
    Decrypted,
    /// The envelope was received before.
    Duplicate,
    /// The envelope is stored, and will be decrypted once its sender is trusted. After 30 days it
    /// may be reported as unreadable.
    Held {
        /// What the envelope is waiting for.
        reason: Reason,
    },
    /// The envelope could not be decrypted. The outbox has a request that asks the sender to send
    /// it again.
    ResendRequested,
    /// The envelope will never be read. The inbox reports it as unreadable, unless it contained no
    /// message, its sender is blocked, or it is an expired message in an existing conversation.
    Refused {
        /// What is wrong with the envelope.
        reason: Reason,
    },
}

/// An entry of the inbox.
#[cfg_attr(feature = "uniffi", derive(uniffi::Record), uniffi::export(Debug, Display))]
pub struct Item {
    /// A message, a trust event or a report.
    pub content: Content,
    /// The content as one line of English for the user, such as `ann: hello`. Control characters
    /// are escaped.
    pub line: String,
    /// An opaque handle, valid until the messenger is closed.
    pub ticket: String,
}

/// The content of an inbox item.
#[cfg_attr(feature = "uniffi", derive(uniffi::Enum), uniffi::export(Debug, Display))]
pub enum Content {
    /// A message from a trusted device.
    Message {
        /// The message and its sender.
        message: Message,
    },
    /// A message from a device that its user no longer has. A thief may have written it, so show it
    /// with a warning, and let no bot act on it.
    FormerDeviceMessage {
        /// The message, and the user whose device has sent it.
        unverified: FormerDeviceMessage,
    },
    /// A user's keys have changed.
    TrustEvent {
        /// The event to show to the user, and to pass to `resolve`.
        event: TrustEvent,
    },
    /// An envelope arrived that cannot be read.
    Unreadable {
        /// The sender's address, if it is a trusted device.
        sender: Option<String>,
        /// Why the envelope was not read. If it could not be decrypted, the message may still
        /// arrive later.
        reason: Reason,
    },
    /// A message was delivered to at least one of a recipient's devices. This is not a read
    /// receipt.
    Delivered {
        /// The id that was passed to `send`.
        id: String,
        /// The recipient.
        user: String,
    },
    /// A device has sent no receipts for a week. This is reported once, not for each message.
    SilentDevice {
        /// The address of the device, such as `bob/2`.
        device: String,
    },
    /// The messenger has given up sending a message to a user or to a device.
    Undelivered {
        /// The id that was passed to `send`.
        id: String,
        /// Who did not get the message, and why.
        to: UnsentRecipient,
    },
}

/// A message from a device on its user's signed device list.
#[cfg_attr(feature = "uniffi", derive(uniffi::Record), uniffi::export(Debug, Display))]
pub struct Message {
    /// The id that the sender passed to `send`.
    pub id: String,
    /// 16 random bytes. Use them with `sender` to recognize a message that you stored just before a
    /// crash, but did not `acknowledge`.
    pub unique_id: Vec<u8>,
    /// The user who wrote the message. This is the device's own user if the message is a copy of
    /// one that was sent from another of that user's devices.
    pub sender: String,
    /// The id of the device that sent the message.
    pub device: u32,
    /// Usually only this user. If the message is a copy of one that this user sent from another
    /// device, these are its recipients.
    pub to: Vec<String>,
    /// When the message was written, by the sender's clock. Messages can arrive in any order, so
    /// sort them by this time.
    pub sent_at: SystemTime,
    /// The bytes that the sender passed to `send`. They need not be UTF-8.
    pub body: Vec<u8>,
    /// Why the sender's account key is trusted.
    pub verification: Verification,
    /// Whether the transparency log disputes the sender's key, or the servers have withheld its
    /// proof. Show a warning, because the servers could have written the message.
    pub is_unconfirmed: bool,
}

/// A message from a device that was removed, reinstalled or replaced by a new account key, or that
/// has logged out. Its fields mean the same as those of `Message`.
#[cfg_attr(feature = "uniffi", derive(uniffi::Record), uniffi::export(Debug, Display))]
pub struct FormerDeviceMessage {
    /// The id that the sender passed to `send`. Do not let it edit or delete an ordinary message.
    pub id: String,
    /// 16 random bytes, by which to recognize a duplicate.
    pub unique_id: Vec<u8>,
    /// The user whose device it was.
    pub sender: String,
    /// The id that the device had. Another device may have it now.
    pub device: u32,
    /// Usually only this user.
    pub to: Vec<String>,
    /// When the message claims to have been written. A thief can choose any time.
    pub sent_at: SystemTime,
    /// The bytes that the sender passed to `send`.
    pub body: Vec<u8>,
}

/// A user, or one of the user's devices, for whom the outbox has no envelope of a message.
#[cfg_attr(feature = "uniffi", derive(uniffi::Record), uniffi::export(Debug, Display))]
pub struct UnsentRecipient {
    /// A recipient, or this user.
    pub user: String,
    /// Absent if this applies to all devices of the user.
    pub device: Option<u32>,
    /// Unless the reason is final, the message waits and is sent as soon as it can be.
    pub reason: Reason,
}

/// A user, or one of the user's devices, that has not sent a receipt for a message.
#[cfg_attr(feature = "uniffi", derive(uniffi::Record), uniffi::export(Debug, Display))]
pub struct UnconfirmedDelivery {
    /// A recipient, or this user.
    pub user: String,
    /// Absent if this applies to all devices of the user.
    pub device: Option<u32>,
    /// Whether the outbox has returned an envelope for this recipient.
    pub is_sent: bool,
    /// If the message is waiting or the messenger has given up, the reason.
    pub reason: Option<Reason>,
}

/// The outcome of `cancel`.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(feature = "uniffi", derive(uniffi::Enum))]
pub enum Cancellation {
    /// The outbox has never returned an envelope of the message, so nobody will see it.
    NeverSent,
    /// An envelope may already have been delivered. It will not be sent again.
    MayArrive,
}

/// A device on a user's signed device list.
#[cfg_attr(feature = "uniffi", derive(uniffi::Record))]
pub struct DeviceInfo {
    /// The device id.
    pub device: u32,
    /// The public identity key, 32 bytes long.
    pub identity_key: Vec<u8>,
    /// When the device was added, by the clock of the device that added it.
    pub added_at: SystemTime,
    /// For this user's own devices: when the device last uploaded keys, which it does every week.
    /// The time comes from the servers, and is not verified.
    pub last_active: Option<SystemTime>,
    /// If the device gets no messages at the moment, the reason.
    pub unusable: Option<Reason>,
}

/// An open session with another device.
#[cfg_attr(feature = "uniffi", derive(uniffi::Record), uniffi::export(Debug, Display))]
pub struct SessionInfo {
    /// The hash of the handshake; the same 32 bytes on both sides.
    pub id: Vec<u8>,
    /// The address of the other device.
    pub peer: String,
    /// When this device started or accepted the session.
    pub started_at: SystemTime,
    /// Whether new messages are sent in this session. Other sessions with the peer only receive and
    /// retransmit.
    pub is_current: bool,
    /// Whether the peer is known to have the session.
    pub is_acknowledged: bool,
}

redacted!(Envelope, Item, Content, Message, FormerDeviceMessage, SessionInfo);
redacted!(UnsentRecipient { reason });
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
            client::Item::FormerDeviceMessage(message) => {
                let ticket = issue(message.number());
                (ticket, Content::FormerDeviceMessage { unverified: message.into() })
            }
            client::Item::TrustEvent(event) => {
                let event = TrustEvent::new(&event, tickets);
                (event.ticket.clone(), Content::TrustEvent { event })
            }
            client::Item::Unreadable(report) => {
                let sender = report.from.as_ref().map(ToString::to_string);
                let ticket = issue(report.number());
                (ticket, Content::Unreadable { sender, reason: report.reason.into() })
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
            is_unconfirmed: message.is_unconfirmed,
        }
    }
}

impl From<client::FormerDeviceMessage> for FormerDeviceMessage {
    fn from(message: client::FormerDeviceMessage) -> Self {
        Self {
            id: message.id,
            unique_id: message.unique_id.into(),
            sender: message.from.as_str().to_owned(),
            device: message.device.0,
            to: message.to.iter().map(|user| user.as_str().to_owned()).collect(),
            sent_at: time(message.sent_at),
            body: message.body,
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
