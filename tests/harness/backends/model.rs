//! A sequential model of one device, and a check that concurrent requests are linearizable.
//!
//! The app gives each key an id of its own, so ids stand for keys here.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use oncekey_api::keys::{KeyCounts, PoolCount, PoolKeys, PublishKeys};
use oncekey_types::{
    PreKeyKind, TimestampMs,
    key::{IdentityKey, IdentityKind},
    limits,
};

#[derive(Clone)]
pub(super) enum Request {
    Publish {
        keys: Box<PublishKeys>,
        /// The identity key of the installation that has made the keys.
        author: IdentityKey,
    },
    Count,
    /// A read of many users, with their counts.
    Read,
    Fetch,
    Remove(TimestampMs),
}

impl Request {
    pub(super) fn is_write(&self) -> bool {
        matches!(self, Self::Publish { .. } | Self::Remove(_))
    }

    /// The same request with another `time`.
    pub(super) fn at(&self, time: TimestampMs) -> Self {
        let mut request = self.clone();
        match &mut request {
            Self::Publish { keys, .. } => keys.time = time,
            Self::Remove(own) => *own = time,
            Self::Count | Self::Read | Self::Fetch => {}
        }
        request
    }
}

#[derive(PartialEq, Debug)]
pub(super) enum Reply {
    /// The reply may be that to a retry, so its counts say nothing about the first attempt.
    Published,
    Counted {
        identity: Option<IdentityKey>,
        signed_prekey: Option<u32>,
        pools: Levels,
    },
    Read(Levels),
    /// The one-time prekeys, in the order of their kinds.
    Fetched(Vec<u32>),
    Removed,
    Refused(Refusal),
}

#[derive(PartialEq, Debug, Default)]
pub(super) struct Refusal {
    /// The time that a write should have had, if it is stale.
    pub(super) time: Option<TimestampMs>,
    /// Whether an earlier attempt may have been applied.
    pub(super) follows_unknown: bool,
}

type Levels = BTreeMap<PreKeyKind, Level>;

#[derive(PartialEq, Debug)]
pub(super) struct Level {
    count: usize,
    last_resort: Option<u32>,
}

impl Reply {
    pub(super) fn time_to_repeat(&self) -> Option<TimestampMs> {
        let Self::Refused(refusal) = self else { return None };
        refusal.time
    }

    fn refused() -> Self {
        Self::Refused(Refusal::default())
    }

    /// The model does not say why a request is refused.
    fn is_like(&self, other: &Self) -> bool {
        self == other || matches!((self, other), (Self::Refused(_), Self::Refused(_)))
    }

    pub(super) fn counted(reply: KeyCounts) -> Self {
        Self::Counted {
            identity: Some(reply.identity_key),
            signed_prekey: reply.signed_prekey_id.map(|id| id.0),
            pools: levels(&reply.pools),
        }
    }

    pub(super) fn read(pools: Option<&[PoolCount]>) -> Self {
        pools.map_or_else(Self::refused, |pools| Self::Read(levels(pools)))
    }
}

fn levels(pools: &[PoolCount]) -> Levels {
    let level = |pool: &PoolCount| Level {
        count: pool.count as usize,
        last_resort: pool.last_resort_id.map(|id| id.0),
    };
    pools.iter().map(|pool| (pool.kind, level(pool))).filter(has_keys).collect()
}

/// The API may list a kind without keys or leave it out, and both mean the same.
fn has_keys((_, level): &(PreKeyKind, Level)) -> bool {
    level.count > 0 || level.last_resort.is_some()
}

pub(super) struct Checker {
    /// Every state that explains all replies so far. There may be tens of thousands.
    states: BTreeSet<State>,
}

impl Checker {
    pub(super) fn new() -> Self {
        Self { states: [State::default()].into() }
    }

    pub(super) fn has_device(&self) -> bool {
        self.states.iter().all(|state| state.device.identity.is_some())
    }

    /// Fails unless some order of these concurrent `requests` explains their `replies`.
    pub(super) fn check(&mut self, requests: &[Request], replies: &[Reply]) -> Result<()> {
        let open = Vec::from_iter(requests.iter().zip(replies).map(OpenRequest::new));
        let mut found = BTreeSet::new();
        for state in &self.states {
            state.linearize(&open, &mut found);
        }

        let mut state = self.states.first().cloned().unwrap_or_default();
        let in_order: Vec<_> = requests.iter().map(|request| state.apply(request, &[])).collect();
        ensure!(
            !found.is_empty(),
            "no order of the requests explains {replies:?}; one order would give {in_order:?}"
        );
        self.states = found;
        Ok(())
    }
}

