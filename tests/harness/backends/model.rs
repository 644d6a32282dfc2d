//! A sequential model of one device, and a check that concurrent requests are linearizable.
//!
//! The app gives each key an id of its own, so ids stand for keys here.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use oncekey_api::keys::{KeyCounts, PoolCount, PoolKeys, PublishKeys, Published};
use oncekey_types::{
    PreKeyKind, TimestampMs,
    key::{IdentityKey, IdentityKind},
};

#[derive(Clone)]
pub(super) enum Request {
    Publish {
        keys: Box<PublishKeys>,
        /// The identity key of the installation that has made the keys.
        author: IdentityKey,
    },
    Count,
    Fetch,
    Remove(TimestampMs),
}

#[derive(PartialEq, Debug)]
pub(super) enum Reply {
    /// The reply may be that to a retry, so its counts say nothing about the first attempt.
    Published {
        has_superseded_part: bool,
    },
    Counted {
        identity: Option<IdentityKey>,
        signed_prekey: Option<u32>,
        pools: Levels,
    },
    /// The one-time prekeys, in the order of their kinds.
    Fetched(Vec<u32>),
    Removed,
    Refused,
}

type Levels = BTreeMap<PreKeyKind, Level>;

#[derive(PartialEq, Debug)]
pub(super) struct Level {
    count: usize,
    last_resort: Option<u32>,
}

impl Reply {
    pub(super) fn published(reply: &Published) -> Self {
        Self::Published { has_superseded_part: !reply.superseded.is_empty() }
    }

    pub(super) fn counted(reply: KeyCounts) -> Self {
        Self::Counted {
            identity: Some(reply.identity_key),
            signed_prekey: reply.signed_prekey_id.map(|id| id.0),
            pools: levels(&reply.pools),
        }
    }
}

fn levels(pools: &[PoolCount]) -> Levels {
    let level = |pool: &PoolCount| Level {
        count: pool.count as usize,
        last_resort: pool.last_resort_id.map(|id| id.0),
    };
    pools.iter().map(|pool| (pool.kind, level(pool))).collect()
}

pub(super) struct Checker {
    /// Every state that explains all replies so far.
    states: Vec<State>,
}

impl Checker {
    pub(super) fn new() -> Self {
        Self { states: vec![State::default()] }
    }

    pub(super) fn has_device(&self) -> bool {
        self.states.iter().all(|state| state.device.identity.is_some())
    }

