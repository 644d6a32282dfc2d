//! A user's devices and device list.

use std::sync::Arc;

use axum::{Extension, extract::State};
use oncekey_api::{Code, Problem, convert, user};
use oncekey_raft::{LocalRead, SubmitError};
use oncekey_state_machine::{
    command::{Command, PutDeviceList},
    outcome::Outcome,
    query::{Query, QueryResult},
};
use oncekey_types::{UserId, key::DeviceList};

use crate::{
    app::App,
    auth::AccountPermission,
    background::tlog,
    forward::commit,
    http::{
        extract::{JsonBody, Params},
        reply::{Rejection, Routed, internal},
    },
    keys::check,
    limits::rate_limit::RequestBudgets,
};

/// Without a quorum, the answer comes from a replica and says how old it is.
pub(crate) async fn user(
    State(app): State<Arc<App>>,
    params: Params,
) -> Result<Routed<user::User>, Rejection> {
    let user: UserId = params.get("user")?;
    let query = tlog::user_query(&app, user.clone());
    let (route, answer, as_of) = match app.node.query(&query, app.write_deadline()).await {
        Ok(read) => (app.route(read.shard, Some(read.leader), Some(read.index)), read.answer, None),
        Err(error @ SubmitError::NoQuorum { .. }) => {
            let query = Query::User { user };
            let read = app.node.query_any_replica(&query, app.nearby_deadline()).await;
            // A replica that lags may not know the user yet.
            let knows = |read: &LocalRead| !matches!(read.answer, QueryResult::User(None));
            let Some(read) = read.map_err(SubmitError::Fault)?.filter(knows) else {
                return Err(error.into());
            };
            let as_of = Some(read.as_of.unwrap_or_default());
            (app.route(read.shard, read.leader, None), read.answer, as_of)
        }
        Err(error) => return Err(error.into()),
    };
    let (view, proof) = match answer {
        QueryResult::User(view) => (view, None),
        QueryResult::UserWithProof(view, proof) => (view, proof.map(|proof| *proof)),
        _ => return Err(internal().into()),
    };
    let detail = "the user has no registered device and no device list";
    let view = view.ok_or_else(|| Problem::new(Code::UnknownUser, detail))?;
    Ok(Routed(route, convert::user(view, as_of, proof)))
}

pub(crate) async fn put_device_list(
    State(app): State<Arc<App>>,
    Extension(account): Extension<AccountPermission>,
    Extension(budgets): Extension<RequestBudgets>,
    JsonBody(list): JsonBody<DeviceList>,
) -> Result<Routed<user::DeviceListPut>, Rejection> {
    let AccountPermission { user, by } = account;
    budgets.spend(1)?;
    let derive = async {
        let owner = user.clone();
        let bytes = list.list.0.len();
        let list = app.verify(bytes, 1, move || check::device_list(&owner, list, "")).await?;
        let user = user.clone();
        Ok(Command::PutDeviceList(PutDeviceList { user, list, by }))
    };
    match commit(&app, &user, derive).await? {
        (route, Outcome::DeviceListPut { seq, valid_from }) => {
            Ok(Routed(route, user::DeviceListPut { seq, valid_from }))
        }
        _ => Err(internal().into()),
    }
}
