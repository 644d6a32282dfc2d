//! Queries: the reads of a shard.
//!
//! A query reads several records, so `state` must not change meanwhile: pass a consistent view.

use oncekey_tlog::Hash;
use oncekey_types::{
    AccessKeyHash, AnyDeviceId, ByteString, Epoch, HashRange, OneTimePreKeyId, Seq, ShardId,
    TimestampMs, UnixSeconds, UserHash, UserId,
};
use serde::{Deserialize, Serialize};

pub use crate::apply::{dry_run::DryRun, import::RegisteredDevice};
use crate::{
    ApplyFault, ClusterVersion,
    apply::{dry_run, inspect, pool_summary, tlog},
    command::Fetch,
    inspection::{Inspect, Inspection},
    outcome::{
        DeviceSummary, DeviceView, Outcome, PeekedBundles, PoolSummary, ShardMeta, TlogHead,
        TlogProof, TlogQueued, UserView,
    },
    record::{
        Key, Kind, Value,
        account::{Account, AccountRecordKey, DeviceEntry, DeviceListKey},
        callers::CallerOverflowKey,
        count::{NetCount, NetCountKey},
        device::{Device, DeviceKey},
        meta::{Meta, MetaKey},
        missing,
        pool::PreKeyChunkKey,
        pool_index::PoolIndexKey,
    },
    state::StateRead,
};

/// A read of one shard.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Query {
    /// A user's devices and device list.
    User { user: UserId },
    /// Bundles without one-time prekeys, for when the shard has no quorum.
    Peek {
        user: UserId,
        /// The devices; `None` for all.
        devices: Option<Vec<AnyDeviceId>>,
    },
    /// A read of the transparency log, which is in the first shard, or of any shard's queue for
    /// that log.
    Tlog(ShardId, TlogQuery),
    /// How many keys a device has left. The server also makes the device's events from it.
    Summary { user: UserId, device: AnyDeviceId, now: UnixSeconds, list: Listing },
    /// The shard's range of users and its origin.
    Meta(ShardId),
    /// The outcome that a publish would have. It changes nothing.
    DryRun(Box<DryRun>),
    /// The hash of a user's access key. It reads one record, whether the user exists or not.
    AccessKey { user: UserId },
    /// Everything that decides what a fetch of a user would get. It changes nothing.
    Inspect(Box<Inspect>),
    /// The same as `DryRun`, by the rules of at least this cluster version, which an idle shard may
    /// not have heard of. It needs [`ClusterVersion::SECOND`].
    DryRunUnder(Box<DryRun>, ClusterVersion),
    /// The same as `User`, with the counts of each device. It needs [`ClusterVersion::SECOND`].
    CountedUser { user: UserId, now: UnixSeconds },
}

/// What a [`Query::Summary`] lists besides the counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Listing {
    /// The ids of the waiting one-time prekeys.
    pub ids: bool,
    /// The signed and last-resort prekeys.
    pub reusable_keys: bool,
}

impl Listing {
    pub const NOTHING: Self = Self { ids: false, reusable_keys: false };
    pub const IDS: Self = Self { ids: true, reusable_keys: false };
    pub const ALL: Self = Self { ids: true, reusable_keys: true };
}

impl Query {
    /// A read of the transparency log itself.
    pub fn tlog(query: TlogQuery) -> Self {
        Self::Tlog(ShardId::FIRST, query)
    }

    /// Returns the user whose shard must answer, or `None` for a query that names its shard.
    pub fn user(&self) -> Option<&UserId> {
        match self {
            Self::User { user }
            | Self::CountedUser { user, .. }
            | Self::AccessKey { user }
            | Self::Peek { user, .. }
            | Self::Summary { user, .. } => Some(user),
            Self::DryRun(dry_run) | Self::DryRunUnder(dry_run, _) => Some(&dry_run.publish.user),
            Self::Inspect(inspect) => Some(&inspect.user),
            Self::Tlog(..) | Self::Meta(_) => None,
        }
    }
}

/// A read of the transparency log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TlogQuery {
    /// The users at the first `limit` positions of the shard's queue.
    Queue { limit: usize },
    /// The published checkpoint.
    Checkpoint,
    /// The tree head that includes the unpublished entries, with a consistency proof from the size
    /// `old`.
    Head { old: u64 },
    /// What the published log says about the user with this label. `vrf` proves the label.
    Proof { label: Hash, vrf: ByteString },
    /// A tile (c2sp.org/tlog-tiles) of `width` hashes.
    Tile { epoch: Epoch, level: u8, index: u64, width: u64 },
    /// An entry bundle (c2sp.org/tlog-tiles) of `width` log entries.
    Entries { epoch: Epoch, index: u64, width: u64 },
}

