//! A user's devices and device list, and the erasure of a user.

use std::{fmt::Display, pin::pin, sync::Arc};

use axum::{
    Extension,
    extract::State,
    http::{StatusCode, Uri, request::Parts},
    response::{IntoResponse as _, Response},
};
use futures_util::future::{Either, join_all, select};
use oncekey_api::{
    Code, Problem, convert, header,
    user::{self, ReadOutcome, ReadResult},
};
use oncekey_state_machine::{
    ClusterVersion, codec,
    command::{self, Caller, Command, Credentials, Erase, PutDeviceList, Signer, Token},
    outcome::{Outcome, Refusal, TlogProof},
    query::{Query, QueryResult, TlogQuery},
};
use oncekey_tlog::{label_of, vrf};
use oncekey_types::{
    AccessKeyHash, IdempotencyKey, TimestampMs, UnixSeconds, UserId, key::DeviceList, limits,
};
use tokio::time::timeout_at;

use super::{diagnosis, many};
use crate::{
    app::{App, Read, json_body::JsonBody},
    auth::{AccountPermission, Authenticator, ErasePermission},
    http::{
        extract::{self, Params},
        query::{Consistency, ErasureQuery},
        reply::{Rejection, Routed, internal, json_response, with_route},
    },
    keys::check,
    limits::rate_limit::RequestBudgets,
    version::check_second,
};

/// Proving a user's label takes at least as long as writing this much JSON. The proofs for a
/// request with many users would hold up an async thread for milliseconds.
const PROOF_AS_BYTES: usize = 8 * 1024;

/// Returns a user's devices and device list.
pub(crate) async fn user(
    State(app): State<Arc<App>>,
    params: Params,
    uri: Uri,
    Extension(caller): Extension<Caller>,
) -> Result<Routed<user::User>, Rejection> {
    let access_key = match caller {
        Caller::Identified(_) | Caller::Backend(_) => None,
        Caller::Anonymous(hash) => Some(hash),
    };
    let user = params.get("user")?;
    let label = || prove_label(app.vrf.as_deref(), &user);
    read(&app, Query::User { user: user.clone() }, access_key, app.consistency(&uri), label).await
}

/// Returns the devices and device lists of several users. Each is read on its own, perhaps in
/// another shard, so some may fail while others succeed.
pub(crate) async fn users(
    State(app): State<Arc<App>>,
    Extension(budgets): Extension<RequestBudgets>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    JsonBody(body): JsonBody<user::ReadUsers>,
) -> Result<Response, Rejection> {
    many::check_users(body.users.iter(), "")?;
    let counted_at = body.counts.then(|| check_counts(&app, &caller)).transpose()?;
    let _admitted = many::admit(&app, &budgets, body.users.len())?;

    let consistency = app.consistency(&uri);
    let key = app.vrf.clone();
    let bytes = key.as_ref().map_or(0, |_| body.users.len() * PROOF_AS_BYTES);
    let with_label = move |user| (prove_label(key.as_deref(), &user), user);
    let label_all = move || Ok(Vec::from_iter(body.users.into_iter().map(with_label)));
    let labelled = app.json.run(bytes, label_all).await?;

    let reads = labelled.into_iter().map(async |(label, user)| {
        let query = match counted_at {
            Some(now) => Query::CountedUser { user: user.clone(), now },
            None => Query::User { user: user.clone() },
        };
        let outcome = match read(&app, query, None, consistency, || label).await {
            Ok(Routed(_, found)) => ReadOutcome::Found(Box::new(found)),
            Err(Rejection(problem)) => {
                // The request as a whole succeeds, so admission will not count this failure.
                app.metrics.client_failures.count(problem.code);
                ReadOutcome::Problem(problem)
            }
        };
        ReadResult { user, outcome }
    });
    let results = join_all(reads).await;

    let bytes = results.iter().map(|result| match &result.outcome {
        ReadOutcome::Found(found) => codec::size(found),
        ReadOutcome::Problem(_) => 0,
    });
    let bytes = bytes.sum();
    let shorten = |result: &mut ReadResult| {
        if let ReadOutcome::Found(_) = result.outcome {
            let detail =
                "the reply has no room for this user; ask again for the users who are missing";
            result.outcome = ReadOutcome::Problem(Problem::new(Code::ReplyTooLarge, detail));
        }
    };

    let encode =
        move || many::encode(results, limits::REPLY_MAX_BYTES, shorten).map_err(|_| internal());
    Ok(json_response(app.json.run(bytes, encode).await?))
}

