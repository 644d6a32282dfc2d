//! Chromium with a new profile, driven by WebDriver (W3C) through `chromedriver`.

use std::{process::Stdio, time::Duration};

use anyhow::{Context, Result, bail};
use hyper::Method;
use oncekey_admin::http::Http;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::{Child, Command},
};

use crate::support::installed;

/// Time for one command; a browser starts slowly on a busy machine.
const COMMAND_LIMIT: Duration = Duration::from_secs(90);

/// A browser that starts with one tab. It ends when this is dropped.
pub(crate) struct Browser {
    http: Http,
    session: String,
    _driver: Child,
    _profile: TempDir,
}

impl Browser {
    pub(crate) async fn start() -> Result<Self> {
        let (chromium, driver) = (installed("chromium")?, installed("chromedriver")?);
        let mut driver = Command::new(driver)
            .arg("--port=0")
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .context("chromedriver does not start")?;
        let port = port(&mut driver).await?;
        let profile = tempfile::tempdir()?;
        let options = json!({
            "binary": chromium,
            "args": [
                "--headless", "--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run",
                "--disable-background-networking", "--disable-component-update", "--disable-sync",
                "--hide-scrollbars", "--disable-dev-shm-usage",
                format!("--user-data-dir={}", profile.path().display()),
            ],
        });
        let wanted = json!({"capabilities": {"alwaysMatch": {
            "browserName": "chrome",
            "acceptInsecureCerts": true,
            "goog:chromeOptions": options,
            "goog:loggingPrefs": {"browser": "ALL"},
        }}});
        let http = Http::with_timeout(COMMAND_LIMIT);
        let driver_url = format!("http://127.0.0.1:{port}");
        let reply = http.json(Method::POST, &format!("{driver_url}/session"), &[], &wanted).await?;
        let session = value(&reply.text())?;
        let id = session["sessionId"].as_str().context("a session without an id")?;
        let session = format!("{driver_url}/session/{id}");
        Ok(Self { http, session, _driver: driver, _profile: profile })
    }

    /// Opens a page and waits until it has loaded.
    pub(crate) async fn open(&self, url: &str) -> Result<()> {
        self.command("url", &json!({"url": url})).await.map(drop)
    }

    /// Opens a tab, and returns its handle.
    pub(crate) async fn new_tab(&self) -> Result<Value> {
        Ok(self.command("window/new", &json!({"type": "tab"})).await?["handle"].take())
    }

    /// Sends all further commands to this tab.
    pub(crate) async fn switch_to(&self, tab: &Value) -> Result<()> {
        self.command("window", &json!({"handle": tab})).await.map(drop)
    }

    /// What `script` returns in the page.
    pub(crate) async fn run(&self, script: &str) -> Result<Value> {
        self.command("execute/sync", &json!({"script": script, "args": []})).await
    }

    /// Makes the window this large, in pixels.
    pub(crate) async fn resize(&self, width: u32, height: u32) -> Result<()> {
        let size = json!({
            "width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600,
        });
        let body = json!({"cmd": "Emulation.setDeviceMetricsOverride", "params": size});
        self.command("goog/cdp/execute", &body).await.map(drop)
    }

    /// What the page complained of since the last time, refused loads and broken policies included.
    pub(crate) async fn complaints(&self) -> Result<Vec<String>> {
        let entries = self.command("se/log", &json!({"type": "browser"})).await?;
        let entries = entries.as_array().cloned().unwrap_or_default();
        Ok(entries.iter().map(|entry| entry["message"].to_string()).collect())
    }

    async fn command(&self, command: &str, body: &Value) -> Result<Value> {
        let url = format!("{}/{command}", self.session);
        let reply = self.http.json(Method::POST, &url, &[], body).await?;
        value(&reply.text()).with_context(|| command.to_owned())
    }

    pub(crate) async fn close(self) -> Result<()> {
        self.http.request(Method::DELETE, &self.session).await?.expect_success()
    }
}

/// The port that a driver says it listens on.
async fn port(driver: &mut Child) -> Result<u16> {
    let output = driver.stdout.take().context("chromedriver without output")?;
    let mut lines = BufReader::new(output).lines();
    while let Some(line) = lines.next_line().await? {
        if let Some(port) = line.split_once("started successfully on port ") {
            let port = port.1.trim_end_matches('.').parse()?;
            // It writes more, which nobody reads: the pipe must not fill up.
            tokio::spawn(async move { while let Ok(Some(_)) = lines.next_line().await {} });
            return Ok(port);
        }
    }
    bail!("chromedriver ended before it listened")
}

/// The value of a reply, or its error.
fn value(reply: &str) -> Result<Value> {
    let reply: Value = serde_json::from_str(reply).with_context(|| reply.to_owned())?;
    let value = &reply["value"];
    if let Some(error) = value["error"].as_str() {
        bail!("{error}: {}", value["message"]);
    }
    Ok(value.clone())
}
