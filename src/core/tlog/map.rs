//! The map from each label to its newest [leaf](Leaf). It is a Merkle prefix tree over the bits of
//! the labels. A subtree with a single leaf is replaced by that leaf, so a path is only as long as
//! it takes to tell its label from all others.
//!
//! ```text
//! empty  = zeros[32]
//! leaf   = SHA-256(0x00 ‖ label ‖ u32 count ‖ commitment)
//! branch = SHA-256(0x01 ‖ left ‖ right)                     the root is always a branch
//! ```
//!
//! So for each label, a root commits to exactly one leaf or to its absence.

use serde::{Deserialize, Serialize};

use crate::{Entry, Hash, entry::Leaf, hash};

/// One side of a branch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Child {
    #[default]
    Empty,
    Leaf(Leaf),
    /// The hash of another branch.
    Branch(Hash),
}

impl Child {
    fn hash(&self) -> Hash {
        match self {
            Self::Empty => [0; 32],
            Self::Leaf(leaf) => leaf.hash(),
            Self::Branch(hash) => *hash,
        }
    }
}

/// An inner node of the tree. The left child has the labels whose next bit is 0.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Branch(pub [Child; 2]);

impl Branch {
    fn hash(&self) -> Hash {
        let [left, right] = &self.0;
        parent(&left.hash(), &right.hash())
    }
}

fn parent(left: &Hash, right: &Hash) -> Hash {
    hash(1, &[left, right])
}

/// The position of a branch: all labels below it begin with the same bits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct BranchPosition {
    /// The length of the common prefix in bits.
    pub depth: u8,
    /// The common prefix, padded with zeros.
    pub prefix: Hash,
}

impl BranchPosition {
    fn of(label: &Hash, depth: u8) -> Self {
        let mut prefix = [0; 32];
        let bytes = usize::from(depth / 8);
        let bits = depth % 8;
        prefix[..bytes].copy_from_slice(&label[..bytes]);
        prefix[bytes] = label[bytes] & !(0xff >> bits);
        Self { depth, prefix }
    }
}

/// The storage for the branches of a map. Its methods fail only if that storage does.
pub trait Branches {
    type Error;

    /// Returns `None` if there is no branch at this position.
    fn branch(&mut self, position: &BranchPosition) -> Result<Option<Branch>, Self::Error>;
    fn set_branch(&mut self, position: &BranchPosition, branch: &Branch)
    -> Result<(), Self::Error>;
}

/// Returns the bit of `label` that selects the child at `depth`, most significant bit first.
fn bit(label: &Hash, depth: u8) -> usize {
    usize::from(label[usize::from(depth / 8)] >> (7 - depth % 8) & 1)
}

/// Sets the commitment of `label` in the map, and returns the log entry that records the change.
///
/// # Errors
///
/// Passes on the errors of `branches`. The map may then be partly updated.
pub fn put<B: Branches>(
    branches: &mut B,
    label: Hash,
    commitment: Hash,
) -> Result<Entry, B::Error> {
    let mut path: Vec<(BranchPosition, Branch)> = Vec::new();
    let mut leaf = Leaf { label, count: 1, commitment };

    // Walk down from the root until we reach an empty child or the label's old leaf.
    for depth in 0..=u8::MAX {
        let position = BranchPosition::of(&label, depth);
        let mut branch = branches.branch(&position)?.unwrap_or_default();

        // If we have just passed the leaf of another label, this branch is new and takes its place.
        // That leaf moves down into it.
        if let Some((_, above)) = path.last()
            && let Child::Leaf(other) = above.0[bit(&label, depth - 1)]
        {
            branch.0[bit(&other.label, depth)] = Child::Leaf(other);
        }

        let side = &mut branch.0[bit(&label, depth)];
        let is_last = match side {
            Child::Empty => true,
            Child::Leaf(old) if old.label == label => {
                leaf.count = old.count.saturating_add(1);
                true
            }
            Child::Leaf(_) | Child::Branch(_) => false,
        };
        if is_last {
            *side = Child::Leaf(leaf);
        }

        path.push((position, branch));
        if is_last {
            break;
        }
    }

    // Walk back up, and store each branch with the new hash of the branch below it.
    let mut below = None;
    for (position, mut branch) in path.into_iter().rev() {
        if let Some(hash) = below {
            branch.0[bit(&label, position.depth)] = Child::Branch(hash);
        }
        branches.set_branch(&position, &branch)?;
        below = Some(branch.hash());
    }

    Ok(Entry { leaf, map_root: below.unwrap_or_default() })
}

