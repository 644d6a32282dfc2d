//! CORS: lets web pages of other origins call the node
//! (<https://fetch.spec.whatwg.org/#http-cors-protocol>).
//!
//! CORS protects no data here. Requests are authenticated by tokens and signatures, never by
//! cookies, so a page can do only what its own credentials allow. An allowed page may therefore
//! send any header, such as those that tracing libraries add.
//!
//! CORS is enforced by the browser. The node only sets the response headers, and serves an ordinary
//! request whatever its origin.

use std::time::Duration;

use axum::http::{Method, header};
use oncekey_raft::environment::throttle::Throttle;
use tower_http::cors::{AllowHeaders, AllowOrigin, Any, CorsLayer};

/// How long a browser may keep the answer to a preflight. Chromium allows no more.
const MAX_AGE: Duration = Duration::from_secs(2 * 60 * 60);

/// Makes the layer that answers preflights, and lets pages of these `origins` read all responses.
pub(crate) fn layer(origins: &[String]) -> CorsLayer {
    let layer = CorsLayer::new().allow_origin(allow_or_log(origins.to_vec()));
    if origins.is_empty() {
        // No page may call the node, so responses need no further headers.
        return layer.vary([]);
    }

    layer
        .allow_methods([Method::GET, Method::POST, Method::PUT, Method::DELETE])
        .allow_headers(AllowHeaders::mirror_request())
        .expose_headers(Any)
        .max_age(MAX_AGE)
        .vary([header::ORIGIN])
}

/// Allows `origins`, and logs preflights from any other origin. The browser does not tell a refused
/// page why its request has failed, so the log helps the operator find the cause.
fn allow_or_log(origins: Vec<String>) -> AllowOrigin {
    let warned = Throttle::default();
    AllowOrigin::predicate(move |origin, request| {
        let is_allowed = origins.iter().any(|allowed| allowed == "*" || origin == allowed);
        if !is_allowed && request.method == Method::OPTIONS && warned.is_due() {
            let origin: String = origin.to_str().unwrap_or_default().chars().take(100).collect();
            tracing::warn!(
                origin,
                "a browser is refused: its origin is not in http.allowed_origins"
            );
        }
        is_allowed
    })
}
