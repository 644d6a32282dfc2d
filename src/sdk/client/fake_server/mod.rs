//! A server in the process, for tests: honest by default, and as unreliable or dishonest as a test
//! asks.
//!
//! It applies commands to a real state machine, and answers as a real server does. But it has no
//! rate limits, and the only signature that it verifies is the one over a device's authentication
//! key. It lets anybody publish, and treats every signed call as if it had the user's token.

mod access_key;
mod balancer;
mod events;
mod http;
mod keys;
mod lies;
mod link;
mod regions;
mod tlog;
mod transport;

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use access_key::anyone;
pub(crate) use balancer::{Balancer, ConnectionFault};
pub(crate) use http::answer;
pub(crate) use keys::{is_count, is_publish, is_refill, is_registration, is_rotation};
pub(crate) use lies::{Lie, Reply, another_world, counted, fetched, shown};
pub(crate) use link::{Link, Queues, Shape};
use oncekey_api::{
    Code, Problem,
    bundle::{
        Bundle, Fetch, FetchMany, Fetched, FetchedMany, Route as BundleRoute, UserFetch,
        UserOutcome, UserResult,
    },
    convert, path,
    problem::Extensions,
    report::Report,
    user::{Device, DeviceListPut, User},
};
use oncekey_http::{Call, Credentials, Method};
use oncekey_state_machine::{
    BACKUP_KINDS, Kind,
    command::{
        self, Batch, BucketPolicy, Caller, Command, Policy, PutDeviceList, RawRecord, RemoveDevice,
        Restore, RestoreStep, Token,
    },
    outcome::{Outcome, Refusal},
    query::{self, Query, QueryResult},
    state::MemoryState,
};
use oncekey_trust::protocol::wire;
use oncekey_types::{
    BackupId, DeviceId, Epoch, IdempotencyKey, LogIndex, ShardId, TimestampMs, UserId,
    key::DeviceList, limits,
};
use oncekey_x3dh::device_list::DeviceList as Parsed;
use parking_lot::Mutex;
pub(crate) use regions::{Region, Regions};
use serde::{Serialize, de::DeserializeOwned};

/// What happens to the next call.
#[derive(Clone, Debug)]
pub(crate) enum Fault {
    /// It does not arrive.
    LoseRequest,
    /// It is carried out and the reply is lost.
    LoseReply,
    /// It is refused.
    Refuse(Problem),
    /// It times out, and its retry is refused.
    RefuseRetry(Problem),
}

/// One node, with the lies that it sends. All nodes of a cluster share their state.
#[derive(Clone, Default)]
pub(crate) struct FakeServer(Arc<Mutex<Inner>>, Arc<Mutex<Vec<Lie>>>);

#[derive(Default)]
struct Inner {
    state: MemoryState,
    /// Position of the last command in the log.
    index: u64,
    backup: MemoryState,
    calls: Vec<Call>,
    faults: Vec<Fault>,
    /// How many calls succeed before the faults begin.
    spared: usize,
    /// Whether fetches leave the state unchanged, so that they hand out the same keys again.
    reissue: bool,
    /// Whether the account system allows resets of account keys.
    is_approved: bool,
    /// Whether a reset takes effect at once, and not after three days.
    resets_at_once: bool,
    /// Whether the current call has come over HTTP, and so has lost its signature.
    is_behind_http: bool,
    /// Set while the server answers without a quorum.
    as_of: Option<TimestampMs>,
    low_watermark: u32,
    reports: Vec<Report>,
    streams: events::Streams,
    log: tlog::Keys,
    /// Milliseconds since 1970.
    clock: Arc<AtomicU64>,
    /// The date that replies have instead of the time on the clock.
    false_date: Option<TimestampMs>,
}

type Body = Result<Vec<u8>, Problem>;
type Owner = (UserId, DeviceId);

impl FakeServer {
    /// Queues `fault` for the next call that has no fault yet.
    pub(crate) fn next(&self, fault: Fault) {
        self.0.lock().faults.push(fault);
    }

    pub(crate) fn with_clock(self, clock: &Arc<AtomicU64>) -> Self {
        self.0.lock().clock = Arc::clone(clock);
        self
    }

    /// Puts this date into all replies, as a lying server or a proxy with a wrong clock does. The
    /// rules still follow the clock. `None` restores the true date.
    pub(crate) fn show_date(&self, date: Option<TimestampMs>) {
        self.0.lock().false_date = date;
    }

    /// Injects `fault` after this many `calls` have succeeded.
    pub(crate) fn after(&self, calls: usize, fault: Fault) {
        let mut inner = self.0.lock();
        inner.spared = calls;
        inner.faults.push(fault);
    }

    /// Another node of the same cluster, which is honest.
    pub(crate) fn node(&self) -> Self {
        Self(Arc::clone(&self.0), Arc::default())
    }

