//! Which devices a messenger may exchange envelopes with.
//!
//! [`Gate::check_device`] is called before a message or a notice is made, each time that the outbox returns an
//! envelope, and before one is decrypted. Sessions have no trust of their own that could outlive a change of the
//! record.

use std::{ops::Deref, time::Duration};

use oncekey_types::{Seq, TimestampMs, UserId};

use super::record::{ListPosition, RETRY_MAX, TrustRecord};
use crate::protocol::{Approval, PeerDevice, Reason, TrustChange};

/// A user is looked up again before a message if the last lookup is this old.
const REFRESH_AFTER: Duration = Duration::from_secs(10 * 60);
/// For how long after its logout the last envelopes of a device may still arrive.
const LOGOUT_GRACE: Duration = Duration::from_secs(60 * 60);

/// When `sync` looks up a user to whom nobody is writing. Such a lookup only reports changes sooner; it is not needed
/// for security, because every message waits for a fresh list.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum BackgroundCheck {
    Never,
    EachSync,
    /// Such users take turns, and the one with the oldest last lookup is next.
    InTurn {
        last: TimestampMs,
    },
}

/// What an envelope holds, which decides how much trust it needs.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Traffic {
    Payload,
    /// A reply or a notice. These pass even while the servers refuse the peer's access key. Otherwise two users who rotate
    /// their keys at the same time could never tell each other.
    Control,
}

/// A trust record together with the current time, which decides whether its device list is fresh enough.
pub(crate) struct Gate {
    record: TrustRecord,
    is_own: bool,
    max_list_age: Duration,
    now: TimestampMs,
    clock_set_back: Option<TimestampMs>,
}

impl Deref for Gate {
    type Target = TrustRecord;

    fn deref(&self) -> &TrustRecord {
        &self.record
    }
}

impl Gate {
    pub(crate) fn new(
        record: TrustRecord,
        me: &UserId,
        max_list_age: Duration,
        now: TimestampMs,
    ) -> Self {
        Self { is_own: record.user == *me, record, max_list_age, now, clock_set_back: None }
    }

    /// Disregards the lookups from before the clock was set back, because their age is unknown.
    pub(crate) fn with_clock_set_back(self, clock_set_back: Option<TimestampMs>) -> Self {
        Self { clock_set_back, ..self }
    }

    /// Checks that `peer` may send and receive an envelope.
    pub(crate) fn check_device(&self, peer: &PeerDevice, traffic: Traffic) -> Result<(), Reason> {
        self.check_trusted(peer, traffic)?;
        // A device that is being paired may need the proof in a notice before it can register.
        let may_be_pairing = self.is_own && traffic == Traffic::Control;
        if self.has_no_devices() && !self.is_own {
            return Err(Reason::NoDevices);
        }
        if self.is_logged_out(peer.device) {
            return Err(Reason::LoggedOut);
        }
        if self.pin.registered.contains(&peer.device) || may_be_pairing {
            return Ok(());
        }
        // `NotRegistered` is not reported to the application, so it requires a successful lookup.
        // A response without a quorum is not enough.
        Err(if self.failure.is_none() { Reason::NotRegistered } else { Reason::NoKeys })
    }

    fn check_trusted(&self, peer: &PeerDevice, traffic: Traffic) -> Result<(), Reason> {
        let listed = self.check_listed(peer.device, peer.fingerprint());
        if listed.is_err_and(Reason::is_final) {
            return listed;
        }
        self.check_list(traffic)?;
        listed?;
        if self.is_unapproved(&peer.identity) {
            return Err(Reason::Undecided);
        }
        if traffic == Traffic::Payload && self.awaits_session_decision(peer) {
            return Err(Reason::Undecided);
        }
        Ok(())
    }

    /// Checks that the user can be written to.
    pub(crate) fn check_user(&self, traffic: Traffic) -> Result<(), Reason> {
        self.check_list(traffic)?;
        if self.has_no_devices() && !self.is_own {
            return Err(Reason::NoDevices);
        }
        Ok(())
    }

    /// Checks that the pinned list is fresh and undisputed enough to be used.
    fn check_list(&self, traffic: Traffic) -> Result<(), Reason> {
        self.check_account()?;
        let failure = self.failure();
        if failure == Some(Reason::AccessKeyRefused) {
            // The key may have been rotated because a device was stolen, and the new list cannot be read.
            let may_pass = traffic == Traffic::Control && self.list().is_some();
            return if may_pass { Ok(()) } else { Err(Reason::AccessKeyRefused) };
        }
        if self.age().is_none_or(|age| age > self.max_list_age) {
            return Err(failure.unwrap_or(Reason::Unavailable));
        }
        if traffic == Traffic::Payload && self.is_behind() {
            return Err(failure.unwrap_or(Reason::Unconfirmed));
        }
        if self.list().is_none() {
            return Err(failure.unwrap_or(Reason::UnknownUser));
        }
        Ok(())
    }

    /// Checks that the user is not blocked, and that the account key in use is neither rejected nor disputed.
    pub(crate) fn check_account(&self) -> Result<(), Reason> {
        if self.is_blocked() {
            return Err(Reason::Blocked);
        }
        if self.has_open(|change| matches!(change, TrustChange::Account(_))) {
            return Err(Reason::Undecided);
        }
        // The contact may have reset the old key because it was stolen, so rejecting the new key does not bring the old
        // one back into use.
        if self.has_offer() {
            return Err(Reason::AccountRejected);
        }
        if self.is_account_rejected() {
            return Err(Reason::AccountRejected);
        }
        if self.is_own {
            // A user's devices must be able to repair their own list whatever the log says.
            return self.verified_account().map(drop).ok_or(Reason::AwaitingOwnDevice);
        }
        if self.is_disputed() {
            return Err(Reason::Unconfirmed);
        }
        if self.is_unconfirmed() && self.failure() == Some(Reason::Unconfirmed) {
            return Err(Reason::Unconfirmed);
        }
        Ok(())
    }

