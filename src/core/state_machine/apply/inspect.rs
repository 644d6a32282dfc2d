//! Reports what a fetch of a user's keys would get, for support staff. The report uses the same
//! functions as a real fetch, so that the two cannot disagree.

use std::collections::BTreeSet;

use oncekey_tlog::Listed;
use oncekey_types::{PreKeyKind, UserId};

use super::{IdempotencyIndex, Machine, limit::CallerClass};
use crate::{
    ApplyFault,
    command::{DeviceList, ListVersion},
    inspection::{
        Inspect, InspectedAccount, InspectedDevice, InspectedPool, InspectedSignedPreKey,
        Inspection,
    },
    record::{
        account::{Account, AccountRecordKey, DeviceEntry},
        device::Device,
        pool::Cursor,
    },
    state::StateRead,
};

pub(crate) fn inspect(state: &impl StateRead, request: &Inspect) -> Result<Inspection, ApplyFault> {
    let mut no_retries = IdempotencyIndex::default();
    let mut machine = Machine::for_dry_run(state, request.policy, request.wall, &mut no_retries)?;
    machine.meta.time = machine.meta.time.max(request.log_time);

    let account = machine.records.read(&AccountRecordKey(&request.user))?;
    let account = account.map(|account| machine.inspect_account(request, &account)).transpose()?;
    let was_erased = machine.erased(&request.user)?.is_some();
    Ok(Inspection { account, was_erased, epoch: machine.meta.origin.epoch() })
}

impl<S: StateRead> Machine<'_, S> {
    fn inspect_account(
        &mut self,
        request: &Inspect,
        account: &Account,
    ) -> Result<InspectedAccount, ApplyFault> {
        let user = &request.user;
        let devices = account.devices.iter().map(|entry| self.inspect_device(user, entry));
        let devices = devices.collect::<Result<_, _>>()?;

        let list = self.stored_list(user, account)?;
        let listed = list.as_ref().map_or_else(Listed::none, DeviceList::listed);
        let listed_devices = list.iter().flat_map(|list| &list.devices);
        let sender = self.caller_allowance(user, account, request.sender.as_ref())?;

        Ok(InspectedAccount {
            devices,
            list: ListVersion { resets: account.resets, listed },
            listed_devices: listed_devices.map(|listed| listed.device).collect(),
            account_key_reset: account.account_key_reset,
            access_key_time: account.access_key.map(|key| key.time),
            anonymous_callers: self.anonymous_allowance(user, account)?,
            sender,
            device_lists: self.list_allowance(account),
        })
    }

    fn inspect_device(
        &mut self,
        user: &UserId,
        entry: &DeviceEntry,
    ) -> Result<InspectedDevice, ApplyFault> {
        let record = self.device_record(user, entry.device)?;
        let signed_prekey = record.info.signed_prekey.as_ref();

        // Report every kind of which the device has any key, even if it has no pool of that kind.
        let mut kinds: BTreeSet<_> = entry.pools.iter().map(|pool| pool.kind).collect();
        kinds.extend(record.info.last_resort.iter().map(|prekey| prekey.kind));
        kinds.extend(signed_prekey.map(|_| PreKeyKind::X25519));
        let pools = kinds.into_iter().map(|kind| self.inspect_pool(user, entry, &record, kind));

        Ok(InspectedDevice {
            device: entry.device,
            identity_kind: record.info.identity_key.kind,
            signs: record.signs(),
            is_listed: entry.is_listed,
            last_active: entry.last_active,
            signed_prekey: signed_prekey.map(|signed| InspectedSignedPreKey {
                accepted: record.signed_prekey_accepted,
                expires: signed.expires,
                has_kem_prekey: record.info.last_resort(PreKeyKind::MlKem1024).is_some(),
            }),
            pools: pools.collect::<Result<_, _>>()?,
        })
    }

    fn inspect_pool(
        &mut self,
        user: &UserId,
        entry: &DeviceEntry,
        record: &Device,
        kind: PreKeyKind,
    ) -> Result<InspectedPool, ApplyFault> {
        let mut pool = entry.pool(kind).copied().unwrap_or(Cursor::empty(kind));
        let expired = self.expired_keys(user, entry, &pool)?;
        // A fetch deletes expired keys instead of handing them out.
        pool.head += u64::from(expired);

        let is_served = entry.serves(kind, self.wall.to_seconds()) && !self.has_expired(entry);
        let available = |caller| if is_served { self.available(pool, caller) } else { 0 };

        Ok(InspectedPool {
            kind,
            count: pool.count(),
            expired,
            filled: record.history(kind).map_or(0, |history| history.filled),
            available: available(CallerClass::Identified),
            available_anonymously: available(CallerClass::Anonymous),
            last_resort_expires: record.info.last_resort(kind).map(|prekey| prekey.expires),
        })
    }

    /// Counts how many keys `pool` lets this class of callers take in a burst, by simulating their
    /// fetches.
    fn available(&self, pool: Cursor, caller: CallerClass) -> u32 {
        let Some(mut rationing) = pool.rationing else { return pool.count() };

        let mut left = pool.count();
        while left > 0
            && let Some(paid) = self.ration(rationing, left, caller)
        {
            rationing = paid;
            left -= 1;
        }
        pool.count() - left
    }

    /// Counts the expired keys, which can be anywhere in the pool.
    fn expired_keys(
        &mut self,
        user: &UserId,
        entry: &DeviceEntry,
        pool: &Cursor,
    ) -> Result<u32, ApplyFault> {
        if !pool.kind.has_expiry() {
            return Ok(0);
        }

        let mut keys = self.waiting_keys(user, entry.device, pool)?;
        keys.retain(|key| key.has_expired(self.wall.to_seconds()));
        Ok(u32::try_from(keys.len()).unwrap_or(u32::MAX))
    }
}
