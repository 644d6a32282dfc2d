//! The one way to trust: [`check`] turns what servers say about a user into a [`CheckedUser`] or a [`UserRefused`], for
//! sending and for receiving.
//!
//! The key store marks a session as verified only for a [`Vouched`], only a `CheckedUser` gives one, and only `check`
//! makes a `CheckedUser`. The fields of both are private to this module, so no other code can take a shorter way.
//!
//! The module does no I/O. The key store calls it inside the transaction that stores its [`Findings`], so it judges by
//! the pins that it then changes.

mod log;
mod shown;
mod user;

use oncekey_tlog::{Agreement, Listed, Proof};
use oncekey_types::{DeviceId, Epoch, Seq, TimestampMs, UserId, key::IdentityKey};
use oncekey_x3dh::{
    Address,
    device_list::{ListedDevice, SuccessionError},
    keys::{AccountPublic, IdentityPublic},
};

pub use log::Unconfirmed;
pub(crate) use log::{LogCheck, is_day_over};
pub(crate) use shown::NodeClaim;
pub(crate) use user::{CheckedUser, KeyStatus, Vouched};

use self::user::RegisteredDevices;
use crate::protocol::{
    Change, DeviceListRefused, DevicesChanged, IdentityChanged, LogContradiction, NewDevices,
    PinnedDeviceList, UnconfirmedList, wire,
};

/// What the key store holds about a user.
pub(crate) struct Pinned {
    pub(crate) user: UserId,
    pub(crate) list: Option<PinnedDeviceList>,
    /// The cluster's epoch in which the list was shown.
    pub(crate) list_epoch: Epoch,
    pub(crate) identities: Vec<(DeviceId, IdentityPublic)>,
    /// Those of the pinned identity keys that have a verified session.
    pub(crate) verified: Vec<(DeviceId, IdentityPublic)>,
    pub(crate) log: LogCheck,
}

/// What a check needs besides the pins and the answer: the time, and the configuration of the client.
pub(crate) struct CheckContext {
    pub(crate) now: TimestampMs,
    /// The epoch that the cluster reports.
    pub(crate) epoch: Option<Epoch>,
    pub(crate) has_log: bool,
    pub(crate) require_tlog: bool,
    pub(crate) new_devices: NewDevices,
    /// Set if the user is this device's own.
    pub(crate) own: Option<Own>,
}

/// What this device knows about its own user without any server.
pub(crate) struct Own {
    pub(crate) device: ListedDevice,
    /// The account key, if this device has it.
    pub(crate) account: Option<AccountPublic>,
}

/// What servers say about a user.
#[derive(Clone)]
pub(crate) struct ServersClaim {
    pub(crate) shown: Result<NodeClaim, DeviceListRefused>,
    /// Two nodes say the same, or the device knows only one.
    pub(crate) is_agreed: bool,
}

/// Why nothing that servers say about a user may be used.
#[derive(Debug)]
pub(crate) enum UserRefused {
    List(DeviceListRefused),
    Unconfirmed(Unconfirmed),
}

/// What the key store must store after a check, also after a refusal.
pub(crate) struct Findings {
    pub(crate) list_to_pin: Option<PinnedDeviceList>,
    pub(crate) log: LogCheck,
    pub(crate) questions: Vec<Change>,
}

/// Checks what servers have `said` about a user against the pins and the transparency log. If they have said nothing,
/// the user is what the pins say.
pub(crate) fn check(
    known: &Pinned,
    said: Option<ServersClaim>,
    context: &CheckContext,
) -> (Result<CheckedUser, UserRefused>, Findings) {
    // Without a log, no proof could ever end a dispute.
    let is_kept = context.has_log || !known.log.is_disputed();
    let log = if is_kept { known.log.clone() } else { LogCheck::default() };
    let findings = Findings { list_to_pin: None, log, questions: Vec::new() };
    let mut check = Check { known, context, findings };
    let user = match said {
        Some(said) => check.answer(said),
        None => check.pins(),
    };
    (user, check.findings)
}

