//! `@oncekey/prekeys` and the program of the MLS guide in Chromium, on another origin than the
//! nodes.

use std::{fs, path::PathBuf};

use anyhow::{Result, ensure};
use axum::{
    Router,
    http::{StatusCode, Uri, header::CONTENT_TYPE},
    response::Html,
    routing::get,
};
use serde_json::{Value, json};
use tokio::net::TcpListener;

use crate::support::{browser::Browser, file, node::Project, provider::Provider};

/// Serves the page, and scripts from the first of the `folders` that has them. Returns its origin.
async fn serve(folders: [PathBuf; 2]) -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let origin = format!("http://localhost:{}", listener.local_addr()?.port());
    let script = async move |uri: Uri| {
        let found = folders.iter().find_map(|dir| fs::read(dir.join(&uri.path()[1..])).ok());
        found.map(|text| ([(CONTENT_TYPE, "text/javascript")], text)).ok_or(StatusCode::NOT_FOUND)
    };
    let page = get(Html(include_str!("clients/group.html")));
    tokio::spawn(
        axum::serve(listener, Router::new().route("/", page).fallback(script)).into_future(),
    );
    Ok(origin)
}

/// Calls a function of the page in the current tab.
async fn call(browser: &Browser, function: &str, arguments: Value) -> Result<Value> {
    let script = format!(
        "return ready.then(page => page.{function}(...{arguments})).catch(it => ({{thrown: `${{it.stack}}`}}))"
    );
    let result = browser.run(&script).await?;
    ensure!(result["thrown"].is_null(), "{function}: {result} {:?}", browser.complaints().await?);
    Ok(result)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium, Node.js, ts-mls and oidc-provider"]
async fn a_page_on_another_origin_makes_a_group_and_its_tabs_share_a_device() -> Result<()> {
    let project = Project::new("mls").await?;
    let origin = serve([project.path().to_owned(), file("target/clients")]).await?;
    let mut provider = Provider::start().await?;
    let cluster = provider.trusted_by(oncekey_harness::builder());
    let mut cluster = cluster.set("http.allowed_origins", vec![&*origin]).start().await?;
    let (alice, bob) = (provider.user_token("alice").await?, provider.user_token("bob").await?);
    let login = json!([cluster.endpoints(), {"alice": alice, "bob": bob}]);
    let browser = Browser::start().await?;

    // Bob's device starts in two tabs at once.
    let tabs = [browser.new_tab().await?, browser.new_tab().await?];
    for tab in &tabs {
        browser.switch_to(tab).await?;
        browser.open(&origin).await?;
        call(&browser, "logIn", login.clone()).await?;
    }
    call(&browser, "startAllTabs", json!([])).await?;
    let seen = call(&browser, "settled", json!([2])).await?;
    ensure!(seen == json!({"made": 24, "listening": 1, "waiting": 1}), "{seen}");

    // Alice writes from the second tab, and Bob reads in the first. Whichever listens refills the
    // pool, once.
    let invitation = call(&browser, "invite", json!(["Hello group!", 3])).await?;
    let seen = call(&browser, "settled", json!([2])).await?;
    ensure!(seen == json!({"made": 28, "listening": 1, "waiting": 1}), "{seen}");
    browser.switch_to(&tabs[0]).await?;
    let text = call(&browser, "read", json!([invitation])).await?;
    ensure!(text == "Hello group!", "{text}");

    // The tab that listens goes away, and so does the node that it has used.
    let first_listens = call(&browser, "isListening", json!([])).await? == true;
    let [gone, left] = if first_listens { [0, 1] } else { [1, 0] };
    browser.switch_to(&tabs[gone]).await?;
    browser.open("about:blank").await?;
    cluster.kill(cluster.nodes()[0])?;
    browser.switch_to(&tabs[left]).await?;
    let invitation = call(&browser, "invite", json!(["Hello again!", 3])).await?;
    let seen = call(&browser, "settled", json!([1])).await?;
    ensure!(seen == json!({"made": 32, "listening": 1, "waiting": 0}), "{seen}");
    let text = call(&browser, "read", json!([invitation])).await?;
    ensure!(text == "Hello again!", "{text}");
    browser.close().await?;
    cluster.finish().await
}