/// The result of a [`Query`]. It holds `None` when the user or a device does not exist.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum QueryResult {
    User(Option<UserView>),
    Peek(Option<PeekedBundles>),
    Summary(Option<DeviceSummary>),
    TlogQueue(TlogQueued),
    TlogHead(TlogHead),
    /// The epoch of the log, and its checkpoint if it has one.
    TlogCheckpoint(Epoch, Option<String>),
    /// None before the first checkpoint.
    TlogProof(Option<TlogProof>),
    /// A tile or an entry bundle. It is `None` if the log is too short for it, or if the query
    /// names another epoch.
    TlogTile(Option<ByteString>),
    Meta(ShardMeta),
    /// The user's hash is outside this range, which is all that the shard owns. Nodes forward the
    /// query to the new owner, so their callers never see it.
    NotOwner(HashRange),
    DryRun(Outcome),
    AccessKey(Option<AccessKeyHash>),
    Inspection(Box<Inspection>),
    /// The outcome, and the devices that the user has without the publish.
    DryRunUnder(Outcome, Vec<RegisteredDevice>),
    /// The user, and the pools of each of its devices.
    CountedUser(Option<UserView>, Vec<Vec<PoolSummary>>),
}

/// Answers `query` from `state`.
///
/// # Errors
///
/// Returns an [`ApplyFault`] if a record cannot be read, is corrupt or is missing.
pub fn answer(state: &impl StateRead, query: &Query) -> Result<QueryResult, ApplyFault> {
    // Routing is only a hint, because a split may have moved the user. So check the ownership in
    // the same state from which the query is answered.
    if let Some(user) = query.user() {
        let owned = meta(state)?.ownership.owned;
        if !owned.contains(UserHash::of(user)) {
            return Ok(QueryResult::NotOwner(owned));
        }
    }

    Ok(match query {
        Query::Meta(_) => QueryResult::Meta(meta(state)?),
        Query::User { user } => QueryResult::User(user_view(state, user)?),
        Query::CountedUser { user, now } => {
            QueryResult::CountedUser(user_view(state, user)?, pools_of_all(state, user, *now)?)
        }
        Query::Peek { user, devices } => QueryResult::Peek(peek(state, user, devices.as_deref())?),
        Query::Summary { user, device, now, list } => {
            QueryResult::Summary(summary(state, user, *device, *now, *list)?)
        }
        Query::AccessKey { user } => QueryResult::AccessKey(
            read(state, &AccountRecordKey(user))?.and_then(|account| account.access_key_hash()),
        ),
        Query::DryRun(request) => {
            QueryResult::DryRun(dry_run::outcome(state, request, ClusterVersion::FIRST)?)
        }
        Query::DryRunUnder(request, version) => {
            let account =
                read(state, &AccountRecordKey(&request.publish.user))?.unwrap_or_default();
            let registered = account.devices.iter().map(RegisteredDevice::of).collect();
            QueryResult::DryRunUnder(dry_run::outcome(state, request, *version)?, registered)
        }
        Query::Inspect(request) => {
            QueryResult::Inspection(inspect::inspect(state, request)?.into())
        }
        Query::Tlog(_, query) => match query {
            TlogQuery::Queue { limit } => QueryResult::TlogQueue(tlog::queued(state, *limit)?),
            TlogQuery::Checkpoint => {
                QueryResult::TlogCheckpoint(meta(state)?.origin.epoch(), tlog::checkpoint(state)?)
            }
            TlogQuery::Head { old } => QueryResult::TlogHead(tlog::head(state, *old)?),
            TlogQuery::Proof { label, vrf } => {
                QueryResult::TlogProof(tlog::proof(state, label, vrf)?)
            }
            TlogQuery::Tile { epoch, .. } | TlogQuery::Entries { epoch, .. }
                if *epoch != meta(state)?.origin.epoch() =>
            {
                QueryResult::TlogTile(None)
            }
            TlogQuery::Tile { level, index, width, .. } => {
                QueryResult::TlogTile(tlog::tile(state, *level, *index, *width)?.map(ByteString))
            }
            TlogQuery::Entries { index, width, .. } => {
                QueryResult::TlogTile(tlog::entries(state, *index, *width)?.map(ByteString))
            }
        },
    })
}

