//! The faults stop and time passes. Then everybody must be able to talk, and all must come to rest.

use super::{
    scene::{Id, Scene, USERS, Weather},
    steps::first_device,
};
use crate::{
    messenger::{
        Error,
        tests::world::{DAY, HOUR},
    },
    protocol::{Reason, TrustDecision},
};

impl Scene {
    pub(super) async fn end(&mut self) {
        self.note("The faults stop.".to_owned());
        self.weather = Weather::default();
        self.note_end_of_faults();
        self.wake_up().await;
        self.pass(HOUR);
        // This lets back in who was shut out.
        for id in self.listed() {
            self.write(id, &USERS).await;
        }
        self.drain().await;
        if self.ledger.may_lack_keys {
            self.do_as_the_reasons_say().await;
        }

        self.note("Everybody must be able to talk.".to_owned());
        let mut texts = Vec::new();
        for id in self.listed() {
            texts.push((id, self.write(id, &USERS).await.0));
        }
        self.settle().await;
        for (from, text) in &texts {
            for to in self.listed().into_iter().filter(|to| self.may_talk(*from, *to)) {
                assert!(self.installs[to].seen.contains(text), "{} lacks {text}", self.name(to));
                let sessions = (self.current(*from, to).await, self.current(to, *from).await);
                assert!(
                    sessions.0.is_some() && sessions.0 == sessions.1,
                    "#{from} and #{to} differ"
                );
            }
        }
        self.drain().await;
        self.check_texts();
        self.pass(40 * DAY);
        assert_eq!(self.wake_up().await, 0, "the envelopes do not stop");
    }

    /// Carries envelopes until there are none, and returns how many were moved.
    pub(super) async fn settle(&mut self) -> usize {
        let (mut moved, mut busy) = (0, self.listed());
        for _ in 0..30 {
            for id in busy {
                moved += self.turn(id).await.unwrap();
                self.answer(id, TrustDecision::Accept).await;
            }
            busy = self.listed();
            busy.retain(|id| {
                let is_due = |tx: crate::keystore::queues::Tx<'_>| tx.users_to_serve(self.now());
                !self.installs[*id].mailbox.is_empty()
                    || !self.chat(*id).client.store.transact(is_due).unwrap().is_empty()
            });
            if busy.is_empty() {
                return moved;
            }
        }
        panic!("the devices do not stop answering each other");
    }

    async fn wake_up(&mut self) -> usize {
        for id in self.listed() {
            self.insist(id, "syncs", async |chat| chat.sync().await).await;
        }
        self.settle().await
    }

    /// Lets time pass until the queues are empty. A text may wait 30 days for keys, and then 30
    /// days for its receipt.
    async fn drain(&mut self) {
        let mut pauses = [HOUR, DAY, 3 * DAY, 8 * DAY].into_iter().chain([18 * DAY; 6]);
        loop {
            self.wake_up().await;
            let left =
                self.listed().into_iter().map(|id| (id, self.chat(id).client.store.unfinished()));
            let left = Vec::from_iter(left.filter(|(_, unfinished)| !unfinished.is_empty()));
            if left.is_empty() {
                return;
            }
            self.pass(pauses.next().unwrap_or_else(|| panic!("this never ends: {left:?}")));
        }
    }

    /// Does what the docs of [`Reason`] tell a user whose device has missed an access key for good.
    async fn do_as_the_reasons_say(&mut self) {
        for id in self.listed() {
            if let Err(Error::Keys(Reason::AwaitingOwnDevice)) = self.chat(id).contact_code().await
            {
                self.replace_key(id, &[]).await;
                self.wake_up().await;
            }
        }
        for id in self.listed() {
            for left_out in self.write(id, &USERS).await.1 {
                if left_out.reason == Reason::AccessKeyRefused {
                    self.add_contact(id, first_device(left_out.user.as_str())).await;
                }
            }
        }
    }

    async fn current(&self, id: Id, peer: Id) -> Option<[u8; 32]> {
        let mut sessions = self.chat(id).sessions().await.unwrap().into_iter();
        sessions.find(|it| it.is_current && it.peer == self.installs[peer].address).map(|it| it.id)
    }
}
