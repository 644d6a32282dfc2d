//! The transparency log of the cluster's device lists.
//!
//! Here, "log" and "entry" never mean Raft's. The first shard stores the log, and every shard has a
//! queue of its users whose lists have changed. The leader of the first shard repeats these steps,
//! and after a failure the next leader begins again:
//!
//! 1. It reads the log's step counter, and then the queues with the newest lists.
//! 2. [`TlogStep::Sequence`] *sequences* the lists that the log lacks: it appends an entry for
//!    each. The step is refused unless the counter still has the value from step 1, and it
//!    increments the counter even if it adds no entry. So lists are sequenced in the order in which
//!    they were read. A leader that stalls after step 1 cannot later log an outdated list over a
//!    newer one.
//! 3. [`TlogStep::Dequeue`] removes what was read from each queue. A change moves its user to the
//!    end of the queue, so a list that has changed since step 1 stays in it.
//! 4. The leader asks the witnesses to cosign the new head, and [`TlogStep::Publish`] stores it.
//!    Nothing is sequenced until then, so the next leader signs the same head, and witnesses never
//!    see a fork.
//!
//! The log has two structures: a Merkle tree of all entries, and a map with each user's newest list
//! (see [`oncekey_tlog`]). The tree is append-only, so it can take the new entries in step 2 and
//! still prove everything about the published checkpoint. The map is updated in place, so it takes
//! them only in step 4. This way, reads find all they need in the state, however long the witnesses
//! take.

use std::collections::BTreeMap;

use oncekey_tlog::{
    Entry, Hash, Listed, Log, Proof,
    map::{self, Branch, BranchPosition, Branches},
    tree::{self, Subtree, Subtrees},
};
use oncekey_types::{ByteString, HashRange, UserHash, UserId, limits::TLOG_BATCH_MAX};

use super::{CommandError, Machine, overlay::Overlay};
use crate::{
    ApplyFault,
    command::{DeviceList, ListVersion, TlogList, TlogStep},
    outcome::{Outcome, Refusal, TlogHead, TlogProof, TlogQueued},
    record::{
        Kind,
        account::{Account, AccountRecordKey, DeviceListKey},
        meta::MetaKey,
        missing,
        tlog::{
            QueuedHash, QueuedNameKey, Tlog, TlogEntryKey, TlogKey, TlogListedKey, TlogMapKey,
            TlogQueueKey, TlogTreeKey, TlogUnpublishedKey, UnpublishedLists,
        },
    },
    state::StateRead,
};

/// The number of hashes in a full tile, and of entries in a full entry bundle
/// (c2sp.org/tlog-tiles).
const TILE_WIDTH: u64 = 256;

