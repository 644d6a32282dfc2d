//! The npm package beyond the conversation, and the example chat.

use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use oncekey_local::wait::{Seen, until};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    time::timeout,
};

use super::projects::{Language::Node, PROGRAM_LIMIT, run_readme};
use crate::{
    seeing::browser::Browser,
    support::{file, small},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the projects of `cargo xtask languages`"]
async fn the_npm_package_does_what_its_readme_says() -> Result<()> {
    run_readme(Node).await?;
    let cluster = small().nodes(1).shards(1).set("http.allowed_origins", vec!["*"]).start().await?;
    let (folder, mut checks) = (tempfile::tempdir()?, Node.command("checks")?);
    checks.arg(folder.path()).args(cluster.endpoints());
    checks.env("FIXTURES", file("tests/e2e/fixtures")).env("VERSION", env!("CARGO_PKG_VERSION"));
    let status = timeout(3 * PROGRAM_LIMIT, checks.status()).await??;
    ensure!(status.success(), "a test in checks.mjs has failed");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the projects of `cargo xtask languages`"]
async fn the_example_chat_pairs_a_device_after_the_leader_is_killed() -> Result<()> {
    let mut cluster = small().set("http.allowed_origins", vec!["*"]).start().await?;
    let mut server = Node.command("example/server")?;
    server.arg("0").env("ONCEKEY_ENDPOINTS", cluster.endpoints().join(","));
    let mut server = server.stdout(Stdio::piped()).spawn()?;
    let line = BufReader::new(server.stdout.take().context("a pipe")?).lines().next_line().await?;
    let url = line.as_deref().and_then(|it| it.rsplit(' ').next()).context("no address")?;
    let browser = Browser::start().await?;

    let ann = Window::open(&browser, url, "ann", "1").await?;
    let ben = Window::open(&browser, url, "ben", "1").await?;
    ann.submit("add-contact", &[&ben.shows("#contact-code", "").await?]).await?;
    ann.submit("write", &["<b>Hello"]).await?;
    ben.shows(".theirs", "<b>Hello").await?;
    let number = ann.shows("#safety-number", "").await?;
    ensure!(number.matches(char::is_numeric).count() == 60, "{number}");
    ben.shows("#safety-number", &number).await?;
    ben.shows("#verify", "").await?;
    browser.run("document.getElementById('verify').click()").await?;
    ben.shows("#verified", "").await?;

    cluster.kill(cluster.leader_of(&"ben".parse()?).await?)?;
    ann.shows("#nodes .down", "").await?;
    let tablet = Window::open(&browser, url, "ben", "1").await?;
    tablet.shows("#problem", "another messenger has the folder open").await?;
    tablet.submit("login", &["ben", "2", "secret"]).await?;
    ben.submit("add-device", &[&tablet.shows("#pairing-code", "").await?]).await?;
    tablet.shows("#contact-code", "").await?;
    ann.shows("#lines", "device 2").await?;

    browser.open(url).await?;
    // On a busy machine, the old page's worker may take longer to end than the package waits.
    browser.run("return navigator.locks.request('oncekey:chat/ann/1', () => {})").await?;
    ann.submit("login", &["ann", "1", "secret"]).await?;
    ann.submit("write", &["After a reload"]).await?;
    for device in [ben, tablet] {
        device.shows("#lines", "After a reload").await?;
        device.shows("#safety-number", &number).await?;
    }
    browser.close().await?;
    cluster.finish().await
}

struct Window<'a> {
    browser: &'a Browser,
    tab: Value,
}

impl<'a> Window<'a> {
    async fn open(browser: &'a Browser, url: &str, user: &str, device: &str) -> Result<Self> {
        let window = Self { browser, tab: browser.new_tab().await? };
        browser.switch_to(&window.tab).await?;
        browser.open(url).await?;
        window.submit("login", &[user, device, "secret"]).await?;
        Ok(window)
    }

    /// Waits until the element is visible and has a text that contains `part`, and returns that text.
    async fn shows(&self, selector: &str, part: &str) -> Result<String> {
        self.browser.switch_to(&self.tab).await?;
        let script = format!(
            "const it = document.querySelector('{selector}');
             return [it?.checkVisibility() && it.innerText, document.body.innerText]"
        );
        until(PROGRAM_LIMIT, &format!("{part:?} in {selector}"), async || {
            let seen = self.browser.run(&script).await?;
            Ok(match seen[0].as_str() {
                Some(text) if !text.is_empty() && text.contains(part) => {
                    Seen::Done(text.to_owned())
                }
                _ => Seen::not_yet(seen[1].to_string()),
            })
        })
        .await
    }

    async fn submit(&self, form: &str, values: &[&str]) -> Result<()> {
        self.shows(&format!("#{form} button"), "").await?;
        let script = format!(
            "const form = document.getElementById('{form}');
             {}.forEach((value, at) => form.elements[at].value = value);
             form.querySelector('button').click()",
            json!(values)
        );
        self.browser.run(&script).await.map(drop)
    }
}
