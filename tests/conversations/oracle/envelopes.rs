//! Who can open an envelope, and what it gives away.

use std::collections::BTreeSet;

use oncekey_client::{Envelope, Preset, Received};
use oncekey_x3dh::responder::ReceivedMessage;

use crate::{
    forger,
    ledger::{Id, Posted, Receipt},
    packet::{Body, Ciphertext, MessageId, SessionId},
    world::{Owner, UNKNOWN_SENDER, World},
};

impl World {
    /// Tries the keys of all installations on an envelope that leaves an outbox, also those of
    /// attackers.
    pub(crate) fn check_envelope(&mut self, from: Id, envelope: &Envelope) -> Posted {
        let mut readers = self.installs.iter().enumerate().filter_map(|(to, install)| {
            let packet = forger::open(&install.keys, &envelope.bytes)?;
            Some(Posted {
                from,
                to,
                message: envelope.message_id.clone(),
                packet,
                bytes: envelope.bytes.clone(),
            })
        });
        let posted = readers.next().expect("some device can open the envelope");
        assert!(readers.next().is_none(), "two devices can open the envelope");
        assert_eq!(self.installs[posted.to].address, envelope.to);
        if let Some(message) = &envelope.message_id {
            self.check_reader(message, &posted);
            self.note_transmission(message, &posted);
            if self.installs[from].memory.withdrawn.contains(message) {
                self.violation(
                    from,
                    &format!("sends a message that is cancelled or has expired: {message}"),
                );
            }
        }
        if self.installs[from].is_honest() {
            self.check_packet(&posted);
        }
        posted
    }

    /// Neither a later device nor the holder of a new account key gets a message that was reported
    /// as delivered. With `SecurityFirst`, a new key gets none that was written for the old one.
    fn check_reader(&self, message: &str, &Posted { from, to, .. }: &Posted) {
        let written = &self.ledger.messages[message];
        let sender = &self.installs[from];
        let peer = self.user(to);
        let is_new_reader = !written.readers.contains(&to) && !written.deliveries.contains_key(&to);
        if !sender.is_honest() || !is_new_reader {
            return;
        }

        // A copy of the folder from before the receipt knows nothing of it.
        if self.is_later_device(message, to) && sender.restores == 0 {
            let kind = match (peer == sender.user, self.installs[to].has_returned) {
                (true, _) => "a later device of its own user",
                (false, true) => "a device that has returned",
                (false, false) => "a later device",
            };
            self.violation(from, &format!("sends a delivered message to {kind}: {message}"));
        }
        if peer == sender.user {
            return;
        }

        let erased = self.ledger.erasures.get(peer);
        let is_next_owner =
            self.installs[to].removed.is_none() && self.installs[to].owner == Owner::User;
        if is_next_owner
            && erased.is_some_and(|erased| written.at < *erased)
            && sender.restores == 0
        {
            self.violation(
                from,
                &format!("sends a message to the next owner of a name: {message}"),
            );
        }

        if written.for_impostors.contains(peer) && self.installs[to].owner != Owner::Impostor {
            self.violation(from, &format!("sends a message to an unrelated account: {message}"));
        }

        let key = self.account_key_of(to);
        let has_reached_key =
            written.readers.iter().any(|other| self.account_key_of(*other) == key);
        if self.is_reported_as_delivered(message, peer) && !has_reached_key && sender.restores == 0
        {
            self.violation(from, &format!("sends a delivered message to a new key: {message}"));
        }

        // A sender who has not noticed a reset yet writes to the older key.
        let age = |key| self.ledger.account_keys.iter().position(|known| Some(*known) == key);
        let is_newer_key =
            written.account_keys.get(peer).is_some_and(|old| age(Some(*old)) < age(key));
        let is_second_key = written.sent_to.contains(peer) && !has_reached_key;
        if sender.preset == Preset::SecurityFirst && (is_newer_key || is_second_key) {
            self.violation(from, &format!("carries a message over to a new key: {message}"));
        }
    }

