//! The handlers for devices with keys in Oncekey's format. Two of them also serve devices that use
//! libsignal or MLS: setting the access key, and removing a device.

use std::sync::Arc;

use axum::{
    Extension,
    extract::State,
    http::{StatusCode, Uri},
    response::{IntoResponse as _, Response},
};
use oncekey_api::{Code, Problem, convert, device};
use oncekey_state_machine::{
    command::{
        AddOneTimePreKeys, Command, PutAccessKey, RemoveDevice, RemoveKeys, ReplaceSignedPreKey,
        Token, WriteTag,
    },
    outcome::Outcome,
    query::{Query, QueryResult},
};
use oncekey_types::{HashedAccessKey, Seq};
use oncekey_x3dh::Address;

use crate::{
    app::{
        App,
        json_body::{JsonBody, UploadBody},
    },
    auth::{DevicePermission, RegisterPermission, RemovePermission, StoredRegistration},
    http::{
        extract,
        reply::{Rejection, Routed, internal, unknown_device, with_route},
    },
    keys::check,
    limits::rate_limit::RequestBudgets,
};

type Shared = State<Arc<App>>;

/// Registers a device, or replaces its registration.
pub(crate) async fn register(
    State(app): Shared,
    Extension(permission): Extension<RegisterPermission>,
    Extension(budgets): Extension<RequestBudgets>,
    UploadBody { body, bytes, digest }: UploadBody<device::Register>,
) -> Result<Routed<device::Registered>, Rejection> {
    let tag = WriteTag { seq: body.seq, digest };
    let user = permission.user.clone();
    let device = permission.device;
    let by = app.authenticator.registration(permission, &body, tag).await?;

    // Besides the one-time prekeys, up to four things are signed: the authentication key, the
    // signed prekey, its KEM prekey, and the device list.
    let signatures = body.one_time_prekeys.len() + 4;
    budgets.spend(signatures)?;
    let now = app.now().to_seconds();
    let check = move || check::register(user, device, digest, body, by, now);
    let register = app.verify(bytes, signatures, check).await?;

    let Routed(route, outcome) = app.commit(Command::Register(register.into())).await?;
    let Outcome::Registered(registered) = outcome else { return Err(internal().into()) };
    let pool = convert::pool(registered.pool, app.low_watermark);
    Ok(Routed(route, device::Registered { registration: registered.registration, pool }))
}

/// Checks a device's new signed prekey, and commits it in place of the old one.
pub(crate) async fn replace_signed_prekey(
    State(app): Shared,
    Extension(permission): Extension<DevicePermission>,
    Extension(budgets): Extension<RequestBudgets>,
    UploadBody { body, bytes, digest }: UploadBody<device::ReplaceSignedPreKey>,
) -> Result<Routed<device::Pool>, Rejection> {
    let command = async |stored: StoredRegistration| {
        let keys = 1 + usize::from(body.signed_prekey.kem.is_some());
        let signatures = if stored.has_used(body.seq) { 0 } else { keys };
        budgets.spend(signatures)?;

        let owner = key_owner(&permission, &stored, body.seq)?;
        let signed_prekey = body.signed_prekey.clone();
        let now = app.now().to_seconds();
        let check = move || check::signed_prekey(&owner, signed_prekey, now);
        let signed_prekey = app.verify(bytes, signatures, check).await?;

        Ok(Command::ReplaceSignedPreKey(ReplaceSignedPreKey {
            signed_prekey,
            user: permission.user.clone(),
            device: permission.device,
            tag: WriteTag { seq: body.seq, digest },
            registration: stored.registration,
            epoch: body.epoch,
        }))
    };

    let Routed(route, outcome) = write(&app, &permission, command).await?;
    let Outcome::SignedPreKeyReplaced(pool) = outcome else { return Err(internal().into()) };
    Ok(Routed(route, convert::pool(pool, app.low_watermark)))
}

