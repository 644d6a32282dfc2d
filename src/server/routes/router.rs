//! The routers, and what every request passes before its handler.
//!
//! Requests of clients pass [`admission`]. Requests of operators are served also when the node is overloaded.
//! Every response is counted; logs and spans have no user, device, caller or key.

use std::{
    pin::{Pin, pin},
    sync::{Arc, Weak},
    time::Instant,
};

use axum::{
    Extension, Router,
    extract::Request,
    http::{HeaderValue, Method, header, request::Parts, uri::Authority},
    response::{IntoResponse as _, Response},
    routing::{MethodFilter, on},
};
use futures_util::future::{BoxFuture, FutureExt as _};
use oncekey_api::{Code, Problem, path};
use tracing::Instrument as _;

use crate::{
    app::App,
    auth::{Access, Action, Authenticated, RequiredAuth},
    config::host,
    forward,
    http::{
        extract::check_json,
        reply::{Rejection, add_epoch, internal},
    },
    limits::{
        addresses::{Addresses, Origin},
        connections::{Connection, InUse},
        rate_limit::RequestBudgets,
    },
    routes::{
        admission::{self, read_body},
        openapi,
        operations::{Handler, OPERATIONS, Operation, handler},
    },
    telemetry::trace::Traced,
};

/// What a request is routed to.
#[derive(Clone, Copy)]
struct Endpoint {
    /// The position in [`OPERATIONS`]; none for failpoints and for an unknown path or method.
    position: Option<usize>,
    handler: Handler,
}

impl Endpoint {
    fn operation(self) -> Option<&'static Operation> {
        OPERATIONS.get(self.position?)
    }

    fn call(self, request: Request, app: &Arc<App>) -> BoxFuture<'static, Response> {
        match self.operation().is_some_and(|operation| operation.is_forwarded) {
            true => Box::pin(forward::keep(self.handler, request, Arc::clone(app))),
            false => (self.handler)(request, Arc::clone(app)),
        }
    }
}

type Route = (&'static str, MethodFilter, Endpoint);

/// The routes of the operations that are `included`.
fn routes(included: fn(&Operation) -> bool) -> impl Iterator<Item = Route> {
    OPERATIONS.iter().enumerate().filter(move |(_, it)| included(it)).map(|(position, it)| {
        (it.path, it.method_filter(), Endpoint { position: Some(position), handler: it.handler })
    })
}

/// A router that passes every request to `receive`. It uses no layers, because each would cost every request
/// several allocations.
fn router<F: Future<Output = Response> + Send + 'static>(
    routes: impl Iterator<Item = Route>,
    receive: impl FnOnce(Endpoint, Request) -> F + Clone + Send + Sync + 'static,
) -> Router {
    let handler_for = |endpoint| {
        let receive = receive.clone();
        move |request: Request| receive(endpoint, request)
    };
    let unknown = |handler| handler_for(Endpoint { position: None, handler });
    routes
        .fold(Router::new(), |all, (path, method, it)| all.route(path, on(method, handler_for(it))))
        .fallback(unknown(handler!(not_found)))
        .method_not_allowed_fallback(unknown(handler!(method_not_allowed)))
        // Builds the services now, not for each request.
        .with_state(())
}

async fn not_found() -> Rejection {
    let detail = "no such path; if the user's name contains a slash, or is . or .., check that no proxy \
                  decodes the path";
    Problem::new(Code::NotFound, detail).into()
}

async fn method_not_allowed() -> Rejection {
    Problem::new(Code::MethodNotAllowed, "see the Allow header").into()
}

pub(crate) fn public(app: Arc<App>, addresses: Arc<Addresses>) -> Router {
    let routes = routes(|it| !it.is_for_operators());
    router(routes, |endpoint, request| receive(app, addresses, endpoint, request))
}

pub(crate) fn admin(app: Arc<App>) -> Router {
    let routes = routes(Operation::is_for_operators);
    #[cfg(feature = "failpoints")]
    let routes = {
        use crate::handlers::failpoints::{arm, disarm, list};
        let endpoint = |handler| Endpoint { position: None, handler };
        routes.chain([
            (path::FAILPOINTS, MethodFilter::GET, endpoint(handler!(list))),
            (path::FAILPOINT, MethodFilter::PUT, endpoint(handler!(arm))),
            (path::FAILPOINT, MethodFilter::DELETE, endpoint(handler!(disarm))),
        ])
    };
    let description = Extension(Arc::new(openapi::document(app.required)));
    router(routes, |endpoint, request| receive_of_operator(app, endpoint, request))
        .layer(description)
}

/// The routes for requests that another node has forwarded. The app owns this router, so the reference is weak.
pub(crate) fn forwarded(app: Weak<App>) -> Router {
    router(routes(|it| it.is_forwarded), |endpoint, request| {
        receive_forwarded(app, endpoint, request)
    })
}

async fn receive_of_operator(app: Arc<App>, endpoint: Endpoint, request: Request) -> Response {
    let (app, operation) = (&app, endpoint.operation());
    let traced = app.tracing.begin(request.headers());
    let answer = pin!(async move {
        let admitted = match check_site(&request, app.required) {
            Ok(()) => admit_operator(app, operation, request).await,
            Err(problem) => Err(problem.into()),
        };
        match admitted {
            Ok((request, in_use)) => {
                let response = endpoint.call(request, app).await;
                match in_use {
                    Some(in_use) => in_use.until_sent(response),
                    None => response,
                }
            }
            Err(rejection) => rejection.into_response(),
        }
    });
    observe(app, endpoint, traced, answer).await
}

