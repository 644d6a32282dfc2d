//! The routers of the public listener and the admin listener.
//!
//! Before its handler runs, a client's request passes [`admission`], and an operator's request
//! passes [`operators`]. Every response is counted in the metrics, except those to CORS preflights.
//! Logs and spans name the operation, but never a user, device, caller or key.

use std::{
    pin::{Pin, pin},
    sync::Arc,
    time::Instant,
};

use axum::{
    Extension, Router,
    extract::Request,
    http::{HeaderValue, header},
    response::{IntoResponse as _, Response},
    routing::{MethodFilter, on},
};
use futures_util::future::{BoxFuture, FutureExt as _};
use oncekey_api::{Code, Problem};
use tracing::Instrument as _;

use crate::{
    app::{App, readiness},
    http::{
        cors,
        reply::{Rejection, add_date, add_epoch},
    },
    limits::addresses::Addresses,
    routes::{
        admission,
        audit::AuditEntry,
        openapi,
        operations::{Handler, OPERATIONS, Operation, handler},
        operators,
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

    /// Runs the handler on a `request` that has been admitted.
    fn handle(self, app: &Arc<App>, request: Request) -> BoxFuture<'static, Response> {
        let entry =
            self.operation().and_then(|operation| AuditEntry::begin(app, operation, &request));
        let handled = (self.handler)(request, Arc::clone(app));
        match entry {
            Some(entry) => entry.finish_after(handled),
            None => handled,
        }
    }
}

type RouterEntry = (&'static str, MethodFilter, Endpoint);

/// The routes of the operations that are `included`.
fn routes(included: fn(&Operation) -> bool) -> impl Iterator<Item = RouterEntry> {
    let operations = OPERATIONS.iter().enumerate();
    operations.filter(move |(_, operation)| included(operation)).map(|(position, operation)| {
        let endpoint = Endpoint { position: Some(position), handler: operation.handler };
        (operation.path, operation.method_filter(), endpoint)
    })
}

/// Builds a router that passes every request to `receive`, together with its endpoint. We call one
/// function instead of stacking tower layers, because each layer would cost several allocations per
/// request.
fn router<F: Future<Output = Response> + Send + 'static>(
    routes: impl Iterator<Item = RouterEntry>,
    receive: impl FnOnce(Endpoint, Request) -> F + Clone + Send + Sync + 'static,
) -> Router {
    let handler_for = |endpoint| {
        let receive = receive.clone();
        move |request: Request| receive(endpoint, request)
    };
    let unknown = |handler| handler_for(Endpoint { position: None, handler });

    routes
        .fold(Router::new(), |all, (path, method, endpoint)| {
            all.route(path, on(method, handler_for(endpoint)))
        })
        .fallback(unknown(handler!(not_found)))
        .method_not_allowed_fallback(unknown(handler!(method_not_allowed)))
        // Builds the services now, not for each request.
        .with_state(())
}

async fn not_found() -> Rejection {
    let detail = "this listener has no such path. Clients use the port of listen.public, and operators that of \
                  listen.admin. If a user's name contains a slash, or is . or .., check that no proxy decodes the path";
    Problem::new(Code::NotFound, detail).into()
}

async fn method_not_allowed() -> Rejection {
    Problem::new(Code::MethodNotAllowed, "see the Allow header").into()
}

/// Makes the router of the listener for clients, which web pages of these `origins` may call.
pub(crate) fn public(app: Arc<App>, addresses: Arc<Addresses>, origins: &[String]) -> Router {
    let routes = routes(|operation| !operation.is_for_operators());
    router(routes, |endpoint, request| receive_from_client(app, addresses, endpoint, request))
        .layer(cors::layer(origins))
}

/// Makes the router of the listener for operators.
pub(crate) fn admin(app: Arc<App>) -> Router {
    let routes =
        routes(|operation| operation.is_for_operators() || operation.is_on_both_listeners());

    #[cfg(feature = "failpoints")]
    let routes = {
        use oncekey_api::path;

        use crate::handlers::failpoints::{arm, disarm, diverge, list};
        let endpoint = |handler| Endpoint { position: None, handler };
        routes.chain([
            (path::FAILPOINTS, MethodFilter::GET, endpoint(handler!(list))),
            (path::FAILPOINT, MethodFilter::PUT, endpoint(handler!(arm))),
            (path::FAILPOINT, MethodFilter::DELETE, endpoint(handler!(disarm))),
            (path::DIVERGE, MethodFilter::POST, endpoint(handler!(diverge))),
        ])
    };

    let description = Extension(Arc::new(openapi::document(app.required)));
    router(routes, |endpoint, request| receive_from_operator(app, endpoint, request))
        .layer(description)
}

/// Serves one request on the admin listener.
async fn receive_from_operator(app: Arc<App>, endpoint: Endpoint, request: Request) -> Response {
    let app = &app;
    let operation = endpoint.operation();
    let traced = app.tracing.begin(request.headers());

    let responding = pin!(
        async move {
            let (mut head, mut body) = request.into_parts();
            operators::check_site(&head, app.required)?;
            let in_use = operators::admit(app, operation, &mut head, &mut body).await?;

            let response = endpoint.handle(app, Request::from_parts(head, body)).await;
            Ok::<_, Rejection>(match in_use {
                Some(in_use) => in_use.until_sent(response),
                None => response,
            })
        }
        .map(Result::into_response)
    );
    observe(app, endpoint, traced, responding).await
}

/// Serves one request on the public listener.
async fn receive_from_client(
    app: Arc<App>,
    addresses: Arc<Addresses>,
    endpoint: Endpoint,
    request: Request,
) -> Response {
    let traced = app.tracing.begin(request.headers());

    let handler = |request| endpoint.handle(&app, request);
    let responding = admission::serve(&app, &addresses, endpoint.operation(), request, handler);
    let responding = pin!(responding.map(Result::into_response));
    let mut response = observe(&app, endpoint, traced, responding).await;

    // A load balancer for TCP chooses a node only for a new connection. So the retry of a failed
    // request needs one, if another node may do better.
    let is_unfit = response.status().is_server_error() && readiness::health(&app).is_degraded();
    if app.is_shutting_down() || is_unfit {
        // Tell the client not to reuse the connection. If we closed it without notice, the client's
        // next request might already be on its way, and would be lost.
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

/// Waits for the response to a request, adds the headers that all responses have, and counts,
/// traces and logs it.
///
/// `responding` is pinned by the caller. If it were passed by value, both the caller's future and
/// this one would reserve space for it.
async fn observe(
    app: &App,
    endpoint: Endpoint,
    traced: Option<Traced>,
    responding: Pin<&mut impl Future<Output = Response>>,
) -> Response {
    let name = endpoint.operation().map_or("other", |operation| operation.name);
    let started = Instant::now();
    let in_flight = app.metrics.in_flight();
    let span = tracing::debug_span!("request", endpoint = name);

    let responding = responding.instrument(span.clone());
    let mut response = match &traced {
        None => responding.await,
        Some(traced) => oncekey_raft::trace::within(traced.context, responding).await,
    };
    drop(in_flight);

    let cache_control = response.headers_mut().entry(header::CACHE_CONTROL);
    cache_control.or_insert(const { HeaderValue::from_static("no-store") });
    add_epoch(app.node.epoch(), response.headers_mut());
    if let Some(now) = app.node.time() {
        add_date(now, response.headers_mut());
    }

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
