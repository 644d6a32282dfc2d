//! Which devices get texts and are believed.
//!
//! One function decides, [`Trust::of`], and it is asked for every envelope: before it is made, each time that the outbox
//! shows it, and before it is read. Sessions have no trust of their own that could outlive a change of the pins.

use std::{collections::BTreeMap, time::Duration};

use oncekey_types::{AccessKey, DeviceId, TimestampMs, UserId};

use super::step::{Result, Step};
use crate::{
    keystore::queues::{CheckFailure, Contact, PeerDevice},
    messenger::items::DeviceInfo,
    protocol::{
        Change, PinnedDeviceList, Reason, TrustDecision, TrustEvent, TrustEventId, questioned_by,
    },
};

/// A user's devices are read again before a message to or from them if they were read longer ago than this.
const CHECK_AFTER: Duration = Duration::from_secs(10 * 60);
/// The longest pause after a check that has failed.
const RETRY_MAX: Duration = Duration::from_secs(5 * 60);

/// What an envelope holds, which decides how much trust it needs.
#[derive(Clone, Copy, PartialEq)]
pub(in crate::messenger) enum Kind {
    /// It has a payload.
    Payload,
    /// It is a reply or a notice. These pass even while the servers refuse the peer's access key. Otherwise two users
    /// who replace their keys at the same time could never tell each other.
    Control,
}

/// What the servers have said about a user.
pub(in crate::messenger) struct Checked {
    /// When they were asked.
    pub(in crate::messenger) began: TimestampMs,
    /// The access key that they have accepted.
    pub(in crate::messenger) accepted: Option<AccessKey>,
    /// The sender of the held envelope that has brought that key, if no trusted device has given it.
    pub(in crate::messenger) offered_by: Option<PeerDevice>,
    /// The listed devices that are registered, and whether a quorum stands behind that.
    pub(in crate::messenger) outcome: std::result::Result<(Vec<DeviceId>, bool), Reason>,
}

/// All that decides about the devices of one user.
pub(in crate::messenger) struct Trust {
    user: UserId,
    pub(in crate::messenger) contact: Contact,
    pub(in crate::messenger) list: Option<PinnedDeviceList>,
    events: Vec<(TrustEvent, Option<TrustDecision>)>,
    is_disputed: bool,
    /// This is the own user, and the device that has paired this one has not proved the account key yet.
    is_unproved: bool,
    /// The time since the last check; none if there was none, or the clock has gone back since.
    age: Option<Duration>,
    max_list_age: Duration,
    now: TimestampMs,
}

impl Trust {
    /// Whether a device is on the pinned list, and has not been rejected. Returns the open question about it, if any.
    pub(in crate::messenger) fn lists(
        &self,
        device: DeviceId,
        identity: &[u8; 32],
    ) -> std::result::Result<Option<TrustEventId>, Reason> {
        let mut listed = self.list.iter().flat_map(PinnedDeviceList::devices);
        let listed = listed.find(|it| it.device == device && it.identity.as_bytes() == identity);
        let question =
            questioned_by(&self.events, device, &listed.ok_or(Reason::NotListed)?.identity);
        match self
            .events
            .iter()
            .any(|(event, answer)| Some(event.id) == question && answer.is_some())
        {
            true => Err(Reason::Rejected),
            false => Ok(question),
        }
    }

    /// Whether `peer` may get an envelope and is believed.
    pub(super) fn of(&self, peer: &PeerDevice, kind: Kind) -> std::result::Result<(), Reason> {
        let question = self.lists(peer.device, peer.identity.as_bytes())?;
        self.of_user(kind)?;
        match question {
            Some(_) => Err(Reason::Question),
            None if !self.contact.registered.contains(&peer.device) => Err(Reason::NoKeys),
            None => Ok(()),
        }
    }