/// A request whose reply is not explained yet.
#[derive(Clone, Copy)]
struct OpenRequest<'a> {
    request: &'a Request,
    reply: &'a Reply,
    /// Whether an attempt whose reply was lost can still take effect. That shows only if a later
    /// write comes between it and the retry, which is then refused.
    may_have_lost_attempt: bool,
}

impl<'a> OpenRequest<'a> {
    fn new((request, reply): (&'a Request, &'a Reply)) -> Self {
        let may_have_lost_attempt = request.is_write()
            && matches!(reply, Reply::Refused(refusal) if refusal.follows_unknown);
        Self { request, reply, may_have_lost_attempt }
    }
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
struct State {
    device: Device,
    /// All keys that were ever handed out.
    used: BTreeSet<u32>,
    /// Writes from before this time are those of a removed device. It is zero without one.
    ended: TimestampMs,
    /// The identity keys of the installations that have ended.
    former: BTreeSet<IdentityKey>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
struct Device {
    /// `None` while the device is not registered.
    identity: Option<IdentityKey>,
    signed_prekey: Reusable,
    pools: BTreeMap<PreKeyKind, Pool>,
    /// The time of its registration, or just after the last write of the installation before it.
    began: TimestampMs,
    has_predecessor: bool,
    /// The time of the latest publish that has registered it, or would have after a removal.
    registered: TimestampMs,
    latest: TimestampMs,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
struct Pool {
    /// Each key has the time of its latest publish. A replacement may change their order.
    waiting: BTreeMap<u32, TimestampMs>,
    /// The keys that were handed out and still have their times, in that order.
    taken: Vec<(u32, TimestampMs)>,
    last_resort: Reusable,
    replaced: TimestampMs,
}

/// A signed or last-resort prekey, and the time of the latest publish that had one.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
struct Reusable {
    id: Option<u32>,
    time: TimestampMs,
}

impl State {
    /// Adds to `found` the state after each order in which the `open` requests get their replies.
    fn linearize(&self, open: &[OpenRequest<'_>], found: &mut BTreeSet<Self>) {
        if open.is_empty() {
            found.insert(self.clone());
        }
        for first in 0..open.len() {
            let mut rest = open.to_vec();
            let OpenRequest { request, reply, may_have_lost_attempt } = rest.remove(first);
            let mut next = self.clone();
            let fetched = if let Reply::Fetched(ids) = reply { &ids[..] } else { &[] };
            if next.apply(request, fetched).is_like(reply) {
                next.linearize(&rest, found);
            } else if may_have_lost_attempt {
                rest.push(OpenRequest { request, reply, may_have_lost_attempt: false });
                next.linearize(&rest, found);
            }
        }
    }

    /// A fetch takes those of the `preferred` keys that wait in a pool.
    fn apply(&mut self, request: &Request, preferred: &[u32]) -> Reply {
        let device = &mut self.device;
        match request {
            Request::Publish { keys, author } => self.publish(keys, author),
            Request::Remove(time) => self.remove(*time),
            _ if device.identity.is_none() => Reply::refused(),
            Request::Count => Reply::Counted {
                identity: device.identity.clone(),
                signed_prekey: device.signed_prekey.id,
                pools: device.levels(),
            },
            Request::Read => Reply::Read(device.levels()),
            Request::Fetch => {
                let pools = device.pools.values_mut();
                let taken: Vec<_> = pools.filter_map(|pool| pool.take(preferred)).collect();
                self.used.extend(&taken);
                Reply::Fetched(taken)
            }
        }
    }

    fn remove(&mut self, time: TimestampMs) -> Reply {
        if time < self.device.registered {
            return Reply::refused();
        }

        self.ended = self.ended.max(time.next()).max(self.device.after_writes());
        self.former.extend(std::mem::take(&mut self.device).identity);
        Reply::Removed
    }

    /// A publish changes a copy of the state, which a refusal discards.
    fn publish(&mut self, keys: &PublishKeys, author: &IdentityKey) -> Reply {
        let mut next = self.clone();
        if !(next.install(keys, author) && next.device.take_prekeys(keys, &self.used)) {
            return Reply::refused();
        }
        *self = next;
        Reply::Published
    }

    /// Makes `author` the installation, if it is not. Returns `false` if the publish is refused.
    fn install(&mut self, keys: &PublishKeys, author: &IdentityKey) -> bool {
        let Self { device, ended, former, .. } = self;
        let time = keys.time;
        let needs_no_signed_prekey = keys.pools.iter().any(|pool| {
            let has_keys = pool.last_resort.is_some() || !pool.one_time_prekeys.is_empty();
            (pool.kind.is_key_package() || author.kind == IdentityKind::Opaque) && has_keys
        });
        let can_register =
            keys.identity_key.is_some() && (keys.signed_prekey.is_some() || needs_no_signed_prekey);

        let is_installed = device.identity.as_ref() == Some(author);
        let is_unambiguous = keys.identity_key.is_some() && !former.contains(author);
        let reinstalled = if device.has_predecessor { device.began } else { TimestampMs(0) };
        let is_accepted = if is_installed {
            is_unambiguous || time >= reinstalled
        } else {
            let is_allowed =
                keys.replace_identity_key || is_unambiguous && device.identity.is_none();
            can_register && is_allowed && time > device.registered.max(reinstalled)
        };
        if time < *ended || !is_accepted {
            return false;
        }

        if !is_installed {
            let has_predecessor = device.identity.is_some() || *ended > TimestampMs(0);
            let began = time.max(device.after_writes());
            former.extend(device.identity.take());
            *device = Device {
                identity: Some(author.clone()),
                began,
                has_predecessor,
                ..Device::default()
            };
        }
        if can_register && (!is_installed || keys.replace_identity_key) {
            device.registered = device.registered.max(time);
        }
        device.latest = device.latest.max(time);
        true
    }
}

impl Device {
    fn after_writes(&self) -> TimestampMs {
        self.latest.max(self.began).next()
    }

