//! What has happened since a backup, and what a restore must therefore leave out.

use std::collections::BTreeSet;

use oncekey_api::backup::{DeviceAddress, Erasure};
use oncekey_state_machine::{
    Kind,
    backup::{LaterErasures, device_in, owner_in},
    state::Record,
};
use oncekey_types::{BackupId, InstallationId, UserId};
use oncekey_x3dh::keys::OperatorPublic;
use sha2::{Digest as _, Sha256};

use crate::backup::{
    devices::CurrentDevices,
    erasures::RecordedErasures,
    location::Location,
    verify::{VerifiedBackup, VerifyError, verify},
};

/// All that we know of the time after a backup.
#[derive(Default)]
pub struct Changes {
    pub later_erasures: LaterErasures,
    pub recorded_erasures: RecordedErasures,
    /// Without them, all devices of the backup stay.
    pub devices: Option<CurrentDevices>,
}

/// A verified backup, and how a restore corrects it.
pub struct CorrectedBackup {
    pub backup: VerifiedBackup,
    pub(crate) later_erasures: LaterErasures,
    /// The erasures to repeat. They include names that are not in the backup, so that no import
    /// brings those users back.
    pub(crate) erasures: Vec<Erasure>,
    /// The users in the backup who were erased since.
    pub erased_users: BTreeSet<UserId>,
    /// The number of users in the backup who registered a name after a recorded erasure. They stay.
    pub next_owners: usize,
    /// The devices of other users that were removed or replaced since.
    pub removals: Vec<DeviceAddress>,
    /// The number of recorded erasures whose names are not in the backup.
    pub unknown_names: usize,
    /// The id under which the cluster knows this restore. It differs from that of the backup if
    /// devices or later erasures are left out, so that a run with others cannot continue this one.
    pub(crate) restore_id: BackupId,
    /// The current devices that the backup lacks. They must register again.
    pub missing: Vec<DeviceAddress>,
}

impl Changes {
    /// Verifies the backup at `location`, and compares it with the changes on the way.
    ///
    /// # Errors
    ///
    /// As for [`verify`].
    pub async fn correct(
        self,
        location: &Location,
        operator: &OperatorPublic,
    ) -> Result<CorrectedBackup, VerifyError> {
        let Self {
            mut later_erasures,
            recorded_erasures: RecordedErasures(mut names),
            mut devices,
        } = self;
        let mut erased_users = BTreeSet::new();
        let mut next_owners = 0;
        let mut removals = Vec::new();

        let compare = |record: &Record| {
            if Kind::of(&record.0) == Some(Kind::UsedKey) {
                return;
            }
            later_erasures.compare(record);

            if let Some((user, installation)) = owner_in(record)
                && let Some(next) = names.get(&user)
            {
                if installation < *next {
                    erased_users.insert(user);
                } else {
                    next_owners += 1;
                    names.remove(&user);
                }
            }

            if let Some(devices) = &mut devices
                && let Some(stored) = device_in(record)
            {
                let is_current = devices.note_in_backup(&stored);
                removals.extend(
                    (!is_current)
                        .then_some(DeviceAddress { user: stored.user, device: stored.device }),
                );
            }
        };
        let backup = verify(location, operator, compare).await?;

        let unknown_names = names.len() - erased_users.len();
        let restore_id = restore_id(backup.manifest.backup, &removals, later_erasures.users());

        // The later backup's own record says where the ids of the next owner begin.
        for user in later_erasures.users() {
            names.entry(user.clone()).or_insert(InstallationId(1));
            erased_users.insert(user.clone());
        }
        let erasure = |(user, next_installation)| Erasure { user, next_installation };
        let erasures = names.into_iter().map(erasure).collect();

        removals.retain(|removal| !erased_users.contains(&removal.user));
        let missing = devices.map(|devices| devices.missing(|user| erased_users.contains(user)));
        let missing = missing.unwrap_or_default();
        Ok(CorrectedBackup {
            backup,
            later_erasures,
            erasures,
            erased_users,
            next_owners,
            unknown_names,
            restore_id,
            removals,
            missing,
        })
    }
}

fn restore_id<'a>(
    backup: BackupId,
    removals: &[DeviceAddress],
    erased: impl Iterator<Item = &'a UserId>,
) -> BackupId {
    let erased = Vec::from_iter(erased);
    if removals.is_empty() && erased.is_empty() {
        return backup;
    }

    let corrections = serde_json::to_vec(&(backup, removals, erased)).unwrap_or_default();
    let mut id = backup;
    id.0[8..].copy_from_slice(&Sha256::digest(corrections)[..8]);
    id
}
