//! The application that the docs describe, and a mailbox that delays, reorders, repeats, drops and damages.
//!
//! A loop of the application ends at the first call that fails, as it does when its process dies.

use rand::{
    RngExt as _,
    seq::{IndexedRandom as _, SliceRandom as _},
};

use super::scene::{Id, Scene};
use crate::messenger::{Envelope, LeftOut};

impl Scene {
    /// Sends a new text, and returns its id and who is left out.
    pub(super) async fn write(&mut self, id: Id, to: &[&'static str]) -> (String, Vec<LeftOut>) {
        let (text_id, bytes) = self.begin_text(id, to);
        let known = self.known_devices(id);
        let send = async |chat: &super::scene::Chat| chat.send(&text_id, to, &bytes).await;
        let left_out = self.insist(id, &format!("sends {text_id} to {to:?}"), send).await;
        if self.rng.random_bool(self.weather.crashes) {
            self.call(id, &format!("sends {text_id} again"), send).await;
        }
        self.expect_text(&text_id, &known);
        let left_out = left_out.unwrap_or_default();
        left_out.iter().for_each(|it| self.note(format!("    left out: {it}")));
        (text_id, left_out)
    }

    pub(super) async fn sync(&mut self, id: Id) {
        self.call(id, "syncs", async |chat| chat.sync().await).await;
    }

    /// Empties the outbox, and returns how many envelopes it had.
    pub(super) async fn post(&mut self, id: Id) -> Option<usize> {
        let outbox = self.call(id, "reads the outbox", async |chat| chat.outbox().await).await?;
        let described: Vec<_> = outbox.iter().map(|it| self.check_envelope(id, it)).collect();
        for (envelope, described) in outbox.iter().zip(described) {
            let fate = self.carry(envelope);
            let what = format!("has sent {described}{fate}");
            self.call(id, &what, async |chat| chat.sent(envelope).await).await?;
        }
        Some(outbox.len())
    }

    /// Gives an envelope to every installation with its address, so also to a thief. Returns what has gone wrong.
    fn carry(&mut self, envelope: &Envelope) -> &'static str {
        let (mut bytes, mut to) = (envelope.bytes.clone(), envelope.to.clone());
        let place = self.rng.random_range(0..bytes.len());
        let is_unlucky = self.rng.random_bool(self.weather.bad_mail);
        let (copies, fate) = match is_unlucky.then(|| self.rng.random_range(0..8)) {
            None => (1, ""),
            Some(0) => {
                bytes[place] ^= 1;
                (1, ", which is damaged")
            }
            Some(1) => {
                bytes.truncate(place);
                (1, ", which is cut off")
            }
            Some(2) => {
                to = self.installs.choose(&mut self.rng).unwrap().address.clone();
                (1, ", which goes astray")
            }
            Some(3 | 4) => (2, ", which is repeated"),
            Some(_) => (0, ", which is lost"),
        };
        for install in self.installs.iter_mut().filter(|it| it.address == to) {
            install.mailbox.extend(std::iter::repeat_n(bytes.clone(), copies));
        }
        fate
    }

    /// Receives what the mailbox has, and returns how many envelopes that were.
    pub(super) async fn collect(&mut self, id: Id) -> Option<usize> {
        let mailbox = &mut self.installs[id].mailbox;
        let mut count = mailbox.len();
        if self.rng.random_bool((2.0 * self.weather.bad_mail).min(1.0)) {
            mailbox.shuffle(&mut self.rng);
            count = self.rng.random_range(0..=count);
        }
        for _ in 0..count {
            let bytes = self.installs[id].mailbox[0].clone();
            let what = format!("receives {}", self.ledger.label(&bytes));
            let received = self.call(id, &what, async |chat| chat.receive(&bytes).await).await?;
            self.note(format!("    {received:?}"));
            self.installs[id].mailbox.remove(0);
        }
        if count > 0 {
            self.check_prekeys(id);
        }
        Some(count)
    }

    /// Shows and confirms what the inbox has.
    pub(super) async fn read(&mut self, id: Id) -> Option<()> {
        for item in self.call(id, "reads the inbox", async |chat| chat.inbox().await).await? {
            self.note(format!("    {item}"));
            self.check_item(id, &item);
            self.call(id, "is done with it", async |chat| chat.done(&item).await).await?;
            self.note_done(id, &item);
        }
        Some(())
    }

    /// One round of the application's loop. Returns how many envelopes it has moved.
    pub(super) async fn turn(&mut self, id: Id) -> Option<usize> {
        let received = self.collect(id).await?;
        let sent = self.post(id).await?;
        self.read(id).await?;
        Some(received + sent)
    }
}
