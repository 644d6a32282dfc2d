//! Applies the entries of a group to its records, on a thread that may wait for the disk.
//!
//! Usually the state is exactly at the last entry that Raft has handed over. There are two
//! exceptions:
//!
//! - While the replica is damaged, entries are skipped. Raft does not notice, and goes on voting
//!   and appending.
//! - A snapshot from another node may be at any entry. If it is behind Raft, the missing entries
//!   are replayed from the log. If it is ahead, entries are skipped until Raft has caught up.
//!
//! A refused command is an ordinary outcome, and the same on all replicas. A local error never
//! becomes an outcome: it marks the replica as damaged, or stops the node.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use oncekey_state_machine::{
    BundleMode, IdempotencyIndex, codec::entry, command::Command, query, split, state::Changes,
};
use oncekey_storage::{failpoint, state::ShardStore};
use oncekey_types::{HashRange, LogIndex, Split};
use openraft::EntryPayload;
use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};

use crate::{
    cluster::state::{self, ClusterState},
    environment::{Blocking, blocking::DedicatedThread, fault::BoxError},
    replication::{
        claims::{Claimed, Claims},
        codec::{self, StateHeader, encode_header},
        integrity::Integrity,
        log_clock::LogClock,
        log_store::{LogStore, READ_MAX_BYTES},
        metas::ShardMetas,
        metrics::ShardMetrics,
        records::{Misses, Records, read_header},
        snapshot::{CLUSTER_STATE_KEY, ShardSnapshot, StagedSnapshot},
        types::{Entry, EntryResult, Proposal, SnapshotMeta, StoredMembership},
        watchers::Watchers,
    },
};

/// The channel on which the state of the membership is published whenever it changes.
pub(crate) type Published = watch::Sender<Arc<ClusterState>>;

/// What the entries of a group are, and who is notified when they are applied.
#[derive(Clone)]
pub(crate) enum GroupKind {
    /// Batches of commands of a shard.
    Shard(Watchers, Arc<ShardMetas>, Arc<LogClock>),
    /// Changes of the membership.
    Membership(Published),
}

/// Runs work on an [`Applier`], on a thread of its own. On the async runtime, a single read from a
/// busy disk could take longer than other nodes wait for a heartbeat.
pub(crate) struct ApplyThread {
    /// Only `thread` locks this mutex, so it is never contended.
    applier: Arc<Mutex<Applier>>,
    thread: DedicatedThread,
    /// A copy of [`StateHeader::is_discarded`], for tasks that must not wait for the disk.
    pub(crate) is_discarded: Arc<AtomicBool>,
    pub(crate) claims: Arc<Claims>,
}

impl ApplyThread {
    pub(crate) fn start(
        store: ShardStore,
        blocking: &Blocking,
        integrity: Arc<Integrity>,
        metrics: Arc<ShardMetrics>,
        kind: GroupKind,
    ) -> io::Result<Self> {
        let thread = DedicatedThread::start(blocking, format!("apply-{}", store.id()))?;
        let is_discarded = Arc::default();
        let claims = Arc::default();
        let applier = Applier {
            store,
            integrity,
            header: StateHeader::default(),
            next_from_raft: 0,
            idempotency_index: IdempotencyIndex::default(),
            metrics,
            kind,
            is_meta_noted: false,
            is_discarded: Arc::clone(&is_discarded),
            claims: Arc::clone(&claims),
        };
        Ok(Self { applier: Arc::new(Mutex::new(applier)), thread, is_discarded, claims })
    }

    /// Runs `work` on the thread, and waits for its result. Returns `None` if `work` finds the
    /// state damaged. A fault of the node is an error; see [`Integrity::report`].
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Applier) -> Result<T, BoxError> + Send + 'static,
    ) -> io::Result<Option<T>> {
        let applier = Arc::clone(&self.applier);
        let job = move || {
            let mut applier = applier.lock();
            match work(&mut applier) {
                Ok(value) => Ok(Some(value)),
                Err(error) => applier.integrity.report(&*error).map(|()| None),
            }
        };
        self.thread.run(job).await?.map_err(io::Error::other)
    }
}

/// Changes the state of one replica: applies entries, and installs snapshots.
pub(crate) struct Applier {
    store: ShardStore,
    integrity: Arc<Integrity>,
    header: StateHeader,
    /// The index of the entry that Raft will hand over next.
    next_from_raft: u64,
    /// Stays empty in the membership group.
    idempotency_index: IdempotencyIndex,
    metrics: Arc<ShardMetrics>,
    kind: GroupKind,
    /// Whether [`ShardMetas`] has this shard's metadata.
    is_meta_noted: bool,
    is_discarded: Arc<AtomicBool>,
    claims: Arc<Claims>,
}

