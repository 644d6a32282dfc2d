//! The outbox and the inbox.

use std::ops::RangeInclusive;

use oncekey_x3dh::Address;

use super::{Messenger, delivery::Urgency, messenger::users};
use crate::{
    keystore::queues::Entry,
    messenger::{
        Envelope, Error, Item, LeftOut, Message, Received, Undelivered, Unreadable, steps::Verdict,
    },
    protocol::{Reason, TrustDecision, packet::Text},
    transport::Transport,
};

const ID_BYTES: RangeInclusive<usize> = 1..=64;
const TEXT_BYTES: RangeInclusive<usize> = 0..=64 * 1024;
/// The copy for the own devices names all recipients, and must fit an envelope beside the longest text.
const RECIPIENTS_BYTES: RangeInclusive<usize> = 1..=28 * 1024;
/// What a recipient takes in that copy besides its name.
const BYTES_PER_RECIPIENT: usize = 53;

impl<T: Transport> Messenger<T> {
    /// Sends `text` to all devices of the users `to`, and to this user's other devices. Empty the
    /// [`outbox`](Self::outbox) next.
    ///
    /// `id` names the message, with up to 64 bytes, and travels with it. Take the key under which the application has
    /// stored the message: a call with the same id sends nothing twice, for 90 days. `text` has up to 64 KiB. The names in
    /// `to`, with 53 bytes more for each, have up to 28 KiB; that is about 400 users.
    ///
    /// Returns who is left out so far, and why; usually nobody. From here on the messenger is responsible: it sends the
    /// text when it can, and again until each device has confirmed it. Whomever it gives up on, it reports as
    /// [`Undelivered`].
    ///
    /// The recipients get this user's access key. A user whose own key is not known from a [contact
    /// code](Self::add_contact) or a message is asked for by name.
    ///
    /// # Errors
    ///
    /// After [`Error::Size`], [`Error::Name`] and [`Error::IdUsed`], and after those of the first [`sync`](Self::sync) if
    /// there was none yet, nothing is stored. After [`Error::Store`], repeat the call.
    pub async fn send(
        &self,
        id: &str,
        to: &[impl AsRef<str>],
        text: impl AsRef<[u8]>,
    ) -> Result<Vec<LeftOut>, Error> {
        let (mut to, text) =
            (users(to)?, Text { id: id.to_owned(), bytes: text.as_ref().to_vec() });
        let names = to.iter().map(|user| user.as_bytes().len() + BYTES_PER_RECIPIENT).sum();
        measure("the id", id.len(), &ID_BYTES)?;
        measure("the text", text.bytes.len(), &TEXT_BYTES)?;
        measure("the list of recipients", names, &RECIPIENTS_BYTES)?;
        self.ensure_published().await?;
        let recipients = to.clone();
        if !self.step(move |step| step.store_text(text, &recipients)).await? {
            return Err(Error::IdUsed);
        }
        to.extend((!to.contains(self.me())).then(|| self.me().clone()));
        self.deliver(to, Urgency::Now).await?;
        let id = id.to_owned();
        self.step(move |step| step.left_out(&id)).await
    }

    /// The envelopes to carry, the oldest first. Put each into the mailbox that it names, then call
    /// [`sent`](Self::sent). It does no harm to deliver one twice.
    ///
    /// Call it after every other call, since receipts and repairs travel in envelopes, too. Do not keep the result for
    /// later: each call leaves out the devices that are no longer trusted. It may ask the key servers, but does not fail
    /// if they are down.
    pub async fn outbox(&self) -> Result<Vec<Envelope>, Error> {
        self.deliver_due().await?;
        self.step(|step| step.outbox()).await
    }

    /// Takes an envelope out of the outbox, because the mailbox has stored it.
    pub async fn sent(&self, envelope: &Envelope) -> Result<(), Error> {
        self.sent_by_number(envelope.number).await
    }