impl<S: StateRead> Machine<'_, S> {
    /// Moves `user`, whose device list has changed, to the end of the queue. The caller writes the
    /// account.
    pub(super) fn queue_for_tlog(&mut self, user: &UserId, account: &mut Account) {
        let number = self.meta.tlog_queue.end;
        self.meta.tlog_queue.end += 1;
        if let Some(earlier) = account.tlog_number.replace(number) {
            self.delete_from_tlog_queue(user, earlier);
        }

        let hash = UserHash::of(user);
        self.records.write(&TlogQueueKey(number), &QueuedHash(hash.0));
        self.records.write(&QueuedNameKey(hash, number), user);
    }

    pub(super) fn delete_from_tlog_queue(&mut self, user: &UserId, number: u64) {
        self.records.delete(&TlogQueueKey(number));
        self.records.delete(&QueuedNameKey(UserHash::of(user), number));
    }

    /// Queues the first user of the shard, so that the log gets an entry: an empty log proves
    /// nothing, not even that a user has no list. The caller writes the account.
    pub(super) fn start_tlog(&mut self, user: &UserId, account: &mut Account) {
        if self.meta.tlog_queue.end == 0 {
            self.queue_for_tlog(user, account);
        }
    }

    pub(super) fn advance_tlog(&mut self, command: &TlogStep) -> Result<Outcome, CommandError> {
        match command {
            TlogStep::Sequence { vrf_key, step, lists } => self.sequence(vrf_key, *step, lists)?,
            TlogStep::Publish { size, checkpoint } => self.publish(*size, checkpoint)?,
            TlogStep::Dequeue { end } => self.dequeue(*end)?,
        }
        Ok(Outcome::TlogAdvanced)
    }

    /// Appends an unpublished entry for each of the `lists` that the log lacks (step 2). The
    /// argument `step` is the value of the log's counter that the leader read before the lists.
    fn sequence(
        &mut self,
        vrf_key: &Hash,
        step: u64,
        lists: &[TlogList],
    ) -> Result<(), CommandError> {
        let mut tlog = self.records.read(&TlogKey)?.unwrap_or_default();
        if step != tlog.step || tlog.unpublished > 0 || lists.len() > TLOG_BATCH_MAX {
            return Err(Refusal::TlogMoved.into());
        }

        let has_vrf_key = tlog.vrf_key != Hash::default();
        if has_vrf_key && tlog.vrf_key != *vrf_key {
            return Err(Refusal::TlogSecretMismatch.into());
        }

        tlog.vrf_key = *vrf_key;
        tlog.step = step + 1;

        // Mark this shard as used, even if all the users are in other shards. That makes it refuse
        // a restore: a restored cluster must start with an empty log, and would inherit these
        // entries.
        self.meta.is_used |= !lists.is_empty();

        // Find the lists that differ from what the log has. An empty log takes the first one in any
        // case, because it can prove nothing without an entry.
        let mut new = Vec::new();
        for list in newest_of_each_user(lists) {
            let key = TlogListedKey(list.label);
            let logged = self.records.read(&key)?.unwrap_or_default();
            let is_empty = tlog.size == 0 && new.is_empty();
            let has_list_changed = logged.listed != list.version.listed;
            if has_list_changed || is_empty {
                new.push(list.clone());
            } else if logged != list.version {
                // The log already has this list, but the user's number of account key resets has
                // changed. That number is not part of an entry, so we store it without appending an
                // entry.
                self.records.write(&key, &list.version);
            }
        }

        if !new.is_empty() {
            append(&mut self.records, tlog.size, &new)?;
            tlog.unpublished = new.len() as u64;
            self.records.write(&TlogUnpublishedKey, &UnpublishedLists(new));
        }
        self.records.write(&TlogKey, &tlog);
        Ok(())
    }

    /// Publishes all sequenced entries under their signed `checkpoint` (step 4).
    fn publish(&mut self, size: u64, checkpoint: &str) -> Result<(), CommandError> {
        let mut tlog = self.records.read(&TlogKey)?.unwrap_or_default();
        if size != tlog.sequenced() {
            return Err(Refusal::TlogMoved.into());
        }

        if tlog.unpublished > 0 {
            update_map(&mut self.records)?;
        }

        tlog.size = size;
        tlog.unpublished = 0;
        checkpoint.clone_into(&mut tlog.checkpoint);
        self.records.write(&TlogKey, &tlog);
        Ok(())
    }

    /// Removes the positions below `end` from this shard's queue (step 3).
    fn dequeue(&mut self, end: u64) -> Result<(), CommandError> {
        let queue = self.meta.tlog_queue;
        if end > queue.end.min(queue.start + TLOG_BATCH_MAX as u64) {
            return Err(Refusal::TlogMoved.into());
        }

        for number in queue.start..end {
            // If a split has taken the user out of this shard's range, delete only the position.
            // The account stays marked as queued, so that the new shard queues the user again.
            let owned = self.meta.ownership.owned;
            let Some(user) = queued_user(&mut self.records, number, owned)? else {
                self.records.delete(&TlogQueueKey(number));
                continue;
            };

            self.delete_from_tlog_queue(&user, number);
            let mut account = self.records.read(&AccountRecordKey(&user))?.unwrap_or_default();
            if account.tlog_number == Some(number) {
                account.tlog_number = None;
                self.records.write(&AccountRecordKey(&user), &account);
            }
        }

        self.meta.tlog_queue.start = queue.start.max(end);
        Ok(())
    }
}

/// Returns the user at position `number` of the queue, or `None` if the position is empty or the
/// user is not in the `owned` range.
fn queued_user<S: StateRead>(
    records: &mut Overlay<'_, S>,
    number: u64,
    owned: HashRange,
) -> Result<Option<UserId>, ApplyFault> {
    let hash = records.read(&TlogQueueKey(number))?.map(|QueuedHash(hash)| UserHash(hash));
    let Some(hash) = hash.filter(|hash| owned.contains(*hash)) else { return Ok(None) };
    let user = records.read(&QueuedNameKey(hash, number))?;
    Ok(Some(user.ok_or_else(|| missing(Kind::QueuedName))?))
}

