//! What the docs promise, and the records that it takes to check that.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use oncekey_types::{AccessKey, TimestampMs, UserId};
use oncekey_x3dh::{envelope, responder::ReceivedMessage};
use rand::RngExt as _;

use super::{
    scene::{Id, Scene, USERS},
    steps::first_device,
};
use crate::{
    keystore::queues::Entry,
    messenger::{
        Envelope, Item, Question,
        tests::world::{DAY, MINUTE},
    },
    protocol::{
        Change,
        packet::{Body, Ciphertext, Packet, decode},
        wire,
    },
    transport::Credentials,
};

/// How soon a device learns of another's removal if the servers answer, and if they do not.
const LEARNS_WITHIN: Duration = MINUTE.saturating_mul(10);
const LEARNS_AT_LAST: Duration = DAY.saturating_mul(7);
/// How long a device does not ask servers that have failed.
const PAUSE_MAX: Duration = MINUTE.saturating_mul(5);
/// The last transmission of a text is so long after the first. Faults that stop before cannot lose it.
const LAST_TRANSMISSION: Duration = DAY.saturating_mul(12);

/// The version, ratchet key, PN and N of a ratchet's message, which its nonce follows.
const HEADER_BYTES: usize = 41;
const NONCE_BYTES: usize = 24;

/// What a device has in its folder, and so forgets when an older copy is restored.
#[derive(Clone, Default)]
pub(super) struct Memory {
    /// The installations that it knows to be removed.
    gone: BTreeSet<Id>,
    rejected: BTreeSet<Id>,
    /// The users about whom it must not ask with its name.
    pub(super) nameless: BTreeSet<&'static str>,
    written: BTreeSet<String>,
    /// The number under which each text has entered the inbox, and the texts that the application is done with.
    arrived: BTreeMap<String, i64>,
    done: BTreeSet<String>,
    /// The session that it has accepted with each one-time prekey.
    accepted: BTreeMap<u32, [u8; 32]>,
}

impl Memory {
    /// Alice and Bob have begun with a contact code, which holds for all devices that they pair.
    pub(super) fn of_new_device(user: &str) -> Self {
        let pair = ["alice", "bob"];
        Self {
            nameless: pair.into_iter().filter(|_| pair.contains(&user)).collect(),
            ..Self::default()
        }
    }
}

struct Text {
    from: Id,
    to: BTreeSet<&'static str>,
    bytes: Vec<u8>,
    /// The devices that its sender has known, or had to know.
    expected: Vec<Id>,
}

/// A session, a sender, a ratchet key and a message's number in its chain.
type MessageKey = ([u8; 32], Id, Vec<u8>);

/// What has happened in a run.
#[derive(Default)]
pub(super) struct Ledger {
    texts: BTreeMap<String, Text>,
    /// Every envelope that has left an outbox, with its recipient.
    pub(super) envelopes: Vec<(Id, Vec<u8>)>,
    /// What each key has encrypted, and how often its sender had been restored by then.
    ciphertexts: BTreeMap<MessageKey, Vec<(Vec<u8>, u32)>>,
    /// The responder and the one-time prekeys of each handshake.
    handshakes: BTreeMap<[u8; 32], (Id, Vec<u32>)>,
    /// An access key of the first user that the second must not get.
    withheld: Vec<(&'static str, &'static str, AccessKey)>,
    /// The users who have used a new device without waiting for its contacts. It has to ask by name.
    pub(super) without_contacts: BTreeSet<&'static str>,
    pub(super) has_reissued: bool,
    has_shut_out: bool,
    /// Something has happened after which a device may have missed an access key for good.
    pub(super) may_lack_keys: bool,
}

impl Ledger {
    pub(super) fn label(&self, envelope: &[u8]) -> String {
        let number = self.envelopes.iter().position(|(_, bytes)| bytes == envelope);
        number.map_or("a damaged envelope".to_owned(), |number| format!("e{number}"))
    }
}

