//! The operations with which a device manages its own registration and keys.
//!
//! Each write is a handler and two functions: from the request to a command, and from the outcome to a response. See
//! [`forward`](crate::forward) for the reason.

use std::{future::ready, sync::Arc};

use axum::{
    Extension,
    extract::State,
    http::{StatusCode, Uri},
    response::{IntoResponse as _, Response},
};
use oncekey_api::{Code, Problem, bundle::Route, convert, device, problem::Extensions};
use oncekey_raft::LinearizableRead;
use oncekey_state_machine::{
    command::{
        AddOneTimePreKeys, Command, PutAccessKey, RemoveDevice, ReplaceSignedPreKey, Token,
        WriteTag,
    },
    outcome::Outcome,
    query::{Query, QueryResult},
};
use oncekey_types::{DeviceId, HashedAccessKey, PreKeyKind, RegistrationId, Seq, UserId};
use oncekey_x3dh::Address;
use tokio::time::Instant;

use crate::{
    app::App,
    auth::{DevicePermission, RegisterPermission, RemovePermission, StoredRegistration},
    forward::{UncheckedWrite, WriteRequest, commit},
    http::{
        extract,
        reply::{Rejection, Routed, internal, unknown_device, with_route},
    },
    keys::{check, key_package},
    limits::rate_limit::RequestBudgets,
};

type Shared = State<Arc<App>>;

pub(crate) async fn register(
    State(app): Shared,
    request: WriteRequest,
) -> Result<Routed<device::Registered>, Rejection> {
    let write = register_command(&app, &request).await?;
    let (route, outcome) = commit(&app, write, &request).await?;
    Ok(Routed(route, register_response(&app, outcome)?))
}

pub(crate) async fn register_command<'a>(
    app: &'a App,
    request: &WriteRequest,
) -> Result<UncheckedWrite<'a>, Problem> {
    let permission: RegisterPermission = request.extension()?;
    let body: device::Register = request.json(app).await?;
    let digest = request.digest();
    let bytes = request.body.len();
    let tag = WriteTag { seq: body.seq, digest };
    let user = permission.user.clone();
    let device = permission.device;
    let by = app.authenticator.registration(permission, &body, tag).await?;
    // The authentication key, the signed prekey with its KEM prekey and the device list are signed, too.
    let signatures = body.one_time_prekeys.len() + 4;
    request.extension::<RequestBudgets>()?.spend(signatures)?;
    let now = app.now().to_seconds();
    Ok(UncheckedWrite::new(user.clone(), async move {
        let check = move || check::register(user, device, digest, body, by, now);
        Ok(Command::Register(app.verify(bytes, signatures, check).await?.into()))
    }))
}

fn register_response(app: &App, outcome: Outcome) -> Result<device::Registered, Problem> {
    let Outcome::Registered(registered) = outcome else { return Err(internal()) };
    let pool = convert::pool(registered.pool, app.low_watermark);
    Ok(device::Registered { registration: registered.registration, pool })
}

pub(crate) async fn replace_signed_prekey(
    State(app): Shared,
    request: WriteRequest,
) -> Result<Routed<device::Pool>, Rejection> {
    let write = replace_signed_prekey_command(&app, &request).await?;
    let (route, outcome) = commit(&app, write, &request).await?;
    Ok(Routed(route, pool_response(&app, &outcome)?))
}

pub(crate) async fn replace_signed_prekey_command<'a>(
    app: &'a App,
    request: &WriteRequest,
) -> Result<UncheckedWrite<'a>, Problem> {
    let permission: DevicePermission = request.extension()?;
    let body: device::ReplaceSignedPreKey = request.json(app).await?;
    let tag = WriteTag { seq: body.seq, digest: request.digest() };
    let bytes = request.body.len();
    let signatures = 1 + usize::from(body.signed_prekey.kem.is_some());
    let signatures = if is_new(&permission, body.seq) { signatures } else { 0 };
    request.extension::<RequestBudgets>()?.spend(signatures)?;
    let now = app.now().to_seconds();
    Ok(UncheckedWrite::new(permission.user.clone(), async move {
        let check = |owner| {
            app.verify(bytes, signatures, move || {
                check::signed_prekey(&owner, body.signed_prekey, now)
            })
        };
        let (registration, signed_prekey) =
            check_keys(app, &permission, body.seq, body.registration, check).await?;
        Ok(Command::ReplaceSignedPreKey(ReplaceSignedPreKey {
            signed_prekey,
            user: permission.user,
            device: permission.device,
            tag,
            registration,
            epoch: body.epoch,
        }))
    }))
}