/// Keeps only the newest list of each user. The queues are not read at the same moment, so a user
/// who moves to another shard can be in two of them.
fn newest_of_each_user(lists: &[TlogList]) -> impl Iterator<Item = &TlogList> {
    let mut oldest_first = Vec::from_iter(lists);
    oldest_first.sort_by_key(|list| list.version.position());
    let by_label = oldest_first.into_iter().map(|list| (list.label, list));
    by_label.collect::<BTreeMap<_, _>>().into_values()
}

/// Appends an entry for each of the `lists` to a tree of `size` entries.
fn append<S: StateRead>(
    records: &mut Overlay<'_, S>,
    size: u64,
    lists: &[TlogList],
) -> Result<(), ApplyFault> {
    let mut draft = DraftMap { records, changed: BTreeMap::new() };
    for (index, list) in (size..).zip(lists) {
        let entry = map::put(&mut draft, list.label, list.commitment)?;
        tree::append(draft.records, index, &entry.to_bytes())?;
        draft.records.write(&TlogEntryKey(index), &entry);
    }
    Ok(())
}

/// Moves the unpublished lists into the map.
fn update_map<S: StateRead>(records: &mut Overlay<'_, S>) -> Result<(), ApplyFault> {
    let lists = records.read(&TlogUnpublishedKey)?;
    let UnpublishedLists(lists) = lists.ok_or_else(|| missing(Kind::TlogUnpublished))?;

    for TlogList { label, commitment, version } in lists {
        map::put(records, label, commitment)?;
        records.write(&TlogListedKey(label), &version);
    }

    records.delete(&TlogUnpublishedKey);
    Ok(())
}

/// The published map, plus changes that stay in memory. Each new entry contains the root that the
/// map will have after it, so we must compute that root without changing the stored map.
struct DraftMap<'a, 'b, S> {
    records: &'a mut Overlay<'b, S>,
    changed: BTreeMap<BranchPosition, Branch>,
}

impl<S: StateRead> Branches for DraftMap<'_, '_, S> {
    type Error = ApplyFault;

    fn branch(&mut self, position: &BranchPosition) -> Result<Option<Branch>, ApplyFault> {
        match self.changed.get(position) {
            Some(branch) => Ok(Some(*branch)),
            None => self.records.branch(position),
        }
    }

    fn set_branch(&mut self, position: &BranchPosition, branch: &Branch) -> Result<(), ApplyFault> {
        self.changed.insert(*position, *branch);
        Ok(())
    }
}

impl<S: StateRead> Branches for Overlay<'_, S> {
    type Error = ApplyFault;

    fn branch(&mut self, position: &BranchPosition) -> Result<Option<Branch>, ApplyFault> {
        self.read(&TlogMapKey(*position))
    }

    fn set_branch(&mut self, position: &BranchPosition, branch: &Branch) -> Result<(), ApplyFault> {
        self.write(&TlogMapKey(*position), branch);
        Ok(())
    }
}

impl<S: StateRead> Subtrees for Overlay<'_, S> {
    type Error = ApplyFault;

    fn subtree(&mut self, subtree: Subtree) -> Result<Hash, ApplyFault> {
        let hash = self.read(&TlogTreeKey(subtree))?;
        Ok(hash.ok_or_else(|| missing(Kind::TlogTree))?)
    }

    fn set_subtree(&mut self, subtree: Subtree, hash: Hash) -> Result<(), ApplyFault> {
        self.write(&TlogTreeKey(subtree), &hash);
        Ok(())
    }
}

impl<S: StateRead> Log for Overlay<'_, S> {
    fn entry(&mut self, index: u64) -> Result<Entry, ApplyFault> {
        let entry = self.read(&TlogEntryKey(index))?;
        Ok(entry.ok_or_else(|| missing(Kind::TlogEntry))?)
    }
}

/// Returns a read-only view of the state, and the log's main record.
fn view<S: StateRead>(state: &S) -> Result<(Overlay<'_, S>, Tlog), ApplyFault> {
    let mut records = Overlay::new(state, 0);
    let tlog = records.read(&TlogKey)?.unwrap_or_default();
    Ok((records, tlog))
}

/// The published checkpoint; none before the first one.
pub(crate) fn checkpoint(state: &impl StateRead) -> Result<Option<String>, ApplyFault> {
    let checkpoint = view(state)?.1.checkpoint;
    Ok((!checkpoint.is_empty()).then_some(checkpoint))
}

