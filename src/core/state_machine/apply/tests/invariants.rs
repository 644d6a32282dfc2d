//! Invariants, checked after every batch without the model.

use std::collections::{BTreeMap, BTreeSet};

use oncekey_types::{
    ByteString, HashRange, IdempotencyKey, TimestampMs, UserHash, UserId, key::IdentityKind,
};

use crate::{
    apply::{Bounds, used_keys::tag},
    command::Command,
    digest,
    fuzzing::record_again,
    outcome::{OneTimePreKeyResult, Outcome},
    record::{
        Key, Kind, Value,
        account::{Account, AccountRecordKey, DeviceEntry, DeviceListKey},
        callers::CallerOverflowKey,
        device::DeviceKey,
        idempotency::{IdempotencyRecord, IdempotencyRecordKey},
        ingest::PendingIngestKey,
        meta::{Meta, MetaKey},
        pool::{PreKeyChunkKey, chunk_keys},
        pool_index::PoolIndexKey,
        scan::{self, user_in},
        tlog::QueuedNameKey,
        used_keys::{AccountTag, Role, UnsweptKey, UsedKeyKey},
    },
    retry::Issued,
    snapshot::{Content, Reader, Writer},
    state::{MemoryState, Record, StateRead, StateScan},
    sweep,
};

/// What a cluster has done so far. A restore takes it back to the time of the backup.
#[derive(Clone, Debug, Default)]
pub(super) struct History {
    /// The one-time prekeys that were handed out for the current owner of each name.
    issued: BTreeMap<UserId, BTreeSet<ByteString>>,
    erasures: Vec<(UserId, IdempotencyKey)>,
    time: TimestampMs,
}

impl History {
    /// Checks that no key is handed out twice for a user, by whatever device, kind or id.
    pub(super) fn record(&mut self, command: &Command, outcome: &Outcome) {
        match (command, outcome) {
            (Command::Fetch(fetch), Outcome::Fetched(fetched)) if !fetched.repeated => {
                let issued = self.issued.entry(fetch.user.clone()).or_default();
                let results = fetched.bundles.iter().flat_map(|bundle| &bundle.one_time_prekeys);
                for (_, result) in results {
                    if let OneTimePreKeyResult::Issued(prekey) = result {
                        assert!(issued.insert(prekey.key.clone()), "{prekey:?} was issued twice");
                    }
                }
            }
            (Command::Erase(erase) | Command::EraseAt(erase, _), Outcome::Erased { .. }) => {
                let erasure = (erase.user.clone(), erase.idempotency_key.clone());
                if !self.erasures.contains(&erasure) {
                    self.erasures.push(erasure);
                    self.issued.remove(&erase.user);
                }
            }
            _ => {}
        }
    }

    pub(super) fn restored(&self) -> Self {
        Self { time: TimestampMs(0), ..self.clone() }
    }

    pub(super) fn time_never_falls(&mut self, first_shard: &MemoryState) {
        let time = meta(first_shard).time;
        assert!(time >= self.time, "log time fell from {} to {time}", self.time);
        self.time = time;
    }
}

/// `state` must not contain records of users who have moved to another shard.
pub(super) fn check_records(state: &MemoryState, bounds: &Bounds) {
    every_record_belongs_to_an_account(state);
    each_waiting_key_is_in_its_index_and_is_used(state);
    each_used_key_has_an_account_or_will_be_swept(state);
    entries_agree_with_their_devices_and_the_list(state);
    the_idempotency_records_form_a_queue(state, bounds);
    the_buckets_in_a_record_are_unique_and_bounded(state, bounds);
    only_a_running_ingest_has_pending_parts(state);
}

/// Every record is encoded in the one valid way, and its key has exactly its parts.
pub(super) fn every_record_is_well_formed(state: &MemoryState) {
    for (key, value) in state.records() {
        assert_eq!(record_again(key, value).as_deref(), Some(value), "{key:?}");
        let longer = [key, &[0]].concat();
        for other in [&key[..key.len() - 1], &longer] {
            assert_eq!(record_again(other, value), None, "{other:?}");
        }
    }
}

