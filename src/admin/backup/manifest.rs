//! The manifest of a backup. It lists the digests of all files, so the operator's signature on it
//! covers the whole backup.
//!
//! A valid signature does not show that there is no newer backup.

use oncekey_api::{cluster::Member, operator::backup_statement};
use oncekey_state_machine::{BackupTotals, ClusterVersion};
use oncekey_types::{BackupId, ByteString, Epoch, HashRange, TimestampMs};
use oncekey_x3dh::keys::{OperatorKeyPair, OperatorPublic, Signature};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest as _, Sha256};

/// The format of the first cluster version, whose used keys are not packed.
const FIRST_FORMAT: u32 = 10;
const FORMAT: u32 = 11;

/// The format of the backups of a cluster with this `version`. Until it is finalized, the earlier
/// release must be able to restore them.
pub(crate) fn format_of(version: ClusterVersion) -> u32 {
    if version == ClusterVersion::FIRST { FIRST_FORMAT } else { FORMAT }
}

/// Describes a backup and its files. A field that a later release has added is covered by the
/// signature and otherwise ignored, but another format version is an error.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Manifest {
    pub format: u32,
    pub backup: BackupId,
    pub cluster: String,
    /// Random id of the cluster, which distinguishes clusters of the same name.
    pub cluster_id: String,
    /// The cluster's epoch. A restored cluster gets a higher one.
    pub epoch: Epoch,
    /// When the backup was started, by the cluster's clock if that had a time.
    pub taken_ms: TimestampMs,
    /// Its position among the backups of its location. Release 0.1 writes none, and takes
    /// `taken_ms` from the machine of the job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub number: Option<u64>,
    /// The latest `taken_ms` of the backups without a number that the location had.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after_ms: Option<TimestampMs>,
    /// Whether the backup was read from individual replicas without a quorum, and so may lack the
    /// newest writes.
    pub without_quorum: bool,
    /// The release of the program that took the backup.
    pub program: String,
    /// The backup can only be restored into a cluster with at least this version.
    pub cluster_version: ClusterVersion,
    /// The cluster's nodes at the time, for information.
    pub members: Vec<Member>,
    /// The files, ordered by their ranges of user hashes. Together they cover each hash once.
    pub files: Vec<BackupFile>,
    pub totals: BackupTotals,
    /// The SHA-256 of this manifest as compact JSON with sorted keys, without `checksum` and
    /// `signature`.
    pub checksum: ByteString,
    /// The operator's signature over the checksum; see
    /// [`backup_statement`](oncekey_api::operator::backup_statement).
    pub signature: ByteString,
}

/// A file of a backup, which holds the users in one range of hashes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BackupFile {
    pub name: String,
    pub hashes: HashRange,
    pub bytes: u64,
    pub sha256: ByteString,
    #[serde(flatten)]
    pub totals: BackupTotals,
}

#[derive(Debug, thiserror::Error)]
pub enum ManifestError {
    #[error("there is no manifest: the backup is incomplete, or the location is wrong")]
    Missing,
    #[error("the manifest cannot be read")]
    Store(#[from] object_store::Error),
    #[error("the manifest is damaged")]
    Malformed(#[source] serde_json::Error),
    #[error("the backup has format {0}, this program supports formats {FIRST_FORMAT} and {FORMAT}")]
    Format(u32),
    #[error(
        "the backup has cluster version {0}, which this program does not support: use a later program"
    )]
    ClusterVersion(ClusterVersion),
    #[error("the manifest is damaged: its checksum does not match")]
    Checksum,
    #[error("the backup is not signed with this operator's key and may be forged")]
    Signature,
    #[error("the manifest is damaged: it is too large")]
    TooLarge,
    #[error("the manifest is damaged: its files do not cover each user exactly once")]
    Coverage,
}

impl Manifest {
    /// Whether the backup is of a cluster with this [lineage](BackupId::lineage). That is the id of
    /// the first cluster, or comes from the backup of release 0.1 from which one was restored.
    pub(crate) fn has_lineage(&self, lineage: u64) -> bool {
        self.backup.lineage() == lineage || self.cluster_id == format!("{lineage:016x}")
    }

