//! What users, thieves and servers do while things go wrong.

use rand::{RngExt as _, seq::IndexedRandom as _};

use super::scene::{Id, Scene, Servers, USERS, Weather, folder};
use crate::{
    messenger::{
        Error, Question,
        tests::world::{DAY, HOUR, MINUTE, copy_into},
    },
    protocol::{Reason, TrustDecision},
};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Kind {
    Write,
    Turn,
    Sync,
    Wait,
    Accept,
    Pair,
    Remove,
    Reject,
    EndSessions,
    CopyOrRestore,
    ReplaceKey,
    ShutOut,
    AddContact,
    LookUp,
    ChangeServers,
    Replay,
    Weeks,
}

/// The steps of every run, with their weights.
const ALWAYS: [(Kind, u32); 6] = [
    (Kind::Write, 20),
    (Kind::Turn, 40),
    (Kind::Sync, 8),
    (Kind::Wait, 10),
    (Kind::Accept, 4),
    (Kind::Pair, 3),
];
/// Each run has about half of these, and some of them often. Some excuse a lost text, and would hide a bug if they were in every run.
const SOMETIMES: [(Kind, u32); 11] = [
    (Kind::LookUp, 3),
    (Kind::Remove, 3),
    (Kind::Reject, 3),
    (Kind::EndSessions, 4),
    (Kind::CopyOrRestore, 8),
    (Kind::ReplaceKey, 3),
    (Kind::ShutOut, 2),
    (Kind::AddContact, 3),
    (Kind::ChangeServers, 6),
    (Kind::Replay, 4),
    (Kind::Weeks, 2),
];
const INSTALLS_MAX: usize = 7;

impl Scene {
    /// Alice begins a conversation with Bob's contact code. Carol is a stranger to both. Then the weather turns bad.
    pub(super) async fn begin(&mut self) {
        for user in USERS {
            let id = self.install(user, 1).await;
            self.sync(id).await;
        }
        self.add_contact(0, 1).await;
        self.write(0, &["bob"]).await;
        self.settle().await;

        let rng = &mut self.rng;
        let factors = [0, 0, 0, 1, 1, 3];
        let chosen = SOMETIMES.map(|(kind, weight)| (kind, weight * factors.choose(rng).unwrap()));
        self.weights = chosen.into_iter().filter(|(_, weight)| *weight > 0).chain(ALWAYS).collect();
        let mut odds = |often| *[0.0, often / 4.0, often].choose(rng).unwrap();
        let (crashes, lost_calls, bad_mail) = (odds(0.3), odds(0.2), odds(0.4));
        self.weather = Weather { crashes, lost_calls, bad_mail, servers: Servers::Well };
        self.note(format!("{:?} {:?}", self.weather, self.weights));
    }

    pub(super) async fn step(&mut self) {
        let weights = Vec::from_iter(self.weights.clone());
        let kind = weights.choose_weighted(&mut self.rng, |it| it.1).unwrap().0;
        let present =
            (0..self.installs.len()).filter(|id| self.installs[*id].away_until <= self.now());
        let Some(&id) = Vec::from_iter(present).choose(&mut self.rng) else {
            return self.pass(DAY);
        };
        let (install, user) = (&self.installs[id], *USERS.choose(&mut self.rng).unwrap());
        let (is_own, is_thief) = (install.user == user, install.removed.is_some());
        self.note(format!("{kind:?}"));
        match kind {
            Kind::Write => {
                let other = *USERS.choose(&mut self.rng).unwrap();
                self.write(id, &[user, other]).await;
                if self.rng.random_bool(0.7) {
                    self.post(id).await;
                }
            }
            Kind::Turn => _ = self.turn(id).await,
            Kind::Wait => {
                let times = [MINUTE, 4 * MINUTE, 10 * MINUTE, 11 * MINUTE, HOUR, 2 * HOUR, DAY];
                let time = *times.choose(&mut self.rng).unwrap();
                self.pass(time);
            }
            Kind::Weeks => self.go_away(id),
            Kind::ChangeServers => self.change_servers(user).await,
            Kind::Replay => self.replay(),
            Kind::Pair => self.pair(user).await,
            Kind::Remove => self.remove().await,
            _ if is_thief => _ = self.turn(id).await,
            Kind::Sync => self.sync(id).await,
            Kind::Accept => self.answer(id, TrustDecision::Accept).await,
            Kind::Reject => self.reject(id, user).await,
            Kind::EndSessions => self.end_sessions(id, user).await,
            Kind::LookUp => self.look_up(id, user).await,
            Kind::CopyOrRestore => self.copy_or_restore(id).await,
            Kind::ShutOut if !is_own => {
                // The receipt for this text must not bring the new key.
                self.write(first_device(user), &[self.installs[id].user]).await;
                self.post(first_device(user)).await;
                self.replace_key(id, &[user]).await;
                self.turn(id).await;
            }
            Kind::ShutOut | Kind::ReplaceKey => self.replace_key(id, &[]).await,
            Kind::AddContact => {
                let host = *self.listed().choose(&mut self.rng).unwrap();
                self.add_contact(id, host).await;
            }
        }
    }

