//! Admits a client's request, and charges the request and its response to the sender's rate limits.
//!
//! Every route of the public listener passes through [`serve`], so a handler charges only the costs that it alone
//! knows, such as the signatures of an upload. The request's credentials determine which budgets are charged:
//!
//! | request | budgets |
//! |---|---|
//! | with a token, or with a signature that is new | the caller's, and that of the callers at its address |
//! | with a backend key | none, or that of the user on whose behalf it reads |
//! | with a signature that this node has seen before | see [`screening`](crate::auth::screening) |
//! | with a valid access key | that of all its holders, and that of the anonymous requests at its address |
//! | public, or refused before its handler | that of the [unauthenticated](crate::limits::unauthenticated) requests at its address |
//! | the health check of a load balancer | none, or attackers behind it could make every node look unhealthy |
//! | the preflight of a browser | none, or attackers could stop every browser at their address |
//!
//! A request is authenticated from its headers, then its body is read, and only then does it count towards the limit
//! of concurrent requests. So unauthenticated and slow clients do not block others.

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
    },
    routes::operations::Operation,
};

/// Extra time on top of a handler's own deadlines. Only a bug makes a request need it.
const SLACK: Duration = Duration::from_secs(1);

/// A request that may go on to its handler.
struct Admitted {
    body: Bytes,
    budgets: RequestBudgets,
    /// None for an unauthenticated request, which must not use up the permits of callers. The limit of connections
    /// bounds such requests instead, because a connection has one request at a time.
    permits: Option<Permits>,
    /// Keeps this request's connection from being closed to make room for a new one.
    _in_use: Option<InUse>,
}

/// The slots that an authenticated request holds while it is served.
struct Permits {
    /// One of the caller's concurrent requests.
    _caller: Option<Active>,
    /// One of the concurrent requests that all anonymous callers share.
    _anonymous: Option<Active>,
    /// One of the node's concurrent requests.
    _node: OwnedSemaphorePermit,
}

/// Answers `request` with `handler`, if it is admitted. There is no `operation` for an unknown path or method.
pub(crate) async fn serve(
    app: &App,
    addresses: &Addresses,
    operation: Option<&Operation>,
    request: Request,
    handler: impl FnOnce(Request) -> BoxFuture<'static, Response>,
) -> Result<Response, Rejection> {
    if operation.is_some_and(|operation| operation.access == Access::OpenUnlimited) {
        // The health check reads no body, and costs no more than a refusal.
        return Ok(handler(request).await);
    }
    if let Some(response) = app.origins.preflight(&request) {
        return Ok(response);
    }
    let (mut head, mut body) = request.into_parts();
    // Every connection has a client address.
    let client = head.extensions.get_mut::<ClientAddress>().ok_or_else(internal)?;
    addresses.locate(client, &head.headers);
    let client = client.clone();
    let Admitted { body, budgets, permits, _in_use } =
        match admit(app, &client, operation, &mut head, &mut body).await {
            Ok(admitted) => admitted,
            Err(Rejection(problem)) => {
                app.metrics.client_failures.count(problem.code);
                return Err(addresses.refuse(&client, problem).await.into());
            }
        };
    head.extensions.insert(budgets.clone());
    // Handlers have their own deadlines, and this timeout only backs them up. A write may wait twice: to read the
    // registration of its device, and to commit.
    let limit = app.http.fetch_timeout.max(2 * app.http.write_timeout)
        + 2 * app.node.latency_allowance()
        + SLACK;
    let served = timeout(limit, handler(Request::from_parts(head, body.into())));
    let is_unauthenticated = permits.is_none();
    let failures = Arc::clone(&app.metrics.client_failures);
    let paid = async move {
        let served = served.await;
        let _permits = permits;
        let timed_out =
            |_| Problem::new(Code::Timeout, "whether a write was carried out is unknown");
        let response = served.map_err(timed_out).map_err(Rejection).into_response();
        // The error is counted inside this future, which runs to its end even if the client disconnects.
        if let Some(code) = response.extensions().get::<Code>() {
            failures.count(*code);
        }
        charge(budgets, response)
    };
    if is_unauthenticated {
        // An unauthenticated request has a short response, and must not protect its connection from being replaced.
        return Ok(paid.await);
    }
    let response = RunToCompletion(Some(Box::pin(paid))).wait().await?;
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
    let Some(operation) = operation else { return unauthenticated() };
    operation.query.check(&head.uri)?;
    app.check_restored()?;
    let Some(action) = Action::of(operation.access, head).await? else { return unauthenticated() };
    if head.headers.contains_key(header::ACCESS_KEY) {
        return admit_anonymous(app, client, operation, head, body).await;
    }
    let (authenticated, replay) =
        app.authenticator.screen_and_authenticate(head, action, client).await?;
    // Anyone may have sent a replay, so it does not keep its connection from being replaced.
    let in_use = client.connection.as_ref().filter(|_| replay.is_none()).map(Connection::begin);
    if authenticated.is_backend
        && let Some(connection) = &client.connection
    {
        connection.exempt();
    }
    let budgets = replay.unwrap_or_else(|| RequestBudgets {
        caller: authenticated.budget.clone(),
        address: client.callers().filter(|_| !authenticated.is_backend),
        token_left: authenticated.token_left,
    });
    let active = budgets.begin(app.http.caller_active_max())?;
    budgets.spend(1)?;
    let body = read_body(app, operation, head, body, &authenticated, &budgets).await?;
    let permits = Permits { _caller: active, _anonymous: None, _node: permit(app)? };
    Ok(Admitted { body, budgets, permits: Some(permits), _in_use: in_use })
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
    let permits = Some(Permits { _caller: active, _anonymous: anonymous, _node: permit(app)? });
    Ok(Admitted { body, budgets, permits, _in_use: in_use })
}

