//! What nodes report about themselves.

use std::fmt;

use oncekey_types::limits;
use serde::{Deserialize, Serialize};

use crate::cluster::version::NodeVersions;

/// The addresses of a node.
///
/// This type is in the middle of greetings, Raft memberships, the cluster's state and the identity
/// file. So it cannot gain a field; append one to the node's report or to the cluster's state.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Member {
    /// Address for other nodes, `host:port`.
    pub peer: String,
    /// Address for clients, `host:port` or a URL.
    pub public: String,
}

impl Member {
    /// Refuses addresses that are too long to store or unsafe to print.
    pub(crate) fn check(&self) -> Result<(), String> {
        check_strings([&self.peer, &self.public])
    }
}

/// Refuses strings that are too long or contain control characters.
fn check_strings<const N: usize>(strings: [&String; N]) -> Result<(), String> {
    const MAX: usize = limits::NODE_TEXT_MAX_BYTES;
    let is_valid = |string: &&String| string.len() <= MAX && !string.chars().any(char::is_control);
    if !strings.iter().all(is_valid) {
        return Err(format!("an address or a label is longer than {MAX} bytes or unprintable"));
    }
    Ok(())
}

/// A random number that identifies a data folder. It tells a node's original disk from an empty one
/// under the same node id; see `identity`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Incarnation(pub(crate) u64);

/// What a node sends to the membership group when it starts.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Announcement {
    pub(crate) member: Member,
    pub(crate) incarnation: Incarnation,
    pub(crate) info: NodeInfo,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct NodeInfo {
    pub(crate) location: Location,
    /// The release that the node runs.
    pub(crate) program: String,
    pub(crate) versions: NodeVersions,
}

impl NodeInfo {
    /// Refuses labels that are too long to store or unsafe to print.
    pub(crate) fn check(&self) -> Result<(), String> {
        check_strings([&self.location.region, &self.location.zone, &self.program])
    }
}

/// Where a node is, as its operator labels it. Labels may be empty.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct Location {
    /// For example a data centre.
    pub region: String,
    /// For example a part of a data centre with its own power supply.
    pub zone: String,
}

/// Versions of the peer protocol that a node speaks. Never reuse a number.
///
/// Two nodes connect if their ranges overlap, so that a cluster can be upgraded node by node. A
/// release raises `oldest` when it stops speaking to an earlier one. A new request or an appended
/// field needs no new number.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Protocols {
    /// This field comes first in every greeting, in all versions.
    pub newest: u32,
    pub oldest: u32,
}

impl Protocols {
    /// The newest version that both speak.
    pub(crate) fn agree(self, other: Self) -> Option<u32> {
        let newest = self.newest.min(other.newest);
        (newest >= self.oldest.max(other.oldest)).then_some(newest)
    }
}

impl Default for Protocols {
    fn default() -> Self {
        Self { newest: 13, oldest: 13 }
    }
}

impl fmt::Display for Protocols {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.newest == self.oldest {
            write!(f, "{}", self.newest)
        } else {
            write!(f, "{} to {}", self.oldest, self.newest)
        }
    }
}
