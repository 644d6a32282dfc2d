//! Makes the user's devices agree on keys and contacts, and tells the contacts what has changed.
//!
//! A contact is asked about without a name only if every device has its access key, and is shut out only if no device
//! gives it the new one. So the devices send each other both, as messages that are repeated like texts.

use std::collections::BTreeSet;

use oncekey_types::{AccessKey, Seq, UserId};
use rand_core::Rng as _;

use super::step::{Result, Step};
use crate::{
    flows::os_random,
    keystore::queues::{ArrivalState, Contact, NextAccessKey, PeerDevice},
    protocol::{
        PairingCode,
        packet::{KnownUser, MessageId, OwnNews},
    },
};

/// Most users in one list of a message, so that two lists of the longest names fit an envelope.
pub(in crate::messenger) const USERS_MAX: usize = 120;

impl Step<'_> {
    /// Makes the next access key, which the users in `shut_out` will not get.
    pub(in crate::messenger) fn make_access_key(&self, shut_out: &[UserId]) -> Result<()> {
        let mut key = [0; 16];
        os_random().fill_bytes(&mut key);
        let version = self.tx.own_state()?.version.saturating_add(1);
        for user in shut_out {
            self.tx.update_contact(user, |it| {
                (it.is_shared, it.shut_out) = (false, version.max(it.shut_out))
            })?;
        }
        let next = NextAccessKey { key: AccessKey::from_bytes(key), is_made_here: true, version };
        self.tx.update_own_state(|own| (own.next, own.missing_parts) = (Some(next), Vec::new()))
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
            own.next
                .take_if(|next| next.key == key || !next.is_made_here && next.version <= version);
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
            // Otherwise servers could make this device write to all its contacts, by pretending to have lost the key.
            if before.access_key != Some(key) {
                self.notify_contacts(Vec::new())?;
            }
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
            // A removed device may have given a key of a version that no honest one will reach.
            if own.next.is_some_and(|next| !next.is_made_here) && own.is_current {
                self.tx.update_own_state(|own| own.next = None)?;
            }
            self.brief_own_devices()?;
            if self.device.account().is_some() {
                self.notify_contacts(self.tx.users_with_sessions()?)?;
            }
        }
        self.tx.update_own_state(|own| own.announced = Some(list.seq()))
    }

    /// Prepares the proof for a device that is about to be paired, and has the contacts sent to it even if it is listed.
    pub(in crate::messenger) fn prepare_pairing(&self, code: &PairingCode) -> Result<()> {
        let Some(account) = self.device.account() else { return Ok(()) };
        self.tx.update_own_state(|own| {
            own.pairing_proofs.insert(code.data().owner().device(), code.proof(account.public()));
            own.announced = Some(Seq(0));
        })
    }

    /// Returns whether `proof` has just shown that the pinned account key is the user's.
    pub(super) fn take_pairing_proof(&self, proof: Option<[u8; 32]>) -> Result<bool> {
        if proof.is_none() || self.is_paired()? {
            return Ok(false);
        }
        let code = PairingCode::of(self.device, &mut os_random());
        let is_right =
            proof == self.tx.device_list(self.me())?.map(|list| code.proof(list.account()));
        if is_right {
            self.tx.update_own_state(|own| own.is_paired = true)?;
            self.tx.wake_held(self.me(), self.now)?;
        }
        Ok(is_right)
    }

    /// Whether this device knows its user's account key from more than the servers' word.
    pub(in crate::messenger) fn is_paired(&self) -> Result<bool> {
        let held = self.device.account().map(|account| *account.public());
        Ok(self.tx.own_state()?.is_paired
            || held.is_some() && held == self.tx.device_list(self.me())?.map(|it| *it.account()))
    }

    /// Gives the own devices the keys of a user that have just come from a contact code or an answer.
    pub(in crate::messenger) fn share_contact(
        &self,
        user: &UserId,
        account: Option<[u8; 32]>,
    ) -> Result<()> {
        self.tx.update_contact(user, |it| it.account = account)?;
        let (version, contacts) = (self.tx.own_state()?.version, vec![self.known_user(user)?]);
        self.tell_own_devices(OwnNews { version, contacts, ..OwnNews::default() }).map(drop)
    }

    pub(super) fn known_user(&self, user: &UserId) -> Result<KnownUser> {
        let trust = self.trust(user)?;
        let Contact { access_key, account, is_shared, .. } = trust.contact;
        Ok(KnownUser {
            user: user.clone(),
            access_key,
            account: account.or(trust.account()),
            is_shared,
        })
    }

    /// Sends a notice to the users that have the access key, and to `others`.
    fn notify_contacts(&self, others: Vec<UserId>) -> Result<()> {
        let shared = self.tx.contacts()?.into_iter().filter(|(_, it)| it.is_shared);
        let mut users = BTreeSet::from_iter(shared.map(|(user, _)| user).chain(others));
        users.remove(self.me());
        self.notify(&Vec::from_iter(users))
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
        let mut contacts =
            reachable.map(|(user, _)| self.known_user(&user)).collect::<Result<Vec<_>>>()?;
        let (version, mut other_parts) = (own.version, Vec::new());
        while contacts.len() > USERS_MAX {
            let contacts = contacts.split_off(contacts.len() - USERS_MAX);
            other_parts.push(self.tell_own_devices(OwnNews {
                version,
                contacts,
                ..OwnNews::default()
            })?);
        }
        let access_key = own.access_key.filter(|_| own.is_current).map(|key| (key, shut_out));
        self.tell_own_devices(OwnNews { version, access_key, other_parts, contacts }).map(drop)
    }

    pub(super) fn take_own_news(
        &self,
        from: &PeerDevice,
        id: MessageId,
        news: OwnNews,
    ) -> Result<()> {
        let OwnNews { version, access_key, other_parts, contacts } = news;
        for known in contacts.iter().filter(|known| known.user != *self.me()) {
            self.take_contact(known, version)?;
        }
        let mut missing = Vec::new();
        for part in other_parts {
            let is_read =
                self.tx.arrival(from, part)?.is_some_and(|it| it.state == ArrivalState::Read);
            missing.extend((!is_read).then_some(part));
        }
        if let Some((_, shut_out)) = &access_key {
            self.shut_out(shut_out, version)?;
        }
        self.tx.update_own_state(|own| {
            own.missing_parts.retain(|part| *part != id);
            let Some((key, _)) = access_key else { return };
            if own.access_key.is_none() || missing.is_empty() {
                own.missing_parts = missing;
            }
            let is_overtaken =
                own.next.as_ref().is_some_and(|next| next.is_made_here || next.version > version);
            if own.access_key != Some(key)
                && !is_overtaken
                && (version >= own.version || !own.is_current)
            {
                own.next = Some(NextAccessKey { key, is_made_here: false, version });
            }
        })
    }

    fn take_contact(&self, known: &KnownUser, version: u64) -> Result<()> {
        let pinned = self.trust(&known.user)?.account();
        self.tx.update_contact(&known.user, |it| {
            // News from before a user was shut out does not let the user back in.
            it.is_shared |= known.is_shared && version >= it.shut_out;
            match (it.access_key, known.access_key) {
                (None, key) => (it.access_key, it.is_by_name) = (key, key.is_none()),
                (Some(_), Some(key)) => {
                    it.offer(key);
                }
                (Some(_), None) => {}
            }
            // Late news does not replace an account key that this device has both been given and pinned.
            if known.account.is_some() && (it.account.is_none() || it.account != pinned) {
                it.account = known.account;
            }
        })
    }

    /// Whether this device is new, and has yet to get the contacts. Until then it asks about nobody by name, because
    /// its user may have that user's access key.
    pub(in crate::messenger) fn awaits_contacts(&self) -> Result<bool> {
        let own = self.tx.own_state()?;
        let is_incomplete = own.access_key.is_none() || !own.missing_parts.is_empty();
        Ok(!self.is_paired()? || is_incomplete && !self.is_only_device()?)
    }

    /// Whether no other device could give this one the user's access key.
    pub(in crate::messenger) fn is_only_device(&self) -> Result<bool> {
        Ok(self.others(&self.trust(self.me())?).is_empty())
    }
}