    /// Makes the server hand out the same one-time prekeys again and again.
    pub(crate) fn reissue(&self) {
        self.0.lock().reissue = true;
    }

    pub(crate) fn answer(&self, call: &Call) -> Reply {
        let mut reply = {
            let mut inner = self.0.lock();
            let body = inner.handle(call);
            Reply { body, epoch: inner.epoch() }
        };
        for lie in self.1.lock().iter_mut() {
            lie(call, &mut reply);
        }
        reply
    }

    /// A bundle of `user`, as the server holds it.
    pub(crate) fn bundle(&self, user: &str) -> Bundle {
        let request = IdempotencyKey::new("of-the-server").unwrap();
        let fetched = self.0.lock().fetch(&user_id(user), &anyone(), request, Fetch::default());
        fetched.unwrap().bundles.remove(0)
    }

    pub(crate) fn calls(&self) -> Vec<Call> {
        self.0.lock().calls.clone()
    }

    pub(crate) fn clear_faults(&self) {
        let mut inner = self.0.lock();
        inner.faults.clear();
        inner.spared = 0;
    }

    /// Asks devices to keep more than this many keys.
    pub(crate) fn low_watermark(&self, low_watermark: u32) {
        self.0.lock().low_watermark = low_watermark;
    }

    /// With `as_of`, answers as a node without a quorum does. `None` restores the quorum.
    pub(crate) fn cut_off(&self, as_of: Option<TimestampMs>) {
        self.0.lock().as_of = as_of;
    }

    /// What devices have reported.
    pub(crate) fn reports(&self) -> Vec<Report> {
        self.0.lock().reports.clone()
    }

    /// Takes a backup.
    pub(crate) fn back_up(&self) {
        let mut inner = self.0.lock();
        inner.backup = inner.state.clone();
    }

    /// Reverts to the backup without starting a new epoch, so that the same keys are handed out
    /// again.
    pub(crate) fn roll_back(&self) {
        let mut inner = self.0.lock();
        inner.state = inner.backup.clone();
    }

    /// Becomes a new cluster in `epoch`, restored from the backup.
    pub(crate) fn restore(&self, epoch: Epoch) {
        let mut inner = self.0.lock();
        let records = inner.backup.records();
        let records = records
            .filter(|(key, _)| Kind::of(key).is_some_and(|kind| BACKUP_KINDS.contains(&kind)))
            .map(|(key, value)| RawRecord { key: key.to_vec(), value: value.to_vec() });
        let put = RestoreStep::Put(records.collect());

        inner.state = MemoryState::default();
        for step in [RestoreStep::Begin(None), put, RestoreStep::End] {
            let restore = Restore { backup: BackupId([1; 16]), epoch, step };
            inner.commit(Command::Restore(restore)).unwrap();
        }
    }

    /// Removes a device, as if that device had asked for it.
    pub(crate) fn remove(&self, user: &str, device: u32) {
        let mut inner = self.0.lock();
        let owner = owner(user, device);
        let shown = inner.user(&owner.0).unwrap().devices.into_iter();
        let signer = shown
            .map(|shown| command::Signer {
                device: shown.device.into(),
                key: shown.authentication_key,
            })
            .find(|signer| signer.device == owner.1);
        // A later time would be a write that the device's key store does not know.
        let time = inner.summary(&owner, false).unwrap().last_write;
        inner.remove(owner, time, command::Credentials { signer, token: Token::User }).unwrap();
    }

    /// Removes a user, as an operator does.
    pub(crate) fn forget(&self, user: &str) {
        let mut inner = self.0.lock();
        let user = user_id(user);
        for Device { device, .. } in inner.user(&user).unwrap().devices {
            let owner = (user.clone(), device);
            let time = inner.now().max(inner.summary(&owner, false).unwrap().last_write);
            inner.remove(owner, time, command::Credentials::OPERATOR).unwrap();
        }
    }

    /// Lets devices reset the account key of their user.
    pub(crate) fn approve_new_account_keys(&self) {
        self.0.lock().is_approved = true;
    }

    /// Gives no device time to object to a reset, as a node does by default.
    pub(crate) fn reset_at_once(&self) {
        self.0.lock().resets_at_once = true;
    }

    pub(crate) fn refuse_new_account_keys(&self) {
        self.0.lock().is_approved = false;
    }

    /// What an honest node shows of a user.
    pub(crate) fn user(&self, user: &str) -> User {
        self.0.lock().user(&user_id(user)).unwrap()
    }

    pub(crate) fn list(&self, user: &str) -> Option<DeviceList> {
        self.0.lock().user(&user_id(user)).unwrap().device_list
    }
}

