//! One signature for a batch of one-time prekeys, each of which can be verified alone.
//!
//! A server must verify every key of an upload, while a sender gets only one of those keys and must
//! verify it without the others. So the identity key signs the root of a Merkle tree, and each key
//! comes with its path to that root (Aguilar-Melchor et al., *Batch Signatures, Revisited*, 2024).
//! The server then verifies one signature for a batch, and the sender still verifies the key that
//! it uses.
//!
//! ```text
//! leaf:      the message of a prekey
//! node:      owner("Oncekey v1 batch") ‖ the hashes of its two children, the smaller one first
//! hash(x):   the first 20 bytes of SHA-512(x)
//! signature: the signature of the root ‖ the hashes of the siblings, from the leaf upwards
//! ```
//!
//! The root of a batch of one is its leaf, so a plain signature of a prekey is valid, too.
//!
//! A hash of 160 bits is enough here. The device chooses all leaves, so a collision is of no use to
//! a forger, who needs a second preimage. Every hashed message names its owner, so a multi-target
//! attack can aim only at the hashes of one device. Even if that device has 2³² hashes, 128 bits of
//! security remain.

use alloc::{vec, vec::Vec};

use oncekey_types::{debug_only, plural};
use rand_core::CryptoRng;
use sha2::{Digest as _, Sha512};

use crate::keys::{IdentityKeyPair, Signature, SignedMessage};

const HASH_BYTES: usize = 20;
/// The maximum length of a Merkle path. One more level would halve the number of signatures, which
/// is already small, but would make every stored key longer.
const PATH_MAX: usize = 4;
const BATCH_MAX: usize = 1 << PATH_MAX;

type Hash = [u8; HASH_BYTES];

/// The unverified signature of a prekey. It consists of the identity key's signature over the
/// batch, and the prekey's Merkle path.
#[derive(Clone, PartialEq, Eq)]
pub struct BatchSignature {
    root: Signature,
    path: Vec<Hash>,
}

debug_only!(BatchSignature {});

/// The bytes do not have the length of a [`BatchSignature`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "the signature has {}, expected 64 and then up to {PATH_MAX} hashes of {HASH_BYTES}",
    plural(.bytes, "byte")
)]
pub struct SignatureLength {
    /// The length that was given.
    pub bytes: usize,
}

impl BatchSignature {
    /// Parses a signature with its Merkle path, without verifying it.
    ///
    /// # Errors
    ///
    /// [`SignatureLength`] unless the input is a signature of 64 bytes, followed by up to four
    /// hashes of 20 bytes.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, SignatureLength> {
        let wrong_length = SignatureLength { bytes: bytes.len() };
        let (root, path) = bytes.split_first_chunk().ok_or(wrong_length)?;
        match path.as_chunks() {
            (path, []) if path.len() <= PATH_MAX => {
                Ok(Self { root: Signature::from_bytes(*root), path: path.to_vec() })
            }
            _ => Err(wrong_length),
        }
    }

    /// The 64 to 144 bytes that [`from_bytes`](Self::from_bytes) takes.
    pub fn to_bytes(&self) -> Vec<u8> {
        [self.root.as_bytes(), self.path.as_flattened()].concat()
    }

    /// Computes the Merkle root from `leaf` and the path, and returns it with the unverified
    /// signature.
    pub(super) fn signed_root(&self, nodes: &Nodes, leaf: Vec<u8>) -> SignedMessage {
        let root =
            self.path.iter().fold(leaf, |child, sibling| nodes.parent(hash(&child), *sibling));
        SignedMessage { message: root, signature: self.root }
    }
}

/// A plain signature is the signature of a batch with one key.
impl From<Signature> for BatchSignature {
    fn from(root: Signature) -> Self {
        Self { root, path: Vec::new() }
    }
}

/// Signs `leaves` in batches, and returns a signature for each of them.
pub(super) fn sign<R: CryptoRng + ?Sized>(
    identity: &IdentityKeyPair,
    nodes: &Nodes,
    leaves: &[Vec<u8>],
    rng: &mut R,
) -> Vec<BatchSignature> {
    let mut signatures = Vec::with_capacity(leaves.len());
    for batch in leaves.chunks(BATCH_MAX) {
        let mut paths = vec![Vec::new(); batch.len()];
        let root = identity.sign(&nodes.root(batch, &mut paths), rng);
        signatures.extend(paths.into_iter().map(|path| BatchSignature { root, path }));
    }
    signatures
}

