//! Alice's record about one user, and the evidence that tests apply to it.

use std::time::Duration;

use oncekey_tlog::Proof;
use oncekey_types::{AccessKey, DeviceId, Epoch, Seq, TimestampMs, UserId};
use oncekey_x3dh::{
    Address,
    device_list::ListedDevice,
    keys::{
        AccountKeyPair, AccountPublic, AuthenticationKeyPair, AuthenticationPublic,
        IdentityKeyPair, IdentityPublic,
    },
};

use crate::{
    events::Cause,
    protocol::{
        ContactCode, Fingerprint, ListChange, PeerDevice, PinnedDeviceList, Reason,
        SharedAccessKey, TrustDecision, wire,
    },
    *,
};

pub(super) const START: TimestampMs = TimestampMs(1_790_000_000_000);
pub(super) const MINUTE: Duration = Duration::from_secs(60);
pub(super) const DAY: Duration = MINUTE.saturating_mul(24 * 60);
/// Stands for the token among the versions of access keys.
pub(super) const TOKEN: u8 = 0;
pub(super) const NO_EVENTS: [&str; 0] = [];

/// The access key of this version, as a device with the first list shares it.
pub(super) fn access_key(version: u8) -> SharedAccessKey {
    SharedAccessKey {
        key: AccessKey::from_bytes([version; 16]),
        list: Seq(1),
        version: version.into(),
    }
}

fn device(user: &str, id: u32) -> Device {
    let rng = &mut rand_core::UnwrapErr(getrandom::SysRng);
    let account = (id == 1).then(|| AccountKeyPair::generate(rng));
    Device {
        user: UserId::new(user).unwrap(),
        id: DeviceId(id),
        identity: *IdentityKeyPair::generate(rng).public(),
        authentication: *AuthenticationKeyPair::generate(rng).public(),
        account,
    }
}

pub(super) struct Device {
    pub(super) user: UserId,
    id: DeviceId,
    pub(super) identity: IdentityPublic,
    authentication: AuthenticationPublic,
    account: Option<AccountKeyPair>,
}

impl Device {
    fn public(&self) -> OwnDevice<'_> {
        let account = self.account.as_ref().map(|account| *account.public());
        OwnDevice { user: &self.user, identity: &self.identity, account }
    }

    pub(super) fn listed(&self, now: TimestampMs) -> ListedDevice {
        ListedDevice {
            device: self.id,
            identity: self.identity,
            authentication: self.authentication,
            added_at: now.to_seconds(),
        }
    }

    fn next_device_list(
        &self,
        current: Option<&PinnedDeviceList>,
        change: &ListChange,
    ) -> PinnedDeviceList {
        let address = Address::new(&self.user, self.id);
        let account = self.account.as_ref().unwrap();
        PinnedDeviceList::sign_next(&address, account, current, change, START.to_seconds())
            .unwrap()
            .unwrap()
    }
}

/// A user with an account key on device 1.
pub(super) struct Account {
    pub(super) phone: Device,
    pub(super) list: PinnedDeviceList,
}

impl Account {
    pub(super) fn new(user: &str) -> Self {
        let phone = device(user, 1);
        let first = ListChange::Add(Box::new(phone.listed(TimestampMs(0))));
        Self { list: phone.next_device_list(None, &first), phone }
    }

    /// The account after a reinstall.
    pub(super) fn reset(&self) -> Self {
        let phone = device(self.phone.user.as_str(), 1);
        let reset = ListChange::AccountKeyReset(Box::new(phone.listed(TimestampMs(0))));
        Self { list: phone.next_device_list(Some(&self.list), &reset), phone }
    }

    pub(super) fn key(&self) -> AccountPublic {
        *self.list.account()
    }

    pub(super) fn change(&mut self, change: &ListChange) {
        self.list = self.phone.next_device_list(Some(&self.list), change);
    }

    pub(super) fn add(&mut self, id: u32) -> PeerDevice {
        let listed = device(self.phone.user.as_str(), id).listed(TimestampMs(0));
        self.change(&ListChange::Add(Box::new(listed)));
        self.peer(id)
    }

    pub(super) fn remove(&mut self, id: u32) {
        self.change(&ListChange::Remove(DeviceId(id)));
    }

    pub(super) fn peer(&self, id: u32) -> PeerDevice {
        let listed = self.list.devices().iter().find(|listed| listed.device.0 == id).unwrap();
        PeerDevice {
            user: self.phone.user.clone(),
            device: listed.device,
            identity: listed.identity,
        }
    }

