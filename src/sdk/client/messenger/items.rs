//! The values that a messenger returns to its application. `Debug` shows neither names nor message
//! bodies; `Display` does.

use std::fmt;

use oncekey_trust::{Lookups, TrustEvent, TrustRecord, Verification, protocol::Reason};
use oncekey_types::{DeviceId, Escaped, TimestampMs, UserId, debug_only};
use oncekey_x3dh::Address;

use crate::keystore::queues::{InboxId, OutboxId};

/// Bytes that the application has to put into the mailbox of a device.
///
/// An envelope reveals only its recipient to the mailbox, and is padded to one of a few sizes.
/// Receipts travel in envelopes, too.
#[derive(Clone)]
pub struct Envelope {
    /// The device whose mailbox gets the bytes. Its `Display` is `bob/2`.
    pub to: Address,
    /// The bytes that the recipient passes to [`receive`](crate::Messenger::receive).
    pub bytes: Vec<u8>,
    /// The id that was given to [`send`](crate::Messenger::send), or `None` for a receipt or
    /// another control message. Do not pass it to the mailbox, which could then tell messages from
    /// receipts.
    pub message_id: Option<String>,
    pub(super) number: OutboxId,
}

debug_only!(Envelope { number });

/// What [`receive`](crate::Messenger::receive) has done with an envelope. In every case, the
/// mailbox may delete it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Received {
    /// The envelope was processed. If it contained a message, the message is in the inbox.
    Decrypted,
    /// The envelope was received before, or another task has just processed it.
    Duplicate,
    /// The envelope is stored, and will be decrypted when its sender can be trusted. If that does
    /// not happen within 30 days, it may be dropped and reported as [`Unreadable`].
    Held(Reason),
    /// The message could not be decrypted, and the outbox has a request to resend it in a new
    /// session. The message is reported as [`Unreadable`] if the resend has not arrived after a
    /// day, or at once if this user has never written to the sender.
    ResendRequested,
    /// The envelope will never be decrypted. It is reported as [`Unreadable`] unless it contained
    /// no message, its sender is blocked, or it is an expired message in an existing conversation.
    Refused(Reason),
}

/// An entry of the [inbox](crate::Messenger::inbox). `Display` gives a line to show to the user.
#[derive(Clone, Debug)]
pub enum Item {
    /// A message from a trusted device.
    Message(Message),
    /// A message from a device that its user no longer has. A thief may have written it.
    FormerDeviceMessage(FormerDeviceMessage),
    /// A user's keys have changed.
    TrustEvent(TrustEvent),
    /// An envelope has arrived that cannot be decrypted or trusted.
    Unreadable(Unreadable),
    /// A message from this device has reached a recipient.
    Delivered(Delivered),
    /// A message from this device has not reached a recipient.
    Undelivered(Undelivered),
    /// A device has stopped confirming messages.
    SilentDevice(SilentDevice),
}

/// A decrypted message. The device that sent it is on the signed device list of `from`.
#[derive(Clone)]
pub struct Message {
    /// The id that the sender has given to [`send`](crate::Messenger::send), by which later
    /// messages can refer to this one.
    pub id: String,
    /// Random bytes that are the same in all copies of the message. If the application stores a
    /// message and crashes before `acknowledge`, the inbox shows the message again. Use this id,
    /// together with `from`, to recognize the duplicate.
    pub unique_id: [u8; 16],
    /// The user who wrote it. A device also gets copies of what its user sends from other devices;
    /// in those, this is the local user.
    pub from: UserId,
    /// The device that has sent it.
    pub device: DeviceId,
    /// How well the keys of `from` are verified at the time when the inbox is read.
    pub verification: Verification,
    /// Whether the keys of `from` are [unconfirmed](ContactInfo::is_unconfirmed). Mark such a
    /// message in the user interface, because the servers may have forged it.
    pub is_unconfirmed: bool,
    /// The recipients, if the local user sent the message from another device. A message from
    /// anybody else lists only the local user, because recipients do not learn of each other.
    pub to: Vec<UserId>,
    /// When it was written, by the sender's clock. Messages can arrive in any order, so sort them
    /// by this.
    pub sent_at: TimestampMs,
    /// The bytes that the sender passed to `send`.
    pub body: Vec<u8>,
    pub(super) number: InboxId,
}

debug_only!(Message { number });

