//! The transparency log, with real keys.

use oncekey_tlog::{Cosigner, Listed, LogSigner, Note, Proven, label_of, tree, vrf};
use oncekey_types::{Epoch, Seq, ShardId, UnixSeconds, UserId, limits::TLOG_BATCH_MAX};

use super::{erase::next_owner, shard::*};
use crate::{
    command::*,
    outcome::*,
    query::{self, Query, QueryResult, TlogQuery},
};

const NOW: UnixSeconds = UnixSeconds(1_800_000_000);
const ORIGIN: &str = "keys.example/0";

/// The leader of the first shard, its keys, and a witness.
struct Leader {
    /// The first shard, which has the log.
    first: Shard,
    /// The shard of bob.
    shard: Shard,
    vrf: vrf::SecretKey,
    signer: LogSigner,
    witness: Cosigner,
    /// The size and root that the witness has cosigned last.
    cosigned: (u64, oncekey_tlog::Hash),
}

/// What a leader has read before it sequences.
#[derive(Clone)]
struct Read {
    step: u64,
    lists: Vec<TlogList>,
    end: u64,
}

impl Leader {
    /// Device 1 of bob is registered.
    fn new() -> Self {
        let mut shard = Shard::new();
        shard.register(1, &[]);
        Self {
            first: Shard::new(),
            shard,
            vrf: vrf::SecretKey::from_seed(&[1; 64]),
            signer: LogSigner::new(ORIGIN, &[2; 32]).unwrap(),
            witness: Cosigner::new("w.example", &[3; 32]).unwrap(),
            cosigned: (0, tree::EMPTY_ROOT),
        }
    }

    fn ask(&self, query: TlogQuery) -> QueryResult {
        query::answer(&self.first.state, &Query::tlog(query)).unwrap()
    }

    fn queued(&self) -> TlogQueued {
        let query = Query::Tlog(ShardId(1), TlogQuery::Queue { limit: usize::MAX });
        let Ok(QueryResult::TlogQueue(queued)) = query::answer(&self.shard.state, &query) else {
            panic!()
        };
        queued
    }

    /// Reads the step counter and the queue.
    fn read(&self) -> Read {
        let QueryResult::TlogHead(head) = self.ask(TlogQuery::Head { old: 0 }) else { panic!() };
        let TlogQueued { numbers, lists, .. } = self.queued();
        let lists = lists.into_iter().map(|(user, list)| TlogList::new(&self.vrf, &user, list));
        Read { step: head.step, lists: lists.collect(), end: numbers.end }
    }

    /// Sequences what was read, and dequeues it if that succeeds.
    fn sequence(&mut self, Read { step, lists, end }: Read) -> Outcome {
        let vrf_key = *self.vrf.public().as_bytes();
        match self.first.apply(Command::Tlog(TlogStep::Sequence { vrf_key, step, lists })) {
            Outcome::TlogAdvanced => self.shard.apply(Command::Tlog(TlogStep::Dequeue { end })),
            refused => refused,
        }
    }

    /// Sequences the list `seq` for a full batch of other users, whose names begin with `prefix`.
    fn sequence_others(&mut self, prefix: &str, seq: Seq) {
        let list = |number| {
            let user = UserId::new(format!("{prefix}{number}")).unwrap();
            let listed = Listed { seq, ..Listed::none() };
            TlogList::new(&self.vrf, &user, ListVersion { resets: 0, listed })
        };
        let lists = (0..TLOG_BATCH_MAX).map(list).collect();
        assert_eq!(self.sequence(Read { lists, ..self.read() }), Outcome::TlogAdvanced);
    }

    /// Takes all steps once.
    fn advance(&mut self) {
        assert_eq!(self.sequence(self.read()), Outcome::TlogAdvanced);
        assert_eq!(self.publish(), Outcome::TlogAdvanced);
    }

