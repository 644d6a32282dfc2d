//! What the log says about a device list.

use oncekey_types::{ByteString, Seq};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::{Hash, hash, vrf};

const VERSION: u8 = 1;

/// What the log records of a device list.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Listed {
    /// The account key that signed the list.
    pub account_key: ByteString,
    /// Position of the list in its chain.
    pub seq: Seq,
    /// Hash of the list.
    pub hash: ByteString,
}

impl Listed {
    /// What the log says about a user who has no device list any more.
    pub fn none() -> Self {
        let none = ByteString(Vec::new());
        Self { account_key: none.clone(), seq: Seq(0), hash: none }
    }

    /// Returns `None` if this is [`none`](Self::none), which stands for no list.
    pub fn as_list(&self) -> Option<&Self> {
        Some(self).filter(|listed| **listed != Self::none())
    }

    /// Returns the commitment that stands for this list in the log:
    ///
    /// ```text
    /// SHA-256(lp("Oncekey v1 tlog") ‖ lp(opening) ‖ lp(u64 seq) ‖ lp(account key) ‖ lp(list hash))
    /// ```
    ///
    /// `lp(x)` is `u16 length ‖ x`, and `opening` is the second half of the user's VRF `output`.
    /// Without the opening, nobody can test a guessed list against the commitment.
    pub fn commitment(&self, output: &vrf::Output) -> Hash {
        let mut hash = Sha256::new();
        let mut lp = |part: &[u8]| {
            // Keys and hashes are shorter than 64 KiB.
            hash.update(u16::try_from(part.len()).unwrap_or(u16::MAX).to_be_bytes());
            hash.update(part);
        };

        lp(b"Oncekey v1 tlog");
        lp(&output[32..]);
        lp(&self.seq.0.to_be_bytes());
        lp(&self.account_key.0);
        lp(&self.hash.0);
        hash.finalize().into()
    }
}

/// How a user's device list compares with the one in the log. Servers and clients share this rule:
/// servers send no proof that would be a contradiction, so clients can treat every contradiction as
/// misbehaviour.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Agreement {
    /// The log has exactly this list, or neither side has a list.
    Same,
    /// The log has no list of the user, or an earlier one of the same account key.
    LogBehind,
    /// The log has a list that the one shown does not continue.
    Contradiction,
}

impl Agreement {
    /// Compares the list that is `logged` with the one that is `shown`; `None` stands for a user
    /// without a list.
    pub fn between(logged: Option<&Listed>, shown: Option<&Listed>) -> Self {
        match (logged, shown) {
            _ if logged == shown => Self::Same,
            (None, _) => Self::LogBehind,
            (Some(logged), Some(shown))
                if logged.account_key == shown.account_key && logged.seq < shown.seq =>
            {
                Self::LogBehind
            }
            (Some(_), _) => Self::Contradiction,
        }
    }
}

/// A leaf of the map, which commits to the newest device list of one user.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Leaf {
    /// Identifies the user. It is the first half of the VRF output for the user's name.
    pub label: Hash,
    /// How many entries of the log have this label.
    pub count: u32,
    /// See [`Listed::commitment`].
    pub commitment: Hash,
}

impl Leaf {
    pub const BYTES: usize = 68;

    pub fn to_bytes(&self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        bytes[..32].copy_from_slice(&self.label);
        bytes[32..36].copy_from_slice(&self.count.to_be_bytes());
        bytes[36..].copy_from_slice(&self.commitment);
        bytes
    }

    /// Returns `None` unless there are exactly [`BYTES`](Self::BYTES) bytes.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (label, rest) = bytes.split_first_chunk()?;
        let (count, commitment) = rest.split_first_chunk()?;
        let count = u32::from_be_bytes(*count);
        let commitment = commitment.try_into().ok()?;
        Some(Self { label: *label, count, commitment })
    }

    /// `SHA-256(0x00 ‖ label ‖ u32 count ‖ commitment)`
    pub(crate) fn hash(&self) -> Hash {
        hash(0, &[&self.to_bytes()])
    }
}

/// One entry of the log: `u8 1 ‖ label[32] ‖ u32 count ‖ commitment[32] ‖ map_root[32]`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Entry {
    /// The leaf that this entry has put into the map.
    pub leaf: Leaf,
    /// The root of the map with that leaf in it.
    pub map_root: Hash,
}

impl Entry {
    pub const BYTES: usize = 1 + Leaf::BYTES + 32;

    pub fn to_bytes(&self) -> [u8; Self::BYTES] {
        let mut bytes = [VERSION; Self::BYTES];
        bytes[1..=Leaf::BYTES].copy_from_slice(&self.leaf.to_bytes());
        bytes[1 + Leaf::BYTES..].copy_from_slice(&self.map_root);
        bytes
    }

    /// Returns `None` if `bytes` are not an entry of this version.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (&version, rest) = bytes.split_first()?;
        if version != VERSION {
            return None;
        }

        let (leaf, map_root) = rest.split_at_checked(Leaf::BYTES)?;
        Some(Self { leaf: Leaf::from_bytes(leaf)?, map_root: map_root.try_into().ok()? })
    }
}
