//! The npm package beyond the conversation, and the example chat.

use std::{cell::RefCell, collections::BTreeSet, process::Stdio};

use anyhow::{Context, Result, ensure};
use oncekey_local::wait::{Seen, until};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    time::timeout,
};

use super::projects::{Language::Node, PROGRAM_LIMIT, run_checks, run_readme};
use crate::support::{browser::Browser, file};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the projects of `cargo xtask languages`"]
async fn the_npm_package_does_what_its_readme_says() -> Result<()> {
    run_readme(Node).await?;
    run_checks(Node, "tls").await?;
    let nodes = oncekey_harness::builder().nodes(1).shards(1);
    let cluster = nodes.set("http.allowed_origins", vec!["*"]).start().await?;
    let folder = tempfile::tempdir()?;
    let mut checks = Node.command("checks")?;
    checks.arg(folder.path()).args(cluster.endpoints());
    checks.env("FIXTURES", file("tests/e2e/fixtures")).env("VERSION", env!("CARGO_PKG_VERSION"));
    checks.env("GUIDE", file("docs/build/files-and-groups.md"));
    let status = timeout(3 * PROGRAM_LIMIT, checks.status()).await??;
    ensure!(status.success(), "a test in checks.mjs has failed");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the projects of `cargo xtask languages`"]
async fn every_button_of_the_example_chat_works_although_the_leader_is_killed() -> Result<()> {
    let nodes = oncekey_harness::builder().set("http.allowed_origins", vec!["*"]);
    let mut cluster = nodes.set("policy.account_key_reset_wait_ms", 3_600_000).start().await?;
    let mut server = Node.command("example/server")?;
    server.arg("0").env("ONCEKEY_ENDPOINTS", cluster.endpoints().join(","));
    let mut server = server.stdout(Stdio::piped()).spawn()?;
    let line = BufReader::new(server.stdout.take().context("a pipe")?).lines().next_line().await?;
    let url = line.as_deref().and_then(|line| line.rsplit(' ').next()).context("no address")?;
    let chat = Chat {
        browser: Browser::start().await?,
        url: url.to_owned(),
        buttons: RefCell::default(),
        clicked: RefCell::default(),
    };

    let ann = chat.open("ann", "1").await?;
    let ben = chat.open("ben", "1").await?;
    ann.submit("add-contact", &["ben", &ben.shows("#contact-code", "").await?]).await?;
    ann.submit("write", &["<b>Hello"]).await?;
    ben.shows(".theirs", "<b>Hello").await?;
    ann.shows(".mine", "delivered ✓").await?;
    let number = ann.shows("#safety-number", "").await?;
    ensure!(number.matches(char::is_numeric).count() == 60, "{number}");
    ben.shows("#safety-number", &number).await?;
    ben.click("#verify").await?;
    ben.shows("#verified", "").await?;

    cluster.kill(cluster.leader_of(&"ben".parse()?).await?)?;
    ann.shows("#nodes .down", "").await?;
    let tablet = chat.open("ben", "1").await?;
    tablet.shows("#problem", "another messenger has the folder open").await?;
    ben.pair(&tablet).await?;
    ann.shows("#lines", "ben has added device 2").await?;

    chat.browser.open(url).await?;
    // On a busy machine, the old page's worker may take longer to end than the package waits.
    chat.browser.run("return navigator.locks.request('oncekey:chat/ann/1', () => {})").await?;
    ann.submit("login", &["ann", "1", "secret"]).await?;
    ann.submit("write", &["After a reload"]).await?;
    for device in [&ben, &tablet] {
        device.shows("#lines", "After a reload").await?;
        device.shows("#safety-number", &number).await?;
    }

    tablet.click("#log-out").await?;
    tablet.shows("#login", "").await?;
    let history = chat.browser.run("return localStorage.getItem('ben/2')").await?;
    ensure!(history.is_null(), "the history outlives the logout: {history}");

    // The keys are gone, too, so the same login is a new device.
    ben.pair(&tablet).await?;
    let code = ann.contact_code().await?;
    tablet.write_to_ann(&code, "From a new device").await?;
    ann.shows("#lines", "From a new device").await?;

    reset_after_logout(&ben, &tablet).await?;
    ben.write_to_ann(&code, "With accepted keys").await?;
    ann.decide("ben has new keys", "#accept").await?;
    ann.shows("#lines", "With accepted keys").await?;

    ben.click("summary").await?;
    ben.log_out_and_reset().await?;
    ben.write_to_ann(&code, "With rejected keys").await?;
    ann.decide("ben has new keys", "#reject").await?;
    let lines = ann.shows("#lines", "").await?;
    ensure!(!lines.contains("With rejected keys"), "{lines}");

    let unclicked = &chat.buttons.take() - &chat.clicked.take();
    ensure!(unclicked.is_empty(), "the test has not clicked these buttons: {unclicked:?}");
    chat.browser.close().await?;
    cluster.finish().await
}

/// The first device takes the account key with it. A reset waits for as long as the second one
/// could object.
async fn reset_after_logout(first: &Window<'_>, second: &Window<'_>) -> Result<()> {
    first.log_out_and_reset().await?;
    first.shows("#problem", "may object until").await?;
    second.click("summary").await?;
    second.click("#log-out").await?;
    second.shows("#login", "").await?;
    first.click("#reset").await
}

/// The example chat in a browser.
struct Chat {
    browser: Browser,
    url: String,
    /// The labels of all buttons that any window has had, also of hidden ones.
    buttons: RefCell<BTreeSet<String>>,
    clicked: RefCell<BTreeSet<String>>,
}

impl Chat {
    async fn open(&self, user: &str, device: &str) -> Result<Window<'_>> {
        let window = Window { chat: self, tab: self.browser.new_tab().await? };
        self.browser.switch_to(&window.tab).await?;
        self.browser.open(&self.url).await?;
        window.submit("login", &[user, device, "secret"]).await?;
        Ok(window)
    }
}

