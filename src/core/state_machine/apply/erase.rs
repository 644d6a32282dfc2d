//! Erases a user, and prevents the next user with that name from reusing the erased identity keys.
//!
//! A name appears only in records whose key begins with the hash of that user, except while a split
//! moves the user. The idempotency queue and the transparency log's queue, which all users of a
//! shard share, store hashes instead of names. So a single log entry erases the name by deleting
//! the user's own records. It needs neither a search nor the help of a shard that the user has left
//! in a split. Raft logs and the engine's files keep the name until they are purged or compacted.
//! The hashes of the user's prekeys are stored without the name, and a [sweep](crate::sweep)
//! deletes them afterwards. It also deletes the one-time prekeys themselves, if they are too many
//! for one entry.
//!
//! After an erasure, somebody else may register under the same name. We call the successive users
//! of a name its *owners*. The installation ids of a name only grow, from one owner to the next and
//! across restores, so a single id separates the erased owners from all later ones. An erasure
//! returns that id, and a restore uses it to tell whether a backup has the erased owner or a later
//! one.
//!
//! One erasure erases one owner. A copy that finds the next owner is refused, because its time is
//! before that owner's registration, or because we remember its idempotency key.
//!
//! The transparency log is not told of an erasure, because we would have to keep the name in its
//! queue. The log gets its next entry for the name when the next owner registers, as after a reset
//! of the account key.

use oncekey_types::{
    ByteString, InstallationId, TimestampMs, UserHash, UserId,
    limits::{POOL_MAX, WRITE_TIME_BEHIND_MAX},
};

use super::{CommandError, Machine, restore::first_installation, rights::check_authentication};
use crate::{
    ApplyFault,
    command::{Erase, Token},
    digest::{self, ErasedTag, KeyTag},
    outcome::{LaterEvent, Outcome, Refusal},
    record::{
        account::{Account, AccountRecordKey, Authentication, DeviceListKey},
        callers::CallerOverflowKey,
        device::DeviceKey,
        erased::{Erased, ErasedKey},
        former::FormerDevicesKey,
        pool_index::PoolIndexKey,
    },
    state::StateRead,
};

