//! Fetching bundles.
//!
//! A fetch is committed by the user's shard. Without a quorum, a replica answers, without one-time prekeys.
//! That response is not recorded. The fetch may still have been committed, so a retry with the same idempotency key may
//! return the one-time prekey that the commit issued.

use std::sync::Arc;

use axum::{
    Extension,
    extract::State,
    response::{IntoResponse as _, Response},
};
use futures_util::future::join_all;
use oncekey_api::{
    Code, Problem,
    bundle::{Fetch, FetchMany, Fetched, Route, UserOutcome, UserResult},
    convert,
};
use oncekey_raft::{Committed, SubmitError};
use oncekey_state_machine::{
    codec,
    command::{self, Caller},
    outcome::Outcome,
    query::{Query, QueryResult},
};
use oncekey_types::{DeviceId, IdempotencyKey, PreKeyKind, UserId, limits};

use super::many;
use crate::{
    app::{App, json_body::JsonBody},
    http::{
        bundle_json,
        extract::{Idempotency, Params},
        reply::{Rejection, internal, json_response, over_limit, unanswered, with_route},
    },
    limits::rate_limit::RequestBudgets,
};

/// `POST /v1/users/{user}/bundles` fetches the bundles of one user.
pub(crate) async fn fetch(
    State(app): State<Arc<App>>,
    params: Params,
    Extension(caller): Extension<Caller>,
    Idempotency(idempotency_key): Idempotency,
    JsonBody(body): JsonBody<Fetch>,
) -> Result<Response, Rejection> {
    let user = params.get("user")?;
    check_idempotency_key(&caller, &idempotency_key)?;
    check_devices(body.devices.as_deref(), "/devices")?;
    let fetch = command::Fetch {
        user,
        devices: body.devices,
        kinds: kinds(body.kinds)?,
        caller,
        idempotency_key,
        is_one_of_many: false,
        require_one_time_prekey: body.require_opk,
    };
    let (route, outcome) = fetch_user(&app, fetch).await;
    let bytes = outcome.as_ref().map_or(0, codec::size);
    let body = app.json.run(bytes, || bundle_json::encode(&outcome?).map_err(|_| internal())).await;
    Ok(with_route(&route, body.map(json_response).map_err(Rejection).into_response()))
}

/// `POST /v1/bundles` fetches the bundles of several users at once. Each user is a fetch of its own, perhaps in another
/// shard, so some may fail while others succeed.
pub(crate) async fn fetch_many(
    State(app): State<Arc<App>>,
    Extension(caller): Extension<Caller>,
    Extension(budgets): Extension<RequestBudgets>,
    Idempotency(idempotency_key): Idempotency,
    JsonBody(body): JsonBody<FetchMany>,
) -> Result<Response, Rejection> {
    check_users(&body)?;
    let kinds = kinds(body.kinds)?;
    let _admitted = many::admit(&app, &budgets, body.users.len())?;
    let fetches = body.users.into_iter().map(async |wanted| {
        let fetch = command::Fetch {
            idempotency_key: idempotency_key.clone(),
            is_one_of_many: true,
            user: wanted.user.clone(),
            devices: wanted.devices,
            kinds: kinds.clone(),
            caller: caller.clone(),
            require_one_time_prekey: body.require_opk,
        };
        let (route, outcome) = fetch_user(&app, fetch).await;
        let outcome = match outcome {
            Ok(fetched) => UserOutcome::Fetched(fetched),
            Err(problem) => {
                // The request as a whole succeeds, so admission will not count this failure.
                app.metrics.client_failures.count(problem.code);
                UserOutcome::Problem(problem)
            }
        };
        UserResult { user: wanted.user, route, outcome }
    });
    let results = join_all(fetches).await;
    let bytes = results.iter().map(|result| match &result.outcome {
        UserOutcome::Fetched(fetched) => codec::size(fetched),
        UserOutcome::Problem(_) => 0,
    });
    let bytes = bytes.sum();
    let encode = || encode_many(results, limits::REPLY_MAX_BYTES).map_err(|_| internal());
    Ok(json_response(app.json.run(bytes, encode).await?))
}

