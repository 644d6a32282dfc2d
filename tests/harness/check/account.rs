//! One account as a correct cluster keeps it.
//!
//! Pools are first in, first out. A publish takes effect once, and undoes no write with a later
//! time. A one-time prekey may be withheld at any time, because limits on callers are not modelled.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    rc::Rc,
};

use oncekey_types::{DeviceId, InstallationId, PreKeyKind, TimestampMs};

use crate::history::record::{
    Bundle, Call, Counts, Digest, Issue, Opk, Outcome, Publish, Spk, Upload,
};

#[derive(Clone, Debug, Default)]
pub(super) struct Account<'a> {
    /// If set, the bundles of all other devices are ignored.
    only: Option<DeviceId>,
    devices: BTreeMap<DeviceId, Device<'a>>,
    /// The last installation that a bundle has shown of each device that was removed or replaced.
    former: BTreeMap<DeviceId, InstallationId>,
    /// The time of the latest removal of each device.
    removed: BTreeMap<DeviceId, TimestampMs>,
    /// The devices that are removed at some time. The answer to a retry may lack them.
    removals: BTreeSet<DeviceId>,
}

#[derive(Clone, Debug)]
struct Device<'a> {
    /// Unknown until a bundle shows it.
    installation: Option<InstallationId>,
    identity: Digest,
    /// The time of the publish that has registered it.
    installed: TimestampMs,
    spk: Spk,
    /// The time of the publish that has brought `spk`.
    rotated: TimestampMs,
    /// The time of the latest replacement of each pool.
    replaced: BTreeMap<PreKeyKind, TimestampMs>,
    /// The times of all its publishes. The search copies accounts often, so they share this set.
    published: Rc<BTreeSet<TimestampMs>>,
    /// What is left of each upload, by kind. None if a fetch took something unknown.
    pools: Option<BTreeMap<PreKeyKind, VecDeque<Waiting<'a>>>>,
}

/// The keys of one publish that still wait in a pool.
#[derive(Clone, Debug)]
struct Waiting<'a> {
    time: TimestampMs,
    opks: &'a [Opk],
}

impl<'a> Account<'a> {
    /// A new account, or the part of it that belongs to `only` one device.
    pub(super) fn new(only: Option<DeviceId>, removals: BTreeSet<DeviceId>) -> Self {
        Self { only, removals, ..Self::default() }
    }

