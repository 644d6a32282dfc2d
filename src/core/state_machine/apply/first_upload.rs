//! Keeps a key that another cluster has handed out from being handed out here (ADR 13).
//!
//! After a restore or an import, we do not know all the keys that a device has published. Its app
//! may upload such a key again, because it sends all its unused keys each time, or repeats an
//! upload that got no answer. So the *first upload* to each pool only shows us what the app has:
//! its new keys are remembered as used, and none enters the pool. The app then counts too few keys,
//! and uploads new ones.
//!
//! An upload may come in parts, and these in any order. So all uploads up to the time of the first
//! one count as that one.

use oncekey_types::{TimestampMs, UserId, limits::RESTORE_UNKNOWN_DEVICES_FOR};

use super::Machine;
use crate::{
    ApplyFault,
    command::{PoolUpload, PublishKeys, PublishMode},
    digest,
    record::device::{Device, FirstUploads},
    state::StateRead,
};

impl<S: StateRead> Machine<'_, S> {
    /// Makes the `record` of a new installation wait for its first uploads if it may be newer than
    /// the backup, or its app may have the keys of an installation that never made those uploads.
    pub(super) fn expect_first_uploads_of_new(
        &mut self,
        user: &UserId,
        stored: Option<&Device>,
        record: &mut Device,
    ) -> Result<(), ApplyFault> {
        let is_restored = !self.meta.origin.epoch().is_first();
        let may_be_newer =
            is_restored && self.wall.since(self.restored_at()) <= RESTORE_UNKNOWN_DEVICES_FOR;

        let identity = &record.info.identity_key;
        let replaces_waiting = stored.is_some_and(|stored| {
            let has_made_none = stored.first_uploads == Some(FirstUploads::default());
            stored.info.identity_key == *identity
                && (has_made_none || self.is_foreign(stored.times.latest))
        });
        let former = self.former_devices(user)?.last_write_with(digest::key(&identity.key.0));

        if may_be_newer || replaces_waiting || former.is_some_and(|write| self.is_foreign(write)) {
            self.expect_first_uploads(record);
        }
        Ok(())
    }

    /// Does the same for a stored device that has not published since its import or restore, even
    /// if that was under the first cluster version.
    pub(super) fn expect_first_uploads_of_stored(&self, record: &mut Device) {
        if self.is_foreign(record.times.latest) {
            self.expect_first_uploads(record);
        }
    }

    /// Whether a write with this `time` is an import, or was made before the restore.
    fn is_foreign(&self, time: TimestampMs) -> bool {
        time < self.restored_at().max(TimestampMs(1))
    }

    pub(super) fn expect_first_uploads(&self, record: &mut Device) {
        if !self.is_first_version() {
            record.first_uploads = Some(FirstUploads::default());
        }
    }
}

/// Whether `upload` is the first to its pool, or a part of that. If so, `record` notes its time.
pub(super) fn is_first_upload(
    command: &PublishKeys,
    upload: &PoolUpload,
    record: &mut Device,
) -> bool {
    if upload.one_time_prekeys.is_empty() || has_new_keys(command, record) {
        return false;
    }

    let Some(first_uploads) = &mut record.first_uploads else { return false };
    command.time <= first_uploads.time_or(upload.kind, command.time)
}

/// Whether the sender of `command` promises that nobody has handed out its keys. An import does,
/// and so does a publish that names the epoch of a restore. But an epoch says nothing about the
/// server from which a device was imported.
fn has_new_keys(command: &PublishKeys, record: &Device) -> bool {
    let names_restore = command.epoch.is_some_and(|epoch| !epoch.is_first());
    matches!(command.mode, PublishMode::Import { .. }) || (names_restore && record.import.is_none())
}
