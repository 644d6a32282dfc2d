//! Applies the entries of a group to its records, on a thread that may wait for the disk.
//!
//! Usually the state is exactly at the last entry that Raft has handed over. While the replica is damaged, entries are
//! skipped, so that Raft goes on voting and appending as before. A snapshot from another node
//! may be at any entry. If it is behind, the missing entries are replayed from the log. If it is ahead, entries
//! are skipped until Raft has reached it.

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
        codec::{self, StateHeader, encode_header},
        integrity::Integrity,
        log_clock::LogClock,
        log_store::{LogStore, READ_MAX_BYTES},
        metas::ShardMetas,
        metrics::ShardMetrics,
        records::{Records, read_header},
        snapshot::{CLUSTER_STATE_KEY, ShardSnapshot, StagedSnapshot},
        types::{Entry, EntryResult, Proposal, SnapshotMeta, StoredMembership},
        watchers::Watchers,
    },
};

/// Receives the state of the membership whenever it changes.
pub(crate) type Published = watch::Sender<Arc<ClusterState>>;

/// What the entries of a group are, and who is notified when they are applied.
#[derive(Clone)]
pub(crate) enum GroupKind {
    /// Batches of commands of a shard.
    Shard(Watchers, Arc<ShardMetas>, Arc<LogClock>),
    /// Changes of the membership.
    Membership(Published),
}

/// Runs work on an [`Applier`]. On a busy disk, one read can take longer than other nodes wait for a heartbeat.
pub(crate) struct ApplyThread {
    /// Only the thread locks it.
    applier: Arc<Mutex<Applier>>,
    thread: DedicatedThread,
    /// A copy of the flag in the header, for tasks that must not wait for the disk.
    pub(crate) is_discarded: Arc<AtomicBool>,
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
        };
        Ok(Self { applier: Arc::new(Mutex::new(applier)), thread, is_discarded })
    }

    /// Returns `None` if `work` finds the state damaged. Any other error stops the node.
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
}

/// What an entry does, before it is committed.
#[derive(Default)]
struct Effect {
    changes: Changes,
    reply: EntryResult,
    commands: Vec<Command>,
    decided: Option<ClusterState>,
}

impl Applier {
    /// Loads the state, unless it is lost. Raft begins with the entry `next_from_raft`.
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

