//! Access keys, with which a user's contacts fetch bundles anonymously.
//!
//! The account stores the hash of the current access key, and the time of the write that has set
//! it. The access key of a fetch is checked when the fetch is applied. So once a
//! rotation has been applied, a caller with the old access key gets nothing, not even the response
//! to a retry. Anonymous callers can take only half of the one-time prekeys in a rationed pool, and
//! the rest is reserved for identified callers (see `limit`).
//!
//! The access key stays valid when a device is removed or the user resets the account key, because
//! contacts must be able to learn of exactly these changes anonymously. A lost device therefore
//! still holds a valid access key until the user rotates that key. The access key is deleted when
//! the user has neither a device nor a device list.
//!
//! The hash is a part of the account record, so it moves in a split, is in a backup, and is deleted
//! by an erasure. A restore can bring back an older access key. A device then sees the older
//! time in its count, and uploads the current access key again.

use oncekey_types::HashedAccessKey;

use super::{CommandError, Machine, rights::may_put_access_key};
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
        let PutAccessKey { ref user, device, key, .. } = *command;
        let mut account = self.account(user)?;
        let (record, entry) =
            self.find_device(user, device)?.ok_or(Refusal::UnknownDevice { device })?;

        may_put_access_key(command, &account, &record)?;
        if !entry.is_listed {
            return Err(Refusal::DeviceNotListed.into());
        }
        self.check_access_key_time(key, &account, &record)?;

        // From here on the command is accepted.
        let time = account.access_key.map_or(key.time, |stored| stored.time.max(key.time));
        account.access_key = Some(HashedAccessKey { time, ..key });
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