    /// One device is away for weeks, of which the others sleep through some.
    fn go_away(&mut self, id: Id) {
        let (away, asleep) = (self.rng.random_range(7..45), self.rng.random_range(7..35));
        self.installs[id].away_until = self.now().plus(away * DAY);
        self.note(format!("  {} is away for {away} days", self.name(id)));
        self.pass(asleep * DAY);
    }

    async fn change_servers(&mut self, user: &'static str) {
        let troubles = [Servers::Down, Servers::WithoutQuorum, Servers::HandingOutKeysTwice];
        self.weather.servers = match self.weather.servers {
            Servers::Well => *troubles.choose(&mut self.rng).unwrap(),
            _ => Servers::Well,
        };
        self.note(format!("  the servers are {:?}", self.weather.servers));
        if self.weather.servers == Servers::HandingOutKeysTwice {
            // The other users begin sessions with the same one-time prekeys.
            for id in (0..USERS.len()).filter(|id| USERS[*id] != user) {
                self.end_sessions(id, user).await;
                self.write(id, &[user]).await;
                self.post(id).await;
            }
            self.turn(first_device(user)).await;
        }
    }

    async fn end_sessions(&mut self, id: Id, user: &str) {
        let what = format!("ends the sessions with {user}");
        self.call(id, &what, async |chat| chat.end_sessions(user).await).await;
    }

    /// The mailbox delivers some envelopes of the past once more.
    fn replay(&mut self) {
        for (to, bytes) in self.ledger.envelopes.sample(&mut self.rng, 5) {
            self.installs[*to].mailbox.push(bytes.clone());
        }
    }

    /// Pairs a new device, which is a reinstallation if its number is in use.
    async fn pair(&mut self, user: &'static str) {
        if self.installs.len() == INSTALLS_MAX {
            return;
        }
        let device = self.rng.random_range(2..=3);
        let new = self.install(user, device).await;
        let (code, first) = (self.chat(new).pairing_code(), first_device(user));
        self.insist(first, "adds it", async |chat| chat.add_device(&code).await).await;
        self.installs[new].added = self.now();
        for old in self.listed() {
            if old != new && self.installs[old].address == self.installs[new].address {
                self.note_removal(old);
            }
        }
        if self.rng.random_bool(0.7) {
            self.sync(new).await;
            self.pass(MINUTE);
            self.post(first).await;
            self.turn(new).await;
        }
    }

    async fn remove(&mut self) {
        let Some(&id) = self.listed()[USERS.len()..].choose(&mut self.rng) else { return };
        let (install, what) = (&self.installs[id], format!("removes {}", self.name(id)));
        let (first, device) = (first_device(install.user), install.address.device().0);
        let other = self.rng.random_range(0..USERS.len());
        self.talk(id, other).await;
        self.insist(first, &what, async |chat| match chat.remove_device(device).await {
            // The call is repeated after a crash, and had done its work.
            Err(Error::NoSuchDevice) => Ok(()),
            removed => removed,
        })
        .await;
        self.note_removal(id);
        if self.rng.random_bool(0.7) {
            self.pass(10 * MINUTE);
        }
        self.talk(id, other).await;
    }

    /// Two devices write to each other's users, in either order. A change of trust between them needs that soon, before
    /// something else has made up for a mistake.
    async fn talk(&mut self, one: Id, two: Id) {
        let (one, two) = if self.rng.random() { (one, two) } else { (two, one) };
        for (from, to) in [(one, two), (two, one)] {
            self.write(from, &[self.installs[to].user]).await;
            self.post(from).await;
            self.turn(to).await;
        }
    }

