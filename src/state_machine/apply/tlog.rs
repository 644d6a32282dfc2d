//! The transparency log of the shard's device lists.
//!
//! Every accepted list puts its user into a queue. The leader takes users from it and sequences the next entries
//! ([`TlogStep::Sequence`]), has the new head cosigned, and publishes it ([`TlogStep::Publish`]). If it fails in
//! between, the next leader signs the same head, so witnesses never see a fork.

use oncekey_tlog::{
    Entry, Hash, Listed, Log, Proof,
    map::{self, Branch, Branches, Place},
    tree::{self, Subtree, Subtrees},
};
use oncekey_types::{ByteString, UserId, limits::TLOG_BATCH_MAX};

use super::{CommandError, Machine, overlay::Overlay};
use crate::{
    ApplyFault,
    command::{DeviceList, TlogList, TlogStep},
    outcome::{Outcome, Refusal, TlogHead, TlogProof, TlogQueued},
    record::{
        Kind,
        account::{Account, AccountKey, DeviceListKey},
        meta::MetaKey,
        missing,
        tlog::{Tlog, TlogEntryKey, TlogKey, TlogListedKey, TlogMapKey, TlogQueueKey, TlogTreeKey},
    },
    state::StateRead,
};

/// Hashes in a full tile, and entries in a full bundle.
const TILE_WIDTH: u64 = 256;

impl<S: StateRead> Machine<'_, S> {
    /// Notes that the device list of `user` has changed. The caller writes the account.
    pub(super) fn queue_for_tlog(&mut self, user: &UserId, account: &mut Account) {
        if std::mem::replace(&mut account.is_queued_for_tlog, true) {
            return;
        }
        let queue = &mut self.meta.tlog_queue;
        queue.end += 1;
        self.records.write(&TlogQueueKey(queue.end - 1), user);
    }

    /// Gives the log an entry if nobody was ever queued: a log without entries proves nothing, not even that a user has
    /// no list. The caller writes the account.
    pub(super) fn start_tlog(&mut self, user: &UserId, account: &mut Account) {
        if self.meta.tlog_queue.end == 0 {
            self.queue_for_tlog(user, account);
        }
    }

    pub(super) fn advance_tlog(&mut self, step: &TlogStep) -> Result<Outcome, CommandError> {
        let mut tlog = self.records.read(&TlogKey)?.unwrap_or_default();
        match step {
            TlogStep::Sequence { vrf_key, first, lists } => {
                let queue = self.meta.tlog_queue;
                let end = first.saturating_add(lists.len() as u64);
                let is_next = *first == queue.start && end <= queue.end;
                if !is_next || !tlog.unpublished.is_empty() || lists.len() > TLOG_BATCH_MAX {
                    return Err(Refusal::TlogMoved.into());
                }
                if tlog.vrf_key != *vrf_key && tlog.vrf_key != Hash::default() {
                    return Err(Refusal::TlogOtherSecret.into());
                }
                tlog.vrf_key = *vrf_key;
                self.meta.tlog_queue.start = end;
                for (number, list) in (*first..).zip(lists) {
                    self.sequence(number, list, &mut tlog)?;
                }
            }
            TlogStep::Publish { size, checkpoint } => {
                if *size != tlog.size + tlog.unpublished.len() as u64 {
                    return Err(Refusal::TlogMoved.into());
                }
                append_unpublished(&mut self.records, &mut tlog)?;
                tlog.checkpoint.clone_from(checkpoint);
            }
        }
        self.records.write(&TlogKey, &tlog);
        Ok(Outcome::TlogAdvanced)
    }

    /// Takes the user with this `number` from the queue. If the user has another list by now, the next step gets
    /// that one.
    fn sequence(
        &mut self,
        number: u64,
        list: &TlogList,
        tlog: &mut Tlog,
    ) -> Result<(), ApplyFault> {
        let key = TlogQueueKey(number);
        let user = self.records.read(&key)?.ok_or_else(|| missing(Kind::TlogQueue))?;
        self.records.delete(&key);
        let mut account = self.records.read(&AccountKey(&user))?.unwrap_or_default();
        account.is_queued_for_tlog = false;
        let current = listed(self.stored_list(&user, &account)?.as_ref());
        if current != list.listed {
            self.queue_for_tlog(&user, &mut account);
        } else if self.records.read(&TlogListedKey(list.label))?.unwrap_or_else(Listed::none)
            != current
            || tlog.size + tlog.unpublished.len() as u64 == 0
        {
            tlog.unpublished.push(list.clone());
        }
        self.records.write(&AccountKey(&user), &account);
        Ok(())
    }
}

/// What the log says about a user with this device list.
fn listed(list: Option<&DeviceList>) -> Listed {
    list.map_or_else(Listed::none, DeviceList::listed)
}

fn append_unpublished<S: StateRead>(
    records: &mut Overlay<'_, S>,
    tlog: &mut Tlog,
) -> Result<(), ApplyFault> {
    for TlogList { label, commitment, listed } in std::mem::take(&mut tlog.unpublished) {
        let entry = map::put(records, label, commitment)?;
        tree::append(records, tlog.size, &entry.to_bytes())?;
        records.write(&TlogEntryKey(tlog.size), &entry);
        records.write(&TlogListedKey(label), &listed);
        tlog.size += 1;
    }
    Ok(())
}

