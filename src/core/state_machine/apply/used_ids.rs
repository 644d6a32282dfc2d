//! Refuses prekey ids that would name two keys, or under which a used key could come back.
//!
//! This applies only to devices that use Oncekey's native protocol, and not to libsignal or MLS
//! devices. A device has a separate id space for each kind of prekey.
//!
//! A key that is uploaded twice is recognized by its hash (`used_keys`), but only the hashes of a
//! user's most recent keys are stored. The used ids compress into a few ranges, so they are all
//! stored. That gives the rule: **a later registration may reuse an id only while we still have the
//! hash of every key that had this id.** So a replayed upload is always refused, however late it
//! arrives: at first by its hashes, and by its ids once those hashes have been dropped.
//!
//! Within one registration an id is never accepted again, because the device could not tell which
//! of two keys a sender has used.

use std::collections::BTreeSet;

use oncekey_types::{DeviceId, PreKeyKind, key::OneTimePreKey};

use super::Machine;
use crate::{
    digest,
    outcome::{IdConflict, PreKeyRef, Refusal},
    record::{account::Account, device::Device, former::FormerDevices, used_ids::UsedIds},
    state::StateRead,
};

/// The device that wants to use new ids, and what is known of its past.
pub(super) struct Uploader<'a> {
    pub(super) account: &'a Account,
    pub(super) former: &'a FormerDevices,
    pub(super) device: DeviceId,
    pub(super) record: &'a Device,
}

impl<S: StateRead> Machine<'_, S> {
    /// Refuses the `new` prekeys if one of their ids occurs twice or may not be used again.
    pub(super) fn check_ids(
        &self,
        uploader: &Uploader<'_>,
        kind: PreKeyKind,
        new: &[OneTimePreKey],
    ) -> Result<(), Refusal> {
        let Uploader { account, former, device, record } = *uploader;

        // The ids of former registrations are barred only if we lack the hashes of their keys.
        let former = former.ids(digest::owner(device, &record.info.identity_key), kind);
        let former = former.filter(|ids| !self.has_hashes_of(account, ids));
        let history = record.history(kind);

        let mut seen = BTreeSet::new();
        let mut clashes = Vec::new();
        for (item, &OneTimePreKey { id, .. }) in items(new) {
            let is_repeated = !seen.insert(id);
            let clash = if is_repeated {
                IdConflict::Repeated
            } else if history.is_some_and(|history| history.ids.contains(id)) {
                IdConflict::Used
            } else if former.is_some_and(|ids| ids.contains(id)) {
                IdConflict::UsedByFormer
            } else {
                continue;
            };
            clashes.push((item, id, clash));
        }
        let Some(&(item, id, clash)) = clashes.first() else { return Ok(()) };

        // Tell the device where to continue: at a gap with enough free ids for a whole pool.
        let mut taken = UsedIds::new(kind, 0);
        taken.insert(new.iter().map(|key| key.id));
        if let Some(history) = history {
            taken.merge(&history.ids);
        }
        if let Some(former) = former {
            taken.merge(former);
        }
        let highest = taken.before_gap(id, self.bounds.pool);

        let conflicts = clashes.iter().map(|(_, id, _)| *id).collect();
        Err(Refusal::PreKeyIdsUsed { kind, item, id, clash, conflicts, highest })
    }
}

/// Pairs each one-time prekey with its position in the write, by which a refusal names it.
pub(super) fn items(keys: &[OneTimePreKey]) -> impl Iterator<Item = (PreKeyRef, &OneTimePreKey)> {
    keys.iter().enumerate().map(|(position, key)| (PreKeyRef::OneTimePreKey(position), key))
}
