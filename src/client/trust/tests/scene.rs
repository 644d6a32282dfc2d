//! Alice's record about one user, and the evidence that tests apply to it.

use std::time::Duration;

use oncekey_tlog::Proof;
use oncekey_types::{AccessKey, DeviceId, TimestampMs, UserId};
use oncekey_x3dh::keys::{AccountKeyPair, AccountPublic};

use crate::{
    protocol::{
        ContactCode, Device, Fingerprint, ListChange, NewDevices, PeerDevice, PinnedDeviceList,
        Reason, TrustChange, TrustDecision, wire,
    },
    trust::*,
};

pub(super) const MINUTE: Duration = Duration::from_secs(60);
pub(super) const DAY: Duration = MINUTE.saturating_mul(24 * 60);
pub(super) const NO_EVENTS: [&str; 0] = [];

pub(super) fn access_key(byte: u8) -> AccessKey {
    AccessKey::from_bytes([byte; 16])
}

fn device(user: &str, id: u32) -> Device {
    let rng = &mut rand_core::UnwrapErr(getrandom::SysRng);
    let account = (id == 1).then(|| AccountKeyPair::generate(rng));
    Device::generate(UserId::new(user).unwrap(), DeviceId(id), account, rng)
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
        Self { list: phone.next_device_list(None, &first).unwrap().unwrap(), phone }
    }

    pub(super) fn key(&self) -> AccountPublic {
        *self.list.account()
    }

    pub(super) fn change(&mut self, change: &ListChange) {
        self.list = self.phone.next_device_list(Some(&self.list), change).unwrap().unwrap();
    }

    pub(super) fn add(&mut self, id: u32) -> PeerDevice {
        let listed = device(self.phone.user().as_str(), id).listed(TimestampMs(0));
        self.change(&ListChange::Add(Box::new(listed)));
        self.peer(id)
    }

    pub(super) fn remove(&mut self, id: u32) {
        self.change(&ListChange::Remove(DeviceId(id)));
    }

    pub(super) fn peer(&self, id: u32) -> PeerDevice {
        let listed = self.list.devices().iter().find(|listed| listed.device.0 == id).unwrap();
        PeerDevice {
            user: self.phone.user().clone(),
            device: listed.device,
            identity: listed.identity,
        }
    }

    pub(super) fn code(&self) -> ContactCode {
        ContactCode {
            user: self.phone.user().clone(),
            access_key: access_key(1),
            account: self.key(),
            device: self.peer(1).fingerprint(),
            list: self.list.seq(),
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

    /// The same with a proof that the log has `count` entries about the user, and last the list of `logged`.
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
                new_devices: NewDevices::Trusted,
            },
            now: TimestampMs(1_790_000_000_000),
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
        let mut scene = Self::named(account.phone.user().as_str());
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

    /// Returns whether the bare handshake would confirm a session. The record goes through its stored form.
    pub(super) fn apply(&mut self, evidence: Evidence<'_>) -> Result<bool, Refusal> {
        let context = Context {
            now: self.now,
            me: &self.me,
            sessions: &self.sessions,
            confirmed_sessions: &[],
        };
        let outcome = apply(self.record.clone(), evidence, &context);
        self.sessions.retain(|key| !outcome.ended_sessions.contains(key));
        self.has_woken = outcome.record.may_release(&self.record);
        self.record =
            serde_json::from_slice(&serde_json::to_vec(&outcome.record).unwrap()).unwrap();
        assert!(self.record == outcome.record);
        Ok(outcome.verdict?.is_some_and(|checked| checked.is_confirmed))
    }

    pub(super) fn claim(&self, shown: ShownUser) -> ServersClaim {
        let lookup = self.record.lookup().unwrap();
        ServersClaim { lookup, began: self.now, epoch: None, shown: Ok(shown) }
    }

    pub(super) fn answer(&mut self, shown: ShownUser) -> Result<bool, Refusal> {
        self.apply(Evidence::Response(&self.claim(shown), self.policy))
    }

    /// The servers accept the access key in an envelope of `sender`.
    pub(super) fn answer_via(
        &mut self,
        sender: PeerDevice,
        key: AccessKey,
        shown: ShownUser,
    ) -> Result<bool, Refusal> {
        let lookups = self.record.lookups(&[EnvelopeKey { key, sender }]);
        let lookup = lookups.into_iter().find(|lookup| lookup.access_key() == Some(key)).unwrap();
        let claim = ServersClaim { lookup, began: self.now, epoch: None, shown: Ok(shown) };
        self.apply(Evidence::Response(&claim, self.policy))
    }

    pub(super) fn fail(&mut self, failure: LookupFailure) {
        self.apply(Evidence::LookupFailed(failure, self.now)).unwrap();
    }

    pub(super) fn decide(&mut self, decision: Decision<'_>) {
        self.apply(Evidence::Decision(decision)).unwrap();
    }

    pub(super) fn last_change(&self) -> TrustChange {
        self.record.events(EventFilter::Open).pop().unwrap().change
    }

    pub(super) fn resolve(&mut self, decision: TrustDecision) {
        self.decide(Decision::Resolve(&self.last_change(), decision));
    }

    pub(super) fn acknowledge(&mut self) {
        self.decide(Decision::Acknowledge(&self.last_change()));
    }

    pub(super) fn fingerprint(&self) -> Fingerprint {
        Fingerprint::of(self.me.identity().public())
    }

    /// Receives the statements of another of Alice's devices, all of whose authors are listed.
    pub(super) fn hear(&mut self, other: &Self) {
        let sender = other.fingerprint();
        let statements = &other.record.statements();
        let known = self.record.statements();
        let authors = statements.iter().chain(&known).filter_map(|statement| statement.author);
        let listed = &Vec::from_iter(authors.chain([sender]));
        self.apply(Evidence::Statements { sender, statements, listed }).unwrap();
    }

    pub(super) fn gate(&self) -> Gate {
        Gate::new(self.record.clone(), self.me.user(), 7 * DAY, self.now)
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

    /// The credentials that a refresh would try; none stands for the token.
    pub(super) fn lookups(&self) -> Vec<Option<AccessKey>> {
        self.record.lookups(&[]).iter().map(Lookup::access_key).collect()
    }

    /// The open events, in short.
    pub(super) fn events(&self) -> Vec<String> {
        let name = |debug: String| debug.split(['(', ' ']).next().unwrap().to_owned();
        let events = self.record.events(EventFilter::Open).into_iter().map(|pending| match pending
            .change
        {
            TrustChange::Contradiction(contradiction) => name(format!("{:?}", contradiction.kind)),
            TrustChange::Devices(changed) => {
                let added = changed.new_devices().map(|new| format!("+{}", new.device));
                let removed = changed.removed.iter().map(|device| format!("-{device}"));
                added.chain(removed).chain((!changed.trusted).then(|| "?".to_owned())).collect()
            }
            change => name(format!("{change:?}")),
        });
        events.collect()
    }
}
