//! The proof of what the log says about a user.

use oncekey_types::{ByteString, UnixSeconds, UserId};
use serde::{Deserialize, Serialize};

use crate::{
    Entry, Hash, Leaf, Listed, Note, ProofError, TlogPolicy,
    map::{Branches, Path, path},
    tree::{self, Subtrees},
    vrf,
};

/// Proves which device list the log has for a user, or that it has none. Each path is a
/// concatenation of hashes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Proof {
    /// The proof of the user's VRF output.
    pub vrf: ByteString,
    /// What the log records of the user's device list; absent if the log has no entry about the
    /// user.
    pub listed: Option<Listed>,
    /// How many entries of the log are about the user.
    pub count: u32,
    /// In a proof of absence: another user's leaf at the end of the path, if any (label, count and
    /// commitment).
    pub other: Option<ByteString>,
    /// Sibling hashes on the path from the map's root to the user's leaf.
    pub map_path: ByteString,
    /// The leaf in the last entry of the log: label, count and commitment.
    pub last: ByteString,
    /// Inclusion proof of the last entry (RFC 6962).
    pub log_path: ByteString,
    /// The checkpoint, with its signature and cosignatures.
    pub checkpoint: String,
}

/// What a valid proof says.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Proven {
    /// The user's device list according to the log, or `None` if the user never had one or it was
    /// deleted.
    pub listed: Option<Listed>,
    /// How many entries of the log are about the user.
    pub count: u32,
}

/// The storage of a whole log: its entries, their Merkle tree, and the map.
pub trait Log: Branches + Subtrees<Error = <Self as Branches>::Error> {
    /// Returns the entry at `index`, which must exist.
    ///
    /// # Errors
    ///
    /// Fails if the storage does.
    fn entry(&mut self, index: u64) -> Result<Entry, <Self as Branches>::Error>;
}

impl Proof {
    /// Proves what the log says about `label`. `checkpoint` is the signed checkpoint, and `index`
    /// the last entry that it covers; the map must have no later entries. The caller sets `listed`.
    ///
    /// # Errors
    ///
    /// Passes on the errors of `log`.
    pub fn of<L: Log>(
        log: &mut L,
        index: u64,
        checkpoint: String,
        label: &Hash,
        vrf: ByteString,
    ) -> Result<Self, <L as Branches>::Error> {
        let map = path(log, label)?;
        let (own, other) = match map.leaf {
            Some(leaf) if leaf.label == *label => (Some(leaf), None),
            other => (None, other),
        };

        Ok(Self {
            vrf,
            listed: None,
            count: own.map_or(0, |leaf| leaf.count),
            other: other.map(|leaf| leaf.to_bytes().into()),
            map_path: map.siblings.concat().into(),
            last: log.entry(index)?.leaf.to_bytes().into(),
            log_path: tree::prove_inclusion(log, index + 1, index)?.into(),
            checkpoint,
        })
    }

    /// The list that the proof claims for the user; `None` if the user has no list. Trust it only
    /// after [`verify`](Self::verify) has succeeded.
    pub fn list(&self) -> Option<&Listed> {
        self.listed.as_ref()?.as_list()
    }

    /// The name of the log.
    pub fn log(&self) -> &str {
        self.checkpoint.lines().next().unwrap_or_default()
    }

