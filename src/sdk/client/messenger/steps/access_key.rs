//! Makes the user's devices and the servers agree on the user's access key, which is the secret
//! that lets contacts fetch the user's keys anonymously.
//!
//! The servers store only the key's hash, and the time at which it was set. Contacts use that time
//! as the key's *version*. Any device can rotate the key: it stores the next key, uploads it, and
//! then includes it in its packets. The user's other devices adopt a key from a packet once they
//! have seen its hash on the servers. Messages are sent and received as usual while the devices
//! disagree.

use oncekey_types::{AccessKey, HashedAccessKey, UserId};
use rand_core::Rng as _;

use super::step::{Result, Step};
use crate::{
    flows::os_random,
    keystore::queues::{OwnAccessKey, OwnState},
};

/// How the access keys that this device knows compare with the key on the servers.
#[derive(PartialEq, Debug)]
enum Agreement {
    /// The servers have this key.
    Same(OwnAccessKey),
    /// The servers lack this key, because the key is new or the servers were restored from a
    /// backup.
    Ahead(AccessKey),
    /// The servers have no key, or one that the device does not know.
    Unknown,
}

/// Compares the key on the servers with the three keys that a device can know, in this order: the
/// key that it has yet to upload, the key in use, and the key that another device has sent.
fn compare(own: &OwnState, on_servers: Option<HashedAccessKey>, user: &UserId) -> Agreement {
    let is_on_servers =
        |key: &AccessKey| on_servers.is_some_and(|shown| shown.hash == key.hash_for(user));
    let version = on_servers.map_or(0, |shown| shown.time.0);
    let own_version = own.access_key.map_or(0, |in_use| in_use.version);

    let in_use = own.access_key.map(|in_use| in_use.key);
    match (own.next_key, in_use, own.received_key) {
        (Some(key), _, _) if is_on_servers(&key) => Agreement::Same(OwnAccessKey { key, version }),
        (Some(key), _, _) => Agreement::Ahead(key),
        (_, Some(key), _) if is_on_servers(&key) => {
            Agreement::Same(OwnAccessKey { key, version: version.min(own_version) })
        }
        (_, Some(key), _) if version < own_version => Agreement::Ahead(key),
        (_, _, Some(key)) if is_on_servers(&key) => Agreement::Same(OwnAccessKey { key, version }),
        _ => Agreement::Unknown,
    }
}