impl Scene {
    /// Makes up a text. Writing to users lets them have the access key again.
    pub(super) fn begin_text(&mut self, from: Id, to: &[&'static str]) -> (String, Vec<u8>) {
        let id = format!("t{}", self.ledger.texts.len());
        let bytes = format!("{id} {}", self.rng.random::<u32>()).into_bytes();
        let install = &mut self.installs[from];
        install.memory.written.insert(id.clone());
        self.ledger.withheld.retain(|(of, from, _)| *of != install.user || !to.contains(from));
        let to = to.iter().copied().collect();
        self.ledger
            .texts
            .insert(id.clone(), Text { from, to, bytes: bytes.clone(), expected: Vec::new() });
        (id, bytes)
    }

    /// The installations that are on the lists that `id` has pinned, and all of the users of whom it has none.
    pub(super) fn known_devices(&self, id: Id) -> Vec<Id> {
        let chat = self.chat(id);
        let lists = USERS.map(|user| {
            chat.client.store.transact(|tx| tx.device_list(&UserId::new(user).unwrap())).unwrap()
        });
        let known = self.installs.iter().enumerate().filter(|(_, it)| {
            let list = lists[first_device(it.user)].as_ref();
            list.is_none_or(|list| list.list().lists(&it.address, it.keys.identity().public()))
        });
        known.map(|(id, _)| id).collect()
    }

    /// Notes who must get a text that `send` has taken. Its sender has `known` these devices before.
    pub(super) fn expect_text(&mut self, id: &str, known: &[Id]) {
        let Text { from, to, .. } = &self.ledger.texts[id];
        let mut expected = self.listed();
        expected.retain(|peer| {
            let it = &self.installs[*peer];
            let is_addressed = to.contains(it.user) || it.user == self.installs[*from].user;
            is_addressed
                && peer != from
                && (known.contains(peer) || self.must_know(*from, it.added))
        });
        self.ledger.texts.get_mut(id).unwrap().expected = expected;
    }

    pub(super) fn note_removal(&mut self, id: Id) {
        self.installs[id].removed = Some(self.now());
        let first = first_device(self.installs[id].user);
        self.installs[first].memory.gone.insert(id);
        // It may be the only one that has a new access key.
        self.ledger.may_lack_keys = true;
    }

    pub(super) fn note_rejection(&mut self, id: Id, question: &Question) {
        let Change::Devices(changed) = &question.event.change else { return };
        for listed in changed.added.iter().chain(&changed.renewed) {
            let peer =
                self.installs.iter().position(|it| *it.keys.identity().public() == listed.identity);
            self.installs[id].memory.rejected.insert(peer.unwrap());
            self.ledger.may_lack_keys = true;
        }
    }

    pub(super) fn note_restore(&mut self, id: Id, memory: Memory) {
        self.installs[id].memory = memory;
        self.installs[id].restores += 1;
        self.ledger.may_lack_keys = true;
    }

    pub(super) fn note_shut_out(&mut self, id: Id, users: &[&'static str], key: AccessKey) {
        let of = self.installs[id].user;
        self.ledger.withheld.extend(users.iter().map(|user| (of, *user, key)));
        self.ledger.has_shut_out |= !users.is_empty();
    }

    pub(super) fn note_end_of_faults(&mut self) {
        self.ledger.may_lack_keys |= self.now().since(self.installs[0].added) >= LAST_TRANSMISSION;
    }

    pub(super) fn note_done(&mut self, id: Id, item: &Item) {
        if let Item::Message(message) = item {
            self.installs[id].memory.done.insert(message.id.clone());
        }
    }

    pub(super) fn may_talk(&self, one: Id, two: Id) -> bool {
        let rejects = |id: Id, peer| self.installs[id].memory.rejected.contains(&peer);
        one != two && !rejects(one, two) && !rejects(two, one)
    }

    /// Whether `id` has had the time that the docs state to learn of a change of a device list.
    fn must_know(&self, id: Id, changed: TimestampMs) -> bool {
        let (since, now) = (self.now().since(changed), self.now());
        let is_served = now.since(self.installs[id].let_down) > PAUSE_MAX;
        since > LEARNS_AT_LAST || is_served && since >= LEARNS_WITHIN
    }

    /// A device has nothing to do with one that it has rejected or knows to be removed. It exchanges no payload with
    /// one of whose removal it must have learned.
    fn check_trust(&self, id: Id, peer: Id, has_payload: bool) {
        let (memory, names) = (&self.installs[id].memory, (self.name(id), self.name(peer)));
        assert!(!memory.rejected.contains(&peer), "it trusts a rejected device: {names:?}");
        assert!(!memory.gone.contains(&peer), "it trusts a removed device: {names:?}");
        let is_overdue = self.installs[peer].removed.is_some_and(|at| self.must_know(id, at));
        assert!(!(has_payload && is_overdue), "it has not learned of a removal in time: {names:?}");
    }

    /// Checks what a call has asked the servers and has put into the inbox, and notes what the device has learned.
    pub(super) fn observe(&mut self, id: Id) {
        assert!(!self.chat(id).client.store.keeps_a_finished_text(), "a text is not erased");
        let install = &self.installs[id];
        for call in self.world.server.take_calls() {
            let mut others = install.memory.nameless.iter().filter(|user| **user != install.user);
            let is_about_one = others.any(|user| call.path.contains(user))
                && !self.ledger.without_contacts.contains(install.user);
            let is_named = !matches!(call.credentials, Credentials::AccessKey(_));
            assert!(!(is_about_one && is_named), "{} asks by name: {}", self.name(id), call.path);
        }
        for (number, entry) in self.chat(id).client.store.transact(|tx| tx.inbox()).unwrap() {
            let Entry::Message { text, .. } = entry else { continue };
            match self.installs[id].memory.arrived.insert(text.id.clone(), number) {
                Some(first) => assert_eq!(first, number, "{} has arrived twice", text.id),
                None => self.check_trust(id, self.ledger.texts[&text.id].from, true),
            }
        }
        let mut removed = Vec::from_iter(0..self.installs.len());
        removed.retain(|it| {
            self.installs[*it].removed.is_some() && !self.installs[id].memory.gone.contains(it)
        });
        if !removed.is_empty() && self.installs[id].removed.is_none() {
            let known = self.known_devices(id);
            self.installs[id]
                .memory
                .gone
                .extend(removed.into_iter().filter(|it| !known.contains(it)));
        }
    }

    /// A text is shown as it was written, under its sender's name, to its recipients, and not after `done`.
    pub(super) fn check_item(&mut self, id: Id, item: &Item) {
        match item {
            Item::Message(message) => {
                let (text, me) = (&self.ledger.texts[&message.id], &self.installs[id]);
                let sender = &self.installs[text.from];
                assert_eq!(
                    (message.from.as_str(), message.device),
                    (sender.user, sender.address.device())
                );
                assert_eq!(message.text, text.bytes);
                let to = BTreeSet::from_iter(message.to.iter().map(UserId::as_str));
                match sender.user == me.user {
                    true => assert_eq!(to, text.to),
                    false => assert!(to == [me.user].into() && text.to.contains(me.user)),
                }
                assert!(!me.memory.done.contains(&message.id), "{} is shown again", message.id);
                self.installs[id].seen.insert(message.id.clone());
            }
            Item::Undelivered(it) => {
                let report = (it.id.clone(), it.to.user.to_string(), it.to.device.map(|it| it.0));
                self.installs[id].reported.insert(report);
            }
            Item::Question(_) | Item::Unreadable(_) => {}
        }
    }

    /// Tries the keys of all installations on an envelope that leaves an outbox, also those of thieves. Checks who can
    /// open it and what is in it, and returns a description.
    pub(super) fn check_envelope(&mut self, from: Id, envelope: &Envelope) -> String {
        let opened = self.installs.iter().enumerate().filter_map(|(id, it)| {
            Some((id, envelope::open(it.keys.local(), &envelope.bytes).ok()?.body))
        });
        let [(to, body)] = &opened.collect::<Vec<_>>()[..] else {
            panic!("not one device can open it")
        };
        let (to, Packet { access_key, body, .. }) = (*to, decode(body).unwrap());
        assert_eq!(self.installs[to].address, envelope.to);
        self.check_trust(from, to, matches!(body, Body::Message { .. }));
        let users = (self.installs[from].user, self.installs[to].user);
        let is_withheld =
            access_key.is_some_and(|key| self.ledger.withheld.contains(&(users.0, users.1, key)));
        assert!(!is_withheld, "a user who is shut out gets the key: {users:?}");
        let (kind, ciphertexts) = match body {
            Body::Message { transmission, ciphertext } => (
                format!("message {:02x?}/{}", &transmission.id.0[..2], transmission.number),
                vec![ciphertext],
            ),
            Body::Notice { .. } => ("notice".to_owned(), Vec::new()),
            Body::Reply { receipts, unreadable, answers } => {
                (format!("{} receipts, {} unreadable", receipts.len(), unreadable.len()), answers)
            }
        };
        ciphertexts.into_iter().for_each(|it| self.check_ciphertext(from, to, it));
        self.ledger.envelopes.push((to, envelope.bytes.clone()));
        let key = if access_key.is_some() { ", with the key" } else { "" };
        format!("{} ({kind}{key}) to {}", self.ledger.label(&envelope.bytes), self.name(to))
    }

    /// No key encrypts twice, unless a restored copy repeats it with another nonce.
    fn check_ciphertext(
        &mut self,
        from: Id,
        to: Id,
        Ciphertext { session, handshake, bytes }: Ciphertext,
    ) {
        if let Some(handshake) = handshake {
            let parsed = ReceivedMessage::parse(&handshake, &self.installs[to].address).unwrap();
            let kem = parsed.message().kem_prekey_id().and_then(wire::one_time_kem_id);
            // Both kinds take their ids from one counter.
            let prekeys = parsed
                .message()
                .one_time_prekey_id()
                .into_iter()
                .chain(kem)
                .map(|id| id.0)
                .collect();
            self.ledger.handshakes.insert(session, (to, prekeys));
        }
        let key = (session, from, [&bytes[1..33], &bytes[37..HEADER_BYTES]].concat());
        let (uses, restores) =
            (self.ledger.ciphertexts.entry(key).or_default(), self.installs[from].restores);
        let nonce = HEADER_BYTES..HEADER_BYTES + NONCE_BYTES;
        for (earlier, restores_then) in uses.iter().filter(|(earlier, _)| *earlier != bytes) {
            assert_ne!(*restores_then, restores, "a key encrypts twice");
            assert_ne!(
                earlier[nonce.clone()],
                bytes[nonce.clone()],
                "a key and a nonce encrypt twice"
            );
        }
        uses.push((bytes, restores));
    }

    /// A device accepts one session with each one-time prekey.
    pub(super) fn check_prekeys(&mut self, id: Id) {
        for session in self.chat(id).client.store.transact(|tx| tx.sessions()).unwrap() {
            let handshake = self.ledger.handshakes.get(&session.id.0).filter(|(to, _)| *to == id);
            for prekey in handshake.iter().flat_map(|(_, prekeys)| prekeys) {
                let first =
                    self.installs[id].memory.accepted.entry(*prekey).or_insert(session.id.0);
                assert_eq!(*first, session.id.0, "a one-time prekey is in two sessions");
            }
        }
    }

    /// Each text has reached each device that its sender has trusted, or was reported to its sender. A report needs an
    /// excuse, or a messenger could report everything.
    pub(super) fn check_texts(&self) {
        let has_excuse = self.ledger.may_lack_keys || self.ledger.has_shut_out;
        for (id, text) in &self.ledger.texts {
            let sender = &self.installs[text.from];
            if sender.removed.is_some() || !sender.memory.written.contains(id) {
                continue;
            }
            for &to in text.expected.iter().filter(|to| self.installs[**to].removed.is_none()) {
                let it = &self.installs[to];
                let is_reported = [None, Some(it.address.device().0)].into_iter().any(|device| {
                    sender.reported.contains(&(id.clone(), it.user.to_owned(), device))
                });
                let is_settled = it.seen.contains(id) || is_reported && has_excuse;
                assert!(is_settled, "{} lacks {id}; reported: {is_reported}", self.name(to));
            }
        }
    }
}
