//! Access keys, with which a user's contacts fetch bundles anonymously.
//!
//! The account stores the hash of the current access key, and a version that orders the writes of
//! the user's devices. The access key of a fetch is checked when the fetch is applied. So once a
//! rotation has been applied, a caller with the old access key gets nothing, not even the response
//! to a retry. Anonymous callers can take only half of the one-time prekeys in a pool, and the rest
//! is reserved for identified callers (see `limit`).
//!
//! The access key stays valid when a device is removed or the user resets the account key, because
//! contacts must be able to learn of exactly these changes anonymously. A lost device therefore
//! still holds a valid access key until the user rotates that key. The access key is deleted when
//! the user has neither a device nor a device list.
//!
//! The hash is a part of the account record, so it moves in a split, is in a backup, and is deleted
//! by an erasure. A restore can bring back an older access key. A device then sees the older
//! version in its status, and uploads the current access key again.

use oncekey_types::limits::ACCESS_KEY_JUMP_MAX;

use super::{CommandError, Machine, check, write::check_registration};
use crate::{
    command::{Caller, Fetch, PutAccessKey},
    outcome::{Outcome, Refusal},
    record::account::AccountRecordKey,
    state::StateRead,
};

impl<S: StateRead> Machine<'_, S> {
    /// Sets or rotates a user's access key. If the user has a device list, only a device on that
    /// list may do so.
    pub(super) fn put_access_key(
        &mut self,
        command: &PutAccessKey,
    ) -> Result<Outcome, CommandError> {
        let PutAccessKey { ref user, device, registration, key } = *command;
        let mut account = self.account(user)?;
        let entry = account.entry(device).ok_or(Refusal::UnknownDevice { device })?;
        check_registration(entry, registration)?;
        if !entry.is_listed {
            return Err(Refusal::DeviceNotListed.into());
        }

        // A retry repeats the stored key. Any other key needs a higher version.
        if account.access_key == Some(key) {
            return Ok(Outcome::AccessKeyPut);
        }
        let stored = account.access_key.map_or(0, |stored| stored.version);
        if key.version <= stored {
            return Err(Refusal::StaleAccessKey { given: key.version, stored }.into());
        }
        check::jump(key.version, stored, ACCESS_KEY_JUMP_MAX)?;

        // From here on the command is accepted.
        account.access_key = Some(key);
        self.records.write(&AccountRecordKey(user), &account);
        Ok(Outcome::AccessKeyPut)
    }

    /// Refuses an anonymous fetch unless it has the user's current access key. The server has
    /// checked the key too, but perhaps against a replica that had not yet applied a rotation.
    pub(super) fn check_access_key(&mut self, command: &Fetch) -> Result<(), CommandError> {
        let Caller::Anonymous(presented) = command.caller else { return Ok(()) };

        let account = self.records.read(&AccountRecordKey(&command.user))?;
        let stored = account.and_then(|account| account.access_key_hash());
        if stored != Some(presented) {
            return Err(Refusal::WrongAccessKey.into());
        }
        Ok(())
    }
}
