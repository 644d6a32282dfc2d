//! The handlers that fetch prekey bundles.
//!
//! A fetch removes one-time prekeys from their pools, so it is a write: the user's shard commits it
//! through Raft. If the shard has no quorum and the caller allows a stale reply, the handler falls
//! back to reading a single replica. It then returns bundles without one-time prekeys, because a
//! replica alone cannot make sure that nobody else gets the same key. The sender can still start a
//! session with such a bundle, but its device may have been removed.
//!
//! The fallback leaves no idempotency record, and the command that timed out may have been
//! committed after all. So a retry with the same idempotency key may return a one-time prekey
//! although the first response had none.

use std::sync::Arc;

use axum::{
    Extension,
    extract::State,
    http::Uri,
    response::{IntoResponse as _, Response},
};
use futures_util::future::join_all;
use oncekey_api::{
    Code, Problem,
    bundle::{Fetch, FetchMany, Fetched, Route, UserFetch, UserOutcome, UserResult},
    convert,
};
use oncekey_raft::Committed;
use oncekey_state_machine::{
    codec,
    command::{self, Caller, Devices},
    outcome::{DeviceView, Outcome},
    query::{Query, QueryResult},
};
use oncekey_types::{AnyDeviceId, PreKeyKind, limits};

use super::{many, sender::Sender};
use crate::{
    app::{App, Read, json_body::JsonBody},
    http::{
        extract::{NOT_NFC, Params, is_normalized},
        query::Consistency,
        reply::{Rejection, at, internal, json_response, over_limit, unanswered, with_route},
    },
    limits::rate_limit::RequestBudgets,
    version::{check_named, check_second},
};

/// `POST /v1/users/{user}/bundles` fetches the bundles of one user.
pub(crate) async fn fetch(
    State(app): State<Arc<App>>,
    params: Params,
    uri: Uri,
    Sender { caller, idempotency_key }: Sender,
    JsonBody(body): JsonBody<Fetch>,
) -> Result<Response, Rejection> {
    let user = params.get("user")?;

    let fetch = command::Fetch {
        user,
        devices: requested(&app, body.devices, body.skip_unknown_devices, "/devices")?,
        kinds: sorted_kinds(body.kinds)?,
        caller,
        idempotency_key,
        is_one_of_many: false,
        require_one_time_prekey: body.require_opk,
    };
    let (route, outcome) = fetch_user(&app, fetch, app.consistency(&uri)).await;

    // The size of the bundles decides whether they are encoded here or on a worker thread.
    let bytes = outcome.as_ref().map_or(0, codec::size);
    let encode = || serde_json::to_vec(&outcome?).map_err(|_| internal());
    let response = app.json.run(bytes, encode).await.map(json_response).map_err(Rejection);
    Ok(with_route(&route, response.into_response()))
}

/// `POST /v1/bundles` fetches the bundles of several users at once. Each user gets a separate
/// command, and the users may be in different shards, so the fetch can succeed for some users and
/// fail for others.
pub(crate) async fn fetch_many(
    State(app): State<Arc<App>>,
    Extension(budgets): Extension<RequestBudgets>,
    uri: Uri,
    Sender { caller, idempotency_key }: Sender,
    JsonBody(body): JsonBody<FetchMany>,
) -> Result<Response, Rejection> {
    many::check_users(body.users.iter().map(|fetch| &fetch.user), "/user")?;
    let mut users = Vec::with_capacity(body.users.len());
    for (position, UserFetch { user, devices }) in body.users.into_iter().enumerate() {
        let pointer = format!("/users/{position}/devices");
        users.push((user, requested(&app, devices, body.skip_unknown_devices, &pointer)?));
    }
    let kinds = sorted_kinds(body.kinds)?;
    let _admitted = many::admit(&app, &budgets, users.len())?;

    let consistency = app.consistency(&uri);
    let fetches = users.into_iter().map(async |(user, devices)| {
        let fetch = command::Fetch {
            idempotency_key: idempotency_key.clone(),
            is_one_of_many: true,
            user: user.clone(),
            devices,
            kinds: kinds.clone(),
            caller: caller.clone(),
            require_one_time_prekey: body.require_opk,
        };
        let (route, outcome) = fetch_user(&app, fetch, consistency).await;

        let outcome = match outcome {
            Ok(fetched) => UserOutcome::Fetched(fetched),
            Err(problem) => {
                // The request as a whole succeeds, so admission will not count this failure.
                app.metrics.client_failures.count(problem.code);
                UserOutcome::Problem(problem)
            }
        };
        UserResult { user, route, outcome }
    });

    let results = join_all(fetches).await;

    let sizes = results.iter().map(|result| match &result.outcome {
        UserOutcome::Fetched(fetched) => codec::size(fetched),
        UserOutcome::Problem(_) => 0,
    });
    let bytes = sizes.sum();
    let encode = || encode_many(results, limits::REPLY_MAX_BYTES).map_err(|_| internal());
    Ok(json_response(app.json.run(bytes, encode).await?))
}

