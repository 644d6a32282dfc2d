//! Stores the messages that the messenger writes by itself, and reads stored payloads.

use oncekey_types::UserId;
use rand_core::Rng as _;

use super::step::{Result, Step};
use crate::{
    flows::os_random,
    keystore::{
        KeyStoreError,
        queues::{Delivery, NewMessage},
    },
    protocol::packet::{Acks, Content, MessageId, Payload, SyncMessage},
};

impl Step<'_> {
    pub(super) fn store_sync_message(&self, sync: SyncMessage) -> Result<MessageId> {
        let payload = self.new_payload(None, sync);
        let to = std::slice::from_ref(self.me());
        let new = NewMessage {
            id: payload.id,
            payload: Some(&payload),
            digest: None,
            to,
            lifetime: None,
        };
        self.tx.add_message(&new, self.now)?;
        Ok(payload.id)
    }

    /// Stores a notice that the device list or the access key is new. It replaces the older ones, because a notice is only a
    /// header that is filled in when it is sent.
    pub(in crate::messenger) fn notify(&self, to: &[UserId]) -> Result<()> {
        for user in to {
            self.tx.delete_notices(user)?;
        }
        self.tx.add_message(
            &NewMessage { id: new_id(), payload: None, digest: None, to, lifetime: None },
            self.now,
        )
    }

    pub(super) fn new_payload(&self, content: Option<Content>, sync: SyncMessage) -> Payload {
        Payload {
            id: new_id(),
            content,
            sync: Some(sync),
            sent_at: self.now,
            acks: Acks::default(),
            expires_at: None,
        }
    }

    /// The payload for the delivery's user, or none if the stored message is damaged.
    ///
    /// An attacker with write access to the file can change the user of a delivery, because that row is not authenticated.
    /// So this checks the user against the recipients in the sealed payload.
    pub(super) fn payload_for(&self, delivery: &Delivery) -> Result<Option<Payload>> {
        let mut last = self.last_payload.borrow_mut();
        let payload = match last.take().filter(|payload| payload.id == delivery.id) {
            Some(payload) => last.insert(payload),
            None => match self.tx.payload(delivery) {
                // An error would stop all other messages, too.
                Err(KeyStoreError::Damaged { .. }) => return Ok(None),
                payload => last.insert(payload?),
            },
        };
        let user = delivery.target.user();
        if user == self.me() {
            return Ok(Some(payload.clone()));
        }
        let is_recipient = payload.sync.as_ref().is_some_and(|sync| sync.recipients.contains(user));
        if !is_recipient {
            return Ok(None);
        }
        Ok(Some(payload.without_sync()))
    }
}

fn new_id() -> MessageId {
    let mut id = [0; 16];
    os_random().fill_bytes(&mut id);
    MessageId(id)
}
