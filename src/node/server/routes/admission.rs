//! Admission control for the public listener: authentication, rate limits and concurrency limits.
//!
//! Clients pay for the work that they cause. Every request passes through [`serve`], which charges
//! the request, its body and the bytes of its reply to rate limit budgets. A handler charges only
//! the costs that it alone knows, such as the signatures in an upload. Operators can exempt an
//! address from the budgets per address.
//!
//! The request's credentials determine which budgets pay:
//!
//! | request | budgets |
//! |---|---|
//! | with a token or a new signature | the caller's, and its address's budget for authenticated requests |
//! | with a backend key | none, because one message to a large group makes a backend fetch thousands of bundles |
//! | with a replayed signature | small budgets for replays; see [`screening`](crate::auth::screening) |
//! | with a valid access key | the key's, and the address's budget for anonymous requests |
//! | public, or refused by admission | the address's small budget for [unauthenticated](crate::limits::unauthenticated) requests |
//!
//! Health checks and CORS preflights are free. If they had a budget, attackers could exhaust it,
//! and so make every node look unhealthy to a load balancer, or stop every browser at their
//! address.
//!
//! A request is first authenticated from its headers, then its body is read, and only then does it
//! take one of the node's permits for concurrent requests. So neither an unauthenticated client nor
//! one that sends slowly can hold a permit that others need. Before it takes that permit, a publish
//! also waits for its turn among the [uploads](crate::limits::uploads), so fetches go first.

use std::sync::Arc;

use axum::{
    body::{Body, Bytes, HttpBody as _},
    extract::Request,
    http::request::Parts,
    response::{IntoResponse as _, Response},
};
use futures_util::future::BoxFuture;
use http_body_util::BodyExt as _;
use oncekey_api::{Code, Problem, header};
use oncekey_types::limits::BODY_MAX_BYTES;
use tokio::{
    runtime::Handle,
    sync::OwnedSemaphorePermit,
    time::{Duration, timeout},
};

use crate::{
    app::{App, SMALL_REPLY_BYTES},
    auth::{Access, Action, Authenticated},
    http::{
        extract::{buffered, check_json, read},
        reply::{Rejection, internal},
    },
    limits::{
        addresses::{Addresses, ClientAddress},
        connections::{Connection, InUse},
        fair_limit::{Granted, Share},
        rate_limit::{Active, BODY_UNIT_BYTES, REPLY_UNIT_BYTES, RequestBudgets, overloaded},
        uploads::UploadPermit,
    },
    routes::operations::Operation,
    version::check_named,
};

/// Extra time on top of a handler's own deadlines. Only a bug makes a request need it.
const SLACK: Duration = Duration::from_secs(1);

/// A request that may go on to its handler.
struct Admitted {
    body: Bytes,
    budgets: RequestBudgets,
    /// `None` for an unauthenticated request, which must not take permits away from authenticated
    /// callers. The connection limit bounds such requests instead, because a connection carries one
    /// request at a time.
    permits: Option<Permits>,
    /// Keeps this request's connection from being closed to make room for a new one.
    _in_use: Option<InUse>,
}

/// The permits that an authenticated request holds while it is served, one for each concurrency
/// limit that applies to it.
struct Permits {
    /// One of the caller's concurrent requests.
    _caller: Option<Active>,
    /// One of the concurrent requests that all anonymous callers share.
    _anonymous: Option<Active>,
    /// A part of the bytes of publishes that the node works on at a time.
    _upload: Option<UploadPermit>,
    /// One of the node's concurrent requests.
    _node: OwnedSemaphorePermit,
}