/// Builds the inner nodes of one device's Merkle trees.
pub(super) struct Nodes {
    /// The label and the owner, with which each node begins.
    pub(super) prefix: Vec<u8>,
}

impl Nodes {
    /// Returns the parent node of two children. It sorts their hashes, so a path need not say on
    /// which side each sibling is.
    fn parent(&self, one: Hash, other: Hash) -> Vec<u8> {
        [&self.prefix[..], &one.min(other), &one.max(other)].concat()
    }

    /// Returns the root of the tree over one or more `leaves`, and extends each leaf's path up to
    /// that root.
    fn root(&self, leaves: &[Vec<u8>], paths: &mut [Vec<Hash>]) -> Vec<u8> {
        if let [leaf] = leaves {
            return leaf.clone();
        }

        let middle = leaves.len() / 2;
        let (left_paths, right_paths) = paths.split_at_mut(middle);
        let left = hash(&self.root(&leaves[..middle], left_paths));
        let right = hash(&self.root(&leaves[middle..], right_paths));

        // Each half is the sibling of the other, so its hash extends the paths of the other half.
        for path in left_paths {
            path.push(right);
        }
        for path in right_paths {
            path.push(left);
        }
        self.parent(left, right)
    }
}

fn hash(message: &[u8]) -> Hash {
    let mut hash = [0; HASH_BYTES];
    hash.copy_from_slice(&Sha512::digest(message)[..HASH_BYTES]);
    hash
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::{prelude::*, sample::Index};

    use super::*;

    fn nodes_of(owner: u8) -> Nodes {
        Nodes { prefix: vec![owner] }
    }

    proptest! {
        #[test]
        fn prop_a_signature_is_valid_for_its_own_leaf_and_owner_only(
            seed: [u8; 32],
            count in 2..40usize,
            position: Index,
            bit: Index,
        ) {
            let identity = IdentityKeyPair::from_seed(&seed);
            let is_valid = |nodes: &Nodes, leaf: &[u8], bytes: &[u8]| {
                let Ok(signature) = BatchSignature::from_bytes(bytes) else { return false };
                let root = signature.signed_root(nodes, leaf.to_vec());
                identity.public().verify(&root.message, &root.signature).is_ok()
            };
            let leaves = Vec::from_iter((0..count).map(|number| number.to_be_bytes().to_vec()));
            let signatures = sign(&identity, &nodes_of(1), &leaves, &mut rand::rng());
            let roots = BTreeSet::from_iter(signatures.iter().map(|signature| signature.root.as_bytes()));
            prop_assert_eq!(roots.len(), count.div_ceil(16));

            let position = position.index(count);
            let mut bytes = signatures[position].to_bytes();
            let valid_leaves = Vec::from_iter(leaves.iter().filter(|leaf| is_valid(&nodes_of(1), leaf, &bytes)));
            prop_assert_eq!(valid_leaves, [&leaves[position]]);
            for length in 0..bytes.len() {
                prop_assert!(!is_valid(&nodes_of(1), &leaves[position], &bytes[..length]));
            }
            // The leaves of this test do not name their owner, so only a node can.
            let is_alone = signatures[position].path.is_empty();
            prop_assert_eq!(is_valid(&nodes_of(2), &leaves[position], &bytes), is_alone);
            let bit = bit.index(8 * bytes.len());
            bytes[bit / 8] ^= 1 << (bit % 8);
            prop_assert!(!is_valid(&nodes_of(1), &leaves[position], &bytes));
        }
    }

    #[test]
    fn a_path_has_at_most_four_whole_hashes() {
        let accepted =
            (0..300).filter(|length| BatchSignature::from_bytes(&vec![0; *length]).is_ok());
        assert_eq!(Vec::from_iter(accepted), [64, 84, 104, 124, 144]);
    }
}
