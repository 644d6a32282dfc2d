//! Reads the inbox, page by page.

use oncekey_trust::protocol::Reason;
use oncekey_x3dh::Address;

use super::step::{PAGE_MAX, PAGE_MAX_BYTES, Result, Step};
use crate::{
    keystore::queues::{Entry, InboxId},
    messenger::items::{
        Delivered, FormerDeviceMessage, Item, Message, SilentDevice, Undelivered, Unreadable,
        UnsentRecipient,
    },
};

impl Step<'_> {
    /// Returns the page of the inbox that follows the entry `after`.
    pub(in crate::messenger) fn inbox_page(&self, mut after: InboxId) -> Result<Vec<Item>> {
        let mut page = Vec::new();
        let mut bytes = 0;
        while page.len() < PAGE_MAX
            && bytes < PAGE_MAX_BYTES
            && let Some((number, entry)) = self.tx.next_in_inbox(after)?
        {
            after = number;
            let Some(item) = self.item_of(number, entry)? else { continue };

            if let Item::Message(Message { body, .. })
            | Item::FormerDeviceMessage(FormerDeviceMessage { body, .. }) = &item
            {
                bytes += body.len();
            }
            page.push(item);
        }
        Ok(page)
    }

    /// Converts a stored entry into an item for the application, or returns `None` if it cannot be
    /// shown yet.
    ///
    /// The sender of a message is checked again here. If that device has been removed since the
    /// message was decrypted, the application gets a `FormerDeviceMessage` instead.
    fn item_of(&self, number: InboxId, entry: Entry) -> Result<Option<Item>> {
        Ok(Some(match entry {
            Entry::Message {
                from,
                device,
                identity,
                to,
                transmission,
                content,
                was_list_expired,
            } => {
                let record = self.tx.trust(&from)?;
                match record.check_listed(device, identity) {
                    // Our user has rejected the sender's account key, but may still accept it
                    // later. So the message is hidden, but stays stored.
                    Ok(()) if record.is_account_rejected() => return Ok(None),
                    Ok(()) => Item::Message(Message {
                        id: content.id,
                        unique_id: transmission.id.0,
                        from,
                        device,
                        verification: record.verification().unwrap_or_default(),
                        is_unconfirmed: record.is_unconfirmed() || was_list_expired,
                        to,
                        sent_at: transmission.sent_at,
                        body: content.body,
                        number,
                    }),
                    // The message is shown once the sender's device list is known.
                    Err(reason) if !reason.is_final() => return Ok(None),
                    // The sender was never the user's device, such as one of a rejected key.
                    Err(reason) if record.departure_of(device, identity).is_none() => {
                        Item::Unreadable(Unreadable { from: None, reason, number })
                    }
                    Err(_) => {
                        let former =
                            Entry::FormerDeviceMessage { from, device, to, transmission, content };
                        return self.item_of(number, former);
                    }
                }
            }
            Entry::FormerDeviceMessage { from, device, to, transmission, content } => {
                Item::FormerDeviceMessage(FormerDeviceMessage {
                    id: content.id,
                    unique_id: transmission.id.0,
                    from,
                    device,
                    to,
                    sent_at: transmission.sent_at,
                    body: content.body,
                    number,
                })
            }

            Entry::Unreadable { from, reason } => {
                let from = from.map(|(user, device)| Address::new(&user, device));
                Item::Unreadable(Unreadable { from, reason, number })
            }
            Entry::Missing { user, device, .. } => {
                let from = Some(Address::new(&user, device));
                Item::Unreadable(Unreadable { from, reason: Reason::Undecryptable, number })
            }
            Entry::Delivered { id, user } => Item::Delivered(Delivered { id, user, number }),
            Entry::Undelivered { id, user, device, reason } => Item::Undelivered(Undelivered {
                id,
                to: UnsentRecipient { user, device, reason },
                number,
            }),
            Entry::SilentDevice { user, device } => {
                Item::SilentDevice(SilentDevice { device: Address::new(&user, device), number })
            }
        }))
    }
}