/// Whether a sender can trust what one node has `shown` without waiting for a second node.
///
/// That is so if a fresh proof shows that the log has exactly this list, because the list alone decides which bundles
/// are the user's. It must also be the first thing that this device learns of the user, or what it has pinned, so that
/// one node raises no question. A receiver cannot use this: the log does not say which devices are still registered.
///
/// A compromised node could get such a proof for false keys, but only by putting them into the log for all to see. An
/// application that sets `require_tlog` does not accept that risk, and waits for the second node.
pub(crate) fn is_proven(known: &Pinned, shown: &NodeClaim, context: &CheckContext) -> bool {
    let is_no_change = match &known.list {
        Some(pinned) => shown.list.as_ref() == Some(pinned),
        None => shown.list.is_some() && known.identities.is_empty(),
    };
    let is_logged = shown.is_fresh && shown.agreement() == Some(Agreement::Same);
    let may_skip = context.own.is_none() && !context.require_tlog;
    if !(may_skip && is_no_change && is_logged && shown.is_current) {
        return false;
    }
    let said = ServersClaim { shown: Ok(shown.clone()), is_agreed: false };
    check(known, Some(said), context).0.is_ok_and(|user| user.unconfirmed_since.is_none())
}

impl Pinned {
    /// Whether the pinned list has the device with this key or, without a list, the key was verified before.
    pub(crate) fn has(&self, device: DeviceId, key: &IdentityKey) -> bool {
        let is_it = |number, identity| number == device && wire::identity(identity) == *key;
        match &self.list {
            Some(list) => list.devices().iter().any(|it| is_it(it.device, &it.identity)),
            None => self.verified.iter().any(|(number, identity)| is_it(*number, identity)),
        }
    }

    /// Whether the log has confirmed today the pinned list, or that there is none.
    pub(crate) fn is_confirmed(&self, now: TimestampMs) -> bool {
        self.log.confirms(self.list.as_ref(), now)
    }

    /// Whether the cluster, which is in `epoch`, was restored from a backup since it showed the pinned list. Then an
    /// older list contradicts nothing.
    pub(crate) fn is_from_before(&self, epoch: Option<Epoch>) -> bool {
        epoch.is_some_and(|epoch| !epoch.is_first() && epoch != self.list_epoch)
    }
}

/// One run of [`check`], which collects its findings.
struct Check<'a> {
    known: &'a Pinned,
    context: &'a CheckContext,
    findings: Findings,
}

