//! The Merkle tree of a log (RFC 6962, section 2.1).
//!
//! We store the hash of every complete subtree. These hashes never change, and the roots and proofs
//! for any size of the log can be computed from them.

use ct_merkle::{
    ConsistencyProof, InclusionProof, RootHash, indices_for_consistency_proof,
    indices_for_inclusion_proof,
};
use sha2::Sha256;

use crate::{Hash, hash};

/// The maximum size of a log, which keeps the arithmetic of proofs within 64 bits.
pub const SIZE_MAX: u64 = 1 << 48;

/// A complete subtree, which covers the `2^level` entries that start at `index · 2^level`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Subtree {
    pub level: u8,
    pub index: u64,
}

/// The storage for the hashes of a tree. Its methods fail only if that storage does.
pub trait Subtrees {
    type Error;

    /// The hash of a subtree, which must have been stored before.
    fn subtree(&mut self, subtree: Subtree) -> Result<Hash, Self::Error>;
    fn set_subtree(&mut self, subtree: Subtree, hash: Hash) -> Result<(), Self::Error>;
}

/// Appends an entry to a tree of `size` entries.
///
/// # Errors
///
/// Passes on the errors of `subtrees`.
pub fn append<S: Subtrees>(subtrees: &mut S, size: u64, entry: &[u8]) -> Result<(), S::Error> {
    let mut node = Subtree { level: 0, index: size };
    let mut hash = hash(0, &[entry]);
    subtrees.set_subtree(node, hash)?;

    // A right child completes its parent, so store the parent's hash too.
    while node.index % 2 == 1 {
        let left = subtrees.subtree(Subtree { index: node.index - 1, ..node })?;
        hash = parent(&left, &hash);
        node = Subtree { level: node.level + 1, index: node.index / 2 };
        subtrees.set_subtree(node, hash)?;
    }
    Ok(())
}

/// The root of the first `size` entries.
///
/// # Errors
///
/// Passes on the errors of `subtrees`.
pub fn root<S: Subtrees>(subtrees: &mut S, size: u64) -> Result<Hash, S::Error> {
    match size {
        0 => Ok(EMPTY_ROOT),
        _ => range(subtrees, 0, size),
    }
}

/// The root of an empty tree, which is the SHA-256 of the empty string.
pub const EMPTY_ROOT: Hash = [
    0xe3, 0xb0, 0xc4, 0x42, 0x98, 0xfc, 0x1c, 0x14, 0x9a, 0xfb, 0xf4, 0xc8, 0x99, 0x6f, 0xb9, 0x24,
    0x27, 0xae, 0x41, 0xe4, 0x64, 0x9b, 0x93, 0x4c, 0xa4, 0x95, 0x99, 0x1b, 0x78, 0x52, 0xb8, 0x55,
];

/// Returns the hash of the node that covers the entries `first..end`. That is a complete subtree,
/// or an incomplete one at the right edge of the tree.
fn range<S: Subtrees>(subtrees: &mut S, first: u64, end: u64) -> Result<Hash, S::Error> {
    let entries = end - first;
    let level = entries.ilog2();
    if entries.is_power_of_two() {
        // The logarithm of a `u64` is at most 63, so it fits.
        let subtree =
            Subtree { level: u8::try_from(level).unwrap_or(u8::MAX), index: first >> level };
        return subtrees.subtree(subtree);
    }

    // Split an incomplete subtree at the largest power of two, as RFC 6962 does.
    let middle = first + (1 << level);
    Ok(parent(&range(subtrees, first, middle)?, &range(subtrees, middle, end)?))
}

fn parent(left: &Hash, right: &Hash) -> Hash {
    hash(1, &[left, right])
}

/// Returns the inclusion proof for the entry at `index` in the tree of the first `size` entries.
/// `index` must be below `size`.
///
/// # Errors
///
/// Passes on the errors of `subtrees`.
pub fn prove_inclusion<S: Subtrees>(
    subtrees: &mut S,
    size: u64,
    index: u64,
) -> Result<Vec<u8>, S::Error> {
    nodes(subtrees, size, &indices_for_inclusion_proof(size, index))
}

