//! Imports a device from another prekey server.
//!
//! An import adds only devices that the cluster has never had. Each device is one publish command,
//! so it is imported completely or not at all. An import can therefore be repeated at any time,
//! without undoing what a device has done since.

use std::sync::Arc;

use aws_lc_rs::digest::SHA256;
use axum::{Json, extract::State};
use oncekey_api::{
    Code, Problem,
    import::{self, Imported},
    keys,
};
use oncekey_state_machine::{
    command::{Command, PublishKeys, PublishMode},
    outcome::{Outcome, Refusal},
    query::{DryRun, Query, QueryResult},
};
use unicode_normalization::is_nfc;

use crate::{
    app::{App, json_body::JsonBody},
    http::{
        extract::NOT_NFC,
        reply::{Rejection, Routed, at, internal},
    },
    keys::publish::{self, Author, Work},
};

type Shared = State<Arc<App>>;

pub(crate) async fn import(
    State(app): Shared,
    JsonBody(given): JsonBody<import::Device>,
) -> Result<Json<Imported>, Rejection> {
    let user = given.user.clone();
    let command = Command::PublishKeys(check(&app, given).await?.into());
    let committed = app.node.write(&user, command, app.write_deadline()).await?;
    reply(committed.outcome)
}

/// Answers as [`import()`] would, without changing anything.
pub(crate) async fn dry_run(
    State(app): Shared,
    JsonBody(given): JsonBody<import::Device>,
) -> Result<Json<Imported>, Rejection> {
    let publish = check(&app, given).await?;
    let dry_run = DryRun { wall: app.time()?, policy: app.policy, publish };
    let Routed(_, answer) = app.read(&Query::DryRun(dry_run.into())).await?;
    let QueryResult::DryRun(outcome) = answer else { return Err(internal().into()) };
    reply(outcome)
}

/// Checks the keys of a device, and returns its command. The check runs on the paced workers, which
/// keeps an import from crowding out other requests.
async fn check(app: &App, given: import::Device) -> Result<PublishKeys, Problem> {
    app.check_restored()?;
    let import::Device { user, device, registration_id, identity_key, signed_prekey, pools, epoch } =
        given;
    if !is_nfc(user.as_str()) {
        let detail = format!("the name of the user is invalid: {NOT_NFC}");
        return Err(Problem::with(Code::InvalidBody, detail, at("/user")));
    }

    let body = keys::PublishKeys {
        identity_key: Some(identity_key.clone()),
        registration_id,
        signed_prekey,
        pools,
        ..keys::PublishKeys::default()
    };
    app.metrics.signatures.add(Work::of(&body).signatures as u64);

    let now = app.time()?.to_seconds();
    let check = move || {
        let author = Author { user, device, signed_by: None };
        let mode = PublishMode::Import { digest: digest(&body)? };
        let body = keys::PublishKeys { epoch: Some(epoch), ..body };
        publish::command(author, mode, identity_key, body, now)
    };
    app.imports.run(check).await
}

/// Identifies the keys of an import. Another export may order its fields or encode its keys
/// differently, so this hashes the parsed request and not its bytes.
fn digest(body: &keys::PublishKeys) -> Result<[u8; 32], Problem> {
    let json = serde_json::to_vec(body).map_err(|_| internal())?;
    aws_lc_rs::digest::digest(&SHA256, &json).as_ref().try_into().map_err(|_| internal())
}

fn reply(outcome: Outcome) -> Result<Json<Imported>, Rejection> {
    match outcome {
        Outcome::Published(published) => Ok(Json(Imported { repeated: published.repeated })),
        Outcome::Refused(refusal) => Err(explain(refusal).into()),
        _ => Err(internal().into()),
    }
}

/// Converts a refusal into an error for the operator. The usual texts of some refusals give advice
/// that only a device can follow, so those are reworded.
fn explain(refusal: Refusal) -> Problem {
    match refusal {
        Refusal::AccountSigns => {
            let detail =
                "the devices of this user sign their requests, and an imported device cannot";
            Problem::with(Code::ImportConflict, detail, at("/user"))
        }
        Refusal::UnknownDevice { .. } => {
            let detail = "the device has no signed prekey and no new KeyPackage; leave it out";
            Problem::with(Code::InvalidBody, detail, at("/signed_prekey"))
        }
        Refusal::EpochMismatch { current, .. } => {
            let detail = format!(
                "the cluster is in epoch {current}; one that was restored from a backup may have handed out \
                 these keys before, so set `epoch` only if they were never imported"
            );
            Problem::with(Code::EpochChanged, detail, at("/epoch"))
        }
        other => other.into(),
    }
}
