//! Fills a new cluster from a backup. The operator's tool calls [`begin`], then [`records`] for
//! each chunk, then [`erasures`], [`removals`] and [`end`]. Every step is idempotent.
//!
//! No step iterates over a list of shards, because this node may not know the newest shards, and a
//! split may be moving users meanwhile. Instead, a step walks through the hash space: it looks up
//! the shard that owns a hash, and continues at the end of that shard's range. This skips a new
//! shard that owns no users yet. Such a shard learns of the restore from the shard that is being
//! split, when it takes over its first users.

use std::sync::Arc;

use axum::{
    Json,
    extract::{Request, State},
    http::StatusCode,
};
use futures_util::future::try_join_all;
use oncekey_api::{
    Code, Problem,
    backup::{DeviceAddress, Erasure, Erasures, Removals, Restore, Restored},
};
use oncekey_state_machine::{
    ClusterVersion, EpochSignature, ShardOrigin,
    command::{self, Command, RawRecord, RestoreStep},
    hash_in,
    outcome::{self, Outcome, Refusal, ShardMeta},
    snapshot,
};
use oncekey_types::{BackupId, ByteString, Epoch, ShardId, TimestampMs, UserHash, limits};

use crate::{
    app::{App, json_body::JsonBody},
    http::{
        extract::{self, Params},
        reply::{Rejection, internal},
    },
    limits::rate_limit::RequestBudgets,
};

type Shared = State<Arc<App>>;

/// The body limit of a request with erasures or removals. It allows for names that consist
/// entirely of control characters, which take six bytes each in JSON. With a lower limit, an
/// attacker could register such names and have them erased, and every later restore would fail on
/// this request.
pub(crate) const ERASURES_MAX_BYTES: usize =
    Erasures::MAX * (6 * (limits::USER_ID_MAX_BYTES + limits::DEVICE_NAME_MAX_BYTES) + 64);

/// Begins a restore in every shard.
pub(crate) async fn begin(
    State(app): Shared,
    JsonBody(Restore { backup, cluster_version, epoch, signature }): JsonBody<Restore>,
) -> Result<Json<Restored>, Rejection> {
    let signature = signature.as_ref().map(parse_signature).transpose()?;

    // In two cases we change nothing and only report the current epoch: the caller has sent epoch 0
    // to ask for it, or this restore has already begun with another epoch.
    let begun = check_new(&app, backup).await?;
    check_version(&app, cluster_version)?;
    let current = begun.map_or(Epoch::FIRST, |begun| begun.epoch);
    if epoch.is_first() || (begun.is_some() && current != epoch) {
        return Ok(Json(Restored { epoch: current, is_done: false }));
    }
    if begun.is_some_and(|begun| signature.is_some() && !begun.is_signed) {
        let detail = "this cluster was restored without the operator's signature, so clients with the operator's key \
                      refuse it; restore into new nodes";
        return Err(Problem::new(Code::ClusterNotNew, detail).into());
    }

    if begun.is_none() {
        check_epoch_time(epoch, app.time()?)?;
    }

    tracing::info!(%backup, %epoch, "restore started");
    let begin = command::Restore { backup, epoch, step: RestoreStep::Begin(signature) };
    Ok(Json(in_every_shard(&app, &begin).await?))
}

/// Refuses an epoch, which is the operator's time, unless it is about `now`.
///
/// The cluster will refuse the writes from before its epoch. A later epoch would block new writes.
/// An earlier one would admit retries of writes whose keys the old cluster has handed out.
fn check_epoch_time(epoch: Epoch, now: TimestampMs) -> Result<(), Problem> {
    let time = TimestampMs(epoch.0);
    let distance = time.since(now).max(now.since(time));
    if distance <= limits::WRITE_TIME_AHEAD_MAX {
        return Ok(());
    }

    let detail = format!(
        "the clock of the machine that runs the restore differs by {} s from those of the nodes; \
         correct it, and restore again",
        distance.as_secs()
    );
    Err(Problem::new(Code::ClockSkew, detail))
}

/// A restore that an earlier request has begun.
#[derive(Clone, Copy)]
struct Begun {
    epoch: Epoch,
    is_signed: bool,
}

