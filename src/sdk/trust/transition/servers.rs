//! Updates a user's trust record with the result of a lookup. The servers may be stale or lying, so
//! two rules limit what a response can do:
//!
//! * It never replaces an account key that the application has relied on. A different key is only
//!   stored as an *offer*, and messages wait until the local user accepts or verifies a key, as
//!   after a changed safety number in Signal. That pending decision is called the *question*. No
//!   later response closes the question about a contact's key.
//! * A response from a node without a quorum can supply the first device list, or a newer one. But
//!   it cannot prove that no still newer list exists, so it never advances the time at which the
//!   list was last known to be current. Nor does it bring back a device that was removed.
//!
//! A response is also compared with its proof from the key transparency log (the *log*). That can
//! go wrong in three ways:
//!
//! | term | meaning | effect |
//! |---|---|---|
//! | unconfirmed | No valid proof covers the shown list yet. | a warning after one day |
//! | contradiction | The proof conflicts with the *shown* list. | a refusal, and a warning at once |
//! | dispute | A proof conflicts with the *pinned* list. | messages to that contact wait |

use oncekey_tlog::{Agreement, Listed, Proof};
use oncekey_types::{Epoch, Seq, TimestampMs};
use oncekey_x3dh::device_list::SuccessionError;

use super::state::Transition;
use crate::{
    claim::{ServersClaim, ShownUser, behind},
    events::{Cause, LogConflict},
    evidence::{LookupFailure, Policy, Refusal},
    log::{self, LogCheck, LogStatus, Unconfirmed, is_day_over},
    lookup::{Access, Backoff, Lookup, Via, lowest_rank},
    protocol::{DeviceListRefused, PinnedDeviceList, Reason},
    record::{Failure, Offer},
    statements::{Basis, Choice, HybridClock, ListPosition},
};

/// How many replaced keys an offer remembers. It keeps the first, so false lists push none out.
const REPLACED_KEYS_MAX: usize = 64;

