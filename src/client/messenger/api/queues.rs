//! The outbox and the inbox.

use std::ops::RangeInclusive;

use oncekey_types::UserId;

use super::{Messenger, delivery::Urgency, lookups::Wait, messenger::users};
use crate::{
    keystore::queues::{HeldId, InboxId, OutboxId},
    messenger::{
        Envelope, Error, Item, Message, Received, Undelivered, Unreadable, UnsentRecipient,
        steps::Admission,
    },
    protocol::{
        Reason,
        packet::{BODY_MAX_BYTES, Content, ID_MAX_BYTES},
    },
    transport::Transport,
    trust::{Decision, EventFilter},
};

/// The copy for the own devices names all recipients, and must fit an envelope beside the longest message.
const RECIPIENTS_BYTES: RangeInclusive<usize> = 1..=28 * 1024;
/// What a recipient counts besides its name, which bounds the number of short names.
const BYTES_PER_RECIPIENT: usize = 53;

impl<T: Transport> Messenger<T> {
    /// Sends `body` to all devices of the users `to`, and to this user's other devices. Empty the
    /// [`outbox`](Self::outbox) next.
    ///
    /// `id` names the message, with up to 64 bytes, and travels with it. Take the key under which the application has
    /// stored the message: a call with the same id sends nothing twice, for 90 days. `body` has up to 64 KiB. The names in
    /// `to`, with 53 bytes more for each, have up to 28 KiB; that is about 400 users.
    ///
    /// Returns for whom it is not in the outbox yet, and why. From here on the messenger is responsible: it sends the
    /// message when it can, and again until each device has confirmed it. Whomever it gives up on, it reports as
    /// [`Undelivered`].
    ///
    /// The recipients get this user's access key. A user whose own key is not known from a [contact
    /// code](Self::add_contact) or a message is looked up with this user's token.
    ///
    /// # Errors
    ///
    /// After [`Error::Size`], [`Error::Name`] and [`Error::IdUsed`], and after those of the first [`sync`](Self::sync) if
    /// there was none yet, nothing is stored. After [`Error::Store`], repeat the call.
    pub async fn send(
        &self,
        id: &str,
        to: &[impl AsRef<str>],
        body: impl AsRef<[u8]>,
    ) -> Result<Vec<UnsentRecipient>, Error> {
        let mut to = users(to)?;
        let content = Content { id: id.to_owned(), body: body.as_ref().to_vec() };
        let names = to.iter().map(|user| user.as_bytes().len() + BYTES_PER_RECIPIENT).sum();
        check_size("the id", id.len(), &(1..=ID_MAX_BYTES))?;
        check_size("the body", content.body.len(), &(0..=BODY_MAX_BYTES))?;
        check_size("the list of recipients", names, &RECIPIENTS_BYTES)?;
        self.ensure_published().await?;
        let recipients = to.clone();
        if !self.transaction(move |step| step.store_message(content, &recipients)).await? {
            return Err(Error::IdUsed);
        }
        if !to.contains(self.me()) {
            to.push(self.me().clone());
        }
        self.deliver(to, Urgency::Now).await?;
        let id = id.to_owned();
        self.transaction(move |step| step.unsent(&id)).await
    }

    /// The envelopes to carry, the oldest first. Put each into the mailbox that it names, then call
    /// [`mark_sent`](Self::mark_sent). It does no harm to deliver one twice.
    ///
    /// Call it after every other call, since receipts and repairs travel in envelopes, too. Do not keep the result for
    /// later: each call leaves out the devices that are no longer trusted. It may ask the key servers, but does not fail
    /// if they are down.
    pub async fn outbox(&self) -> Result<Vec<Envelope>, Error> {
        if let Some(envelopes) = &*self.last_envelopes.lock() {
            return Ok(envelopes.clone());
        }
        self.deliver_due().await?;
        self.transaction(|step| step.outbox()).await
    }

    /// Takes an envelope out of the outbox, because the mailbox has stored it.
    pub async fn mark_sent(&self, envelope: &Envelope) -> Result<(), Error> {
        self.mark_sent_by_number(envelope.number.0).await
    }