/// Admits `request`, runs `handler` on it, and charges the response. `operation` is `None` if the
/// path or the method is unknown.
pub(crate) async fn serve(
    app: &App,
    addresses: &Addresses,
    operation: Option<&Operation>,
    request: Request,
    handler: impl FnOnce(Request) -> BoxFuture<'static, Response>,
) -> Result<Response, Rejection> {
    if operation.is_some_and(|operation| operation.access == Access::OpenUnlimited) {
        // This is the health check. It reads no body, so answering costs no more than refusing.
        return Ok(handler(request).await);
    }

    // Find the client's address, which may be behind a proxy. The listener has attached the
    // connection's address to every request.
    let (mut head, mut body) = request.into_parts();
    let client = head.extensions.get_mut::<ClientAddress>().ok_or_else(internal)?;
    addresses.resolve(client, &head.headers);
    let client = client.clone();

    // Admit the request. A refusal is work too, so the address pays for it.
    let Admitted { body, budgets, permits, _in_use } =
        match admit(app, &client, operation, &mut head, &mut body).await {
            Ok(admitted) => admitted,
            Err(Rejection(problem)) => {
                app.metrics.client_failures.count(problem.code);
                if let Some(connection) = &client.connection {
                    connection.note_unpaid();
                }
                return Err(addresses.refuse(&client, problem).await.into());
            }
        };
    head.extensions.insert(budgets.clone());

    // Handlers have their own deadlines, and this timeout is only a backstop. It allows for two
    // write timeouts, because a write may first read its device's registration and then commit.
    let time_limit = app.http.fetch_timeout.max(2 * app.http.write_timeout)
        + 2 * app.node.latency_allowance()
        + SLACK;
    let handled = timeout(time_limit, handler(Request::from_parts(head, body.into())));

    // This future contains everything that must happen even if an authenticated client disconnects:
    // it holds the permits until the handler is done, counts a failure, and charges the reply.
    let is_unauthenticated = permits.is_none();
    let failures = Arc::clone(&app.metrics.client_failures);
    let handle_and_charge = async move {
        let handled = handled.await;
        let _permits = permits;

        let timed_out =
            |_| Problem::new(Code::Timeout, "whether a write was carried out is unknown");
        let response = handled.map_err(timed_out).map_err(Rejection).into_response();
        if let Some(code) = response.extensions().get::<Code>() {
            failures.count(*code);
        }
        charge_reply(budgets, response)
    };

    if is_unauthenticated {
        // Skip `limit_unread`, which would protect the connection from eviction. An unauthenticated
        // client must not get that protection, and its response is short anyway.
        return Ok(handle_and_charge.await);
    }
    let response = RunToCompletion(Some(Box::pin(handle_and_charge))).wait().await?;
    limit_unread(app, &client, response).await
}

/// Authenticates a request, charges it, reads its body and takes its permits, in this order.
async fn admit(
    app: &App,
    client: &ClientAddress,
    operation: Option<&Operation>,
    head: &mut Parts,
    body: &mut Body,
) -> Result<Admitted, Rejection> {
    let unauthenticated = || {
        let budgets =
            RequestBudgets { address: client.unauthenticated(), ..RequestBudgets::default() };
        budgets.spend(1)?;
        Ok(Admitted { body: Bytes::new(), budgets, permits: None, _in_use: None })
    };

    // Unknown paths and public operations need no credentials.
    let Some(operation) = operation else { return unauthenticated() };
    operation.query.check(&head.uri)?;
    app.check_restored()?;
    let Some(action) = Action::of(operation.access, head).await? else { return unauthenticated() };
    check_named(&app.node, action.device())?;

    if head.headers.contains_key(header::ACCESS_KEY) {
        return admit_anonymous(app, client, operation, head, body).await;
    }
    let (authenticated, replay) =
        app.authenticator.screen_and_authenticate(head, action, client).await?;

    // Protect the connection from eviction, unless the request is a replay, which anyone may have
    // sent. A backend serves all its users from a few addresses, so its connections do not count
    // towards the limit per address.
    let in_use = client.connection.as_ref().filter(|_| replay.is_none()).map(Connection::begin);
    if authenticated.is_backend
        && let Some(connection) = &client.connection
    {
        connection.exempt();
    }

    // Charge the request. A replay has budgets of its own, so that an attacker cannot exhaust a
    // device's budget by repeating its requests.
    let budgets = replay.unwrap_or_else(|| RequestBudgets {
        caller: authenticated.budget.clone(),
        address: client.callers().filter(|_| !authenticated.is_backend),
        token_left: authenticated.token_left,
    });
    let active = budgets.begin(app.http.caller_active_max())?;
    budgets.spend(1)?;

    let (body, upload) = if operation.is_upload() {
        // Without the box, this branch would enlarge the future of every fetch.
        let admitting = admit_upload(app, client, operation, head, body, &authenticated, &budgets);
        let (body, upload) = Box::pin(admitting).await?;
        (body, Some(upload))
    } else {
        (read_body(app, operation, head, body, &authenticated, &budgets).await?, None)
    };

    let permits =
        Permits { _caller: active, _anonymous: None, _upload: upload, _node: node_permit(app)? };
    Ok(Admitted { body, budgets, permits: Some(permits), _in_use: in_use })
}

