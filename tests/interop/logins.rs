//! A messenger's own logins: tokens of a real OpenID provider, from a device, a backend and a web
//! page.

use std::{sync::Arc, time::UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use axum::{Router, response::Html};
use hyper::{Method, StatusCode};
use oncekey_admin::{
    backend_key::BackendKey,
    http::{Http, Reply},
};
use oncekey_api::backend_key::Right;
use oncekey_api::{header, path};
use oncekey_client::http::{HttpConfig, HttpTransport, Token};
use oncekey_harness::Cluster;
use oncekey_local::wait::{self, Seen};
use oncekey_types::NodeId;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use crate::support::{LIMIT, browser::Browser, device, expect_log_line, provider::Provider};

/// A subject as Auth0 has them, which must be encoded in a path.
const BOB: &str = "auth0|bob";

/// Bob logs in, and his device publishes keys.
async fn publish(cluster: &Cluster, provider: &mut Provider) -> Result<()> {
    let token: Token = provider.user_token(BOB).await?.parse()?;
    let endpoints = cluster.endpoints().iter().map(|url| url.parse()).collect::<Result<_, _>>()?;
    let config = HttpConfig::new(endpoints, BOB.parse()?)?.with_tokens(Arc::new(token));
    device(BOB, HttpTransport::new(config))?.publish(20).await?;
    Ok(())
}

/// Fetches Bob's keys, always under the same idempotency key.
async fn fetch(endpoint: &str, token: &str, on_behalf_of: Option<&str>) -> Result<Reply> {
    let http = Http::default().authorized(Some(token.parse::<Token>()?.bearer()?));
    let url = format!("{endpoint}{}", path::user_bundles(&BOB.parse()?));
    let mut headers = vec![(header::IDEMPOTENCY_KEY, "first")];
    if let Some(user) = on_behalf_of {
        headers.extend([(header::ON_BEHALF_OF, user), (header::ON_BEHALF_OF_DEVICE, "1")]);
    }
    http.json(Method::POST, &url, &headers, &json!({})).await
}

fn prekey(fetched: &Value) -> Result<&Value> {
    let prekey = fetched.pointer("/bundles/0/one_time_prekeys/0/prekey");
    prekey.with_context(|| format!("there is no one-time prekey in {fetched}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Node.js and oidc-provider"]
async fn nodes_find_the_keys_of_a_provider_and_serve_its_users_and_their_backend() -> Result<()> {
    let mut provider = Provider::start().await?;
    let backend = BackendKey::generate();
    let cluster = provider.trusted_by(oncekey_harness::builder());
    let cluster = cluster
        .set("auth.backend_keys", backend.listed(Right::DEFAULT).to_string())
        .start()
        .await?;
    publish(&cluster, &mut provider).await?;
    let [one, two, three] = [1, 2, 3].map(|node| cluster.endpoint(NodeId(node)));

    let alice = provider.user_token("alice").await?;
    let first: Value = fetch(&one, backend.expose(), Some("alice")).await?.parse()?;
    let retry: Value = fetch(&two, &alice, None).await?.parse()?;
    let carols: Value = fetch(&three, backend.expose(), Some("carol")).await?.parse()?;
    ensure!(retry["repeated"] == true && prekey(&retry)? == prekey(&first)?, "{retry}");
    ensure!(carols["repeated"] == false && prekey(&carols)? != prekey(&first)?, "{carols}");
    let refused = fetch(&one, &alice, Some("carol")).await?;
    ensure!(refused.status == StatusCode::FORBIDDEN, "{}", refused.text());

    let erasing: Token = provider.program_token("oncekey:erase").await?.parse()?;
    let http = Http::default().authorized(Some(erasing.bearer()?));
    let erasure =
        format!("{one}/v1/users/carol?erasure_time={}", UNIX_EPOCH.elapsed()?.as_millis());
    http.request(Method::DELETE, &erasure).await?.expect_success()?;

    provider.rotate().await?;
    let renewed = provider.user_token("alice").await?;
    wait::until(LIMIT, "a token with the new key to be accepted", async || {
        let reply = fetch(&one, &renewed, None).await?;
        Ok(Seen::when(reply.status == StatusCode::OK, || reply.text()))
    })
    .await?;
    let old = fetch(&one, &alice, None).await?;
    ensure!(old.status == StatusCode::UNAUTHORIZED, "{}", old.text());
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Node.js and oidc-provider"]
async fn a_wrong_setting_is_named_to_the_client_and_in_the_log() -> Result<()> {
    let mut provider = Provider::start().await?;
    let cluster = provider.trusted_by(oncekey_harness::builder().nodes(1));
    let cluster = cluster.set("auth.user_claim", "username").start().await?;
    let alice = provider.user_token("alice").await?;
    let detail = fetch(&cluster.endpoint(NodeId(1)), &alice, None).await?.problem()?.detail;
    ensure!(detail == "the claim username is missing (auth.user_claim)", "{detail}");
    expect_log_line(&cluster, NodeId(1), &detail)?;
    cluster.finish().await
}

/// Serves the page on a port of its own, and returns its origin.
async fn serve_page() -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let origin = format!("http://localhost:{}", listener.local_addr()?.port());
    let page = Html(concat!("<script>", include_str!("clients/page.js"), "</script>"));
    tokio::spawn(axum::serve(listener, Router::new().fallback(page)).into_future());
    Ok(origin)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium, Node.js and oidc-provider"]
async fn a_page_of_an_allowed_origin_uses_a_cluster_and_another_page_cannot() -> Result<()> {
    let (app, other) = (serve_page().await?, serve_page().await?);
    let mut provider = Provider::start().await?;
    let cluster = provider.trusted_by(oncekey_harness::builder().nodes(1));
    let cluster = cluster.set("http.allowed_origins", vec![&*app]).start().await?;
    publish(&cluster, &mut provider).await?;
    let arguments = json!([cluster.endpoint(NodeId(1)), provider.user_token("alice").await?, BOB]);
    let visit = format!("return visit(...{arguments}).catch(String)");
    let browser = Browser::start().await?;

    browser.open(&other).await?;
    let seen = browser.run(&visit).await?;
    ensure!(seen == "TypeError: Failed to fetch", "{seen}");
    expect_log_line(&cluster, NodeId(1), &other).context("the operator is not told")?;

    browser.open(&app).await?;
    let seen = browser.run(&visit).await?;
    let expected = json!({
        "statuses": [200, 200, 200, 401, 200, 204], "epoch": "0", "repeated": true,
        "problem": "token_invalid", "challenge": true, "streamed": true,
    });
    ensure!(seen == expected, "{seen}: {:?}", browser.complaints().await?);
    browser.close().await?;
    cluster.finish().await
}