    /// Takes an envelope from this device's mailbox. Envelopes may come late, twice and in any order. Empty the
    /// [`outbox`](Self::outbox) and read the [`inbox`](Self::inbox) after the last one.
    ///
    /// If this returns `Ok`, whatever it says, the mailbox may forget the envelope. It fails only if the key store does,
    /// as on a full disk; receive the envelope again then.
    pub async fn receive(&self, envelope: &[u8]) -> Result<Received, Error> {
        let envelope = envelope.to_vec();
        let next_key = async || self.step(|step| Ok(step.tx.own_state()?.next)).await;
        let next_before = next_key().await?;
        let verdict = self.steps(move |local, store| local.receive(store, &envelope)).await?;
        let received = match verdict {
            Verdict::Check(user, number) => {
                let trust = self.step_for(&user, |step, user| step.trust(user)).await?;
                let is_down = trust.is_paused()
                    && trust.contact.failure.is_some_and(|it| it.reason == Reason::Unavailable);
                let outcomes = if is_down {
                    self.process_held(&user).await?
                } else {
                    self.check_with(&user, true).await?
                };
                // If it is not there, another task has dealt with it meanwhile.
                outcomes
                    .into_iter()
                    .find(|(held, _)| *held == number)
                    .map_or(Received::Duplicate, |(_, it)| it)
            }
            Verdict::Done(..) => self.count_failure(&verdict),
        };
        if next_key().await?.is_some_and(|next| Some(next) != next_before) {
            self.update_own_keys().await?;
        }
        Ok(received)
    }

    /// What there is to show: first the questions, then the rest in the order in which it has arrived. Store or show each
    /// item, then call [`done`](Self::done). Asks no server.
    pub async fn inbox(&self) -> Result<Vec<Item>, Error> {
        let mut items =
            Vec::from_iter(self.open_questions(false).await?.into_iter().map(Item::Question));
        items.extend(self.step(|step| step.inbox()).await?.into_iter().map(item));
        Ok(items)
    }

    /// Takes an item out of the inbox, and erases its text from the key store.
    ///
    /// This accepts no new key or device: such a question stays among the [`questions`](Self::questions).
    pub async fn done(&self, item: &Item) -> Result<(), Error> {
        match item {
            Item::Question(question) if question.can_be_rejected() => {
                let event = question.event.clone();
                self.step(move |step| step.tx.mark_shown(&event)).await
            }
            Item::Question(question) => {
                match self.store_answer(question, TrustDecision::Accept).await {
                    Err(Error::QuestionClosed) => Ok(()),
                    stored => stored,
                }
            }
            Item::Message(Message { number, .. })
            | Item::Unreadable(Unreadable { number, .. })
            | Item::Undelivered(Undelivered { number, .. }) => self.done_by_number(*number).await,
        }
    }

    /// [`sent`](Self::sent) for the bindings, whose applications cannot hold a value of Rust.
    #[doc(hidden)]
    pub async fn sent_by_number(&self, number: i64) -> Result<(), Error> {
        self.step(move |step| step.sent(number)).await
    }

    /// The same for [`done`](Self::done).
    #[doc(hidden)]
    pub async fn done_by_number(&self, number: i64) -> Result<(), Error> {
        self.step(move |step| step.tx.remove_from_inbox(number)).await
    }
}

fn measure(what: &'static str, bytes: usize, allowed: &RangeInclusive<usize>) -> Result<(), Error> {
    match allowed.contains(&bytes) {
        true => Ok(()),
        false => Err(Error::Size { what, bytes, least: *allowed.start(), most: *allowed.end() }),
    }
}

fn item((number, entry): (i64, Entry)) -> Item {
    match entry {
        Entry::Message { from, device, to, transmission, text: Text { id, bytes }, .. } => {
            let (unique_id, sent_at) = (transmission.id.0, transmission.sent_at);
            Item::Message(Message { id, unique_id, from, device, to, sent_at, text: bytes, number })
        }
        Entry::Unreadable { from, reason } => {
            let from = from.map(|(user, device)| Address::new(&user, device));
            Item::Unreadable(Unreadable { from, reason, number })
        }
        Entry::Undelivered { id, user, device, reason } => {
            Item::Undelivered(Undelivered { id, to: LeftOut { user, device, reason }, number })
        }
    }
}