    /// Carries out `call`, and says whether that changed anything. Fails when a correct cluster
    /// does not give this `answer` now. Only a write may come without one.
    pub(super) fn apply(
        &mut self,
        call: &'a Call,
        answer: Option<&Outcome>,
    ) -> Result<bool, String> {
        match (call, answer) {
            (Call::Fetch { devices, kinds, .. }, Some(Outcome::Fetched { bundles, .. })) => {
                let only = self.only;
                let counts = |device: &DeviceId| only.is_none_or(|only| only == *device);
                let is_gone = |device: &DeviceId| {
                    self.removals.contains(device)
                        && bundles.iter().all(|bundle| bundle.device != *device)
                };
                let all = || self.devices.keys().copied().collect();
                let wanted = devices.clone().unwrap_or_else(all).into_iter().filter(counts);
                let (gone, wanted): (Vec<_>, Vec<_>) = wanted.partition(is_gone);
                let wanted = wanted
                    .into_iter()
                    .flat_map(|device| kinds.iter().map(move |kind| (device, *kind)));
                let is_unexplained = only.is_none() && bundles.is_empty() && gone.is_empty();
                let bundles = bundles.iter().filter(|bundle| counts(&bundle.device));
                if is_unexplained
                    || !wanted.eq(bundles.clone().map(|bundle| (bundle.device, bundle.kind)))
                {
                    return Err("it got the bundles of other devices or kinds".to_owned());
                }
                let mut is_changed = !gone.is_empty();
                for device in gone {
                    // What the first attempt took is unknown.
                    self.device(device)?.pools = None;
                }
                for bundle in bundles {
                    is_changed |= self.hand_out(bundle)?;
                }
                Ok(is_changed)
            }
            (
                Call::Count { device, .. },
                Some(Outcome::Counted { identity, spk, last_write, counts, ids, .. }),
            ) => {
                let device = self.device(*device)?;
                expect("identity key", &device.identity, identity)?;
                expect("signed prekey", &device.spk.0, spk)?;
                expect("last write", &device.published.last(), &Some(last_write))?;
                for (kind, ids) in ids {
                    let ids = ids.iter().flat_map(|(first, last)| first.0..=last.0);
                    if device.keys(*kind).is_some_and(|keys| !ids.eq(keys.map(|opk| opk.0.0))) {
                        return Err("it found other ids in the pool".to_owned());
                    }
                }
                device.expect_counts(counts)?;
                Ok(false)
            }
            (Call::Lookup { .. }, Some(Outcome::LookedUp { devices, .. })) => {
                let mut shown = devices.clone();
                shown.retain(|device, _| self.only.is_none_or(|only| only == *device));
                let stored = self.devices.iter().map(|(id, device)| (*id, device.identity));
                expect("list of identity keys", &stored.collect(), &shown)?;
                Ok(false)
            }
            (Call::Remove { device, time, .. }, _) => self.remove(*device, *time),
            (Call::Publish(publish), None) => Ok(self.publish(publish)?.is_some()),
            (Call::Publish(publish), Some(Outcome::Published { added, counts, .. })) => {
                let new = self.publish(publish)?;
                expect("number of added keys", &new.unwrap_or(0), &(*added as usize))?;
                self.device(publish.device)?.expect_counts(counts)?;
                Ok(new.is_some())
            }
            _ => Err(format!("{answer:?} is no answer")),
        }
    }

    /// Returns the number of keys that `publish` adds, or `None` if it is a retry.
    fn publish(&mut self, publish: &'a Publish) -> Result<Option<usize>, String> {
        let Publish { device: id, time, identity, spk, .. } = *publish;
        if self.removed.get(&id).is_some_and(|removed| time <= *removed) {
            return Err("it undoes a later removal".to_owned());
        }

        let stored = self.devices.get(&id);
        if stored.is_none_or(|stored| stored.identity != identity) {
            if stored.is_some_and(|stored| time <= stored.installed) {
                return Err("it undoes a later installation".to_owned());
            }
            let spk = spk.ok_or_else(|| format!("device {id} is not registered"))?;
            self.discard(id);
            self.devices.insert(id, Device::new(identity, spk, time));
        }
        Ok(self.device(id)?.publish(publish))
    }

    fn remove(&mut self, id: DeviceId, time: TimestampMs) -> Result<bool, String> {
        let stored = self.devices.get(&id);
        if stored.is_some_and(|stored| time < stored.installed) {
            return Err("it undoes a later installation".to_owned());
        }

        let removed = self.removed.entry(id).or_default();
        let is_changed = stored.is_some() || *removed < time;
        *removed = time.max(*removed);
        self.discard(id);
        Ok(is_changed)
    }

    /// Hands out `bundle`, and says whether that changed anything.
    fn hand_out(&mut self, bundle: &Bundle) -> Result<bool, String> {
        let former = self.former.get(&bundle.device).copied();
        let is_ever_removed = self.removals.contains(&bundle.device);
        let device = self.device(bundle.device)?;

        let may_be_later = match device.installation {
            Some(installation) => installation < bundle.installation,
            None => device.identity != bundle.identity || is_ever_removed,
        };
        if may_be_later && bundle.opk == Issue::Withheld {
            // The answer to a retry after the device registered again. What the first attempt took
            // is unknown.
            device.pools = None;
            return Ok(true);
        }

        let is_first_bundle = device.installation.is_none();
        let installation = *device.installation.get_or_insert(bundle.installation);
        expect("installation", &installation, &bundle.installation)?;
        if Some(installation) <= former {
            return Err("the number of the installation does not grow".to_owned());
        }
        Ok(device.take(bundle)? || is_first_bundle)
    }

