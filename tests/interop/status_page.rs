//! The status page in a real browser, before a cluster that works, loses nodes and comes back.

use std::time::Duration;

use anyhow::{Result, ensure};
use oncekey_harness::workload::{Load, Workload};
use oncekey_local::wait::{self, Seen};
use oncekey_types::NodeId;
use serde_json::Value;

use crate::support::{Bob, browser::Browser, small};

/// Time for anything that a test waits for; a busy machine and a browser are slow together.
const LIMIT: Duration = Duration::from_secs(120);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium"]
async fn the_status_page_shows_the_state_of_the_cluster() -> Result<()> {
    let page = Browser::start().await?;
    let mut cluster = small().start().await?;
    let bob = Bob::publish(&cluster, "bob", 2, 900).await?;
    let load = Workload::start(&bob.fetcher(&cluster.endpoints())?, &Load::endless("load", 2, 60));
    page.open(&format!("{}/", cluster.admin(NodeId(1)))).await?;

    page.says_that_all_is_well().await?;
    page.shows("a rate", "return document.querySelector('.figure.issued b').textContent > '0'")
        .await?;
    page.shows("a curve", "return document.querySelectorAll('.chart path.issued').length === 1")
        .await?;
    let facts = "return [document.querySelectorAll('.node').length, \
                 document.querySelectorAll('tbody tr').length, \
                 document.querySelectorAll('.chip.leads').length, \
                 document.querySelectorAll('.pool').length > 5]";
    let expected = serde_json::json!([3, 2, 2, true]);
    page.until("nodes, shards, leaders and pools", facts, |found| *found == expected).await?;
    let complaints = page.complaints().await?;
    ensure!(complaints.is_empty(), "the page complains: {complaints:?}");
    page.fits_its_window().await?;

    cluster.kill(NodeId(3))?;
    page.says("Node 3 does not answer.").await?;
    let alarms =
        "return document.getElementById('alarms').textContent.includes('#too-few-replicas')";
    page.shows("the section of the runbook", alarms).await?;
    let survival = "return document.getElementById('detail').textContent.endsWith('node 1 or 2.')";
    page.shows("what the cluster survives", survival).await?;
    page.shows("a card", "return document.querySelectorAll('.node.gone').length === 1").await?;
    cluster.split(Some(3)).await?;
    let split = "return document.getElementById('split').textContent";
    let reason = "Splitting from 2 to 3 shards is postponed: node 3 does not answer";
    page.until(reason, split, |found| found.as_str().is_some_and(|text| text.starts_with(reason)))
        .await?;
    page.fits_its_window().await?;

    cluster.kill(NodeId(2))?;
    page.says("Shards 0 and 1 have no quorum.").await?;

    cluster.kill(NodeId(1))?;
    page.says("This node does not answer.").await?;

    for node in [1, 2, 3] {
        cluster.launch(NodeId(node))?;
    }
    page.says_that_all_is_well().await?;
    let users =
        "return [...document.querySelectorAll('td.users')].map((it) => it.textContent).join()";
    page.until("the shares after the split", users, |found| found == "25 %,50 %,25 %").await?;
    load.stop();
    page.close().await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium"]
async fn the_status_page_says_how_to_install_a_certificate() -> Result<()> {
    let page = Browser::start().await?;
    let cluster = small().nodes(1).exposed().start().await?;
    page.open(&format!("{}/", cluster.admin(NodeId(1)))).await?;
    let asks = "const text = document.body.innerText; \
                return text.includes('certificate is missing') && text.includes('pkcs12')";
    page.shows("the reason and the command", asks).await?;
    page.fits_its_window().await?;
    page.close().await?;
    cluster.finish().await
}

impl Browser {
    /// Waits for a headline.
    async fn says(&self, headline: &str) -> Result<()> {
        self.until(headline, "return document.getElementById('headline').textContent", |found| {
            found == headline
        })
        .await
    }

    /// Waits for the headline of a cluster that lacks nothing. The disk of the machine that runs
    /// the test may be nearly full; the page is right to say so.
    async fn says_that_all_is_well(&self) -> Result<()> {
        let headline = "return document.getElementById('headline').textContent";
        self.until("All is well.", headline, |found| {
            let found = found.as_str().unwrap_or_default();
            found == "All is well." || found.ends_with("is nearly full.")
        })
        .await
    }

    /// Waits until `script` returns true.
    async fn shows(&self, what: &str, script: &str) -> Result<()> {
        self.until(what, script, |found| *found == Value::Bool(true)).await
    }

    async fn until(&self, what: &str, script: &str, is: impl Fn(&Value) -> bool) -> Result<()> {
        wait::until(LIMIT, &format!("the page to show {what:?}"), async || {
            let found = self.run(script).await?;
            Ok(Seen::when(is(&found), || found.to_string()))
        })
        .await
    }

    /// Checks that nobody has to scroll sideways, on a computer or a phone.
    async fn fits_its_window(&self) -> Result<()> {
        for (width, height) in [(400, 2100), (1200, 1180)] {
            self.resize(width, height).await?;
            let fits = "return document.documentElement.scrollWidth <= window.innerWidth";
            let fits = self.run(fits).await?;
            ensure!(fits == Value::Bool(true), "the page is wider than {width} pixels");
        }
        Ok(())
    }
}