    /// Verifies the proof and returns what it says about `user`. A valid proof is from the log of
    /// the policy, and witnesses have cosigned it in the 24 hours before `now`.
    ///
    /// # Errors
    ///
    /// - [`ProofError::Note`] if the checkpoint is malformed, or the log has not signed it.
    /// - [`ProofError::LogMismatch`] if the checkpoint belongs to another log.
    /// - [`ProofError::NoQuorum`] if too few witnesses have cosigned it recently.
    /// - [`ProofError::Invalid`] if the proof is not about `user`, or does not lead to the
    ///   checkpoint's root.
    pub fn verify(
        &self,
        user: &UserId,
        policy: &TlogPolicy,
        now: UnixSeconds,
    ) -> Result<Proven, ProofError> {
        // The log and its witnesses vouch for the checkpoint. All else must lead to its root.
        let note: Note = self.checkpoint.parse()?;
        let checkpoint = policy.check(&note, now)?;

        // The VRF proof shows which label is the user's.
        let proof = self.vrf.to_array().ok_or(ProofError::Invalid("VRF proof"))?;
        let output = policy.vrf().verify(user.as_str().as_bytes(), &proof);
        let output = output.ok_or(ProofError::Invalid("VRF proof"))?;
        let label = label_of(&output);

        // Rebuild the leaf at the end of the label's path: the user's own if the log has a list,
        // and otherwise another user's or none.
        let leaf = match (&self.listed, &self.other) {
            (Some(listed), None) => {
                Some(Leaf { label, count: self.count, commitment: listed.commitment(&output) })
            }
            (None, None) => None,
            (None, Some(other)) => {
                let other = Leaf::from_bytes(&other.0).ok_or(ProofError::Invalid("other leaf"))?;
                // The user's own leaf must not pass for a proof of absence.
                if other.label == label {
                    return Err(ProofError::Invalid("other leaf"));
                }
                Some(other)
            }
            (Some(_), Some(_)) => return Err(ProofError::Invalid("other leaf")),
        };
        if self.listed.is_none() && self.count > 0 {
            return Err(ProofError::Invalid("count"));
        }

        let index = checkpoint.size.checked_sub(1).ok_or(ProofError::Invalid("empty log"))?;

        // Compute the root of the map from that leaf.
        let (siblings, rest) = self.map_path.0.as_chunks::<32>();
        if !rest.is_empty() {
            return Err(ProofError::Invalid("path in the map"));
        }
        let map = Path { siblings: siblings.to_vec(), leaf };
        let map_root = map.root(&label).ok_or(ProofError::Invalid("path in the map"))?;

        // That root must be in the last entry of the log. An earlier entry could have an outdated
        // list.
        let last = Leaf::from_bytes(&self.last.0);
        let entry = Entry { leaf: last.ok_or(ProofError::Invalid("last entry"))?, map_root };
        let root = checkpoint.root;
        let size = checkpoint.size;
        if !tree::is_included(root, size, &entry.to_bytes(), index, &self.log_path.0) {
            return Err(ProofError::Invalid("path in the log"));
        }

        Ok(Proven { listed: self.list().cloned(), count: self.count })
    }
}

/// The label of the user with this VRF output.
pub fn label_of(output: &vrf::Output) -> Hash {
    let mut label = [0; 32];
    label.copy_from_slice(&output[..32]);
    label
}

#[cfg(test)]
mod tests {
    use oncekey_types::Seq;

    use super::*;
    use crate::{Cosigner, LogSigner, witness::Replay};

    const NOW: UnixSeconds = UnixSeconds(1_800_000_000);
    const ORIGIN: &str = "keys.example/0";

    struct World {
        log: Replay,
        vrf: vrf::SecretKey,
        signer: LogSigner,
        witness: Cosigner,
    }

    fn user(name: &str) -> UserId {
        UserId::new(name).unwrap()
    }

    fn listed(seq: u64) -> Listed {
        Listed { account_key: [7; 32].into(), seq: Seq(seq), hash: [8; 32].into() }
    }

    impl World {
        fn new() -> Self {
            Self {
                log: Replay::default(),
                vrf: vrf::SecretKey::from_seed(&[3; 64]),
                signer: LogSigner::new(ORIGIN, &[1; 32]).unwrap(),
                witness: Cosigner::new("w.example", &[2; 32]).unwrap(),
            }
        }

        fn put(&mut self, name: &str, listed: &Listed) {
            let (output, _) = self.vrf.prove(name.as_bytes());
            self.log.append(label_of(&output), listed.commitment(&output));
        }

        fn proof(&mut self, name: &str, listed: Option<Listed>) -> Proof {
            let size = self.log.size();
            let root = self.log.root();
            let mut note = self.signer.sign(size, root);
            let cosignature = self.witness.cosign(&note.checkpoint, NOW);
            assert!(note.add_cosignature(&cosignature, self.witness.public()));
            let (output, vrf) = self.vrf.prove(name.as_bytes());
            let label = label_of(&output);
            let vrf = vrf.into();
            let Ok(proof) = Proof::of(&mut self.log, size - 1, note.to_string(), &label, vrf);
            Proof { listed, ..proof }
        }