/// A decrypted message from a device that has departed: it was removed or reinstalled, it has
/// logged out, its account key was replaced, or its account was erased.
///
/// Usually the user wrote it shortly before giving the device up. But the device may have been
/// stolen, so **show it with a warning, and let no bot act on it.** It has changed no trust and no
/// setting. Such messages are read for 30 days after the device has departed.
#[derive(Clone)]
pub struct FormerDeviceMessage {
    /// See [`Message::id`]. Do not let it edit or delete an ordinary message.
    pub id: String,
    /// See [`Message::unique_id`].
    pub unique_id: [u8; 16],
    /// The user whose device it was.
    pub from: UserId,
    /// The id that the device had. Another device may have it now.
    pub device: DeviceId,
    /// See [`Message::to`].
    pub to: Vec<UserId>,
    /// When the message claims to have been written. A thief can choose any time.
    pub sent_at: TimestampMs,
    /// The bytes that the sender passed to `send`.
    pub body: Vec<u8>,
    pub(super) number: InboxId,
}

debug_only!(FormerDeviceMessage { number });

/// The report of an envelope that could not be read.
#[derive(Clone)]
pub struct Unreadable {
    /// The sender, if it is a trusted device. Otherwise `None`, because anybody could have claimed
    /// the name.
    pub from: Option<Address>,
    /// Why it could not be read. After [`Reason::Undecryptable`], the message may still arrive. It
    /// then replaces this report, unless the report was acknowledged.
    pub reason: Reason,
    pub(super) number: InboxId,
}

debug_only!(Unreadable { reason });

/// The report that a message has reached a recipient. It comes once, when the first of that user's
/// devices confirms it. It can follow an [`Undelivered`] if the receipt is very late.
#[derive(Clone)]
pub struct Delivered {
    /// The id that was given to [`send`](crate::Messenger::send).
    pub id: String,
    /// The recipient; never this device's own user.
    pub user: UserId,
    pub(super) number: InboxId,
}

debug_only!(Delivered { number });

/// The report that a device has confirmed no message for a week or more. It may be switched off or
/// lost. New messages are still sent to it, but most retransmissions wait until it responds. The
/// report is repeated only if the device responds and then falls silent again.
#[derive(Clone)]
pub struct SilentDevice {
    /// A device of a contact or of this user.
    pub device: Address,
    pub(super) number: InboxId,
}

debug_only!(SilentDevice { number });

/// The report that a messenger has given up sending a message, either to all devices of a user or
/// to a single device.
///
/// Once the message has reached one device of a user, a failure to reach another is not reported,
/// unless that device cannot decrypt the message or the message is damaged.
/// [`unconfirmed_deliveries`](crate::Messenger::unconfirmed_deliveries) lists all devices that lack
/// it.
#[derive(Clone)]
pub struct Undelivered {
    /// The id that was given to [`send`](crate::Messenger::send).
    pub id: String,
    /// Who has not received it, and why.
    pub to: UnsentRecipient,
    pub(super) number: InboxId,
}

debug_only!(Undelivered { to });

/// A user or a device to which a message cannot be sent, for now or for good.
#[derive(Clone, PartialEq, Eq)]
pub struct UnsentRecipient {
    /// A recipient, or this device's own user.
    pub user: UserId,
    /// None if it concerns all devices of the user.
    pub device: Option<DeviceId>,
    /// Unless the reason [is final](Reason::is_final), the message waits and is sent as soon as it
    /// can be.
    pub reason: Reason,
}

debug_only!(UnsentRecipient { device, reason });

/// A user, or one of its devices, that has not confirmed a message.
#[derive(Clone, PartialEq, Eq)]
pub struct UnconfirmedDelivery {
    /// A recipient, or this device's own user.
    pub user: UserId,
    /// None while the user's devices are not known.
    pub device: Option<DeviceId>,
    /// Whether the [`outbox`](crate::Messenger::outbox) has returned an envelope for it.
    pub is_sent: bool,
    /// Why the delivery is postponed or was given up. `None` if it is just waiting in the outbox or
    /// for its receipt.
    pub reason: Option<Reason>,
}

debug_only!(UnconfirmedDelivery { device, is_sent, reason });

/// What [`cancel`](crate::Messenger::cancel) has achieved. In either case, the message is not sent
/// from now on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Cancellation {
    /// No device will get the message.
    NeverSent,
    /// The [`outbox`](crate::Messenger::outbox) has returned envelopes with it. Those that the
    /// application has delivered cannot be recalled.
    MayArrive,
}

/// What a device knows about a user.
#[derive(Clone, PartialEq, Eq)]
pub struct ContactInfo {
    /// The user's name, as it is passed to [`send`](crate::Messenger::send).
    pub user: UserId,
    /// How well the user's account key is verified; `None` if no key of the user is known.
    pub verification: Option<Verification>,
    /// Whether the transparency log contradicts the account key, or the servers have given no proof
    /// that the key is in the log. This is also true until this device has first looked the key up.
    /// It is never true for a verified key.
    pub is_unconfirmed: bool,
    /// Whether the user is [blocked](crate::Messenger::block).
    pub is_blocked: bool,
    /// Whether the user's account key, or a new one, was rejected on any of this user's devices.
    /// No message passes until [`set_account_trust`](crate::Messenger::set_account_trust) accepts a
    /// key.
    pub is_rejected: bool,
    /// Whether this device's requests about the user tell the servers who is asking.
    pub lookups: Lookups,
}

