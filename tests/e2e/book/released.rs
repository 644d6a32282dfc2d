//! Follows the pages of the last release with this program, while others use the same cluster.

use std::sync::Arc;

use anyhow::Result;
use oncekey_admin::issuer::{Issuer, KEY_FILE};
use oncekey_harness::{history::Recorder, released, traffic::Traffic};

use super::{
    page::Page,
    tutorial::{FOUR_CALLS, README, run_examples, with_cluster},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the build of `cargo xtask last-release`"]
async fn its_readme_prints_what_it_shows() -> Result<()> {
    run_under_load("oncekey dev", "oncekey-data", &read(README)?).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the build of `cargo xtask last-release`"]
async fn its_four_calls_print_what_the_page_shows() -> Result<()> {
    let mut page = read(FOUR_CALLS)?;
    let cluster = page.script("oncekey dev ")?;
    run_under_load(&cluster, "cluster", &page).await
}

fn read(path: &str) -> Result<Page> {
    let mut page = Page::read(&released::repository()?.join(path).display().to_string())?;
    page.allow_new_fields();
    Ok(page)
}

/// Runs the blocks of `page` while the command `cluster` runs, which keeps its files in `folder`.
async fn run_under_load(cluster: &str, folder: &str, page: &Page) -> Result<()> {
    with_cluster(cluster, async |shell, base| {
        let endpoints = [1, 2, 3].map(|node| format!("http://127.0.0.1:{}", base + node));
        let recorder = Recorder::create(&shell.file("history.jsonl"), cluster)?;
        let issuer = Arc::new(Issuer::open(&shell.file(folder).join(KEY_FILE))?);

        let traffic = Traffic::at(&endpoints, "traffic", recorder, Some(issuer)).await?;
        traffic.check_during(run_examples(shell, page, base)).await
    })
    .await
}
