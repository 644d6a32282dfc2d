//! The admin listener: a page that somebody visits on the machine of a node must not reach it, and
//! the OpenAPI description says who may use what.

use oncekey_api::path;
use serde_json::{Value, json};
use tokio::{io::AsyncWriteExt as _, net::TcpStream, time::timeout};

use crate::support::{
    Device, Fixture, LONG, Request, credentials::Issuer, description, http, until,
};

#[tokio::test]
async fn on_loopback_only_names_of_this_machine_lead_to_the_admin_listener() {
    let node = Fixture::start().await;
    let ask = async |host: &str| {
        let reply = node.ask_admin(Request::get(path::CLUSTER).header("Host", host)).await;
        (reply.status, reply.json()["code"].as_str().unwrap_or_default().to_owned())
    };
    // Forwarded ports have any number.
    for host in ["localhost", "localhost:19080", "127.0.0.1:9080", "[::1]:9080", "LOCALHOST:1"] {
        assert_eq!(ask(host).await.0, 200, "{host}");
    }
    // A DNS server can resolve these to the loopback address.
    for host in
        ["evil.example", "evil.example:9080", "localhost.evil.example", "127.0.0.1.evil", ""]
    {
        assert_eq!(ask(host).await, (403, "cross_site_request".to_owned()), "{host}");
    }
}

/// Such as one that reads a backup.
#[tokio::test]
async fn unauthenticated_connections_do_not_end_the_request_of_an_operator() {
    let node = Fixture::start().await;
    let drain = Request::json("POST", path::CLUSTER_DRAIN, &json!({"node": 9}));
    let drain = drain.header("Host", "localhost");
    let mut operator = TcpStream::connect(node.admin).await.unwrap();
    operator.write_all(drain.head().as_bytes()).await.unwrap();
    until(async || node.metric("oncekey_http_requests_in_flight").await == 2.0).await;
    let mut idle_connections = Vec::new();
    for _ in 0..40 {
        idle_connections.push(TcpStream::connect(node.admin).await.unwrap());
    }
    // The node accepts this connection after theirs.
    assert_eq!(node.ask_admin(Request::get(path::LIVEZ)).await.status, 200);
    operator.write_all(&drain.body).await.unwrap();
    let reply = timeout(LONG, http::read_reply(&mut operator)).await.unwrap();
    assert_eq!(reply.expect("it was cut off").problem_code(), "unknown_node");
}

#[tokio::test]
async fn a_page_of_another_site_neither_reads_nor_changes_a_cluster() {
    let node = Fixture::start().await;
    let drain = Request::json("POST", path::CLUSTER_DRAIN, &json!({"node": 9}));
    for request in [Request::get(path::CLUSTER), drain.clone()] {
        let request = request.header("Host", "localhost:9080");
        for (name, value) in [
            ("Origin", "http://evil.example"),
            ("Origin", "http://localhost:3000"),
            ("Origin", "null"),
            ("Sec-Fetch-Site", "cross-site"),
            ("Sec-Fetch-Site", "same-site"),
        ] {
            let reply = node.ask_admin(request.clone().header(name, value)).await;
            assert_eq!(reply.problem_code(), "cross_site_request", "{value}");
            assert_eq!(reply.header("access-control-allow-origin"), None);
        }
        let own = request.header("Origin", "http://localhost:9080");
        let reply = node.ask_admin(own.header("Sec-Fetch-Site", "same-origin")).await;
        assert_ne!(reply.status, 403, "{reply:?}");
    }
    // What a form of any page may send.
    for form in
        ["text/plain", "application/x-www-form-urlencoded", "multipart/form-data; boundary=x"]
    {
        let reply = node.ask_admin(drain.clone().header("Content-Type", form)).await;
        assert_eq!(reply.problem_code(), "unsupported_media_type", "{form}");
    }
    // A link may lead to the status page.
    let page = Request::get(path::STATUS_PAGE).header("Sec-Fetch-Site", "cross-site");
    assert_eq!(node.ask_admin(page).await.status, 200);
}

/// A request without credentials that lacks nothing else.
fn bare(method: &'static str, target: &str) -> Request {
    let target_path = target
        .replace("{user}", "bob")
        .replace("{device}", "1")
        .replace("{from}", "0")
        .replace("{to}", "1")
        .replace("{epoch}", "2")
        .replace("{backup}", &"0".repeat(32));
    match (method, target) {
        ("DELETE", path::DEVICE) => Device::new("bob", 1).unlink(),
        ("GET", path::EVENTS) => Request::get(format!("{target_path}?user=bob&device=1")),
        ("GET" | "DELETE", _) => Request::new(method, target_path),
        _ => Request { method, ..Request::fetch(target_path, "k", &json!({})) },
    }
}

#[tokio::test]
async fn the_description_says_which_operations_need_credentials() {
    let clients = 13;
    let operators = 24;
    for (beyond_loopback, tokens, expected) in
        [(true, true, clients + operators), (false, true, clients), (false, false, 0)]
    {
        let issuer = Issuer::new();
        let node = Fixture::start_with(|config| {
            if tokens {
                config.auth = issuer.auth();
            }
            if beyond_loopback {
                config.admin.set_ip([0, 0, 0, 0].into());
            }
        })
        .await;
        let served = node.ask_admin(Request::get(path::OPENAPI)).await.json();
        let described = if beyond_loopback { description() } else { served };
        let mut refused = 0;
        for (target, item) in described["paths"].as_object().unwrap() {
            for method in ["GET", "PUT", "POST", "DELETE"] {
                let operation: &Value = &item[method.to_ascii_lowercase()];
                let Some(tag) = operation["tags"][0].as_str() else { continue };
                let request = bare(method, target);
                let reply = if tag == "operators" {
                    node.ask_admin(request).await
                } else {
                    node.send(request).await
                };
                let ways = operation["security"].as_array().unwrap();
                let anyone = ways.is_empty() || ways.contains(&json!({}));
                let is_refused = [401, 403].contains(&reply.status);
                assert_eq!(!is_refused, anyone, "{method} {target}: {ways:?}, {reply:?}");
                refused += usize::from(!anyone);
            }
        }
        assert_eq!(refused, expected);
    }
}
