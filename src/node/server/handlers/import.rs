//! Imports a device from another prekey server.
//!
//! An import adds only devices that the cluster has never had. Each device is one publish command,
//! so it is imported completely or not at all. An import can therefore be repeated at any time,
//! without undoing what a device has done since.

use std::sync::Arc;

use aws_lc_rs::digest::SHA256;
use axum::{Json, extract::State};
use oncekey_api::{
    Code, Problem, convert,
    import::{self, Importable, Imported},
    keys,
};
use oncekey_state_machine::{
    ClusterVersion, Footprint,
    command::{Command, Credentials, PublishKeys, PublishMode},
    outcome::Outcome,
    query::{DryRun, Query, QueryResult},
};
use unicode_normalization::is_nfc;

use crate::{
    app::{App, json_body::JsonBody},
    http::{
        extract::{NOT_NFC, is_normalized},
        reply::{Rejection, Routed, at, internal},
    },
    keys::publish::{self, Author, Work},
    version::check_named,
};

type Shared = State<Arc<App>>;

pub(crate) async fn import(
    State(app): Shared,
    JsonBody(given): JsonBody<import::Device>,
) -> Result<Json<Imported>, Rejection> {
    let user = given.user.clone();
    let command = Command::PublishKeys(check(&app, given).await?.into());
    let committed = app.node.write(&user, command, app.write_deadline()).await?;
    Ok(Json(Imported { repeated: is_repeated(committed.outcome)? }))
}

/// Answers as [`import()`] would, without changing anything.
pub(crate) async fn dry_run(
    State(app): Shared,
    JsonBody(given): JsonBody<import::Device>,
) -> Result<Json<Importable>, Rejection> {
    let publish = check(&app, given).await?;
    let dry_run = DryRun { wall: app.time()?, policy: app.policy, publish: publish.clone() };
    let query = match app.node.active_version() {
        ClusterVersion::FIRST => Query::DryRun(dry_run.into()),
        version => Query::DryRunUnder(dry_run.into(), version),
    };

    let (outcome, registered) = match app.read(&query).await? {
        Routed(_, QueryResult::DryRun(outcome)) => (outcome, Vec::new()),
        Routed(_, QueryResult::DryRunUnder(outcome, registered)) => (outcome, registered),
        Routed(..) => return Err(internal().into()),
    };
    let footprint = Footprint::of(&publish, registered).to_bytes().into();
    Ok(Json(Importable { repeated: is_repeated(outcome)?, footprint }))
}

/// Checks the keys of a device, and returns its command. The check runs on the paced workers, which
/// keeps an import from crowding out other requests.
async fn check(app: &App, given: import::Device) -> Result<PublishKeys, Problem> {
    app.check_restored()?;
    let import::Device { user, device, identity_key, epoch, .. } = given;
    if !is_nfc(user.as_str()) {
        let detail = format!("the name of the user is invalid: {NOT_NFC}");
        return Err(Problem::with(Code::InvalidBody, detail, at("/user")));
    }

    if !is_normalized(&device) {
        let detail = format!("the name of the device is invalid: {NOT_NFC}");
        return Err(Problem::with(Code::InvalidBody, detail, at("/device")));
    }
    check_named(&app.node, [device])?;

    let signs = given.authentication_key.is_some();
    if signs && app.node.active_version() < ClusterVersion::SECOND {
        let detail =
            "the cluster cannot import a device that signs until `oncekey cluster finalize`";
        return Err(Problem::with(Code::ImportConflict, detail, at("/authentication_key")));
    }
    if !signs && given.device_list.is_some() {
        let detail = "only a device with an `authentication_key` can have a device list";
        return Err(Problem::with(Code::InvalidBody, detail, at("/device_list")));
    }

    let body = keys::PublishKeys {
        identity_key: Some(identity_key.clone()),
        registration_id: given.registration_id,
        signed_prekey: given.signed_prekey,
        pools: given.pools,
        authentication_key: given.authentication_key,
        authentication_signature: given.authentication_signature,
        device_list: given.device_list,
        ..keys::PublishKeys::default()
    };
    app.metrics.signatures.add(Work::of(&body).signatures as u64);

    let now = app.time()?.to_seconds();
    let check = move || {
        let author = Author { user, device, signed_by: signs.then_some(Credentials::OPERATOR) };
        let mode = PublishMode::Import { digest: digest(&body)? };
        let body = keys::PublishKeys { epoch: Some(epoch), ..body };
        publish::command(author, mode, identity_key, body, now)
    };
    // The fetches of other nodes share the log with this import.
    let fetches =
        app.metrics.fetches.fresh.total() + app.node.metrics().entries_with_fetches.total();
    app.imports.run(fetches, check).await
}

/// Identifies the keys of an import. Another export may order its fields or encode its keys
/// differently, so this hashes the parsed request and not its bytes.
fn digest(body: &keys::PublishKeys) -> Result<[u8; 32], Problem> {
    let json = serde_json::to_vec(body).map_err(|_| internal())?;
    aws_lc_rs::digest::digest(&SHA256, &json).as_ref().try_into().map_err(|_| internal())
}

fn is_repeated(outcome: Outcome) -> Result<bool, Problem> {
    match outcome {
        Outcome::Published(published) => Ok(published.repeated),
        Outcome::Refused(refusal) => Err(convert::import_refusal(refusal)),
        _ => Err(internal()),
    }
}