/// Reads the body of a publish, and waits until the node can begin it.
///
/// Memory for the body is reserved until then. Otherwise callers could park an unfinished publish
/// on every connection. Backends have memory of their own, for which they wait. All other callers
/// share theirs, and the address that uses the most has to make room.
async fn admit_upload(
    app: &App,
    client: &ClientAddress,
    operation: &Operation,
    head: &Parts,
    body: &mut Body,
    authenticated: &Authenticated,
    budgets: &RequestBudgets,
) -> Result<(Bytes, UploadPermit), Problem> {
    let announced = body.size_hint().upper().and_then(|bytes| usize::try_from(bytes).ok());
    let bytes = announced.unwrap_or(usize::MAX).min(operation.body_max_bytes);
    let (reservation, _share) = if authenticated.is_backend {
        (Some(app.uploads.reserve_body(bytes).await?), None)
    } else {
        (None, share_of_memory(app, client, bytes)?)
    };

    let body = read_body(app, operation, head, body, authenticated, budgets).await?;
    let waited = reservation.as_ref().map_or(Duration::ZERO, |reservation| reservation.waited);
    let permit = app.uploads.admit(body.len(), waited, app.node.latency_allowance()).await?;
    Ok((body, permit))
}

/// Reserves memory for a body of `bytes`, unless it is small.
fn share_of_memory(
    app: &App,
    client: &ClientAddress,
    bytes: usize,
) -> Result<Option<Share>, Problem> {
    if bytes <= BODY_MAX_BYTES {
        return Ok(None);
    }

    let granted = app.large_bodies.take(client, bytes).ok_or_else(overloaded)?;
    if granted.closed_others {
        app.metrics.closed.address.increment();
    }
    Ok(Some(granted.share))
}

/// Like [`admit`], for a request with an access key.
async fn admit_anonymous(
    app: &App,
    client: &ClientAddress,
    operation: &Operation,
    head: &mut Parts,
    body: &mut Body,
) -> Result<Admitted, Rejection> {
    if !operation.takes_access_key {
        let detail =
            "only the read and the fetch of one user take an access key; send a token instead";
        return Err(Problem::new(Code::MalformedHeader, detail).into());
    }

    let budgets = app.access_keys.authenticate(head, client).await?;
    let in_use = client.connection.as_ref().map(Connection::begin);
    let active = budgets.begin(app.http.caller_active_max())?;
    budgets.spend(1)?;

    let body = read_body(app, operation, head, body, &Authenticated::default(), &budgets).await?;
    let anonymous = Some(app.access_keys.begin()?);
    let permits =
        Permits { _caller: active, _anonymous: anonymous, _upload: None, _node: node_permit(app)? };
    Ok(Admitted { body, budgets, permits: Some(permits), _in_use: in_use })
}

/// Takes one of the node's permits for concurrent requests. If none is free, it fails at once.
fn node_permit(app: &App) -> Result<OwnedSemaphorePermit, Problem> {
    Arc::clone(&app.request_permits).try_acquire_owned().map_err(|_| overloaded())
}

