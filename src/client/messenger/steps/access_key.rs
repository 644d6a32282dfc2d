//! Makes the user's devices and the servers agree on the user's access key.
//!
//! The servers have only its hash and a version. Any device can rotate it: it stores the next key, uploads it, and then sends
//! it to the others. The first row that applies says what a device does:
//!
//! | this device | the servers have | action |
//! |---|---|---|
//! | has made a next key | not that key | `Upload` it, above every version that either knows |
//! | has a next or a current key | that key | `Confirm` it |
//! | has a current key | a lower version, after a restore | `Reupload` it |
//! | is the user's only one | anything | `Generate` a next key |
//! | has the account key | no key | `Generate` a next key |
//! | has the account key, and has just removed a device | a key that it does not know | `Generate` a next key |
//! | otherwise | a key of another device | `Wait` for its snapshot |

use oncekey_types::{AccessKey, HashedAccessKey, UserId, limits};
use rand_core::Rng as _;

use super::step::{Result, Step};
use crate::{
    flows::os_random,
    keystore::queues::{NextAccessKey, OwnState},
};

/// What a device does next about the access key. The number is the version of the key.
#[derive(PartialEq, Debug)]
pub(in crate::messenger) enum Action {
    Generate,
    Upload(AccessKey, u64),
    Confirm(AccessKey, u64),
    Reupload(AccessKey, u64),
    Wait,
}

#[derive(Clone, Copy, PartialEq)]
enum DeviceRole {
    OnlyDevice,
    AccountHolder,
    Secondary,
}

fn plan(
    own: &OwnState,
    on_servers: Option<HashedAccessKey>,
    role: DeviceRole,
    user: &UserId,
) -> Action {
    let version = on_servers.map_or(0, |shown| shown.version);
    let is_on_servers =
        |key: &AccessKey| on_servers.is_some_and(|shown| shown.hash == key.hash_for(user));
    // Cap the version, so that servers that once showed a huge one cannot make every later upload invalid.
    let highest = version.saturating_add(limits::ACCESS_KEY_JUMP_MAX);
    if let Some(next) = own.next.filter(|next| next.is_made_here() && !is_on_servers(&next.key)) {
        return Action::Upload(next.key, version.max(own.version).saturating_add(1).min(highest));
    }
    if let Some(next) = own.next.filter(|next| is_on_servers(&next.key)) {
        return Action::Confirm(next.key, version);
    }
    if let Some(key) = own.access_key.filter(is_on_servers) {
        return Action::Confirm(key, version.min(own.version));
    }
    if let Some(key) = own.access_key.filter(|_| version < own.version) {
        return Action::Reupload(key, own.version.min(highest));
    }
    match (role, on_servers) {
        (DeviceRole::OnlyDevice, _) | (DeviceRole::AccountHolder, None) => Action::Generate,
        (DeviceRole::AccountHolder, Some(_)) if own.has_removed_device => Action::Generate,
        (DeviceRole::AccountHolder, Some(_)) | (DeviceRole::Secondary, _) => Action::Wait,
    }
}