    /// Has the next head cosigned. The witness refuses one that does not continue the last.
    fn cosign(&mut self) -> (u64, Note) {
        let old = self.cosigned.0;
        let QueryResult::TlogHead(head) = self.ask(TlogQuery::Head { old }) else { panic!() };
        let next = (head.size, head.root);
        assert!(tree::is_consistent(self.cosigned, next, &head.proof), "{old} {head:?}");
        self.cosigned = next;
        let mut note = self.signer.sign(head.size, head.root);
        let cosignature = self.witness.cosign(&note.checkpoint, NOW);
        assert!(note.add_cosignature(&cosignature, self.witness.public()));
        (head.size, note)
    }

    fn publish(&mut self) -> Outcome {
        let (size, note) = self.cosign();
        let checkpoint = note.to_string();
        self.first.apply(Command::Tlog(TlogStep::Publish { size, checkpoint }))
    }

    fn proof(&self) -> TlogProof {
        let (output, vrf) = self.vrf.prove(user().as_str().as_bytes());
        let query = TlogQuery::Proof { label: label_of(&output), vrf: vrf.into() };
        let QueryResult::TlogProof(Some(proof)) = self.ask(query) else { panic!() };
        proof
    }

    /// Whether clients get a proof with bob.
    fn sends_proof(&self) -> bool {
        self.proof().for_user(&self.shard.view().unwrap()).is_some()
    }

    /// An operator removes bob's device, and a new one registers.
    fn reset(&mut self) {
        self.shard.remove(1);
        self.shard.register(1, &[]);
    }

    /// What the log proves about bob.
    fn proven(&self) -> Proven {
        let log = self.signer.public();
        let witness = self.witness.public();
        let vrf = self.vrf.public();
        let policy = format!("# vrf {vrf}\nlog {log}\nwitness w {witness}\nquorum w");
        self.proof().proof.verify(&user(), &policy.parse().unwrap(), NOW).unwrap()
    }

    fn proven_seq(&self) -> (Option<u64>, u32) {
        let proven = self.proven();
        (proven.listed.map(|listed| listed.seq.0), proven.count)
    }
}

#[test]
fn a_device_list_is_proven_once_its_entry_is_published() {
    let mut leader = Leader::new();
    leader.shard.apply(put_list(1, &[1]));
    assert_eq!(leader.sequence(leader.read()), Outcome::TlogAdvanced);
    assert!(leader.queued().numbers.is_empty());
    let unpublished = leader.ask(TlogQuery::Proof { label: [0; 32], vrf: [0; 80].into() });
    assert_eq!(unpublished, QueryResult::TlogProof(None), "no witness has seen the entry");
    assert_eq!(leader.sequence(leader.read()), Outcome::Refused(Refusal::TlogMoved));
    assert_eq!(leader.publish(), Outcome::TlogAdvanced);
    assert_eq!(leader.proven_seq(), (Some(1), 1));
    assert_eq!(leader.proven().listed.unwrap().account_key, [1; 32].into());
}

#[test]
fn leaders_that_die_between_two_steps_leave_one_history() {
    let mut leader = Leader::new();
    leader.shard.apply(put_list(1, &[1]));
    // Read before the next list, sequenced after it: the user stays in the queue.
    let late = leader.read();
    leader.shard.apply(put_list(2, &[1]));
    leader.sequence(late);
    // The old leader has the head cosigned and dies. The next one gets to the same head.
    let (size, lost) = leader.cosign();
    leader.publish();
    leader.advance();
    assert_eq!(leader.proven_seq(), (Some(2), 2));
    let checkpoint = lost.to_string();
    let late = leader.first.apply(Command::Tlog(TlogStep::Publish { size, checkpoint }));
    assert_eq!(late, Outcome::Refused(Refusal::TlogMoved));
}

#[test]
fn a_stalled_leader_is_refused_after_a_step_that_added_no_entry() {
    let mut leader = Leader::new();
    leader.advance();
    leader.shard.apply(put_list(1, &[1]));
    let stalled = leader.read();
    leader.reset();
    leader.advance();
    assert_eq!(leader.sequence(stalled), Outcome::Refused(Refusal::TlogMoved));
    assert_eq!(leader.proven_seq(), (None, 1));
    assert!(leader.sends_proof(), "the log knows of the reset");
}