    /// Signs and encodes the manifest.
    pub(crate) fn encode(
        mut self,
        operator: &OperatorKeyPair,
    ) -> Result<(Self, Vec<u8>), serde_json::Error> {
        let checksum = checksum_of(serde_json::to_value(&self)?);
        self.checksum = checksum.into();
        self.signature = (*operator.sign(&backup_statement(&checksum)).as_bytes()).into();
        let bytes = serde_json::to_vec_pretty(&self)?;
        Ok((self, bytes))
    }

    /// Decodes and verifies a manifest.
    pub(crate) fn decode(bytes: &[u8], operator: &OperatorPublic) -> Result<Self, ManifestError> {
        #[derive(Deserialize)]
        struct AnyFormat {
            format: u32,
        }

        let json: Value = serde_json::from_slice(bytes).map_err(ManifestError::Malformed)?;

        // Read the format alone first, because another format may have other fields.
        let AnyFormat { format } =
            AnyFormat::deserialize(&json).map_err(ManifestError::Malformed)?;
        if !(FIRST_FORMAT..=FORMAT).contains(&format) {
            return Err(ManifestError::Format(format));
        }

        // Check the checksum before the signature, so that damage is not reported as forgery.
        let manifest = Self::deserialize(&json).map_err(ManifestError::Malformed)?;
        let checksum = checksum_of(json);
        if manifest.checksum != checksum.into() {
            return Err(ManifestError::Checksum);
        }

        let Some(signature) = manifest.signature.to_array().map(Signature::from_bytes) else {
            return Err(ManifestError::Signature);
        };
        if operator.verify(&backup_statement(&checksum), &signature).is_err() {
            return Err(ManifestError::Signature);
        }

        if manifest.cluster_version > ClusterVersion::READABLE {
            return Err(ManifestError::ClusterVersion(manifest.cluster_version));
        }

        // The files must cover all hashes in order, without gaps or overlaps.
        let mut end = 0;
        for BackupFile { hashes, .. } in &manifest.files {
            if hashes.start != end || hashes.is_empty() {
                return Err(ManifestError::Coverage);
            }
            end = hashes.end;
        }
        if end != HashRange::ALL.end {
            return Err(ManifestError::Coverage);
        }
        Ok(manifest)
    }
}