impl Step<'_> {
    /// Returns the access key to include in packets to `user`, if that user is a contact. A key
    /// that the servers no longer have is left out, because at the recipient it could displace the
    /// newer key that another of our devices has sent.
    pub(super) fn access_key_for(&self, user: &UserId) -> Result<Option<OwnAccessKey>> {
        let own = self.tx.own_state()?;
        let is_shared = own.is_current && self.is_contact(&self.tx.trust(user)?);
        Ok(own.access_key.filter(|_| is_shared))
    }

    /// Stores the access key from a packet that another device of this user has sent. Returns true
    /// if the key is new, in which case the caller must compare it with the key on the servers.
    pub(super) fn receive_access_key(&self, key: AccessKey) -> Result<bool> {
        let own = self.tx.own_state()?;
        let is_in_use = own.access_key.is_some_and(|in_use| in_use.key == key);
        if is_in_use || own.received_key == Some(key) {
            return Ok(false);
        }

        self.tx.update_own_state(|own| own.received_key = Some(key))?;
        Ok(true)
    }

    /// Compares this device's keys with the key on the servers, and stores the result. Returns a
    /// key if the caller must upload it.
    pub(in crate::messenger) fn compare_access_key(
        &self,
        on_servers: Option<HashedAccessKey>,
    ) -> Result<Option<AccessKey>> {
        let needs_first_key = on_servers.is_none() && self.device.account().is_some();
        match compare(&self.tx.own_state()?, on_servers, self.me()) {
            Agreement::Same(key) => self.confirm_access_key(key)?,
            Agreement::Ahead(upload) => {
                self.tx.update_own_state(|own| own.next_key = Some(upload))?;
                return Ok(Some(upload));
            }
            // No other device will send us the key: either there is no key yet and this device
            // holds the account key, or the user has no other device. So generate a new key.
            Agreement::Unknown if needs_first_key || self.is_only_device()? => {
                self.generate_access_key()?;
                return self.compare_access_key(on_servers);
            }
            Agreement::Unknown => self.tx.update_own_state(|own| own.is_current = false)?,
        }

        Ok(None)
    }

    /// Whether the key on the servers can change what this device does. A new device knows no key
    /// to compare it with. As its user's only device, it generates a key in any case. Otherwise,
    /// without the account key, it waits for one in any case.
    pub(in crate::messenger) fn needs_access_key_on_servers(&self) -> Result<bool> {
        let own = self.tx.own_state()?;
        let knows_key =
            own.access_key.is_some() || own.next_key.is_some() || own.received_key.is_some();
        Ok(knows_key || (self.device.account().is_some() && !self.is_only_device()?))
    }

    /// Whether the servers have the key in use, and comparing it again would change nothing.
    pub(in crate::messenger) fn is_access_key_settled(
        &self,
        on_servers: Option<HashedAccessKey>,
    ) -> Result<bool> {
        let own = self.tx.own_state()?;
        let agreement = compare(&own, on_servers, self.me());
        let is_same = own.access_key.map(Agreement::Same) == Some(agreement);
        Ok(is_same && own.is_current && own.next_key.is_none())
    }

    pub(in crate::messenger) fn generate_access_key(&self) -> Result<()> {
        let mut key = [0; 16];
        os_random().fill_bytes(&mut key);
        self.tx.update_own_state(|own| own.next_key = Some(AccessKey::from_bytes(key)))
    }

    /// Records that the servers have this key, and notifies the devices and contacts that may lack
    /// it.
    pub(in crate::messenger) fn confirm_access_key(&self, confirmed: OwnAccessKey) -> Result<()> {
        let before = self.tx.own_state()?;
        self.tx.update_own_state(|own| {
            own.access_key = Some(confirmed);
            own.is_current = true;
            own.next_key.take_if(|next| *next == confirmed.key);
        })?;

        // This device has uploaded the key, so the user's other devices may not know it yet.
        if before.next_key == Some(confirmed.key) {
            self.notify(std::slice::from_ref(self.me()))?;
        }

        // Notify the contacts only if the key has changed, and not when the same key was uploaded
        // again. Otherwise the servers could make this device write to all its contacts by
        // pretending to have lost the key.
        if before.access_key.is_some_and(|former| former.key != confirmed.key) {
            let mut contacts = self.tx.known_users()?;
            contacts.retain(|record| record.is_contact());
            self.notify_users(&contacts)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use oncekey_types::TimestampMs;

    use super::*;

    #[test]
    fn a_device_uploads_a_new_or_lost_key_and_adopts_only_one_that_the_servers_have() {
        let user = UserId::new("bob").unwrap();
        let [current, next, other] = [1, 2, 3].map(|byte| AccessKey::from_bytes([byte; 16]));
        let shown = |key: AccessKey, time| {
            Some(HashedAccessKey { time: TimestampMs(time), hash: key.hash_for(&user) })
        };
        let same = |key, version| Agreement::Same(OwnAccessKey { key, version });
        let ahead = Agreement::Ahead;
        let at_version = |version| OwnState {
            access_key: Some(OwnAccessKey { key: current, version }),
            ..OwnState::default()
        };
        let rotating = OwnState { next_key: Some(next), ..at_version(5) };
        let told = OwnState { received_key: Some(other), ..at_version(5) };

        let rows = [
            (&rotating, shown(current, 5), ahead(next)),
            (&rotating, shown(other, 8), ahead(next)),
            (&rotating, None, ahead(next)),
            (&rotating, shown(next, 6), same(next, 6)),
            (&told, shown(other, 6), same(other, 6)),
            (&told, shown(current, 5), same(current, 5)),
            (&told, shown(other, 4), ahead(current)),
            (&told, shown(next, 6), Agreement::Unknown),
            (&at_version(5), shown(current, 1 << 50), same(current, 5)),
            (&at_version(5), None, ahead(current)),
            (&OwnState::default(), None, Agreement::Unknown),
        ];
        for (row, (own, on_servers, agreement)) in rows.into_iter().enumerate() {
            assert_eq!(compare(own, on_servers, &user), agreement, "row {row}");
        }
    }
}