/// The path from the root to a label, which proves its inclusion or its absence.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Path {
    /// The hashes of the siblings, starting at the root.
    pub siblings: Vec<Hash>,
    /// The leaf at the end of the path. If there is none, or it has another label, the path proves
    /// that the label is absent.
    pub leaf: Option<Leaf>,
}

/// Returns the path from the root of the map towards `label`.
///
/// # Errors
///
/// Passes on the errors of `branches`.
pub fn path<B: Branches>(branches: &mut B, label: &Hash) -> Result<Path, B::Error> {
    let mut siblings = Vec::new();
    let mut leaf = None;
    for depth in 0..=u8::MAX {
        let branch = branches.branch(&BranchPosition::of(label, depth))?.unwrap_or_default();
        let side = bit(label, depth);
        siblings.push(branch.0[1 - side].hash());

        match branch.0[side] {
            Child::Branch(_) => {}
            Child::Leaf(found) => {
                leaf = Some(found);
                break;
            }
            Child::Empty => break,
        }
    }

    Ok(Path { siblings, leaf })
}

impl Path {
    /// Computes the root of the map in which `label` has this path. Returns `None` if the path has
    /// an impossible length.
    pub fn root(&self, label: &Hash) -> Option<Hash> {
        let depth = u8::try_from(self.siblings.len().checked_sub(1)?).ok()?;

        let mut hash = self.leaf.map_or([0; 32], |leaf| leaf.hash());
        for (depth, sibling) in (0..=depth).zip(&self.siblings).rev() {
            hash = match bit(label, depth) {
                0 => parent(&hash, sibling),
                _ => parent(sibling, &hash),
            };
        }

        Some(hash)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::{collection::vec, prelude::*};

    use super::*;
    use crate::witness::Replay;

    /// The root as the description of the module says, from all leaves at once.
    fn root(leaves: &[Leaf], depth: u8) -> Hash {
        let (right, left): (Vec<_>, Vec<_>) =
            leaves.iter().copied().partition(|leaf| bit(&leaf.label, depth) == 1);
        let [left, right] = [left, right].map(|side: Vec<Leaf>| match &side[..] {
            [] => [0; 32],
            [leaf] => leaf.hash(),
            more => root(more, depth + 1),
        });
        parent(&left, &right)
    }

    /// Labels that differ early, late, or in the last bit.
    fn label() -> impl Strategy<Value = Hash> {
        (any::<[bool; 2]>(), 0..4u8, any::<bool>()).prop_map(|(first, middle, last)| {
            let mut label = [0; 32];
            label[0] = u8::from(first[0]) << 7 | u8::from(first[1]) << 3;
            label[16] = middle;
            label[31] = last.into();
            label
        })
    }

    proptest! {
        #[test]
        #[ignore = "slow"]
        fn prop_each_label_has_one_leaf_or_none(
            puts in vec((label(), any::<[u8; 32]>()), 1..30),
            asked in label(),
            position in any::<prop::sample::Index>(),
        ) {
            let mut map = Replay::default();
            let mut leaves = BTreeMap::new();
            let mut map_root = [0; 32];
            for (label, commitment) in puts {
                let Ok(entry) = put(&mut map, label, commitment);
                let count = leaves.get(&label).map_or(1, |leaf: &Leaf| leaf.count + 1);
                leaves.insert(label, Leaf { label, count, commitment });
                prop_assert_eq!(entry.leaf, leaves[&label]);
                map_root = entry.map_root;
            }
            let all: Vec<_> = leaves.values().copied().collect();
            prop_assert_eq!(map_root, root(&all, 0));
            let Ok(mut path) = path(&mut map, &asked);
            prop_assert_eq!(path.root(&asked), Some(map_root));
            let own = path.leaf.filter(|leaf| leaf.label == asked);
            prop_assert_eq!(own, leaves.get(&asked).copied());
            let position = position.index(path.siblings.len());
            path.siblings[position][7] ^= 1;
            prop_assert_ne!(path.root(&asked), Some(map_root));
        }
    }
}