#[test]
fn of_two_lists_of_a_user_in_one_step_the_log_takes_the_newer() {
    for is_reversed in [false, true] {
        let mut leader = Leader::new();
        leader.shard.apply(put_list(1, &[1]));
        leader.shard.apply(put_list(2, &[1]));
        let older = leader.read();
        leader.reset();
        leader.shard.apply(put_list(1, &[1]));
        let mut both = leader.read();
        both.lists.extend(older.lists);
        if is_reversed {
            both.lists.reverse();
        }
        leader.sequence(both);
        leader.publish();
        assert_eq!(leader.proven_seq(), (Some(1), 1));
    }
}

#[test]
fn a_list_that_an_operator_removes_is_gone_from_the_log() {
    let mut leader = Leader::new();
    leader.shard.apply(put_list(1, &[1]));
    leader.advance();
    leader.reset();
    leader.advance();
    assert_eq!(leader.proven_seq(), (None, 2));
    leader.shard.apply(put_list(1, &[1]));
    leader.advance();
    assert_eq!(leader.proven_seq(), (Some(1), 3));
}

#[test]
fn no_proof_is_sent_while_a_list_from_before_a_reset_can_still_enter_the_log() {
    let mut leader = Leader::new();
    leader.advance();
    leader.shard.apply(put_list(1, &[1]));
    assert!(leader.sends_proof());
    let late = leader.read();
    let earlier_proof = leader.proof();
    leader.reset();
    assert!(!leader.sends_proof(), "the log agrees that bob has no list, but it will get one");
    leader.sequence(late);
    leader.publish();
    assert!(!leader.sends_proof());
    leader.advance();
    assert!(leader.sends_proof());
    assert_eq!(earlier_proof.for_user(&leader.shard.view().unwrap()), None);
}

#[test]
fn the_next_owner_of_an_erased_name_gets_no_proof_until_the_log_has_left_the_old_list() {
    let mut leader = Leader::new();
    leader.advance();
    leader.shard.apply(put_list(1, &[1]));
    let late = leader.read();
    leader.shard.apply(erase("a"));
    assert!(leader.queued().lists.is_empty());
    leader.shard.apply(next_owner(&[]));
    assert!(!leader.sends_proof(), "the log has no list of bob, but it will get the erased one");
    leader.sequence(late);
    leader.publish();
    assert!(!leader.sends_proof());
    leader.advance();
    assert_eq!((leader.proven_seq(), leader.sends_proof()), ((None, 3), true));
    leader.shard.apply(put(of_other_account(device_list(1, &[]))));
    leader.advance();
    assert_eq!((leader.proven_seq(), leader.sends_proof()), ((Some(1), 4), true));
}

#[test]
fn no_proof_is_sent_with_a_list_that_is_older() {
    let mut leader = Leader::new();
    leader.shard.apply(put_list(1, &[1]));
    let earlier = leader.shard.view().unwrap();
    leader.shard.apply(put_list(2, &[1]));
    leader.advance();
    assert_eq!(leader.proof().for_user(&earlier), None);
    leader.reset();
    leader.advance();
    assert_eq!(leader.proof().for_user(&earlier), None);
}

#[test]
fn a_node_with_another_secret_adds_nothing() {
    let mut leader = Leader::new();
    leader.advance();
    leader.shard.apply(put_list(1, &[1]));
    let right = std::mem::replace(&mut leader.vrf, vrf::SecretKey::from_seed(&[9; 64]));
    assert_eq!(leader.sequence(leader.read()), Outcome::Refused(Refusal::TlogSecretMismatch));
    leader.vrf = right;
    leader.advance();
}