/// The name of `user` is in no record, unless the user has moved in a split that the shard has not
/// finished.
pub(super) fn name_is_in_no_record(state: &MemoryState, user: &UserId) {
    let released = meta(state).ownership.released();
    let has_name =
        |bytes: &[u8]| bytes.windows(user.as_bytes().len()).any(|window| window == user.as_bytes());
    for (key, value) in state.records() {
        let is_released = scan::hash_in(key).is_some_and(|hash| released.contains(hash));
        assert!(is_released || !has_name(key) && !has_name(value), "{:?}", Kind::of(key));
    }
}

/// The used keys of the current owner of a name.
pub(super) fn used_keys(state: &MemoryState, user: &UserId) -> BTreeMap<digest::PreKeyTag, Role> {
    let Some(account) = read(state, &AccountRecordKey(user)) else { return BTreeMap::new() };
    let tags = of_kind(state, Kind::UsedKey).into_iter();
    let tags = tags.map(|key| digest::PreKeyTag(*key.last_chunk().unwrap()));
    tags.filter_map(|tag| Some((tag, read(state, &UsedKeyKey(account.tag(user), tag))?))).collect()
}

fn each_waiting_key_is_in_its_index_and_is_used(state: &MemoryState) {
    for (user, account) in accounts(state) {
        let mut tags = BTreeSet::new();
        for DeviceEntry { device, installation, pools, .. } in &account.devices {
            for pool in pools {
                let index = read(state, &PoolIndexKey(&user, *device, pool.kind));
                let waiting = index.unwrap_or_default().take_waiting(pool).expect("enough keys");

                for (position, indexed) in (pool.head..).zip(waiting) {
                    let chunk = PreKeyChunkKey::at(&user, *installation, pool.kind, position);
                    let chunk = read(state, &chunk).expect("a chunk");
                    let prekey = &chunk.keys[(position % chunk_keys(pool.kind)) as usize];
                    let stored = (prekey.id, tag(pool.kind, prekey), chunk.expires);
                    assert_eq!((indexed.id, indexed.tag, indexed.expires), stored);

                    let role = read(state, &UsedKeyKey(account.tag(&user), indexed.tag));
                    assert_eq!(role, Some(Role::OneTime), "{prekey:?} waits");
                    assert!(tags.insert(indexed.tag), "{prekey:?} waits twice");
                }
            }
        }
    }
}

/// So once no sweep is due, nothing is left of the used keys of erased accounts.
fn each_used_key_has_an_account_or_will_be_swept(state: &MemoryState) {
    let mark_of = |key: &[u8]| UnsweptKey(AccountTag::in_key(key).unwrap()).to_bytes();
    let marks = of_kind(state, Kind::Unswept);
    let live = accounts(state).into_iter();
    let live =
        Vec::from_iter(live.map(|(user, account)| UnsweptKey(account.tag(&user)).to_bytes()));

    assert!(live.iter().all(|mark| !marks.contains(mark)), "a live account would be swept");
    for mark in of_kind(state, Kind::UsedKey).iter().map(|key| mark_of(key)) {
        assert!(live.contains(&mark) || marks.contains(&mark), "a used key would stay for ever");
    }

    let Meta { ownership, ingest, origin, .. } = meta(state);
    let is_owned = |mark: &Vec<u8>| ownership.owned.contains(scan::hash_in(mark).unwrap());
    if marks.iter().any(is_owned) && ingest.is_none() && !origin.is_being_restored() {
        assert!(sweep::is_due(state).unwrap(), "an erased account would never be swept");
    }
}