impl Inner {
    /// Records a call, and returns what happens to it.
    fn receive(&mut self, call: &Call) -> Option<Fault> {
        self.calls.push(call.clone());
        if self.spared > 0 {
            self.spared -= 1;
            return None;
        }
        if self.faults.is_empty() {
            return None;
        }
        Some(self.faults.remove(0))
    }

    /// Routes a call by its method and path, and returns the honest reply.
    fn handle(&mut self, call: &Call) -> Body {
        let (path, query) = call.path.split_once('?').unwrap_or((&call.path, ""));
        let parts: Vec<_> =
            path.trim_start_matches("/v1").trim_start_matches('/').split('/').collect();
        let user = || user_id(parts[1]);
        let owner = || (user(), parts[3].parse().unwrap());

        let takes_access_key = matches!(parts[..], ["users", _] | ["users", _, "bundles"]);
        assert!(takes_access_key || !matches!(call.credentials, Credentials::AccessKey(_)));

        let reads = matches!(parts[..], ["bundles"] | ["users", _] | ["users", _, "bundles"]);
        if self.as_of.is_some() && reads && !call.allows_stale {
            return Err(Problem::new(Code::NoQuorum, "no quorum"));
        }

        match (call.method, &parts[..]) {
            (Method::Get, ["healthz"]) => Ok(Vec::new()),
            (Method::Post, ["reports"]) => {
                self.reports.push(parse(call));
                Ok(Vec::new())
            }
            (Method::Post, ["bundles"]) => Ok(json(&self.fetch_many(call))),
            (Method::Post, ["users", _, "bundles"]) => {
                let request = call.idempotency_key.clone().unwrap();
                Ok(json(&self.fetch(
                    &user(),
                    &self.caller(&user(), call)?,
                    request,
                    parse(call),
                )?))
            }
            (Method::Get, ["users", _]) => {
                self.caller(&user(), call)?;
                Ok(json(&self.user(&user())?))
            }
            (Method::Put, ["users", _, "devices", _, "access-key"]) => {
                self.put_access_key(owner(), call)
            }
            (Method::Put, ["users", _, "device-list"]) => self.put_device_list(user(), call),
            (Method::Post, ["users", _, "devices", _, "keys"]) => self.publish_keys(owner(), call),
            (Method::Get, ["users", _, "devices", _, "keys"]) => self.count(&owner(), query),
            (Method::Delete, ["users", _, "devices", _]) => {
                let time = TimestampMs(query.strip_prefix("time=").unwrap().parse().unwrap());
                self.check_write_time(time)?;
                self.remove(owner(), time, self.credentials(call))
            }
            other => panic!("no route for {other:?}"),
        }
    }

    fn remove(
        &mut self,
        (user, device): Owner,
        time: TimestampMs,
        by: command::Credentials,
    ) -> Body {
        let remove = RemoveDevice { user, device: device.into(), time, by };
        self.commit(Command::RemoveDevice(remove)).map(|_| Vec::new())
    }

    fn put_device_list(&mut self, user: UserId, call: &Call) -> Body {
        let list = linked(parse(call));
        let by = self.credentials(call);
        match self.commit(Command::PutDeviceList(PutDeviceList { user, list, by }))? {
            Outcome::DeviceListPut { seq, valid_from } => {
                Ok(json(&DeviceListPut { seq, valid_from }))
            }
            other => panic!("{other:?}"),
        }
    }

    fn check_write_time(&self, time: TimestampMs) -> Result<(), Problem> {
        let now = self.now();
        let is_ahead = time.since(now) > limits::WRITE_TIME_AHEAD_MAX;
        let is_behind = now.since(time) > limits::WRITE_TIME_BEHIND_MAX;
        if !is_ahead && !is_behind {
            return Ok(());
        }

        let extensions = Extensions { time: Some(now), ..Extensions::default() };
        Err(Problem::with(Code::ClockSkew, "check your clock", extensions))
    }

    fn credentials(&self, call: &Call) -> command::Credentials {
        let token = if self.is_approved { Token::AccountKeyReset } else { Token::User };
        let signer = match &call.credentials {
            Credentials::Signature(signer) => signer,
            Credentials::Token if call.method == Method::Delete && !self.is_behind_http => {
                return command::Credentials { signer: None, token };
            }
            // A call that came over HTTP has lost its signature.
            _ => return command::Credentials::OPERATOR,
        };
        let signer = Some(command::Signer {
            device: path::device_of_key_id(signer.key_id()).unwrap().1,
            key: (*signer.public_key().as_bytes()).into(),
        });
        command::Credentials { signer, token }
    }