impl Check<'_> {
    /// Checks the user by the pins alone, because no node was asked or none has answered.
    fn pins(&mut self) -> Result<CheckedUser, UserRefused> {
        let is_confirmed = self.known.is_confirmed(self.context.now);
        let doubt = (!is_confirmed).then_some(Unconfirmed::NoProof);
        if !is_confirmed {
            self.note_unconfirmed();
        }
        let registered = RegisteredDevices::Earlier(self.known.verified.clone());
        self.conclude(self.known.list.clone(), registered, doubt)
    }

    /// Checks the user by what servers have said: first against the log, then against the pins.
    fn answer(
        &mut self,
        ServersClaim { shown, is_agreed }: ServersClaim,
    ) -> Result<CheckedUser, UserRefused> {
        let shown = shown.inspect_err(|_| self.note_unconfirmed()).map_err(UserRefused::List)?;
        self.compare_with_log(&shown).map_err(UserRefused::List)?;
        self.compare_with_pin(&shown).map_err(UserRefused::List)?;
        let doubt = self.take_proof(&shown);
        let NodeClaim { list, devices, is_current, .. } = shown;
        if list.is_none() && is_agreed && is_current {
            self.compare_identities(&devices);
        }
        let registered = RegisteredDevices::NodeClaim { devices, is_agreed, is_current };
        let user = self.conclude(list, registered, doubt)?;
        // Pinning a list closes the questions about other keys of the user. So one node alone may bring a newer list,
        // which the account key has signed, but it takes two to pin the same list again.
        if let Some(list) = user.list.as_ref().filter(|_| user.is_list_backed)
            && (is_agreed || self.known.list.as_ref() != Some(list))
        {
            self.findings.questions.extend(self.devices_changed(list).map(Change::Devices));
            self.findings.list_to_pin = Some(list.clone());
        }
        Ok(user)
    }

    /// Refuses a list that its own proof contradicts: honest servers send no such proof, even if the log is behind. If
    /// the proof contradicts the pins, too, no session with the user stays verified.
    fn compare_with_log(&mut self, shown: &NodeClaim) -> Result<(), DeviceListRefused> {
        let (Ok(proof), Some(Agreement::Contradiction)) = (&shown.proof, shown.agreement()) else {
            return Ok(());
        };
        self.findings.log.checked = self.context.now;
        if log::agreement(proof.list(), self.known.list.as_ref()) == Agreement::Contradiction {
            self.findings.log.dispute(proof, self.context.now);
        }
        self.accuse(shown.list.as_ref().map(PinnedDeviceList::as_logged), proof);
        Err(DeviceListRefused::ContradictsLog)
    }

    /// Refuses a list that may not replace the pinned one, and asks the user unless the node may only be behind.
    fn compare_with_pin(&mut self, shown: &NodeClaim) -> Result<(), DeviceListRefused> {
        let (pinned, account) = (self.known.list.as_ref(), self.account());
        let Err(refused) = follows(account, pinned, shown.list.as_ref()) else { return Ok(()) };
        let position = pinned.map(PinnedDeviceList::seq);
        // An honest node without a quorum may not have the newest list, and neither may a restored cluster.
        let may_be_behind = !shown.is_current || self.known.is_from_before(self.context.epoch);
        if let Some(position) = position.filter(|_| may_be_behind && is_older(&refused)) {
            self.note_unconfirmed();
            return Err(behind(shown.list.as_ref(), position));
        }
        match (&shown.proof, shown.agreement()) {
            // The log is on the side of the servers, so the pin is false or out of date.
            (Ok(proof), Some(Agreement::Same)) if !self.known.log.has_newer_than(proof) => {
                self.findings.log.dispute(proof, self.context.now);
                self.findings.log.unconfirmed_since = None;
            }
            _ => self.note_unconfirmed(),
        }
        let (user, list) = (&self.known.user, shown.list.as_ref());
        let change = Change::of_refused_list(user, &refused, account.as_ref(), list);
        self.findings.questions.extend(change);
        Err(refused)
    }

    /// Asks about every pinned identity key in place of which the servers show another one.
    fn compare_identities(&mut self, registered: &[(DeviceId, IdentityKey)]) {
        for &(device, pinned) in &self.known.identities {
            let shown = registered.iter().find(|(number, _)| *number == device);
            let offered = shown.and_then(|(_, key)| wire::parse_identity(key).ok());
            if let Some(offered) = offered.filter(|offered| *offered != pinned) {
                let peer = Address::new(&self.known.user, device);
                let changed = IdentityChanged { peer, pinned, offered };
                self.findings.questions.push(Change::Identity(changed));
            }
        }
    }

    /// Stores the proof that came with a list that is accepted. Returns why it does not confirm the list, if so.
    fn take_proof(&mut self, shown: &NodeClaim) -> Option<Unconfirmed> {
        let doubt = match &shown.proof {
            Ok(proof) if self.known.log.has_newer_than(proof) => Some(Unconfirmed::NoProof),
            Ok(proof) => {
                let list = shown.list.as_ref();
                if self.context.own.is_some() && self.known.log.had_unsigned_lists(proof, list) {
                    let own = proof.list().cloned().or(list.map(PinnedDeviceList::as_logged));
                    self.accuse(own, proof);
                }
                self.findings.log.agree(proof, self.context.now);
                match (shown.agreement(), proof.list()) {
                    (Some(Agreement::Same), _) => None,
                    (_, Some(_)) => Some(Unconfirmed::LogBehind),
                    (_, None) => Some(Unconfirmed::NotLogged),
                }
            }
            Err(why) => Some(why.clone()),
        };
        match doubt {
            Some(_) => self.note_unconfirmed(),
            None => self.findings.log.unconfirmed_since = None,
        }
        doubt
    }

    /// Makes the checked user, unless the log forbids it. `doubt` is why the log does not confirm `list` now.
    fn conclude(
        &self,
        list: Option<PinnedDeviceList>,
        registered: RegisteredDevices,
        doubt: Option<Unconfirmed>,
    ) -> Result<CheckedUser, UserRefused> {
        let (CheckContext { now, has_log, require_tlog, own, .. }, log) =
            (self.context, &self.findings.log);
        let own_account = own.as_ref().and_then(|own| own.account);
        let is_own_key = list.as_ref().is_some_and(|list| Some(*list.account()) == own_account);
        let is_logged = log.has_account_key_of(list.as_ref());
        // A proof of no list fits a user who has none, and a new user whose account key is not in the log yet.
        let may_be_new = log.has_no_list(*now) && (list.is_none() || !require_tlog);
        let is_allowed_by_log = !has_log || is_own_key || is_logged || may_be_new;
        // A device must be able to repair its own list whatever the log says.
        if *has_log && own.is_none() {
            if log.is_disputed() {
                return Err(UserRefused::Unconfirmed(Unconfirmed::Disputed));
            }
            if *require_tlog && !is_allowed_by_log {
                return Err(UserRefused::Unconfirmed(doubt.unwrap_or(Unconfirmed::NoProof)));
            }
        }
        Ok(CheckedUser {
            user: self.known.user.clone(),
            is_list_backed: self.account().is_some() || is_logged || registered.is_agreed(),
            must_have_list: own_account.is_some(),
            is_allowed_by_log,
            unconfirmed_since: log.unconfirmed_since.filter(|_| *has_log),
            list,
            registered,
        })
    }

    /// The account key that must have signed the list. A device may have its own before it has seen a list.
    fn account(&self) -> Option<AccountPublic> {
        let pinned = self.known.list.as_ref().map(|list| *list.account());
        pinned.or(self.context.own.as_ref().and_then(|own| own.account))
    }

    fn devices_changed(&self, list: &PinnedDeviceList) -> Option<DevicesChanged> {
        let Pinned { user, list: pinned, .. } = self.known;
        let mut changed =
            DevicesChanged::between(user, pinned.as_ref()?, list, self.context.new_devices)?;
        if let Some(Own { device: me, .. }) = &self.context.own {
            // That this device was added is no news to its user.
            let is_other = |it: &ListedDevice| (it.device, it.identity) != (me.device, me.identity);
            changed.added.retain(is_other);
            changed.renewed.retain(is_other);
        }
        (!changed.is_empty()).then_some(changed)
    }

    /// Tells the user that the log contradicts what was `shown`, and keeps the proof as evidence.
    fn accuse(&mut self, shown: Option<Listed>, proof: &Proof) {
        let (user, proof) = (self.known.user.clone(), proof.clone());
        let contradiction = LogContradiction { user, shown, proof };
        self.findings.questions.push(Change::LogContradiction(contradiction));
    }

    /// Notes that the log does not confirm what servers show, and asks the user when that has lasted a day.
    fn note_unconfirmed(&mut self) {
        if !self.context.has_log {
            return;
        }
        let (log, now) = (&mut self.findings.log, self.context.now);
        let since = log.unconfirmed_since.map_or(now, |since| since.min(now));
        (log.checked, log.unconfirmed_since) = (now, Some(since));
        if is_day_over(since, now) {
            let unconfirmed = UnconfirmedList { user: self.known.user.clone(), since };
            self.findings.questions.push(Change::Unconfirmed(unconfirmed));
        }
    }
}

/// Checks that the list `shown` may take the place of the pinned one.
fn follows(
    account: Option<AccountPublic>,
    pinned: Option<&PinnedDeviceList>,
    shown: Option<&PinnedDeviceList>,
) -> Result<(), DeviceListRefused> {
    match (pinned, shown) {
        (_, Some(shown)) if account.is_some_and(|known| known != *shown.account()) => {
            Err(DeviceListRefused::AccountChanged)
        }
        (None, _) => Ok(()),
        (Some(_), None) => Err(DeviceListRefused::Disappeared),
        (Some(pinned), Some(shown)) => shown.check_follows(pinned),
    }
}

fn is_older(refused: &DeviceListRefused) -> bool {
    matches!(
        refused,
        DeviceListRefused::Disappeared
            | DeviceListRefused::Succession(SuccessionError::Rollback { .. })
    )
}

/// The error for a list that is older than it has to be.
pub(crate) fn behind(shown: Option<&PinnedDeviceList>, bundles: Seq) -> DeviceListRefused {
    DeviceListRefused::Behind { shown: shown.map_or(Seq(0), PinnedDeviceList::seq), bundles }
}