impl Transition<'_> {
    /// Applies the response to a lookup: pins its device list if it passes all checks, and records
    /// whether the pinned list now counts as fresh.
    pub(super) fn on_response(
        &mut self,
        claim: &ServersClaim,
        policy: Policy,
    ) -> Result<(), Refusal> {
        self.clear_log_state_if_disabled(policy);
        let shown = claim.shown.as_ref().map_err(|malformed| {
            self.note_unconfirmed(policy);
            self.note_failure(Reason::Unconfirmed);
            Refusal::List(malformed.clone())
        })?;

        // The record may have changed while the request was in flight, and then even an honest
        // response can conflict with it. There are two signs of this: a lookup that began later has
        // finished first, or the record's keys and list differ from the `baseline`, the copy that
        // was taken when this request began. Refuse such a response as outdated, without an event.
        let is_overtaken = self.is_overtaken(claim.began);
        let may_be_stale = is_overtaken || *claim.lookup.baseline != self.record.baseline();
        if may_be_stale && self.check_succession(shown).is_err() {
            return Err(self.behind(shown));
        }

        let verdict = self.check_response(shown, claim, policy);
        self.note_credential(&claim.lookup, shown);

        // Record whether the lookup has succeeded, but do not overwrite a later lookup's success.
        match &verdict {
            _ if is_overtaken => {}
            Ok(()) if shown.has_quorum => self.mark_current(shown, claim.began),
            Ok(()) => self.mark_current_without_quorum(shown, claim.began, policy),
            Err(Refusal::List(DeviceListRefused::Disappeared)) => {
                self.note_account_gone(claim.began, claim.epoch)
            }
            Err(Refusal::List(DeviceListRefused::Behind { .. })) if !shown.has_quorum => {
                self.note_failure(Reason::Unavailable);
            }
            Err(_) => self.note_failure(Reason::Unconfirmed),
        }
        verdict
    }

    /// Records that a lookup has yielded no response to check.
    pub(super) fn on_failure(
        &mut self,
        failure: LookupFailure,
        began: TimestampMs,
        policy: Policy,
    ) {
        self.clear_log_state_if_disabled(policy);
        if self.is_overtaken(began) {
            return;
        }

        // If we are waiting for a proof from the log, an error counts as a response without one.
        // Otherwise servers could avoid the warning about a missing proof by refusing the lookup.
        // No reply at all does not count, because the servers are not to blame if we are offline.
        let is_own_proof_due = self.record.is_own && !self.record.is_in_log(self.context.now);
        let awaits_proof = self.record.log.awaits_proof() || is_own_proof_due;
        if awaits_proof && failure != LookupFailure::NoReply {
            self.note_unconfirmed(policy);
        }

        match failure {
            LookupFailure::UnknownUser(epoch) => self.note_account_gone(began, epoch),
            LookupFailure::AccessKeyRefused => self.note_failure(Reason::AccessKeyRefused),
            // An outage does not overwrite the reason of an earlier failure.
            LookupFailure::NoReply | LookupFailure::Unavailable => {
                self.note_failure(self.record.failure().unwrap_or(Reason::Unavailable));
            }
        }
    }

    /// Backs off from the stored access key, if that is the key that the servers have refused.
    pub(super) fn on_key_refused(&mut self, lookup: &Lookup) {
        let access = &mut self.record.access;
        access.has_fallen_back |= lookup.has_fallback;
        if access.key().is_none() || access.key() != lookup.access_key() {
            return;
        }

        access.refusal = Some(Backoff::after(access.refusal, self.context.now));
        if !lookup.has_fallback {
            self.note_failure(Reason::AccessKeyRefused);
        }
    }

    /// Checks a well-formed response against the log, the pinned key and list, and the policy. If
    /// all checks pass, pins the response's device list.
    fn check_response(
        &mut self,
        shown: &ShownUser,
        claim: &ServersClaim,
        policy: Policy,
    ) -> Result<(), Refusal> {
        self.compare_with_log(shown)?;
        match self.check_succession(shown) {
            Ok(()) => {}

            // Nothing has relied on the pinned key yet, so the response may replace it.
            Err(_) if self.is_provisional() => self.forget_account(),
            Err(refused) => return Err(self.refuse(refused, shown, claim, policy)),
        }

        let why_unconfirmed = self.record_proof(shown, policy);
        self.check_question(shown, claim)?;
        let log_status = self.check_log_status(shown.list.as_ref(), policy, why_unconfirmed)?;
        let Some(list) = &shown.list else { return Ok(()) };

        self.trust_on_first_use(list);
        // Pinning also stores the cluster's epoch, which rises with each restore from a backup. An
        // older list in the stored epoch is reported as a rollback, while in a later epoch the
        // restore explains it. A node without a quorum may be left over from before the restore,
        // and still show the pinned list that the restored cluster has lost. So if such a node only
        // repeats the pinned list, keep the stored epoch, or we would later accuse the restored
        // cluster of a rollback.
        if shown.has_quorum || self.record.list() != Some(list) {
            self.pin_list(list, claim.epoch.unwrap_or_default());
        }
        self.record.pin.log_status = log_status;
        Ok(())
    }

    /// Checks that the shown list has the expected account key, and is the pinned list or a later
    /// one.
    fn check_succession(&self, shown: &ShownUser) -> Result<(), DeviceListRefused> {
        let Some(list) = &shown.list else {
            return self.record.account().map_or(Ok(()), |_| Err(DeviceListRefused::Disappeared));
        };
        let expected = self.record.account().or(self.held_account());
        if expected.is_some_and(|expected| expected != *list.account()) {
            return Err(DeviceListRefused::AccountChanged);
        }
        self.record.list().map_or(Ok(()), |pinned| list.check_follows(pinned))
    }

    /// Handles a list that must not replace the pinned one, and returns the refusal.
    ///
    /// A rollback or a fork raises an event, and a different account key is offered to the local
    /// user. Neither happens if the node may merely be behind, because it has no quorum or the
    /// cluster was restored from a backup. Such a response only counts towards the warning that the
    /// log has not confirmed the keys for a day.
    fn refuse(
        &mut self,
        refused: DeviceListRefused,
        shown: &ShownUser,
        claim: &ServersClaim,
        policy: Policy,
    ) -> Refusal {
        let is_older = shown.seq() < self.record.list().map(PinnedDeviceList::seq);
        let may_be_behind = match refused {
            DeviceListRefused::AccountChanged => !shown.has_quorum,
            DeviceListRefused::Succession(SuccessionError::Fork { .. }) => false,
            _ => !shown.has_quorum || (is_older && self.record.predates_restore(claim.epoch)),
        };
        if may_be_behind {
            // Being behind explains an older list. It does not explain a different account key
            // whose list is at least as new as the pinned one: the user may really have reset the
            // key. So the pinned list stops counting as current, and messages wait for the next
            // response.
            if !is_older {
                self.record.pin.checked = None;
            }
            self.note_unconfirmed(policy);
            return self.behind(shown);
        }

        // If we see this account key for the first time, restart the one-day grace period for a
        // proof. The log has had no time to include the key, and the local user is asked about the
        // key anyway.
        let key = shown.list.as_ref().map(|list| *list.account());
        if refused == DeviceListRefused::AccountChanged && key != self.record.offered_account() {
            self.record.log.unconfirmed_since = None;
        }
        match (&shown.proof, shown.agreement()) {
            // The log agrees with the servers, so the pinned list is forged or out of date.
            (Ok(proof), Some(Agreement::Same)) if !self.record.log.has_newer_than(proof) => {
                self.record.log.dispute(proof, self.context.now);
                self.record.log.unconfirmed_since = None;
            }
            _ => self.note_unconfirmed(policy),
        }

        match refused {
            DeviceListRefused::Succession(SuccessionError::Rollback { offered, .. }) => {
                self.raise(Cause::OlderList { shown: offered });
            }
            DeviceListRefused::Succession(SuccessionError::Fork { offered }) => {
                self.raise(Cause::ForkedList { shown: offered });
            }
            _ => self.offer(shown, claim),
        }
        Refusal::List(refused)
    }

    /// Stores the account key of the shown list as the offer that the local user must decide on. If
    /// that key is on offer already, the newer of its two lists is kept, because the older one may
    /// contain a device that was removed since.
    fn offer(&mut self, shown: &ShownUser, claim: &ServersClaim) {
        let Some(list) = shown.list.clone() else { return };

        // A replaced key may be on a stolen phone, so it must not hide its successor, even after a
        // false key in between. But a false list can name any key, so a rejection clears the way.
        let is_open = |offer: &&Offer| self.record.rejected() != Some(offer.position.account);
        let open = self.record.offer.as_ref().filter(is_open);
        let mut replaced = open.map_or(Vec::new(), |offer| offer.replaced.clone());
        let is_offered = open.is_some_and(|offer| offer.position.account == *list.account());
        if replaced.contains(list.account().as_bytes()) && !is_offered {
            return;
        }

        for key in list.former_accounts() {
            if replaced.len() < REPLACED_KEYS_MAX && !replaced.contains(key) {
                replaced.push(*key);
            }
        }

        let earlier = self.record.offered_list().filter(|other| other.account() == list.account());
        if earlier.is_none_or(|earlier| earlier.seq() <= list.seq()) {
            let position = ListPosition { account: *list.account(), seq: list.seq() };
            let epoch = claim.epoch.unwrap_or_default();
            self.record.offer = Some(Offer { position, list: Some(list), epoch, replaced });
        }
    }

    /// Refuses the response while the local user has yet to decide about the account key, even if
    /// the response shows the key in use. Otherwise servers could cancel the prompt by showing the
    /// old key again.
    ///
    /// `withdrawn` is set if we no longer know which key is right, for example because the key in
    /// use came from one of the local user's devices that was then removed. In that case, the local
    /// user is asked about whichever key a current response shows.
    fn check_question(&mut self, shown: &ShownUser, claim: &ServersClaim) -> Result<(), Refusal> {
        let is_current = shown.has_quorum && *claim.lookup.baseline == self.record.baseline();
        if is_current && self.record.withdrawn.is_some() {
            self.offer(shown, claim);
        }

        // If this is the local user's record and this device holds the private account key, it
        // knows the right key without asking. The servers now show that key again, so drop the
        // offer, and report that they have shown two different keys.
        if is_current && self.holds_account() && self.record.offer.is_some() {
            self.record.offer = None;
            self.raise_again(Cause::TwoKeys);
        }

        // If no key is in use, let the response through to be trusted on first use. Without a key,
        // the local user would have no safety number to compare.
        if self.record.is_undecided() && self.record.account().is_some() {
            return Err(Refusal::List(DeviceListRefused::AccountChanged));
        }
        Ok(())
    }

    /// Records the account key of `list` as this device's own choice, unless it has made a choice
    /// before. The record keeps the choice of each of the local user's devices in `vouches`.
    fn trust_on_first_use(&mut self, list: &PinnedDeviceList) {
        let key = *list.account();
        // Say that the local user's phone has pinned K1 for this contact, and a stolen laptop has
        // then accepted the false key K2, which is now in use. Removing the laptop must take K2 out
        // of use. If this device had recorded K2 as its own choice, K2 would stay. So record
        // nothing while any device vouches for a different key.
        let vouches = &self.record.vouches;
        if vouches.own.choice.is_some() || vouches.has_other_account(&key) {
            return;
        }

        let basis =
            if self.held_account() == Some(key) { Basis::Verified } else { Basis::FirstUse };
        let choice = Choice { key, basis, clock: HybridClock::default(), answers: None };
        self.change_vouches(|vouches| vouches.own.choice = Some(choice));
    }

    /// Records that the servers have accepted the credential of `lookup`. An accepted access key
    /// becomes the stored one, and any earlier refusal is cleared.
    fn note_credential(&mut self, lookup: &Lookup, shown: &ShownUser) {
        let record = &mut self.record;
        // A contact whose device was stolen removes that device and rotates the access key. The
        // refusal of the old key may then be all that stops us from writing to the stolen device,
        // which is still on our pinned list. So a refusal is not cleared by a stale replica that
        // still accepts the old key, nor by a slow response to a request from before the refusal.
        let is_current = shown.has_quorum || record.checked().is_none();
        let accepted = match &lookup.via {
            Via::Token => {
                record.access.has_fallen_back |= record.access.shared.is_some();
                None
            }
            _ if !is_current && record.is_access_key_refused() => return,
            Via::StoredKey(_) if record.access.refusal != lookup.refusal => return,
            Via::StoredKey(key) => record.access.shared.filter(|stored| stored.key == *key),
            // The key came from an envelope. Servers could forge an envelope with an access key
            // that they give to nobody else, and then recognize this device's anonymous requests by
            // that key. So store the key only if the envelope's sender is on the pinned list.
            Via::EnvelopeKey(held) => match record.list_with(&held.sender) {
                Some(list) => Some(held.key.no_later_than(list.seq())),
                // A departed device's message makes its user known, and without any key the next
                // request would carry the token.
                None if record.access.shared.is_none() && record.has_departed(&held.sender) => {
                    Some(lowest_rank(held.key.key))
                }
                None => None,
            },
        };

        if accepted.is_some() {
            record.access = Access { shared: accepted, ..Access::default() };
        }
        record.failure.take_if(|failure| failure.reason == Reason::AccessKeyRefused);
    }

    /// Records that the pinned list was current when the lookup `began`, and which of its devices
    /// were registered then.
    fn mark_current(&mut self, shown: &ShownUser, began: TimestampMs) {
        self.record.failure = None;
        let pin = &mut self.record.pin;
        pin.checked = Some(began);
        pin.is_account_gone = false;
        pin.registered = shown.registered();

        // Forget a device's announcement of its logout if a later lookup still shows the device as
        // registered. Either the device was restored from a backup, or the announcement was forged.
        pin.logouts
            .retain(|device, logout| logout.arrived > began || !pin.registered.contains(device));

        // We may know of a newer list than the servers show: from an envelope of the user's devices
        // (`announced_list`), or from a contact code or the local user's devices (`newest_list`).
        // Messages wait until the servers show that list, so raise an event that explains why. But
        // if the envelope arrived during this lookup, the list may have been published after the
        // servers answered, and they are not to blame.
        let is_during_lookup = |time: TimestampMs| began < time && time <= self.context.now;
        let announced = self.record.announced_list();
        let is_overdue = announced.is_some_and(|list| !is_during_lookup(list.arrived));
        if let Some(shown) = shown.seq()
            && (is_overdue || self.record.newest_list() > Some(shown))
        {
            self.raise(Cause::OlderList { shown });
        }
    }

    /// Like [`mark_current`](Self::mark_current), for a response from a replica without a quorum,
    /// which may have missed the removal of a device.
    ///
    /// Such a response is good enough to start a conversation, unless the policy requires a quorum
    /// and the account key is not verified. So it can set the time of the first check, but never
    /// advances that time. It can add registered devices, but never unregisters one, and never
    /// brings back one that has logged out.
    fn mark_current_without_quorum(
        &mut self,
        shown: &ShownUser,
        began: TimestampMs,
        policy: Policy,
    ) {
        if !policy.require_quorum || self.is_verified() {
            self.record.pin.checked.get_or_insert(began);
        }

        let registered = [shown.registered(), self.record.pin.registered.clone()].concat();
        let in_use = self.record.devices_in_use().into_iter().map(|peer| peer.device);
        self.record.pin.registered = in_use.filter(|device| registered.contains(device)).collect();

        // The lookup still counts as failed, so that it is repeated until a quorum answers.
        self.note_failure(Reason::Unavailable);
    }

    /// Records that the user had no account, and so no registered device, when the lookup `began`.
    fn note_account_gone(&mut self, began: TimestampMs, epoch: Option<Epoch>) {
        self.record.pin.may_be_lost = self.record.predates_restore(epoch);
        self.record.pin.is_account_gone = true;
        self.record.pin.checked = Some(began);
        self.record.pin.registered.clear();
        self.record.failure = None;
    }

    /// Records a failed lookup, and extends the backoff if the reason is the same as before. Once
    /// the access key was refused, that stays the reason until the servers accept a credential.
    fn note_failure(&mut self, reason: Reason) {
        let lasting = [reason, Reason::AccessKeyRefused];
        let earlier = self.record.failure.filter(|earlier| lasting.contains(&earlier.reason));
        self.record.failure = Some(Failure {
            reason: earlier.map_or(reason, |earlier| earlier.reason),
            backoff: Backoff::after(earlier.map(|earlier| earlier.backoff), self.context.now),
        });
    }

    /// Whether a lookup that began later has succeeded already.
    fn is_overtaken(&self, began: TimestampMs) -> bool {
        self.record.checked().is_some_and(|checked| began < checked && checked <= self.context.now)
    }

    /// Whether nothing has relied on the account key in use yet. That is so for a sender whom the
    /// application has never seen, and for the local user while this device is still being paired.
    fn is_provisional(&self) -> bool {
        let is_being_paired = self.record.pairing_secret.is_some() && !self.is_verified();
        !self.record.is_known || is_being_paired
    }

    /// Whether this device holds the user's private account key, and no other key is in use.
    fn holds_account(&self) -> bool {
        self.held_account().is_some_and(|held| self.record.account().is_none_or(|key| key == held))
    }

    fn is_verified(&self) -> bool {
        self.holds_account() || self.record.verified_account().is_some()
    }

    /// The refusal for a response that may merely be out of date.
    fn behind(&self, shown: &ShownUser) -> Refusal {
        let pinned = self.record.list().map_or(Seq(0), PinnedDeviceList::seq);
        Refusal::List(behind(shown.list.as_ref(), pinned))
    }
}

