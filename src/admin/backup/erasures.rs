//! Finds out which erasures a restore must repeat, so that it does not bring erased users back.
//!
//! The later backups of the location know the erasures up to the newest of them. The operator's
//! records have the rest.
//!
//! After a user is erased, somebody else may register the same name, and a restore must keep that
//! new user. So the record of an erasure has the user name and the lowest installation id that the
//! name's next owner can have. A user in the backup with a lower id is the one who was erased. Any
//! other user of that name registered after the erasure.
//!
//! The result therefore depends neither on a clock nor on the order of the records. Duplicate
//! records, and records that are older than the backup, are harmless.

use std::{collections::BTreeMap, io::BufRead};

use oncekey_api::backup::Erasure;
use oncekey_state_machine::backup::LaterErasures;
use oncekey_types::{InstallationId, UserId};
use oncekey_x3dh::keys::OperatorPublic;

use crate::{
    backup::{
        chain::{Chain, ChainError, StoredBackup},
        location::Location,
        manifest::ManifestError,
        verify::{VerifyError, verify},
    },
    lines::{RecordsError, UserRecord, read_records},
};

#[derive(Debug, thiserror::Error)]
pub enum LaterErasuresError {
    #[error(transparent)]
    Chain(#[from] ChainError),
    #[error("{0}")]
    Chosen(String, #[source] ManifestError),
    #[error("cannot read the backup {0}")]
    Backup(String, #[source] VerifyError),
}

/// For each erased name, the lowest installation id that its next owner can have.
#[derive(Default)]
pub struct RecordedErasures(pub(crate) BTreeMap<UserId, InstallationId>);

impl UserRecord for Erasure {
    const EXAMPLE: &'static str = r#"{"user":"mia","next_installation":3}"#;

    fn user(&self) -> &UserId {
        &self.user
    }
}

impl RecordedErasures {
    /// Reads one JSON record from each line of `file` that is not blank.
    ///
    /// # Errors
    ///
    /// If the file cannot be read, or a line is not a valid record.
    pub fn read(file: impl BufRead) -> Result<Self, RecordsError> {
        let mut names = BTreeMap::new();
        read_records(file, |line, Erasure { user, next_installation }| {
            // Installation ids begin at 1, so a record with 0 cannot come from a cluster. We refuse
            // it, because it would erase nobody.
            if next_installation == InstallationId(0) {
                return Err(RecordsError::Malformed { line, column: 1, example: Erasure::EXAMPLE });
            }

            // If a name was erased several times, the last erasure covers the earlier ones.
            let next = names.entry(user).or_insert(next_installation);
            *next = next_installation.max(*next);
            Ok(())
        })?;
        Ok(Self(names))
    }
}

/// What the later backups of a location say about erasures.
#[derive(Default)]
pub struct LaterBackups {
    pub erasures: LaterErasures,
    /// The backups that may have more of them, but are damaged.
    pub damaged: Vec<Location>,
}

/// Reads the erasures in the backups that lie beside the `chosen` one, and are later. One intact
/// backup that was taken with a quorum knows all that the earlier ones of its cluster do.
///
/// The result takes about 300 bytes for each name that the cluster has ever erased.
///
/// # Errors
///
/// If the store cannot be read, or `chosen` has no valid manifest.
pub async fn later_erasures(
    chosen: &Location,
    operator: &OperatorPublic,
) -> Result<LaterBackups, LaterErasuresError> {
    let mut later = LaterBackups::default();
    let manifest = chosen.read_manifest(operator).await;
    let manifest =
        manifest.map_err(|error| LaterErasuresError::Chosen(chosen.to_string(), error))?;
    let Some(root) = chosen.parent().map_err(ChainError::from)? else { return Ok(later) };

    let chain = Chain::read(&root, operator).await?;
    let mut known_clusters = Vec::new();
    let mut known_until = root.folder_at(manifest.taken_ms);
    for StoredBackup { location, manifest } in chain.later_than(&manifest) {
        if known_clusters.contains(&&manifest.cluster_id) {
            continue;
        }

        let mut found = LaterErasures::default();
        match verify(location, operator, |record| found.add(record)).await {
            Ok(_) => later.erasures.merge(found),
            Err(error) if error.is_damage() => {
                later.damaged.push(location.clone());
                continue;
            }
            Err(error) => return Err(LaterErasuresError::Backup(location.to_string(), error)),
        }
        if !manifest.without_quorum {
            if known_clusters.is_empty() {
                known_until = location.clone();
            }
            known_clusters.push(&manifest.cluster_id);
        }
    }

    // Only its name says how old a folder with a bad manifest is.
    for (folder, error) in &chain.others {
        if !matches!(error, ManifestError::Missing)
            && folder.folder_name() > known_until.folder_name()
        {
            later.damaged.push(folder.clone());
        }
    }
    Ok(later)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIA: &str = r#"{"user":"mia","next_installation":7}"#;

    #[test]
    fn the_latest_erasure_of_a_name_counts_in_any_order() {
        let earlier = MIA.replace('7', "3");
        for text in [format!("\u{feff}{MIA}\r\n\n{earlier}"), format!("{earlier}\n{MIA}\n{MIA}\n")]
        {
            let names = RecordedErasures::read(text.as_bytes()).unwrap().0;
            assert_eq!(Vec::from_iter(names.into_values()), [InstallationId(7)]);
        }
    }

    #[test]
    fn a_bad_line_is_refused_by_its_number_and_without_its_name() {
        let read = |line: &str| RecordedErasures::read(format!("{MIA}\n{line}").as_bytes()).err();
        let bad = ["mia", r#"{"user":"mia"}"#, &MIA.replace('7', "0"), &MIA.replace("mia", "")];
        for line in bad {
            assert!(matches!(read(line), Some(RecordsError::Malformed { line: 2, .. })), "{line}");
        }

        let decomposed = read(&MIA.replace("mia", "zoe\u{308}"));
        assert!(matches!(decomposed, Some(RecordsError::NotNormalized(2))), "{decomposed:?}");
    }
}
