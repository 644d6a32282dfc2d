//! What a device writes and reads about itself.
//!
//! The leader of the user's shard derives the commands; see [`forward`](crate::forward).

use std::{future::ready, sync::Arc};

use axum::{
    Extension,
    extract::{FromRequest, Request, State},
    http::{StatusCode, Uri},
    response::{IntoResponse as _, Response},
};
use oncekey_api::{Code, Problem, convert, device, problem::Extensions};
use oncekey_raft::Read;
use oncekey_state_machine::{
    command::{AddOneTimePreKeys, Command, RemoveDevice, ReplaceSignedPreKey, Token, WriteTag},
    outcome::Outcome,
    query::{Query, QueryResult},
};
use oncekey_types::{DeviceId, PreKeyKind, RegistrationId, Seq, UserId};
use oncekey_x3dh::Address;
use serde::de::DeserializeOwned;
use sha2::{Digest as _, Sha256};

use crate::{
    app::App,
    auth::{DevicePermission, RegisterPermission, Registered, RemovePermission},
    forward::commit,
    http::{
        extract::{self, buffered, parse_json},
        reply::{Rejection, Routed, internal, unknown_device, with_route},
    },
    keys::check,
    limits::rate_limit::RequestBudgets,
};

type Shared = State<Arc<App>>;
type Budgets = Extension<RequestBudgets>;

/// The body of a write, and a digest by which the state machine recognizes a write that is sent again:
/// `SHA-256("oncekey write v1" ‖ lp(method) ‖ lp(path) ‖ body)`, where lp adds the length in front as
/// two big-endian bytes.
pub(crate) struct Write<T> {
    digest: [u8; 32],
    /// The length of the body.
    bytes: usize,
    body: T,
}

impl<T: DeserializeOwned + Send + 'static> FromRequest<Arc<App>> for Write<T> {
    type Rejection = Rejection;

    async fn from_request(request: Request, app: &Arc<App>) -> Result<Self, Rejection> {
        let (head, body) = request.into_parts();
        let body = buffered(body).await?;
        let mut hash = Sha256::new();
        hash.update(b"oncekey write v1");
        for part in [head.method.as_str(), head.uri.path()] {
            // A head is shorter than 64 KiB.
            hash.update(u16::try_from(part.len()).unwrap_or(u16::MAX).to_be_bytes());
            hash.update(part);
        }
        hash.update(&body);
        let (digest, bytes) = (hash.finalize().into(), body.len());
        Ok(Self { digest, bytes, body: app.json.run(bytes, move || parse_json(&body)).await? })
    }
}

pub(crate) async fn register(
    State(app): Shared,
    Extension(registrant): Extension<RegisterPermission>,
    Extension(budgets): Budgets,
    Write { digest, bytes, body }: Write<device::Register>,
) -> Result<Routed<device::Registered>, Rejection> {
    let tag = WriteTag { seq: body.seq, digest };
    let (user, device) = (registrant.user.clone(), registrant.device);
    let by = app.authenticator.registration(registrant, &body, tag).await?;
    // The authentication key, the signed prekey with its KEM prekey and the device list are signed, too.
    let signatures = body.one_time_prekeys.len() + 4;
    budgets.spend(signatures)?;
    let (owner, now) = (user.clone(), app.now().to_seconds());
    let check = move || check::register(owner, device, digest, body, by, now);
    let derive =
        async { Ok(Command::Register(app.verify(bytes, signatures, check).await?.into())) };
    match commit(&app, &user, derive).await? {
        (route, Outcome::Registered(registered)) => {
            let pool = convert::pool(registered.pool, app.low_watermark);
            Ok(Routed(route, device::Registered { registration: registered.registration, pool }))
        }
        _ => Err(internal().into()),
    }
}

pub(crate) async fn replace_signed_prekey(
    State(app): Shared,
    Extension(permission): Extension<DevicePermission>,
    Extension(budgets): Budgets,
    Write { digest, bytes, body }: Write<device::ReplaceSignedPreKey>,
) -> Result<Routed<device::Pool>, Rejection> {
    let signatures = 1 + usize::from(body.signed_prekey.kem.is_some());
    let signatures = if is_new(&permission, body.seq) { signatures } else { 0 };
    budgets.spend(signatures)?;
    let now = app.now().to_seconds();
    let check = |owner| {
        app.verify(bytes, signatures, move || check::signed_prekey(&owner, body.signed_prekey, now))
    };
    let derive = async {
        let (registration, signed_prekey) =
            check_keys(&app, &permission, body.seq, body.registration, check).await?;
        Ok(Command::ReplaceSignedPreKey(ReplaceSignedPreKey {
            signed_prekey,
            user: permission.user.clone(),
            device: permission.device,
            tag: WriteTag { seq: body.seq, digest },
            registration,
            epoch: body.epoch,
        }))
    };
    change_keys(&app, &permission.user, derive).await
}