impl<S: StateRead> Branches for Overlay<'_, S> {
    type Error = ApplyFault;

    fn branch(&mut self, place: &Place) -> Result<Option<Branch>, ApplyFault> {
        self.read(&TlogMapKey(*place))
    }

    fn set_branch(&mut self, place: &Place, branch: &Branch) -> Result<(), ApplyFault> {
        self.write(&TlogMapKey(*place), branch);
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

/// A read-only view of the log, with the unpublished entries if it must have `size` entries.
fn view<S: StateRead>(state: &S, size: u64) -> Result<(Overlay<'_, S>, Tlog), ApplyFault> {
    let mut records = Overlay::new(state, 0);
    let mut tlog = records.read(&TlogKey)?.unwrap_or_default();
    if size > tlog.size {
        append_unpublished(&mut records, &mut tlog)?;
    }
    Ok((records, tlog))
}

/// The published checkpoint; none before the first one.
pub(crate) fn checkpoint(state: &impl StateRead) -> Result<Option<String>, ApplyFault> {
    let checkpoint = view(state, 0)?.1.checkpoint;
    Ok((!checkpoint.is_empty()).then_some(checkpoint))
}

/// The next users in the queue, with their newest lists. Nobody while entries wait to be published.
pub(crate) fn queued(state: &impl StateRead) -> Result<TlogQueued, ApplyFault> {
    let (mut records, tlog) = view(state, 0)?;
    let queue = records.read(&MetaKey)?.unwrap_or_default().tlog_queue;
    let end = match tlog.unpublished.is_empty() {
        true => queue.end.min(queue.start + TLOG_BATCH_MAX as u64),
        false => queue.start,
    };
    let mut lists = Vec::new();
    for number in queue.start..end {
        let user = records.read(&TlogQueueKey(number))?.ok_or_else(|| missing(Kind::TlogQueue))?;
        let list = records.read(&DeviceListKey(&user))?;
        lists.push((user, listed(list.as_ref())));
    }
    Ok(TlogQueued { first: queue.start, lists })
}

/// The head after all sequenced entries, with the proof that it extends the log of `old` entries.
pub(crate) fn head(state: &impl StateRead, old: u64) -> Result<TlogHead, ApplyFault> {
    let (mut records, Tlog { vrf_key, size, .. }) = view(state, u64::MAX)?;
    let root = tree::root(&mut records, size)?;
    let proof = tree::prove_consistency(&mut records, old.min(size), size)?;
    let vrf_key = (size > 0).then_some(vrf_key);
    Ok(TlogHead { vrf_key, size, root, proof })
}

/// What the published log says about a label; none before the first checkpoint.
pub(crate) fn proof(
    state: &impl StateRead,
    label: &Hash,
    vrf: &ByteString,
) -> Result<Option<TlogProof>, ApplyFault> {
    let (mut records, Tlog { size, checkpoint, unpublished, .. }) = view(state, 0)?;
    let Some(last) = size.checked_sub(1) else { return Ok(None) };
    let proof = Proof::of(&mut records, last, checkpoint, label, vrf.clone())?;
    let proof = Proof { listed: records.read(&TlogListedKey(*label))?, ..proof };
    let unpublished = unpublished.into_iter().find(|list| list.label == *label);
    Ok(Some(TlogProof { proof, unpublished: unpublished.map(|list| list.listed) }))
}

/// A tile of hashes (c2sp.org/tlog-tiles); none if the log is too short for it.
pub(crate) fn tile(
    state: &impl StateRead,
    level: u8,
    (index, width): (u64, u64),
) -> Result<Option<Vec<u8>>, ApplyFault> {
    // No log has 2^48 entries.
    let entries = if level < 6 { 1 << (8 * level) } else { return Ok(None) };
    let Some(places) = places(index, width) else { return Ok(None) };
    let Some(size) = places.end.checked_mul(entries) else { return Ok(None) };
    let (mut records, tlog) = view(state, size)?;
    if size > tlog.size {
        return Ok(None);
    }
    let mut tile = Vec::with_capacity(places.clone().count() * 32);
    for index in places {
        tile.extend(records.subtree(Subtree { level: 8 * level, index })?);
    }
    Ok(Some(tile))
}

/// A bundle of entries, each after its length (c2sp.org/tlog-tiles); none if the log is too short for it.
pub(crate) fn entries(
    state: &impl StateRead,
    (index, width): (u64, u64),
) -> Result<Option<Vec<u8>>, ApplyFault> {
    let Some(places) = places(index, width) else { return Ok(None) };
    let (mut records, tlog) = view(state, places.end)?;
    if places.end > tlog.size {
        return Ok(None);
    }
    let mut bundle = Vec::new();
    for index in places {
        let entry = records.entry(index)?.to_bytes();
        bundle.extend([0, entry.len().to_le_bytes()[0]]);
        bundle.extend(entry);
    }
    Ok(Some(bundle))
}

/// The hashes or entries of a tile, if it can have so many.
fn places(index: u64, width: u64) -> Option<std::ops::Range<u64>> {
    let first = index.checked_mul(TILE_WIDTH)?;
    let end = first.checked_add(width)?;
    (1..=TILE_WIDTH).contains(&width).then_some(first..end)
}