/// Encodes a [`FetchedMany`](oncekey_api::bundle::FetchedMany) in at most `max_bytes`. Users whose bundles do not
/// fit get a problem instead. Their keys are not lost, because a retry that names only them gets the same ones.
fn encode_many(results: Vec<UserResult>, max_bytes: usize) -> serde_json::Result<Vec<u8>> {
    many::encode(results, max_bytes, |result| {
        if let UserOutcome::Fetched(_) = result.outcome {
            let detail = "the reply has no room for this user's bundles; send the request again, with the same \
                          Idempotency-Key and only the users who are missing";
            result.outcome = UserOutcome::Problem(Problem::new(Code::ReplyTooLarge, detail));
        }
    })
}

/// Commits the fetch of one user, or reads a replica if there is no quorum, and counts the result.
async fn fetch_user(app: &App, fetch: command::Fetch) -> (Route, Result<Fetched, Problem>) {
    let deadline = app.fetch_deadline();
    let user = fetch.user.clone();
    let (route, outcome) = match app.node.fetch(fetch.clone(), deadline).await {
        Ok(committed) => from_commit(app, user, committed),
        Err(error @ SubmitError::NoQuorum { .. }) => {
            // Boxed, because it is rare and would make the future of every fetch large.
            Box::pin(from_replica(app, fetch, &error)).await
        }
        Err(error) => {
            let route = app.route(app.node.shard_of(&user), None, None);
            (route, Err(unanswered(&error)))
        }
    };
    let fetches = &app.metrics.fetches;
    let count = match &outcome {
        Err(_) => &fetches.refused,
        Ok(fetched) if fetched.repeated => &fetches.repeated,
        Ok(fetched) if fetched.as_of.is_none() => &fetches.fresh,
        Ok(fetched) => {
            let bundles = u64::try_from(fetched.bundles.len()).unwrap_or(u64::MAX);
            app.metrics.bundles_unavailable.add(bundles);
            &fetches.unavailable
        }
    };
    count.increment();
    (route, outcome)
}

fn from_commit(app: &App, user: UserId, committed: Committed) -> (Route, Result<Fetched, Problem>) {
    let Committed { outcome, shard, index, leader, .. } = committed;
    let (index, outcome) = match outcome {
        // A repeated answer carries the index of the original.
        Outcome::Fetched(fetched) => {
            (fetched.index, Ok(convert::fetched(user, fetched, app.now().to_seconds())))
        }
        Outcome::Refused(refusal) => (index, Err(refusal.into())),
        _ => (index, Err(internal())),
    };
    (app.route(shard, Some(leader), Some(index)), outcome)
}

/// Makes bundles without one-time prekeys from any replica. If the caller requires a one-time prekey, or the replica
/// does not know the user or the caller's access key, it fails with the `error` of the commit.
async fn from_replica(
    app: &App,
    fetch: command::Fetch,
    error: &SubmitError,
) -> (Route, Result<Fetched, Problem>) {
    let no_leader = app.route(app.node.shard_of(&fetch.user), None, None);
    if fetch.require_one_time_prekey {
        return (no_leader, Err(unanswered(error)));
    }
    let command::Fetch { user, devices, kinds, caller, .. } = fetch;
    let query = Query::Peek { user: user.clone(), devices };
    let read = match app.node.query_any_replica(&query, app.nearby_deadline()).await {
        Ok(Some(read)) => read,
        Ok(None) => return (no_leader, Err(unanswered(error))),
        Err(fault) => return (no_leader, Err(unanswered(&SubmitError::Fault(fault)))),
    };
    let now = app.now().to_seconds();
    let as_of = read.as_of.unwrap_or_default();
    let mut peeked = if let QueryResult::Peek(peeked) = read.answer { peeked } else { None };
    if let Caller::Anonymous(presented) = caller {
        // Admission has checked the key before the body arrived, and perhaps against another replica.
        peeked = peeked.filter(|peeked| peeked.access_key == Some(presented));
    }
    if let Some(peeked) = &mut peeked {
        peeked.devices.retain(|device| !app.policy.has_expired(device.last_active, now));
    }
    // A replica that lags may not know the user yet, or that a device has come back.
    let peeked =
        peeked.filter(|peeked| !peeked.devices.is_empty()).ok_or_else(|| unanswered(error));
    let fetched = peeked.map(|peeked| convert::peeked(user, &kinds, peeked, as_of, now));
    (app.route(read.shard, read.leader, None), fetched)
}

