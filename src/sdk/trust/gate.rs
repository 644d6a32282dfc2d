//! Decides from a user's trust record which devices may be written to and read from, and which
//! credentials a request about the user may carry. Both `Messenger` and the handshake-only API go
//! through this one gate.
//!
//! A messenger asks the gate before it encrypts anything, each time that the outbox returns an
//! envelope, and before it decrypts an envelope. Having a session with a device is never enough, so
//! a change of the trust record takes effect at once.
//!
//! A device is *listed* if it is on its user's pinned device list, and *registered* if the servers
//! have its keys. The *local user* owns this device.
//!
//! **A message is read if a fresh list has its device, and does not name it as departed.** Whether
//! that device is registered does not matter, because only the servers say so.
//!
//! A request carries either the other user's access key, which is anonymous, or this device's
//! token, which identifies the caller. Holding an access key is no permission to exchange messages:
//! that takes a trusted account key and a listed device.

use std::{ops::Deref, sync::Arc, time::Duration};

use oncekey_types::{TimestampMs, UserId};

use crate::{
    evidence::Policy,
    log::is_day_over,
    lookup::{EnvelopeKey, Lookup, Via},
    protocol::{PeerDevice, Reason},
    record::TrustRecord,
};

/// A user is looked up again before a message if the last lookup is this old.
const REFRESH_AFTER: Duration = Duration::from_secs(10 * 60);

/// What an envelope holds, which decides how much trust it needs.
#[derive(Clone, Copy, PartialEq)]
pub enum Traffic {
    /// A message of the application.
    Payload,
    /// A control message of the library, such as a receipt or a new access key. These pass even
    /// while the servers refuse the peer's access key. Otherwise two users who rotate their access
    /// keys at the same time could never send each other the new ones.
    Control,
}

/// A trust record together with the settings and the current time.
pub struct Gate {
    record: TrustRecord,
    policy: Policy,
    now: TimestampMs,
    clock_set_back: Option<TimestampMs>,
    /// Whether this is the local user's record, whose account key must be verified before use.
    needs_pairing: bool,
}

impl Deref for Gate {
    type Target = TrustRecord;

    fn deref(&self) -> &TrustRecord {
        &self.record
    }
}

impl Gate {
    pub fn new(mut record: TrustRecord, me: &UserId, policy: Policy, now: TimestampMs) -> Self {
        record.is_own = record.user == *me;
        Self { needs_pairing: record.is_own, record, policy, now, clock_set_back: None }
    }

    /// Disregards the lookups from before the clock was set back, because their age is unknown.
    pub fn with_clock_set_back(self, clock_set_back: Option<TimestampMs>) -> Self {
        Self { clock_set_back, ..self }
    }

    /// Lets the local user's account key be trusted on first use. The handshake-only API needs
    /// this, because it never receives the pairing proof that would verify the key.
    pub fn without_pairing(self) -> Self {
        Self { needs_pairing: false, ..self }
    }

    /// Checks that the user is not blocked, and that the account key may be used.
    ///
    /// # Errors
    ///
    /// - [`Reason::Blocked`] if the user is blocked.
    /// - [`Reason::Undecided`] if a change of the key awaits a decision.
    /// - [`Reason::AwaitingOwnDevice`] if no pairing has verified the local user's own key yet.
    /// - [`Reason::Unconfirmed`] if a proof from the transparency log contradicts the pinned keys,
    ///   or if the log has not confirmed the key and we have refused the servers' last response.
    /// - [`Reason::NoKeys`] or [`Reason::AccountGone`] if there is such a contradicting proof, and
    ///   the user has no devices left.
    pub fn check_account(&self) -> Result<(), Reason> {
        if self.is_blocked() {
            return Err(Reason::Blocked);
        }
        if self.is_undecided() {
            return Err(Reason::Undecided);
        }
        if self.needs_pairing && self.verified_account().is_none() {
            return Err(Reason::AwaitingOwnDevice);
        }

        // The transparency log never blocks the local user's own devices, which must keep working
        // in order to correct their list.
        if self.is_own {
            return Ok(());
        }
        if self.is_disputed() {
            return Err(if self.has_no_devices() && self.failure.is_none() {
                self.why_no_devices()
            } else {
                Reason::Unconfirmed
            });
        }
        if self.is_unconfirmed() && self.failure() == Some(Reason::Unconfirmed) {
            return Err(Reason::Unconfirmed);
        }
        Ok(())
    }