/// The result of executing an entry, before its changes are committed to the store.
#[derive(Default)]
struct Effect {
    changes: Changes,
    misses: Misses,
    reply: EntryResult,
    /// The commands of the entry, if the group is a shard.
    commands: Vec<Command>,
    /// The new state, if the group is the membership.
    decided: Option<ClusterState>,
}

impl Applier {
    /// Loads the state when the group starts. Raft will hand over the entry `next_from_raft` first.
    /// A state that lacks earlier entries counts as lost, and is not loaded.
    pub(crate) fn open(&mut self, next_from_raft: u64) -> Result<(), BoxError> {
        self.next_from_raft = next_from_raft;
        let is_lost = read_header(&self.store)?.next_index() < next_from_raft;
        if is_lost { Ok(()) } else { self.load() }
    }

    /// Makes sure that a restart does not forget that the state is damaged.
    pub(crate) fn persist_damage(&mut self) -> Result<(), BoxError> {
        let header = read_header(&self.store)?;
        if self.integrity.is_damaged() && header.applied.is_some() && !header.is_suspect {
            self.store.commit(&[], &encode_header(&StateHeader { is_suspect: true, ..header })?)?;
            self.store.checkpoint()?;
        }
        Ok(())
    }

    /// Notes that Raft continues after the last entry of a `snapshot`. For
    /// [`ShardSnapshot::Discarded`], it also deletes the records.
    pub(crate) fn skip_to(
        &mut self,
        meta: SnapshotMeta,
        snapshot: &ShardSnapshot,
    ) -> Result<(), BoxError> {
        let SnapshotMeta { last_log_id: applied, last_membership: membership } = meta;
        let header = StateHeader { applied, membership, ..StateHeader::default() };
        self.next_from_raft = header.next_index();

        match snapshot {
            ShardSnapshot::Discarded => {
                self.clear(StateHeader { is_discarded: true, ..header })?;
                self.integrity.mark_replaced();
            }
            // The state had the entry `applied` when Raft was told of this snapshot. But since then
            // a repair has installed an older state, and Raft will not hand over the entries in
            // between. So the replica needs another repair.
            ShardSnapshot::OnDisk if self.header.applied < applied => {
                self.integrity.mark_damaged("the state on disk is older than the purged log");
            }
            ShardSnapshot::OnDisk => {}
        }
        Ok(())
    }

    /// Replaces the state with `snapshot`, unless the current state is intact and newer. Returns
    /// whether entries must be [replayed](Self::replay). The replica counts as damaged until they
    /// are.
    pub(crate) fn install(&mut self, snapshot: StagedSnapshot) -> Result<bool, BoxError> {
        if !self.integrity.is_damaged() && snapshot.header.applied < self.header.applied {
            return Ok(false);
        }

        failpoint::BEFORE_INSTALL.reach();
        snapshot.install()?;
        self.load()?;

        let is_behind = self.header.next_index() < self.next_from_raft;
        if !is_behind {
            self.integrity.mark_replaced();
        }
        Ok(is_behind)
    }

    /// Deletes the records, to make room on the disk for a snapshot.
    pub(crate) fn delete_state(&mut self) -> Result<(), BoxError> {
        if self.header.is_discarded {
            return Ok(());
        }
        // Mark the replica first. Readers check that mark, so they never see the empty state.
        self.integrity.mark_deleted();
        self.clear(StateHeader::default())
    }

    /// Replaces the state by one without records, durably.
    fn clear(&mut self, header: StateHeader) -> Result<(), BoxError> {
        StagedSnapshot { staging: self.store.stage()?, header }.install()?;
        self.load()
    }

    /// Applies some of the entries that were skipped during a repair, and returns whether it must
    /// be called again. Each call is short, because new entries from Raft wait for the same thread.
    pub(crate) fn replay(&mut self, log: &LogStore) -> Result<bool, BoxError> {
        if !self.integrity.is_damaged() {
            return Ok(false);
        }

        let skipped = self.header.next_index()..self.next_from_raft;
        if !skipped.is_empty() {
            let entries = log.read(skipped.clone(), READ_MAX_BYTES.get())?;
            if entries.first().is_none_or(|first| first.log_id.index != skipped.start) {
                // The log was purged meanwhile, so the repair needs a newer snapshot.
                return Ok(false);
            }
            for entry in &entries {
                self.apply_entry(entry, None)?;
            }
        }
        if self.header.next_index() < self.next_from_raft {
            return Ok(true);
        }

        // During the repair, we told Raft that its checkpoints had succeeded, so it may purge the
        // log up to them. The replayed entries must therefore be durable before the replica counts
        // as intact.
        self.store.checkpoint()?;
        self.integrity.mark_replaced();
        Ok(false)
    }