    fn discard(&mut self, id: DeviceId) {
        let installation = self.devices.remove(&id).and_then(|device| device.installation);
        self.former.extend(installation.map(|installation| (id, installation)));
    }

    fn device(&mut self, id: DeviceId) -> Result<&mut Device<'a>, String> {
        self.devices.get_mut(&id).ok_or_else(|| format!("device {id} is not registered"))
    }
}

impl<'a> Device<'a> {
    fn new(identity: Digest, spk: Spk, time: TimestampMs) -> Self {
        Self {
            installation: None,
            identity,
            installed: time,
            spk,
            rotated: time,
            replaced: BTreeMap::new(),
            published: Rc::default(),
            pools: Some(BTreeMap::new()),
        }
    }

    /// The keys in a pool, oldest first; none if they are unknown.
    fn keys(&self, kind: PreKeyKind) -> Option<impl Iterator<Item = &Opk>> {
        let uploads = self.pools.as_ref()?.get(&kind).into_iter().flatten();
        Some(uploads.flat_map(|upload| upload.opks))
    }

    fn expect_counts(&self, got: &Counts) -> Result<(), String> {
        let Some(pools) = &self.pools else { return Ok(()) };
        let count = |uploads: &VecDeque<Waiting<'_>>| {
            let count: usize = uploads.iter().map(|upload| upload.opks.len()).sum();
            u32::try_from(count).unwrap_or(u32::MAX)
        };
        let filled = pools.iter().filter(|(_, uploads)| !uploads.is_empty());
        expect("count", &filled.map(|(kind, uploads)| (*kind, count(uploads))).collect(), got)
    }

    /// Returns the number of keys that `publish` adds, or `None` if it is a retry.
    fn publish(&mut self, publish: &'a Publish) -> Option<usize> {
        let time = publish.time;
        if self.published.contains(&time) {
            return None;
        }
        Rc::make_mut(&mut self.published).insert(time);

        if let Some(spk) = publish.spk.filter(|_| time > self.rotated) {
            self.spk = spk;
            self.rotated = time;
        }
        Some(publish.pools.iter().map(|upload| self.upload(upload, time)).sum())
    }

    /// Returns the number of keys that `upload` adds.
    fn upload(&mut self, upload: &'a Upload, time: TimestampMs) -> usize {
        let Upload { kind, replace, ref opks } = *upload;
        let replaced = self.replaced.entry(kind).or_default();
        if time < *replaced {
            return 0;
        }
        if replace {
            *replaced = time;
        }

        if let Some(pools) = &mut self.pools {
            let uploads = pools.entry(kind).or_default();
            uploads.retain(|other| !replace || other.time > time);
            uploads.extend((!opks.is_empty()).then_some(Waiting { time, opks }));
        }
        opks.len()
    }

    /// Takes the key of `bundle`, and says whether the pool has changed.
    fn take(&mut self, bundle: &Bundle) -> Result<bool, String> {
        expect("identity key", &self.identity, &bundle.identity)?;
        // A repeated answer has the signed prekey of its own time.
        if bundle.spk.0 <= self.spk.0 {
            expect("signed prekey", &self.spk, &bundle.spk)?;
        }
        if bundle.opk == Issue::Withheld {
            return Ok(false);
        }
        let Some(pools) = &mut self.pools else { return Ok(true) };
        let uploads = pools.entry(bundle.kind).or_default();
        let oldest = uploads.front().and_then(|upload| upload.opks.first());
        expect(
            "one-time prekey",
            &oldest.map_or(Issue::Exhausted, |opk| Issue::Issued(*opk)),
            &bundle.opk,
        )?;
        let Some(upload) = uploads.front_mut() else { return Ok(false) };
        upload.opks = &upload.opks[1..];
        if upload.opks.is_empty() {
            uploads.pop_front();
        }
        Ok(true)
    }
}

fn expect<T: PartialEq + std::fmt::Debug>(what: &str, right: &T, got: &T) -> Result<(), String> {
    if right == got { Ok(()) } else { Err(format!("the {what} is {right:?}, it got {got:?}")) }
}
