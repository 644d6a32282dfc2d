//! Reads the inbox, page by page.

use oncekey_trust::protocol::Reason;
use oncekey_x3dh::Address;

use super::step::{PAGE_MAX, PAGE_MAX_BYTES, Result, Step};
use crate::{
    keystore::queues::{Entry, InboxId},
    messenger::items::{
        Delivered, Item, Message, SilentDevice, Undelivered, Unreadable, UnsentRecipient,
    },
};

impl Step<'_> {
    /// The page that begins `after` this entry.
    pub(in crate::messenger) fn inbox_page(&self, mut after: InboxId) -> Result<Vec<Item>> {
        let mut page = Vec::new();
        let mut bytes = 0;
        while page.len() < PAGE_MAX
            && bytes < PAGE_MAX_BYTES
            && let Some((number, entry)) = self.tx.next_in_inbox(after)?
        {
            after = number;
            let item = self.item_of(number, entry)?;
            if let Some(Item::Message(message)) = &item {
                bytes += message.body.len();
            }
            if let Some(item) = item {
                page.push(item);
            }
        }
        Ok(page)
    }

    /// None if the entry cannot be shown yet. A message whose sender has been removed since it was decrypted is
    /// replaced by a report.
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
                    // The user may still revise the rejection, so the message stays stored.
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
                    // It is shown when the list is known.
                    Err(reason) if !reason.is_final() => return Ok(None),
                    Err(reason) => Item::Unreadable(Unreadable { from: None, reason, number }),
                }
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