    /// Whether `to` has appeared after a receipt that closes the message for its user. For the
    /// holder of the account key, any receipt closes it for the own user too.
    fn is_later_device(&self, message: &str, to: Id) -> bool {
        let from = self.ledger.messages[message].from;
        let sender = &self.installs[from];
        let closes_for_all = self.user(to) == sender.user && sender.primary == from;

        self.ledger.first_receipts.iter().any(|((confirmed, user), receipt)| {
            // The application gets no report about its own user.
            let is_applied = self.is_reported_as_delivered(message, user)
                || (*user == sender.user && receipt.is_taken);
            confirmed == message
                && is_applied
                && (*user == self.user(to) || closes_for_all)
                && self.installs[to].appeared > receipt.envelope
        })
    }

    fn is_reported_as_delivered(&self, message: &str, user: &str) -> bool {
        let sender = &self.installs[self.ledger.messages[message].from];
        let mut reports = sender.screen.delivered.iter();
        reports.any(|report| report.id == message && report.user.as_str() == user)
    }

    fn check_packet(&mut self, &Posted { from, to, ref packet, .. }: &Posted) {
        let peer = self.user(to);
        // A thief may have blocked the user, who must learn of his removal.
        let has_removed_device = self.installs.iter().any(|other| {
            other.user == self.user(from)
                && other.owner != Owner::Impostor
                && other.removed.is_some()
        });
        let is_bare_notice =
            matches!(packet.body, Body::Notice { .. }) && packet.access_key.is_none();
        if self.is_blocking(from, peer) && !(is_bare_notice && has_removed_device) {
            self.violation(from, &format!("sends an envelope to a blocked user: {peer}"));
        }
        match &packet.body {
            Body::Message { transmission, ciphertext } => {
                let shown = self.installs[from].screen.trust.get(peer).copied().flatten();
                self.check_peer(from, to, self.now(), shown);
                self.check_session(from, to, transmission.id, ciphertext.session);
                self.check_message_key(from, ciphertext);
                self.note_prekeys(to, ciphertext);
                self.installs[from].memory.met.insert(to);
                if peer == UNKNOWN_SENDER {
                    self.violation(from, "sends a message to a user whom nobody has written to");
                }
                // A false list can have a true device, but never the one with the account key.
                if self.installs[to].owner == Owner::User && self.installs[to].primary == to {
                    self.installs[from].memory.pinned.insert(peer);
                }
            }
            Body::Reply { answer, unreadable, .. } => {
                for (message, _) in unreadable {
                    self.note_resend_request(from, *message);
                }
                answer.iter().for_each(|answer| self.check_message_key(from, answer))
            }
            Body::Logout { messages } if !messages.is_empty() => {
                self.violation(from, "sends hashes of messages outside the ratchet");
            }
            Body::Notice { .. } | Body::Logout { .. } => {}
        }
    }

    fn note_transmission(&mut self, message: &str, posted: &Posted) {
        let now = self.now();
        if let Some(delivery) = self.ledger.delivery_mut(posted) {
            delivery.first_sent.get_or_insert(now);
            if let Body::Message { ciphertext, .. } = &posted.packet.body {
                delivery.session = Some(ciphertext.session);
            }
        }

        let reader = &self.installs[posted.to];
        let written = self.ledger.message_mut(message);
        written.sent_to.insert(reader.user);
        written.readers.insert(posted.to);
        for (to, delivery) in &mut written.deliveries {
            delivery.is_attacked |=
                reader.owner == Owner::Impostor && self.installs[*to].user == reader.user;
        }
    }

    fn note_resend_request(&mut self, id: Id, message: MessageId) -> Option<()> {
        let posted = self.ledger.envelopes.iter().find(|posted| {
            let Body::Message { transmission, .. } = &posted.packet.body else { return false };
            posted.to == id && transmission.id == message
        });
        self.ledger.delivery_mut(&posted?.clone())?.has_lost_session = true;
        Some(())
    }

    /// A leaked identity key opens no earlier message, and later ones only after the application
    /// was told.
    fn check_session(&mut self, from: Id, to: Id, message: MessageId, session: SessionId) {
        let first = *self.ledger.first_sessions.entry((message, to)).or_insert(session);
        if !self.ledger.forged_sessions.contains(&session) {
            self.installs[from].memory.sessions.insert(to);
        } else if !self.ledger.forged_sessions.contains(&first) {
            self.violation(
                from,
                "encrypts an earlier message again for the thief of an identity key",
            );
        } else if self.installs[from].memory.sessions.contains(&to)
            && !self.was_warned(from, self.user(to))
        {
            self.violation(from, "changes to an attacker's session without an event");
        }
    }

