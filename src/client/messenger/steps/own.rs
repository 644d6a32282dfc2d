//! Keeps the user's devices of one mind about access keys, and tells the contacts what has changed.
//!
//! A contact is asked about without a name only if every device has its access key, and is shut out only if no device
//! gives it the new one. So the devices send each other both, as messages that are repeated like texts.

use oncekey_types::{AccessKey, UserId};
use rand_core::Rng as _;

use super::step::{Result, Step};
use crate::{
    flows::os_random,
    keystore::queues::NextAccessKey,
    protocol::packet::{KnownUser, OwnNews},
};

/// Most users in one list of a message, so that two lists of the longest names fit an envelope.
const USERS_MAX: usize = 120;

impl Step<'_> {
    /// Makes the next access key, which the users in `shut_out` will not get.
    pub(in crate::messenger) fn make_access_key(&self, shut_out: &[UserId]) -> Result<()> {
        let mut key = [0; 16];
        os_random().fill_bytes(&mut key);
        let version = self.tx.own_state()?.version + 1;
        for user in shut_out {
            self.tx.update_contact(user, |it| {
                (it.is_shared, it.shut_out) = (false, version.max(it.shut_out))
            })?;
        }
        let next = NextAccessKey { key: AccessKey::from_bytes(key), is_made_here: true };
        self.tx.update_own_state(|own| own.next = Some(next))
    }

    fn shut_out(&self, users: &[UserId], version: u64) -> Result<()> {
        users.iter().try_for_each(|user| {
            self.tx.update_contact(user, |it| {
                if version > it.shut_out {
                    (it.is_shared, it.shut_out) = (false, version);
                }
            })
        })
    }

    /// Notes that the servers have `key` under this version. If this device has just made it, it tells the others.
    pub(in crate::messenger) fn confirm_access_key(
        &self,
        key: AccessKey,
        version: u64,
    ) -> Result<()> {
        let before = self.tx.own_state()?;
        self.tx.update_own_state(|own| {
            (own.access_key, own.version, own.is_current) = (Some(key), version, true);
            own.next.take_if(|next| next.key == key);
        })?;
        if !before.is_current {
            self.tx.wake(None, self.now)?;
        }
        if before.next.is_some_and(|next| next.key == key && next.is_made_here) {
            // If this device has missed a key, the version is higher than it thought when it shut these users out.
            let contacts = self.tx.contacts()?.into_iter();
            let shut_out = contacts.filter(|(_, it)| !it.is_shared && it.shut_out > before.version);
            self.shut_out(&Vec::from_iter(shut_out.map(|(user, _)| user)), version)?;
            self.brief_own_devices()?;
            self.notify_contacts()?;
        }
        Ok(())
    }

    /// If the own device list has changed, gives its devices the contacts. The device that signs the list also tells
    /// the contacts, so that they need not wait for their next check.
    pub(in crate::messenger) fn announce_devices(&self) -> Result<()> {
        let (own, Some(list)) = (self.tx.own_state()?, self.tx.device_list(self.me())?) else {
            return Ok(());
        };
        if own.announced.is_some_and(|announced| announced != list.seq()) && self.is_listed()? {
            self.brief_own_devices()?;
            if self.device.account().is_some() {
                self.notify_contacts()?;
            }
        }
        self.tx.update_own_state(|own| own.announced = Some(list.seq()))
    }

    /// Stores the access key of a user that the servers have just accepted, and gives it to the own devices.
    pub(in crate::messenger) fn share_contact(&self, user: &UserId) -> Result<()> {
        let contact = self.tx.contact(user)?;
        let known = KnownUser {
            user: user.clone(),
            access_key: contact.access_key,
            is_shared: contact.is_shared,
        };
        self.tell_own_devices(OwnNews {
            version: self.tx.own_state()?.version,
            access_key: None,
            contacts: vec![known],
        })
    }

    fn notify_contacts(&self) -> Result<()> {
        let contacts =
            self.tx.contacts()?.into_iter().filter(|(user, it)| it.is_shared && user != self.me());
        self.notify(&Vec::from_iter(contacts.map(|(user, _)| user)))
    }

    /// Sends all contacts to the own devices, and with the last of them the own access key.
    fn brief_own_devices(&self) -> Result<()> {
        let (own, mut contacts) = (self.tx.own_state()?, self.tx.contacts()?);
        contacts.retain(|(user, _)| user != self.me());
        contacts.sort_by_key(|(_, it)| std::cmp::Reverse(it.shut_out));
        // Those who were shut out before these have not had the last key, either.
        let shut_out =
            contacts.iter().filter(|(_, it)| it.shut_out > 0 && !it.is_shared).take(USERS_MAX);
        let shut_out = shut_out.map(|(user, _)| user.clone()).collect();
        let reachable =
            contacts.into_iter().filter(|(_, it)| it.access_key.is_some() || it.is_by_name);
        let mut known: Vec<_> = reachable
            .map(|(user, it)| KnownUser {
                user,
                access_key: it.access_key,
                is_shared: it.is_shared,
            })
            .collect();
        while known.len() > USERS_MAX {
            let contacts = known.split_off(known.len() - USERS_MAX);
            self.tell_own_devices(OwnNews { version: own.version, access_key: None, contacts })?;
        }
        let access_key = own.access_key.filter(|_| own.is_current).map(|key| (key, shut_out));
        self.tell_own_devices(OwnNews { version: own.version, access_key, contacts: known })
    }

    pub(super) fn take_own_news(
        &self,
        OwnNews { version, access_key, contacts }: OwnNews,
    ) -> Result<()> {
        for KnownUser { user, access_key, is_shared } in contacts {
            if user == *self.me() {
                continue;
            }
            self.tx.update_contact(&user, |it| {
                // News from before a user was shut out does not let the user back in.
                it.is_shared |= is_shared && version >= it.shut_out;
                match (it.access_key, access_key) {
                    (None, key) => (it.access_key, it.is_by_name) = (key, key.is_none()),
                    (Some(held), Some(key)) if key != held && Some(key) != it.former => {
                        it.offered = Some(key)
                    }
                    (Some(_), _) => {}
                }
            })?;
        }
        let Some((key, shut_out)) = access_key else { return Ok(()) };
        self.shut_out(&shut_out, version)?;
        self.tx.update_own_state(|own| {
            let is_replacing = own.next.as_ref().is_some_and(|next| next.is_made_here);
            if own.access_key != Some(key) && !is_replacing {
                own.next = Some(NextAccessKey { key, is_made_here: false });
            }
        })
    }

    /// Whether this device is new, and has yet to get the contacts. Until then it asks about nobody by name, because
    /// its user may have that user's access key.
    pub(in crate::messenger) fn awaits_contacts(&self) -> Result<bool> {
        Ok(self.tx.own_state()?.access_key.is_none() && !self.is_only_device()?)
    }

    /// Whether no other device could give this one the user's access key.
    pub(in crate::messenger) fn is_only_device(&self) -> Result<bool> {
        Ok(self.others(&self.trust(self.me())?).is_empty())
    }
}