struct Window<'a> {
    chat: &'a Chat,
    tab: Value,
}

/// What a window shows at one moment.
#[derive(Deserialize)]
struct View {
    /// The text of the selected element, or an empty one unless it is visible.
    selected: String,
    page: String,
    buttons: Vec<String>,
}

impl Window<'_> {
    async fn view(&self, selector: &str) -> Result<View> {
        self.chat.browser.switch_to(&self.tab).await?;
        let script = format!(
            "const element = document.querySelector('{selector}');
             return {{
               selected: element?.checkVisibility() ? element.innerText : '',
               page: document.body?.innerText ?? '',
               buttons: [...document.querySelectorAll('button, summary')].map((button) => button.textContent),
             }}"
        );
        Ok(serde_json::from_value(self.chat.browser.run(&script).await?)?)
    }

    /// Waits until the element is visible and has a text that contains `part`, and returns that
    /// text.
    async fn shows(&self, selector: &str, part: &str) -> Result<String> {
        until(PROGRAM_LIMIT, &format!("{part:?} in {selector}"), async || {
            let view = match self.view(selector).await {
                Ok(view) => view,
                // A script fails while the page reloads.
                Err(error) => return Ok(Seen::not_yet(format!("{error:#}"))),
            };
            self.chat.buttons.borrow_mut().extend(view.buttons);
            let is_shown = !view.selected.is_empty() && view.selected.contains(part);
            Ok(if is_shown { Seen::Done(view.selected) } else { Seen::not_yet(view.page) })
        })
        .await
    }

    async fn click(&self, button: &str) -> Result<()> {
        let label = self.shows(button, "").await?;
        self.chat.browser.run(&format!("document.querySelector('{button}').click()")).await?;
        self.chat.clicked.borrow_mut().insert(label);
        Ok(())
    }

    async fn submit(&self, form: &str, values: &[&str]) -> Result<()> {
        let button = format!("#{form} button");
        self.shows(&button, "").await?;
        let script = format!(
            "{}.forEach((value, at) => document.getElementById('{form}').elements[at].value = value)",
            json!(values)
        );
        self.chat.browser.run(&script).await?;
        self.click(&button).await
    }

    /// Writing a message folds the codes away, so this unfolds them first.
    async fn contact_code(&self) -> Result<String> {
        self.click("summary").await?;
        self.shows("#contact-code", "").await
    }

    /// Waits until this new device has synced, adds Ann by her `code`, and writes to her.
    async fn write_to_ann(&self, code: &str, message: &str) -> Result<()> {
        self.shows("#contact-code", "").await?;
        self.submit("add-contact", &["ann", code]).await?;
        self.submit("write", &[message]).await
    }

    /// Logs Ben's first device out and in again, and asks for a new account key.
    async fn log_out_and_reset(&self) -> Result<()> {
        self.click("#log-out").await?;
        self.submit("login", &["ben", "1", "secret"]).await?;
        self.click("#reset").await
    }

    /// Logs in as Ben's device 2 in the window `new`, and adds that device in this window.
    async fn pair(&self, new: &Self) -> Result<()> {
        new.submit("login", &["ben", "2", "secret"]).await?;
        let code = new.shows("#pairing-code", "").await?;
        self.submit("add-device", &[&code]).await?;
        until(PROGRAM_LIMIT, "the contact code of the new device", async || {
            // Adding a device may fail during an election, and a user would try again.
            let problem = self.view("#problem").await?.selected;
            if !problem.is_empty() {
                self.submit("add-device", &[&code]).await?;
                return Ok(Seen::not_yet(problem));
            }
            let view = new.view("#contact-code").await?;
            Ok(if view.selected.is_empty() { Seen::not_yet(view.page) } else { Seen::Done(()) })
        })
        .await
    }

    /// Resolves the trust event that mentions `subject`, and waits until it is gone.
    async fn decide(&self, subject: &str, button: &str) -> Result<()> {
        self.shows("#event", subject).await?;
        self.click(button).await?;
        self.shows("main:has(#event[hidden])", "").await.map(drop)
    }
}