        fn policy(&self) -> TlogPolicy {
            let vrf = self.vrf.public();
            let log = self.signer.public();
            let witness = self.witness.public();
            let text = format!("# vrf {vrf}\nlog {log}\nwitness w {witness}\nquorum w\n");
            text.parse().unwrap()
        }

        fn verify(&self, name: &str, proof: &Proof) -> Result<Proven, ProofError> {
            proof.verify(&user(name), &self.policy(), NOW)
        }
    }

    #[test]
    fn the_log_has_the_newest_list_of_a_user_or_none() {
        let mut world = World::new();
        for number in 0..50 {
            world.put(&format!("user-{number}"), &listed(1));
            world.put("bob", &listed(number + 1));
        }
        let newest = world.proof("bob", Some(listed(50)));
        let proven = Proven { listed: Some(listed(50)), count: 50 };
        assert_eq!(world.verify("bob", &newest), Ok(proven));
        assert!(world.verify("eve", &newest).is_err());
        let none = world.proof("eve", None);
        assert_eq!(world.verify("eve", &none), Ok(Proven { listed: None, count: 0 }));
        world.put("carol", &listed(1));
        world.put("carol", &Listed::none());
        let none = world.proof("carol", Some(Listed::none()));
        assert_eq!(world.verify("carol", &none), Ok(Proven { listed: None, count: 2 }));
        for lie in [
            Proof { listed: Some(listed(49)), ..newest.clone() },
            Proof { listed: None, count: 0, ..newest.clone() },
            Proof { listed: None, count: 0, other: Some(newest.last.clone()), ..newest.clone() },
            Proof { count: 49, ..newest.clone() },
            Proof { other: Some(newest.last.clone()), ..newest.clone() },
            Proof { last: ByteString(Vec::new()), ..newest.clone() },
            Proof { map_path: ByteString(Vec::new()), ..newest.clone() },
            Proof { log_path: ByteString(vec![0; 33]), ..newest.clone() },
            Proof { vrf: ByteString(vec![0; 80]), ..newest },
        ] {
            assert!(world.verify("bob", &lie).is_err(), "{lie:?}");
        }
    }

    #[test]
    fn each_reason_to_distrust_a_log_has_its_error() {
        let mut world = World::new();
        world.put("bob", &listed(1));
        let verify = |world: &World, proof: Proof, days: u64| {
            let now = UnixSeconds(NOW.0 + days * 24 * 60 * 60);
            proof.verify(&user("bob"), &world.policy(), now).unwrap_err()
        };
        let proof = world.proof("bob", Some(listed(1)));
        assert!(matches!(verify(&world, proof.clone(), 2), ProofError::NoQuorum(_)));
        let other =
            World { signer: LogSigner::new("other.example/0", &[1; 32]).unwrap(), ..World::new() };
        assert!(matches!(verify(&other, proof.clone(), 0), ProofError::LogMismatch { .. }));
        let other = World { signer: LogSigner::new(ORIGIN, &[9; 32]).unwrap(), ..World::new() };
        assert!(matches!(verify(&other, proof.clone(), 0), ProofError::Note(_)));
        let other =
            World { witness: Cosigner::new("w.example", &[9; 32]).unwrap(), ..World::new() };
        assert!(matches!(verify(&other, proof.clone(), 0), ProofError::NoQuorum(_)));
        let other = World { vrf: vrf::SecretKey::from_seed(&[9; 64]), ..World::new() };
        assert!(matches!(verify(&other, proof, 0), ProofError::Invalid(_)));
    }

    /// A changed byte anywhere makes a proof invalid, or changes nothing that it says.
    #[test]
    fn no_changed_byte_changes_what_is_proven() {
        let mut world = World::new();
        (0..9).for_each(|number| world.put(&format!("user-{number}"), &listed(1)));
        let proof = serde_json::to_string(&world.proof("user-4", Some(listed(1)))).unwrap();
        let proven = world.verify("user-4", &serde_json::from_str(&proof).unwrap()).unwrap();
        for place in 0..proof.len() {
            let mut changed = proof.clone().into_bytes();
            changed[place] ^= 1;
            let Ok(changed) = serde_json::from_slice(&changed) else { continue };
            let said = world.verify("user-4", &changed);
            assert!(
                said.as_ref().is_ok_and(|verified| *verified == proven) || said.is_err(),
                "{place}: {said:?}"
            );
        }
    }
}