/// The checks against the transparency log.
impl Transition<'_> {
    /// Refuses a list that contradicts the proof that came with it. Honest servers never send such
    /// a proof, even if the log is behind.
    fn compare_with_log(&mut self, shown: &ShownUser) -> Result<(), Refusal> {
        let Ok(proof) = &shown.proof else { return Ok(()) };
        if shown.agreement() != Some(Agreement::Contradiction) {
            return Ok(());
        }

        self.record.log.checked = self.context.now;
        if log::agreement(proof.list(), self.record.list()) == Agreement::Contradiction {
            self.record.log.dispute(proof, self.context.now);
        }
        self.report_log_contradiction(shown.list.as_ref().map(PinnedDeviceList::as_logged), proof);
        Err(Refusal::List(DeviceListRefused::ContradictsLog))
    }

    /// Stores the proof of a response whose list has passed `check_succession`. Returns `None` if
    /// the proof confirms that list, and otherwise the reason why it does not.
    fn record_proof(&mut self, shown: &ShownUser, policy: Policy) -> Option<Unconfirmed> {
        let why_unconfirmed = match &shown.proof {
            Ok(proof) if self.record.log.has_newer_than(proof) => Some(Unconfirmed::NoProof),
            Ok(proof) => {
                let list = shown.list.as_ref();
                if self.record.is_own && self.record.log.had_unsigned_lists(proof, list) {
                    let own = proof.list().cloned().or(list.map(PinnedDeviceList::as_logged));
                    self.report_log_contradiction(own, proof);
                }
                self.record.log.agree(proof, self.context.now);

                // The log has caught up with the pinned list, so that wait is over. If the response
                // shows a still newer list that the log lacks, a new one-day grace period begins
                // below.
                let both = proof.list().zip(self.record.list());
                if both.is_some_and(|(logged, pinned)| logged.seq >= pinned.seq()) {
                    self.record.log.unconfirmed_since = None;
                }

                match (shown.agreement(), proof.list()) {
                    (Some(Agreement::Same), _) => None,
                    (_, Some(_)) => Some(Unconfirmed::LogBehind),
                    (_, None) => Some(Unconfirmed::NotLogged),
                }
            }
            Err(why) => Some(why.clone()),
        };

        match why_unconfirmed {
            Some(_) => self.note_unconfirmed(policy),
            None => self.record.log.unconfirmed_since = None,
        }
        why_unconfirmed
    }

    /// Returns what the log says about the account key of `list`. Refuses the list if a stored
    /// proof disputes the pinned keys, or if the policy requires a proof that is missing.
    /// `why_unconfirmed` is the result of `record_proof`.
    fn check_log_status(
        &self,
        list: Option<&PinnedDeviceList>,
        policy: Policy,
        why_unconfirmed: Option<Unconfirmed>,
    ) -> Result<LogStatus, Refusal> {
        let log = &self.record.log;
        // A proof of absence is consistent with a user who has no list, and with a new user whose
        // account key is not logged yet.
        let may_be_new =
            log.has_no_list(self.context.now) && (list.is_none() || !policy.require_log_proof);
        let status = if log.has_account_key_of(list) {
            LogStatus::Included
        } else if !policy.has_log || may_be_new {
            LogStatus::Exempt
        } else {
            LogStatus::Unconfirmed
        };

        // Never refuse the local user's own list because of the log. This device needs that list in
        // order to publish a corrected one.
        if self.record.is_own {
            return Ok(status);
        }
        if log.is_disputed() {
            return Err(Refusal::Unconfirmed(Unconfirmed::Disputed));
        }
        if status == LogStatus::Unconfirmed && policy.require_log_proof && !self.is_verified() {
            return Err(Refusal::Unconfirmed(why_unconfirmed.unwrap_or(Unconfirmed::NoProof)));
        }
        Ok(status)
    }

    /// Records that the log does not confirm what the servers show, and raises a warning once the
    /// grace period of one day is over.
    fn note_unconfirmed(&mut self, policy: Policy) {
        if !policy.has_log {
            return;
        }
        let now = self.context.now;
        let since = self.record.log.unconfirmed_since.map_or(now, |since| since.min(now));
        self.record.log.checked = now;
        self.record.log.unconfirmed_since = Some(since);
        if is_day_over(since, now) {
            self.raise(Cause::NoProof);
        }
    }

    /// If the client is now configured without a transparency log, stops waiting for a proof and
    /// ends any dispute, since no proof could ever arrive to resolve them.
    fn clear_log_state_if_disabled(&mut self, policy: Policy) {
        if policy.has_log {
            return;
        }
        self.record.log.unconfirmed_since = None;
        if self.record.log.is_disputed() {
            self.record.log = LogCheck::default();
        }
    }

    /// Raises the event that the log contradicts the `shown` list. The event keeps the proof, so
    /// that third parties can verify it.
    fn report_log_contradiction(&mut self, shown: Option<Listed>, proof: &Proof) {
        self.raise(Cause::Log(Box::new(LogConflict { shown, proof: proof.clone() })));
    }
}
