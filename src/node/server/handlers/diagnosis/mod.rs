//! Tells support why senders do or do not reach a user. It consumes no prekey and writes nothing.
//!
//! This file collects the facts from the user's shard and from the transparency log, and
//! [`findings`] judges them.

mod findings;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use axum::{Extension, Json, extract::State, http::Uri};
use oncekey_api::{
    Code, Problem,
    diagnosis::{
        Allowance, DiagnosedDevice, DiagnosedPool, DiagnosedSignedPreKey, Diagnosis, LogState,
        UserLimits,
    },
};
use oncekey_state_machine::{
    command::ListVersion,
    inspection::{self, Inspect, InspectedAccount, InspectedDevice, InspectedPool, Inspection},
    outcome::{TlogProof, low_watermark},
    query::{Query, QueryResult, TlogQuery},
};
use oncekey_tlog::{Agreement, COSIGNATURE_AGE_MAX, Note, label_of};
use oncekey_types::{CallerId, TimestampMs, UserId, key::IdentityKind};

use self::findings::Context;
use crate::{
    app::{App, Read},
    auth::DiagnosePermission,
    http::{
        self,
        query::Consistency,
        reply::{Rejection, Routed, internal},
    },
};

/// Diagnoses the user in the path, and also the sender if the query names one.
pub(crate) async fn diagnosis(
    State(app): State<Arc<App>>,
    Extension(DiagnosePermission(user)): Extension<DiagnosePermission>,
    uri: Uri,
) -> Result<Json<Diagnosis>, Rejection> {
    let sender = http::query::sender(&uri)?;
    let consistency = app.consistency(&uri);
    let of_sender = async {
        let Some(sender) = &sender else { return Vec::new() };
        findings::of_sender(diagnose(&app, sender, None, consistency).await)
    };
    let (diagnosis, of_sender) =
        tokio::join!(diagnose(&app, &user, sender.as_ref(), consistency), of_sender);

    let mut diagnosis = diagnosis?;
    diagnosis.findings.extend(of_sender);
    diagnosis.findings.sort_by_key(|finding| finding.severity);
    Ok(Json(diagnosis))
}

/// Fails if the name has never had a user. An erased name passes, so that an erasure can be
/// repeated.
pub(super) async fn check_has_had_user(app: &App, user: &UserId) -> Result<(), Problem> {
    let query = query(app, user, None)?;
    let has_had_user = |answer: &QueryResult| matches!(answer, QueryResult::Inspection(name) if name.account.is_some() || name.was_erased);

    // A stale replica is good enough for a yes, which saves the erasure a round trip.
    if app.read_stale(&query, has_had_user).await?.is_some() {
        return Ok(());
    }
    let Routed(_, answer) = app.read(&query).await?;
    if has_had_user(&answer) { Ok(()) } else { Err(unknown_user(&inspection_in(answer)?)) }
}

/// Collects the facts about `user`, and adds the findings. With a `sender`, the facts include that
/// sender's rate limit for fetching the user's keys.
async fn diagnose(
    app: &App,
    user: &UserId,
    sender: Option<&UserId>,
    consistency: Consistency,
) -> Result<Diagnosis, Problem> {
    // Read the transparency log before the user. In the other order, the log could have a newer
    // device list than the one we have read, which would look like a contradiction.
    let logged = read_log(app, user).await;
    let finds = |answer: &QueryResult| matches!(answer, QueryResult::Inspection(inspection) if inspection.account.is_some());
    let Read { route, answer, as_of } = app
        .read_or_stale(&query(app, user, sender)?, consistency, app.write_deadline(), finds)
        .await?;
    let inspection = inspection_in(answer)?;
    let Some(account) = &inspection.account else { return Err(unknown_user(&inspection)) };

    let tlog = match logged {
        Ok(proof) => compare(&proof, &account.list),
        Err(state) => state,
    };
    let mut diagnosis = Diagnosis {
        user: user.clone(),
        shard: route.shard,
        now: app.now().to_seconds(),
        as_of,
        findings: Vec::new(),
        devices: account.devices.iter().map(|inspected| device(app, inspected)).collect(),
        device_list_seq: account.list.listed.as_list().map(|list| list.seq),
        access_key_time: account.access_key_time,
        limits: limits(account),
        // A replica without a quorum may be older than the log, so a mismatch proves nothing.
        tlog: if as_of.is_some() && tlog == LogState::Contradicted {
            LogState::Unavailable
        } else {
            tlog
        },
    };

    // Devices of libsignal and MLS may sign their requests too, but they need no device list.
    let may_use_library = |device: &InspectedDevice| {
        device.signs
            && device.identity_kind == IdentityKind::Ed25519
            && device.signed_prekey.is_some()
    };
    let context = Context {
        has_library_device: account.devices.iter().any(may_use_library),
        listed_devices: account
            .listed_devices
            .iter()
            .filter_map(|device| device.number())
            .collect(),
        account_key_reset: account.account_key_reset,
        was_reset: account.list.resets > 0,
        was_erased: inspection.was_erased,
        restored: (!inspection.epoch.is_first())
            .then(|| TimestampMs(inspection.epoch.0).to_seconds()),
        signed_prekey_due: app.signed_prekey_due,
        requires_signatures: app.authenticator.requires_signatures(),
    };
    diagnosis.findings = findings::of_user(&diagnosis, &context);
    Ok(diagnosis)
}

