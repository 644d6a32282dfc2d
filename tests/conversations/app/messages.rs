//! The application's loop, and a mailbox that delays, reorders, repeats, drops and damages.
//!
//! The loop ends at the first call that fails, as it does when its process dies.

use std::collections::{BTreeMap, BTreeSet};

use oncekey_client::{
    FormerDeviceMessage, Item, Message, Messenger, Preset, Reason, Received, UnsentRecipient,
};
use rand::{RngExt as _, seq::SliceRandom as _};

use crate::{
    clock::{DAY, SECOND},
    ledger::{Id, Posted, User, Written},
    packet::Body,
    world::{Owner, World},
};

impl World {
    /// Makes up a message, and returns its id.
    pub(crate) fn compose(&mut self, from: Id, to: &[User]) -> String {
        let id = format!("m{}", self.ledger.messages.len());
        let body = format!("{id} {}", self.rng.random::<u32>()).into_bytes();
        let written = Written {
            from,
            to: to.iter().copied().collect(),
            body,
            at: self.now(),
            lifetime: 30 * DAY,
            sent_to: BTreeSet::new(),
            readers: BTreeSet::new(),
            account_keys: self.pinned_account_keys(from),
            for_impostors: BTreeSet::new(),
            cancelled_for: BTreeSet::new(),
            deliveries: BTreeMap::new(),
        };
        self.ledger.messages.insert(id.clone(), written);
        id
    }

    /// Sends a new message, and returns its id and for whom it waits.
    pub(crate) async fn send(&mut self, from: Id, to: &[User]) -> (String, Vec<UnsentRecipient>) {
        self.show_contacts(from).await;
        let id = self.compose(from, to);
        let body = self.ledger.messages[&id].body.clone();
        to.iter().for_each(|peer| self.note_naming(from, peer));
        let send = async |messenger: &Messenger| messenger.send(&id, to, &body).await;
        let Some(unsent) = self.insist(from, &format!("sends {id} to {to:?}"), send).await else {
            return (id, Vec::new());
        };
        unsent.iter().for_each(|recipient| println!("    not sent to {recipient}"));
        // A later message of the recipient would bring a new key, and hide this from the verdict.
        let needs_key = unsent.iter().any(|recipient| recipient.reason == Reason::AccessKeyRefused);
        if needs_key && self.installs[from].preset == Preset::AvailabilityFirst {
            self.violation(from, &format!("lets a message wait for an access key: {id}"));
        }
        if self.chance(self.faults.interruptions) {
            self.call(from, &format!("sends {id} again"), send).await;
        }
        self.ledger.message_mut(&id).for_impostors = self.known_only_as_impostors(from, to).await;
        self.expect_delivery(&id);
        (id, unsent)
    }

    pub(crate) async fn sync(&mut self, id: Id) -> Option<()> {
        self.call(id, "syncs", async |messenger| messenger.sync().await.map(drop)).await?;
        self.ledger.stale_prekeys.remove(&id);
        Some(())
    }

    /// Empties the outbox, and returns how many envelopes it had.
    pub(crate) async fn post(&mut self, id: Id) -> Option<usize> {
        let outbox =
            self.call(id, "reads the outbox", async |messenger| messenger.outbox().await).await?;
        outbox.iter().for_each(|envelope| self.check_release(id, envelope));
        if !outbox.is_empty() {
            self.show_contacts(id).await;
        }
        let posted =
            Vec::from_iter(outbox.iter().map(|envelope| self.check_envelope(id, envelope)));
        for (envelope, posted) in outbox.iter().zip(posted) {
            self.carry(posted);
            self.call(id, "marks it as sent", async |messenger| {
                messenger.mark_sent(envelope).await
            })
            .await?;
        }
        Some(outbox.len())
    }

    /// Gives an envelope to every installation with its address, so also to a thief.
    pub(crate) fn carry(&mut self, posted: Posted) {
        let mut bytes = posted.bytes.clone();
        let mut to = posted.to;
        let place = self.rng.random_range(0..bytes.len());
        let is_receipt =
            matches!(&posted.packet.body, Body::Reply { receipts, .. } if !receipts.is_empty());
        let fault = self.chance(self.faults.bad_mail).then(|| self.rng.random_range(0..8));
        let (copies, fate) = match fault {
            _ if is_receipt && self.faults.drops_receipts => (0, "dropped"),
            None => (1, "delivered"),
            Some(0) => {
                bytes[place] ^= 1;
                (1, "damaged")
            }
            Some(1) => {
                bytes.truncate(place);
                (1, "truncated")
            }
            Some(2) => {
                to = self.pick(&self.honest());
                (1, "misdelivered")
            }
            Some(3 | 4) => (2, "repeated"),
            Some(_) => (0, "lost"),
        };
        if copies == 0 || bytes != posted.bytes || to != posted.to {
            let now = self.now();
            self.ledger.losses.entry((posted.from, posted.to)).or_default().push(now);
        }

        let number = self.ledger.find(&posted.bytes).unwrap_or(self.ledger.envelopes.len());
        println!("    e{number} ({}) for {} is {fate}", posted.packet.body, self.name(posted.to));
        for id in self.select(|install| install.address == self.installs[to].address) {
            self.installs[id].mailbox.extend(std::iter::repeat_n(bytes.clone(), copies));
        }
        if number == self.ledger.envelopes.len() {
            self.ledger.envelopes.push(posted);
        }
    }