/// Fails if the backup needs a higher cluster version than this cluster has.
fn check_version(app: &App, cluster_version: ClusterVersion) -> Result<(), Problem> {
    let active = app.node.status().version.active;
    if active < cluster_version {
        let detail = format!(
            "the restore needs cluster version {cluster_version}, but this cluster has version {active}: upgrade its \
             nodes and run `oncekey cluster finalize`; nothing was changed"
        );
        return Err(Problem::new(Code::MembershipConflict, detail));
    }
    Ok(())
}

fn parse_signature(bytes: &ByteString) -> Result<EpochSignature, Problem> {
    let wrong_length = || Problem::new(Code::InvalidBody, "the epoch signature must have 64 bytes");
    bytes.to_array::<64>().map(EpochSignature::from).ok_or_else(wrong_length)
}

/// Puts the records of one chunk of a backup into the shards that own their users now.
pub(crate) async fn records(
    State(app): Shared,
    params: Params,
    request: Request,
) -> Result<StatusCode, Rejection> {
    let backup = params.get("backup")?;
    let epoch = params.get("epoch")?;
    let put = |records| command::Restore { backup, epoch, step: RestoreStep::Put(records) };

    let mut body = request.into_body();
    let limit = snapshot::CHUNK_MAX_BYTES;
    let no_limits = RequestBudgets::default();
    let chunk = extract::read(&mut body, limit, app.http.io_timeout, &no_limits).await?;
    let records = snapshot::records_of(&chunk).map_err(|error| {
        Problem::new(Code::InvalidBody, format!("the backup chunk is invalid: {error}"))
    })?;

    let mut of_users = Vec::new();
    for (key, value) in records {
        let hash = hash_in(&key);
        let record = RawRecord { key, value };
        match hash {
            Some(hash) => of_users.push((hash, record)),
            // A record that belongs to no user holds the old cluster's log time (the clock of its
            // state machine). Every shard needs it, because all users' rate limits are stored as
            // times on that clock.
            None => drop(in_every_shard(&app, &put(vec![record])).await?),
        }
    }

    // Write the records shard by shard. The sort is stable, so an account stays before its device
    // list. If a split has moved the users away, we look up their owner again.
    of_users.sort_by_key(|(hash, _)| *hash);
    let mut rest = of_users.as_slice();
    while let Some((hash, _)) = rest.first() {
        let (shard, meta) = app.node.owner(*hash, app.write_deadline()).await?;
        let part = first_part(rest, &meta);
        let taken = part.len();
        if take_step(&app, shard, put(part)).await?.is_some() {
            rest = &rest[taken..];
        }
    }
    Ok(StatusCode::NO_CONTENT)
}

/// Erases users from the restored data, so that the restore does not undo their erasure.
pub(crate) async fn erasures(
    State(app): Shared,
    params: Params,
    JsonBody(Erasures { erasures }): JsonBody<Erasures>,
) -> Result<StatusCode, Rejection> {
    let steps = erasures.into_iter().map(|Erasure { user, next_installation }| {
        (UserHash::of(&user), RestoreStep::Erase { user, next_installation })
    });
    in_owners(&app, &params, steps).await
}

/// Removes devices from the restored data, so that the restore does not undo their removal.
pub(crate) async fn removals(
    State(app): Shared,
    params: Params,
    JsonBody(Removals { removals }): JsonBody<Removals>,
) -> Result<StatusCode, Rejection> {
    check_version(&app, ClusterVersion::SECOND)?;
    let steps = removals.into_iter().map(|DeviceAddress { user, device }| {
        (UserHash::of(&user), RestoreStep::Remove { user, device })
    });
    in_owners(&app, &params, steps).await
}