    /// Loads what is derived from the records, and notifies all watchers. May take seconds.
    fn load(&mut self) -> Result<(), BoxError> {
        self.header = StateHeader { is_suspect: false, ..read_header(&self.store)? };
        self.is_discarded.store(self.header.is_discarded, Ordering::Release);
        self.integrity.restart_history(self.header.checksum_at(), self.header.origin);
        self.note_meta()?;

        match &self.kind {
            GroupKind::Shard(watchers, _, clock) => {
                // Through a view, so that this scan does not pollute the record cache.
                self.idempotency_index = IdempotencyIndex::of(&Records(&self.store.view()?))?;
                clock.observe(query::log_time(&Records(&self.store.read()))?.0);
                watchers.wake_range(HashRange::ALL);
            }
            GroupKind::Membership(published) => {
                let record = self.store.read().get(CLUSTER_STATE_KEY)?;
                let state =
                    record.map(|bytes| codec::decode::<ClusterState>(&bytes)).transpose()?;
                published.send_replace(Arc::new(state.unwrap_or_default()));
            }
        }
        Ok(())
    }

    /// Copies the shard's metadata and counts to [`ShardMetas`].
    fn note_meta(&mut self) -> Result<(), BoxError> {
        let has_state = self.header.checksum_at().is_some();
        if let GroupKind::Shard(_, metas, _) = &self.kind {
            let meta = query::meta(&Records(&self.store.read()))?;
            metas.record(self.store.id(), has_state.then_some(meta));
            let count = query::net_count(&Records(&self.store.read()))?;
            metas.record_count(self.store.id(), has_state.then_some(count));
        }
        self.is_meta_noted = has_state;
        Ok(())
    }

    /// Applies or skips the `entries` that Raft hands over, and returns the result of the last one.
    /// `awaited` is the index of the entry whose result a client waits for, if any.
    pub(crate) fn apply(
        &mut self,
        entries: &[Entry],
        awaited: Option<u64>,
    ) -> Result<EntryResult, BoxError> {
        if let Some(last) = entries.last() {
            self.next_from_raft = last.log_id.index + 1;
        }

        let mut reply = EntryResult::Nothing;
        for entry in entries {
            let index = entry.log_id.index;
            if self.integrity.is_damaged() {
                return Ok(EntryResult::Nothing);
            }

            // A snapshot that is ahead of Raft already contains the entry.
            if index >= self.header.next_index() {
                self.metrics.applying.begin();
                let result = self.apply_entry(entry, awaited);
                self.metrics.applying.finish();
                reply = result?;
            }
        }
        Ok(reply)
    }

    /// Executes one entry, commits its changes to the store, and notifies other tasks. `awaited` is
    /// as in [`Self::apply`].
    fn apply_entry(
        &mut self,
        entry: &Entry,
        awaited: Option<u64>,
    ) -> Result<EntryResult, BoxError> {
        if self.header.is_discarded {
            return Err("there is an entry for a discarded replica".into());
        }
        debug_assert_eq!(
            entry.log_id.index,
            self.header.next_index(),
            "entries are applied without a gap"
        );

        let began = Instant::now();
        let index = LogIndex(entry.log_id.index);
        let claimed = self.claims.take(entry.log_id);
        let mut effect = match &entry.payload {
            EntryPayload::Blank => Effect::default(),
            EntryPayload::Normal(proposal) => self.execute(proposal, index, awaited, &claimed)?,
            EntryPayload::Membership(membership) => {
                self.header.membership =
                    StoredMembership::new(Some(entry.log_id), membership.clone());

                let mut effect = Effect::default();
                // The first entry of every log names the members. In a shard that a split has
                // created, that entry also writes the record that marks the shard as the split's
                // target.
                let is_shard = matches!(self.kind, GroupKind::Shard(..));
                if is_shard
                    && self.header.applied.is_none()
                    && let Some(split) = Split::creating(self.store.id())
                {
                    effect.changes = split::new_target(split.range);
                }
                effect
            }
        };

        // Commit the changes atomically with the header, which has the entry's id and the new
        // checksum.
        self.header.applied = Some(entry.log_id);
        self.header.origin = self.integrity.origin();
        let before = self.store.read_once();
        self.header
            .checksum
            .update(&effect.misses.skipped_in(Records(&before)), &effect.changes)?;
        drop(before);
        self.store.commit(&effect.changes.0, &encode_header(&self.header)?)?;
        if let Some(applied) = self.header.checksum_at() {
            self.integrity.record(applied);
        }

        let ended = Instant::now();
        self.metrics.node.apply.record_duration(ended - began);
        if effect.commands.iter().any(|command| matches!(command, Command::Fetch(_))) {
            self.metrics.node.entries_with_fetches.increment();
        }
        self.notify(&effect.commands, effect.decided)?;
        if let EntryResult::Outcomes(outcomes, times) = &mut effect.reply {
            *times = Some((began, ended));
            claimed.answer(outcomes, index);
        }
        Ok(effect.reply)
    }

