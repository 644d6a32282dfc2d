//! Applies evidence from the servers. Such evidence never replaces an account key that the application has relied on.

use std::time::Duration;

use oncekey_tlog::{Agreement, Listed, Proof};
use oncekey_types::{DeviceId, Seq, TimestampMs};
use oncekey_x3dh::device_list::{ListedDevice, SuccessionError};

use super::state::Transition;
use crate::{
    protocol::{
        AccountKeyReset, Approval, Basis, Contradiction, DeviceListRefused, DevicesChanged, Fact,
        Fingerprint, LogContradiction, NewDevices, PinnedDeviceList, Reason, TrustChange,
        UnconfirmedList, retry_at, wire,
    },
    trust::{
        claim::{ServersClaim, ShownUser},
        evidence::{LookupFailure, Policy, Refusal},
        log::{self, LogCheck, LogStatus, Unconfirmed, is_day_over},
        lookup::Via,
        record::{Failure, Offer, RETRY_MAX},
        user::{CheckedUser, RegisteredDevices},
    },
};

impl Transition<'_> {
    pub(super) fn on_response(
        &mut self,
        claim: &ServersClaim,
        policy: Policy,
    ) -> Result<CheckedUser, Refusal> {
        self.drop_dispute_without_log(policy);
        let stays_refused = self.stays_refused(claim);
        let is_stale = self.predates_pin(claim) || self.predates_refusal(claim);
        let verdict = match &claim.shown {
            Ok(shown) => self.check_response(shown, claim, policy),
            Err(malformed) => {
                self.note_unconfirmed(policy);
                Err(Refusal::List(malformed.clone()))
            }
        };
        let has_trusted_credentials = self.learn_access_key(claim);
        if is_stale || self.is_overtaken(claim.began) {
            return verdict;
        }
        match (&verdict, &claim.shown) {
            _ if !has_trusted_credentials => self.note_failure(Reason::AccessKeyRefused),
            _ if stays_refused => {
                // The user does not count as unreachable while a node accepts the key.
                self.record.failure = None;
                self.note_failure(Reason::AccessKeyRefused);
            }
            (Ok(_), Ok(shown)) if shown.has_quorum => self.renew(shown, claim, policy),
            (Ok(_), Ok(shown)) => self.renew_without_quorum(shown, claim, policy),
            (Err(Refusal::List(DeviceListRefused::Behind { .. })), Ok(shown))
                if !shown.has_quorum =>
            {
                self.note_failure(Reason::Unavailable);
            }
            _ => self.note_failure(Reason::Unconfirmed),
        }
        verdict
    }

    pub(super) fn on_no_response(&mut self, policy: Policy) -> Result<CheckedUser, Refusal> {
        self.drop_dispute_without_log(policy);
        if !self.record.is_in_log(self.context.now) {
            self.note_unconfirmed(policy);
        }
        if self.record.has_offer() {
            return Err(Refusal::List(DeviceListRefused::AccountChanged));
        }

        let log_status = self.check_log_status(self.record.list(), policy, None)?;
        let registered = RegisteredDevices::Earlier(self.context.confirmed_sessions.to_vec());
        Ok(self.checked_user(log_status, registered, policy))
    }

    pub(super) fn on_failure(&mut self, failure: LookupFailure, began: TimestampMs) {
        if self.is_overtaken(began) {
            return;
        }
        match failure {
            LookupFailure::UnknownUser => {
                self.record.pin.checked = Some(began);
                self.record.pin.registered.clear();
                self.record.failure = None;
            }
            LookupFailure::AccessKeyRefused => self.note_failure(Reason::AccessKeyRefused),
            // An outage does not overwrite the reason of an earlier failure.
            LookupFailure::Unavailable => {
                self.note_failure(self.record.failure().unwrap_or(Reason::Unavailable))
            }
        }
    }

    pub(super) fn on_pending_reset(&mut self, reset: Option<&AccountKeyReset>) {
        match reset {
            Some(reset) => self.raise(TrustChange::AccountKeyReset(reset.clone())),
            None => self
                .record
                .events
                .delete(|change| matches!(change, TrustChange::AccountKeyReset(_))),
        }
    }

    /// The user may have rotated the access key because a device on the pinned list was stolen. So once the servers have
    /// refused the key, a stale replica must not bring that list back into use by accepting it.
    fn stays_refused(&self, claim: &ServersClaim) -> bool {
        let is_refused = self.record.failure() == Some(Reason::AccessKeyRefused);
        let needs_key = !self.record.allows_identified_lookup();
        is_refused && needs_key && self.record.list().is_some() && !claim.has_quorum()
    }

    /// Checks a well-formed response against the log, the pins and the policy, and then pins it.
    fn check_response(
        &mut self,
        shown: &ShownUser,
        claim: &ServersClaim,
        policy: Policy,
    ) -> Result<CheckedUser, Refusal> {
        self.compare_with_log(shown)?;
        self.compare_with_pin(shown, claim, policy)?;
        let doubt = self.record_proof(shown, policy);
        let log_status = self.check_log_status(shown.list.as_ref(), policy, doubt)?;

        if shown.has_quorum && !self.predates_offer(claim) {
            self.withdraw_offer();
        }
        if self.record.has_offer() {
            return Err(Refusal::List(DeviceListRefused::AccountChanged));
        }

        if let Some(list) = &shown.list {
            self.accept_list(list, claim, policy);
            self.record.pin.log_status = log_status;
        } else if shown.has_quorum {
            self.compare_identities(shown);
        }

        let devices = shown.devices.clone();
        let registered = RegisteredDevices::Shown { devices, has_quorum: shown.has_quorum };
        Ok(self.checked_user(log_status, registered, policy))
    }

    /// Refuses a list that contradicts the proof that came with it. Honest servers never send such a proof, even if the
    /// log is behind.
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

    /// Refuses a list that may not replace the pinned one, and tells the application unless the node may only be behind.
    fn compare_with_pin(
        &mut self,
        shown: &ShownUser,
        claim: &ServersClaim,
        policy: Policy,
    ) -> Result<(), Refusal> {
        let Err(refused) = self.check_succession(shown.list.as_ref()) else { return Ok(()) };
        let predates_pin = self.predates_pin(claim);
        if self.is_provisional() && !predates_pin {
            self.forget_account();
            return Ok(());
        }
        if predates_pin || self.may_be_behind(&refused, shown, claim) {
            self.note_unconfirmed(policy);
            let pinned = self.record.list().map_or(Seq(0), PinnedDeviceList::seq);
            return Err(Refusal::List(behind(shown.list.as_ref(), pinned)));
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
            DeviceListRefused::Succession(SuccessionError::Rollback { pinned, offered }) => {
                self.raise(self.contradiction(Contradiction::RolledBack { pinned, offered }));
            }
            DeviceListRefused::Succession(SuccessionError::Fork { offered }) => {
                self.raise(self.contradiction(Contradiction::Forked { offered }));
            }
            _ => self.record_offer(shown, claim),
        }
        Err(Refusal::List(refused))
    }

    fn check_succession(&self, shown: Option<&PinnedDeviceList>) -> Result<(), DeviceListRefused> {
        let Some(shown) = shown else {
            return self.record.account().map_or(Ok(()), |_| Err(DeviceListRefused::Disappeared));
        };
        if self.expected_account().is_some_and(|expected| expected != *shown.account()) {
            return Err(DeviceListRefused::AccountChanged);
        }
        let newest = self.record.statements.newest_list(shown.account());
        if self.record.is_list_rewound() && newest.is_some_and(|newest| shown.seq() >= newest) {
            return Ok(());
        }
        self.record.list().map_or(Ok(()), |pinned| shown.check_follows(pinned))
    }

    /// Whether nothing has relied on the account key in use: it is an unknown sender's, or a pairing has yet to prove it.
    fn is_provisional(&self) -> bool {
        let awaits_proof = self.record.pairing_secret.is_some() && !self.is_verified();
        !self.record.is_known || awaits_proof
    }

    /// Whether an older list than the pinned one has an innocent explanation: the node has no quorum, the response was
    /// slow, or the cluster was restored from a backup.
    fn may_be_behind(
        &self,
        refused: &DeviceListRefused,
        shown: &ShownUser,
        claim: &ServersClaim,
    ) -> bool {
        let seq = |list: Option<&PinnedDeviceList>| list.map(PinnedDeviceList::seq);
        if seq(shown.list.as_ref()) >= seq(self.record.list()) {
            return false;
        }
        if self.is_overtaken(claim.began) {
            return true;
        }
        let is_other_account = *refused == DeviceListRefused::AccountChanged;
        let is_restored = self.record.is_from_before(claim.epoch);
        !shown.has_quorum || (is_restored && !is_other_account)
    }

    fn record_offer(&mut self, shown: &ShownUser, claim: &ServersClaim) {
        let is_same_account =
            self.record.offered_list().map(|list| *list.account()) == shown.account();
        let earlier = self.record.offer.take().filter(|_| is_same_account);
        self.record.offer = Some(Offer {
            list: shown.list.clone(),
            epoch: claim.epoch.unwrap_or_default(),
            access_key: earlier.and_then(|offer| offer.access_key),
        });
    }

    /// Stores the proof that came with a list that fits the pins. Returns the reason if the proof does not confirm the
    /// list.
    fn record_proof(&mut self, shown: &ShownUser, policy: Policy) -> Option<Unconfirmed> {
        let doubt = match &shown.proof {
            Ok(proof) if self.record.log.has_newer_than(proof) => Some(Unconfirmed::NoProof),
            Ok(proof) => {
                let list = shown.list.as_ref();
                if self.is_own() && self.record.log.had_unsigned_lists(proof, list) {
                    let own = proof.list().cloned().or(list.map(PinnedDeviceList::as_logged));
                    self.report_log_contradiction(own, proof);
                }
                self.record.log.agree(proof, self.context.now);
                match (shown.agreement(), proof.list()) {
                    (Some(Agreement::Same), _) => None,
                    (_, Some(_)) => Some(Unconfirmed::LogBehind),
                    (_, None) => Some(Unconfirmed::NotLogged),
                }
            }
            Err(why) => Some(why.clone()),
        };
        match doubt {
            Some(_) => self.note_unconfirmed(policy),
            None => self.record.log.unconfirmed_since = None,
        }
        doubt
    }

    /// Returns what the log says about the account key of `list`, or refuses the list if the log
    /// disputes it or the policy requires more. `doubt` is why the log does not confirm it now.
    fn check_log_status(
        &self,
        list: Option<&PinnedDeviceList>,
        policy: Policy,
        doubt: Option<Unconfirmed>,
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

        // A device must be able to repair its own list whatever the log says.
        if self.is_own() {
            return Ok(status);
        }
        if log.is_disputed() {
            return Err(Refusal::Unconfirmed(Unconfirmed::Disputed));
        }
        if status == LogStatus::Unconfirmed && policy.require_log_proof && !self.is_verified() {
            return Err(Refusal::Unconfirmed(doubt.unwrap_or(Unconfirmed::NoProof)));
        }
        Ok(status)
    }

    fn accept_list(&mut self, list: &PinnedDeviceList, claim: &ServersClaim, policy: Policy) {
        let account = *list.account();
        let statements = &self.record.statements;
        // Do not state the key here if any device has stated a different one. Another device has then replaced that key
        // with this one, and the replacement must be revoked if that device is removed.
        if !statements.has_own_account() && !statements.has_other_account(&account) {
            let is_held = self.held_account() == Some(account);
            self.add_statement(Fact::Account(
                account,
                if is_held { Basis::Verified } else { Basis::FirstUse },
            ));
        }
        if self.record.is_list_rewound() {
            // The code may have been an old one, so any device that the user has not accepted may be one that was removed.
            for listed in list.devices() {
                self.add_statement(Fact::Device(
                    Fingerprint::of(&listed.identity),
                    Approval::Pending,
                ));
            }
            self.note_list(&account, list.seq());
        }

        // A node that is left over from before a restore must not make it seem that the restored
        // cluster has the pinned list.
        if self.record.list() == Some(list) && !claim.has_quorum() {
            return;
        }

        let changed = self.devices_changed(list);
        self.pin_list(list, claim.epoch.unwrap_or_default());
        if let Some(changed) = changed {
            self.admit_devices(changed, policy);
        }
    }

    /// Reports new devices, and lets them wait for a decision if the policy says so.
    fn admit_devices(&mut self, changed: DevicesChanged, policy: Policy) {
        if policy.new_devices == NewDevices::AskUser {
            for new in changed.new_devices() {
                self.await_approval(new);
            }
        }
        self.report_devices(changed);
    }

    fn devices_changed(&self, list: &PinnedDeviceList) -> Option<DevicesChanged> {
        let pinned = self.record.list().filter(|_| self.record.is_known)?;
        let mut changed = DevicesChanged::between(&self.record.user, pinned, list);
        // Do not report this device's own addition to its user.
        let is_other = |new: &ListedDevice| {
            !self.is_own() || new.identity != *self.context.me.identity().public()
        };
        changed.added.retain(is_other);
        changed.renewed.retain(is_other);
        changed.removed.retain(|device| !self.record.is_logged_out(*device));
        if changed.is_empty() { None } else { Some(changed) }
    }

    fn compare_identities(&mut self, shown: &ShownUser) {
        for (device, key) in &shown.devices {
            if let Ok(offered) = wire::parse_identity(key) {
                self.compare_identity(*device, &offered);
            }
        }
    }

    /// Stores the access key that the servers have accepted. Returns false if they have refused the known keys and
    /// accepted one that no listed device has sent. The servers could forge an envelope with a key that they give to
    /// nobody else, and then recognize this device's requests by that key.
    fn learn_access_key(&mut self, claim: &ServersClaim) -> bool {
        match &claim.lookup.via {
            Via::Token => {}
            Via::Key(_) if self.predates_access_key(claim) => {}
            Via::Key(key) => self.adopt_access_key(*key),
            Via::KeyOfOfferedAccount(_) => return false,
            Via::EnvelopeKey(offered) => {
                let sender = &offered.sender;
                let is_on_offer = self
                    .record
                    .offered_list()
                    .is_some_and(|list| list.has(sender.device, &sender.identity));
                if let Some(offer) = self.record.offer.as_mut().filter(|_| is_on_offer) {
                    offer.access_key = Some(offered.key);
                }
                if self.record.check_listed(sender.device, sender.fingerprint()).is_err() {
                    return self.record.statements.access_keys().is_empty();
                }
                self.adopt_access_key(offered.key);
            }
        }
        true
    }

    /// Notes that the pinned list is current.
    fn renew(&mut self, shown: &ShownUser, claim: &ServersClaim, policy: Policy) {
        let logged_out = self.logged_out_devices();
        let registered = shown.registered();
        let pin = &mut self.record.pin;
        pin.checked = Some(claim.began);
        // Forget the logout of a device that is still registered afterwards: it was restored from a backup, or its
        // logout was forged.
        pin.logouts
            .retain(|device, arrived| *arrived > claim.began || !registered.contains(device));
        pin.registered = registered;
        self.record.failure = None;
        self.admit_returning_devices(&logged_out, policy);
        self.report_missed_list(claim.began);
    }

    /// Applies the response of a replica without a quorum, which may have missed the removal of a
    /// device. Unless the policy requires a proof, it is good enough to start a conversation. It
    /// does not refresh a list, unregister a device, or bring back one that has logged out.
    fn renew_without_quorum(&mut self, shown: &ShownUser, claim: &ServersClaim, policy: Policy) {
        if !policy.require_log_proof || self.is_verified() {
            self.record.pin.checked.get_or_insert(claim.began);
        }

        let mut registered = shown.registered();
        registered.retain(|device| !self.record.is_logged_out(*device));
        let pin = &mut self.record.pin;
        let listed =
            shown.list.iter().flat_map(PinnedDeviceList::devices).map(|listed| listed.device);
        pin.registered =
            listed.filter(|id| registered.contains(id) || pin.registered.contains(id)).collect();
        self.note_failure(Reason::Unavailable);
    }

    /// Reports a device that had logged out and is registered again as a new device, because the application considers
    /// it gone. Otherwise a thief could hide a stolen device by logging it out.
    fn admit_returning_devices(&mut self, logged_out: &[DeviceId], policy: Policy) {
        let Some(list) = self.record.list() else { return };
        let mut changed = DevicesChanged::none(&self.record.user, list);
        let is_back = |listed: &&ListedDevice| {
            logged_out.contains(&listed.device) && !self.record.is_logged_out(listed.device)
        };
        changed.added.extend(list.devices().iter().filter(is_back));
        for listed in &changed.added {
            let device = Fingerprint::of(&listed.identity);
            match policy.new_devices {
                NewDevices::AskUser => self.record.statements.suspend_acceptance(device),
                NewDevices::Trusted => self.end_approval(device),
            }
        }
        if !changed.is_empty() {
            self.admit_devices(changed, policy);
        }
    }

    /// Raises an event if the servers lack a list that this device knows of. Messages wait in that case, so the user
    /// must learn why.
    fn report_missed_list(&mut self, began: TimestampMs) {
        // A lookup that was under way when the list was announced need not have it.
        let under_way = began.plus(Duration::from_millis(1))..=self.context.now;
        let announced = self.record.announced_list();
        let overdue = announced.filter(|announced| !under_way.contains(&announced.arrived));
        let missed = self.record.missed_list().or(overdue.map(|announced| announced.seq));
        let shown = self.record.list().map(PinnedDeviceList::seq);
        if let Some((pinned, offered)) = missed.zip(shown) {
            self.raise(self.contradiction(Contradiction::RolledBack { pinned, offered }));
        }
    }

    fn note_failure(&mut self, reason: Reason) {
        let now = self.context.now;
        let earlier = self.record.failure.filter(|failure| failure.reason == reason);
        let since = earlier.map_or(now, |failure| failure.since);
        self.record.failure =
            Some(Failure { reason, since, retry_at: retry_at(since, now, RETRY_MAX) });
    }

    /// Notes that the log does not confirm what servers show, and raises an event when that has lasted a day.
    fn note_unconfirmed(&mut self, policy: Policy) {
        if !policy.has_log {
            return;
        }
        let now = self.context.now;
        let since = self.record.log.unconfirmed_since.map_or(now, |since| since.min(now));
        self.record.log.checked = now;
        self.record.log.unconfirmed_since = Some(since);
        if is_day_over(since, now) {
            self.raise(TrustChange::Unconfirmed(UnconfirmedList {
                user: self.record.user.clone(),
                since,
            }));
        }
    }

    /// Reports that the log contradicts what was `shown`, and keeps the proof for others to verify.
    fn report_log_contradiction(&mut self, shown: Option<Listed>, proof: &Proof) {
        let user = self.record.user.clone();
        self.raise(TrustChange::LogContradiction(LogContradiction {
            user,
            shown,
            proof: proof.clone(),
        }));
    }

    /// Without a log, no proof could ever end a dispute or confirm a list.
    fn drop_dispute_without_log(&mut self, policy: Policy) {
        if policy.has_log {
            return;
        }
        self.record.log.unconfirmed_since = None;
        if self.record.log.is_disputed() {
            self.record.log = LogCheck::default();
        }
    }

    fn is_verified(&self) -> bool {
        let is_held =
            self.held_account().is_some() && self.held_account() == self.expected_account();
        is_held || self.record.verified_account().is_some()
    }

    fn checked_user(
        &self,
        log_status: LogStatus,
        registered: RegisteredDevices,
        policy: Policy,
    ) -> CheckedUser {
        CheckedUser {
            user: self.record.user.clone(),
            list: self.record.list().cloned(),
            registered,
            is_confirmed: log_status != LogStatus::Unconfirmed || self.is_verified(),
            must_have_list: self.expected_account().is_some(),
            unconfirmed_since: self.record.log.unconfirmed_since.filter(|_| policy.has_log),
        }
    }
}

/// The error for a list that is older than it has to be.
pub(crate) fn behind(shown: Option<&PinnedDeviceList>, required: Seq) -> DeviceListRefused {
    DeviceListRefused::Behind {
        shown: shown.map_or(Seq(0), PinnedDeviceList::seq),
        bundles: required,
    }
}
