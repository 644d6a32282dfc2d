//! Which devices get texts and are believed.
//!
//! One function decides, [`Trust::of`], and it is asked for every envelope: before it is made, each time that the outbox
//! shows it, and before it is read. Sessions have no trust of their own that could outlive a change of the pins.

use std::time::Duration;

use oncekey_types::{AccessKey, DeviceId, TimestampMs, UserId};

use super::step::{Result, Step};
use crate::{
    keystore::queues::{Contact, PeerDevice, Trouble},
    messenger::items::DeviceInfo,
    protocol::{Change, PinnedDeviceList, Reason, TrustDecision, TrustEvent, questioned_by},
};

/// A user's devices are read again before a message to or from them if they were read longer ago than this.
const CHECK_AFTER: Duration = Duration::from_secs(10 * 60);
/// The longest pause after a check that has failed.
const RETRY_MAX: Duration = Duration::from_secs(5 * 60);

/// How much trust an envelope needs.
#[derive(Clone, Copy, PartialEq)]
pub(in crate::messenger) enum Needs {
    /// It has a payload.
    Secrecy,
    /// It is a reply or a notice. These pass even while the servers refuse the peer's access key. Otherwise two users
    /// who replace their keys at the same time could never tell each other.
    Pins,
}

/// What the servers have said about a user.
pub(in crate::messenger) struct Checked {
    /// When they were asked.
    pub(in crate::messenger) began: TimestampMs,
    /// The access key that they have accepted, and those that they have refused before it.
    pub(in crate::messenger) accepted: Option<AccessKey>,
    pub(in crate::messenger) refused: Vec<AccessKey>,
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
    /// The time since the last check; none if there was none, or the clock has gone back since.
    age: Option<Duration>,
    max_list_age: Duration,
    now: TimestampMs,
}

impl Trust {
    /// Whether `peer` may get an envelope and is believed.
    pub(super) fn of(&self, peer: &PeerDevice, needs: Needs) -> std::result::Result<(), Reason> {
        let is_listed =
            self.list.as_ref().is_some_and(|it| it.list().lists(&peer.address(), &peer.identity));
        if !is_listed {
            return Err(Reason::NotListed);
        }
        let question = questioned_by(&self.events, peer.device, &peer.identity);
        if self.events.iter().any(|(event, answer)| Some(event.id) == question && answer.is_some())
        {
            return Err(Reason::Rejected);
        }
        self.of_user(needs)?;
        match question {
            Some(_) => Err(Reason::Question),
            None if !self.contact.registered.contains(&peer.device) => Err(Reason::NoKeys),
            None => Ok(()),
        }
    }

    /// Whether the pinned list may be taken for the user's devices.
    pub(in crate::messenger) fn of_user(&self, needs: Needs) -> std::result::Result<(), Reason> {
        let trouble = self.contact.trouble.map(|it| it.reason);
        if self.has_account_question() {
            Err(Reason::Question)
        } else if self.is_disputed {
            Err(Reason::Unconfirmed)
        } else if trouble == Some(Reason::AccessKeyRefused) {
            // The key may have been replaced because a device was stolen, and the new list cannot be read.
            if needs == Needs::Pins && self.list.is_some() {
                Ok(())
            } else {
                Err(Reason::AccessKeyRefused)
            }
        } else if self.age.is_none_or(|age| age > self.max_list_age) {
            Err(trouble.unwrap_or(Reason::Unavailable))
        } else if self.list.is_none() {
            Err(trouble.unwrap_or(Reason::UnknownUser))
        } else {
            Ok(())
        }
    }

    fn has_account_question(&self) -> bool {
        let mut open = self.events.iter().filter(|(_, answer)| answer.is_none());
        open.any(|(event, _)| matches!(event.change, Change::Account(_)))
    }

    /// Whether a check has succeeded that began at `time` or later, and is the last word.
    pub(super) fn is_checked_since(&self, time: TimestampMs) -> bool {
        self.contact.trouble.is_none()
            && self.contact.checked.is_some_and(|checked| checked >= time)
    }

    /// Why a sender that is not on the pinned list cannot be refused yet.
    pub(super) fn doubt(&self) -> Reason {
        match self.contact.trouble {
            _ if self.has_account_question() => Reason::Question,
            Some(trouble) => trouble.reason,
            None => Reason::Unavailable,
        }
    }

    pub(in crate::messenger) fn is_older_than(&self, most: Duration) -> bool {
        self.contact.trouble.is_some() || self.age.is_none_or(|age| age >= most)
    }

    pub(in crate::messenger) fn is_stale(&self) -> bool {
        self.is_older_than(CHECK_AFTER.min(self.max_list_age)) || self.contact.offered.is_some()
    }

    /// Whether the last check has failed so recently that another would only make the caller wait.
    pub(in crate::messenger) fn is_paused(&self) -> bool {
        let pause = self.now..=self.now.plus(RETRY_MAX);
        // A device that has waited for its contacts has not asked the servers at all.
        let failure = self.contact.trouble.filter(|it| it.reason != Reason::AwaitingOwnDevice);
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
            left_out: self.of(&peer, Needs::Secrecy).err(),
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
            max_list_age: self.max_list_age,
            now: self.now,
        })
    }

    /// Whether this device is on its user's pinned list.
    pub(in crate::messenger) fn is_listed(&self) -> Result<bool> {
        let (address, identity) = (self.device.address(), self.device.identity().public());
        Ok(self.tx.device_list(self.me())?.is_some_and(|it| it.list().lists(address, identity)))
    }

    /// Stores the outcome of a check. The device list itself was pinned by [`check`](crate::check).
    pub(in crate::messenger) fn record_check(&self, user: &UserId, checked: Checked) -> Result<()> {
        let Checked { began, accepted, refused, outcome } = checked;
        if outcome.is_ok() {
            self.tx.wake(Some(user), self.now)?;
        }
        self.tx.update_contact(user, |contact| {
            if let Some(offered) = contact.offered.take_if(|it| refused.contains(it)) {
                contact.former = Some(offered);
            }
            if let Some(key) = accepted {
                contact.offered.take_if(|offered| *offered == key);
                contact.former =
                    contact.access_key.replace(key).filter(|old| *old != key).or(contact.former);
            }
            match outcome {
                Ok((registered, true)) => {
                    (contact.checked, contact.registered, contact.trouble) =
                        (Some(began), registered, None);
                }
                // Replicas without a quorum may not know of a removal. They are good enough to begin a conversation,
                // but renew no trust.
                Ok((registered, false)) => {
                    if contact.checked.is_none() {
                        (contact.checked, contact.registered) = (Some(began), registered);
                    }
                    self.note_trouble(contact, Reason::Unavailable);
                }
                // An outage does not take back that the access key was refused.
                Err(Reason::Unavailable) if accepted.is_none() => {
                    let refusal = contact
                        .trouble
                        .map(|it| it.reason)
                        .filter(|it| *it == Reason::AccessKeyRefused);
                    self.note_trouble(contact, refusal.unwrap_or(Reason::Unavailable));
                }
                Err(reason) => self.note_trouble(contact, reason),
            }
        })
    }

    pub(super) fn note_trouble(&self, contact: &mut Contact, reason: Reason) {
        let since = contact.trouble.map_or(self.now, |it| it.since);
        contact.trouble =
            Some(Trouble { reason, since, retry_at: self.retry_at(since, RETRY_MAX) });
    }
}