    /// Receives what the mailbox has, and returns how many envelopes that were.
    pub(crate) async fn collect(&mut self, id: Id) -> Option<usize> {
        let mut count = self.installs[id].mailbox.len();
        if self.chance(2.0 * self.faults.bad_mail) {
            self.installs[id].mailbox.shuffle(&mut self.rng);
            count = self.rng.random_range(0..=count);
        }

        // Applications take envelopes one by one, or in pages.
        let page_length = if self.ledger.envelopes.len().is_multiple_of(2) { 1 } else { 8 };
        let waiting = self.installs[id].mailbox[..count].to_vec();
        for page in waiting.chunks(page_length) {
            self.receive_page(id, page).await?;
        }
        Some(count)
    }

    /// Receives the first envelopes of the mailbox, which are `page`.
    async fn receive_page(&mut self, id: Id, page: &[Vec<u8>]) -> Option<()> {
        let numbers = Vec::from_iter(page.iter().map(|bytes| self.ledger.find(bytes)));
        let name =
            |number: &Option<usize>| number.map_or("garbage".to_owned(), |n| format!("e{n}"));
        let what = format!("receives {}", Vec::from_iter(numbers.iter().map(name)).join(", "));
        let results =
            self.call(id, &what, async |messenger| messenger.receive_all(page).await).await;

        for (position, number) in numbers.iter().enumerate() {
            let received = results.as_ref().map(|results| results[position]);
            if let (Some(number), None | Some(Received::Held(_))) = (*number, received) {
                self.note_held(id, number);
            }
        }
        for (number, received) in numbers.into_iter().zip(results?) {
            println!("    {received:?}");
            self.installs[id].mailbox.remove(0);
            self.check_received(id, number, received);
        }
        Some(())
    }

    /// Shows and acknowledges what the inbox has.
    pub(crate) async fn read(&mut self, id: Id) -> Option<()> {
        let items = self.messenger(id).inbox().await.unwrap();
        if let [.., before, last] = &items[..]
            && !matches!(last, Item::TrustEvent(_))
        {
            let rest = self.messenger(id).inbox_after(before).await.unwrap();
            assert_eq!(rest[0].to_string(), last.to_string());
        }
        for item in &items {
            println!("  {} shows: {item}", self.name(id));
            self.check_item(id, item);
        }
        for item in items {
            self.call(id, "acknowledges", async |messenger| messenger.acknowledge(&item).await)
                .await?;
            if let Item::Message(Message { id: message, .. })
            | Item::FormerDeviceMessage(FormerDeviceMessage { id: message, .. }) = item
            {
                let deliveries = &mut self.ledger.message_mut(&message).deliveries;
                deliveries.entry(id).and_modify(|delivery| delivery.times_read += 1);
                self.installs[id].memory.acknowledged.insert(message);
            }
        }
        Some(())
    }

    /// One round of the application's loop. Returns how many envelopes it has moved.
    pub(crate) async fn turn(&mut self, id: Id) -> Option<usize> {
        let received = self.collect(id).await?;
        let sent = self.post(id).await?;
        self.read(id).await?;
        self.check_answers_to_unknown_sender(id);
        Some(received + sent)
    }

    /// The user opens the application.
    pub(crate) async fn come_online(&mut self, id: Id) -> Option<()> {
        let began = self.now();
        self.collect(id).await?;
        let synced = self.sync(id).await;
        self.turn(id).await?;

        let install = &mut self.installs[id];
        if synced.is_some() && install.last_failure < began && install.mailbox.is_empty() {
            install.online.push(began);
        }
        synced
    }

    /// Writes to the user of another device, which looks into its mailbox.
    pub(crate) async fn write(&mut self, from: Id, to: Id) {
        self.send(from, &[self.user(to)]).await;
        self.post(from).await;
        self.turn(to).await;
    }

    /// Two devices write to each other, in either order.
    pub(crate) async fn talk(&mut self, one: Id, other: Id) {
        let [first, second] = self.pick(&[[one, other], [other, one]]);
        self.write(first, second).await;
        self.write(second, first).await;
    }

    /// Lets the listed devices of a user exchange their sync messages.
    pub(crate) async fn turn_all_of(&mut self, user: User) {
        let devices = self.select(|install| {
            install.user == user && install.is_current() && install.owner != Owner::Impostor
        });
        for id in devices.repeat(2) {
            self.turn(id).await;
            self.show_contacts(id).await;
        }
    }

    pub(crate) async fn end_sessions(&mut self, id: Id, peer: User) {
        self.note_lost_sessions(id, peer);
        let messenger = self.messenger(id);
        println!("  {} ends its sessions with {peer}", self.name(id));
        messenger.end_sessions(peer).await.unwrap();
        let sessions = messenger.sessions().await.unwrap();
        if sessions.iter().any(|session| session.peer.user() == peer.as_bytes()) {
            self.violation(id, "keeps a session that it has ended");
        }
    }

    /// Waits as an application does between two calls of `sync`.
    pub(crate) async fn wait_for_sync(&mut self, id: Id) {
        let began = self.now();
        let messenger = self.messenger(id);
        Box::pin(messenger.wait_for_sync(2 * SECOND)).await;
        if self.now().since(began) > 3 * SECOND {
            self.violation(id, "waits for longer than it was asked to");
        }
    }
}