/// Checks an upload of one-time prekeys, and commits it to the device's pool.
pub(crate) async fn add_one_time_prekeys(
    State(app): Shared,
    Extension(permission): Extension<DevicePermission>,
    Extension(budgets): Extension<RequestBudgets>,
    UploadBody { body, bytes, digest }: UploadBody<device::AddOneTimePreKeys>,
) -> Result<Routed<device::Pool>, Rejection> {
    let command = async |stored: StoredRegistration| {
        let kind = body.kind;
        let keys = body.one_time_prekeys.len();
        let signatures = if stored.has_used(body.seq) { 0 } else { keys };
        budgets.spend(signatures)?;

        let owner = key_owner(&permission, &stored, body.seq)?;
        let one_time = body.one_time_prekeys.clone();
        let check = move || check::one_time_prekeys(&owner, kind, &one_time).map(|()| one_time);
        let one_time_prekeys = app.verify(bytes, signatures, check).await?;

        Ok(Command::AddOneTimePreKeys(AddOneTimePreKeys {
            kind,
            replace: body.replace,
            one_time_prekeys,
            user: permission.user.clone(),
            device: permission.device,
            tag: WriteTag { seq: body.seq, digest },
            registration: stored.registration,
            epoch: body.epoch,
        }))
    };

    let Routed(route, outcome) = write(&app, &permission, command).await?;
    let Outcome::OneTimePreKeysAdded(pool) = outcome else { return Err(internal().into()) };
    Ok(Routed(route, convert::pool(pool, app.low_watermark)))
}

pub(crate) async fn put_access_key(
    State(app): Shared,
    Extension(permission): Extension<DevicePermission>,
    JsonBody(body): JsonBody<device::PutAccessKey>,
) -> Result<Response, Rejection> {
    let command = async |stored: StoredRegistration| {
        Ok(Command::PutAccessKey(PutAccessKey {
            user: permission.user.clone(),
            device: permission.device,
            registration: stored.registration,
            key: HashedAccessKey { version: body.version, hash: body.hash },
        }))
    };

    let Routed(route, outcome) = write(&app, &permission, command).await?;
    let Outcome::AccessKeyPut = outcome else { return Err(internal().into()) };
    Ok(with_route(&route, StatusCode::NO_CONTENT.into_response()))
}

/// Commits the command that `command_for` makes for the device's registration.
///
/// The first attempt may use the registration in this node's replica, which saves a round trip.
/// That is safe even if the replica is stale, because the command names the registration, and the
/// state machine accepts only the current one. But a stale registration can cause a wrong refusal.
/// So after a refusal we read the registration linearizably, and try once more if it differs.
async fn write<F: Future<Output = Result<Command, Problem>>>(
    app: &App,
    permission: &DevicePermission,
    command_for: impl Fn(StoredRegistration) -> F,
) -> Result<Routed<Outcome>, Problem> {
    let attempt = async |stored: StoredRegistration| {
        let command = command_for(stored).await?;
        app.commit(command).await
    };

    let known = permission.possibly_stale(&app.node, app.write_deadline()).await?;
    let attempted = known.registration;
    let refusal = match attempt(known).await {
        // Continue below only after a definite refusal. After a retryable error, the write may have
        // been applied. If we went on and then returned a refusal, the client would wrongly
        // conclude that nothing was written.
        Err(problem) if !problem.code.is_retryable() => problem,
        result => return result,
    };

    let current = permission.current(&app.node, app.write_deadline()).await?;
    if current.registration == attempted {
        return Err(refusal);
    }
    attempt(current).await
}

/// Returns the device identity against which the keys of a write are checked. Their signatures are
/// skipped if `seq` was used before, as in a retry, because the state machine then stores nothing.
fn key_owner(
    permission: &DevicePermission,
    stored: &StoredRegistration,
    seq: Seq,
) -> Result<check::Owner, Problem> {
    let address = Address::new(&permission.user, permission.device);
    let signatures =
        if stored.has_used(seq) { check::Signatures::Skip } else { check::Signatures::Verify };
    check::Owner::registered(address, &stored.identity, signatures)
}

