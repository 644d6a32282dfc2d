//! The methods of [`Messenger`] that send and receive messages, and read the outbox and the inbox.

use std::{collections::BTreeMap, ops::RangeInclusive, slice, time::Duration};

use oncekey_trust::{Decision, EventFilter, TrustEvent, protocol::Reason};
use oncekey_types::UserId;

use super::{
    Messenger,
    delivery::{Urgency, begin_delivery},
    lookups::Wait,
    messenger::users,
};
use crate::{
    flows::{Flow, concurrently},
    keystore::{
        Durability, KeyStoreError,
        queues::{HeldId, InboxId, OutboxId},
    },
    messenger::{
        Cancellation, Envelope, Error, Item, Received, UnconfirmedDelivery, UnsentRecipient,
        steps::{Admission, PAGE_MAX, StepContext},
    },
    protocol::packet::{BODY_MAX_BYTES, Content, ID_MAX_BYTES},
};

/// The allowed size of a message's list of recipients. The sender's other devices get a copy of the
/// message with this list, which must fit into an envelope together with the longest body.
const RECIPIENTS_BYTES: RangeInclusive<usize> = 1..=28 * 1024;
/// The overhead of a recipient in addition to its name. It bounds the number of recipients with
/// short names.
const BYTES_PER_RECIPIENT: usize = 53;

