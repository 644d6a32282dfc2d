//! A sequential model of one device, and a check that concurrent requests are linearizable.
//!
//! The app gives each key an id of its own, so ids stand for keys here.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use anyhow::{Result, ensure};
use oncekey_api::keys::{KeyCounts, PoolCount, PreKey, PublishKeys, Published};
use oncekey_types::{PreKeyKind, key::IdentityKey};

#[derive(Clone)]
pub(super) enum Request {
    Publish(PublishKeys),
    Count,
    Fetch,
    Remove,
}

#[derive(PartialEq, Debug)]
pub(super) enum Reply {
    Published {
        added: u32,
        skipped: u32,
        pools: Levels,
    },
    Counted {
        identity: Option<IdentityKey>,
        signed_prekey: Option<u32>,
        pools: Levels,
    },
    /// The one-time prekeys, in the order of their kinds.
    Fetched(Vec<u32>),
    Removed,
    UnknownDevice,
}

type Levels = BTreeMap<PreKeyKind, Level>;

#[derive(PartialEq, Debug)]
pub(super) struct Level {
    count: usize,
    last_resort: Option<u32>,
}

impl Reply {
    pub(super) fn published(reply: &Published) -> Self {
        Self::Published { added: reply.added, skipped: reply.skipped, pools: levels(&reply.pools) }
    }

    pub(super) fn counted(reply: KeyCounts) -> Self {
        Self::Counted {
            identity: Some(reply.identity_key),
            signed_prekey: reply.signed_prekey.map(|id| id.0),
            pools: levels(&reply.pools),
        }
    }
}

fn levels(pools: &[PoolCount]) -> Levels {
    let level = |pool: &PoolCount| Level {
        count: pool.count as usize,
        last_resort: pool.last_resort.map(|id| id.0),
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
        let open: Vec<_> = requests.iter().zip(replies).collect();
        let mut found = Vec::new();
        for state in &self.states {
            state.linearize(&open, &mut found);
        }

        let mut state = self.states[0].clone();
        let in_order: Vec<_> = requests.iter().map(|request| state.apply(request)).collect();
        ensure!(
            !found.is_empty(),
            "no order of the requests explains {replies:?}; one order would give {in_order:?}"
        );
        self.states = found;
        Ok(())
    }
}

#[derive(Clone, PartialEq, Default)]
struct State {
    device: Device,
    /// All keys that were ever published.
    known: BTreeSet<u32>,
}

#[derive(Clone, PartialEq, Default)]
struct Device {
    /// `None` while the device is not registered.
    identity: Option<IdentityKey>,
    signed_prekey: Option<u32>,
    pools: BTreeMap<PreKeyKind, Pool>,
}

#[derive(Clone, PartialEq, Default)]
struct Pool {
    waiting: VecDeque<u32>,
    last_resort: Option<u32>,
}

impl State {
    /// Adds to `found` the state after each order in which the `open` requests get their replies.
    fn linearize(&self, open: &[(&Request, &Reply)], found: &mut Vec<Self>) {
        if open.is_empty() && !found.contains(self) {
            found.push(self.clone());
        }
        for first in 0..open.len() {
            let mut rest = open.to_vec();
            let (request, reply) = rest.remove(first);
            let mut next = self.clone();
            if next.apply(request) == *reply {
                next.linearize(&rest, found);
            }
        }
    }

    fn apply(&mut self, request: &Request) -> Reply {
        let device = &mut self.device;
        match request {
            Request::Publish(keys) => self.publish(keys),
            Request::Remove => {
                *device = Device::default();
                Reply::Removed
            }
            _ if device.identity.is_none() => Reply::UnknownDevice,
            Request::Count => Reply::Counted {
                identity: device.identity.clone(),
                signed_prekey: device.signed_prekey,
                pools: device.levels(),
            },
            Request::Fetch => {
                let pools = device.pools.values_mut();
                Reply::Fetched(pools.filter_map(|pool| pool.waiting.pop_front()).collect())
            }
        }
    }

    fn publish(&mut self, keys: &PublishKeys) -> Reply {
        let Self { device, known } = self;
        if keys.identity_key.is_some() && keys.identity_key != device.identity {
            *device = Device { identity: keys.identity_key.clone(), ..Device::default() };
        }
        rotate(&mut device.signed_prekey, keys.signed_prekey.as_ref(), known);

        let mut added = 0;
        let mut skipped = 0;
        for upload in &keys.pools {
            let pool = device.pools.entry(upload.kind).or_default();
            rotate(&mut pool.last_resort, upload.last_resort.as_ref(), known);
            let dropped = if upload.replace { pool.waiting.split_off(0) } else { VecDeque::new() };
            for id in upload.one_time_prekeys.iter().filter_map(|prekey| prekey.id) {
                let is_new = known.insert(id);
                added += u32::from(is_new);
                skipped += u32::from(!is_new);
                if is_new || dropped.contains(&id) {
                    pool.waiting.push_back(id);
                }
            }
        }
        Reply::Published { added, skipped, pools: device.levels() }
    }
}

impl Device {
    fn levels(&self) -> Levels {
        let level =
            |pool: &Pool| Level { count: pool.waiting.len(), last_resort: pool.last_resort };
        self.pools.iter().map(|(kind, pool)| (*kind, level(pool))).collect()
    }
}

/// A rotation never goes back to an earlier key, but a new installation may begin with one.
fn rotate(current: &mut Option<u32>, sent: Option<&PreKey>, known: &mut BTreeSet<u32>) {
    let Some(id) = sent.and_then(|prekey| prekey.id) else { return };
    let is_new = known.insert(id);
    if is_new || current.is_none() {
        *current = Some(id);
    }
}

#[cfg(test)]
mod tests {
    use oncekey_types::TimestampMs;

    use super::{
        Request::{Count, Fetch, Publish, Remove},
        *,
    };
    use crate::backends::{App, Protocol};

    /// Changes the state of a server after a write, given its state before that write.
    type Fault = fn(&mut Device, Device);

    /// Whether the checker accepts a server that has this `fault` at the `write`.
    fn is_accepted(write: fn(&mut App) -> Request, fault: Fault) -> bool {
        let mut app = App::new(Protocol::Pqxdh, TimestampMs(0), 1);
        let mut server = State::default();
        let mut checker = Checker::new();
        let mut check = |server: &mut State, requests: &[Request]| {
            // This server gets concurrent requests in reverse.
            let mut replies = Vec::from_iter(requests.iter().rev().map(|last| server.apply(last)));
            replies.reverse();
            checker.check(requests, &replies).is_ok()
        };
        assert!(check(&mut server, &[Publish(app.registration(3))]));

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
            device.pools.values_mut().for_each(|pool| pool.waiting.truncate(2));
        };
        assert_found(|_| Fetch, takes_last_key);
    }

    #[test]
    fn a_lost_or_partial_publish_is_found() {
        let publish = |app: &mut App| Publish(app.registration(2));
        assert_found(publish, |device, before| *device = before);
        assert_found(publish, |device, mut before| device.pools.extend(before.pools.pop_last()));
    }

    #[test]
    fn an_undone_rotation_or_removal_is_found() {
        let rotation = |app: &mut App| Publish(app.registration(0));
        assert_found(rotation, |device, before| device.signed_prekey = before.signed_prekey);
        assert_found(rotation, |device, before| device.pools = before.pools);
        assert_found(|_| Remove, |device, before| *device = before);
    }
}
