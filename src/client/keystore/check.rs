//! Runs the [check](crate::check) of a user, and stores what it finds.

use oncekey_types::UserId;

use super::{Error, SqliteKeyStore, db::Db, events, log_check, pin};
use crate::check::{CheckedUser, Findings, Known, Refusal, Rules, Said, check};

impl SqliteKeyStore {
    /// Checks what servers have `said` about `user`. Pins, sessions and questions change in one transaction.
    pub(crate) fn check(
        &self,
        user: &UserId,
        said: Option<Said>,
        rules: &Rules,
    ) -> Result<Result<CheckedUser, Refusal>, Error> {
        let (checked, may_have_erased) = self.write(|db| {
            let known = known(db, user)?;
            let (checked, Findings { list_to_pin, log, questions }) = check(&known, said, rules);
            if let Some(list) = &list_to_pin {
                pin::pin_device_list(db, user, list, rules.epoch.unwrap_or_default(), rules.now)?;
                events::close_settled(db, user)?;
            }
            if log != known.log {
                log_check::put(db, user, &log)?;
            }
            questions.iter().try_for_each(|change| events::notice(db, change, rules.now))?;
            Ok((checked, known.list.zip(list_to_pin).is_some_and(|(old, new)| old != new)))
        })?;
        if may_have_erased {
            self.empty_log();
        }
        Ok(checked)
    }

    pub(crate) fn known(&self, user: &UserId) -> Result<Known, Error> {
        self.read(|db| known(db, user))
    }
}

fn known(db: Db<'_>, user: &UserId) -> Result<Known, Error> {
    let (identities, in_use) = (pin::pinned_keys(db, user)?, pin::keys_in_use(db, user, true)?);
    let verified = identities.iter().filter(|key| in_use.contains(key)).copied().collect();
    Ok(Known {
        user: user.clone(),
        list: pin::device_list(db, user)?,
        list_epoch: pin::device_list_epoch(db, user)?,
        identities,
        verified,
        log: log_check::read(db, user)?,
    })
}