    /// Whether the pinned list may be taken for the user's devices.
    pub(in crate::messenger) fn of_user(&self, kind: Kind) -> std::result::Result<(), Reason> {
        let failure = self.contact.failure.map(|it| it.reason);
        if self.has_account_question() {
            Err(Reason::Question)
        } else if self.is_unproved {
            Err(Reason::AwaitingOwnDevice)
        } else if self.is_disputed || self.has_other_account() {
            Err(Reason::Unconfirmed)
        } else if failure == Some(Reason::AccessKeyRefused) {
            // The key may have been replaced because a device was stolen, and the new list cannot be read.
            if kind == Kind::Control && self.list.is_some() {
                Ok(())
            } else {
                Err(Reason::AccessKeyRefused)
            }
        } else if self.age.is_none_or(|age| age > self.max_list_age) {
            Err(failure.unwrap_or(Reason::Unavailable))
        } else if kind == Kind::Payload && self.is_behind() {
            Err(failure.unwrap_or(Reason::Unconfirmed))
        } else if self.list.is_none() {
            Err(failure.unwrap_or(Reason::UnknownUser))
        } else {
            Ok(())
        }
    }

    /// Whether a device that is still trusted has a newer list than the pinned one. That list may lack a stolen device,
    /// and the servers may be hiding it.
    pub(super) fn is_behind(&self) -> bool {
        let Some((list, (seq, announcer))) = self.list.as_ref().zip(self.contact.announced) else {
            return false;
        };
        list.seq() < seq
            && list.devices().iter().any(|it| self.lists(it.device, &announcer).is_ok())
    }

    pub(in crate::messenger) fn account(&self) -> Option<[u8; 32]> {
        self.list.as_ref().map(|list| *list.account().as_bytes())
    }

    fn has_other_account(&self) -> bool {
        self.account().zip(self.contact.account).is_some_and(|(pinned, given)| pinned != given)
    }

    /// The standing of each listed device. While it stays the same, held envelopes need no new look.
    pub(in crate::messenger) fn summary(&self) -> Vec<(PeerDevice, Option<Reason>)> {
        let standing = |peer: PeerDevice| (peer.clone(), self.of(&peer, Kind::Payload).err());
        self.devices().into_iter().map(standing).collect()
    }

    pub(super) fn has_account_question(&self) -> bool {
        let mut open = self.events.iter().filter(|(_, answer)| answer.is_none());
        open.any(|(event, _)| matches!(event.change, Change::Account(_)))
    }

    /// Whether the last check has succeeded, and began at `time` or later.
    pub(super) fn is_checked_since(&self, time: TimestampMs) -> bool {
        self.contact.failure.is_none()
            && self.contact.checked.is_some_and(|checked| checked >= time)
    }

    /// Why a sender that is not on the pinned list cannot be refused yet.
    pub(super) fn why_unchecked(&self) -> Reason {
        match self.contact.failure {
            _ if self.has_account_question() => Reason::Question,
            Some(failure) => failure.reason,
            None => Reason::Unavailable,
        }
    }

    pub(in crate::messenger) fn is_stale(&self) -> bool {
        let is_old = self.age.is_none_or(|age| age >= CHECK_AFTER.min(self.max_list_age));
        is_old || self.contact.failure.is_some() || self.is_behind()
    }

    /// Whether the last check has failed so recently that another would only make the caller wait.
    pub(in crate::messenger) fn is_paused(&self) -> bool {
        let pause = self.now..=self.now.plus(RETRY_MAX);
        // A device that has waited for its contacts has not asked the servers at all.
        let failure = self.contact.failure.filter(|it| it.reason != Reason::AwaitingOwnDevice);
        failure.is_some_and(|it| it.retry_at != self.now && pause.contains(&it.retry_at))
    }

    pub(super) fn devices(&self) -> Vec<PeerDevice> {
        let listed = self.list.iter().flat_map(PinnedDeviceList::devices);
        listed
            .map(|it| PeerDevice {
                user: self.user.clone(),
                device: it.device,
                identity: it.identity,
            })
            .collect()
    }