/// Returns the users at the first `limit` positions of the queue, with their newest lists. Users
/// who have left the shard are skipped. During a restore the queue is reported as empty, because an
/// account may have been restored before its list.
pub(crate) fn queued(state: &impl StateRead, limit: usize) -> Result<TlogQueued, ApplyFault> {
    let mut records = Overlay::new(state, 0);
    let meta = records.read(&MetaKey)?.unwrap_or_default();

    let queue = meta.tlog_queue;
    let last = if meta.origin.is_being_restored() { queue.start } else { queue.end };
    let numbers = queue.start..last.min(queue.start + limit.min(TLOG_BATCH_MAX) as u64);

    let mut lists = Vec::new();
    for number in numbers.clone() {
        let Some(user) = queued_user(&mut records, number, meta.ownership.owned)? else { continue };
        let resets = records.read(&AccountRecordKey(&user))?.unwrap_or_default().resets;
        let list = records.read(&DeviceListKey(&user))?;
        let listed = list.as_ref().map_or_else(Listed::none, DeviceList::listed);
        lists.push((user, ListVersion { resets, listed }));
    }

    Ok(TlogQueued { epoch: meta.origin.epoch(), has_more: numbers.end < last, numbers, lists })
}

/// The head after all sequenced entries, with the proof that it extends the log of `old` entries.
pub(crate) fn head(state: &impl StateRead, old: u64) -> Result<TlogHead, ApplyFault> {
    let (mut records, tlog) = view(state)?;
    let size = tlog.sequenced();
    let epoch = records.read(&MetaKey)?.unwrap_or_default().origin.epoch();

    let root = tree::root(&mut records, size)?;
    let proof = tree::prove_consistency(&mut records, old.min(size), size)?;
    let vrf_key = (size > 0).then_some(tlog.vrf_key);
    Ok(TlogHead { epoch, step: tlog.step, vrf_key, size, root, proof })
}

/// Returns what the published log says about a `label`, which is a user's key in the map, with the
/// proof. Returns `None` before the first checkpoint.
pub(crate) fn proof(
    state: &impl StateRead,
    label: &Hash,
    vrf: &ByteString,
) -> Result<Option<TlogProof>, ApplyFault> {
    let (mut records, Tlog { size, checkpoint, .. }) = view(state)?;
    let Some(last) = size.checked_sub(1) else { return Ok(None) };
    let proof = Proof::of(&mut records, last, checkpoint, label, vrf.clone())?;

    let ListVersion { resets, listed } = records.read(&TlogListedKey(*label))?.unwrap_or_default();
    let listed = (proof.count > 0).then_some(listed);
    Ok(Some(TlogProof { proof: Proof { listed, ..proof }, resets }))
}

/// A tile of hashes (c2sp.org/tlog-tiles); none if the log is too short for it.
pub(crate) fn tile(
    state: &impl StateRead,
    level: u8,
    index: u64,
    width: u64,
) -> Result<Option<Vec<u8>>, ApplyFault> {
    // Each hash of the tile covers 256^level entries. No log reaches level 6, with 2^48 entries.
    let entries_per_hash = if level < 6 { 1 << (8 * level) } else { return Ok(None) };
    let Some(range) = tile_range(index, width) else { return Ok(None) };
    let Some(size) = range.end.checked_mul(entries_per_hash) else { return Ok(None) };

    let (mut records, tlog) = view(state)?;
    if size > tlog.sequenced() {
        return Ok(None);
    }

    let mut tile = Vec::with_capacity(range.clone().count() * 32);
    for index in range {
        tile.extend(records.subtree(Subtree { level: 8 * level, index })?);
    }
    Ok(Some(tile))
}

/// Returns an entry bundle (c2sp.org/tlog-tiles), or `None` if the log is too short for it.
pub(crate) fn entries(
    state: &impl StateRead,
    index: u64,
    width: u64,
) -> Result<Option<Vec<u8>>, ApplyFault> {
    let Some(range) = tile_range(index, width) else { return Ok(None) };
    let (mut records, tlog) = view(state)?;
    if range.end > tlog.sequenced() {
        return Ok(None);
    }

    let mut bundle = Vec::new();
    for index in range {
        let entry = records.entry(index)?.to_bytes();
        // The length prefix is a big-endian `u16`, and an entry has fewer than 256 bytes.
        bundle.extend([0, entry.len().to_le_bytes()[0]]);
        bundle.extend(entry);
    }
    Ok(Some(bundle))
}

/// The indices of the hashes or entries of a tile; `None` if no tile has this `width`.
fn tile_range(index: u64, width: u64) -> Option<std::ops::Range<u64>> {
    let first = index.checked_mul(TILE_WIDTH)?;
    let end = first.checked_add(width)?;
    (1..=TILE_WIDTH).contains(&width).then_some(first..end)
}
