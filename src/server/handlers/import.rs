//! Imports a device from another prekey server, with the commands of a device's own writes.
//!
//! A request has the whole device, and [`ImportPlan`] splits it into writes. All of them are checked and tried before the
//! first is committed, so a device that is refused leaves nothing behind. A dry run ends there.
//!
//! A request may come again at any time, and concurrently with the device's own writes. These rules make that safe:
//!
//! - The registration has no `follows`, so it cannot replace an existing one. The state machine also refuses it if the
//!   user has had a device with this id, or was erased.
//! - An upload is submitted only if the device's last write is the one before it in the plan, and it has the very next
//!   `seq`. If anything is written in between, that `seq` is used up, and the state machine refuses the upload. So no
//!   part is uploaded twice, and none after the device has taken over.

use std::sync::Arc;

use axum::{
    Json,
    extract::{Request, State},
};
use oncekey_api::{Code, Problem, import::Imported};
use oncekey_state_machine::query::{DryRun, PlannedWrite, Query, QueryResult};
use oncekey_types::RegistrationId;

use crate::{
    app::App,
    auth::StoredRegistration,
    http::{
        extract::{buffered, parse_json},
        reply::{Rejection, at, internal, unanswered},
    },
    keys::import::ImportPlan,
};

type Shared = State<Arc<App>>;

/// The next write of an import that is not complete.
#[derive(Clone, Copy)]
struct Next {
    position: usize,
    /// None before the first write.
    registration: Option<RegistrationId>,
}

pub(crate) async fn import(
    State(app): Shared,
    request: Request,
) -> Result<Json<Imported>, Rejection> {
    let plan = plan(&app, request).await?;
    let Some(first) = read_progress(&app, &plan).await? else {
        return Ok(Json(Imported { repeated: true }));
    };
    let writes = try_writes(&app, &plan, first).await?;

    let mut next = first;
    for _ in &writes {
        let offset = next.position.checked_sub(first.position);
        let write = offset.and_then(|offset| writes.get(offset)).ok_or_else(changed)?;
        let command = write.clone().command(next.registration);
        app.commit(command).await.map_err(|problem| match problem.code {
            // The dry run has passed, so somebody else has written since.
            Code::StaleSeq
            | Code::RegistrationChanged
            | Code::UnknownUser
            | Code::UnknownDevice
            | Code::SignatureMissing => changed(),
            _ => problem,
        })?;

        match progress_after(&app, &plan, next.position).await? {
            Some(later) => next = later,
            None => return Ok(Json(Imported { repeated: false })),
        }
    }
    Err(changed().into())
}

pub(crate) async fn dry_run(
    State(app): Shared,
    request: Request,
) -> Result<Json<Imported>, Rejection> {
    let plan = plan(&app, request).await?;
    let next = read_progress(&app, &plan).await?;
    if let Some(first) = next {
        try_writes(&app, &plan, first).await?;
    }
    Ok(Json(Imported { repeated: next.is_none() }))
}

async fn plan(app: &App, request: Request) -> Result<Arc<ImportPlan>, Problem> {
    app.check_restored()?;
    if app.authenticator.requires_signatures() {
        let detail = "imported devices cannot sign their requests; set auth.devices = \"token\" on all nodes";
        return Err(Problem::new(Code::SignatureMissing, detail));
    }

    let body = buffered(request.into_body()).await?;
    app.json.run(body.len(), move || ImportPlan::new(parse_json(&body)?).map(Arc::new)).await
}

/// Checks the keys of the writes from `first` on, and tries them on the current state.
async fn try_writes(
    app: &App,
    plan: &Arc<ImportPlan>,
    first: Next,
) -> Result<Vec<PlannedWrite>, Problem> {
    let writes = checked_writes(app, plan, first.position).await?;
    let wall = app.now();
    let user = plan.user();
    let policy = app.policy;
    let registration = first.registration;
    let query =
        Query::DryRun(DryRun { user, wall, policy, registration, writes: writes.clone() }.into());
    let read = app.node.query(&query, app.write_deadline()).await;
    let QueryResult::DryRun(refused) = read.map_err(|error| unanswered(&error))?.answer else {
        return Err(internal());
    };
    let Some((position, refusal)) = refused else { return Ok(writes) };
    // An earlier attempt of the same request may still be running.
    if read_progress(app, plan).await?.is_none_or(|now| now.position != first.position) {
        return Err(changed());
    }
    Err(plan.explain(first.position + position, refusal))
}

/// Checks the keys of the writes from the position `first` on. This sets the pace of an import.
async fn checked_writes(
    app: &App,
    plan: &Arc<ImportPlan>,
    first: usize,
) -> Result<Vec<PlannedWrite>, Problem> {
    let positions = first..plan.len();
    let signatures = positions.clone().map(|position| plan.signatures(position) as u64).sum();
    app.metrics.signatures.add(signatures);
    let plan = Arc::clone(plan);
    let now = app.now().to_seconds();
    app.imports.run(move || positions.map(|position| plan.write(position, now)).collect()).await
}

/// Reads linearizably what is left of the import.
async fn read_progress(app: &App, plan: &ImportPlan) -> Result<Option<Next>, Problem> {
    let user = &plan.given.user;
    let device = plan.given.device;
    progress(plan, StoredRegistration::read(&app.node, user, device, app.write_deadline()).await?)
}

/// Finds what is left after the write at the position `committed`. If this node's replica has that
/// write, it saves a round trip. If the replica lacks later ones, the state machine refuses the next.
async fn progress_after(
    app: &App,
    plan: &ImportPlan,
    committed: usize,
) -> Result<Option<Next>, Problem> {
    let local =
        StoredRegistration::read_local(&app.node, &plan.given.user, plan.given.device).await;
    match progress(plan, local) {
        Ok(Some(next)) if next.position > committed => Ok(Some(next)),
        _ => read_progress(app, plan).await,
    }
}

/// None if all keys are imported, or if the imported device has written since.
fn progress(
    plan: &ImportPlan,
    stored: Option<StoredRegistration>,
) -> Result<Option<Next>, Problem> {
    let Some(stored) = stored else { return Ok(Some(Next { position: 0, registration: None })) };
    if stored.registered_with != plan.tag(0) {
        let detail = "the device has registered itself, or was imported with other keys; it keeps the keys that it has";
        return Err(Problem::with(Code::ImportConflict, detail, at("/device")));
    }
    let position = (1..plan.len()).find(|next| plan.tag(next - 1) == stored.last_write);
    Ok(position.map(|position| Next { position, registration: Some(stored.registration) }))
}

/// The problem of an import whose device changed concurrently. A retry starts from the new state.
fn changed() -> Problem {
    Problem::new(Code::NotReady, "the device has changed while it was imported; send it again")
}