/// Fails unless `caller` may count the keys of any user. Returns the time, which says which
/// KeyPackages have expired.
fn check_counts(app: &App, caller: &Caller) -> Result<UnixSeconds, Problem> {
    let is_open = matches!(app.authenticator, Authenticator::Open);
    if !is_open && !matches!(caller, Caller::Backend(_)) {
        let detail = "`counts` shows how many people write to a user, so it needs a backend key";
        return Err(Problem::new(Code::ScopeMissing, detail));
    }

    check_second(&app.node, "`counts`")?;
    Ok(app.time()?.to_seconds())
}

/// Answers the `query` for a user's devices and device list, together with the transparency log's
/// proof for them.
///
/// For an anonymous caller, `access_key` is the hash of the key that it has presented. Admission
/// may have checked that key against a stale replica, so we compare it again with the state that
/// answers the read. `label` is called once the read is on its way.
async fn read(
    app: &App,
    query: Query,
    access_key: Option<AccessKeyHash>,
    consistency: Consistency,
    label: impl FnOnce() -> Option<ProvenLabel>,
) -> Result<Routed<user::User>, Rejection> {
    let has_wrong_key = |answer: &QueryResult| match answer {
        QueryResult::User(Some(view)) => access_key.is_some() && view.access_key != access_key,
        _ => access_key.is_some(),
    };

    // A sender needs both this read and a fetch for a first message. The read uses the fetch's
    // deadline, so that without a quorum both fall back to a replica after the same time.
    let finds = |answer: &QueryResult| {
        let is_unknown =
            matches!(answer, QueryResult::User(None) | QueryResult::CountedUser(None, _));
        !is_unknown && !has_wrong_key(answer)
    };
    let read = app.read_or_stale(&query, consistency, app.fetch_deadline(), finds);
    let proof = async { proof(app, label()?).await };

    // Read the user and the proof concurrently. The log may be in another shard, which may be down.
    // So once the user is read, we wait only briefly for the proof, and then go without.
    let (read, proof) = match select(pin!(read), pin!(proof)).await {
        Either::Left((read @ (Err(_) | Ok(Read { as_of: Some(_), .. })), _)) => (read, None),
        Either::Left((read, proof)) => {
            let deadline = app.nearby_deadline() + app.node.round_trip();
            (read, timeout_at(deadline, proof).await.unwrap_or_else(|late| no_proof(app, late)))
        }
        Either::Right((proof, read)) => (read.await, proof),
    };

    let Read { route, answer, as_of } = read?;
    if has_wrong_key(&answer) {
        return Err(Refusal::WrongAccessKey.into());
    }

    let (view, pools) = match answer {
        QueryResult::User(view) => (view, Vec::new()),
        QueryResult::CountedUser(view, pools) => (view, pools),
        _ => return Err(internal().into()),
    };
    let detail = "the user has no registered device and no device list";
    let view = view.ok_or_else(|| Problem::new(Code::UnknownUser, detail))?;

    let mut user = convert::user(view, as_of, proof, &app.policy);
    for (device, pools) in user.devices.iter_mut().zip(pools) {
        device.pools = Some(convert::pool_counts(&pools, app.low_watermark));
    }
    Ok(Routed(route, user))
}

/// The output from which a user's label in the transparency log is derived, and its proof.
type ProvenLabel = (vrf::Output, [u8; vrf::PROOF_BYTES]);

/// Returns `None` if there is no log, and so no `key`.
fn prove_label(key: Option<&vrf::SecretKey>, user: &UserId) -> Option<ProvenLabel> {
    Some(key?.prove(user.as_bytes()))
}

/// What the transparency log says about a user, if its shard answers.
async fn proof(app: &App, (output, vrf): ProvenLabel) -> Option<TlogProof> {
    let query = Query::tlog(TlogQuery::Proof { label: label_of(&output), vrf: vrf.into() });
    match app.node.query(&query, app.write_deadline()).await.map(|read| read.answer) {
        Ok(QueryResult::TlogProof(proof)) => proof,
        Ok(_) => no_proof(app, "the shard answered another query"),
        Err(error) => no_proof(app, error),
    }
}

/// Tells the operator that a proof could not be read. The client only sees that there is none.
fn no_proof(app: &App, error: impl Display) -> Option<TlogProof> {
    if app.missing_proof_warning.is_due() {
        tracing::warn!(
            %error,
            "users are served without a proof, because shard 0 is slow or down; see `oncekey cluster status`"
        );
    }
    None
}

