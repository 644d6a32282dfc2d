//! The transparency log, with real keys.

use oncekey_tlog::{Cosigner, LogSigner, Note, Proven, label_of, tree, vrf};
use oncekey_types::{ShardId, UnixSeconds};

use super::shard::*;
use crate::{
    command::*,
    outcome::*,
    query::{self, Query, QueryResult, TlogQuery},
};

const NOW: UnixSeconds = UnixSeconds(1_800_000_000);
const ORIGIN: &str = "keys.example/0/0";

/// The leader of a shard, its keys, and a witness.
struct Leader {
    shard: Shard,
    vrf: vrf::SecretKey,
    signer: LogSigner,
    witness: Cosigner,
    /// The size and root that the witness has cosigned last.
    cosigned: (u64, oncekey_tlog::Hash),
}

impl Leader {
    /// Device 1 of bob is registered.
    fn new() -> Self {
        let mut shard = Shard::new();
        shard.register(1, 1, &[]);
        Self {
            shard,
            vrf: vrf::SecretKey::from_seed(&[1; 64]),
            signer: LogSigner::new(ORIGIN, &[2; 32]).unwrap(),
            witness: Cosigner::new("w.example", &[3; 32]).unwrap(),
            cosigned: (0, tree::EMPTY_ROOT),
        }
    }

    fn ask(&self, query: TlogQuery) -> QueryResult {
        query::answer(&self.shard.state, &Query::Tlog(ShardId(0), query)).unwrap()
    }

    /// The step for the users that are in the queue.
    fn order(&self) -> Command {
        let QueryResult::TlogQueue(TlogQueued { first, lists }) = self.ask(TlogQuery::Queue) else {
            panic!()
        };
        let lists = lists.into_iter().map(|(user, list)| TlogList::new(&self.vrf, &user, list));
        let (vrf_key, lists) = (*self.vrf.public().as_bytes(), lists.collect());
        Command::Tlog(TlogStep::Sequence { vrf_key, first, lists })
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
        self.shard.apply(Command::Tlog(TlogStep::Publish { size, checkpoint }))
    }

    /// What the log proves about bob.
    fn proven(&self) -> Proven {
        let (output, vrf) = self.vrf.prove(user().as_str().as_bytes());
        let query = TlogQuery::Proof { label: label_of(&output), vrf: vrf.into() };
        let QueryResult::TlogProof(Some(TlogProof { proof, .. })) = self.ask(query) else {
            panic!()
        };
        let (log, witness, vrf) = (self.signer.public(), self.witness.public(), self.vrf.public());
        let logs = format!("# vrf {vrf}\nlog {log}\nwitness w {witness}\nquorum w");
        proof.verify(&user(), &logs.parse().unwrap(), NOW).unwrap()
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
    let order = leader.order();
    assert_eq!(leader.shard.apply(order.clone()), Outcome::TlogAdvanced);
    let unpublished = leader.ask(TlogQuery::Proof { label: [0; 32], vrf: [0; 80].into() });
    assert_eq!(unpublished, QueryResult::TlogProof(None), "no witness has seen the entry");
    assert_eq!(leader.shard.apply(order), Outcome::Refused(Refusal::TlogMoved));
    assert_eq!(leader.publish(), Outcome::TlogAdvanced);
    assert_eq!(leader.proven_seq(), (Some(1), 1));
    assert_eq!(leader.proven().listed.unwrap().account_key, [1; 32].into());
}

#[test]
fn leaders_that_die_between_two_steps_leave_one_history() {
    let mut leader = Leader::new();
    leader.shard.apply(put_list(1, &[1]));
    // Read before the next list, proposed after it: the user is in the queue again.
    let late = leader.order();
    leader.shard.apply(put_list(2, &[1]));
    leader.shard.apply(late.clone());
    let order = leader.order();
    leader.shard.apply(order);
    // The old leader has the head cosigned and dies. The next one gets to the same head.
    let (size, lost) = leader.cosign();
    assert_eq!(leader.shard.apply(late), Outcome::Refused(Refusal::TlogMoved));
    leader.publish();
    leader.shard.apply(put_list(3, &[1]));
    let order = leader.order();
    leader.shard.apply(order);
    leader.publish();
    assert_eq!(leader.proven_seq(), (Some(3), 2));
    let checkpoint = lost.to_string();
    let late = leader.shard.apply(Command::Tlog(TlogStep::Publish { size, checkpoint }));
    assert_eq!(late, Outcome::Refused(Refusal::TlogMoved));
}

#[test]
fn a_list_that_an_operator_removes_is_gone_from_the_log() {
    let mut leader = Leader::new();
    let publish = |leader: &mut Leader| {
        let order = leader.order();
        leader.shard.apply(order);
        leader.publish();
        leader.proven_seq()
    };
    leader.shard.apply(put_list(1, &[1]));
    assert_eq!(publish(&mut leader), (Some(1), 1));
    // Read before the removal, proposed after it.
    leader.shard.apply(put_list(2, &[1]));
    let late = leader.order();
    leader.shard.remove(1);
    leader.shard.apply(late);
    assert_eq!(publish(&mut leader), (None, 2));
    leader.shard.register(1, 9, &[]);
    leader.shard.apply(put_list(1, &[1]));
    assert_eq!(publish(&mut leader), (Some(1), 3));
}

#[test]
fn a_node_with_another_secret_adds_nothing() {
    let mut leader = Leader::new();
    leader.shard.apply(put_list(1, &[1]));
    let order = leader.order();
    leader.shard.apply(order);
    leader.publish();
    leader.shard.apply(put_list(2, &[1]));
    let right = std::mem::replace(&mut leader.vrf, vrf::SecretKey::from_seed(&[9; 64]));
    let order = leader.order();
    assert_eq!(leader.shard.apply(order), Outcome::Refused(Refusal::TlogOtherSecret));
    leader.vrf = right;
    let order = leader.order();
    assert_eq!(leader.shard.apply(order), Outcome::TlogAdvanced);
}

#[test]
fn tiles_have_all_hashes_and_entries_that_witnesses_are_asked_for() {
    let mut leader = Leader::new();
    for seq in 1..=3 {
        leader.shard.apply(put_list(seq, &[1]));
        let order = leader.order();
        leader.shard.apply(order);
        if seq < 3 {
            leader.publish();
        }
    }
    let tile = |level, index, width| match leader.ask(TlogQuery::Tile { level, index, width }) {
        QueryResult::TlogTile(tile) => tile.map(|tile| tile.0.len()),
        other => panic!("{other:?}"),
    };
    assert_eq!([tile(0, 0, 2), tile(0, 0, 3)], [Some(64), Some(96)]);
    assert_eq!([tile(0, 0, 0), tile(0, 0, 4), tile(0, 1, 1), tile(1, 0, 1)], [None; 4]);
    assert_eq!([tile(7, 0, 1), tile(255, 0, 1), tile(0, u64::MAX, 256)], [None; 3]);
    let QueryResult::TlogTile(Some(bundle)) = leader.ask(TlogQuery::Entries { index: 0, width: 3 })
    else {
        panic!()
    };
    assert_eq!(bundle.0.len(), 3 * (2 + oncekey_tlog::Entry::BYTES));
    assert_eq!(bundle.0[..3], [0, 101, 1]);
}

#[test]
fn a_user_cannot_fill_the_log() {
    let mut shard = Shard::new();
    shard.register(1, 1, &[]);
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