/// Refuses cross-site requests of browsers. Where operators need no token, `Host` must also be a
/// loopback name, against DNS rebinding.
fn check_site(request: &Request, required: RequiredAuth) -> Result<(), Problem> {
    let text = |name| request.headers().get(name).map(|value| value.to_str().unwrap_or_default());
    let foreign = |detail: String| Err(Problem::new(Code::OtherSite, detail));
    let host = text("host").unwrap_or_default();
    let name = host.parse::<Authority>();
    if !required.operators && !name.is_ok_and(|name| host::is_loopback(name.host())) {
        return foreign(format!("{host:?} is not a loopback name; use localhost or 127.0.0.1"));
    }
    let same_origin = |origin: &str| origin.split_once("://").is_some_and(|(_, site)| site == host);
    if text("origin").is_some_and(|origin| !same_origin(origin)) {
        return foreign("the request comes from a page of another site".to_owned());
    }
    // A link may lead to the page, which shows nothing by itself.
    let is_ours = |site| ["same-origin", "none"].contains(&site);
    if request.uri().path() != path::STATUS_PAGE
        && text("sec-fetch-site").is_some_and(|site| !is_ours(site))
    {
        return foreign("a page of another site made the browser send this request".to_owned());
    }
    // A page can send neither type to another site without asking first.
    let is_harmless = [None, Some("application/octet-stream")].contains(&text("content-type"));
    if request.method() == Method::POST && !is_harmless {
        check_json(request.headers())?;
    }
    Ok(())
}

async fn admit_operator(
    app: &App,
    operation: Option<&Operation>,
    request: Request,
) -> Result<(Request, Option<InUse>), Rejection> {
    let (head, mut body) = request.into_parts();
    let mut in_use = None;
    if operation.is_none_or(|operation| operation.access != Access::Anyone) {
        if app.required.operators {
            app.authenticator.operator(&head).await?;
        }
        in_use = begin(&head);
    }
    if let Some(operation) = operation {
        operation.query.check(&head.uri)?;
        if operation.request.is_some() {
            let (operator, nobody) = (Authenticated::default(), RequestBudgets::default());
            body = read_body(app, operation, &head, &mut body, &operator, &nobody).await?.into();
        }
    }
    Ok((Request::from_parts(head, body), in_use))
}

/// Notes on its connection that a caller was authenticated.
fn begin(head: &Parts) -> Option<InUse> {
    head.extensions.get::<Origin>()?.connection.as_ref().map(Connection::begin)
}

/// Checks a request again that another node has forwarded.
async fn receive_forwarded(app: Weak<App>, endpoint: Endpoint, request: Request) -> Response {
    let Some(app) = app.upgrade() else { return Rejection(internal()).into_response() };
    let admitted = match endpoint.operation() {
        Some(operation) if !operation.is_for_operators() => {
            admit_forwarded(&app, operation, request).await
        }
        operation => {
            let admitted = admit_operator(&app, operation, request).await;
            admitted.map(|(request, _)| request)
        }
    };
    match admitted {
        Ok(request) => endpoint.call(request, &app).await,
        Err(rejection) => rejection.into_response(),
    }
}

async fn admit_forwarded(
    app: &App,
    operation: &Operation,
    request: Request,
) -> Result<Request, Rejection> {
    let (mut head, mut body) = request.into_parts();
    operation.query.check(&head.uri)?;
    if let Some(action) = Action::of(operation.access, &mut head).await? {
        let identified = app.authenticator.identify(&mut head, action).await?;
        let budgets = RequestBudgets::default();
        body = read_body(app, operation, &head, &mut body, &identified, &budgets).await?.into();
        head.extensions.insert(budgets);
    }
    Ok(Request::from_parts(head, body))
}

async fn receive(
    app: Arc<App>,
    addresses: Arc<Addresses>,
    endpoint: Endpoint,
    request: Request,
) -> Response {
    let traced = app.tracing.begin(request.headers());
    let handler = |request| endpoint.call(request, &app);
    let answer = admission::serve(&app, &addresses, endpoint.operation(), request, handler);
    let answer = pin!(answer.map(Result::into_response));
    observe(&app, endpoint, traced, answer).await
}

/// Waits for the `answer` to a request, and counts, traces and logs it. The caller pins `answer`, so that the
/// future is not stored twice.
async fn observe(
    app: &App,
    endpoint: Endpoint,
    traced: Option<Traced>,
    answer: Pin<&mut impl Future<Output = Response>>,
) -> Response {
    let name = endpoint.operation().map_or("other", |operation| operation.name);
    let started = Instant::now();
    let in_flight = app.metrics.in_flight();
    let span = tracing::debug_span!("request", endpoint = name);
    let answer = answer.instrument(span.clone());
    let mut response = match &traced {
        None => answer.await,
        Some(traced) => oncekey_raft::trace::within(traced.context, answer).await,
    };
    drop(in_flight);
    let cached = response.headers_mut().entry(header::CACHE_CONTROL);
    cached.or_insert(const { HeaderValue::from_static("no-store") });
    add_epoch(app.node.epoch(), response.headers_mut());
    let code = response.extensions().get::<Code>().copied();
    let took = started.elapsed();
    app.metrics.replied(endpoint.position, code, took);
    let status = response.status().as_u16();
    if let Some(traced) = &traced {
        app.tracing.end(traced, name, status, code);
    }
    tracing::debug!(parent: &span, status, code = code.map(Code::as_str), ?took, "response sent");
    response
}