pub(crate) async fn add_one_time_prekeys(
    State(app): Shared,
    Extension(permission): Extension<DevicePermission>,
    Extension(budgets): Budgets,
    Write { digest, bytes, body }: Write<device::AddOneTimePreKeys>,
) -> Result<Routed<device::Pool>, Rejection> {
    let (kind, keys) = (body.kind, body.one_time_prekeys.len());
    let signatures = match kind {
        PreKeyKind::KeyPackage(_) => 2 * (keys + usize::from(body.last_resort.is_some())),
        _ if is_new(&permission, body.seq) => keys,
        _ => 0,
    };
    budgets.spend(signatures)?;
    let now = app.now().to_seconds();
    let (one_time, last_resort) = (body.one_time_prekeys, body.last_resort);
    let check = |owner| {
        app.verify(bytes, signatures, move || {
            check::upload(&owner, kind, one_time, last_resort, now)
        })
    };
    let derive = async {
        let (registration, upload) =
            check_keys(&app, &permission, body.seq, body.registration, check).await?;
        Ok(Command::AddOneTimePreKeys(AddOneTimePreKeys {
            kind,
            one_time_prekeys: upload.one_time,
            last_resort: upload.last_resort,
            expires: upload.expires,
            user: permission.user.clone(),
            device: permission.device,
            tag: WriteTag { seq: body.seq, digest },
            registration,
            epoch: body.epoch,
        }))
    };
    change_keys(&app, &permission.user, derive).await
}

async fn change_keys(
    app: &App,
    user: &UserId,
    derive: impl Future<Output = Result<Command, Problem>> + Send,
) -> Result<Routed<device::Pool>, Rejection> {
    match commit(app, user, derive).await? {
        (route, Outcome::SignedPreKeyReplaced(pool) | Outcome::OneTimePreKeysAdded(pool)) => {
            Ok(Routed(route, convert::pool(pool, app.low_watermark)))
        }
        _ => Err(internal().into()),
    }
}

/// Whether `seq` is unused as far as this node knows. Otherwise no signatures of the write are checked or paid.
fn is_new(permission: &DevicePermission, seq: Seq) -> bool {
    permission.registered.as_ref().is_none_or(|registered| seq > registered.last_write.seq)
}

/// Has the leader `check` the keys of a write for the current registration of the device, which it returns, too.
///
/// The leader reads the registration from its own state, without asking the quorum: the state machine refuses keys that
/// were checked for another one. That accepts nothing new under a `seq` that was used before, so signatures are not
/// checked then.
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
    // Nothing else ties a token to a registration.
    let must_name = permission.registered.as_ref().is_some_and(Registered::uses_tokens);
    let problem = if named.map_or(must_name, |named| named != current) {
        let extensions = Extensions { registration: Some(current), ..Extensions::default() };
        let detail = "the write is for another registration than the current one, or names none";
        Problem::with(Code::RegistrationChanged, detail, extensions)
    } else {
        let verifies = seq > known.last_write.seq;
        match check(check::Owner::new(Address::new(user, *device), known.identity, verifies)).await
        {
            Ok(checked) => return Ok((current, checked)),
            Err(problem) => problem,
        }
    };
    // A refusal does not pass through the log, and a leader that was deposed may have judged by an old registration.
    let now = Registered::read(&app.node, user, *device, app.write_deadline()).await?;
    if now.is_some_and(|now| now.registration == current) {
        return Err(problem);
    }
    let detail = "the device's registration changed while the write was checked; send it again";
    Err(Problem::new(Code::NotReady, detail))
}

async fn registered(app: &App, user: &UserId, device: DeviceId) -> Result<Registered, Problem> {
    let registered = Registered::read(&app.node, user, device, app.write_deadline()).await?;
    registered.ok_or_else(|| unknown_device(device))
}

pub(crate) async fn status(
    State(app): Shared,
    Extension(DevicePermission { user, device, .. }): Extension<DevicePermission>,
    uri: Uri,
) -> Result<Routed<device::Status>, Rejection> {
    let (kind, now) = (extract::prekey_kind(&uri)?, app.now().to_seconds());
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
    Extension(RemovePermission { user, device, by, own }): Extension<RemovePermission>,
    uri: Uri,
) -> Result<Response, Rejection> {
    let (seq, named) = extract::removal(&uri)?;
    if own.is_some() && seq.is_none() {
        let detail = "a device that removes itself must send its next sequence number: ?seq=…";
        return Err(Problem::new(Code::SeqMissing, detail).into());
    }
    if own.is_none() && by.signer.is_some() && seq.is_some() {
        // The number would count as used by the removed device, which might then never register again.
        let detail = "only a device that removes itself sends seq; send only ?registration=…";
        return Err(Problem::new(Code::MalformedQuery, detail).into());
    }
    let registration = match named.or(own) {
        Some(registration) => registration,
        None if by.token == Token::Operator => registered(&app, &user, device).await?.registration,
        // A retry could remove a new device that has registered under the same id.
        None => {
            let detail = "name the registration to remove, which the user's devices have: \
                          ?registration=…";
            return Err(Problem::new(Code::MalformedQuery, detail).into());
        }
    };
    let deadline = app.write_deadline();
    let removal = RemoveDevice { user, device, seq, registration, by };
    let (user, command) = (removal.user.clone(), Command::RemoveDevice(removal));
    let (route, outcome) = match commit(&app, &user, ready(Ok(command))).await {
        Err(Rejection(problem)) if problem.code == Code::NoQuorum => {
            // An earlier attempt may have removed the device. Then the leader refuses the next one, because the key
            // that has signed it is gone.
            let deadline = deadline.max(app.nearby_deadline());
            match app.node.query(&Query::status(user, device), deadline).await {
                Ok(Read { answer: QueryResult::Status(None), shard, index, leader }) => {
                    (app.route(shard, Some(leader), Some(index)), Outcome::DeviceRemoved)
                }
                Ok(_) | Err(_) => return Err(problem.into()),
            }
        }
        committed => committed?,
    };
    match outcome {
        Outcome::DeviceRemoved => Ok(with_route(&route, StatusCode::NO_CONTENT.into_response())),
        _ => Err(internal().into()),
    }
}