/// Encodes a [`FetchedMany`](oncekey_api::bundle::FetchedMany) in at most `max_bytes`.
///
/// If a user's bundles do not fit, the reply has an error in their place. The one-time prekeys in
/// those bundles are not lost: the client gets them when it retries for the missing users with the
/// same idempotency key.
fn encode_many(results: Vec<UserResult>, max_bytes: usize) -> serde_json::Result<Vec<u8>> {
    many::encode(results, max_bytes, |result| {
        if let UserOutcome::Fetched(_) = result.outcome {
            let detail = "the reply has no room for this user's bundles; send the request again, with the same \
                          Idempotency-Key and only the users who are missing";
            result.outcome = UserOutcome::Problem(Problem::new(Code::ReplyTooLarge, detail));
        }
    })
}

/// Fetches the bundles of one user, and counts the result in the metrics. The route is returned
/// even if the fetch fails, because error responses also tell the client which shard was asked.
async fn fetch_user(
    app: &App,
    fetch: command::Fetch,
    consistency: Consistency,
) -> (Route, Result<Fetched, Problem>) {
    let committed = match app.time() {
        Ok(_) => app
            .node
            .fetch(fetch.clone(), app.fetch_deadline())
            .await
            .map_err(|error| unanswered(&error)),
        Err(no_time) => Err(no_time),
    };

    let allows_stale = consistency == Consistency::AllowStale && !fetch.require_one_time_prekey;
    let (route, outcome) = match committed {
        Ok(committed) => from_commit(app, fetch, committed),
        Err(problem) if allows_stale && matches!(problem.code, Code::NoQuorum | Code::NotReady) => {
            // The fallback is rare. Without the box, it would enlarge the future of every fetch.
            Box::pin(from_replica(app, fetch, problem)).await
        }
        Err(problem) => (app.route(app.node.shard_of(&fetch.user), None, None), Err(problem)),
    };

    let fetches = &app.metrics.fetches;
    let counter = match &outcome {
        Err(_) => &fetches.refused,
        Ok(fetched) if fetched.repeated => &fetches.repeated,
        Ok(fetched) if fetched.as_of.is_none() => &fetches.fresh,
        // Only the fallback to a replica sets `as_of`.
        Ok(fetched) => {
            let bundles = u64::try_from(fetched.bundles.len()).unwrap_or(u64::MAX);
            app.metrics.bundles_unavailable.add(bundles);
            &fetches.unavailable
        }
    };
    counter.increment();

    (route, outcome)
}

/// Converts the outcome of a committed fetch to the API's bundles or error.
fn from_commit(
    app: &App,
    fetch: command::Fetch,
    committed: Committed,
) -> (Route, Result<Fetched, Problem>) {
    let Committed { outcome, shard, index, leader, .. } = committed;
    let (index, outcome) = match outcome {
        // For a retry, `fetched.index` is the log index of the original fetch, not of this entry.
        Outcome::Fetched(fetched) => {
            let now = app.now().to_seconds();
            (fetched.index, Ok(convert::fetched(fetch, fetched, now)))
        }
        Outcome::Refused(refusal) => (index, Err(refusal.into())),
        _ => (index, Err(internal())),
    };
    (app.route(shard, Some(leader), Some(index)), outcome)
}

/// Makes bundles without one-time prekeys from the nearest replica, after the fetch has failed with
/// `problem`.
///
/// The replica may be stale, so it cannot prove that a user is unknown, that all devices have
/// expired or that an access key is wrong. In those cases the client gets `problem` and can retry.
async fn from_replica(
    app: &App,
    fetch: command::Fetch,
    problem: Problem,
) -> (Route, Result<Fetched, Problem>) {
    let command::Fetch { user, devices, kinds, caller, .. } = fetch;
    // Without a time nothing counts as expired, which a stale reply does not promise anyway.
    let now = app.node.time().unwrap_or_default().to_seconds();
    let is_wanted = |view: &DeviceView| {
        devices.includes(view.device) && !app.policy.has_expired(view.last_active, now)
    };

    // Check the access key against the state that we answer from. Admission has checked it too, but
    // before the body arrived and perhaps on another replica, so the user may have rotated it
    // since.
    let finds = |answer: &QueryResult| {
        let QueryResult::Peek(Some(peeked)) = answer else { return false };
        let is_allowed = match caller {
            Caller::Anonymous(presented) => peeked.access_key == Some(presented),
            Caller::Identified(_) | Caller::Backend(_) => true,
        };
        is_allowed && peeked.devices.iter().any(is_wanted)
    };

    let required = match &devices {
        Devices::Exactly(required) => Some(required.clone()),
        Devices::All | Devices::Among(_) => None,
    };
    match app.read_stale(&Query::Peek { user: user.clone(), devices: required }, finds).await {
        Ok(Some(Read {
            route,
            answer: QueryResult::Peek(Some(mut peeked)),
            as_of: Some(as_of),
        })) => {
            peeked.devices.retain(is_wanted);
            (route, Ok(convert::peeked(user, &kinds, peeked, as_of, now)))
        }
        failed => {
            let route = app.route(app.node.shard_of(&user), None, None);
            (route, Err(failed.err().unwrap_or(problem)))
        }
    }
}