    /// Runs the commands in `proposal` against the current state, and returns their effect without
    /// writing it to the store.
    fn execute(
        &mut self,
        proposal: &Proposal,
        index: LogIndex,
        awaited: Option<u64>,
        claimed: &Claimed,
    ) -> Result<Effect, BoxError> {
        match &self.kind {
            GroupKind::Shard(_, _, clock) => {
                // A replica builds only the bundles with which it replies to clients.
                let is_awaited = awaited == Some(index.0);
                let batch = entry::decode(&proposal.0)?;
                let bundle_mode = if is_awaited {
                    BundleMode::Build
                } else {
                    BundleMode::Only(&claimed.commands)
                };
                let misses = Misses::default();
                let applied = oncekey_state_machine::apply_next(
                    &misses.skipped_in(Records(&self.store.read())),
                    index,
                    &batch,
                    &mut self.idempotency_index,
                    bundle_mode,
                )?;

                // The checksum covers only the users that the shard owns. If a split has moved
                // users away, remove their records from it.
                let checksum = &mut self.header.checksum;
                if applied.owned.start > checksum.users_from() {
                    checksum.release(&Records(&self.store.view()?), applied.owned.start)?;
                }

                clock.observe(applied.time);
                if is_awaited {
                    self.metrics.applied(&applied.outcomes, &applied.signed_prekey_ages);
                }

                let reply = EntryResult::Outcomes(applied.outcomes, None);
                Ok(Effect {
                    changes: applied.changes,
                    misses,
                    reply,
                    commands: batch.commands,
                    decided: None,
                })
            }
            GroupKind::Membership(published) => {
                let mut state = ClusterState::clone(&published.borrow());
                let command = codec::decode(&proposal.0)?;
                let reply = EntryResult::Decided(state::apply(&mut state, command));

                let record = codec::encode(&state)?.to_vec();
                let changes = Changes(vec![(CLUSTER_STATE_KEY.to_vec(), Some(record))]);
                Ok(Effect { changes, reply, decided: Some(state), ..Effect::default() })
            }
        }
    }

    /// Notifies other tasks that an entry was applied. The arguments are those of its [`Effect`].
    fn notify(
        &mut self,
        commands: &[Command],
        decided: Option<ClusterState>,
    ) -> Result<(), BoxError> {
        let changes_meta = |command: &Command| {
            matches!(command, Command::Restore(_) | Command::Release(_) | Command::Ingest(_))
        };
        let changes_count = |command: &Command| {
            matches!(
                command,
                Command::PublishKeys(_)
                    | Command::RemoveDevice(_)
                    | Command::Erase(_)
                    | Command::EraseAt(..)
            )
        };
        if !self.is_meta_noted
            || commands.iter().any(changes_meta)
            || commands.iter().any(changes_count)
        {
            self.note_meta()?;
        }

        match &self.kind {
            GroupKind::Shard(watchers, ..) => {
                watchers.wake(commands.iter().filter_map(Command::user));
                for moving in commands.iter().filter_map(Command::moving_users) {
                    watchers.wake_range(moving);
                }
            }
            GroupKind::Membership(published) => {
                if let Some(state) = decided {
                    published.send_replace(Arc::new(state));
                }
            }
        }
        Ok(())
    }
}

/// A way in which a test corrupts a replica. Each adds a record that does no harm to clients.
#[cfg(feature = "test-util")]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Corruption {
    /// The checksum includes the record, as after a bug in the state machine. Only a comparison
    /// with other replicas detects it.
    Divergence,
    /// The checksum does not include it, as after damage that the engine has missed. Only reading
    /// the record detects it.
    Silent,
}

#[cfg(feature = "test-util")]
impl Applier {
    pub(crate) fn corrupt(&mut self, corruption: Corruption) -> Result<(), BoxError> {
        if self.header.checksum_at().is_none() || self.integrity.is_damaged() {
            return Ok(());
        }
        // Put the record among the lowest hashes, which are the first that a split moves.
        let hash = self.header.checksum.users_from() + rand::random_range(0..1 << 20);
        let changes = oncekey_state_machine::fuzzing::stray_record(hash.try_into()?);
        if corruption == Corruption::Divergence {
            self.header.checksum.update(&Records(&self.store.read()), &changes)?;
            self.integrity.restart_history(self.header.checksum_at(), self.header.origin);
        }
        Ok(self.store.commit(&changes.0, &encode_header(&self.header)?)?)
    }

    pub(crate) fn is_corrupt(&mut self) -> Result<bool, BoxError> {
        Ok(oncekey_state_machine::fuzzing::has_stray_record(&Records(&self.store.view()?))?)
    }
}