    /// Notes that Raft goes on after the last entry of a `snapshot`.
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
            // A repair has installed an older state since Raft was told of this one.
            ShardSnapshot::OnDisk if self.header.applied < applied => {
                self.integrity.mark_damaged("the state on disk is older than the purged log");
            }
            ShardSnapshot::OnDisk => {}
        }
        Ok(())
    }

    /// Replaces the state, unless that is intact and newer. Returns whether entries must be
    /// [replayed](Self::replay); until then the replica counts as damaged.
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

    /// Gives up the records, so that their space can take a snapshot.
    pub(crate) fn delete_state(&mut self) -> Result<(), BoxError> {
        if self.header.is_discarded {
            return Ok(());
        }
        // Readers check the condition, so they never see the empty state.
        self.integrity.mark_deleted();
        self.clear(StateHeader::default())
    }

    /// Replaces the state by one without records, durably.
    fn clear(&mut self, header: StateHeader) -> Result<(), BoxError> {
        StagedSnapshot { staging: self.store.stage()?, header }.install()?;
        self.load()
    }

    /// Applies some of the entries that were skipped during a repair, and returns whether to go on. Raft's own entries
    /// wait for this thread, so each call is short.
    pub(crate) fn replay(&mut self, log: &LogStore) -> Result<bool, BoxError> {
        if !self.integrity.is_damaged() {
            return Ok(false);
        }
        let skipped = self.header.next_index()..self.next_from_raft;
        if !skipped.is_empty() {
            let entries = log.read(skipped.clone(), READ_MAX_BYTES)?;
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
        // Raft assumes that the checkpoints it requested during the repair were written, and will purge the log up to
        // them.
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

    /// Applies or skips the `entries` that Raft hands over, and returns the result of the last one. A client waits for
    /// the entry with the index `awaited`.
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
            if index >= self.header.next_index() {
                self.metrics.applying.begin();
                let result = self.apply_entry(entry, awaited);
                self.metrics.applying.finish();
                reply = result?;
            }
        }
        Ok(reply)
    }

    /// A client waits for the entry with the index `awaited`, if there is one.
    fn apply_entry(
        &mut self,
        entry: &Entry,
        awaited: Option<u64>,
    ) -> Result<EntryResult, BoxError> {
        if self.header.is_discarded {
            return Err("there is an entry for a discarded replica".into());
        }
        let began = Instant::now();
        let mut effect = match &entry.payload {
            EntryPayload::Blank => Effect::default(),
            EntryPayload::Normal(proposal) => {
                self.execute(proposal, LogIndex(entry.log_id.index), awaited)?
            }
            EntryPayload::Membership(membership) => {
                self.header.membership =
                    StoredMembership::new(Some(entry.log_id), membership.clone());
                let mut effect = Effect::default();
                // Every log begins with its members. From this entry on, the target of a split knows that it is one.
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
        self.header.applied = Some(entry.log_id);
        self.header.origin = self.integrity.origin();
        self.header.checksum.update(&Records(&self.store.read()), &effect.changes)?;
        self.store.commit(&effect.changes.0, &encode_header(&self.header)?)?;
        if let Some(applied) = self.header.checksum_at() {
            self.integrity.record(applied);
        }
        let ended = Instant::now();
        self.metrics.node.apply.record_duration(ended - began);
        if let EntryResult::Outcomes(_, times) = &mut effect.reply {
            *times = Some((began, ended));
        }
        self.notify(&effect.commands, effect.decided)?;
        Ok(effect.reply)
    }

    fn execute(
        &mut self,
        proposal: &Proposal,
        index: LogIndex,
        awaited: Option<u64>,
    ) -> Result<Effect, BoxError> {
        match &self.kind {
            GroupKind::Shard(_, _, clock) => {
                let is_awaited = awaited == Some(index.0);
                let batch = entry::decode(&proposal.0)?;
                let bundle_mode = if is_awaited { BundleMode::Build } else { BundleMode::Skip };
                let applied = oncekey_state_machine::apply_next(
                    &Records(&self.store.read()),
                    index,
                    &batch,
                    &mut self.idempotency_index,
                    bundle_mode,
                )?;
                let checksum = &mut self.header.checksum;
                if applied.owned.start > checksum.users_from() {
                    checksum.release(&Records(&self.store.view()?), applied.owned.start)?;
                }
                clock.observe(applied.time);
                if is_awaited {
                    self.metrics.applied(&applied.outcomes, &applied.observations);
                }
                let reply = EntryResult::Outcomes(applied.outcomes, None);
                Ok(Effect {
                    changes: applied.changes,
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
                Ok(Effect { changes, reply, commands: Vec::new(), decided: Some(state) })
            }
        }
    }

    /// Notifies other tasks of an applied entry, which had these `commands` or has `decided` this state.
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
                Command::Register(_)
                    | Command::RemoveDevice(_)
                    | Command::PublishKeys(_)
                    | Command::RemoveKeys(_)
                    | Command::Erase(_)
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
    /// The checksum includes the record, as after a bug in the state machine. Only a comparison with other replicas
    /// detects it.
    Divergence,
    /// The checksum does not include it, as after damage that the engine has missed. Only reading the record detects
    /// it.
    Silent,
}

#[cfg(feature = "test-util")]
impl Applier {
    pub(crate) fn corrupt(&mut self, corruption: Corruption) -> Result<(), BoxError> {
        if self.header.checksum_at().is_none() || self.integrity.is_damaged() {
            return Ok(());
        }
        // A split begins with the lowest hashes.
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
