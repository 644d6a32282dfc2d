//! Backend keys and the scopes of support and for erasing allow their own operations, and no other.

use std::{collections::BTreeSet, net::SocketAddr};

use oncekey_api::path;
use oncekey_server::config::auth::{Auth, DeviceAuth};
use serde_json::json;
use tokio::time::timeout;

use crate::support::{
    Device, Fixture, LONG, Request,
    credentials::{BACKEND_KEY, Issuer},
    description, http,
};

/// The token names the user in the paths, whose device uses tokens. So without the scope, it would
/// be enough for many operations.
fn token_with(scope: &str) -> String {
    Issuer::new().token_with("bob", |_, claims| claims["scope"] = scope.into())
}

/// Sends every operation that needs credentials to both listeners, and returns those that accept
/// `token`.
async fn allowed_with(token: &str) -> Vec<String> {
    let issuer = Issuer::new();
    let node = Fixture::start_with(|config| {
        let Auth::Tokens(mut tokens) = issuer.auth() else { unreachable!() };
        tokens.devices = DeviceAuth::UserToken;
        config.auth = Auth::Tokens(tokens);
        // On loopback, a node without a certificate asks for none.
        config.admin = SocketAddr::from(([0, 0, 0, 0], 0));
    });
    let node = node.await;
    node.ok(Device::new("bob", 1).publish(3).bearer(&issuer.token("bob"))).await;
    let described = description();
    let mut allowed = BTreeSet::new();
    let mut refused = 0;
    for (path, methods) in described["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            if operation["security"] == json!([]) {
                continue;
            }
            let name = operation["operationId"].as_str().unwrap();
            let request = request(method, path).bearer(token);
            let mut is_served = false;
            for listener in [node.public, node.admin] {
                // An event stream that is wrongly accepted never ends.
                let reply = timeout(LONG, http::send(listener, request.clone())).await;
                let reply = reply.unwrap_or_else(|_| panic!("{name} was not refused"));
                let code = reply.json()["code"].as_str().unwrap_or_default().to_owned();
                match code.as_str() {
                    "not_found" | "method_not_allowed" => continue,
                    "scope_missing" | "request_signature_missing" | "certificate_required" => {
                        refused += 1
                    }
                    _ => drop(allowed.insert(name.to_owned())),
                }
                is_served = true;
            }
            assert!(is_served, "no listener serves {name}");
        }
    }
    assert!(refused > 30, "only {refused} requests were refused");
    Vec::from_iter(allowed)
}

fn request(method: &str, path: &str) -> Request {
    let mut target = path.replace("{user}", "bob");
    for parameter in ["{device}", "{from}", "{to}", "{epoch}", "{backup}"] {
        target = target.replace(parameter, "1");
    }
    if path == path::EVENTS {
        target += "?user=bob&device=1";
    }
    if path == path::DEVICE {
        target += "?time=1";
    }
    let request = match method {
        "get" => Request::get(target),
        "delete" => Request::new("DELETE", target),
        "put" => Request::json("PUT", target, &json!({})),
        "post" => Request::json("POST", target, &json!({})),
        other => panic!("no operation had the method {other}"),
    };
    request.header("Idempotency-Key", "key")
}

#[tokio::test]
async fn the_scope_of_support_allows_only_reading_a_user() {
    assert_eq!(allowed_with(&token_with("oncekey:support")).await, ["diagnosis"]);
}

#[tokio::test]
async fn the_scope_for_erasing_allows_only_erasing_and_removing() {
    assert_eq!(allowed_with(&token_with("oncekey:erase")).await, ["erase", "remove"]);
}

#[tokio::test]
async fn a_backend_key_allows_only_the_four_calls_and_reports_and_reading_and_erasing_users() {
    let allowed = allowed_with(BACKEND_KEY).await.join(" ");
    assert_eq!(allowed, "count_keys erase fetch fetch_many publish_keys remove report user users");
}