    /// Lets `user` pair a device, which `id` notices and rejects.
    async fn reject(&mut self, id: Id, user: &'static str) {
        self.look_up(id, user).await;
        self.pair(user).await;
        self.look_up(id, user).await;
        self.answer(id, TrustDecision::Reject).await;
        self.talk(id, self.installs.len() - 1).await;
    }

    async fn look_up(&mut self, id: Id, user: &str) {
        let what = format!("looks at the devices of {user}");
        self.call(id, &what, async |chat| match chat.devices(user).await {
            Ok(_) | Err(Error::Keys(_)) => Ok(()),
            Err(error) => Err(error),
        })
        .await;
    }

    /// Answers the open questions. A user accepts the own devices.
    pub(super) async fn answer(&mut self, id: Id, answer: TrustDecision) {
        // An answer reads the user's devices again, which can change the other questions.
        loop {
            let Some(question) = self.chat(id).questions().await.unwrap().pop() else { return };
            let Question { user, kind, .. } = &question;
            let is_own = user.as_str() == self.installs[id].user;
            let answer = if is_own { TrustDecision::Accept } else { answer };
            if answer == TrustDecision::Reject {
                self.note_rejection(id, &question);
            }
            let what = format!("answers {answer:?} to {kind:?} of {user}");
            self.insist(id, &what, async |chat| match chat.answer(&question, answer).await {
                // The answer was stored before a crash.
                Err(Error::QuestionClosed) => Ok(()),
                answered => answered,
            })
            .await;
        }
    }

    async fn copy_or_restore(&mut self, id: Id) {
        let id = (0..self.installs.len())
            .find(|id| self.installs[*id].copy.is_some() && self.installs[*id].removed.is_none())
            .unwrap_or(id);
        let Some((copy, memory)) = self.installs[id].copy.take() else {
            let install = &mut self.installs[id];
            install.copy =
                Some((copy_into(folder(), install.folder.path()), install.memory.clone()));
            return self.note(format!("  the folder of {} is copied", self.name(id)));
        };
        // What only the inbox of the newer folder has would be lost with it.
        while self.read(id).await.is_none() {}
        self.note(format!("  the folder of {} is restored", self.name(id)));
        self.restart(id, Some(copy)).await;
        self.note_restore(id, memory);
    }

    pub(super) async fn replace_key(&mut self, id: Id, shut_out: &[&'static str]) {
        let first = first_device(self.installs[id].user);
        if id != first
            && !self.chat(id).client.store.transact(|tx| tx.own_state()).unwrap().is_paired
        {
            let (refused, code) =
                (self.chat(id).replace_access_key(shut_out).await, self.chat(id).pairing_code());
            assert!(
                refused.is_err(),
                "a device without the proof of its pairing has replaced the key"
            );
            if self.installs[id].removed.is_none() {
                self.insist(first, "adds it again", async |chat| chat.add_device(&code).await)
                    .await;
            }
            return;
        }
        if self.chat(id).client.store.transact(|tx| tx.own_state()).unwrap().access_key.is_none() {
            // The user gives up waiting for the contacts, and this device may pass its ignorance on to new ones.
            let user = self.installs[id].user;
            self.ledger.without_contacts.insert(user);
        }
        let what = format!("replaces the access key and shuts out {shut_out:?}");
        self.insist(id, &what, async |chat| chat.replace_access_key(shut_out).await).await;
        let code = self.chat(id).contact_code().await.unwrap();
        self.note_shut_out(id, shut_out, code.access_key);
    }

    /// Gives `guest` the contact code that `host` shows, which may be out of date.
    pub(super) async fn add_contact(&mut self, guest: Id, host: Id) {
        let code =
            self.insist(host, "shows its code", async |chat| match chat.contact_code().await {
                Err(Error::Keys(Reason::AwaitingOwnDevice)) => Ok(None),
                code => code.map(Some),
            });
        let Some(code) = code.await.flatten() else { return };
        let added =
            self.insist(guest, "adds it", async |chat| match chat.add_contact(&code).await {
                Err(Error::Keys(Reason::AccessKeyRefused)) => Ok(false),
                added => added.map(|()| true),
            });
        if added.await == Some(true) {
            let user = self.installs[host].user;
            self.installs[guest].memory.nameless.insert(user);
        }
    }
}

pub(super) fn first_device(user: &str) -> Id {
    USERS.iter().position(|it| *it == user).unwrap()
}