    /// Returns `false` if a later publish has decided a part of `keys`.
    fn take_prekeys(&mut self, keys: &PublishKeys, used: &BTreeSet<u32>) -> bool {
        let signed_prekey = keys.signed_prekey.as_ref().map(|prekey| prekey.id.0);
        self.signed_prekey.rotate(signed_prekey, keys.time)
            && keys.pools.iter().all(|upload| {
                let pool = self.pools.entry(upload.kind).or_default();
                let last_resort = upload.last_resort.as_ref().and_then(|prekey| prekey.id);
                pool.last_resort.rotate(last_resort, keys.time)
                    && pool.upload(upload, keys.time, self.began, used)
            })
    }

    fn levels(&self) -> Levels {
        let level =
            |pool: &Pool| Level { count: pool.waiting.len(), last_resort: pool.last_resort.id };
        self.pools.iter().map(|(kind, pool)| (*kind, level(pool))).filter(has_keys).collect()
    }
}

impl Pool {
    /// Returns `false` if a later publish has replaced the pool, or has brought a key that this one
    /// would replace. The installation `began` at the given time.
    fn upload(
        &mut self,
        upload: &PoolKeys,
        time: TimestampMs,
        began: TimestampMs,
        used: &BTreeSet<u32>,
    ) -> bool {
        let ids: Vec<_> = upload.one_time_prekeys.iter().filter_map(|prekey| prekey.id).collect();
        if time < self.replaced {
            return !upload.replace && ids.is_empty();
        }

        let before = self.waiting.clone();
        if upload.replace {
            let mut known = self.waiting.clone().into_iter().chain(self.taken.iter().copied());
            if known.any(|(id, added)| added >= time && !ids.contains(&id)) {
                return false;
            }
            self.waiting.retain(|_, added| *added >= time);
            self.replaced = if time > began { time } else { self.replaced };
        }
        for id in ids.into_iter().filter(|id| !used.contains(id)) {
            let added = self.waiting.entry(id).or_default();
            *added = time.max(began).max(*added);
        }

        if self.waiting != before {
            self.forget_taken(time);
        }
        true
    }

    /// A publish at this `time` forgets the handed-out keys of much earlier ones.
    fn forget_taken(&mut self, time: TimestampMs) {
        let is_old = |added| time.since(added) > 2 * limits::WRITE_TIME_AHEAD_MAX;
        while let Some(&(_, added)) = self.taken.first()
            && (is_old(added) || self.taken.len() > limits::UPLOAD_MAX)
        {
            self.taken.remove(0);
            self.replaced = self.replaced.max(added.next().min(time));
        }
    }