fn every_record_belongs_to_an_account(state: &MemoryState) {
    let mut indexes = BTreeSet::new();
    let mut owned: BTreeSet<Vec<u8>> = BTreeSet::new();
    for (user, account) in accounts(state) {
        for &DeviceEntry { device, installation, ref pools, .. } in &account.devices {
            owned.insert(DeviceKey(&user, device).to_bytes());
            for pool in pools {
                indexes.insert(PoolIndexKey(&user, device, pool.kind).to_bytes());
                let user = digest::user(&user);
                let kind = pool.kind;
                owned.extend(
                    pool.chunks().map(|number| {
                        PreKeyChunkKey { user, installation, kind, number }.to_bytes()
                    }),
                );
            }
        }
        if account.list.is_some() {
            owned.insert(DeviceListKey(&user).to_bytes());
        }
        let queued = |number| QueuedNameKey(UserHash::of(&user), number).to_bytes();
        owned.extend(account.tlog_number.map(queued));
        if account.overflow_full_at.is_some() {
            owned.insert(CallerOverflowKey(&user).to_bytes());
        }
    }
    let has_pool = |index| indexes.contains(index);
    assert!(of_kind(state, Kind::PoolIndex).iter().all(has_pool), "an index without a pool");

    // Those whose last key was taken are deleted with the idempotency record.
    let records = idempotency_records(state);
    let kept = meta(state).ownership.kept();
    // An erasure has deleted those of earlier owners, so only the chain of fetches of the current
    // account counts.
    let has_fetched =
        |(user, account): (UserId, Account)| account.last_fetch.map(|_| digest::user(&user));
    let mut chains: Vec<_> = accounts(state).into_iter().filter_map(has_fetched).collect();
    for taken in records.iter().flat_map(|record| &record.taken).rev() {
        let user = taken.params.user;
        let hash = UserHash(u32::from_be_bytes(*user.0.first_chunk().unwrap()));

        let has_key = taken.issued.iter().any(Issued::has_key);
        if !(has_key && kept.contains(hash) && chains.contains(&user)) {
            continue;
        }
        if taken.previous.is_none() {
            chains.retain(|other| *other != user);
        }
        for issued in &taken.issued {
            for &(kind, ref result) in &issued.one_time_prekeys {
                if let OneTimePreKeyResult::Issued(position) = *result
                    && position % chunk_keys(kind) == chunk_keys(kind) - 1
                {
                    let installation = issued.installation;
                    let number = position / chunk_keys(kind);
                    owned.insert(PreKeyChunkKey { user, installation, kind, number }.to_bytes());
                }
            }
        }
    }
    for key in of_kind(state, Kind::FormerDevices) {
        assert!(read(state, &AccountRecordKey(&user_in(&key).expect("a user"))).is_some());
    }
    let kinds =
        [Kind::DeviceList, Kind::Device, Kind::PreKeyChunk, Kind::CallerOverflow, Kind::QueuedName];
    let found: BTreeSet<Vec<u8>> =
        kinds.into_iter().flat_map(|kind| of_kind(state, kind)).collect();
    assert_eq!(found, owned, "records without an account, or missing records");
}

fn entries_agree_with_their_devices_and_the_list(state: &MemoryState) {
    for (user, account) in accounts(state) {
        let list = read(state, &DeviceListKey(&user));
        for entry in &account.devices {
            let record = read(state, &DeviceKey(&user, entry.device)).expect("a device");
            let is_listed = list.as_ref().is_none_or(|list| {
                list.has(entry.device, &record.info.identity_key, &record.authentication_key)
            });
            assert_eq!(entry.is_listed, is_listed, "{user:?}: {entry:?}");
            let needs_none = record.info.identity_key.kind == IdentityKind::Opaque;
            let expires =
                record.info.signed_prekey.map_or(if needs_none { u64::MAX } else { 0 }, |signed| {
                    signed.expires.map_or(u64::MAX, |time| time.0)
                });
            assert_eq!(entry.signed_prekey_expires.0, expires, "{user:?}: {entry:?}");
        }
    }
}