    pub(in crate::messenger) fn describe(&self) -> Vec<DeviceInfo> {
        let listed = self.list.iter().flat_map(PinnedDeviceList::devices).zip(self.devices());
        let described = listed.map(|(listed, peer)| DeviceInfo {
            device: listed.device,
            added_at: TimestampMs(listed.added_at.0.saturating_mul(1000)),
            last_active: None,
            left_out: self.of(&peer, Kind::Payload).err(),
        });
        described.collect()
    }
}

impl Step<'_> {
    pub(in crate::messenger) fn trust(&self, user: &UserId) -> Result<Trust> {
        let contact = self.tx.contact(user)?;
        Ok(Trust {
            user: user.clone(),
            age: contact
                .checked
                .filter(|checked| *checked <= self.now)
                .map(|it| self.now.since(it)),
            contact,
            list: self.tx.device_list(user)?,
            events: self.tx.trust_events(user)?,
            // A user's devices must be able to repair their own list whatever the log says.
            is_disputed: user != self.me() && self.tx.is_disputed(user)?,
            is_unproved: user == self.me() && !self.is_paired()?,
            max_list_age: self.max_list_age,
            now: self.now,
        })
    }

    pub(super) fn cached_trust<'a>(
        &self,
        cache: &'a mut BTreeMap<UserId, Trust>,
        user: &UserId,
    ) -> Result<&'a Trust> {
        if !cache.contains_key(user) {
            cache.insert(user.clone(), self.trust(user)?);
        }
        Ok(&cache[user])
    }

    /// Whether this device is on its user's pinned list.
    pub(in crate::messenger) fn is_listed(&self) -> Result<bool> {
        let (address, identity) = (self.device.address(), self.device.identity().public());
        Ok(self.tx.device_list(self.me())?.is_some_and(|it| it.list().lists(address, identity)))
    }

    /// Stores the outcome of a check. The device list itself was pinned by [`check`](crate::check).
    pub(in crate::messenger) fn record_check(&self, user: &UserId, checked: Checked) -> Result<()> {
        let Checked { began, mut accepted, offered_by, mut outcome } = checked;
        let trust = self.trust(user)?;
        if trust.age.is_some() && trust.contact.checked > Some(began) {
            // A later check has overtaken this one.
            return Ok(());
        }
        // Servers could forge an envelope with a key that they give to nobody else, and recognize this device by it.
        // After a true start-over, the key waits in its held envelope until the user accepts the new account key.
        if offered_by
            .is_some_and(|peer| trust.lists(peer.device, peer.identity.as_bytes()).is_err())
            && accepted.take().is_some()
            && trust.contact.access_key.is_some()
        {
            outcome = Err(Reason::AccessKeyRefused);
        }
        if outcome.is_ok() {
            self.tx.wake(Some(user), self.now)?;
        }
        self.tx.update_contact(user, |contact| {
            if let Some(key) = accepted {
                contact.adopt(key);
            }
            match outcome {
                Ok((registered, true)) => {
                    (contact.checked, contact.registered, contact.failure) =
                        (Some(began), registered, None);
                }
                // Replicas without a quorum may not know of a removal. They are good enough to begin a conversation,
                // but renew no trust.
                Ok((registered, false)) => {
                    if contact.checked.is_none() {
                        (contact.checked, contact.registered) = (Some(began), registered);
                    }
                    self.note_failure(contact, Reason::Unavailable);
                }
                // An outage does not take back that the access key was refused.
                Err(Reason::Unavailable) if accepted.is_none() => {
                    let refusal = contact
                        .failure
                        .map(|it| it.reason)
                        .filter(|it| *it == Reason::AccessKeyRefused);
                    self.note_failure(contact, refusal.unwrap_or(Reason::Unavailable));
                }
                Err(reason) => self.note_failure(contact, reason),
            }
        })
    }

    pub(super) fn note_failure(&self, contact: &mut Contact, reason: Reason) {
        let since = contact.failure.map_or(self.now, |it| it.since);
        contact.failure =
            Some(CheckFailure { reason, since, retry_at: self.retry_at(since, RETRY_MAX) });
    }
}