    /// Takes an envelope from this device's mailbox. Envelopes may come late, twice and in any order. Empty the
    /// [`outbox`](Self::outbox) and read the [`inbox`](Self::inbox) after the last one.
    ///
    /// If this returns `Ok`, whatever it says, the mailbox may forget the envelope. It fails only if the key store does,
    /// as on a full disk; receive the envelope again then.
    pub async fn receive(&self, envelope: &[u8]) -> Result<Received, Error> {
        let envelope = envelope.to_vec();
        let next_key = async || self.transaction(|step| Ok(step.tx.own_state()?.next)).await;
        let next_before = next_key().await?;
        match self.with_store(move |local, store| local.receive(store, &envelope)).await? {
            Admission::NeedsLookup(user, number) => self.receive_after_lookup(&user, number).await,
            Admission::Done(processed) => {
                if next_key().await? != next_before {
                    self.adopt_next_access_key().await?;
                }
                Ok(self.note_outcome(&processed))
            }
        }
    }

    async fn receive_after_lookup(&self, user: &UserId, number: HeldId) -> Result<Received, Error> {
        let gate = self.transaction_for(user, |step, user| step.gate(user)).await?;
        let outcomes = if gate.is_paused() && gate.failure() == Some(Reason::Unavailable) {
            self.process_held(user).await?
        } else {
            self.refresh(user, Wait::Briefly).await?
        };
        // If it is not there, another task has dealt with it meanwhile.
        let outcome = outcomes.into_iter().find(|(held, _)| *held == number);
        Ok(outcome.map_or(Received::Duplicate, |(_, received)| received))
    }

    /// What there is to show: first the trust events, then the rest in the order in which it has arrived. Store or show each
    /// item, then call [`acknowledge`](Self::acknowledge). Asks no server.
    pub async fn inbox(&self) -> Result<Vec<Item>, Error> {
        if self.last_envelopes.lock().is_some() {
            return Ok(Vec::new());
        }
        let mut items = Vec::from_iter(
            self.list_events(EventFilter::New).await?.into_iter().map(Item::TrustEvent),
        );
        items.extend(self.transaction(|step| step.inbox()).await?);
        Ok(items)
    }

    /// Takes an item out of the inbox, and erases its message from the key store.
    ///
    /// This accepts no new key or device: such an event stays among the [`trust_events`](Self::trust_events).
    pub async fn acknowledge(&self, item: &Item) -> Result<(), Error> {
        match item {
            Item::TrustEvent(event) => {
                let change = event.change.clone();
                // An event that has changed since it was shown stays in the inbox.
                self.transaction_for(&event.user, move |step, user| {
                    step.decide(user, Decision::Acknowledge(&change)).map(drop)
                })
                .await
            }
            Item::Message(Message { number, .. })
            | Item::Unreadable(Unreadable { number, .. })
            | Item::Undelivered(Undelivered { number, .. }) => {
                self.acknowledge_by_number(number.0).await
            }
        }
    }

    /// [`mark_sent`](Self::mark_sent) for the bindings, whose applications cannot hold a value of Rust.
    #[doc(hidden)]
    pub async fn mark_sent_by_number(&self, number: i64) -> Result<(), Error> {
        if let Some(envelopes) = &mut *self.last_envelopes.lock() {
            envelopes.retain(|envelope| envelope.number.0 != number);
            return Ok(());
        }
        self.transaction(move |step| step.mark_sent(OutboxId(number))).await
    }

    /// The same for [`acknowledge`](Self::acknowledge).
    #[doc(hidden)]
    pub async fn acknowledge_by_number(&self, number: i64) -> Result<(), Error> {
        self.transaction(move |step| step.tx.remove_from_inbox(InboxId(number))).await
    }
}

fn check_size(
    what: &'static str,
    bytes: usize,
    allowed: &RangeInclusive<usize>,
) -> Result<(), Error> {
    match allowed.contains(&bytes) {
        true => Ok(()),
        false => Err(Error::Size { what, bytes, least: *allowed.start(), most: *allowed.end() }),
    }
}
