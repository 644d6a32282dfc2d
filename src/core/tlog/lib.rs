//! Key transparency for device lists: formats, proofs and their verification.
//!
//! Key transparency keeps the servers from showing one device list to a user and another to that
//! user's contacts. It has four parts:
//!
//! - **The log** is an append-only Merkle [tree] (RFC 6962, with the formats of c2sp.org). A
//!   cluster has one, and appends an [`Entry`] when a user's device list has changed.
//! - **The [map]** is a Merkle prefix tree with the newest list of each user. Each entry contains
//!   the root of the map, so the log's last entry commits to all current lists.
//! - **Witnesses** cosign a [`Checkpoint`] of the log only if it extends the previous one. So all
//!   clients that require a quorum of cosignatures see the same log.
//! - **A [`vrf`]** hides the names of users. It maps each name to exactly one *label*, which only
//!   the servers can compute, and which is the user's key in the map.
//!
//! A server sends a [`Proof`] with a device list. The client checks it with [`Proof::verify`],
//! against the [`TlogPolicy`] that came with the application.
//!
//! ```
//! use oncekey_tlog::{Listed, Proof, ProofError, TlogPolicy};
//! use oncekey_types::{UnixSeconds, UserId};
//!
//! fn is_in_log(
//!     user: &UserId,
//!     shown: &Listed,
//!     proof: &Proof,
//!     policy: &TlogPolicy,
//!     now: UnixSeconds,
//! ) -> Result<bool, ProofError> {
//!     proof.verify(user, policy, now)?;
//!     Ok(proof.list() == Some(shown))
//! }
//! ```
//!
//! The crate does no I/O.

mod client_policy;
mod entry;
mod keys;
pub mod map;
mod note;
mod policy;
mod proof;
pub mod tree;
pub mod vrf;
pub mod witness;

pub use client_policy::{COSIGNATURE_AGE_MAX, ProofError, TlogPolicy};
pub use entry::{Agreement, Entry, Leaf, Listed};
pub use keys::{InvalidSecret, Secret, origin, split_origin};
pub use note::{Checkpoint, Cosigner, LogSigner, Note, NoteError, VerifierKey};
pub use policy::{NoQuorum, Party, Policy, PolicyError};
pub use proof::{Log, Proof, Proven, label_of};

/// A SHA-256 hash.
pub type Hash = [u8; 32];

/// Hashes a domain-separation byte followed by `parts`.
fn hash(domain: u8, parts: &[&[u8]]) -> Hash {
    use sha2::{Digest as _, Sha256};
    let mut hash = Sha256::new_with_prefix([domain]);
    parts.iter().for_each(|part| hash.update(part));
    hash.finalize().into()
}