fn permit(app: &App) -> Result<OwnedSemaphorePermit, Problem> {
    Arc::clone(&app.request_permits).try_acquire_owned().map_err(|_| overloaded())
}

/// Reads the body, if the operation takes one, and charges it.
pub(super) async fn read_body(
    app: &App,
    operation: &Operation,
    head: &Parts,
    body: &mut Body,
    authenticated: &Authenticated,
    budgets: &RequestBudgets,
) -> Result<Bytes, Problem> {
    // A device is charged for a body only after its digest has been checked, because anyone could replay the signed
    // headers with a different body.
    let unlimited = &RequestBudgets::default();
    let while_reading = if authenticated.is_signed() { unlimited } else { budgets };
    let mut bytes = Bytes::new();
    if operation.request.is_some() {
        check_json(&head.headers)?;
        let limit = operation.body_max_bytes.unwrap_or(app.http.body_max_bytes);
        bytes = read(body, limit, app.http.body_timeout, while_reading).await?;
    }
    authenticated.check_body(&bytes)?;
    if authenticated.is_signed() {
        budgets.spend(bytes.len() / BODY_UNIT_BYTES)?;
    }
    Ok(bytes)
}

/// Charges the bytes of a reply: at once if their number is known, and those of a stream as they are sent.
fn charge(budgets: RequestBudgets, response: Response) -> Response {
    if let Some(bytes) = response.body().size_hint().exact() {
        budgets.charge(usize::try_from(bytes).unwrap_or(usize::MAX) / REPLY_UNIT_BYTES);
        return response;
    }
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

/// A request that is served to its end even if its client disconnects. The shard does the work anyway; if the
/// request were dropped, that work would be neither charged nor counted as concurrent.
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

/// Counts a large reply as unread until this node has sent it.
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
        // The request was carried out, so the code must be one that makes the client send the same one again.
        let detail = "this address has too many unread responses, so this one was dropped; read them, then send \
                      the same request again";
        return Err(Problem::new(Code::Timeout, detail).into());
    };
    if closed_others {
        app.metrics.closed.not_reading.increment();
    }
    Ok(Response::from_parts(head, Bytes::from_owner(Unread { bytes, _share: share }).into()))
}

/// The bytes of a reply, which are dropped when they are sent.
struct Unread {
    bytes: Bytes,
    _share: Share,
}

impl AsRef<[u8]> for Unread {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