#[test]
fn tiles_have_all_hashes_and_entries_that_witnesses_are_asked_for_in_their_epoch() {
    let mut leader = Leader::new();
    for seq in 1..=3 {
        leader.shard.apply(put_list(seq, &[1]));
        leader.sequence(leader.read());
        if seq < 3 {
            leader.publish();
        }
    }
    let read = |query| match leader.ask(query) {
        QueryResult::TlogTile(tile) => tile.map(|tile| tile.0),
        other => panic!("{other:?}"),
    };
    let epoch = Epoch::FIRST;
    let tile = |level, index, width| {
        read(TlogQuery::Tile { epoch, level, index, width }).map(|tile| tile.len())
    };
    assert_eq!([tile(0, 0, 2), tile(0, 0, 3)], [Some(64), Some(96)]);
    assert_eq!([tile(0, 0, 0), tile(0, 0, 4), tile(0, 1, 1), tile(1, 0, 1)], [None; 4]);
    assert_eq!([tile(7, 0, 1), tile(255, 0, 1), tile(0, u64::MAX, 256)], [None; 3]);
    let bundle = read(TlogQuery::Entries { epoch, index: 0, width: 3 }).unwrap();
    assert_eq!(bundle.len(), 3 * (2 + oncekey_tlog::Entry::BYTES));
    assert_eq!(bundle[..3], [0, 101, 1]);
    let epoch = Epoch(7);
    assert_eq!(read(TlogQuery::Tile { epoch, level: 0, index: 0, width: 1 }), None);
    assert_eq!(read(TlogQuery::Entries { epoch, index: 0, width: 1 }), None);
}

#[test]
fn entries_that_wait_for_witnesses_change_neither_a_proof_nor_the_cost_of_a_read() {
    let cost = |leader: &Leader, query: &TlogQuery| {
        let counted = Counted::new(&leader.first.state);
        query::answer(&counted, &Query::tlog(query.clone())).unwrap();
        (counted.reads.get(), counted.bytes.get())
    };
    let epoch = Epoch::FIRST;
    let of_published =
        [TlogQuery::Checkpoint, TlogQuery::Proof { label: [7; 32], vrf: [0; 80].into() }];
    let of_sequenced = [
        TlogQuery::Head { old: 256 },
        TlogQuery::Tile { epoch, level: 0, index: 1, width: 1 },
        TlogQuery::Entries { epoch, index: 1, width: 1 },
    ];
    let mut leader = Leader::new();
    leader.sequence_others("a", Seq(1));
    leader.publish();
    let proof = leader.proof();
    let before = of_published.each_ref().map(|query| cost(&leader, query));

    leader.sequence_others("b", Seq(1));
    assert_eq!(leader.proof(), proof);
    let queries = of_published.iter().chain(&of_sequenced);
    let waiting = Vec::from_iter(queries.map(|query| cost(&leader, query)));

    leader.publish();
    let after = of_sequenced.each_ref().map(|query| cost(&leader, query));
    let usual = [&before[..], &after].concat();
    for (&(reads, bytes), &(usual_reads, usual_bytes)) in waiting.iter().zip(&usual) {
        // The number of waiting entries takes two bytes more than a zero.
        assert!(reads == usual_reads && bytes <= usual_bytes + 2, "{waiting:?}, not {usual:?}");
    }
}

/// ADR 15 states these figures.
#[test]
fn a_logged_list_takes_a_few_hundred_bytes_of_state() {
    let state_bytes = |shard: &Shard| -> usize {
        shard.state.records().map(|(key, value)| key.len() + value.len()).sum()
    };
    let mut leader = Leader::new();
    let [first, change] = [Seq(1), Seq(2)].map(|seq| {
        let before = state_bytes(&leader.first);
        leader.sequence_others("a", seq);
        assert_eq!(leader.publish(), Outcome::TlogAdvanced);
        (state_bytes(&leader.first) - before) / TLOG_BATCH_MAX
    });
    assert!(first <= 410 && change <= 200, "{first} bytes at first, and {change} for a change");
}

#[test]
fn a_user_cannot_fill_the_log() {
    let mut shard = Shard::new();
    shard.register(1, &[]);
    for seq in 1..=32 {
        assert!(matches!(shard.apply(put_list(seq, &[1])), Outcome::DeviceListPut { .. }));
    }
    let refused = Outcome::Refused(Refusal::TooManyDeviceLists);
    assert_eq!(shard.apply(put_list(33, &[1])), refused);
    assert!(matches!(shard.apply(put_list(32, &[1])), Outcome::DeviceListPut { .. }), "a retry");
    shard.time += 10 * 60 * 1000;
    assert!(matches!(shard.apply(put_list(33, &[1])), Outcome::DeviceListPut { .. }));
    assert_eq!(shard.apply(put_list(34, &[1])), refused);
}
