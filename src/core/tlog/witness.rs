//! A witness that checks every entry of a log before it cosigns (c2sp.org/tlog-witness).

use std::{collections::HashMap, convert::Infallible, str::FromStr};

use base64::{Engine as _, engine::general_purpose::STANDARD};

use crate::{
    Entry, Hash, Log, Note, NoteError,
    map::{self, Branch, BranchPosition, Branches},
    tree::{self, Subtree, Subtrees},
};

/// Maximum number of hashes in a consistency proof.
const PROOF_MAX: usize = 63;

/// The body of an `add-checkpoint` request, with which a log asks a witness to cosign.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AddCheckpoint {
    /// Size of the log when the witness last cosigned it, as far as the log knows.
    pub old: u64,
    /// The consistency proof from that size.
    pub proof: Vec<u8>,
    pub note: Note,
}

impl FromStr for AddCheckpoint {
    type Err = NoteError;

    fn from_str(body: &str) -> Result<Self, NoteError> {
        let malformed = || {
            NoteError::Malformed("the request must begin with the old size and a consistency proof")
        };
        let (head, note) = body.split_once("\n\n").ok_or_else(malformed)?;
        let mut lines = head.split('\n');

        // The first line has the old size, in canonical form.
        let old = lines.next().and_then(|line| line.strip_prefix("old ")).ok_or_else(malformed)?;
        let size = old.parse().ok().filter(|size: &u64| size.to_string() == old);
        let old = size.ok_or_else(malformed)?;

        // Each further line has one hash of the proof.
        let hashes = lines.map(|line| STANDARD.decode(line).ok().filter(|hash| hash.len() == 32));
        let hashes: Vec<_> = hashes.collect::<Option<_>>().ok_or_else(malformed)?;
        if hashes.len() > PROOF_MAX {
            return Err(malformed());
        }

        Ok(Self { old, proof: hashes.concat(), note: note.parse()? })
    }
}

/// Why a witness does not cosign. The log may be misbehaving.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Refused {
    #[error("the checkpoint does not extend the log that was cosigned before")]
    NotConsistent,
    #[error("entry {0} does not follow from those before it")]
    EntryMismatch(u64),
}

/// A copy of a whole log in memory, which takes about 500 bytes for each user.
///
/// A consistency proof shows only that entries were appended. By replaying each entry on its own
/// copy of the map, a witness also verifies that the entry changes no leaf but the one it names.
#[derive(Clone, Default)]
pub struct Replay {
    branches: HashMap<BranchPosition, Branch>,
    subtrees: HashMap<Subtree, Hash>,
    entries: Vec<Entry>,
}

impl Replay {
    pub fn size(&self) -> u64 {
        self.entries.len() as u64
    }

    pub fn root(&mut self) -> Hash {
        let size = self.size();
        let Ok(root) = tree::root(self, size);
        root
    }

    /// Appends an entry for a new device list, and returns it.
    pub fn append(&mut self, label: Hash, commitment: Hash) -> Entry {
        let Ok(entry) = map::put(self, label, commitment);
        let Ok(()) = tree::append(self, self.size(), &entry.to_bytes());
        self.entries.push(entry);
        entry
    }

    /// Replays the next entry of the log, and checks that it follows from the earlier ones.
    ///
    /// # Errors
    ///
    /// Returns [`Refused::EntryMismatch`] if the entry's count or map root is wrong. This copy then
    /// differs from the log and must be discarded.
    pub fn apply(&mut self, entry: &Entry) -> Result<(), Refused> {
        let index = self.size();
        let recomputed = self.append(entry.leaf.label, entry.leaf.commitment);
        if recomputed == *entry { Ok(()) } else { Err(Refused::EntryMismatch(index)) }
    }
}

impl Branches for Replay {
    type Error = Infallible;

    fn branch(&mut self, position: &BranchPosition) -> Result<Option<Branch>, Infallible> {
        Ok(self.branches.get(position).copied())
    }

    fn set_branch(&mut self, position: &BranchPosition, branch: &Branch) -> Result<(), Infallible> {
        self.branches.insert(*position, *branch);
        Ok(())
    }
}

impl Subtrees for Replay {
    type Error = Infallible;

    fn subtree(&mut self, subtree: Subtree) -> Result<Hash, Infallible> {
        Ok(self.subtrees[&subtree])
    }

    fn set_subtree(&mut self, subtree: Subtree, hash: Hash) -> Result<(), Infallible> {
        self.subtrees.insert(subtree, hash);
        Ok(())
    }
}

impl Log for Replay {
    fn entry(&mut self, index: u64) -> Result<Entry, Infallible> {
        Ok(self.entries[usize::try_from(index).unwrap_or(usize::MAX)])
    }
}