/// Reads the body, if the operation takes one, and charges its bytes. The body of a signed request
/// must match the digest that was signed.
pub(super) async fn read_body(
    app: &App,
    operation: &Operation,
    head: &Parts,
    body: &mut Body,
    authenticated: &Authenticated,
    budgets: &RequestBudgets,
) -> Result<Bytes, Problem> {
    // A body is normally charged as it arrives. But an attacker could replay a device's signed
    // headers with a large body of junk, and so exhaust a budget of that device. The body of a
    // signed request is therefore charged only after it has matched the signed digest.
    let unlimited = &RequestBudgets::default();
    let while_reading = if authenticated.is_signed() { unlimited } else { budgets };

    let mut bytes = Bytes::new();
    if operation.request.is_some() {
        check_json(&head.headers)?;
        bytes = read(body, operation.body_max_bytes, app.http.io_timeout, while_reading).await?;
    }

    authenticated.check_body(&bytes)?;
    if authenticated.is_signed() {
        budgets.spend(bytes.len() / BODY_UNIT_BYTES)?;
    }
    Ok(bytes)
}

/// Charges the bytes of a reply. A reply of known length is charged at once, and a stream is
/// charged frame by frame as it is sent.
fn charge_reply(budgets: RequestBudgets, response: Response) -> Response {
    if let Some(bytes) = response.body().size_hint().exact() {
        budgets.charge(usize::try_from(bytes).unwrap_or(usize::MAX) / REPLY_UNIT_BYTES);
        return response;
    }

    // Bytes that do not add up to a whole unit are carried over to the next frame.
    let mut unpaid = 0;
    response.map(|body| {
        Body::new(body.map_frame(move |frame| {
            unpaid += frame.data_ref().map_or(0, Bytes::len);
            budgets.charge(unpaid / REPLY_UNIT_BYTES);
            unpaid %= REPLY_UNIT_BYTES;
            frame
        }))
    })
}

/// Runs a request to its end even if its client disconnects, by moving the unfinished future to a
/// new task when it is dropped.
///
/// The shard does the work whether or not the client waits. If a disconnect cancelled the request,
/// a client could cause work without paying for the reply and without holding a permit.
struct RunToCompletion(Option<BoxFuture<'static, Response>>);

impl RunToCompletion {
    async fn wait(mut self) -> Result<Response, Problem> {
        let response = self.0.as_mut().ok_or_else(internal)?.await;
        self.0 = None;
        Ok(response)
    }
}

impl Drop for RunToCompletion {
    fn drop(&mut self) {
        // A future that has panicked must not be polled again.
        if let Some(rest) = self.0.take().filter(|_| !std::thread::panicking())
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(rest);
        }
    }
}

/// Counts a large reply towards the memory limit for unread replies, until it has been sent.
/// Without that limit, clients could fill the node's memory by requesting large replies and never
/// reading them.
async fn limit_unread(
    app: &App,
    client: &ClientAddress,
    response: Response,
) -> Result<Response, Rejection> {
    let is_large = |bytes| bytes > u64::try_from(SMALL_REPLY_BYTES).unwrap_or(u64::MAX);
    if !response.body().size_hint().exact().is_some_and(is_large) {
        return Ok(response);
    }

    let (head, body) = response.into_parts();
    let bytes = buffered(body).await?;
    let Some(Granted { share, closed_others }) = app.unread.take(client, bytes.len()) else {
        // The request has already taken effect. We report a timeout, because a client answers that
        // by retrying the same request, and so gets the result after all.
        let detail = "this address has too many unread responses, so this one was dropped; read them, then send \
                      the same request again";
        return Err(Problem::new(Code::Timeout, detail).into());
    };
    if closed_others {
        app.metrics.closed.not_reading.increment();
    }

    Ok(Response::from_parts(head, Bytes::from_owner(Unread { bytes, _share: share }).into()))
}

/// The bytes of a reply, together with their share of the limit for unread replies. The HTTP server
/// drops the bytes once it has sent them, which releases the share.
struct Unread {
    bytes: Bytes,
    _share: Share,
}

impl AsRef<[u8]> for Unread {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