/// Checks the signature of a user's next device list, and commits the list.
pub(crate) async fn put_device_list(
    State(app): State<Arc<App>>,
    Extension(AccountPermission { user, by }): Extension<AccountPermission>,
    Extension(budgets): Extension<RequestBudgets>,
    JsonBody(list): JsonBody<DeviceList>,
) -> Result<Routed<user::DeviceListPut>, Rejection> {
    // The list has one signature, that of the account key.
    budgets.spend(1)?;
    let owner = user.clone();
    let bytes = list.list.0.len();
    let list = app.verify(bytes, 1, move || check::device_list(&owner, list, "")).await?;

    let by = approve_reset_if_open(by, &list);
    let command = Command::PutDeviceList(PutDeviceList { user, list, by });
    let Routed(route, outcome) = app.commit(command).await?;
    let Outcome::DeviceListPut { seq, valid_from } = outcome else { return Err(internal().into()) };
    Ok(Routed(route, user::DeviceListPut { seq, valid_from }))
}

/// Supplies the credentials for an account key reset on a node without authentication.
///
/// A reset needs a token with the reset scope, and the signature of the resetting device. An open
/// node verifies neither. So it assumes both for any list that has a single device and is not the
/// user's first.
fn approve_reset_if_open(by: Credentials, list: &command::DeviceList) -> Credentials {
    // A device list comes with an operator's credentials only on a node without authentication.
    let is_open = by.token == Token::Operator;
    match &list.devices[..] {
        [only] if is_open && list.seq.0 > 1 => {
            let signer = Signer { device: only.device, key: only.authentication_key.clone() };
            Credentials { signer: Some(signer), token: Token::AccountKeyReset }
        }
        _ => by,
    }
}

/// Erases a user. The response has the next installation id for that name, which a restore needs to
/// repeat the erasure.
pub(crate) async fn erase(
    State(app): State<Arc<App>>,
    Extension(ErasePermission { user, token }): Extension<ErasePermission>,
    head: Parts,
) -> Result<Response, Rejection> {
    let ErasureQuery { time, refuses_unknown } = ErasureQuery::of(&head.uri)?;
    let key = extract::idempotency_key(&head)?;
    match time {
        Some(time) => app.check_write_time(time, None)?,
        None if key.is_some() || app.is_first_version() => {}
        None => {
            let detail = "a retry of this request could erase the name's next owner; send \
                          ?erasure_time=…, the Unix time in milliseconds at which you took the \
                          request, or a random Idempotency-Key";
            return Err(Problem::new(Code::IdempotencyKeyMissing, detail).into());
        }
    }
    if refuses_unknown {
        diagnosis::check_has_had_user(&app, &user).await?;
    }

    // Until the cluster version that has the time is active, the time serves as the key.
    let command = match time {
        Some(time) if can_send_time(app.node.active_version(), app.node.pinned_version())? => {
            Command::EraseAt(Erase { user, idempotency_key: key_or(key, None)?, by: token }, time)
        }
        time => Command::Erase(Erase { user, idempotency_key: key_or(key, time)?, by: token }),
    };
    let Routed(route, outcome) = app.commit(command).await?;
    let Outcome::Erased { next_installation } = outcome else { return Err(internal().into()) };
    let headers = [(header::NEXT_INSTALLATION, next_installation.0)];
    Ok(with_route(&route, (StatusCode::NO_CONTENT, headers).into_response()))
}

/// Whether an erasure's command can have its time, by the cluster versions that this node knows.
///
/// Fails between the two, as on a node that has just joined. The others may already send the time,
/// and a copy without it could erase the name's next owner.
fn can_send_time(active: ClusterVersion, pinned: ClusterVersion) -> Result<bool, Problem> {
    if active < ClusterVersion::SECOND && pinned >= ClusterVersion::SECOND {
        let detail = "this node waits for a new cluster version to take effect; try another node, \
                      and see `oncekey cluster status` if that lasts";
        return Err(Problem::new(Code::NotReady, detail));
    }
    Ok(active >= ClusterVersion::SECOND)
}

/// Returns the `key` of an erasure, or else one that is made of its `time` or is random. Every
/// erasure needs a key, because the node itself retries a command whose outcome is unknown.
fn key_or(
    key: Option<IdempotencyKey>,
    time: Option<TimestampMs>,
) -> Result<IdempotencyKey, Problem> {
    let number = time.map_or_else(rand::random, |time| time.0);
    key.map_or_else(|| IdempotencyKey::new(number.to_string()).map_err(|_| internal()), Ok)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_erasure_loses_its_time_only_if_no_node_can_send_it_yet() {
        let first = ClusterVersion::FIRST;
        let second = ClusterVersion::SECOND;
        let sends = |active, pinned| can_send_time(active, pinned).map_err(|problem| problem.code);
        assert_eq!(sends(first, first), Ok(false));
        assert_eq!(sends(first, second), Err(Code::NotReady));
        assert_eq!(sends(second, second), Ok(true));
    }
}