pub(crate) async fn add_one_time_prekeys(
    State(app): Shared,
    request: WriteRequest,
) -> Result<Routed<device::Pool>, Rejection> {
    let write = add_one_time_prekeys_command(&app, &request).await?;
    let (route, outcome) = commit(&app, write, &request).await?;
    Ok(Routed(route, pool_response(&app, &outcome)?))
}

pub(crate) async fn add_one_time_prekeys_command<'a>(
    app: &'a App,
    request: &'a WriteRequest,
) -> Result<UncheckedWrite<'a>, Problem> {
    let permission: DevicePermission = request.extension()?;
    let body: device::AddOneTimePreKeys = request.json(app).await?;
    let bytes = request.body.len();
    let kind = body.kind;
    let keys = body.one_time_prekeys.len();
    let signatures = match kind {
        // A KeyPackage has two signatures, and they are checked in a retry, too.
        PreKeyKind::KeyPackage(_) => 2 * (keys + usize::from(body.last_resort.is_some())),
        PreKeyKind::X25519 | PreKeyKind::MlKem1024 => {
            if is_new(&permission, body.seq) {
                keys
            } else {
                0
            }
        }
    };
    let cost = key_package::slowness(kind);
    request.extension::<RequestBudgets>()?.spend(signatures * cost)?;
    let now = app.now().to_seconds();
    Ok(UncheckedWrite::new(permission.user.clone(), async move {
        let one_time = body.one_time_prekeys;
        let last_resort = body.last_resort;
        let check = |owner| {
            app.verify(bytes * cost, signatures, move || {
                check::upload(&owner, kind, one_time, last_resort, now)
            })
        };
        let (registration, upload) =
            check_keys(app, &permission, body.seq, body.registration, check).await?;
        Ok(Command::AddOneTimePreKeys(AddOneTimePreKeys {
            kind,
            replace: body.replace,
            one_time_prekeys: upload.one_time,
            last_resort: upload.last_resort,
            expires: upload.expires,
            user: permission.user,
            device: permission.device,
            tag: WriteTag { seq: body.seq, digest: request.digest() },
            registration,
            epoch: body.epoch,
        }))
    }))
}

/// Both uploads of keys respond with the state of the pool, from which the device sees whether to upload more.
fn pool_response(app: &App, outcome: &Outcome) -> Result<device::Pool, Problem> {
    match outcome {
        Outcome::SignedPreKeyReplaced(pool) | Outcome::OneTimePreKeysAdded(pool) => {
            Ok(convert::pool(*pool, app.low_watermark))
        }
        _ => Err(internal()),
    }
}

/// Whether `seq` is unused as far as this node knows. Otherwise no signatures of the write are checked or charged.
fn is_new(permission: &DevicePermission, seq: Seq) -> bool {
    permission.registered.as_ref().is_none_or(|registered| seq > registered.last_write.seq)
}

/// Runs `check` on the keys of a write, with the identity key of the device's current registration. Returns that
/// registration, and the checked keys. Only the leader calls it.
///
/// A leader that has applied all earlier entries reads the registration from its own state, without asking the quorum.
/// That is safe, because the command names the registration, and the state machine refuses keys that were checked for
/// another one. The state machine also accepts nothing new under a `seq` that was used before, so the signatures of a
/// retry are not checked again.
async fn check_keys<T, F: Future<Output = Result<T, Problem>>>(
    app: &App,
    permission: &DevicePermission,
    seq: Seq,
    named: Option<RegistrationId>,
    check: impl FnOnce(check::Owner) -> F,
) -> Result<(RegistrationId, T), Problem> {
    let DevicePermission { user, device, .. } = permission;
    let known = permission.current(&app.node, app.write_deadline()).await?;
    let current = known.registration;
    // A signature ties a write to the registrations of one key. A token does not, so a write with a token must name
    // its registration.
    let must_name = permission.registered.as_ref().is_some_and(StoredRegistration::uses_tokens);
    let is_wrong_registration = match named {
        Some(named) => named != current,
        None => must_name,
    };
    let problem = if is_wrong_registration {
        let extensions = Extensions { registration: Some(current), ..Extensions::default() };
        let detail = "the write is for another registration than the current one, or names none";
        Problem::with(Code::RegistrationChanged, detail, extensions)
    } else {
        let is_retry = seq <= known.last_write.seq;
        let checks = if is_retry { check::Checks::KeyPackages } else { check::Checks::Signatures };
        match check(check::Owner::new(Address::new(user, *device), known.identity, checks)).await {
            Ok(checked) => return Ok((current, checked)),
            Err(problem) => problem,
        }
    };
    // A refusal does not go through the Raft log, so a deposed leader may have based it on an old registration. Confirm
    // the registration with a linearizable read.
    let latest = StoredRegistration::read(&app.node, user, *device, app.write_deadline()).await?;
    if latest.is_some_and(|latest| latest.registration == current) {
        return Err(problem);
    }
    let detail = "the device's registration changed while the write was checked; send it again";
    Err(Problem::new(Code::NotReady, detail))
}