impl Messenger {
    /// Sends `body` to all devices of the users `to`, and to this user's other devices. Empty the
    /// [`outbox`](Self::outbox) next.
    ///
    /// `id` is an idempotency key of up to 64 bytes, which the recipients see, too. Use the key
    /// under which the application has stored the message: for 90 days, repeating the call with the
    /// same id sends nothing twice. `body` may have up to 64 KiB. The names in `to`, plus 53 bytes
    /// for each, may have up to 28 KiB, which is about 400 users.
    ///
    /// Returns the recipients for whom the message is not in the outbox yet, and why. From here on
    /// the messenger is responsible: it sends the message when it can, and retransmits it until
    /// each device has confirmed it. For each other user, the inbox gets a
    /// [`Delivered`](crate::Delivered) or an [`Undelivered`](crate::Undelivered).
    ///
    /// Each recipient gets your access key, and can then fetch your keys anonymously. If you do not
    /// have a recipient's access key yet, from a [contact code](Self::add_contact) or a message,
    /// the lookup carries your token, so the servers learn whom you write to.
    ///
    /// # Errors
    ///
    /// * [`Error::InvalidSize`] if `id` or `to` is empty, or an argument is over its limit.
    /// * [`Error::InvalidUserId`] if a name in `to` is invalid.
    /// * [`Error::MessageIdReused`] if `id` was used with another body or other recipients.
    /// * The errors of [`sync`](Self::sync) if the device has never synced.
    ///
    /// After these errors, nothing is stored. After [`Error::Store`], the message may be stored;
    /// repeat the call.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use oncekey_client::{Address, Error, Messenger};
    /// # fn put_into_mailbox(_to: &Address, _bytes: &[u8]) {}
    /// # async fn send(chat: &Messenger) -> Result<(), Error> {
    /// for recipient in chat.send("message 1", &["bob", "carol"], "hello").await? {
    ///     println!("not sent yet to {recipient}");
    /// }
    ///
    /// loop {
    ///     let page = chat.outbox().await?;
    ///     if page.is_empty() {
    ///         break;
    ///     }
    ///     for envelope in &page {
    ///         put_into_mailbox(&envelope.to, &envelope.bytes);
    ///     }
    ///     chat.mark_all_sent(&page).await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn send(
        &self,
        id: &str,
        to: &[impl AsRef<str>],
        body: impl AsRef<[u8]>,
    ) -> Result<Vec<UnsentRecipient>, Error> {
        let body = body.as_ref().to_vec();
        self.submit(id, users(to)?, body, None).await
    }

    /// Like [`send`](Self::send), for a message that is worthless after `lifetime`, such as an
    /// invitation to a call.
    ///
    /// After that time the message is no longer sent, and a device that finds it in its mailbox
    /// does not show it. A recipient who has not confirmed it by then is reported with
    /// [`Reason::Expired`]. A message that has reached an inbox stays there.
    ///
    /// The clocks of two devices differ, so allow a minute or more. A device does not trust its own
    /// clock if it has just started or cannot reach the servers. It may then show an expired
    /// message, so the receiving application should check `sent_at`, too.
    ///
    /// Repeating the call does not change the lifetime, and a long lifetime does not make the
    /// messenger retry longer than for any other message.
    ///
    /// # Errors
    ///
    /// The same as for [`send`](Self::send).
    pub async fn send_with_lifetime(
        &self,
        id: &str,
        to: &[impl AsRef<str>],
        body: impl AsRef<[u8]>,
        lifetime: Duration,
    ) -> Result<Vec<UnsentRecipient>, Error> {
        let body = body.as_ref().to_vec();
        self.submit(id, users(to)?, body, Some(lifetime)).await
    }

    fn submit<'a>(
        &'a self,
        id: &'a str,
        mut to: Vec<UserId>,
        body: Vec<u8>,
        lifetime: Option<Duration>,
    ) -> Flow<'a, Vec<UnsentRecipient>, Error> {
        Box::pin(async move {
            let content = Content { id: id.to_owned(), body };
            let recipients_bytes =
                to.iter().map(|user| user.as_bytes().len() + BYTES_PER_RECIPIENT).sum();
            check_size("the id", id.len(), &(1..=ID_MAX_BYTES))?;
            check_size("the body", content.body.len(), &(0..=BODY_MAX_BYTES))?;
            check_size("the list of recipients", recipients_bytes, &RECIPIENTS_BYTES)?;

            self.ensure_published().await?;

            // Once the message is on disk, later calls will send it even if this call goes no
            // further.
            let begun = self.transaction_with(Durability::Synced, move |step| {
                let id = content.id.clone();
                let is_stored = step.store_message(content, &to, lifetime)?;
                if !is_stored {
                    return Ok(None);
                }

                // Try to send it right away, also to this user's other devices.
                if !to.contains(step.me()) {
                    to.push(step.me().clone());
                }
                let round = begin_delivery(step, &to, Urgency::Now)?;
                Ok(Some((round, step.unsent(&id)?)))
            });
            let (round, unsent) = begun.await?.ok_or(Error::MessageIdReused)?;
            let Some(round) = round else {
                self.rescheduled.notify_waiters();
                return Ok(unsent);
            };

            self.finish_delivery(round).await?;
            let id = id.to_owned();
            self.transaction(move |step| step.unsent(&id)).await
        })
    }

    /// Stops sending the message `id`, and erases it. Drop any envelopes with that
    /// [`message_id`](Envelope::message_id) that you still hold. No
    /// [`Undelivered`](crate::Undelivered) follows, and the id stays used. Makes no network
    /// request.
    ///
    /// # Errors
    ///
    /// [`Error::UnknownMessage`] if this device has sent no message with this id in the last 90
    /// days.
    pub async fn cancel(&self, id: &str) -> Result<Cancellation, Error> {
        let id = id.to_owned();
        self.transaction(move |step| step.cancel(&id)).await?.ok_or(Error::UnknownMessage)
    }

    /// The devices that have not confirmed the message `id`, including this user's own. Makes no
    /// network request.
    ///
    /// # Errors
    ///
    /// [`Error::UnknownMessage`] if this device has sent no message with this id in the last 90
    /// days. It is also returned instead of an empty list if a recipient was
    /// [forgotten](Self::forget) before confirming the message.
    pub async fn unconfirmed_deliveries(
        &self,
        id: &str,
    ) -> Result<Vec<UnconfirmedDelivery>, Error> {
        let id = id.to_owned();
        self.transaction(move |step| step.unconfirmed(&id)).await?.ok_or(Error::UnknownMessage)
    }

    /// The oldest envelopes to deliver: a page of at most 256, or about 4 MiB. Put each into the
    /// mailbox that it names, call [`mark_all_sent`](Self::mark_all_sent), and repeat until the
    /// page is empty. Delivering an envelope twice is harmless. If a mailbox keeps refusing an
    /// envelope, mark it as sent anyway, so that it does not hold up the others; it will be
    /// retransmitted.
    ///
    /// Call this after every other call, because receipts and resend requests travel in envelopes,
    /// too. Do not cache the result: each call omits the devices that are no longer trusted. It may
    /// call the key servers, but does not fail if they are down.
    ///
    /// # Errors
    ///
    /// [`Error::Store`] if the key store cannot be written.
    pub async fn outbox(&self) -> Result<Vec<Envelope>, Error> {
        // After a logout, the key store is erased, and the rest of the outbox is in memory.
        if let Some(envelopes) = &*self.last_envelopes.lock() {
            return Ok(envelopes.iter().take(PAGE_MAX).cloned().collect());
        }

        // `None` means that nothing at the front of the outbox could be sent, but more may follow.
        loop {
            let refreshed = self.deliver_due().await?;
            if let Some(page) = self.transaction(move |step| step.outbox_page(&refreshed)).await? {
                return Ok(page);
            }
        }
    }

    /// Removes an envelope from the outbox after the mailbox has stored it. This does not wait for
    /// the disk, so the envelope may reappear after a power failure.
    ///
    /// # Errors
    ///
    /// [`Error::Store`] if the key store cannot be written. The envelope then stays in the outbox.
    pub async fn mark_sent(&self, envelope: &Envelope) -> Result<(), Error> {
        self.mark_all_sent(slice::from_ref(envelope)).await
    }

    /// [`mark_sent`](Self::mark_sent) for many envelopes, in one transaction.
    ///
    /// # Errors
    ///
    /// [`Error::Store`] if the key store cannot be written. All of them then stay in the outbox.
    pub async fn mark_all_sent(&self, envelopes: &[Envelope]) -> Result<(), Error> {
        self.mark_sent_by_numbers(envelopes.iter().map(|envelope| envelope.number.0).collect())
            .await
    }

    /// Processes an envelope from this device's mailbox. Envelopes may arrive late, twice and in
    /// any order. Empty the [`outbox`](Self::outbox) and read the [`inbox`](Self::inbox) after the
    /// last one.
    ///
    /// If this returns `Ok`, with any value, the mailbox may delete the envelope.
    ///
    /// # Errors
    ///
    /// [`Error::Store`] if the key store fails, for example on a full disk. Keep the envelope, and
    /// receive it again later. A damaged or forged envelope is not an error, and neither is an
    /// outage of the servers: see [`Received`].
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use oncekey_client::{Error, Item, Messenger};
    /// # fn delete_from_mailbox(_envelope: &[u8]) {}
    /// # async fn receive(chat: &Messenger, envelope: &[u8]) -> Result<(), Error> {
    /// chat.receive(envelope).await?;
    /// delete_from_mailbox(envelope);
    ///
    /// // Repeat this until the inbox is empty. Then empty the outbox, which has the receipt.
    /// for item in chat.inbox().await? {
    ///     match &item {
    ///         Item::Message(message) => println!("got {} bytes", message.body.len()),
    ///         report => println!("{report}"),
    ///     }
    ///     chat.acknowledge(&item).await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn receive(&self, envelope: &[u8]) -> Result<Received, Error> {
        Ok(self.admit(vec![envelope.to_vec()]).await?.remove(0))
    }

    /// [`receive`](Self::receive) for many envelopes, with a result for each, in their order.
    ///
    /// It needs far fewer writes and round trips: up to 256 envelopes share a transaction, and
    /// their senders are looked up concurrently. The messages of each user keep their order in the
    /// inbox.
    ///
    /// # Errors
    ///
    /// [`Error::Store`] if the key store fails. Keep all the envelopes, and receive them again
    /// later. Those that were already read then count as duplicates. If only one sender's record is
    /// damaged, the envelopes of all others are read first, and `receive` tells which ones fail.
    pub async fn receive_all(
        &self,
        envelopes: &[impl AsRef<[u8]>],
    ) -> Result<Vec<Received>, Error> {
        let mut results = Vec::new();
        for page in envelopes.chunks(PAGE_MAX) {
            let copies = page.iter().map(|envelope| envelope.as_ref().to_vec()).collect();
            match self.admit(copies).await {
                Err(Error::Store(KeyStoreError::Damaged { .. })) => {
                    for envelope in page {
                        results.push(self.receive(envelope.as_ref()).await);
                    }
                }
                received => results.extend(received?.into_iter().map(Ok)),
            }
        }
        results.into_iter().collect()
    }

    fn admit(&self, page: Vec<Vec<u8>>) -> Flow<'_, Vec<Received>, Error> {
        Box::pin(async move {
            let first = move |context: &StepContext, store: &_| {
                context.admit_some(store, context.unseal_page(page))
            };
            let (mut admitted, mut unread) = self.with_store(first).await?;

            let mut results = BTreeMap::new();
            loop {
                // The envelopes are read in their order, whichever lookup ends first.
                let senders = admitted.iter().filter_map(|(_, admission)| match admission {
                    Admission::NeedsLookup(user, _) => Some(self.look_up_sender(user)),
                    Admission::Done(_) => None,
                });
                concurrently(senders.collect()).await.into_iter().collect::<Result<(), _>>()?;
                for (position, admission) in admitted {
                    let received = match admission {
                        Admission::NeedsLookup(user, held) => self.receive_held(&user, held).await,
                        Admission::Done(processed) => self.note_outcome(&processed).await,
                    };
                    results.insert(position, received?);
                }

                if unread.is_empty() {
                    return Ok(results.into_values().collect());
                }
                (admitted, unread) = self
                    .with_store(move |context, store| context.admit_some(store, unread))
                    .await?;
            }
        })
    }

    /// Looks up the sender of a held envelope. If the last lookup of this user found the servers
    /// unavailable, no new one is made until its backoff is over.
    async fn look_up_sender(&self, user: &UserId) -> Result<(), Error> {
        let gate = self.transaction_for(user, |step, user| step.gate(user)).await?;
        if gate.is_paused() && gate.failure() == Some(Reason::Unavailable) {
            return Ok(());
        }
        self.refresh_trust(user, Wait::Briefly).await
    }

    /// Processes the envelopes that are held for `user`, and returns what has become of the
    /// envelope `number`.
    async fn receive_held(&self, user: &UserId, number: HeldId) -> Result<Received, Error> {
        let outcomes = self.process_held(user).await?;
        if let Some((_, received)) = outcomes.into_iter().find(|(held, _)| *held == number) {
            return Ok(received);
        }

        // Another task has processed the envelope in the meantime, and may have left it held.
        let held = self.transaction(move |step| step.tx.held(number)).await?;
        Ok(held.map_or(Received::Duplicate, |held| Received::Held(held.reason)))
    }

    /// The items to show: all new trust events, then a page of at most 256 other items, or about
    /// 4 MiB, in the order in which they have arrived. Store or show each item, call
    /// [`acknowledge_all`](Self::acknowledge_all), and repeat until the page is empty. Makes no
    /// network request.
    ///
    /// # Errors
    ///
    /// [`Error::Store`] if the key store cannot be read. A single damaged item is not an error, but
    /// appears as [`Item::Unreadable`].
    pub async fn inbox(&self) -> Result<Vec<Item>, Error> {
        let has_logged_out = self.last_envelopes.lock().is_some();
        if has_logged_out {
            return Ok(Vec::new());
        }

        let events = self.list_events(EventFilter::New).await?;
        let mut items = Vec::from_iter(events.into_iter().map(Item::TrustEvent));
        items.extend(self.inbox_after_number(0).await?);
        Ok(items)
    }

    /// The page of the [`inbox`](Self::inbox) that follows `last`, the last item of the previous
    /// page. Use it to read the inbox without acknowledging anything.
    ///
    /// # Errors
    ///
    /// [`Error::Store`] if the key store cannot be read.
    pub async fn inbox_after(&self, last: &Item) -> Result<Vec<Item>, Error> {
        self.inbox_after_number(last.position().0).await
    }

    /// Removes an item from the inbox, and erases its message from the key store.
    ///
    /// This does not accept a new account key: such an event stays among the
    /// [`trust_events`](Self::trust_events).
    ///
    /// # Errors
    ///
    /// [`Error::Store`] if the key store cannot be written. Acknowledging an item twice is not an
    /// error.
    pub async fn acknowledge(&self, item: &Item) -> Result<(), Error> {
        self.acknowledge_all(slice::from_ref(item)).await
    }

    /// [`acknowledge`](Self::acknowledge) for many items, in one transaction.
    ///
    /// # Errors
    ///
    /// [`Error::Store`] if the key store cannot be written.
    pub async fn acknowledge_all(&self, items: &[Item]) -> Result<(), Error> {
        let mut events = Vec::new();
        let mut numbers = Vec::new();
        for item in items {
            match item {
                Item::TrustEvent(event) => events.push(event.clone()),
                item => numbers.push(item.position().0),
            }
        }
        self.acknowledge_by_numbers(events, numbers).await
    }

    /// [`mark_all_sent`](Self::mark_all_sent) for the bindings, whose applications cannot hold a
    /// Rust value.
    #[doc(hidden)]
    pub async fn mark_sent_by_numbers(&self, numbers: Vec<i64>) -> Result<(), Error> {
        if let Some(envelopes) = &mut *self.last_envelopes.lock() {
            envelopes.retain(|envelope| !numbers.contains(&envelope.number.0));
            return Ok(());
        }

        self.transaction_with(Durability::Unsynced, move |step| {
            numbers.into_iter().try_for_each(|number| step.mark_sent(OutboxId(number)))
        })
        .await?;
        self.rescheduled.notify_waiters();
        Ok(())
    }

    /// [`acknowledge_all`](Self::acknowledge_all) for the bindings.
    #[doc(hidden)]
    pub async fn acknowledge_by_numbers(
        &self,
        events: Vec<TrustEvent>,
        numbers: Vec<i64>,
    ) -> Result<(), Error> {
        self.with_store(move |context, store| {
            // A message to a group causes many delivery reports. They contain no secret and may be
            // shown twice, so removing them does not wait for the disk.
            let numbers = numbers.into_iter().map(InboxId);
            let reports = context.transact(store, |step| {
                numbers.clone().map(|number| step.tx.is_delivery_report(number)).collect()
            });
            let reports: Vec<bool> = reports?;
            let are_reports = events.is_empty() && !reports.contains(&false);
            let durability =
                if are_reports { Durability::Unsynced } else { Durability::Checkpointed };

            context.transact_with(durability, store, |step| {
                // An event that has changed since it was shown stays in the inbox.
                for event in &events {
                    step.decide(&event.user, Decision::Acknowledge(event))?;
                }
                numbers.into_iter().try_for_each(|number| step.tx.remove_from_inbox(number))
            })
        })
        .await
    }

    /// [`inbox_after`](Self::inbox_after) for the bindings. A trust event has the number 0.
    #[doc(hidden)]
    pub async fn inbox_after_number(&self, number: i64) -> Result<Vec<Item>, Error> {
        self.transaction(move |step| step.inbox_page(InboxId(number))).await
    }
}

fn check_size(
    what: &'static str,
    bytes: usize,
    allowed: &RangeInclusive<usize>,
) -> Result<(), Error> {
    if !allowed.contains(&bytes) {
        return Err(Error::InvalidSize { what, bytes, min: *allowed.start(), max: *allowed.end() });
    }
    Ok(())
}