    /// No key encrypts twice, unless a restored copy repeats it with another nonce.
    fn check_message_key(&mut self, from: Id, ciphertext: &Ciphertext) {
        let restores = self.installs[from].restores;
        let uses = self.ledger.ciphertexts.entry(ciphertext.message_key()).or_default();
        let is_reused = uses.iter().any(|(earlier, restores_then)| {
            let is_excused = *restores_then != restores && earlier.nonce() != ciphertext.nonce();
            earlier.bytes != ciphertext.bytes && !is_excused
        });
        uses.push((ciphertext.clone(), restores));
        if is_reused {
            self.violation(from, "encrypts twice with one key");
        }
    }

    /// The receipt of a departed device confirms nothing, since a thief may have sent it. So the next
    /// one takes its place, unless the sender has reported the message as delivered.
    fn note_receipts(&mut self, envelope: usize, reply: &Posted, received: Received) {
        let is_taken = received == Received::Decrypted;
        let receipts = match &reply.packet.body {
            Body::Reply { receipts, .. } => receipts.clone(),
            Body::Message { .. } if is_taken => self.repeated_receipts(envelope),
            _ => return,
        };
        let user = self.user(reply.from);
        let may_be_void = !is_taken && !self.installs[reply.from].is_current();
        let receipt = Receipt { list: reply.packet.list, envelope, is_taken, may_be_void };
        let reports = &self.installs[reply.to].screen.delivered;

        for posted in &self.ledger.envelopes {
            if let (Some(message), Body::Message { transmission, .. }) =
                (&posted.message, &posted.packet.body)
                && posted.from == reply.to
                && receipts.contains(&transmission.id)
            {
                let first = self.ledger.first_receipts.entry((message.clone(), user));
                let first = first.or_insert(receipt);
                let is_reported = reports
                    .iter()
                    .any(|report| report.id == *message && report.user.as_str() == user);
                if first.may_be_void && !may_be_void && !is_reported {
                    *first = receipt;
                }
            }
        }
    }

    /// A message repeats its sender's earlier receipts inside the ratchet, where the test cannot see
    /// them. It may overtake them, and is then the first receipt.
    fn repeated_receipts(&self, envelope: usize) -> Vec<MessageId> {
        let Posted { from, to, .. } = self.ledger.envelopes[envelope];
        let earlier = self.ledger.envelopes[..envelope].iter();
        let replies = earlier.filter_map(|posted| match &posted.packet.body {
            Body::Reply { receipts, .. } if (posted.from, posted.to) == (from, to) => {
                Some(receipts)
            }
            _ => None,
        });
        replies.flatten().copied().collect()
    }

    pub(crate) fn note_held(&mut self, id: Id, number: usize) {
        let posted = &self.ledger.envelopes[number];
        if matches!(posted.packet.body, Body::Message { .. }) {
            self.ledger.held.insert((id, self.user(posted.from)));
        }
    }