    /// Checks that the user can be written to.
    ///
    /// # Errors
    ///
    /// Those of [`check_account`](Self::check_account), and the [`Reason`] why there is no current
    /// device list, no usable credential, or no registered device.
    pub fn check_user(&self, traffic: Traffic) -> Result<(), Reason> {
        // After a rejection, only a lookup can show the user's true key. Without a credential there
        // is none, and the application would wait for a question that never comes.
        if self.is_question_rejected() && self.lacks_credential() && !self.is_blocked() {
            return Err(Reason::AccessKeyRefused);
        }

        self.check_list(traffic)?;
        if self.has_no_devices() && !self.is_own {
            return Err(self.why_no_devices());
        }
        Ok(())
    }

    /// Checks that `peer` can be written to.
    ///
    /// # Errors
    ///
    /// [`Reason::NotListed`] if the device is not listed or has logged out, [`Reason::NoKeys`] if
    /// it is not registered, and the errors of [`check_user`](Self::check_user).
    pub fn check_device(&self, peer: &PeerDevice, traffic: Traffic) -> Result<(), Reason> {
        if self.is_unlisted(peer) {
            return Err(Reason::NotListed);
        }
        self.check_user(traffic)?;
        self.check_registered(peer, traffic)
    }

    /// Checks that an envelope of `peer`, which has `arrived` at that time, can be read.
    ///
    /// # Errors
    ///
    /// Those of [`check_account`](Self::check_account), and the [`Reason`] why there is no current
    /// device list, or why the sender is not on it. Unless the reason is
    /// [final](Reason::is_final), the envelope may become readable later.
    pub fn check_sender(
        &self,
        peer: &PeerDevice,
        traffic: Traffic,
        arrived: TimestampMs,
    ) -> Result<(), Reason> {
        self.check_account()?;
        if self.is_unlisted(peer) {
            // The sender may be on a newer list than the pinned one. So the refusal is final only
            // if a lookup after the envelope's arrival has shown our list to be current.
            let is_final = self.last_lookup() >= Some(arrived) && !self.is_behind();
            let reason = if is_final { Reason::NotListed } else { Reason::Unavailable };
            return Err(self.failure().unwrap_or(reason));
        }
        self.check_list(traffic)?;
        if self.has_no_account() { Err(self.why_no_devices()) } else { Ok(()) }
    }

    /// Checks that a list is pinned, and is fresh and confirmed enough to be used.
    fn check_list(&self, traffic: Traffic) -> Result<(), Reason> {
        self.check_account()?;

        // If the last lookup has failed, report that failure as the cause.
        let wait = |reason| Err(self.failure().unwrap_or(reason));

        if self.is_list_expired() && !self.lacks_credential() {
            return wait(Reason::Unavailable);
        }
        if self.list().is_none() {
            return wait(if self.account().is_some() {
                self.why_no_devices()
            } else {
                Reason::UnknownUser
            });
        }
        if traffic == Traffic::Payload && self.is_behind() {
            return wait(Reason::Unconfirmed);
        }
        if self.lacks_required_proof() {
            return wait(Reason::Unconfirmed);
        }

        // The user may have changed the access key because a device was stolen. Without a
        // credential we cannot fetch the list that removes that device, so payloads wait.
        if traffic == Traffic::Payload && self.lacks_credential() {
            return Err(Reason::AccessKeyRefused);
        }
        Ok(())
    }

    /// Checks that the listed device `peer` is registered with the servers.
    fn check_registered(&self, peer: &PeerDevice, traffic: Traffic) -> Result<(), Reason> {
        if self.is_logged_out(peer.device) && self.is_absent(peer.device) {
            return Err(Reason::NotListed);
        }
        // A new device of the local user may be unable to register until it has received its
        // pairing proof, which is a control message.
        let may_be_pairing = self.is_own && traffic == Traffic::Control;
        if !self.pin.registered.contains(&peer.device) && !may_be_pairing {
            return Err(Reason::NoKeys);
        }
        Ok(())
    }