/// Returns the shard's range of users and its origin.
///
/// # Errors
///
/// Returns an [`ApplyFault`] if the meta record cannot be read or is corrupt.
pub fn meta(state: &impl StateRead) -> Result<ShardMeta, ApplyFault> {
    let Meta { ownership, origin, is_used, .. } = read(state, &MetaKey)?.unwrap_or_default();
    Ok(ShardMeta { ownership, origin, is_used })
}

/// The shard's part of the number of users and devices in the cluster.
///
/// # Errors
///
/// Returns an [`ApplyFault`] if the record with the count cannot be read or is corrupt.
pub fn net_count(state: &impl StateRead) -> Result<NetCount, ApplyFault> {
    Ok(read(state, &NetCountKey)?.unwrap_or_default())
}

/// The log time, and when the next idempotency record expires, if there is one.
///
/// # Errors
///
/// Returns an [`ApplyFault`] if the meta record cannot be read or is corrupt.
pub fn log_time(state: &impl StateRead) -> Result<(TimestampMs, Option<TimestampMs>), ApplyFault> {
    let meta = read(state, &MetaKey)?.unwrap_or_default();
    Ok((meta.time, meta.idempotency_queue.expires))
}

/// Reads the records that `fetch` will probably need, so that `state` can cache them.
///
/// # Errors
///
/// Returns an [`ApplyFault`] if a record cannot be read, or if the account is corrupt.
pub fn read_ahead(state: &impl StateRead, fetch: &Fetch) -> Result<(), ApplyFault> {
    let user = &fetch.user;
    let Some(account) = account(state, user)? else { return Ok(()) };

    let touch = |key: Vec<u8>| state.get_with(&key, |_| ());
    if account.overflow_full_at.is_some() {
        touch(CallerOverflowKey(user).to_bytes())?;
    }

    for entry in account.devices.iter().filter(|entry| fetch.devices.includes(entry.device)) {
        touch(DeviceKey(user, entry.device).to_bytes())?;
        let pools = fetch.kinds.iter().filter_map(|kind| entry.pool(*kind));
        for pool in pools.filter(|pool| pool.count() > 0) {
            touch(PreKeyChunkKey::at(user, entry.installation, pool.kind, pool.head).to_bytes())?;
        }
    }

    Ok(())
}

/// Answers [`Query::Summary`], or returns `None` if the device is not registered.
fn summary(
    state: &impl StateRead,
    user: &UserId,
    device: AnyDeviceId,
    now: UnixSeconds,
    list: Listing,
) -> Result<Option<DeviceSummary>, ApplyFault> {
    let Some(account) = account(state, user)? else { return Ok(None) };
    let Some(entry) = account.entry(device) else { return Ok(None) };
    let record = self::device(state, user, device)?;
    let signs = record.signs();

    let pools = pools(state, user, entry, &record, now, list)?;

    Ok(Some(DeviceSummary {
        installation: entry.installation,
        reusable_keys: list.reusable_keys.then(|| record.info.clone()),
        identity_key: record.info.identity_key,
        registration_id: record.info.registration_id,
        access_key: account.access_key,
        pools,
        signed_prekey: record.info.signed_prekey.map(|signed| signed.id),
        signed_prekey_accepted: record.signed_prekey_accepted,
        last_write: record.times.latest,
        signs,
        device_list_seq: match account.list {
            None if account.resets == 0 => Some(Seq(0)),
            list => list,
        },
        account_key_reset: account.account_key_reset,
    }))
}

/// Counts the keys in the pools of the device with this `entry` and `record`.
fn pools(
    state: &impl StateRead,
    user: &UserId,
    entry: &DeviceEntry,
    record: &Device,
    now: UnixSeconds,
    list: Listing,
) -> Result<Vec<PoolSummary>, ApplyFault> {
    let mut pools = Vec::with_capacity(entry.pools.len());
    for pool in &entry.pools {
        let mut summary = pool_summary(record, pool);
        if list.ids || pool.kind.has_expiry() {
            let mut index =
                read(state, &PoolIndexKey(user, entry.device, pool.kind))?.unwrap_or_default();
            let mut waiting = index.take_waiting(pool)?;

            // Lifetimes differ, so an expired key can be anywhere in the pool.
            waiting.retain(|key| !key.has_expired(now));
            summary.count = u32::try_from(waiting.len()).unwrap_or(u32::MAX);
            summary.ids = list.ids.then(|| ranges(waiting.iter().map(|key| key.id)));
        }
        pools.push(summary);
    }
    Ok(pools)
}

