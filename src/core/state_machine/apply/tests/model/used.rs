//! How the model refuses ids and public keys that were used before.

use std::collections::BTreeSet;

use super::*;

/// What a registration has uploaded of one kind, or what several have.
#[derive(Clone, Debug)]
pub(super) struct Uploads {
    pub(super) ids: BTreeSet<OneTimePreKeyId>,
    /// The position of its first key among those of the user; `None` if that was before a restore.
    pub(super) since: Option<usize>,
    pub(super) filled: u32,
    pub(super) count: u32,
}

/// A public key, with its place in its write and its id.
pub(super) type Key = (PreKeyRef, Option<OneTimePreKeyId>, ByteString);

pub(super) fn one_time(keys: &[OneTimePreKey]) -> Vec<Key> {
    let keys = keys.iter().enumerate().map(|(place, key)| (PreKeyRef::OneTimePreKey(place), key));
    keys.map(|(item, key)| (item, Some(key.id), key.key.clone())).collect()
}

pub(super) fn signed(signed: &SignedPreKey) -> Vec<Key> {
    let kem = signed.kem.iter().map(|kem| (PreKeyRef::KemPreKey, kem.id, kem.key.clone()));
    [(PreKeyRef::SignedPreKey, None, signed.key.clone())].into_iter().chain(kem).collect()
}

fn is_signed(item: PreKeyRef) -> bool {
    matches!(item, PreKeyRef::SignedPreKey | PreKeyRef::KemPreKey)
}

/// Identifies an installation among those that had the same device id.
pub(super) fn installation(register: &Register) -> Vec<u8> {
    [&owner(register)[..], &register.authentication_key.0].concat()
}

fn owner(register: &Register) -> Vec<u8> {
    [&register.device.0.to_be_bytes()[..], &register.info.identity_key.key.0].concat()
}

impl Device {
    /// Notes `keys` of one kind, which are in their pool already. The user has uploaded so many
    /// keys `before` them.
    pub(super) fn note(&mut self, kind: PreKeyKind, keys: &[Key], before: usize) {
        let filled = self.pool(kind).len() as u32;
        let new = Uploads { ids: BTreeSet::new(), since: Some(before), filled: 0, count: 0 };
        let uploads = self.uploads.entry(kind).or_insert(new);
        uploads.ids.extend(keys.iter().filter_map(|(_, id, _)| *id));
        if !keys.is_empty() {
            uploads.filled = filled;
            uploads.count += 1;
        }
    }

    /// The keys that every sender gets.
    pub(super) fn reusable(&self) -> Vec<ByteString> {
        signed(&self.signed).into_iter().map(|(.., key)| key).collect()
    }
}

impl User {
    pub(super) fn remember(&mut self, gone: &Device) {
        self.account_key_reset.take_if(|reset| reset.registration == gone.registration());
        let seq = self.former_seqs.entry(installation(&gone.register)).or_insert(Seq(0));
        *seq = Seq(gone.seq()).max(*seq);
        for (kind, uploads) in &gone.uploads {
            let all =
                self.former_ids.entry((owner(&gone.register), *kind)).or_insert(uploads.clone());
            all.ids.extend(&uploads.ids);
            all.since = all.since.min(uploads.since);
        }
    }

    /// The position of the oldest key that is still recognized.
    fn recognized_from(&self, bounds: &Bounds) -> usize {
        let size = bounds.used_keys as usize;
        (self.uploaded.len() / size).saturating_sub(7) * size
    }

    /// Refuses public keys that are among the last ones uploaded. There is no `device` in a
    /// registration.
    pub(super) fn check_unused(
        &self,
        device: Option<&Device>,
        keys: &[Key],
        bounds: &Bounds,
    ) -> Result<(), Refusal> {
        let known = &self.uploaded[self.recognized_from(bounds)..];
        let is_used = |(place, (item, _, key)): &(usize, &Key)| {
            let may_stay = |earlier| device.is_none() && is_signed(*item) && is_signed(earlier);
            known.iter().any(|(earlier, _, other)| other == key && !may_stay(*earlier))
                || self.erased_prekeys.contains(key)
                || keys[..*place].iter().any(|(.., other)| other == key)
                || device.is_some_and(|device| device.reusable().contains(key))
        };
        let used: Vec<_> = keys.iter().enumerate().filter(is_used).map(|(_, key)| key).collect();
        let ids = used.iter().filter_map(|(_, id, _)| *id).collect();
        used.first().map_or(Ok(()), |&&(item, ..)| Err(Refusal::KeysReused { item, ids }))
    }

    /// Refuses the ids of new `keys` of the device that has this `register`.
    pub(super) fn check_ids(
        &self,
        (register, device): (&Register, Option<&Device>),
        (kind, keys): (PreKeyKind, &[Key]),
        bounds: &Bounds,
    ) -> Result<(), Refusal> {
        let is_recognized = |uploads: &Uploads| uploads.since >= Some(self.recognized_from(bounds));
        let former =
            self.former_ids.get(&(owner(register), kind)).filter(|former| !is_recognized(former));
        let own = device.and_then(|device| device.uploads.get(&kind));
        let ids: Vec<_> = keys.iter().filter_map(|(_, id, _)| *id).collect();
        let clash = |place: usize| {
            let id = ids[place];
            if ids[..place].contains(&id) {
                Some(IdConflict::Repeated)
            } else if own.is_some_and(|own| own.ids.contains(&id)) {
                Some(IdConflict::Used)
            } else {
                former.filter(|former| former.ids.contains(&id)).map(|_| IdConflict::UsedByFormer)
            }
        };
        let clashes: Vec<_> =
            (0..ids.len()).filter_map(|position| Some((position, clash(position)?))).collect();
        let Some(&(first, clash)) = clashes.first() else { return Ok(()) };
        let is_taken =
            |id| ids.contains(&id) || own.iter().chain(&former).any(|used| used.ids.contains(&id));
        let has_room =
            |from: &u32| (1..=bounds.pool).all(|step| !is_taken(OneTimePreKeyId(from + step)));
        let highest = OneTimePreKeyId((ids[first].0..).find(has_room).expect("few are taken"));
        let conflicts = clashes.iter().map(|(place, _)| ids[*place]).collect();
        Err(Refusal::PreKeyIdsUsed {
            kind,
            item: keys[first].0,
            id: ids[first],
            clash,
            conflicts,
            highest,
        })
    }
}
