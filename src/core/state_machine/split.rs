//! Moves users from one shard, the *source*, to a new one, the *target*, while both serve (ADR 18).
//!
//! The users move in the order of their hashes, in short *rounds*:
//!
//! 1. The source applies a [`Release`](crate::command::Release). From then on it refuses commands
//!    and queries for these users. Their records do not change any more, except that chunks of
//!    used keys are deleted when their retries expire.
//! 2. An [`Export`] reads their records from a consistent view of the source that includes the
//!    release, and cuts them into *parts*.
//! 3. The target applies each part as an [`Ingest`]. With the last one it adopts the users: their
//!    keys, counts, limits and retries change owner in one entry.
//! 4. The next `Release` tells the source that they are adopted, and it forgets them.
//!
//! The source releases more users only when the target has adopted all earlier ones. The target
//! adopts a range of users only if it lies within this split, and begins exactly where the target's
//! own range ends. The bounds of both shards' ranges only ever increase. So a user has at most one
//! owner, and the source keeps a user's records until the target owns that user. Each step may be
//! repeated at any later time, and two leaders may take steps at once. After a crash, the next step
//! follows from the two shards' ranges.
//!
//! A shard checks its range in the same state in which it applies a command or answers a query, so
//! routing is only a hint. Clients, transparency logs and backups do not depend on which shard has
//! a user.
//!
//! The stored results of recent fetches move with their user, so that retries get the same keys.
//! They are found through links from the user's account. There is no such link if the fetch took no
//! key, or if the user has been erased since. A retry of such a fetch therefore counts as a new
//! one.

use std::collections::{BTreeSet, HashMap};

use oncekey_types::{HashRange, LogIndex, UserId};

pub use crate::retry::Retry;
use crate::{
    ApplyFault, codec,
    command::{Ingest, Inherited, RawRecord},
    digest::{self, UserTag},
    ownership::Ownership,
    query::read,
    record::{
        Key as _, Kind, Value as _,
        account::Account,
        corrupt,
        idempotency::{IdempotencyRecord, IdempotencyRecordKey, Taken},
        meta::{Meta, MetaKey},
        missing,
        scan::{self, Scan},
    },
    retry::Issued,
    state::{Changes, KeyRange, Record, StateScan},
};

/// A part ends once it has this many bytes. Even if its last record is the largest possible one,
/// the part still fits in a log entry.
pub const PART_BYTES: usize = 768 * 1024;
/// Reading this many bytes of idempotency records takes about as long as moving one byte.
const READ_BYTES_PER_MOVED: usize = 4;

/// Returns the initial state of a target that will adopt the users in `range`. A target cannot
/// start empty, because a shard with an empty state owns all users.
pub fn new_target(range: HashRange) -> Changes {
    let mut value = Vec::new();
    Meta { ownership: Ownership::NOBODY, to_adopt: range, ..Meta::default() }.append_to(&mut value);
    Changes(vec![(MetaKey.to_bytes(), Some(value))])
}

/// Returns the key ranges of the users whom another shard has adopted. A replica may delete them
/// without a log entry, once its state with this [`kept_from`](Ownership::kept_from) is durable.
pub fn adopted_keys(kept_from: u64) -> Vec<KeyRange> {
    scan::keys_of_users(HashRange { start: 0, end: kept_from }).collect()
}

/// Returns the hash at which the next round through `range` should end: after this number of
/// `users`, or at the end of the range.
///
/// The users in a round are unavailable until all its parts have arrived. So the round ends earlier
/// if it would have more than `bytes` of one kind of record, and a user who has that much moves
/// alone.
///
/// # Errors
///
/// Returns an [`ApplyFault`] if the state cannot be read.
pub fn end_of_round(
    state: &impl StateScan,
    range: HashRange,
    users: usize,
    bytes: usize,
) -> Result<u64, ApplyFault> {
    // A round can end right after any user, so collect these possible ends. Read one more user than
    // requested: if there is none, the round takes the rest of the range.
    let mut accounts = Scan::of([scan::keys(Kind::Account, range)]);
    let mut ends = Vec::new();
    while ends.len() <= users
        && let Some(hash) = accounts.next(state)?.and_then(|(key, _)| scan::hash_in(&key))
    {
        ends.push(u64::from(hash.0) + 1);
    }
    let mut end = if ends.len() > users { ends[users.saturating_sub(1)] } else { range.end };

    // Shorten the round to end before the user at whom a kind of record exceeds `bytes`, but always
    // include the first user.
    let after_first = ends.first().copied().unwrap_or(end);
    for kind in Kind::ALL.into_iter().filter(|kind| kind.is_of_user()) {
        let mut records = Scan::of([scan::keys(kind, HashRange { end, ..range })]);
        let mut sum = 0;
        while let Some((key, value)) = records.next(state)? {
            sum += key.len() + value.len();
            if let Some(hash) = scan::hash_in(&key).filter(|_| sum > bytes) {
                end = after_first.max(hash.0.into()).min(end);
                break;
            }
        }
    }

    Ok(end)
}

/// Reads the released users of a source, part by part. It keeps one part and the users' retries in
/// memory.
///
/// Every call must pass the same, unchanged state. Otherwise a retry and the chunk of keys that it
/// refers to could expire between two calls, and only one of them would be exported.
#[derive(Debug)]
pub struct Export {
    meta: Meta,
    index: LogIndex,
    /// A part ends when it has this many bytes. It may change between parts, and must be at most
    /// [`PART_BYTES`].
    pub part_bytes: usize,
    /// The offset of the next part; none after the last.
    offset: Option<u64>,
    records: Scan,
    /// The exported users who have fetches that can still be retried.
    fetched: HashMap<UserTag, UserId>,
    /// The numbers of the idempotency records that have such fetches, and have not been read yet.
    linked: BTreeSet<u64>,
    /// The fetches that have been found but not yet put into a part, newest first.
    retries: Vec<Retry>,
    cost: usize,
}

