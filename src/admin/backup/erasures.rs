//! Finds out which erasures a restore must repeat, so that it does not bring erased users back.
//!
//! After a user is erased, somebody else may register the same name, and a restore must keep that
//! new user. So the operator's record of an erasure has the user name and the lowest installation
//! id that the name's next owner can have. A user in the backup with a lower id is the one who was
//! erased. Any other user of that name registered after the erasure.
//!
//! The result therefore depends neither on a clock nor on the order of the records. Duplicate
//! records, and records that are older than the backup, are harmless.

use std::{
    collections::BTreeMap,
    io::{self, BufRead},
};

use bytes::Bytes;
use oncekey_api::backup::Erasure;
use oncekey_state_machine::{owner_in, snapshot};
use oncekey_types::{InstallationId, UserId};

use crate::backup::{
    frames::StreamError,
    location::Location,
    manifest::Manifest,
    verify::{VerifyError, read_file},
};

/// Why a file of erasures is refused.
#[derive(Debug, thiserror::Error)]
pub enum ErasuresError {
    #[error("cannot read the file")]
    Read(#[from] io::Error),
    /// The message does not quote the line, which may contain a user name.
    #[error(
        "line {0} is not the record of an erasure, such as {{\"user\":\"mia\",\"next_installation\":3}}; see \
         docs/operate/erasure.md"
    )]
    Line(usize),
}

/// For each erased name, the lowest installation id that its next owner can have.
#[derive(Default)]
pub struct RecordedErasures(BTreeMap<UserId, InstallationId>);

/// What a restore does about the recorded erasures.
#[derive(Default)]
pub struct ErasurePlan {
    /// The erasures to repeat. They include names that are not in the backup, so that no import
    /// brings those users back.
    pub(crate) erasures: Vec<Erasure>,
    /// Users in the backup who were erased since.
    pub erased_users: usize,
    /// Users in the backup who registered a name after it was erased. They are kept.
    pub next_owners: usize,
}

impl RecordedErasures {
    /// Reads one JSON record from each line of `file` that is not blank.
    ///
    /// # Errors
    ///
    /// If the file cannot be read, or a line is not a valid record.
    pub fn read(file: impl BufRead) -> Result<Self, ErasuresError> {
        let mut names = BTreeMap::new();
        for (number, line) in (1..).zip(file.split(b'\n')) {
            let line = line?;
            if line.trim_ascii().is_empty() {
                continue;
            }

            let Erasure { user, next_installation } =
                serde_json::from_slice(&line).map_err(|_| ErasuresError::Line(number))?;
            // Installation ids begin at 1, so a record with 0 cannot come from a cluster. We refuse
            // it, because it would erase nobody.
            if next_installation == InstallationId(0) {
                return Err(ErasuresError::Line(number));
            }

            // If a name was erased several times, the last erasure covers the earlier ones.
            let next = names.entry(user).or_insert(next_installation);
            *next = next_installation.max(*next);
        }
        Ok(Self(names))
    }

    /// Compares the records with the users of the backup at `location`.
    ///
    /// # Errors
    ///
    /// If a file of the backup is unreadable or damaged, or does not match the `manifest`.
    pub async fn plan(
        self,
        location: &Location,
        manifest: &Manifest,
    ) -> Result<ErasurePlan, VerifyError> {
        let Self(mut names) = self;
        let mut plan = ErasurePlan::default();

        for file in &manifest.files {
            let compare = async |chunk: Bytes| {
                let damaged =
                    |error| VerifyError::Stream(file.name.clone(), StreamError::from(error));
                for (key, value) in snapshot::records_of(&chunk).map_err(damaged)? {
                    let Some((user, installation)) = owner_in(&key, &value) else { continue };
                    match names.get(&user) {
                        Some(next) if installation < *next => plan.erased_users += 1,
                        Some(_) => {
                            plan.next_owners += 1;
                            names.remove(&user);
                        }
                        None => {}
                    }
                }
                Ok::<_, VerifyError>(())
            };
            read_file(location, file, compare).await?;
        }

        let erasure = |(user, next_installation)| Erasure { user, next_installation };
        plan.erasures = names.into_iter().map(erasure).collect();
        Ok(plan)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIA: &str = r#"{"user":"mia","next_installation":7}"#;

    #[test]
    fn the_latest_erasure_of_a_name_counts_in_any_order() {
        let earlier = MIA.replace('7', "3");
        for text in [format!("{MIA}\r\n\n{earlier}"), format!("{earlier}\n{MIA}\n{MIA}\n")] {
            let names = RecordedErasures::read(text.as_bytes()).unwrap().0;
            assert_eq!(Vec::from_iter(names.into_values()), [InstallationId(7)]);
        }
    }

    #[test]
    fn a_bad_line_is_refused_by_its_number_and_without_its_name() {
        let bad = ["mia", r#"{"user":"mia"}"#, &MIA.replace('7', "0"), &MIA.replace("mia", "")];
        for line in bad {
            let error = RecordedErasures::read(format!("{MIA}\n{line}").as_bytes()).err();
            assert!(matches!(error, Some(ErasuresError::Line(2))), "{line}: {error:?}");
        }
    }
}
