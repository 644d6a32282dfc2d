//! The transparency log of a server, with one witness. The entries are those of the real state
//! machine.

use oncekey_state_machine::{
    command::{Command, TlogList, TlogStep},
    outcome::{TlogProof, TlogQueued},
    query::{Query, QueryResult, TlogQuery},
};
use oncekey_tlog::{Cosigner, Secret, TlogPolicy, label_of, origin};
use oncekey_types::{Epoch, UserId};

use super::{FakeServer, Inner, user_id};

const NAME: &str = "keys.example";

pub(super) struct Keys {
    secret: Secret,
    witness: Cosigner,
}

impl Default for Keys {
    fn default() -> Self {
        let text = format!("{:032x}{:032x}", rand::random::<u128>(), rand::random::<u128>());
        Self {
            secret: Secret::from_text(&text).unwrap(),
            witness: Cosigner::new("w.example", &rand::random()).unwrap(),
        }
    }
}

impl Inner {
    /// What the log says about a user; none before the first publication.
    pub(super) fn proof(&self, user: &UserId) -> Option<TlogProof> {
        let (output, vrf) = self.log.secret.vrf().prove(user.as_bytes());
        let query = TlogQuery::Proof { label: label_of(&output), vrf: vrf.into() };
        let QueryResult::TlogProof(proof) = self.ask_log(query) else { panic!() };
        proof
    }

    /// Appends the queued device lists to the log, unless earlier entries still wait for the
    /// witness. With a `victim`, the lists are logged under that user's name instead of their own.
    fn sequence(&mut self, victim: Option<&UserId>) {
        let QueryResult::TlogHead(head) = self.ask_log(TlogQuery::Head { old: 0 }) else {
            panic!()
        };
        let queued = self.ask_log(TlogQuery::Queue { limit: usize::MAX });
        let QueryResult::TlogQueue(TlogQueued { numbers, lists, .. }) = queued else { panic!() };
        if lists.is_empty() {
            return;
        }

        let key = self.log.secret.vrf();
        let lists = lists.into_iter();
        let lists = lists.map(|(user, list)| TlogList::new(&key, victim.unwrap_or(&user), list));
        let vrf_key = *key.public().as_bytes();
        let lists = lists.collect();
        let sequence = TlogStep::Sequence { vrf_key, step: head.step, lists };

        if self.commit(Command::Tlog(sequence)).is_ok() {
            self.commit(Command::Tlog(TlogStep::Dequeue { end: numbers.end })).unwrap();
        }
    }

    /// Signs the head of the log, has it cosigned, and publishes it.
    fn publish(&mut self) {
        let QueryResult::TlogHead(head) = self.ask_log(TlogQuery::Head { old: 0 }) else {
            panic!()
        };
        if head.size == 0 {
            return;
        }

        let Keys { secret, witness } = &self.log;
        let signer = secret.signer(&origin(NAME, Epoch::FIRST)).unwrap();
        let mut note = signer.sign(head.size, head.root);
        let cosignature = witness.cosign(&note.checkpoint, self.now().to_seconds());
        assert!(note.add_cosignature(&cosignature, witness.public()));

        let size = head.size;
        let checkpoint = note.to_string();
        self.commit(Command::Tlog(TlogStep::Publish { size, checkpoint })).unwrap();
    }

    fn ask_log(&self, query: TlogQuery) -> QueryResult {
        self.ask(&Query::tlog(query))
    }
}

impl FakeServer {
    /// What clients must know to check the log.
    pub(crate) fn tlog_policy(&self) -> TlogPolicy {
        let Keys { secret, witness } = &self.0.lock().log;
        let log = secret.policy(NAME, Epoch::FIRST, None);
        format!("{log}witness w {}\nquorum w\n", witness.public()).parse().unwrap()
    }

    /// Takes the next step of a leader: publishes what is sequenced, and sequences the next device
    /// lists.
    pub(crate) fn advance_log(&self) {
        let mut inner = self.0.lock();
        inner.publish();
        inner.sequence(None);
    }

    /// Takes the next step of a leader whose witness is down, so nothing is published.
    pub(crate) fn advance_log_without_witness(&self) {
        self.0.lock().sequence(None);
    }

    /// Publishes all new device lists in the log. The witness cosigns it now.
    pub(crate) fn publish_log(&self) {
        self.advance_log();
        self.0.lock().publish();
    }

    /// Publishes the new device lists of other users as those of `victim`.
    pub(crate) fn publish_log_as(&self, victim: &str) {
        let mut inner = self.0.lock();
        inner.sequence(Some(&user_id(victim)));
        inner.publish();
    }
}