/// Hashes the JSON of a manifest instead of a [`Manifest`], so that all releases get the same
/// checksum, whichever fields they know.
fn checksum_of(mut json: Value) -> [u8; 32] {
    if let Some(fields) = json.as_object_mut() {
        fields.remove("checksum");
        fields.remove("signature");
    }

    json.sort_all_objects();
    Sha256::digest(json.to_string()).into()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn manifest() -> Manifest {
        let totals = BackupTotals { users: 2, devices: 3, ..BackupTotals::default() };
        let file = BackupFile {
            name: "users-00000000.backup".into(),
            hashes: HashRange::ALL,
            bytes: 1000,
            sha256: [7; 32].into(),
            totals,
        };
        Manifest {
            format: FORMAT,
            backup: BackupId([9; 16]),
            cluster: "test".into(),
            cluster_id: "c1".into(),
            epoch: Epoch::FIRST,
            taken_ms: TimestampMs(1_790_000_000_000),
            number: None,
            after_ms: None,
            without_quorum: false,
            program: "0.1.0".into(),
            cluster_version: ClusterVersion::FIRST,
            members: Vec::new(),
            files: vec![file],
            totals,
            checksum: ByteString::default(),
            signature: ByteString::default(),
        }
    }

    pub(crate) fn operator() -> OperatorKeyPair {
        OperatorKeyPair::from_seed(&[1; 32])
    }

    #[test]
    fn a_manifest_round_trips() {
        let (manifest, bytes) = manifest().encode(&operator()).unwrap();
        assert_eq!(Manifest::decode(&bytes, operator().public()).unwrap(), manifest);
    }

    #[test]
    fn a_field_of_a_later_release_is_signed_and_ignored() {
        let decode =
            |json: &Value| Manifest::decode(json.to_string().as_bytes(), operator().public());
        let mut json = serde_json::to_value(manifest()).unwrap();
        json["files"][0]["later"] = 1.into();

        let checksum = checksum_of(json.clone());
        let signature = *operator().sign(&backup_statement(&checksum)).as_bytes();
        json["checksum"] = serde_json::to_value(ByteString::from(checksum)).unwrap();
        json["signature"] = serde_json::to_value(ByteString::from(signature)).unwrap();
        assert_eq!(decode(&json).unwrap().files, manifest().files);

        json["files"][0]["later"] = 2.into();
        assert!(matches!(decode(&json), Err(ManifestError::Checksum)));
    }

    #[test]
    fn every_changed_digit_is_detected() {
        let (_, bytes) = manifest().encode(&operator()).unwrap();
        for place in 0..bytes.len() {
            if bytes[place].is_ascii_digit() {
                let mut changed = bytes.clone();
                changed[place] = if changed[place] == b'9' { b'8' } else { changed[place] + 1 };
                assert!(Manifest::decode(&changed, operator().public()).is_err(), "byte {place}");
            }
        }
    }

    #[test]
    fn a_backup_of_a_later_cluster_version_is_refused() {
        let later = Manifest { cluster_version: ClusterVersion(99), ..manifest() };
        let (_, bytes) = later.encode(&operator()).unwrap();
        let refused = Manifest::decode(&bytes, operator().public());
        assert!(matches!(refused, Err(ManifestError::ClusterVersion(ClusterVersion(99)))));
    }

    #[test]
    fn another_format_version_is_refused() {
        let (_, bytes) = Manifest { format: 99, ..manifest() }.encode(&operator()).unwrap();
        let decode = |bytes: &[u8]| Manifest::decode(bytes, operator().public());
        assert!(matches!(decode(&bytes), Err(ManifestError::Format(99))));
        assert!(matches!(decode(b"{}"), Err(ManifestError::Malformed(_))));
    }

    #[test]
    fn a_manifest_that_the_operator_has_not_signed_is_refused_however_whole_it_is() {
        let (signed, _) = manifest().encode(&operator()).unwrap();
        let (forged, bytes) = manifest().encode(&OperatorKeyPair::from_seed(&[2; 32])).unwrap();
        let none = Manifest { signature: ByteString::default(), ..signed.clone() };
        // The signature of one backup under the content of another.
        let mut other = Manifest { cluster: "other".into(), ..signed };
        other.checksum = checksum_of(serde_json::to_value(&other).unwrap()).into();
        let encoded = |manifest: &Manifest| serde_json::to_vec(manifest).unwrap();
        for bytes in [bytes, encoded(&forged), encoded(&none), encoded(&other)] {
            let refused = Manifest::decode(&bytes, operator().public());
            assert!(matches!(refused, Err(ManifestError::Signature)), "{refused:?}");
        }
    }

    #[test]
    fn only_files_that_cover_each_hash_once_are_accepted() {
        const END: u64 = HashRange::ALL.end;
        let bounds = [0, 5, END, END + 1];
        let ranges = bounds.map(|start| bounds.map(|end| (start, end))).concat();
        let pairs = ranges.iter().flat_map(|a| ranges.iter().map(|b| vec![*a, *b]));
        let is_accepted = |ranges: &Vec<(u64, u64)>| {
            let file = |&(start, end): &(u64, u64)| BackupFile {
                hashes: HashRange { start, end },
                ..manifest().files.remove(0)
            };
            let manifest = Manifest { files: ranges.iter().map(file).collect(), ..manifest() };
            match Manifest::decode(&manifest.encode(&operator()).unwrap().1, operator().public()) {
                Err(ManifestError::Coverage) => false,
                other => other.map(|_| true).unwrap(),
            }
        };
        let all =
            [Vec::new()].into_iter().chain(ranges.iter().map(|range| vec![*range])).chain(pairs);
        assert_eq!(
            Vec::from_iter(all.filter(is_accepted)),
            [vec![(0, END)], vec![(0, 5), (5, END)]]
        );
    }
}