impl Step<'_> {
    pub(in crate::messenger) fn plan_access_key(
        &self,
        on_servers: Option<HashedAccessKey>,
    ) -> Result<Action> {
        // The servers may have forged an unverified list, so that this device seems to be the only one.
        let role = if !self.is_paired()? {
            DeviceRole::Secondary
        } else if self.is_only_device()? {
            DeviceRole::OnlyDevice
        } else if self.device.account().is_some() {
            DeviceRole::AccountHolder
        } else {
            DeviceRole::Secondary
        };
        Ok(plan(&self.tx.own_state()?, on_servers, role, self.me()))
    }

    /// Whether the servers have the key in use, and confirming it again would change nothing.
    pub(in crate::messenger) fn is_access_key_settled(
        &self,
        on_servers: Option<HashedAccessKey>,
    ) -> Result<bool> {
        let own = self.tx.own_state()?;
        let Some(key) = own.access_key else { return Ok(false) };

        let in_use = HashedAccessKey { version: own.version, hash: key.hash_for(self.me()) };
        let may_change = !own.is_current || own.next.is_some() || own.has_removed_device;
        Ok(on_servers == Some(in_use) && !may_change)
    }

    pub(in crate::messenger) fn generate_access_key(&self) -> Result<()> {
        let mut key = [0; 16];
        os_random().fill_bytes(&mut key);
        self.stage_access_key(AccessKey::from_bytes(key))
    }

    /// Makes `key` the one that this device uploads and then announces.
    pub(in crate::messenger) fn stage_access_key(&self, key: AccessKey) -> Result<()> {
        self.tx.update_own_state(|own| {
            own.next = Some(NextAccessKey { key, sender: None, version: own.version })
        })
    }

    /// Records that the servers have `key` under this version. If this device has just generated the key, it sends the
    /// key to the user's other devices and to the contacts.
    pub(in crate::messenger) fn confirm_access_key(
        &self,
        key: AccessKey,
        version: u64,
    ) -> Result<()> {
        let before = self.tx.own_state()?;
        self.tx.update_own_state(|own| {
            if let Some(next) = own.next.filter(|next| next.key == key) {
                own.is_made_here = next.is_made_here();
            }
            own.access_key = Some(key);
            own.version = version;
            own.is_current = true;
            own.has_removed_device = false;
            own.next.take_if(|next| {
                next.key == key || (!next.is_made_here() && next.version <= version)
            });
        })?;
        if !before.is_current {
            self.tx.wake(None, self.now)?;
        }
        if before.next.is_some_and(|next| next.key == key && next.is_made_here()) {
            self.send_snapshot()?;
            // Notify contacts only of a new key. Otherwise the servers could make this device write to all its contacts
            // by pretending to have lost the key.
            if before.access_key != Some(key) {
                self.notify_contacts(|record| Ok(record.has_access()))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_row_of_the_table_gives_its_action() {
        let user = UserId::new("bob").unwrap();
        let [current, next, other] = [1, 2, 3].map(|byte| AccessKey::from_bytes([byte; 16]));
        let shown =
            |key: AccessKey, version| Some(HashedAccessKey { version, hash: key.hash_for(&user) });
        let laptop = Some(crate::protocol::Fingerprint([2; 32]));
        let new = OwnState::default();
        let settled = OwnState { access_key: Some(current), version: 5, ..new.clone() };
        let with_next = |sender| OwnState {
            next: Some(NextAccessKey { key: next, sender, version: 6 }),
            ..settled.clone()
        };
        let rows = [
            (&with_next(None), shown(current, 5), DeviceRole::Secondary, Action::Upload(next, 6)),
            (&with_next(None), shown(other, 8), DeviceRole::Secondary, Action::Upload(next, 9)),
            (&with_next(None), None, DeviceRole::Secondary, Action::Upload(next, 6)),
            (&with_next(None), shown(next, 6), DeviceRole::Secondary, Action::Confirm(next, 6)),
            (&with_next(laptop), shown(next, 6), DeviceRole::Secondary, Action::Confirm(next, 6)),
            (
                &with_next(laptop),
                shown(current, 5),
                DeviceRole::Secondary,
                Action::Confirm(current, 5),
            ),
            (&settled, shown(other, 4), DeviceRole::OnlyDevice, Action::Reupload(current, 5)),
            (&settled, shown(other, 5), DeviceRole::OnlyDevice, Action::Generate),
            (&new, None, DeviceRole::AccountHolder, Action::Generate),
            (&settled, shown(other, 6), DeviceRole::AccountHolder, Action::Wait),
            (&settled, shown(current, 1 << 50), DeviceRole::Secondary, Action::Confirm(current, 5)),
            (
                &OwnState { version: 1 << 50, ..with_next(None) },
                None,
                DeviceRole::Secondary,
                Action::Upload(next, limits::ACCESS_KEY_JUMP_MAX),
            ),
            (
                &OwnState { has_removed_device: true, ..settled.clone() },
                shown(other, 6),
                DeviceRole::AccountHolder,
                Action::Generate,
            ),
            (&new, None, DeviceRole::Secondary, Action::Wait),
        ];
        for (row, (own, on_servers, role, action)) in rows.into_iter().enumerate() {
            assert_eq!(plan(own, on_servers, role, &user), action, "row {row}");
        }
    }
}
