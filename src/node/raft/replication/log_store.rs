//! Implements openraft's log storage for one group, on top of the write-ahead log that all groups
//! of a node share.
//!
//! Votes and entries are durable before openraft is notified, and reach the disk in the order in
//! which they were issued. That is why a committed entry is on the disks of a quorum. A failed
//! write is a fault, which stops the node.
//!
//! The commit index gets no sync of its own, so after a crash the stored one may be old. openraft
//! may then hand over entries again, and the state machine skips those that it has applied. The
//! stored index is never ahead of the log, because openraft applies all entries up to it when it
//! starts.

use std::{
    collections::{BTreeMap, Bound},
    fmt::Debug,
    io, mem,
    ops::{Range, RangeBounds},
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use oncekey_storage::{
    failpoint,
    threshold::Threshold,
    wal::{Done, RecoveredGroup, Wal, WalFault},
};
use oncekey_types::{NodeId, ShardId};
use openraft::{
    EntryPayload, LogIdOptionExt as _, Membership, OptionalSend, RaftLogReader,
    storage::{IOFlushed, LogState, RaftLogStorage},
};
use parking_lot::Mutex;
use tokio::{
    runtime::{Handle, RuntimeFlavor},
    sync::{mpsc, oneshot},
    task::block_in_place,
};

use crate::{
    cluster::member::Member,
    environment::fault::FaultSink,
    replication::{
        backlog::Backlog,
        codec::{self, CodecError},
        types::{Claim, Entry, LogId, Proposal, TypeConfig, Vote},
    },
};

/// Maximum payload of one read for replication, unless a single entry is larger. An append must
/// cross a slow link within its timeout.
pub(crate) static READ_MAX_BYTES: Threshold =
    Threshold::new("log read bytes", 256 << 10).lowered_to(2 << 10);
/// How many bytes of committed entries a follower may have left to apply before its leader must
/// wait.
static UNAPPLIED_MAX_BYTES: Threshold =
    Threshold::new("unapplied bytes", 16 << 20).lowered_to(16 << 10);

/// An entry that this node has proposed and synced, and the claims on it.
pub(crate) type SyncedClaims = (LogId, Vec<Claim>);

/// The Raft log of one group. Clones share it.
#[derive(Clone)]
pub(crate) struct LogStore {
    group: ShardId,
    wal: Wal,
    positions: Arc<Mutex<Positions>>,
    faults: FaultSink,
    /// The votes and appends that wait for the disk.
    pub(crate) writing: Arc<Backlog>,
    synced_claims: Arc<OnceLock<mpsc::UnboundedSender<SyncedClaims>>>,
}

/// The vote and the bounds of the log, kept in memory so that reading them needs no I/O.
#[derive(Default)]
struct Positions {
    vote: Option<Vote>,
    committed: Option<LogId>,
    purged: Option<LogId>,
    last: Option<LogId>,
}

impl LogStore {
    /// Opens the log of `group`, with what the write-ahead log has `recovered` of it.
    pub(crate) fn new(
        group: ShardId,
        wal: Wal,
        recovered: Option<&RecoveredGroup>,
        faults: FaultSink,
    ) -> Result<Self, io::Error> {
        let fault = |error: CodecError| faults.raise_io(&error);
        let log_id = |bytes: Option<&Bytes>| {
            bytes.map(|bytes| codec::decode_log_id(bytes)).transpose().map_err(fault)
        };

        let committed = log_id(recovered.and_then(|recovered| recovered.committed.as_ref()))?;
        let mut positions = Positions::default();
        if let Some(RecoveredGroup { vote, purged, .. }) = recovered {
            let vote = vote.as_deref().map(codec::decode_vote).transpose().map_err(fault)?;
            let purged = log_id(purged.as_ref().map(|(_, marker)| marker))?;
            positions = Positions { vote, committed: None, purged, last: purged };
        }

        let store = Self {
            group,
            wal,
            positions: Arc::new(Mutex::new(positions)),
            faults,
            writing: Arc::default(),
            synced_claims: Arc::default(),
        };

        // The write-ahead log knows only the index of the last entry. Its full log id is in the
        // entry.
        if let Some((_, last)) = recovered.and_then(|recovered| recovered.entries) {
            let last = store.log_id_at(last)?;
            store.positions.lock().last = last;
        }

        // Version 0.1.0 could store a commit index before the entries that it covers. The log may
        // then end earlier, or still have a deposed leader's entries at those indexes, so it proves
        // nothing about any entry. Without it, the group only waits for a leader to tell it.
        if let Some(committed) = committed
            && store.log_id_at(committed.index)? == Some(committed)
        {
            store.positions.lock().committed = Some(committed);
        }
        Ok(store)
    }

    /// Whether the group has never had a vote or an entry on this node.
    pub(crate) fn is_pristine(&self) -> bool {
        let positions = self.positions.lock();
        positions.vote.is_none() && positions.last.is_none()
    }

    /// Writes the first entry of a pristine log, which names the group's `voters`.
    ///
    /// Every voter writes the same entry before it starts the group, so any majority of them can
    /// elect a leader. openraft's `initialize` would make them all campaign at once.
    pub(crate) async fn initialize(
        &self,
        voters: BTreeMap<NodeId, Member>,
    ) -> Result<(), io::Error> {
        let ids = voters.keys().copied().collect();
        let members = Membership::new(vec![ids], voters).map_err(io::Error::other)?;

        // Term 0 sorts before the id of every entry that a leader writes.
        let log_id = LogId::new(Vote::new(0, NodeId(0)).leader_id, 0);
        let entry = Entry { log_id, payload: EntryPayload::Membership(members) };
        let bytes = codec::encode_entry(&entry).map_err(io::Error::other)?;

        let (done, durable) = self.waiter();
        self.wal.append(self.group, 0, vec![bytes], done);
        durable.await?;
        self.positions.lock().last = Some(log_id);
        Ok(())
    }

    /// Reports each entry with claims when it is on disk, in the order of the log. Only the first
    /// caller gets them. The batcher limits their number.
    pub(crate) fn synced_claims(&self) -> mpsc::UnboundedReceiver<SyncedClaims> {
        let (sender, receiver) = mpsc::unbounded_channel();
        self.synced_claims.get_or_init(|| sender);
        receiver
    }

    /// The last vote on disk. No other node can know of a later one.
    pub(crate) fn vote(&self) -> Option<Vote> {
        self.positions.lock().vote
    }

    pub(crate) fn committed(&self) -> Option<LogId> {
        self.positions.lock().committed
    }

    pub(crate) fn last(&self) -> Option<LogId> {
        self.positions.lock().last
    }

    pub(crate) fn purged(&self) -> Option<LogId> {
        self.positions.lock().purged
    }

    /// Whether the committed entries after `applied` exceed [`UNAPPLIED_MAX_BYTES`].
    pub(crate) fn is_backlogged(&self, applied: Option<LogId>) -> bool {
        let unapplied = applied.next_index()..self.positions.lock().committed.next_index();
        self.wal.is_larger(self.group, unapplied, UNAPPLIED_MAX_BYTES.get() as u64)
    }

    /// Truncates the log where it conflicts with a state whose last entry is `applied`.
    ///
    /// That can happen when the state came from another node. A state has only committed entries.
    /// So if the log has a different entry at the same index, that entry and all after it were
    /// never committed.
    pub(crate) async fn truncate_conflicting(&mut self, applied: LogId) -> Result<(), io::Error> {
        let purged = self.purged();
        if purged >= Some(applied) {
            return Ok(());
        }

        if self.log_id_at(applied.index)?.is_some_and(|own| own != applied) {
            let before = applied.index.checked_sub(1).map(|index| self.log_id_at(index));
            self.truncate_after(before.transpose()?.flatten().or(purged)).await?;
        }

        // openraft purges a log that ends before the state, but it compares log ids. It would keep
        // one that ends with an uncommitted entry of a later term, and then append after a gap.
        if self.last().is_some_and(|last| last.index < applied.index && last > applied) {
            self.purge(applied).await?;
        }
        Ok(())
    }

    /// Reads and decodes the entries in `range`, up to about `max_bytes`. May block on the disk.
    pub(crate) fn read(
        &self,
        range: Range<u64>,
        max_bytes: usize,
    ) -> Result<Vec<Entry>, io::Error> {
        let records = self
            .wal
            .read_up_to(self.group, range, max_bytes)
            .map_err(|error| self.faults.raise_io(&error))?;

        records
            .iter()
            .map(|(_, bytes)| {
                codec::decode_entry(bytes).map_err(|error| self.faults.raise_io(&error))
            })
            .collect()
    }

    /// The log id of the entry `index`, if the log has that entry or has purged it last.
    fn log_id_at(&self, index: u64) -> Result<Option<LogId>, io::Error> {
        let entry = self.read(index..index.saturating_add(1), usize::MAX)?.pop();
        let purged = self.purged().filter(|purged| purged.index == index);
        Ok(entry.map(|entry| entry.log_id).or(purged))
    }

    /// Returns the completion callback for one write, which passes the result on to `flushed`.
    /// Until then the write counts as waiting for the disk. A failed write raises a fault.
    fn done(&self, flushed: impl FnOnce(Result<(), io::Error>) + Send + 'static) -> Done {
        let faults = self.faults.clone();
        let writing = Arc::clone(&self.writing);
        writing.begin();
        Box::new(move |result| {
            writing.finish();
            flushed(result.map_err(|error| match &error {
                // The node is shutting down.
                WalFault::Closed => io::Error::other(error),
                _ => faults.raise_io(&error),
            }));
        })
    }

    /// Returns the completion callback for one write, and a future that resolves when that write is
    /// durable.
    fn waiter(&self) -> (Done, impl Future<Output = Result<(), io::Error>> + use<>) {
        let (sender, receiver) = oneshot::channel();
        let done = self.done(move |result| {
            // openraft may have stopped in the meantime.
            let _ = sender.send(result);
        });
        let wait = async move {
            receiver.await.unwrap_or_else(|_| Err(io::Error::other("the log has been closed")))
        };
        (done, wait)
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        self.read(half_open(&range), usize::MAX)
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        // A follower that catches up needs old entries from the disk, and reading them must not
        // hold up other tasks. `block_in_place` is not available in the simulator, whose runtime
        // has only one thread.
        let needs_thread = !self.wal.is_in_memory(self.group, start)
            && Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread;
        let read = || self.read(start..end, READ_MAX_BYTES.get());
        if needs_thread { block_in_place(read) } else { read() }
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.vote())
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let positions = self.positions.lock();
        Ok(LogState { last_purged_log_id: positions.purged, last_log_id: positions.last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        debug_assert!(
            self.vote().is_none_or(|last| last.leader_id.term <= vote.leader_id.term),
            "the term never falls"
        );
        let bytes = codec::encode_vote(vote).map_err(|error| self.faults.raise_io(&error))?;
        let (done, durable) = self.waiter();

        failpoint::BEFORE_VOTE.reach();
        self.wal.save_vote(self.group, bytes, done);
        durable.await?;
        failpoint::AFTER_VOTE.reach();

        self.positions.lock().vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        debug_assert!(committed <= self.last(), "only submitted entries are saved as committed");
        if let Some(committed) = committed {
            let bytes =
                codec::encode_log_id(&committed).map_err(|error| self.faults.raise_io(&error))?;
            self.wal.save_committed(self.group, bytes);
        }
        self.positions.lock().committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.positions.lock().committed)
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<TypeConfig>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut first = None;
        let mut last = self.last();
        let mut payloads = Vec::new();
        let mut claimed = Vec::new();
        for mut entry in entries {
            debug_assert!(
                last.is_none_or(|last| last.index + 1 == entry.log_id.index),
                "entries are appended without a gap"
            );
            first.get_or_insert(entry.log_id.index);
            last = Some(entry.log_id);
            let bytes =
                codec::encode_entry(&entry).map_err(|error| self.faults.raise_io(&error))?;
            payloads.push(bytes);

            if let EntryPayload::Normal(Proposal(_, claims)) = &mut entry.payload
                && !claims.is_empty()
            {
                claimed.push((entry.log_id, mem::take(claims)));
            }
        }
        let Some(first) = first else {
            callback.io_completed(Ok(()));
            return Ok(());
        };

        // The entries can be read at once. `callback` tells openraft when they are durable.
        let announcer = Arc::clone(&self.synced_claims);
        let done = self.done(move |result| {
            if let Some(announcer) = announcer.get().filter(|_| result.is_ok()) {
                // Sending fails only if the group has stopped.
                claimed.into_iter().for_each(|synced| drop(announcer.send(synced)));
            }
            callback.io_completed(result);
        });
        self.wal.append(self.group, first, payloads, done);
        self.positions.lock().last = last;
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        let from = last.next_index();
        debug_assert!(from >= self.committed().next_index(), "no committed entry is truncated");
        self.wal.truncate(self.group, from, None);
        let mut positions = self.positions.lock();
        positions.last = positions.last.min(last).max(positions.purged);
        Ok(())
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        debug_assert!(self.purged().index() <= Some(upto.index), "the purged index never falls");
        let marker = codec::encode_log_id(&upto).map_err(|error| self.faults.raise_io(&error))?;
        self.wal.purge(self.group, upto.index, marker, None);
        let mut positions = self.positions.lock();
        positions.purged = Some(upto);
        // The last entry may have a later term than `upto`, if it was never committed.
        if positions.last.index() <= Some(upto.index) {
            positions.last = Some(upto);
        }
        Ok(())
    }
}

fn half_open(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(before) => before + 1,
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(last) => last + 1,
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

#[cfg(test)]
mod tests {
    use oncekey_storage::{
        disk::{SimDisk, Tear},
        wal::WalOptions,
    };
    use oncekey_types::NodeId;
    use openraft::{EntryPayload, vote::leader_id_adv::LeaderId};
    use tokio_test::{assert_pending, assert_ready, task};

    use super::*;

    const GROUP: ShardId = ShardId(0);

    /// A log on `disk` that is written when the test says so.
    fn open(disk: &SimDisk) -> (Wal, LogStore) {
        let options = WalOptions::default();
        let opened =
            Wal::open_without_thread(Arc::new(disk.mount()), options, |_| (), || ()).unwrap();
        let (wal, recovery) = opened;
        let recovered = recovery.groups.get(&GROUP);
        let store = LogStore::new(GROUP, wal.clone(), recovered, FaultSink::default()).unwrap();
        (wal, store)
    }

    #[test]
    fn a_vote_is_visible_only_once_it_is_durable() {
        let disk = SimDisk::new();
        let (wal, mut store) = open(&disk);
        let mut reader = store.clone();
        let vote = Vote::new(3, NodeId(1));
        {
            let mut saving = task::spawn(store.save_vote(&vote));
            assert_pending!(saving.poll());
            let mut reading = task::spawn(reader.read_vote());
            assert_eq!(assert_ready!(reading.poll()).unwrap(), None, "it is not durable yet");
            assert!(!saving.is_woken());
            let cut = disk.fork();
            cut.power_cut(Tear::LoseAll);
            let (_, mut lost) = open(&cut);
            assert_eq!(assert_ready!(task::spawn(lost.read_vote()).poll()).unwrap(), None);

            assert!(wal.work());
            assert!(saving.is_woken(), "the waiting task is woken");
            assert_ready!(saving.poll()).unwrap();
        }
        disk.power_cut(Tear::LoseAll);
        let (_, mut after) = open(&disk);
        let mut reading = task::spawn(after.read_vote());
        assert_eq!(assert_ready!(reading.poll()).unwrap(), Some(vote));
    }

    #[test]
    fn votes_that_wait_together_become_durable_in_their_order() {
        let disk = SimDisk::new();
        let (wal, mut first) = open(&disk);
        let mut second = first.clone();
        let earlier = Vote::new(3, NodeId(1));
        let later = Vote::new(4, NodeId(2));
        let mut saving = task::spawn(first.save_vote(&earlier));
        let mut saving_too = task::spawn(second.save_vote(&later));
        assert_pending!(saving.poll());
        assert_pending!(saving_too.poll());
        assert!(wal.work());
        assert_ready!(saving.poll()).unwrap();
        assert_ready!(saving_too.poll()).unwrap();
        drop((saving, saving_too));
        disk.power_cut(Tear::LoseAll);
        let (_, mut after) = open(&disk);
        assert_eq!(assert_ready!(task::spawn(after.read_vote()).poll()).unwrap(), Some(later));
    }

    fn id(term: u64, index: u64) -> LogId {
        LogId::new(LeaderId { term, node_id: NodeId(1) }, index)
    }

    /// A log with an entry for each term, from index 0.
    async fn of(disk: &SimDisk, terms: &[u64]) -> (Wal, LogStore) {
        let (wal, mut store) = open(disk);
        let entries = terms.iter().zip(0..);
        let entries = entries
            .map(|(term, index)| Entry { log_id: id(*term, index), payload: EntryPayload::Blank });
        store.append(entries, IOFlushed::noop()).await.unwrap();
        let _ = wal.work();
        (wal, store)
    }

    #[tokio::test]
    async fn a_stored_commit_index_counts_only_if_the_log_has_exactly_that_entry() {
        for (stored, counts) in [
            (id(2, 3), true),
            (id(2, 2), true),
            (id(1, 1), true),
            (id(2, 4), false),
            (id(3, 3), false),
            (id(3, 9), false),
            (id(3, 1), false),
        ] {
            let disk = SimDisk::new();
            let (wal, mut store) = of(&disk, &[1, 1, 2, 2]).await;
            store.purge(id(1, 1)).await.unwrap();
            wal.save_committed(GROUP, codec::encode_log_id(&stored).unwrap());
            assert!(wal.work());

            let (_, mut restarted) = open(&disk.fork());
            assert_eq!(
                restarted.read_committed().await.unwrap(),
                counts.then_some(stored),
                "{stored}"
            );
            assert_eq!(restarted.last(), Some(id(2, 3)));
        }
    }

    #[tokio::test]
    async fn only_entries_that_conflict_with_the_state_are_truncated() {
        for (terms, applied, left) in [
            (&[1, 1, 2, 2][..], id(2, 2), Some(id(2, 3))),
            (&[1, 1, 2, 2], id(3, 2), Some(id(1, 1))),
            (&[1, 1, 2, 2], id(3, 3), Some(id(2, 2))),
            (&[1, 1, 2, 2], id(3, 0), None),
            (&[1, 1, 2, 2], id(3, 9), Some(id(2, 3))),
            (&[], id(3, 2), None),
        ] {
            let (wal, mut store) = of(&SimDisk::new(), terms).await;
            store.truncate_conflicting(applied).await.unwrap();
            let _ = wal.work();
            assert_eq!(store.last(), left, "{terms:?}, {applied}");
            let kept = store.try_get_log_entries(..).await.unwrap();
            assert_eq!(kept.last().map(|entry| entry.log_id), left, "{terms:?}, {applied}");
        }
        let (wal, mut store) = of(&SimDisk::new(), &[1, 1, 2, 2]).await;
        store.purge(id(1, 1)).await.unwrap();
        store.truncate_conflicting(id(3, 2)).await.unwrap();
        let _ = wal.work();
        assert_eq!(store.last(), Some(id(1, 1)), "purged entries are in the state");
    }

    /// The leader of term 3 was deposed, and its successor has committed more entries of term 2, as
    /// in figure 8 of the Raft paper.
    #[tokio::test]
    async fn a_log_that_ends_in_a_later_term_continues_after_the_state() {
        for terms in [&[1, 1, 3][..], &[1, 1, 3, 3], &[1, 1, 3, 3, 3]] {
            let (wal, mut store) = of(&SimDisk::new(), terms).await;
            store.truncate_conflicting(id(2, 3)).await.unwrap();
            assert_eq!(store.last(), Some(id(2, 3)), "{terms:?}");

            let next = Entry { log_id: id(4, 4), payload: EntryPayload::Blank };
            store.append([next], IOFlushed::noop()).await.unwrap();
            assert!(wal.work());
            assert_eq!(wal.entries(GROUP), Some((4, 4)), "{terms:?}");
        }
    }
}