    pub(super) fn code(&self) -> ContactCode {
        ContactCode {
            user: self.phone.user.clone(),
            access_key: SharedAccessKey { list: self.list.seq(), ..access_key(1) },
            account: self.key(),
        }
    }

    /// What an honest node with a quorum and without a log shows.
    pub(super) fn shown(&self) -> ShownUser {
        let devices = self
            .list
            .devices()
            .iter()
            .map(|listed| (listed.device, wire::identity(&listed.identity)));
        ShownUser {
            devices: devices.collect(),
            list: Some(self.list.clone()),
            proof: Err(Unconfirmed::NoProof),
            has_quorum: true,
        }
    }

    pub(super) fn without_list(&self) -> ShownUser {
        ShownUser { list: None, ..self.shown() }
    }

    pub(super) fn without_quorum(&self) -> ShownUser {
        ShownUser { has_quorum: false, ..self.shown() }
    }

    /// The same with a proof that the log has `count` entries about the user, and last the list of
    /// `logged`.
    pub(super) fn with_proof(&self, logged: Option<&Self>, count: u32) -> ShownUser {
        let proof = Proof {
            listed: logged.map(|account| account.list.as_logged()),
            count,
            other: None,
            vrf: Default::default(),
            map_path: Default::default(),
            last: Default::default(),
            log_path: Default::default(),
            checkpoint: "log\n".to_owned(),
        };
        ShownUser { proof: Ok(proof), ..self.shown() }
    }
}

/// One of Alice's devices.
pub(super) struct Scene {
    pub(super) me: Device,
    pub(super) record: TrustRecord,
    pub(super) policy: Policy,
    pub(super) now: TimestampMs,
    pub(super) sessions: Vec<DeviceKey>,
    /// Whether the last evidence would have woken what waits for the user.
    pub(super) has_woken: bool,
}

impl Scene {
    pub(super) fn unknown(user: &str) -> Self {
        Self {
            me: device("alice", 2),
            record: TrustRecord::new(UserId::new(user).unwrap()),
            policy: Policy {
                has_log: false,
                require_log_proof: false,
                require_quorum: false,
                carry_over_messages: true,
                token_fallback: true,
                max_list_age: 7 * DAY,
            },
            now: START,
            sessions: Vec::new(),
            has_woken: false,
        }
    }

    /// The application has asked for `user`.
    pub(super) fn named(user: &str) -> Self {
        let mut scene = Self::unknown(user);
        scene.decide(Decision::LookUp);
        scene
    }

    /// The servers have shown `account`, and there is a session with each of its devices.
    pub(super) fn pinned(account: &Account) -> Self {
        let mut scene = Self::named(account.phone.user.as_str());
        scene.answer(account.shown()).unwrap();
        scene.begin_sessions();
        scene
    }

    pub(super) fn begin_sessions(&mut self) {
        self.sessions =
            self.record.listed().iter().map(|listed| (listed.device, listed.identity)).collect();
    }

    pub(super) fn pass(&mut self, time: Duration) {
        self.now = self.now.plus(time);
    }

    /// The record goes through its stored form.
    pub(super) fn apply(&mut self, evidence: Evidence<'_>) -> Result<(), Refusal> {
        let context = Context { now: self.now, me: self.me.public(), sessions: &self.sessions };
        let outcome = apply(self.record.clone(), evidence, &context);
        self.sessions.retain(|key| !outcome.ended_sessions.contains(key));
        self.sessions.retain(|key| !outcome.retired_sessions.contains(key));
        self.has_woken = outcome.record.may_release(&self.record);
        self.record =
            serde_json::from_slice(&serde_json::to_vec(&outcome.record).unwrap()).unwrap();
        assert!(self.record == outcome.record);
        outcome.verdict
    }

    pub(super) fn claim(&self, shown: ShownUser) -> ServersClaim {
        let lookup = self.gate().lookups(&[]).remove(0);
        ServersClaim { lookup, began: self.now, epoch: None, shown: Ok(shown) }
    }

    pub(super) fn answer(&mut self, shown: ShownUser) -> Result<(), Refusal> {
        self.apply(Evidence::Response(&self.claim(shown), self.policy))
    }