/// Commits each of the `steps` in the shard that owns its hash.
async fn in_owners(
    app: &App,
    params: &Params,
    steps: impl ExactSizeIterator<Item = (UserHash, RestoreStep)>,
) -> Result<StatusCode, Rejection> {
    let backup = params.get("backup")?;
    let epoch = params.get("epoch")?;
    if steps.len() > Erasures::MAX {
        let detail = format!("send at most {} erasures or removals in a request", Erasures::MAX);
        return Err(Problem::new(Code::LimitExceeded, detail).into());
    }

    let commit = |(hash, step)| in_owner(app, hash, command::Restore { backup, epoch, step });
    try_join_all(steps.map(commit)).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Commits `step` in the shard that owns `hash`, and tries again if a split moves the hash
/// meanwhile.
async fn in_owner(
    app: &App,
    hash: UserHash,
    step: command::Restore,
) -> Result<outcome::Restored, Rejection> {
    loop {
        let (shard, _) = app.node.owner(hash, app.write_deadline()).await?;
        if let Some(restored) = take_step(app, shard, step.clone()).await? {
            return Ok(restored);
        }
    }
}

/// Finishes the restore in every shard, after which the cluster serves clients.
pub(crate) async fn end(State(app): Shared, params: Params) -> Result<Json<Restored>, Rejection> {
    let backup = params.get("backup")?;
    let epoch = params.get("epoch")?;
    let end = command::Restore { backup, epoch, step: RestoreStep::End };
    let restored = in_every_shard(&app, &end).await?;
    tracing::info!(%backup, %epoch, "restore finished");
    Ok(Json(restored))
}

/// Fails if any shard would refuse to be restored from `backup`. [`RestoreStep::Begin`] cannot be
/// undone, so all shards are checked before any of them commits it. Returns the epoch if this
/// restore has begun before.
async fn check_new(app: &App, backup: BackupId) -> Result<Option<Begun>, Rejection> {
    let mut next = Some(UserHash(0));
    let mut begun = None;
    while let Some(hash) = next {
        let (_, meta) = app.node.owner(hash, app.write_deadline()).await?;
        match meta.origin {
            ShardOrigin::New if !meta.is_used => {}
            ShardOrigin::BeingRestored { backup: known, epoch, signature }
            | ShardOrigin::Restored { backup: known, epoch, signature }
                if known == backup =>
            {
                begun = Some(Begun { epoch, is_signed: signature.is_some() });
            }
            _ => return Err(Refusal::NotNew.into()),
        }
        next = hash_after(&meta);
    }
    Ok(begun)
}

/// Commits `step` in every shard that owns users. Stops at a shard that is in another epoch, and
/// returns that epoch.
async fn in_every_shard(app: &App, step: &command::Restore) -> Result<Restored, Rejection> {
    let mut next = Some(UserHash(0));
    let mut is_done = true;
    while let Some(hash) = next {
        let (shard, meta) = app.node.owner(hash, app.write_deadline()).await?;
        let Some(restored) = take_step(app, shard, step.clone()).await? else { continue };
        if restored.epoch != step.epoch {
            return Ok(Restored { epoch: restored.epoch, is_done: false });
        }
        is_done &= restored.is_done;

        // A split may have moved users out of the shard before the step was committed. A shard
        // gives away its lowest hashes first, so if it still owns `hash`, the step has covered the
        // rest of its range too. Otherwise we repeat the step for the new owner of `hash`.
        if app.node.owner(hash, app.write_deadline()).await?.0 == shard {
            next = hash_after(&meta);
        }
    }
    Ok(Restored { epoch: step.epoch, is_done })
}

/// Commits `step` in `shard`. Returns `None` if the shard no longer owns the step's users.
async fn take_step(
    app: &App,
    shard: ShardId,
    step: command::Restore,
) -> Result<Option<outcome::Restored>, Rejection> {
    match app.node.write_to_shard(shard, Command::Restore(step), app.write_deadline()).await? {
        Outcome::Restored(restored) => Ok(Some(restored)),
        Outcome::Refused(Refusal::NotOwner { .. }) => Ok(None),
        Outcome::Refused(refusal) => Err(refusal.into()),
        _ => Err(internal().into()),
    }
}

/// Returns the first hash after the range of `shard`, or `None` at the end of the hash space.
fn hash_after(shard: &ShardMeta) -> Option<UserHash> {
    u32::try_from(shard.ownership.owned.end).ok().map(UserHash)
}

/// Returns the longest prefix of `records` that belongs to the shard `owner` and fits into one
/// command. The first record is always included.
fn first_part(records: &[(UserHash, RawRecord)], owner: &ShardMeta) -> Vec<RawRecord> {
    let mut part = Vec::new();
    let mut bytes = 0;
    for (hash, record) in records {
        bytes += record.key.len() + record.value.len();
        let fits = owner.ownership.owned.contains(*hash) && bytes <= limits::RESTORE_PUT_MAX_BYTES;
        if !fits && !part.is_empty() {
            break;
        }
        part.push(record.clone());
    }
    part
}