    /// Fails unless some order of these concurrent `requests` explains their `replies`.
    pub(super) fn check(&mut self, requests: &[Request], replies: &[Reply]) -> Result<()> {
        let open = Vec::from_iter(requests.iter().zip(replies).map(OpenRequest::new));
        let mut found = Vec::new();
        for state in &self.states {
            state.linearize(&open, &mut found);
        }

        let mut state = self.states[0].clone();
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
    /// publish comes between it and the retry, which then reports a superseded part.
    may_have_lost_attempt: bool,
}

impl<'a> OpenRequest<'a> {
    fn new((request, reply): (&'a Request, &'a Reply)) -> Self {
        let may_have_lost_attempt = *reply == Reply::Published { has_superseded_part: true };
        Self { request, reply, may_have_lost_attempt }
    }
}

#[derive(Clone, PartialEq, Default)]
struct State {
    device: Device,
    /// All keys that were ever handed out.
    used: BTreeSet<u32>,
    /// Writes from before this time are those of a removed device. It is zero without one.
    ended: TimestampMs,
}

#[derive(Clone, PartialEq, Default)]
struct Device {
    /// `None` while the device is not registered.
    identity: Option<IdentityKey>,
    signed_prekey: Reusable,
    pools: BTreeMap<PreKeyKind, Pool>,
    /// The time of the publish that registered it, or zero if it is the first installation.
    reinstalled: TimestampMs,
    /// The time of the latest publish that could have registered it.
    registered: TimestampMs,
}

#[derive(Clone, PartialEq, Default)]
struct Pool {
    /// Each key has the time of its latest publish. A late replacement may change their order.
    waiting: BTreeMap<u32, TimestampMs>,
    last_resort: Reusable,
    replaced: TimestampMs,
}

/// A signed or last-resort prekey, and the time of the latest publish that had one.
#[derive(Clone, PartialEq, Default)]
struct Reusable {
    id: Option<u32>,
    time: TimestampMs,
}

impl State {
    /// Adds to `found` the state after each order in which the `open` requests get their replies.
    fn linearize(&self, open: &[OpenRequest<'_>], found: &mut Vec<Self>) {
        if open.is_empty() && !found.contains(self) {
            found.push(self.clone());
        }
        for first in 0..open.len() {
            let mut rest = open.to_vec();
            let OpenRequest { request, reply, may_have_lost_attempt } = rest.remove(first);
            let mut next = self.clone();
            let fetched = if let Reply::Fetched(ids) = reply { &ids[..] } else { &[] };
            if next.apply(request, fetched) == *reply {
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
            _ if device.identity.is_none() => Reply::Refused,
            Request::Count => Reply::Counted {
                identity: device.identity.clone(),
                signed_prekey: device.signed_prekey.id,
                pools: device.levels(),
            },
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
            return Reply::Refused;
        }

        self.ended = self.ended.max(time.next());
        self.device = Device::default();
        Reply::Removed
    }

    fn publish(&mut self, keys: &PublishKeys, author: &IdentityKey) -> Reply {
        let Self { device, used, ended } = self;
        let time = keys.time;
        let needs_no_signed_prekey = keys.pools.iter().any(|pool| {
            let has_keys = pool.last_resort.is_some() || !pool.one_time_prekeys.is_empty();
            (pool.kind.is_key_package() || author.kind == IdentityKind::Opaque) && has_keys
        });
        let can_register =
            keys.identity_key.is_some() && (keys.signed_prekey.is_some() || needs_no_signed_prekey);

        // Refuse the writes of former installations.
        let is_installed = device.identity.as_ref() == Some(author);
        let is_accepted = if is_installed {
            keys.identity_key.is_some() || time >= device.reinstalled
        } else {
            can_register && time > device.registered
        };
        if time < *ended || !is_accepted {
            return Reply::Refused;
        }

        if !is_installed {
            let has_predecessor = device.identity.is_some() || *ended > TimestampMs(0);
            let reinstalled = if has_predecessor { time } else { TimestampMs(0) };
            *device = Device { identity: Some(author.clone()), reinstalled, ..Device::default() };
        }
        if can_register {
            device.registered = device.registered.max(time);
        }

        let signed_prekey = keys.signed_prekey.as_ref().map(|prekey| prekey.id.0);
        let mut has_superseded_part = !device.signed_prekey.rotate(signed_prekey, time);
        for upload in &keys.pools {
            let pool = device.pools.entry(upload.kind).or_default();
            let last_resort = upload.last_resort.as_ref().and_then(|prekey| prekey.id);
            has_superseded_part |= !pool.last_resort.rotate(last_resort, time);
            has_superseded_part |= !pool.upload(upload, time, used);
        }
        Reply::Published { has_superseded_part }
    }
}

impl Device {
    fn levels(&self) -> Levels {
        let level =
            |pool: &Pool| Level { count: pool.waiting.len(), last_resort: pool.last_resort.id };
        self.pools.iter().map(|(kind, pool)| (*kind, level(pool))).collect()
    }
}

impl Pool {
    /// Returns `false` if a later publish has replaced the pool.
    fn upload(&mut self, upload: &PoolKeys, time: TimestampMs, used: &BTreeSet<u32>) -> bool {
        let ids: Vec<_> = upload.one_time_prekeys.iter().filter_map(|prekey| prekey.id).collect();
        if time < self.replaced {
            return !upload.replace && ids.is_empty();
        }

        if upload.replace {
            self.replaced = time;
            self.waiting.retain(|_, added| *added >= time);
        }
        for id in ids.into_iter().filter(|id| !used.contains(id)) {
            let added = self.waiting.entry(id).or_default();
            *added = time.max(*added);
        }
        true
    }

    fn take(&mut self, preferred: &[u32]) -> Option<u32> {
        let found = preferred.iter().find(|id| self.waiting.contains_key(id));
        let id = *found.or(self.waiting.keys().next())?;
        self.waiting.remove(&id);
        Some(id)
    }
}

impl Reusable {
    /// The latest publish decides. Returns `false` if that has left out the `sent` key.
    fn rotate(&mut self, sent: Option<u32>, time: TimestampMs) -> bool {
        let Some(sent) = sent else { return true };
        if time >= self.time {
            *self = Self { id: Some(sent), time };
        }
        self.id == Some(sent)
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
        assert!(check(&mut server, &[write(&mut app), Count]));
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
    fn a_retry_is_superseded_only_by_a_later_publish() {
        let mut app = App::new(Protocol::X3dh, TimestampMs(1), 1);
        let [early, late] = [1, 2].map(|time| {
            let keys = PublishKeys { time: TimestampMs(time), ..app.registration(1) };
            Request::Publish { keys: keys.into(), author: app.identity_key() }
        });

        // The reply to the first attempt is lost, but a count sees its keys.
        let mut server = State::default();
        let [_, counted, late_reply, retry_reply] =
            [&early, &Count, &late, &early].map(|request| server.apply(request, &[]));
        let replies = [retry_reply, counted, late_reply];
        assert_eq!(replies[0], Reply::Published { has_superseded_part: true });

        let requests = [early, Count, late];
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