fn query(app: &App, user: &UserId, sender: Option<&UserId>) -> Result<Query, Problem> {
    // This cannot fail, because a caller's id may be as long as a user's.
    let sender = sender.map(|sender| CallerId::new(sender.as_str())).transpose();
    Ok(Query::Inspect(Box::new(Inspect {
        user: user.clone(),
        sender: sender.map_err(|_| internal())?,
        wall: app.now(),
        policy: app.policy,
        log_time: TimestampMs(0),
    })))
}

fn inspection_in(answer: QueryResult) -> Result<Inspection, Problem> {
    let QueryResult::Inspection(inspection) = answer else { return Err(internal()) };
    Ok(*inspection)
}

fn unknown_user(inspection: &Inspection) -> Problem {
    let detail = if inspection.was_erased {
        "the user with this name was erased, and nobody has registered under it since"
    } else {
        "no device has registered under this name; check the spelling, including upper and lower case"
    };
    Problem::new(Code::UnknownUser, detail)
}

/// Reads the transparency log's proof for `user`, and checks its cosignatures as a client would.
/// The error says why there is no acceptable proof.
async fn read_log(app: &App, user: &UserId) -> Result<TlogProof, LogState> {
    let tlog = app.tlog.as_ref().ok_or(LogState::Off)?;
    let (output, vrf) = tlog.secret.vrf().prove(user.as_str().as_bytes());
    let query = Query::tlog(TlogQuery::Proof { label: label_of(&output), vrf: vrf.into() });
    // The fetch deadline is shorter than the write deadline, which leaves time to read the user.
    let read = app.node.query(&query, app.fetch_deadline()).await;
    let Ok(QueryResult::TlogProof(logged)) = read.map(|read| read.answer) else {
        return Err(LogState::Unavailable);
    };
    let logged = logged.ok_or(LogState::Unpublished)?;

    let note: Note = logged.proof.checkpoint.parse().map_err(|_| LogState::NotCosigned)?;
    let witnesses = tlog.witnesses.as_ref().ok_or(LogState::NotCosigned)?;
    let cosigned = witnesses.check_quorum(&note, app.now().to_seconds(), COSIGNATURE_AGE_MAX);
    cosigned.map_err(|_| LogState::NotCosigned)?;
    Ok(logged)
}

/// Compares the device list in the transparency log with the user's current `list`.
fn compare(logged: &TlogProof, list: &ListVersion) -> LogState {
    if logged.resets < list.resets {
        return LogState::Pending;
    }

    match Agreement::between(logged.proof.list(), list.listed.as_list()) {
        Agreement::Same => LogState::Confirmed,
        Agreement::LogBehind => LogState::Pending,
        Agreement::Contradiction => LogState::Contradicted,
    }
}

fn device(app: &App, device: &InspectedDevice) -> DiagnosedDevice {
    let pool = |pool: &InspectedPool| DiagnosedPool {
        kind: pool.kind,
        count: pool.count,
        expired: pool.expired,
        low_watermark: low_watermark(pool.filled, app.low_watermark),
        available: pool.available,
        available_anonymously: pool.available_anonymously,
        has_last_resort: pool.last_resort_expires.is_some(),
        last_resort_expires: pool.last_resort_expires.filter(|expires| expires.0 != u64::MAX),
    };

    DiagnosedDevice {
        device: device.device.number_in_replies(),
        device_name: device.device.name().map(str::to_owned),
        signs: device.signs,
        listed: device.is_listed,
        last_active: device.last_active,
        expires: app.policy.device_expires(device.last_active),
        signed_prekey: device.signed_prekey.map(|signed| DiagnosedSignedPreKey {
            uploaded: signed.accepted.to_seconds(),
            expires: signed.expires,
            has_kem_prekey: signed.has_kem_prekey,
        }),
        pools: device.pools.iter().map(pool).collect(),
    }
}

fn limits(account: &InspectedAccount) -> UserLimits {
    let allowance = |inspection::Allowance { capacity, left, refill_ms, wait_ms }| Allowance {
        capacity,
        left,
        refill_ms,
        wait_ms,
    };
    UserLimits {
        anonymous_senders: account.anonymous_callers.map(allowance),
        one_sender: account.sender.map(allowance),
        device_lists: allowance(account.device_lists),
    }
}
