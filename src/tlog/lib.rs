//! Key transparency for device lists: formats, proofs and their verification.
//!
//! A cluster has one log (RFC 6962, with the formats of c2sp.org). Each publication appends an [`Entry`] for every user
//! whose device list has changed. An entry also has the root of a [map] from users to their newest lists.
//! Witnesses cosign a checkpoint only if it extends the previous one. So all clients see the same list of a user, and
//! so does the user.
//!
//! Names of users are hidden: a [`vrf`] maps each to one label, which only the servers can compute.
//!
//! The crate does no I/O.

mod client_policy;
mod entry;
mod keys;
pub mod map;
mod note;
mod policy;
mod proof;
mod proof_error;
pub mod tree;
pub mod vrf;
pub mod witness;

pub use client_policy::{COSIGNATURE_AGE_MAX, TlogPolicy};
pub use entry::{Agreement, Entry, Leaf, Listed};
pub use keys::{InvalidSecret, Secret, origin, split_origin};
pub use note::{Checkpoint, Cosigner, LogSigner, Note, NoteError, VerifierKey};
pub use policy::{NoQuorum, Party, Policy, PolicyError};
pub use proof::{Log, Proof, Proven, label_of};
pub use proof_error::ProofError;

/// A SHA-256 hash.
pub type Hash = [u8; 32];

/// Hashes a domain-separation byte followed by `parts`.
fn hash(domain: u8, parts: &[&[u8]]) -> Hash {
    use sha2::{Digest as _, Sha256};
    let mut hash = Sha256::new_with_prefix([domain]);
    parts.iter().for_each(|part| hash.update(part));
    hash.finalize().into()
}