impl Export {
    /// Begins an export from `state`, whose last applied entry has this `index`. The parts have
    /// about `part_bytes`, which must be at most [`PART_BYTES`]. Returns `None` if the state has no
    /// released users.
    ///
    /// # Errors
    ///
    /// Returns an [`ApplyFault`] if the meta record cannot be read or is corrupt.
    pub fn of(
        state: &impl StateScan,
        index: LogIndex,
        part_bytes: usize,
    ) -> Result<Option<Self>, ApplyFault> {
        let meta = read(state, &MetaKey)?.unwrap_or_default();
        let range = meta.ownership.released();
        if range.is_empty() {
            return Ok(None);
        }

        Ok(Some(Self {
            meta,
            index,
            part_bytes,
            offset: Some(0),
            records: Scan::of(scan::keys_of_users(range)),
            fetched: HashMap::new(),
            linked: BTreeSet::new(),
            retries: Vec::new(),
            cost: 0,
        }))
    }

    /// Returns the work done so far, as the number of bytes that could be moved in the same time.
    pub fn cost(&self) -> usize {
        self.cost
    }

    /// Returns the next part, or `None` after the last.
    ///
    /// # Errors
    ///
    /// Returns an [`ApplyFault`] if a record cannot be read, is corrupt or is missing.
    pub fn next_part(&mut self, state: &impl StateScan) -> Result<Option<Ingest>, ApplyFault> {
        let Some(offset) = self.offset else { return Ok(None) };
        let Meta { time, version, origin, is_used, ownership, .. } = self.meta;
        let mut part = Ingest {
            range: ownership.released(),
            index: self.index,
            offset,
            records: Vec::new(),
            retries: Vec::new(),
            queued_for_tlog: Vec::new(),
            adopt: None,
        };

        // An export first sends the users' records. Then it reads the idempotency records that
        // their accounts link to, and sends the retries from these, oldest first. The last part
        // tells the target to adopt the users.
        let mut bytes = 0;
        while bytes < self.part_bytes && part.adopt.is_none() {
            if let Some(record) = self.records.next(state)? {
                bytes += self.add_record(record, &mut part)?;
            } else if let Some(number) = self.linked.pop_last() {
                self.read_retries(state, number)?;
            } else if let Some(retry) = self.retries.pop() {
                bytes += codec::size(&retry);
                part.retries.push(retry);
            } else {
                part.adopt = Some(Inherited { time, version, origin, is_used });
            }
        }

        self.cost += bytes;
        self.offset = part.adopt.is_none().then_some(part.end_offset());
        Ok(Some(part))
    }

    /// Adds a record to `part`, and returns by how many bytes the part has grown. A user's
    /// positions in the source's queues are stripped, because the target has queues of its own.
    fn add_record(
        &mut self,
        (key, mut value): Record,
        part: &mut Ingest,
    ) -> Result<usize, ApplyFault> {
        if Kind::of(&key) == Some(Kind::QueuedName) {
            return Ok(0);
        }

        let mut bytes = 0;
        if Kind::of(&key) == Some(Kind::Account) {
            let user = scan::user_in(&key);
            let user = user.ok_or_else(|| corrupt(Kind::Account, "key", "is malformed"))?;
            let mut account = Account::from_bytes(&value)?;

            if account.tlog_number.take().is_some() {
                bytes += codec::size(&user);
                part.queued_for_tlog.push(user.clone());
            }

            let last_fetch = account.last_fetch.take();
            let has_retries = self.follow(last_fetch);
            if has_retries {
                self.fetched.insert(digest::user(&user), user);
            }

            value.clear();
            account.append_to(&mut value);
        }

        let record = RawRecord { key, value };
        bytes += codec::size(&record);
        part.records.push(record);
        Ok(bytes)
    }

    /// Notes that the idempotency record at the end of `link` must be read. Returns whether that
    /// record still exists.
    fn follow(&mut self, link: Option<u64>) -> bool {
        let link = link.filter(|number| *number >= self.meta.idempotency_queue.head);
        if let Some(number) = link {
            self.linked.insert(number);
        }
        link.is_some()
    }

    /// Takes the retries of the released users from one idempotency record. Links point to older
    /// records, so going from the newest to the oldest reads each only once.
    fn read_retries(&mut self, state: &impl StateScan, number: u64) -> Result<(), ApplyFault> {
        let value = state.get(&IdempotencyRecordKey(number).to_bytes())?;
        let value = value.ok_or_else(|| missing(Kind::Idempotency))?;
        self.cost += value.len() / READ_BYTES_PER_MOVED;
        let record = IdempotencyRecord::from_bytes(&value)?;

        for (tag, Taken { params, issued, previous }) in
            record.tags.into_iter().zip(record.taken).rev()
        {
            let user = self.fetched.get(&params.user).cloned();
            let Some(user) = user.filter(|_| issued.iter().any(Issued::has_key)) else { continue };

            // This is the account's first fetch. Any older one belongs to an erased user who had
            // the same name.
            if previous.is_none() {
                self.fetched.remove(&params.user);
            }

            self.follow(previous.filter(|previous| *previous < number));
            self.retries.push(Retry { user, tag, params, issued });
        }
        Ok(())
    }
}