impl<S: StateRead> Machine<'_, S> {
    /// Erases the user who had the name at `time`, or who has it now. The erasure is recorded even
    /// if no such user exists, so that an import cannot add the user afterwards.
    pub(super) fn erase(
        &mut self,
        command: &Erase,
        time: Option<TimestampMs>,
    ) -> Result<Outcome, CommandError> {
        let user = &command.user;
        let erasure = digest::erasure(user, &command.idempotency_key);
        let is_retry = self.erased(user)?.is_some_and(|erased| erased.erasures.contains(erasure));

        if let Some(account) = self.records.read(&AccountRecordKey(user))? {
            // Only an operator may erase a user whose devices sign their requests. A retry skips
            // that check, because the account is the next owner's.
            if command.by != Token::Operator && !is_retry {
                check_authentication(&account, Authentication::Tokens)?;
            }

            if !self.is_first_version() {
                // The key may have been reused by mistake, so we must not report a success.
                if is_retry {
                    let next_installation = self.next_owners_installation(user)?;
                    return Err(Refusal::ErasureOfEarlierOwner { next_installation }.into());
                }
                self.check_is_for_owner(user, &account, time)?;
            }
        }

        // From here on the command is accepted.
        self.erase_once(user, erasure, time.unwrap_or(self.wall))?;
        Ok(Outcome::Erased { next_installation: self.next_owners_installation(user)? })
    }

    /// Refuses an erasure with an unknown idempotency key, if it may be meant for an earlier owner
    /// of the name than the one with this `account`.
    fn check_is_for_owner(
        &mut self,
        user: &UserId,
        account: &Account,
        time: Option<TimestampMs>,
    ) -> Result<(), CommandError> {
        let earliest = self.owned_since(user, account)?;
        match time {
            Some(time) if time < earliest => {
                Err(Refusal::StaleWrite { time, earliest, event: LaterEvent::Owner }.into())
            }
            None if self.may_have_forgotten_erasure(user, earliest)? => {
                Err(Refusal::ErasureNeedsTime.into())
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Whether an erasure of the name from before `owned_since` may still be retried, although we
    /// lack its idempotency key: it was pushed out by others, or is newer than the backup.
    fn may_have_forgotten_erasure(
        &mut self,
        user: &UserId,
        owned_since: TimestampMs,
    ) -> Result<bool, ApplyFault> {
        if self.erased(user)?.is_some_and(|erased| erased.erasures.is_full()) {
            return Ok(true);
        }

        let restored = self.restored_at();
        if self.meta.origin.epoch().is_first() || owned_since < restored {
            return Ok(false);
        }
        Ok(self.wall.since(restored) <= WRITE_TIME_BEHIND_MAX || self.is_erased_again(user)?)
    }

    /// Returns an installation id that is above all ids of the name's erased owners, and not above
    /// any id of the next owner.
    ///
    /// Normally that is the id with which a new account would start. But by the time of a retry,
    /// the next owner may have registered, and a restore may then have raised that id above the
    /// owner's ids. So we take the owner's oldest id if it is lower.
    fn next_owners_installation(&mut self, user: &UserId) -> Result<InstallationId, ApplyFault> {
        let first = self.new_account(user)?.next_installation.unwrap_or(InstallationId(u32::MAX));
        let owner = self.records.read(&AccountRecordKey(user))?;
        Ok(owner.map_or(first, |owner| first.min(owner.oldest_installation())))
    }

    /// Erases the current owner of the name at `time`, unless this `erasure` was applied before.
    pub(super) fn erase_once(
        &mut self,
        user: &UserId,
        erasure: ErasedTag,
        time: TimestampMs,
    ) -> Result<(), ApplyFault> {
        let key = ErasedKey(UserHash::of(user));
        let mut erased = self.records.read(&key)?.unwrap_or_default();
        if erased.erasures.contains(erasure) {
            return Ok(());
        }
        erased.add(user, erasure);

        let account = self.records.read(&AccountRecordKey(user))?;
        self.add_erasure_tombstone(user, account.as_ref(), time)?;

        if let Some(account) = account {
            // Keep short hashes (*tags*) of the user's identity keys and account key, so that a
            // device that has missed the erasure cannot register again.
            let keyed = |tag| digest::erased_key(user, tag);
            erased.identities.extend(self.identities(user, &account)?.into_iter().map(keyed));

            // The next owner continues this owner's installation ids, and the count of account key
            // resets. Deleting the device list counts as one more reset.
            let both = erased.next_installation.zip(account.next_installation);
            erased.next_installation = both.map(|(earlier, own)| earlier.max(own));
            let resets = account.resets.saturating_add(account.list.is_some().into());
            erased.resets = erased.resets.max(resets);

            self.delete_account(user, &account)?;
        }

        self.records.write(&key, &erased);

        // From now on the shard must refuse a restore, which could undo the erasure.
        self.meta.is_used = true;
        Ok(())
    }

    /// What remains of earlier owners of the name; `None` if the name was never erased.
    pub(super) fn erased(&mut self, user: &UserId) -> Result<Option<Erased>, ApplyFault> {
        let erased = self.records.read(&ErasedKey(UserHash::of(user)))?;
        Ok(erased.filter(|erased| erased.has_name(user)))
    }

    /// Reads the account of `user`, or returns a new one without writing it.
    pub(super) fn account_or_new(&mut self, user: &UserId) -> Result<Account, ApplyFault> {
        self.records.read(&AccountRecordKey(user))?.map_or_else(|| self.new_account(user), Ok)
    }

    /// Returns an empty account. Its installation ids start above those of the name's erased
    /// owners, and above those that the cluster used before it was restored.
    fn new_account(&mut self, user: &UserId) -> Result<Account, ApplyFault> {
        // The counters hold for all names with this hash, because the record may have lost the
        // name. A sweep would delete the used keys of an account that began at its old owner's id.
        let erased = self.records.read(&ErasedKey(UserHash::of(user)))?;
        let Erased { next_installation, resets, .. } = erased.unwrap_or_default();
        let first = first_installation(self.meta.origin.epoch());
        #[cfg(any(test, feature = "test-util"))]
        let first = if self.meta.version >= crate::ClusterVersion::TEST {
            first.max(oncekey_types::InstallationId(1000))
        } else {
            first
        };

        let next_installation = next_installation.map(|next| next.max(first));
        let first_installation = next_installation.unwrap_or(InstallationId(u32::MAX));
        Ok(Account { next_installation, first_installation, resets, ..Account::default() })
    }

    /// Refuses an identity key or an account key that an erased owner of the name had.
    pub(super) fn check_not_erased(
        &mut self,
        user: &UserId,
        key: &ByteString,
    ) -> Result<(), CommandError> {
        let Some(erased) = self.erased(user)? else { return Ok(()) };
        if erased.identities.contains(digest::erased_key(user, digest::key(&key.0))) {
            return Err(Refusal::KeyOfErasedUser.into());
        }
        Ok(())
    }

    /// Returns the tags of the identity keys of the user's former and current devices, and of the
    /// account key.
    fn identities(&mut self, user: &UserId, account: &Account) -> Result<Vec<KeyTag>, ApplyFault> {
        let former = self.former_devices(user)?;
        let mut tags: Vec<_> = former.identities().collect();
        for entry in &account.devices {
            let record = self.device_record(user, entry.device)?;
            tags.push(digest::key(&record.info.identity_key.key.0));
        }

        let list = self.stored_list(user, account)?;
        tags.extend(list.map(|list| digest::key(&list.signed.account_key.0)));
        Ok(tags)
    }

    /// Deletes the account and all that it refers to.
    fn delete_account(&mut self, user: &UserId, account: &Account) -> Result<(), ApplyFault> {
        // The pools of a large account would stall the shard, so most are left to the sweep.
        let mut chunks_left = POOL_MAX as u64;
        for entry in &account.devices {
            for pool in &entry.pools {
                let chunks = pool.chunks();
                if let Some(left) = chunks_left.checked_sub(chunks.end - chunks.start) {
                    chunks_left = left;
                    self.delete_chunks(user, entry.installation, pool.kind, chunks);
                }
                self.records.delete(&PoolIndexKey(user, entry.device, pool.kind));
            }
            self.records.delete(&DeviceKey(user, entry.device));
        }

        self.mark_for_sweep(user, account);
        self.delete_issued_keys(user, account.last_fetch)?;
        if let Some(number) = account.tlog_number {
            self.delete_from_tlog_queue(user, number);
        }

        self.records.delete(&DeviceListKey(user));
        self.records.delete(&CallerOverflowKey(user));
        self.records.delete(&FormerDevicesKey(user));
        self.count_devices(user, 0)?;
        self.records.delete(&AccountRecordKey(user));
        Ok(())
    }
}