    /// The servers accept the access key in an envelope of `sender`.
    pub(super) fn answer_via(
        &mut self,
        sender: PeerDevice,
        key: SharedAccessKey,
        shown: ShownUser,
    ) -> Result<(), Refusal> {
        let lookups = self.gate().lookups(&[EnvelopeKey { key, sender }]);
        let lookup =
            lookups.into_iter().find(|lookup| lookup.access_key() == Some(key.key)).unwrap();
        let claim = ServersClaim { lookup, began: self.now, epoch: None, shown: Ok(shown) };
        self.apply(Evidence::Response(&claim, self.policy))
    }

    pub(super) fn fail(&mut self, failure: LookupFailure) {
        self.apply(Evidence::LookupFailed(failure, self.now, self.policy)).unwrap();
    }

    pub(super) fn decide(&mut self, decision: Decision<'_>) {
        self.apply(Evidence::Decision(decision)).unwrap();
    }

    pub(super) fn last_event(&self) -> TrustEvent {
        self.record.events(EventFilter::Open).pop().unwrap()
    }

    pub(super) fn resolve(&mut self, decision: TrustDecision) {
        self.decide(Decision::Resolve(&self.last_event(), decision));
    }

    pub(super) fn acknowledge(&mut self) {
        self.decide(Decision::Acknowledge(&self.last_event()));
    }

    pub(super) fn fingerprint(&self) -> Fingerprint {
        Fingerprint::of(&self.me.identity)
    }

    /// Receives the statements of another of Alice's devices, all of whose authors are listed.
    pub(super) fn hear(&mut self, other: &Self) {
        let sender = other.fingerprint();
        let statements = &other.record.statements();
        let authors = statements.relayed.iter().map(|(author, _)| *author);
        let listed = &Vec::from_iter(authors.chain([sender]));
        self.apply(Evidence::Statements { sender, statements, listed }).unwrap();
    }

    pub(super) fn remove_other_devices(&mut self) {
        let own = &Self::pinned(&Account::new("alice")).record;
        self.apply(Evidence::OwnDevices { before: own, after: own }).unwrap();
    }

    pub(super) fn answer_after_restore(&mut self, shown: ShownUser) -> Result<(), Refusal> {
        let claim = ServersClaim { epoch: Some(Epoch(5)), ..self.claim(shown) };
        self.apply(Evidence::Response(&claim, self.policy))
    }

    pub(super) fn refuse_key(&mut self) {
        self.apply(Evidence::KeyRefused(&self.gate().lookups(&[])[0])).unwrap();
    }

    pub(super) fn header(&mut self, sender: &PeerDevice, key: SharedAccessKey) {
        let header = Header { sender, list: key.list, access_key: Some(key), is_held: false };
        self.apply(Evidence::Header(header)).unwrap();
    }

    pub(super) fn read(&self, peer: &PeerDevice) -> Result<(), Reason> {
        self.gate().check_sender(peer, Traffic::Payload, self.now)
    }

    pub(super) fn gate(&self) -> Gate {
        Gate::new(self.record.clone(), &self.me.user, self.policy, self.now)
    }

    pub(super) fn is_due_in_background(&self) -> bool {
        match self.record.background_check() {
            BackgroundCheck::Never => false,
            BackgroundCheck::EachSync => true,
            BackgroundCheck::InTurn { last } => is_day_over(last, self.now),
        }
    }

    pub(super) fn check(&self, peer: &PeerDevice) -> Result<(), Reason> {
        self.gate().check_device(peer, Traffic::Payload)
    }

    pub(super) fn level(&self) -> Verification {
        self.record.verification().unwrap()
    }

    /// The versions of the access keys that a request would try.
    pub(super) fn lookups(&self) -> Vec<u8> {
        let version = |lookup: &Lookup| lookup.access_key().map_or(TOKEN, |key| key.as_bytes()[0]);
        self.gate().lookups(&[]).iter().map(version).collect()
    }

    /// The causes of the open events, in short.
    pub(super) fn events(&self) -> Vec<String> {
        let describe = |event: TrustEvent| match *event.cause {
            Cause::Devices { added, removed, .. } => {
                let added = added.iter().map(|device| format!("+{device}"));
                added.chain(removed.iter().map(|device| format!("-{device}"))).collect()
            }
            cause => format!("{cause:?}").split(['(', ' ']).next().unwrap().to_owned(),
        };
        self.record.events(EventFilter::Open).into_iter().map(describe).collect()
    }
}