/// Checks the number of requested prekey kinds, and returns them [`sorted`].
fn sorted_kinds(kinds: Vec<PreKeyKind>) -> Result<Vec<PreKeyKind>, Problem> {
    const MAX: usize = limits::PREKEY_KINDS_MAX;
    if kinds.len() > MAX {
        let detail = format!("{} kinds, but at most {MAX} are allowed", kinds.len());
        return Err(over_limit("/kinds", MAX, detail));
    }
    Ok(sorted(kinds))
}

/// Returns a list as the state machine expects it: in ascending order, without duplicates.
fn sorted<T: Ord>(mut list: Vec<T>) -> Vec<T> {
    list.sort_unstable();
    list.dedup();
    list
}

/// Checks the list of requested `devices`, which is at `pointer` in the body.
fn requested(
    app: &App,
    devices: Option<Vec<AnyDeviceId>>,
    skips_unknown: bool,
    pointer: &str,
) -> Result<Devices, Problem> {
    const MAX: usize = limits::DEVICES_PER_USER_MAX;
    let Some(devices) = devices else { return Ok(Devices::All) };

    let number = devices.len();
    if number == 0 || number > MAX {
        let detail = format!("{number} devices, but 1 to {MAX} are allowed");
        return Err(over_limit(pointer, MAX, detail));
    }
    if let Some(position) = devices.iter().position(|device| !is_normalized(device)) {
        return Err(Problem::with(Code::InvalidBody, NOT_NFC, at(format!("{pointer}/{position}"))));
    }
    check_named(&app.node, devices.iter().copied())?;

    if !skips_unknown {
        return Ok(Devices::Exactly(sorted(devices)));
    }
    check_second(&app.node, "`skip_unknown_devices`")?;
    Ok(Devices::Among(sorted(devices)))
}

#[cfg(test)]
mod tests {
    use oncekey_api::bundle::{Bundle, FetchedMany};
    use oncekey_types::{
        DeviceId, InstallationId, ShardId, UserId,
        key::{IdentityKey, IdentityKind},
    };

    use super::*;

    /// The result for the user with the longest name in JSON, with a key of so many `bytes`.
    fn result(bytes: usize) -> UserResult {
        let user = UserId::new("\u{1}".repeat(limits::USER_ID_MAX_BYTES)).unwrap();
        let bundle = Bundle {
            device: DeviceId(1),
            device_name: None,
            installation: InstallationId(1),
            registration_id: None,
            identity_key: IdentityKey { kind: IdentityKind::Ed25519, key: vec![7; bytes].into() },
            signed_prekey: None,
            one_time_prekeys: Vec::new(),
        };
        let fetched = Fetched {
            user: user.clone(),
            device_list_seq: None,
            bundles: vec![bundle],
            unknown_devices: Vec::new(),
            repeated: false,
            as_of: None,
        };
        let leader = Some("l".repeat(limits::NODE_TEXT_MAX_BYTES));
        let route = Route { shard: ShardId(0), leader, index: None };
        UserResult { user, route, outcome: UserOutcome::Fetched(fetched) }
    }

    #[test]
    fn a_reply_for_many_users_stays_within_its_limit_and_says_who_is_missing() {
        const MAX_BYTES: usize = 100_000;
        for (key_bytes, fitting) in [(0, 16), (10_000, 2), (20_000, 1), (MAX_BYTES, 0)] {
            let json = encode_many(vec![result(key_bytes); 16], MAX_BYTES).unwrap();
            assert!(json.len() <= MAX_BYTES);
            let FetchedMany { results } = serde_json::from_slice(&json).unwrap();
            let (fetched, missing): (Vec<_>, Vec<_>) =
                results.into_iter().partition(|found| *found == result(key_bytes));
            assert!(fetched.len() >= fitting, "{key_bytes}: {}", fetched.len());
            assert_eq!(fetched.len() + missing.len(), 16);
            for UserResult { outcome, .. } in missing {
                assert!(
                    matches!(outcome, UserOutcome::Problem(problem) if problem.code == Code::ReplyTooLarge)
                );
            }
        }
    }
}