/// Counts the keys of each device of `user`, in the order of their ids.
fn pools_of_all(
    state: &impl StateRead,
    user: &UserId,
    now: UnixSeconds,
) -> Result<Vec<Vec<PoolSummary>>, ApplyFault> {
    let count = |entry: &DeviceEntry| {
        let record = device(state, user, entry.device)?;
        pools(state, user, entry, &record, now, Listing::NOTHING)
    };
    account(state, user)?.unwrap_or_default().devices.iter().map(count).collect()
}

/// Answers [`Query::User`]. A user with a device list is returned even if no device is registered,
/// because a returning device must continue that list.
fn user_view(state: &impl StateRead, user: &UserId) -> Result<Option<UserView>, ApplyFault> {
    let account = read(state, &AccountRecordKey(user))?;
    let Some(account) = account.filter(Account::is_known) else { return Ok(None) };

    let mut devices = Vec::with_capacity(account.devices.len());
    for entry in &account.devices {
        devices.push(view(state, user, entry)?);
    }

    let device_list = match account.list {
        None => None,
        Some(_) => {
            let list = read(state, &DeviceListKey(user))?;
            Some(list.ok_or_else(|| missing(Kind::DeviceList))?)
        }
    };

    let resets = account.resets;
    let access_key = account.access_key_hash();
    Ok(Some(UserView { user: user.clone(), devices, device_list, resets, access_key }))
}

/// Answers [`Query::Peek`], or returns `None` if the user or any requested device is unknown.
fn peek(
    state: &impl StateRead,
    user: &UserId,
    requested: Option<&[AnyDeviceId]>,
) -> Result<Option<PeekedBundles>, ApplyFault> {
    let Some(account) = account(state, user)? else { return Ok(None) };
    if requested.is_some_and(|requested| !requested.iter().all(|device| account.has(*device))) {
        return Ok(None);
    }

    let mut devices = Vec::with_capacity(account.devices.len());
    for entry in &account.devices {
        if requested.is_none_or(|requested| requested.contains(&entry.device)) {
            devices.push(view(state, user, entry)?);
        }
    }

    let access_key = account.access_key_hash();
    Ok(Some(PeekedBundles { device_list_seq: account.list, devices, access_key }))
}

fn view(
    state: &impl StateRead,
    user: &UserId,
    entry: &DeviceEntry,
) -> Result<DeviceView, ApplyFault> {
    let record = device(state, user, entry.device)?;
    Ok(DeviceView {
        device: entry.device,
        installation: entry.installation,
        info: record.info,
        authentication_key: record.authentication_key,
        authentication_signature: record.authentication_signature,
        last_active: entry.last_active,
    })
}

/// The account of a user with at least one device.
fn account(state: &impl StateRead, user: &UserId) -> Result<Option<Account>, ApplyFault> {
    let account = read(state, &AccountRecordKey(user))?;
    Ok(account.filter(|account| !account.devices.is_empty()))
}

/// Reads the record of a device that has an entry in its account, so the record must exist.
fn device(
    state: &impl StateRead,
    user: &UserId,
    device: AnyDeviceId,
) -> Result<Device, ApplyFault> {
    let record = read(state, &DeviceKey(user, device))?;
    Ok(record.ok_or_else(|| missing(Kind::Device))?)
}

/// Compresses `ids` into inclusive ranges of consecutive ids.
fn ranges(
    ids: impl IntoIterator<Item = OneTimePreKeyId>,
) -> Vec<(OneTimePreKeyId, OneTimePreKeyId)> {
    let mut ranges: Vec<(OneTimePreKeyId, OneTimePreKeyId)> = Vec::new();
    for id in ids {
        match ranges.last_mut() {
            Some((_, last)) if last.0.checked_add(1) == Some(id.0) => *last = id,
            _ => ranges.push((id, id)),
        }
    }
    ranges
}

pub(crate) fn read<K: Key>(
    state: &impl StateRead,
    key: &K,
) -> Result<Option<K::Value>, ApplyFault> {
    Ok(state.get_with(&key.to_bytes(), K::Value::from_bytes)?.transpose()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_in_the_pool_are_inclusive_ranges() {
        let id = OneTimePreKeyId;
        let several = ranges([1, 2, 3, 7, 9, 10].map(id));
        assert_eq!(several, [(id(1), id(3)), (id(7), id(7)), (id(9), id(10))]);
        let end = ranges([u32::MAX - 1, u32::MAX].map(id));
        assert_eq!(end, [(id(u32::MAX - 1), id(u32::MAX))]);
    }
}
