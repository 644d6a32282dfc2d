//! Deletes the used keys of erased accounts, and what is left of their pools, in the background.
//!
//! An account can have more used keys than one log entry may delete, and only a scan finds them. So
//! an erasure just marks the account. The shard's leader then scans a consistent view with a
//! [`Sweeper`], and proposes what it finds in [`Sweep`] commands, one after the other.
//!
//! The mark is deleted last, and is a record of the user, so the work survives a crash, a split and
//! a restore. Nothing is ever written for an erased account, so a late or repeated command is
//! harmless.

use oncekey_types::ByteString;

use crate::{
    ApplyFault,
    command::Sweep,
    digest::PreKeyTag,
    query::read,
    record::{
        Key as _, Kind, Value as _, corrupt,
        meta::MetaKey,
        pool::PreKeyChunkKey,
        scan::{self, Scan},
        used_keys::{AccountTag, Unswept, UsedKeyKey},
    },
    state::{StateRead, StateScan},
};

/// The number of records that one command deletes. That takes about as long as a large publish.
const RECORDS_MAX: usize = 1024;
/// A command is also full once its records have this many bytes, which every replica must read.
const BYTES_MAX: usize = 1024 * 1024;

/// Whether the shard has erased accounts to sweep.
///
/// # Errors
///
/// Returns an [`ApplyFault`] if the meta record cannot be read or is corrupt.
pub fn is_due(state: &impl StateRead) -> Result<bool, ApplyFault> {
    let meta = read(state, &MetaKey)?.unwrap_or_default();

    // The target of a split does not own the accounts that are still arriving.
    let is_settled = !meta.origin.is_being_restored() && meta.ingest.is_none();
    Ok(is_settled && meta.sweeps.swept < meta.sweeps.marked)
}

/// Makes the commands of one sweep. Every call must pass the same, unchanged state.
#[derive(Debug)]
pub struct Sweeper {
    marks: Scan,
    /// The records of the account that is being swept.
    account: Scan,
    /// The number of marks that the shard has ever had; `None` after the last command.
    marked: Option<u64>,
}

impl Sweeper {
    /// Begins a sweep of `state`, or returns `None` unless one [is due](is_due).
    ///
    /// # Errors
    ///
    /// Returns an [`ApplyFault`] if the meta record cannot be read or is corrupt.
    pub fn of(state: &impl StateRead) -> Result<Option<Self>, ApplyFault> {
        let meta = read(state, &MetaKey)?.unwrap_or_default();
        Ok(is_due(state)?.then(|| Self {
            marks: Scan::of([scan::keys(Kind::Unswept, meta.ownership.owned)]),
            account: Scan::of([]),
            marked: Some(meta.sweeps.marked),
        }))
    }

    /// Returns the next command, or `None` after the last. Propose it only once the previous one
    /// was applied.
    ///
    /// # Errors
    ///
    /// Returns an [`ApplyFault`] if a record cannot be read or is corrupt.
    pub fn next(&mut self, state: &impl StateScan) -> Result<Option<Sweep>, ApplyFault> {
        let Some(marked) = self.marked else { return Ok(None) };

        let mut keys = Vec::new();
        let mut bytes = 0;
        while keys.len() < RECORDS_MAX && bytes < BYTES_MAX {
            if let Some((key, value)) = self.account.next(state)? {
                bytes += value.len();
                keys.push(ByteString(key));
            } else if let Some((key, mark)) = self.marks.next(state)? {
                self.account = records_of(key, &Unswept::from_bytes(&mark)?)?;
            } else {
                self.marked = None;
                return Ok(Some(Sweep { keys, completes: marked }));
            }
        }
        Ok(Some(Sweep { keys, completes: 0 }))
    }
}

/// Scans the chunks and used keys of the account with this `mark`, and then the mark's own `key`.
fn records_of(key: Vec<u8>, mark: &Unswept) -> Result<Scan, ApplyFault> {
    let account = AccountTag::in_key(&key);
    let account = account.ok_or_else(|| corrupt(Kind::Unswept, "key", "is malformed"))?;

    let used_key = |byte| UsedKeyKey(account, PreKeyTag([byte; _])).to_bytes();
    let after = |key: &[u8]| [key, &[0]].concat();
    let after_mark = after(&key);
    Ok(Scan::of([
        PreKeyChunkKey::up_to(mark.user, mark.last_installation),
        used_key(0)..after(&used_key(0xff)),
        key..after_mark,
    ]))
}