fn the_idempotency_records_form_a_queue(state: &MemoryState, bounds: &Bounds) {
    let queue = meta(state).idempotency_queue;
    let records = idempotency_records(state);
    assert!(records.first().is_none_or(|first| Some(first.expires) == queue.expires));
    assert!(records.iter().all(|record| record.tags.len() == record.taken.len()));
    let fetches: usize = records.iter().map(IdempotencyRecord::requests).sum();
    assert_eq!(fetches as u64, queue.requests, "{queue:?}");
    assert!(queue.requests <= bounds.idempotent_fetches, "{fetches} fetches");
    let queued: Vec<_> =
        (queue.head..queue.tail).map(|number| IdempotencyRecordKey(number).to_bytes()).collect();
    assert_eq!(of_kind(state, Kind::Idempotency), queued, "a record would never expire");
}

fn the_buckets_in_a_record_are_unique_and_bounded(state: &MemoryState, bounds: &Bounds) {
    for (user, account) in accounts(state) {
        let overflow = read(state, &CallerOverflowKey(&user)).unwrap_or_default();
        for (buckets, max) in
            [(account.callers, bounds.callers_in_account), (overflow.0, bounds.callers_in_overflow)]
        {
            let callers: BTreeSet<_> = buckets.iter().map(|bucket| bucket.caller.0).collect();
            assert_eq!(callers.len(), buckets.len(), "{user:?}: {buckets:?}");
            assert!(callers.len() <= max, "{user:?}: {} buckets", callers.len());
        }
    }
}

fn only_a_running_ingest_has_pending_parts(state: &MemoryState) {
    let parts = 0..meta(state).ingest.map_or(0, |ingest| ingest.parts);
    let keys: Vec<_> = parts.map(|part| PendingIngestKey(part).to_bytes()).collect();
    assert_eq!(of_kind(state, Kind::PendingIngest), keys);
}

/// Oldest first.
fn idempotency_records(state: &MemoryState) -> Vec<IdempotencyRecord> {
    let queue = meta(state).idempotency_queue;
    let read = |number| read(state, &IdempotencyRecordKey(number)).expect("no gaps");
    (queue.head..queue.tail).map(read).collect()
}

fn meta(state: &MemoryState) -> Meta {
    read(state, &MetaKey).unwrap_or_default()
}

fn accounts(state: &MemoryState) -> Vec<(UserId, Account)> {
    let keys = of_kind(state, Kind::Account);
    let users = keys.iter().map(|key| user_in(key).expect("a user"));
    users.map(|user| (user.clone(), read(state, &AccountRecordKey(&user)).unwrap())).collect()
}

/// The keys of one `kind`, without those of users whose ingest is still running.
fn of_kind(state: &MemoryState, kind: Kind) -> Vec<Vec<u8>> {
    let Meta { ingest, ownership, .. } = meta(state);
    let end = ingest.map_or(HashRange::ALL.end, |_| ownership.owned.end);
    let keys = scan::keys(kind, HashRange { start: 0, end });
    let records = state.range(&keys.start, &keys.end, usize::MAX).unwrap();
    records.into_iter().map(|(key, _)| key).collect()
}

pub(super) fn read<K: Key>(state: &MemoryState, key: &K) -> Option<K::Value> {
    let value = state.get(&key.to_bytes()).expect("memory does not fail");
    value.map(|value| K::Value::from_bytes(&value).expect("a valid record"))
}

pub(super) fn through_snapshot(state: &MemoryState) -> MemoryState {
    records_in(
        state,
        Writer::snapshot(state, crate::Checksum::of(state).unwrap()).unwrap(),
        Content::Snapshot,
    )
    .into_iter()
    .collect()
}

/// The records that a reader gets from `writer`.
pub(super) fn records_in(state: &MemoryState, mut writer: Writer, content: Content) -> Vec<Record> {
    let mut reader = Reader::of(content);
    let mut records = Vec::new();
    while let Some(chunk) = writer.next_chunk(state).unwrap() {
        records.extend(reader.push(&chunk).unwrap());
    }
    assert_eq!(reader.finish().unwrap(), records.len() as u64);
    records
}
