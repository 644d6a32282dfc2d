//! Removes a device, and sets the access key of its user.

use std::sync::Arc;

use axum::{
    Extension,
    extract::State,
    http::{StatusCode, Uri},
    response::{IntoResponse as _, Response},
};
use oncekey_state_machine::{
    command::{Command, PutAccessKey, RemoveDevice},
    outcome::Outcome,
};
use oncekey_types::HashedAccessKey;

use crate::{
    app::{App, json_body::JsonBody},
    auth::{DevicePermission, RemovePermission},
    http::{
        query,
        reply::{Rejection, Routed, internal, with_route},
    },
};

pub(crate) async fn put_access_key(
    State(app): State<Arc<App>>,
    Extension(permission): Extension<DevicePermission>,
    JsonBody(key): JsonBody<HashedAccessKey>,
) -> Result<Response, Rejection> {
    let by = permission.credentials();
    app.check_write_time(key.time, Some(&by))?;

    let DevicePermission { user, device, .. } = permission;
    let command = Command::PutAccessKey(PutAccessKey { user, device, key, by });
    let Routed(route, outcome) = app.commit(command).await?;
    let Outcome::AccessKeyPut = outcome else { return Err(internal().into()) };
    Ok(with_route(&route, StatusCode::NO_CONTENT.into_response()))
}

/// Removes a device and its keys.
pub(crate) async fn remove(
    State(app): State<Arc<App>>,
    Extension(RemovePermission { user, device, by }): Extension<RemovePermission>,
    uri: Uri,
) -> Result<Response, Rejection> {
    let time = query::removal_time(&uri)?;
    app.check_write_time(time, Some(&by))?;

    let command = Command::RemoveDevice(RemoveDevice { user, device, time, by });
    let Routed(route, outcome) = app.commit(command).await?;
    let Outcome::DeviceRemoved = outcome else { return Err(internal().into()) };
    Ok(with_route(&route, StatusCode::NO_CONTENT.into_response()))
}