/// Tells a device which of its keys the server has, from a linearizable read.
pub(crate) async fn status(
    State(app): Shared,
    Extension(DevicePermission { user, device, .. }): Extension<DevicePermission>,
    uri: Uri,
) -> Result<Routed<device::Status>, Rejection> {
    let kind = extract::prekey_kind(&uri)?;
    let now = app.now().to_seconds();
    let query = Query::Status { user, device, kind, now };
    let Routed(route, answer) = app.read(&query).await?;

    match answer {
        QueryResult::Status(Some(status)) => {
            Ok(Routed(route, convert::status(status, app.low_watermark, app.now())))
        }
        QueryResult::Status(None) => Err(unknown_device(device).into()),
        _ => Err(internal().into()),
    }
}

/// Removes a device and its keys.
///
/// A late attempt must never remove a new device that has taken the same id. So a removal either
/// has a time, or is about one registration.
pub(crate) async fn remove(
    State(app): Shared,
    Extension(permission): Extension<RemovePermission>,
    uri: Uri,
) -> Result<Response, Rejection> {
    let query = extract::removal(&uri)?;

    // A node without authentication treats every caller as an operator, and verifies no signatures.
    let may_name_registration =
        permission.by.signer.is_some() || permission.by.token == Token::Operator;
    let names_registration = query.seq.is_some() || query.registration.is_some();
    let command = if let Some(time) = query.time {
        app.check_write_time(time)?;
        let RemovePermission { user, device, by, .. } = permission;
        Command::RemoveKeys(RemoveKeys { user, device, time, by })
    } else if may_name_registration && names_registration {
        Command::RemoveDevice(signed_removal(&app, permission, query).await?)
    } else {
        let detail = "a removal needs ?time=…, the Unix time in milliseconds at which you took the \
                      request; only devices that sign send seq or registration instead";
        return Err(Problem::new(Code::MalformedQuery, detail).into());
    };

    let Routed(route, outcome) = app.commit(command).await?;
    let Outcome::DeviceRemoved = outcome else { return Err(internal().into()) };
    Ok(with_route(&route, StatusCode::NO_CONTENT.into_response()))
}

/// Builds the command for a signed removal from the query parameters `seq` and `registration`.
async fn signed_removal(
    app: &App,
    permission: RemovePermission,
    query: extract::Removal,
) -> Result<RemoveDevice, Problem> {
    let RemovePermission { user, device, by, own } = permission;
    let extract::Removal { seq, registration: named, .. } = query;
    if own.is_some() && seq.is_none() {
        let detail = "a device that removes itself must send its next sequence number: ?seq=…";
        return Err(Problem::new(Code::MalformedQuery, detail));
    }
    if own.is_none() && by.signer.is_some() && seq.is_some() {
        // One device is removing another (`own` is set only if a device removes itself). The state
        // machine would record `seq` as used by the removed device. A very high number could then
        // keep that device from ever registering again.
        let detail = "only a device that removes itself sends seq; send only ?registration=…";
        return Err(Problem::new(Code::MalformedQuery, detail));
    }

    let registration = match named.or(own) {
        Some(registration) => registration,
        None if by.token == Token::Operator => {
            let stored = StoredRegistration::read(&app.node, &user, device, app.write_deadline());
            stored.await?.ok_or_else(|| unknown_device(device))?.registration
        }
        // Without a registration, a retry could remove a new device with the same id.
        None => {
            let detail = "name the registration to remove, which the user's devices have: \
                          ?registration=…";
            return Err(Problem::new(Code::MalformedQuery, detail));
        }
    };

    Ok(RemoveDevice { user, device, seq, registration, by })
}