    fn take(&mut self, preferred: &[u32]) -> Option<u32> {
        let found = preferred.iter().find(|id| self.waiting.contains_key(id));
        let id = *found.or(self.waiting.keys().next())?;
        self.taken.extend(self.waiting.remove_entry(&id));
        Some(id)
    }
}

impl Reusable {
    /// Returns `false` if a publish that is no earlier has another key than the `sent` one.
    fn rotate(&mut self, sent: Option<u32>, time: TimestampMs) -> bool {
        let Some(sent) = sent else { return true };
        if time <= self.time && self.id != Some(sent) {
            return false;
        }
        *self = Self { id: Some(sent), time: time.max(self.time) };
        true
    }
}

#[cfg(test)]
mod tests {
    use super::{
        Request::{Count, Fetch, Remove},
        *,
    };
    use crate::backends::{App, Protocol};

    /// Changes the state of a server after a write, given its state before that write.
    type Fault = fn(&mut Device, Device);

    fn registration(app: &mut App, count: usize) -> Request {
        Request::Publish { keys: app.registration(count).into(), author: app.identity_key() }
    }

    /// Whether the checker accepts a server that has this `fault` at the `write`.
    fn is_accepted(write: fn(&mut App) -> Request, fault: Fault) -> bool {
        let mut app = App::new(Protocol::Pqxdh, TimestampMs(1), 1);
        let mut server = State::default();
        let mut checker = Checker::new();
        let mut check = |server: &mut State, requests: &[Request]| {
            // This server gets concurrent requests in reverse.
            let mut replies =
                Vec::from_iter(requests.iter().rev().map(|last| server.apply(last, &[])));
            replies.reverse();
            checker.check(requests, &replies).is_ok()
        };
        assert!(check(&mut server, &[registration(&mut app, 3)]));

        let before = server.device.clone();
        assert!(check(&mut server, &[write(&mut app).at(TimestampMs(2)), Count]));
        fault(&mut server.device, before);
        check(&mut server, &[Count, Fetch])
    }

    fn assert_found(write: fn(&mut App) -> Request, fault: Fault) {
        assert!(is_accepted(write, |_, _| {}));
        assert!(!is_accepted(write, fault));
    }

    #[test]
    fn a_key_that_comes_twice_is_found_although_the_counts_are_right() {
        let takes_last_key: Fault = |device, before| {
            *device = before;
            device.pools.values_mut().for_each(|pool| _ = pool.waiting.pop_last());
        };
        assert_found(|_| Fetch, takes_last_key);
    }

    #[test]
    fn a_retry_is_refused_only_after_a_later_publish() {
        let mut app = App::new(Protocol::X3dh, TimestampMs(1), 1);
        let [early, late] = [1, 2].map(|time| {
            let keys = PublishKeys { time: TimestampMs(time), ..app.registration(1) };
            Request::Publish { keys: keys.into(), author: app.identity_key() }
        });

        // The reply to the first attempt is lost, but a count sees its keys.
        let mut server = State::default();
        let [_, counted, late_reply, retry_reply] =
            [&early, &Count, &late, &early].map(|request| server.apply(request, &[]));
        let mut replies = [retry_reply, counted, late_reply];
        let requests = [early, Count, late];
        assert_eq!(replies[0], Reply::refused());
        Checker::new().check(&requests, &replies).unwrap_err();

        replies[0] = Reply::Refused(Refusal { time: None, follows_unknown: true });
        Checker::new().check(&requests, &replies).unwrap();
        Checker::new().check(&requests[..2], &replies[..2]).unwrap_err();
    }

    #[test]
    fn a_lost_or_partial_publish_is_found() {
        let publish = |app: &mut App| registration(app, 2);
        assert_found(publish, |device, before| *device = before);
        assert_found(publish, |device, mut before| device.pools.extend(before.pools.pop_last()));
    }

    #[test]
    fn an_undone_rotation_or_removal_is_found() {
        let rotation = |app: &mut App| registration(app, 0);
        assert_found(rotation, |device, before| device.signed_prekey = before.signed_prekey);
        assert_found(rotation, |device, before| device.pools = before.pools);
        assert_found(|_| Remove(TimestampMs(2)), |device, before| *device = before);
    }
}