    /// Applies `command` to the state machine as a log entry of its own, without rate limits.
    fn commit(&mut self, command: Command) -> Result<Outcome, Problem> {
        self.index += 1;
        let is_stored = !(self.reissue && matches!(command, Command::Fetch(_)));
        let unlimited = BucketPolicy { capacity: 0, refill_ms: 0 };
        let account_key_reset_wait_ms =
            if self.resets_at_once { 0 } else { 3 * 24 * 60 * 60 * 1000 };
        let policy =
            Policy { per_caller: unlimited, account_key_reset_wait_ms, ..Policy::default() };
        let time = self.now();
        let commands = vec![command];
        let version = oncekey_state_machine::ClusterVersion::SUPPORTED;
        let batch = Batch { time, wall: time, policy, version, commands };

        let mut applied =
            oncekey_state_machine::apply(&self.state, LogIndex(self.index), &batch).unwrap();
        if is_stored {
            self.state.commit(applied.changes);
        }

        match applied.outcomes.remove(0) {
            Outcome::Refused(refusal) => Err(refusal.into()),
            outcome => Ok(outcome),
        }
    }

    fn fetch_many(&mut self, call: &Call) -> FetchedMany {
        let request = call.idempotency_key.clone().unwrap();
        let FetchMany { users, kinds, require_opk, .. } = parse(call);
        let results = users.into_iter().map(|UserFetch { user, devices }| {
            let request = IdempotencyKey::new(format!("{request}-{user}")).unwrap();
            let fetch = Fetch { devices, kinds: kinds.clone(), require_opk, ..Fetch::default() };
            let outcome = match self.fetch(&user, &anyone(), request, fetch) {
                Ok(fetched) => UserOutcome::Fetched(fetched),
                Err(problem) => UserOutcome::Problem(problem),
            };
            let route = BundleRoute { shard: ShardId(0), leader: None, index: None };
            UserResult { user, route, outcome }
        });
        FetchedMany { results: results.collect() }
    }

    /// Fetches the bundles of `user`. Without a quorum, it only reads and takes no one-time
    /// prekeys.
    fn fetch(
        &mut self,
        user: &UserId,
        caller: &Caller,
        request: IdempotencyKey,
        Fetch { devices, kinds, require_opk, .. }: Fetch,
    ) -> Result<Fetched, Problem> {
        let now = self.now().to_seconds();
        if let Some(as_of) = self.as_of {
            return match self.ask(&Query::Peek { user: user.clone(), devices }) {
                QueryResult::Peek(Some(peeked)) => {
                    Ok(convert::peeked(user.clone(), &kinds, peeked, as_of, now))
                }
                other => panic!("{other:?}"),
            };
        }

        let fetch = command::Fetch {
            user: user.clone(),
            devices: devices.map_or(command::Devices::All, command::Devices::Exactly),
            kinds,
            caller: caller.clone(),
            idempotency_key: request,
            is_one_of_many: false,
            require_one_time_prekey: require_opk,
        };
        match self.commit(Command::Fetch(fetch.clone()))? {
            Outcome::Fetched(fetched) => Ok(convert::fetched(fetch, fetched, now)),
            other => panic!("{other:?}"),
        }
    }

    fn user(&self, user: &UserId) -> Result<User, Problem> {
        let QueryResult::User(Some(view)) = self.ask(&Query::User { user: user.clone() }) else {
            return Err(Refusal::UnknownUser.into());
        };
        Ok(convert::user(view, self.as_of, self.proof(user), &Policy::default()))
    }

    fn ask(&self, query: &Query) -> QueryResult {
        query::answer(&self.state, query).unwrap()
    }

    fn epoch(&self) -> Epoch {
        query::meta(&self.state).unwrap().origin.epoch()
    }

    fn now(&self) -> TimestampMs {
        TimestampMs(self.clock.load(Ordering::Relaxed))
    }

    /// The date in replies.
    fn date(&self) -> TimestampMs {
        self.false_date.unwrap_or_else(|| self.now())
    }
}

/// Parses a signed device list into the form that commands have, with its hash chain and devices.
fn linked(signed: DeviceList) -> command::DeviceList {
    let list = Parsed::from_bytes(&signed.list.0).unwrap();
    let devices = list.devices().iter().map(|listed| command::ListedDevice {
        device: listed.device.into(),
        identity_key: wire::identity(&listed.identity),
        authentication_key: (*listed.authentication.as_bytes()).into(),
    });
    command::DeviceList {
        seq: list.seq(),
        prev_hash: list.prev_hash().0,
        hash: list.hash().0,
        devices: devices.collect(),
        signed,
    }
}

fn owner(user: &str, device: u32) -> Owner {
    (user_id(user), DeviceId(device))
}

fn user_id(name: &str) -> UserId {
    UserId::new(name).unwrap()
}

fn parse<T: DeserializeOwned>(call: &Call) -> T {
    serde_json::from_slice(&call.body).unwrap()
}

fn json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).unwrap()
}
