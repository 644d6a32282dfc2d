//! Requests of web pages on other origins.

use oncekey_server::config::UnitRate;
use serde_json::json;

use crate::support::{Fixture, Request, World, until};

const APP: &str = "https://app.example";
const ALLOW_ORIGIN: &str = "access-control-allow-origin";

fn preflight(target: &str, origin: &str) -> Request {
    Request::new("OPTIONS", target)
        .header("Origin", origin)
        .header("Access-Control-Request-Method", "POST")
        .header("Access-Control-Request-Headers", "authorization,baggage,idempotency-key")
}

#[tokio::test]
async fn only_allowed_origins_may_ask_and_read() {
    let others =
        ["https://app.example.evil", "http://app.example", "https://app.example:8443", "null"];
    for (allowed, is_app_allowed, are_others_allowed) in [
        (vec![], false, false),
        (vec![APP.to_owned()], true, false),
        (vec!["*".to_owned()], true, true),
    ] {
        let vary = (!allowed.is_empty()).then_some("origin");
        let node = Fixture::start_with(|config| config.allowed_origins = allowed).await;
        let origins = others.map(|origin| (origin, are_others_allowed));
        for (origin, is_allowed) in origins.into_iter().chain([(APP, is_app_allowed)]) {
            let asked = node.send(preflight("/v1/bundles", origin)).await;
            let read = node.send(Request::get("/v1/users/bob").header("Origin", origin)).await;
            assert_eq!((asked.status, read.status), (200, 404));
            for reply in [asked, read] {
                assert_eq!(reply.header(ALLOW_ORIGIN), is_allowed.then_some(origin), "{reply:?}");
                assert_eq!(reply.header("access-control-allow-credentials"), None);
            }
        }
        assert_eq!(node.send(Request::get("/v1/users/bob")).await.header("vary"), vary);
        let admin = node.ask_admin(preflight("/v1/cluster", APP)).await;
        assert_eq!((admin.status, admin.header(ALLOW_ORIGIN)), (403, None));
    }
}

#[tokio::test]
async fn a_page_reads_every_header_of_every_response_and_unauthenticated_requests_do_not_stop_its_preflights()
 {
    let world = World::with(1, |config| {
        config.allowed_origins = vec![APP.to_owned()];
        config.addresses.exempt = vec![];
        config.addresses.units = UnitRate { per_s: 1, burst: 40 };
    })
    .await;
    let fetch = Request::fetch(world.bob.bundles_path(), "k", &json!({}));
    let check = async |request: Request, status| {
        let reply = world.node.send(request.header("Origin", APP)).await;
        assert_eq!(reply.header(ALLOW_ORIGIN), Some(APP), "{reply:?}");
        assert_eq!(reply.header("access-control-expose-headers"), Some("*"));
        reply.status == status
    };
    assert!(check(fetch.clone().bearer(&world.issuer.token("alice")), 200).await);
    assert!(check(world.bob.count_with_ids(), 401).await);
    assert!(check(Request::get("/nothing"), 404).await);
    assert!(check(Request::get("/v1/bundles"), 405).await);
    until(async || check(fetch.clone(), 429).await).await;
    for target in ["/v1/events?user=bob&device=1", "/v1/users/bob/devices/1", "/nothing"] {
        let reply = world.node.ok(preflight(target, APP)).await;
        let headers = reply.header("access-control-allow-headers");
        assert_eq!(headers, Some("authorization,baggage,idempotency-key"));
    }
}