    /// Like [`check_device`](Self::check_device), for an envelope that has `arrived` at that time. A sender that is not on
    /// the pinned list may be on a newer one, so only a lookup that has begun since then refuses it for good.
    pub(crate) fn check_sender(
        &self,
        peer: &PeerDevice,
        traffic: Traffic,
        arrived: TimestampMs,
    ) -> Result<(), Reason> {
        let verdict = match self.pin.logouts.get(&peer.device) {
            Some(logout) if arrived <= logout.plus(LOGOUT_GRACE) => {
                self.check_trusted(peer, traffic)
            }
            Some(_) | None => self.check_device(peer, traffic),
        };
        let is_list_newer =
            self.failure.is_none() && self.last_lookup() >= Some(arrived) && !self.is_behind();
        if verdict != Err(Reason::NotListed) || is_list_newer {
            return verdict;
        }
        self.check_account()?;
        Err(self.failure().unwrap_or(Reason::Unavailable))
    }

    /// Whether the user must be looked up before the next message.
    pub(crate) fn is_stale(&self) -> bool {
        let is_old = self.age().is_none_or(|age| age >= REFRESH_AFTER.min(self.max_list_age));
        is_old || self.failure.is_some() || self.is_behind()
    }

    /// Whether the last lookup has failed so recently that another would only make the caller wait.
    pub(crate) fn is_paused(&self) -> bool {
        // A retry time beyond this limit was written while the clock was ahead, and is ignored.
        let latest = self.now.plus(RETRY_MAX);
        self.failure
            .is_some_and(|failure| self.now < failure.retry_at && failure.retry_at <= latest)
    }

    fn awaits_session_decision(&self, peer: &PeerDevice) -> bool {
        self.has_open(|change| {
            matches!(change, TrustChange::Session(replaced) if replaced.is_waiting && replaced.device == peer.device)
        })
    }

    /// When the last good lookup began; none if there was none, or the clock has gone back since.
    fn last_lookup(&self) -> Option<TimestampMs> {
        let measurable = self.clock_set_back.unwrap_or_default()..=self.now;
        self.pin.checked.filter(|checked| measurable.contains(checked))
    }

    fn age(&self) -> Option<Duration> {
        Some(self.now.since(self.last_lookup()?))
    }
}

impl TrustRecord {
    pub(crate) fn background_check(&self) -> BackgroundCheck {
        // A first message may be waiting for the end of an outage.
        let may_have_keys = self.account().is_some() || self.failure() == Some(Reason::Unavailable);
        if !self.is_known || self.is_blocked() || !may_have_keys || self.is_unreachable() {
            return BackgroundCheck::Never;
        }
        let last = self.failure.map(|failure| failure.retry_at).or(self.pin.checked);
        // A list that was never checked, as after a restore, is checked first. A user without any list is checked at
        // each sync, because that user's notices could not be read.
        let last = last.or(self.list().map(|_| TimestampMs(0)));
        let Some(last) = last else { return BackgroundCheck::EachSync };
        let needs_decision = self.has_offer() || self.is_account_rejected();
        let awaits_confirmation = self.is_unconfirmed() && !needs_decision;
        if awaits_confirmation || self.failure() == Some(Reason::Unavailable) {
            BackgroundCheck::EachSync
        } else if self.has_access() || self.is_unconfirmed() || self.is_account_rejected() {
            BackgroundCheck::InTurn { last }
        } else {
            BackgroundCheck::Never
        }
    }

    /// Whether this device knows of a newer list than the pinned one. The newer list may have removed a stolen device,
    /// and the servers may be hiding it.
    pub(crate) fn is_behind(&self) -> bool {
        self.missed_list().is_some() || self.announced_list().is_some() || self.is_list_rewound()
    }

    /// The sequence number of a newer list than the pinned one, if a contact code or one of this user's own devices has
    /// named it.
    pub(super) fn missed_list(&self) -> Option<Seq> {
        let pinned = self.list()?;
        self.statements.newest_list(pinned.account()).filter(|newest| *newest > pinned.seq())
    }

    /// A newer list than the pinned one, if a device of the record's user has named it and is still trusted.
    pub(super) fn announced_list(&self) -> Option<ListPosition> {
        let list = self.list()?;
        let announced = self.pin.announced?;
        let is_listed = self.fingerprints().contains(&announced.device);
        let is_rejected = self.statements.approval(announced.device) == Some(Approval::Rejected);
        if !is_listed || is_rejected {
            return None;
        }
        if announced.seq <= list.seq() {
            return None;
        }
        Some(announced)
    }

    /// Whether the record has changed since `earlier` in a way that may release waiting messages or held envelopes.
    pub(crate) fn may_release(&self, earlier: &Self) -> bool {
        !self.statements.facts().eq(earlier.statements.facts())
            || self.list() != earlier.list()
            || self.pin.registered != earlier.pin.registered
            || self.pin.logouts != earlier.pin.logouts
            || self.is_disputed() != earlier.is_disputed()
            || (self.failure.is_none() && earlier.failure.is_some())
            || earlier.has_open(|change| !self.has_open(|remaining| remaining == change))
    }
}