    /// Checks what `receive` has done with the envelope of this number, or with a damaged one.
    pub(crate) fn check_received(&mut self, id: Id, number: Option<usize>, received: Received) {
        let Some(number) = number.filter(|number| self.ledger.envelopes[*number].to == id) else {
            if !matches!(received, Received::Refused(_)) {
                self.violation(id, "takes an envelope that is damaged or another device's");
            }
            return;
        };
        let posted = self.ledger.envelopes[number].clone();
        self.note_receipts(number, &posted, received);
        let now = self.now();
        if let Some(delivery) = self.ledger.delivery_mut(&posted)
            && received != Received::Duplicate
        {
            delivery.received = Some(received);
            delivery.received_at = now;
        }

        // A restored device repeats its proof for the earlier installation with this device id.
        let proof = &posted.packet.pairing_proof;
        let mut others = self.ledger.envelopes.iter().filter(|other| other.to < id);
        let has_proof = proof.is_some()
            && posted.from == self.installs[id].primary
            && others.all(|other| other.packet.pairing_proof != *proof);
        self.installs[id].memory.has_pairing_proof |= has_proof && self.installs[id].restores == 0;

        let peer = self.user(posted.from);
        if self.is_blocking(id, peer)
            && !matches!(received, Received::Refused(_) | Received::Duplicate)
        {
            self.violation(id, &format!("takes an envelope of a blocked user: {peer}"));
        }
        let relation = self.ledger.relation(self.user(id), peer);
        let Body::Message { transmission, ciphertext } = &posted.packet.body else {
            let may_be_listed = self.installs[posted.from].owner != Owner::Impostor
                || relation.may_be_deceived
                || relation.has_accepted_false_keys
                || self.may_trust_thief(id);
            // A request about the own user tells the servers nothing.
            let may_ask =
                may_be_listed || peer == self.user(id) || self.ledger.held.contains(&(id, peer));
            if !may_ask && self.installs[id].last_requests > 0 {
                self.violation(
                    id,
                    "asks the servers because of a forged envelope that it does not show",
                );
            }
            return;
        };
        // A message of the device that has signed a removal names the new list, which no server can
        // hide then.
        let sender = &self.installs[posted.from];
        let is_reliable = sender.is_current()
            && !sender.has_leaked_key
            && sender.restores == 0
            && !sender.had_wrong_clock;
        if received == Received::Decrypted && is_reliable {
            let removed = self.select(|install| {
                install.primary == posted.from
                    && install.removed.is_some_and(|at| at < transmission.sent_at)
            });
            self.installs[id].memory.known_removed.extend(removed);
        }
        if received == Received::Decrypted {
            self.check_one_time_prekey(id, ciphertext);
        }
    }

    fn one_time_prekey(&self, to: Id, ciphertext: &Ciphertext) -> Option<u32> {
        let handshake = ciphertext.handshake.as_ref()?;
        let parsed = ReceivedMessage::parse(handshake, &self.installs[to].address).unwrap();
        Some(parsed.message().one_time_prekey_id()?.0)
    }

    fn note_prekeys(&mut self, to: Id, ciphertext: &Ciphertext) {
        let Some(handshake) = &ciphertext.handshake else { return };
        let parsed = ReceivedMessage::parse(handshake, &self.installs[to].address).unwrap();
        let signed_prekey = (to, parsed.message().signed_prekey_id().0);
        if self.ledger.stale_prekeys.contains(&to)
            || self.ledger.discarded_prekeys.contains(&signed_prekey)
        {
            self.ledger.lost_sessions.insert(ciphertext.session);
        }

        let Some(prekey) = self.one_time_prekey(to, ciphertext) else { return };
        let first = *self.ledger.prekey_sessions.entry((to, prekey)).or_insert(ciphertext.session);
        if first != ciphertext.session {
            self.ledger.lost_sessions.extend([first, ciphertext.session]);
        }
    }

    /// A device accepts one session with each one-time prekey, however often the servers hand it
    /// out.
    fn check_one_time_prekey(&mut self, id: Id, ciphertext: &Ciphertext) {
        let Some(prekey) = self.one_time_prekey(id, ciphertext) else { return };
        let earlier = self.installs[id].memory.used_prekeys.insert(prekey, ciphertext.session);
        if earlier.is_some_and(|session| session != ciphertext.session) {
            self.violation(id, "accepts two sessions with one one-time prekey");
        }
    }

    /// An unknown sender gets no answer for what the application does not see.
    pub(crate) fn check_answers_to_unknown_sender(&self, id: Id) {
        let mut answered = BTreeSet::<&MessageId>::new();
        for Posted { from, to, packet, .. } in &self.ledger.envelopes {
            if let Body::Reply { receipts, unreadable, .. } = &packet.body
                && *from == id
                && self.user(*to) == UNKNOWN_SENDER
            {
                answered.extend(receipts);
                answered.extend(unreadable.iter().map(|(message, _)| message));
            }
        }

        let install = &self.installs[id];
        // A thief may have made the sender a contact.
        let is_contact = self.ledger.relation(install.user, UNKNOWN_SENDER).may_look_up_identified;
        if install.is_honest() && !is_contact && answered.len() > install.screen.from_unknown_sender
        {
            self.violation(id, "answers an unknown sender without showing anything");
        }
    }
}