/// The proof that the tree of `size` entries extends that of the first `old` entries. `old` must be
/// at most `size`; if it is 0, the proof is empty.
///
/// # Errors
///
/// Passes on the errors of `subtrees`.
pub fn prove_consistency<S: Subtrees>(
    subtrees: &mut S,
    old: u64,
    size: u64,
) -> Result<Vec<u8>, S::Error> {
    match old {
        0 => Ok(Vec::new()),
        _ => nodes(subtrees, size, &indices_for_consistency_proof(old, size - old)),
    }
}

/// Concatenates the hashes of `nodes` in a tree of `size` entries. The nodes are numbered from left
/// to right (RFC 9420, appendix C): leaves have the even numbers, and the level of a node is the
/// number of its trailing one bits.
fn nodes<S: Subtrees>(subtrees: &mut S, size: u64, nodes: &[u64]) -> Result<Vec<u8>, S::Error> {
    let mut hashes = Vec::with_capacity(nodes.len() * 32);
    for node in nodes {
        let entries = 1 << node.trailing_ones();
        let first = (node + 1 - entries) / 2;
        hashes.extend(range(subtrees, first, size.min(first + entries))?);
    }
    Ok(hashes)
}

/// Whether `proof` shows that a tree of `size` entries with this `root` has `entry` at `index`.
pub fn is_included(root: Hash, size: u64, entry: &[u8], index: u64, proof: &[u8]) -> bool {
    let Ok(proof) = InclusionProof::<Sha256>::try_from_bytes(proof.to_vec()) else { return false };
    size <= SIZE_MAX
        && RootHash::new(root.into(), size).verify_inclusion(&entry, index, &proof).is_ok()
}

/// Whether `proof` shows that a tree of `size` entries with this `root` extends the tree of `old`
/// entries.
pub fn is_consistent(
    (old, old_root): (u64, Hash),
    (size, root): (u64, Hash),
    proof: &[u8],
) -> bool {
    if size > SIZE_MAX {
        return false;
    }
    if old == 0 {
        return old_root == EMPTY_ROOT && proof.is_empty();
    }

    let Ok(proof) = ConsistencyProof::<Sha256>::try_from_bytes(proof.to_vec()) else {
        return false;
    };
    let old = RootHash::new(old_root.into(), old);
    RootHash::new(root.into(), size).verify_consistency(&old, &proof).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::witness::Replay;

    fn entry(index: u64) -> [u8; 8] {
        index.to_be_bytes()
    }

    #[test]
    fn every_entry_and_every_earlier_tree_is_proven() {
        let mut tree = Replay::default();
        let mut roots = vec![EMPTY_ROOT];
        let mut reference = ct_merkle::mem_backed_tree::MemoryBackedTree::<Sha256, _>::new();
        for size in 1..=40 {
            let Ok(()) = append(&mut tree, size - 1, &entry(size - 1));
            let Ok(root) = root(&mut tree, size);
            reference.push(entry(size - 1));
            assert_eq!(root[..], reference.root().as_bytes()[..]);
            for index in 0..size {
                let Ok(proof) = prove_inclusion(&mut tree, size, index);
                assert!(is_included(root, size, &entry(index), index, &proof));
                assert!(!is_included(root, size, &entry(index + 1), index, &proof));
                assert!(!is_included(root, size, &entry(index), size, &proof));
            }
            for (old, old_root) in (0..).zip(&roots) {
                let Ok(proof) = prove_consistency(&mut tree, old, size);
                assert!(is_consistent((old, *old_root), (size, root), &proof), "{old} to {size}");
                let forked = if old == 0 { root } else { [7; 32] };
                assert!(!is_consistent((old, forked), (size, root), &proof));
            }
            roots.push(root);
        }
        assert!(!is_included([0; 32], u64::MAX, &entry(1), u64::MAX - 1, &[]));
        assert!(!is_consistent((1, [0; 32]), (u64::MAX, [0; 32]), &[]));
    }
}
