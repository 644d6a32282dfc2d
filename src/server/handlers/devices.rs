//! The operations of devices with keys in Oncekey's format. Any device can also set an access key, and be removed.

use std::sync::Arc;

use axum::{
    Extension,
    extract::State,
    http::{StatusCode, Uri, request::Parts},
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

    // The authentication key, the signed prekey with its KEM prekey and the device list are signed, too.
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
/// The first attempt takes the registration from this node's replica, which saves a round trip.
/// That is safe even if the replica lags, because the command names the registration, and the state
/// machine refuses any but the current one. A refusal may be due to such a lag, so it is final only
/// after a linearizable read.
async fn write<F: Future<Output = Result<Command, Problem>>>(
    app: &App,
    permission: &DevicePermission,
    command_for: impl Fn(StoredRegistration) -> F,
) -> Result<Routed<Outcome>, Problem> {
    let attempt = async |stored: StoredRegistration| {
        let command = command_for(stored).await?;
        app.commit(command).await
    };

    let known = permission.known(&app.node, app.write_deadline()).await?;
    let attempted = known.registration;
    let refusal = match attempt(known).await {
        // An unknown outcome is retryable, so it never turns into a refusal below.
        Err(problem) if !problem.code.is_retryable() => problem,
        result => return result,
    };

    let current = permission.current(&app.node, app.write_deadline()).await?;
    if current.registration == attempted {
        return Err(refusal);
    }
    attempt(current).await
}

/// The device for which the keys of a write are checked. The state machine accepts nothing new
/// under a `seq` that was used before, so the signatures of a retry are not checked again.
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

pub(crate) async fn remove(
    State(app): Shared,
    Extension(permission): Extension<RemovePermission>,
    head: Parts,
) -> Result<Response, Rejection> {
    // A node without authentication verifies no signatures, so there only the query shows them.
    let has_query = head.uri.query().is_some_and(|query| !query.is_empty());
    let is_operator = permission.by.token == Token::Operator;
    let command = if permission.by.signer.is_some() || (is_operator && has_query) {
        Command::RemoveDevice(signed_removal(&app, permission, &head.uri).await?)
    } else if has_query {
        let detail = "only a signed removal has query parameters; send an Idempotency-Key instead";
        return Err(Problem::new(Code::MalformedQuery, detail).into());
    } else {
        let key = if is_operator {
            extract::idempotency_key_or_random(head)?
        } else {
            extract::idempotency_key(&head)?
        };
        let RemovePermission { user, device, by, .. } = permission;
        Command::RemoveKeys(RemoveKeys { user, device, idempotency_key: Some(key), by: by.token })
    };

    let Routed(route, outcome) = app.commit(command).await?;
    let Outcome::DeviceRemoved = outcome else { return Err(internal().into()) };
    Ok(with_route(&route, StatusCode::NO_CONTENT.into_response()))
}

async fn signed_removal(
    app: &App,
    permission: RemovePermission,
    uri: &Uri,
) -> Result<RemoveDevice, Problem> {
    let RemovePermission { user, device, by, own } = permission;
    let (seq, named) = extract::removal(uri)?;
    if own.is_some() && seq.is_none() {
        let detail = "a device that removes itself must send its next sequence number: ?seq=…";
        return Err(Problem::new(Code::SeqMissing, detail));
    }
    if own.is_none() && by.signer.is_some() && seq.is_some() {
        // The sequence number would count as used by the removed device, which might then never register again.
        let detail = "only a device that removes itself sends seq; send only ?registration=…";
        return Err(Problem::new(Code::MalformedQuery, detail));
    }

    let registration = match named.or(own) {
        Some(registration) => registration,
        None if by.token == Token::Operator => {
            let stored = StoredRegistration::read(&app.node, &user, device, app.write_deadline());
            stored.await?.ok_or_else(|| unknown_device(device))?.registration
        }
        // A retry could remove a new device that has registered under the same id.
        None => {
            let detail = "name the registration to remove, which the user's devices have: \
                          ?registration=…";
            return Err(Problem::new(Code::MalformedQuery, detail));
        }
    };

    Ok(RemoveDevice { user, device, seq, registration, by })
}