/// The holders of an access key cannot be told apart. If two of them chose the same idempotency key, the second would
/// count as a retry and get the one-time prekeys of the first.
fn check_idempotency_key(caller: &Caller, key: &IdempotencyKey) -> Result<(), Problem> {
    const MIN: usize = limits::ANONYMOUS_IDEMPOTENCY_KEY_MIN_BYTES;
    if matches!(caller, Caller::Anonymous(_)) && key.as_str().len() < MIN {
        let detail = format!(
            "with an access key, the Idempotency-Key must be random and have at least {MIN} characters, or two \
             senders could get the same prekey; use 16 random bytes in base64url, or a random UUID"
        );
        return Err(Problem::new(Code::IdempotencyKeyTooShort, detail));
    }
    Ok(())
}

fn check_users(body: &FetchMany) -> Result<(), Problem> {
    many::check_users(body.users.iter().map(|fetch| &fetch.user), "/user")?;
    for (position, fetch) in body.users.iter().enumerate() {
        check_devices(fetch.devices.as_deref(), &format!("/users/{position}/devices"))?;
    }
    Ok(())
}

/// The kinds in ascending order, as the state machine expects them.
fn kinds(mut kinds: Vec<PreKeyKind>) -> Result<Vec<PreKeyKind>, Problem> {
    const MAX: usize = limits::PREKEY_KINDS_MAX;
    if kinds.len() > MAX {
        let detail = format!("{} kinds, but at most {MAX} are allowed", kinds.len());
        return Err(over_limit("/kinds", MAX, detail));
    }
    kinds.sort_unstable();
    kinds.dedup();
    Ok(kinds)
}

fn check_devices(devices: Option<&[DeviceId]>, pointer: &str) -> Result<(), Problem> {
    const MAX: usize = limits::DEVICES_PER_USER_MAX;
    let Some(devices) = devices else { return Ok(()) };
    let number = devices.len();
    if number == 0 || number > MAX {
        let detail = format!("{number} devices, but 1 to {MAX} are allowed");
        return Err(over_limit(pointer, MAX, detail));
    }
    if !devices.is_sorted_by(|a, b| a < b) {
        return Err(over_limit(pointer, MAX, "the devices are not in ascending order"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use oncekey_api::bundle::{Bundle, FetchedMany};
    use oncekey_types::{
        RegistrationId, ShardId,
        key::{IdentityKey, IdentityKind},
    };

    use super::*;

    /// The result for the user with the longest name in JSON, with a key of so many `bytes`.
    fn result(bytes: usize) -> UserResult {
        let user = UserId::new("\u{1}".repeat(limits::USER_ID_MAX_BYTES)).unwrap();
        let bundle = Bundle {
            device: DeviceId(1),
            registration: RegistrationId(1),
            registration_id: None,
            identity_key: IdentityKey { kind: IdentityKind::Ed25519, key: vec![7; bytes].into() },
            signed_prekey: None,
            one_time_prekeys: Vec::new(),
        };
        let fetched = Fetched {
            user: user.clone(),
            device_list_seq: None,
            bundles: vec![bundle],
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