debug_only!(ContactInfo { verification, is_unconfirmed, is_blocked, is_rejected, lookups });

impl ContactInfo {
    pub(super) fn of(record: &TrustRecord) -> Self {
        Self {
            user: record.user().clone(),
            verification: record.verification().filter(|_| record.is_known()),
            is_unconfirmed: record.is_known() && record.is_unconfirmed(),
            is_blocked: record.is_blocked(),
            is_rejected: record.has_rejection(),
            lookups: record.lookup_mode(),
        }
    }
}

/// A device on a user's signed list.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeviceInfo {
    /// Its id among the devices of its user.
    pub device: DeviceId,
    /// Its public identity key, which changes when it is reinstalled.
    pub identity_key: [u8; 32],
    /// When it was added, by the clock of the device that added it.
    pub added_at: TimestampMs,
    /// For one of this user's devices: when it last uploaded keys, which it does every week while
    /// it is in use. The time comes from the servers, and is `None` if no node responds.
    pub last_active: Option<TimestampMs>,
    /// Why no messages are sent to it now; `None` if it is usable.
    pub unusable: Option<Reason>,
}

/// A session that has not ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SessionInfo {
    /// The hash of the handshake; the same on both sides.
    pub id: [u8; 32],
    /// The other device.
    pub peer: Address,
    /// When this device started or accepted it.
    pub started_at: TimestampMs,
    /// Whether messages are sent in it. Other sessions with the peer are only used to receive and
    /// to retransmit.
    pub is_current: bool,
    /// Whether the peer is known to have the session. Until then, every message repeats the
    /// handshake.
    pub is_acknowledged: bool,
}

/// Lets the bindings read the sequence number of an entry in its queue. No number is used twice.
macro_rules! numbered {
    ($($name:ident),*) => {$(
        impl $name {
            #[doc(hidden)]
            pub fn number(&self) -> i64 {
                self.number.0
            }
        }
    )*};
}

numbered!(Envelope, Message, FormerDeviceMessage, Unreadable, Delivered, Undelivered, SilentDevice);

impl Item {
    /// The position in the inbox. All trust events have position 0, which precedes the first entry.
    pub(super) fn position(&self) -> InboxId {
        match self {
            Self::TrustEvent(_) => InboxId(0),
            Self::Message(Message { number, .. })
            | Self::FormerDeviceMessage(FormerDeviceMessage { number, .. })
            | Self::Unreadable(Unreadable { number, .. })
            | Self::Delivered(Delivered { number, .. })
            | Self::Undelivered(Undelivered { number, .. })
            | Self::SilentDevice(SilentDevice { number, .. }) => *number,
        }
    }
}

impl fmt::Display for Item {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Message(message) => {
                if message.is_unconfirmed {
                    f.write_str("[unconfirmed] ")?;
                }

                // A user named `bob: hi` must not look like Bob.
                let quote = if message.from.as_str().contains(':') { "\"" } else { "" };
                write!(f, "{quote}{}{quote}: ", Escaped(message.from.as_str()))?;
                Escaped(&String::from_utf8_lossy(&message.body)).fmt(f)
            }

            Self::FormerDeviceMessage(FormerDeviceMessage { from, body, .. }) => {
                let from = Escaped(from.as_str());
                let body = String::from_utf8_lossy(body);
                write!(f, "[from a device that {from} no longer has] {}", Escaped(&body))
            }

            Self::TrustEvent(event) => event.fmt(f),
            Self::Unreadable(Unreadable { from: Some(from), reason, .. }) => {
                write!(
                    f,
                    "A message from {} could not be read: {reason}.",
                    Escaped(&from.to_string())
                )
            }
            Self::Unreadable(Unreadable { reason, .. }) => {
                write!(f, "A message could not be read: {reason}.")
            }
            Self::Delivered(Delivered { id, user, .. }) => {
                write!(f, "Message {id} was delivered to {}.", Escaped(user.as_str()))
            }
            Self::SilentDevice(SilentDevice { device, .. }) => {
                write!(
                    f,
                    "Device {} has confirmed no message for over a week.",
                    Escaped(&device.to_string())
                )
            }
            Self::Undelivered(Undelivered { id, to, .. }) => {
                write!(f, "Message {id} was not delivered to {to}.")
            }
        }
    }
}

impl fmt::Display for UnsentRecipient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let user = Escaped(self.user.as_str());
        match self.device {
            Some(device) => write!(f, "{user}/{device}: {}", self.reason),
            None => write!(f, "{user}: {}", self.reason),
        }
    }
}