    /// Returns the credentials for a request about the user, in the order in which to try them: the
    /// stored access key, the access keys in the user's envelopes that are `held` because they
    /// cannot be read yet, and the token if it is allowed.
    pub fn lookups(&self, held: &[EnvelopeKey]) -> Vec<Lookup> {
        let has_fallback = self.allows_token();
        let refusal = self.access.refusal;

        // Servers rate-limit wrong access keys, so a refused key is not tried every time. But the
        // servers may have lost the key only temporarily, so it is tried again after its backoff.
        // If we can use the token meanwhile, there is no hurry, and we wait one more day.
        let should_try_stored_key = refusal.is_none_or(|refusal| {
            if has_fallback {
                is_day_over(refusal.retry_at, self.now)
            } else {
                !refusal.is_paused(self.now)
            }
        });
        let mut credentials =
            Vec::from_iter(self.access.key().filter(|_| should_try_stored_key).map(Via::StoredKey));

        let mut seen = Vec::from_iter(self.access.key());
        for envelope in held {
            if !seen.contains(&envelope.key.key) {
                seen.push(envelope.key.key);
                credentials.push(Via::EnvelopeKey(Box::new(envelope.clone())));
            }
        }
        credentials.extend(has_fallback.then_some(Via::Token));

        let baseline = Arc::new(self.baseline());
        let lookups = credentials.into_iter().map(|via| Lookup {
            user: self.user.clone(),
            via,
            has_fallback,
            baseline: Arc::clone(&baseline),
            refusal,
        });
        lookups.collect()
    }

    /// Whether the user must be looked up before the next message.
    pub fn is_stale(&self) -> bool {
        let limit = REFRESH_AFTER.min(self.policy.max_list_age);
        self.age().is_none_or(|age| age >= limit)
            || self.failure.is_some()
            || self.is_behind()
            || self.lacks_credential()
            || self.lacks_required_proof()
    }

    /// Whether the last lookup has failed so recently that another would only make the caller wait.
    pub fn is_paused(&self) -> bool {
        self.failure.is_some_and(|failure| failure.backoff.is_paused(self.now))
    }

    /// Whether the pinned list is older than `max_list_age`, or its age is unknown.
    fn is_list_expired(&self) -> bool {
        self.age().is_none_or(|age| age > self.policy.max_list_age)
    }

    fn is_unlisted(&self, peer: &PeerDevice) -> bool {
        self.check_listed(peer.device, peer.fingerprint()) == Err(Reason::NotListed)
            || self.has_departed(peer)
    }

    /// Whether a request about the user may carry this device's token, which identifies the caller.
    /// That is always allowed if the application knows of the user and we have no access key, since
    /// there is no other way to ask.
    fn allows_token(&self) -> bool {
        let is_only_way = self.is_known && self.access.shared.is_none();
        self.policy.token_fallback || self.access.allows_token || self.is_own || is_only_way
    }

    /// Whether the user cannot be looked up: the access key is refused, and the token is not
    /// allowed.
    fn lacks_credential(&self) -> bool {
        self.is_access_key_refused() && !self.allows_token()
    }

    /// Whether the policy requires a proof from the transparency log, and the account key in use
    /// has none. A lookup never pins such a key. But the local user may have accepted the key, or
    /// may have verified it on a device that was removed since.
    fn lacks_required_proof(&self) -> bool {
        let is_required = self.policy.has_log && self.policy.require_log_proof && !self.is_own;
        is_required && self.is_unconfirmed()
    }

    /// When the last successful lookup began. Returns `None` if there was none, or if the clock has
    /// been set back since.
    fn last_lookup(&self) -> Option<TimestampMs> {
        let measurable = self.clock_set_back.unwrap_or_default()..=self.now;
        self.pin.checked.filter(|checked| measurable.contains(checked))
    }

    fn age(&self) -> Option<Duration> {
        Some(self.now.since(self.last_lookup()?))
    }
}