async fn registered(
    app: &App,
    user: &UserId,
    device: DeviceId,
) -> Result<StoredRegistration, Problem> {
    let registered =
        StoredRegistration::read(&app.node, user, device, app.write_deadline()).await?;
    registered.ok_or_else(|| unknown_device(device))
}

pub(crate) async fn put_access_key(
    State(app): Shared,
    request: WriteRequest,
) -> Result<Response, Rejection> {
    let write = put_access_key_command(&app, &request).await?;
    let (route, outcome) = commit(&app, write, &request).await?;
    let Outcome::AccessKeyPut = outcome else { return Err(internal().into()) };
    Ok(with_route(&route, StatusCode::NO_CONTENT.into_response()))
}

pub(crate) async fn put_access_key_command<'a>(
    app: &'a App,
    request: &WriteRequest,
) -> Result<UncheckedWrite<'a>, Problem> {
    let permission: DevicePermission = request.extension()?;
    let device::PutAccessKey { version, hash, registration: named } = request.json(app).await?;
    Ok(UncheckedWrite::new(permission.user.clone(), async move {
        // The write has no signed keys and no `seq`, so only its registration is checked.
        let (registration, ()) =
            check_keys(app, &permission, Seq(0), named, |_| ready(Ok(()))).await?;
        let DevicePermission { user, device, .. } = permission;
        let key = HashedAccessKey { version, hash };
        Ok(Command::PutAccessKey(PutAccessKey { user, device, registration, key }))
    }))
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
    let read = app.node.query(&query, app.write_deadline()).await?;
    let route = app.route(read.shard, Some(read.leader), Some(read.index));
    match read.answer {
        QueryResult::Status(Some(status)) => {
            Ok(Routed(route, convert::status(status, app.low_watermark, app.now())))
        }
        QueryResult::Status(None) => Err(unknown_device(device).into()),
        _ => Err(internal().into()),
    }
}

pub(crate) async fn remove(
    State(app): Shared,
    request: WriteRequest,
) -> Result<Response, Rejection> {
    let write = remove_command(&app, &request).await?;
    let deadline = app.write_deadline();
    let (route, outcome) = match commit(&app, write, &request).await {
        Err(problem) if problem.code == Code::NoQuorum => {
            let route = removed_before(&app, request.extension()?, deadline).await;
            (route.ok_or(problem)?, Outcome::DeviceRemoved)
        }
        committed => committed?,
    };
    Ok(with_route(&route, remove_response(&outcome)?))
}

pub(crate) async fn remove_command<'a>(
    app: &'a App,
    request: &WriteRequest,
) -> Result<UncheckedWrite<'a>, Problem> {
    let RemovePermission { user, device, by, own } = request.extension()?;
    let (seq, named) = extract::removal(&request.head.uri)?;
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
        None if by.token == Token::Operator => registered(app, &user, device).await?.registration,
        // A retry could remove a new device that has registered under the same id.
        None => {
            let detail = "name the registration to remove, which the user's devices have: \
                          ?registration=…";
            return Err(Problem::new(Code::MalformedQuery, detail));
        }
    };
    let removal = RemoveDevice { user, device, seq, registration, by };
    Ok(UncheckedWrite::new(removal.user.clone(), ready(Ok(Command::RemoveDevice(removal)))))
}

fn remove_response(outcome: &Outcome) -> Result<Response, Problem> {
    match outcome {
        Outcome::DeviceRemoved => Ok(StatusCode::NO_CONTENT.into_response()),
        _ => Err(internal()),
    }
}

/// Finds out whether a removal with an unknown outcome has happened, and if so, where the log shows it.
///
/// An earlier attempt may have removed the device. Then the leader refuses the next one, because the key that has
/// signed it is gone, so retries alone would never tell.
async fn removed_before(
    app: &App,
    permission: RemovePermission,
    deadline: Instant,
) -> Option<Route> {
    let query = Query::status(permission.user, permission.device);
    match app.node.query(&query, deadline.max(app.nearby_deadline())).await {
        Ok(LinearizableRead { answer: QueryResult::Status(None), shard, index, leader }) => {
            Some(app.route(shard, Some(leader), Some(index)))
        }
        Ok(_) | Err(_) => None,
    }
}
