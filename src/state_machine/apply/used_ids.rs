//! Refuses prekey ids that would name two keys, or under which a used key could come back.
//!
//! Ids have no order here, because apps start counting at any value and wrap at 2^24. Each device has a separate id
//! space for each kind of prekey. libsignal keeps last-resort and one-time KEM prekeys in one store, so they share
//! their ids.
//!
//! A key is recognized by its hash (`used_keys`), but only the last hashes of a user are stored. Ids fit into a few
//! ranges, so they are all stored. That gives the rule: **an id is accepted again only while the hashes of all keys
//! that had it are stored.** So a replayed upload is always refused, however late it arrives: either by its hashes or
//! by its ids.
//!
//! Within one registration, an id must also not mean two keys to the device. So it is accepted again only after the
//! device's counter has wrapped, and if no stored prekey has it.

use std::collections::BTreeSet;

use oncekey_types::{DeviceId, OneTimePreKeyId, PreKeyKind, UserId, key::OneTimePreKey};

use super::{CommandError, Machine};
use crate::{
    command::DeviceInfo,
    digest,
    outcome::{IdConflict, PreKeyRef, Refusal},
    record::{
        account::{Account, DeviceEntry},
        device::{Device, History},
        former::FormerDevices,
        used_ids::UsedIds,
    },
    state::StateRead,
};

/// The counters of Signal's apps have this many values. Android leaves out the highest, and iOS leaves out 0.
const WRAP: u32 = 1 << 24;

/// The device that wants to use new ids, and what is known of its past.
pub(super) struct Uploader<'a> {
    pub(super) user: &'a UserId,
    pub(super) account: &'a Account,
    pub(super) former: &'a FormerDevices,
    pub(super) device: DeviceId,
    pub(super) record: &'a Device,
    /// The device's entry with its current pools. `None` if the write discards all existing keys of this kind.
    pub(super) pools: Option<&'a DeviceEntry>,
}

impl<S: StateRead> Machine<'_, S> {
    pub(super) fn check_ids(
        &mut self,
        uploader: &Uploader<'_>,
        kind: PreKeyKind,
        new: &[(PreKeyRef, OneTimePreKeyId)],
    ) -> Result<(), CommandError> {
        let Uploader { user, account, former, device, record, pools } = *uploader;
        let former = former.ids(digest::owner(device, &record.info.identity_key), kind);
        let former = former.filter(|ids| !self.has_hashes_of(account, ids));
        let history = record.history(kind);
        let used = |id| history.filter(|history| history.ids.contains(id));
        let wrapped = |id| {
            used(id).is_some_and(|history| {
                has_wrapped(history, id) && self.has_hashes_of(account, &history.ids)
            })
        };
        let mut free: BTreeSet<_> =
            new.iter().map(|(_, id)| *id).filter(|id| wrapped(*id)).collect();
        if let Some(entry) = pools.filter(|_| !free.is_empty()) {
            for position in entry.pool(kind).map_or(0..0, |pool| pool.head..pool.tail) {
                free.remove(&self.key_at(user, entry.registration, kind, position)?.id);
            }
        }
        let last_resort = last_resort_id(&record.info, kind);
        let mut seen = BTreeSet::new();
        let mut clashes = Vec::new();
        for &(item, id) in new {
            let is_repeated = !seen.insert(id);
            let clash = if is_repeated {
                IdConflict::Repeated
            } else if used(id).is_some() && last_resort == Some(id) {
                IdConflict::LastResort
            } else if used(id).is_some() && !free.contains(&id) {
                IdConflict::Used
            } else if former.is_some_and(|ids| ids.contains(id)) {
                IdConflict::UsedByFormer
            } else {
                continue;
            };
            clashes.push((item, id, clash));
        }
        let Some(&(item, id, clash)) = clashes.first() else { return Ok(()) };
        let mut taken = UsedIds::new(kind, 0);
        taken.insert(new.iter().map(|(_, id)| *id));
        if let Some(history) = history {
            taken.merge(&history.ids);
        }
        if let Some(former) = former {
            taken.merge(former);
        }
        let highest = taken.before_gap(id, self.bounds.pool);
        let conflicts = clashes.iter().map(|(_, id, _)| *id).collect();
        Err(Refusal::PreKeyIdsUsed { kind, item, id, clash, conflicts, highest }.into())
    }
}

/// Whether the device's counter has gone so far since it passed `id` that `id` now lies ahead of it (RFC 1982).
fn has_wrapped(history: &History, id: OneTimePreKeyId) -> bool {
    history.last_id.is_some_and(|last| last.0.wrapping_sub(id.0) % WRAP >= WRAP / 2)
}

/// The id of the device's last-resort prekey, if it is one of the ids of `kind`.
pub(super) fn last_resort_id(info: &DeviceInfo, kind: PreKeyKind) -> Option<OneTimePreKeyId> {
    match kind {
        PreKeyKind::MlKem1024 if info.identity_key.kind.is_libsignal() => {
            Some(info.signed_prekey.as_ref()?.last_resort()?.0)
        }
        // In the native profile, a message marks a KEM prekey as one-time or last-resort in the top bit of its id.
        PreKeyKind::MlKem1024 => None,
        PreKeyKind::X25519 | PreKeyKind::KeyPackage(_) => {
            let last_resort =
                info.last_resort.iter().find(|last_resort| last_resort.kind == kind)?;
            Some(last_resort.prekey.id)
        }
    }
}

/// One-time prekeys with their positions in their write.
pub(super) fn items(keys: &[OneTimePreKey]) -> impl Iterator<Item = (PreKeyRef, &OneTimePreKey)> {
    keys.iter().enumerate().map(|(position, key)| (PreKeyRef::OneTimePreKey(position), key))
}
