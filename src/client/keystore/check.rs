//! Runs the [check](crate::check) of a user, and stores what it finds.

use oncekey_types::UserId;

use super::{KeyStoreError, SqliteKeyStore, db::Db, events, log_check, pin};
use crate::check::{CheckContext, CheckedUser, Findings, Pinned, ServersClaim, UserRefused, check};

impl SqliteKeyStore {
    /// Checks what servers have `said` about `user`. Pins, sessions and questions change in one transaction.
    pub(crate) fn check(
        &self,
        user: &UserId,
        said: Option<ServersClaim>,
        context: &CheckContext,
    ) -> Result<Result<CheckedUser, UserRefused>, KeyStoreError> {
        let (checked, may_have_erased) = self.write(|db| {
            let known = known(db, user)?;
            let (checked, Findings { list_to_pin, log, questions }) = check(&known, said, context);
            if let Some(list) = &list_to_pin {
                pin::pin_device_list(
                    db,
                    user,
                    list,
                    context.epoch.unwrap_or_default(),
                    context.now,
                )?;
                events::close_settled(db, user)?;
            }
            if log != known.log {
                log_check::put(db, user, &log)?;
            }
            questions.iter().try_for_each(|change| events::notice(db, change, context.now))?;
            Ok((checked, known.list.zip(list_to_pin).is_some_and(|(old, new)| old != new)))
        })?;
        if may_have_erased {
            self.truncate_wal();
        }
        Ok(checked)
    }

    pub(crate) fn known(&self, user: &UserId) -> Result<Pinned, KeyStoreError> {
        self.read(|db| known(db, user))
    }
}

fn known(db: Db<'_>, user: &UserId) -> Result<Pinned, KeyStoreError> {
    let (identities, in_use) = (pin::pinned_keys(db, user)?, pin::keys_in_use(db, user, true)?);
    let verified = identities.iter().filter(|key| in_use.contains(key)).copied().collect();
    Ok(Pinned {
        user: user.clone(),
        list: pin::device_list(db, user)?,
        list_epoch: pin::device_list_epoch(db, user)?,
        identities,
        verified,
        log: log_check::read(db, user)?,
    })
}
