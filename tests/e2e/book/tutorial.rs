//! Follows the pages that use `oncekey dev`, and compares what their commands print.

use std::fs;

use anyhow::{Context, Result, bail, ensure};
use oncekey_local::{
    Process,
    ports::Port,
    wait::{self, Seen},
};
use rustix::process::Signal;

use super::{page::Page, shell::Shell};
use crate::support::{LIMIT, installed};

pub(super) const README: &str = "README.md";
pub(super) const TUTORIAL: &str = "docs/start.md";
pub(super) const FOUR_CALLS: &str = "docs/backend/four-calls.md";

/// The base port that the pages assume.
const WRITTEN_BASE_PORT: u16 = 8700;
/// The ports of three nodes, relative to the base port.
const OFFSETS: [u16; 9] = [1, 2, 3, 11, 12, 13, 21, 22, 23];

/// Finds a base port with free ports above it. They are below the range from which other tests get
/// theirs.
pub(super) fn free_base_port() -> Result<u16> {
    let candidates = (0..100).map(|_| 10_000 + rand::random::<u16>() % 200 * 100);
    for base in candidates {
        if OFFSETS.iter().all(|offset| Port::exactly(base + offset).is_ok()) {
            return Ok(base);
        }
    }
    bail!("there is no free base port")
}

fn with_ports(script: &str, base: u16) -> String {
    OFFSETS.iter().fold(script.to_owned(), |script, offset| {
        let written = WRITTEN_BASE_PORT + offset;
        let port = base + offset;
        let script = script.replace(&format!(":{written}"), &format!(":{port}"));
        script.replace(&format!(" {written} "), &format!(" {port} "))
    })
}

/// Starts `oncekey dev`, and returns it with the process id that it prints for node 1.
pub(super) async fn start_cluster(
    shell: &Shell,
    script: &str,
    base: u16,
) -> Result<(Process, String)> {
    let log = shell.file("dev.log");
    let script = format!("exec {} --base-port {base}", script.trim());
    let mut command = shell.command(&script);
    // An operator's shell may have the settings of a real node, which must not reach these nodes.
    command.env("ONCEKEY_NODE_ID", "7");
    let mut dev = Process::spawn(command, &log)?;
    let printed = wait::until(LIMIT, "the cluster to start", async || {
        let printed = fs::read_to_string(&log)?;
        ensure!(dev.ended()?.is_none(), "`oncekey dev` has ended:\n{printed}");
        Ok(if printed.contains("Ctrl-C") { Seen::Done(printed) } else { Seen::NotYet(printed) })
    })
    .await?;
    let line = printed.lines().find(|line| line.trim_start().starts_with("node 1 "));
    let (_, pid) = line.and_then(|line| line.split_once("process ")).context("no process id")?;
    Ok((dev, pid.to_owned()))
}

/// Runs the page's blocks in one shell, because they share variables, and checks their output.
pub(super) async fn run_examples(shell: &Shell, page: &Page, base: u16) -> Result<()> {
    let mut script = String::new();
    for (index, example) in page.examples.iter().enumerate() {
        let commands = with_ports(&example.script, base);
        script += &format!("{{\n{commands}}} > output-{index}\n");
    }
    shell.run(&script).await?;

    for (index, example) in page.examples.iter().enumerate() {
        example.check_output(&fs::read_to_string(shell.file(&format!("output-{index}")))?)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl and jq"]
async fn the_readme_prints_what_it_shows() -> Result<()> {
    run_beside("oncekey dev", &Page::read(README)?).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl and jq"]
async fn the_four_calls_print_what_the_page_shows() -> Result<()> {
    let mut page = Page::read(FOUR_CALLS)?;
    let cluster = page.script("oncekey dev ")?;
    run_beside(&cluster, &page).await
}

/// Runs the blocks of `page` while the command `cluster` runs.
async fn run_beside(cluster: &str, page: &Page) -> Result<()> {
    with_cluster(cluster, async |shell, base| run_examples(shell, page, base).await).await
}

/// Gives `work` the reader's shell and the base port, while the command `cluster` runs.
pub(super) async fn with_cluster(
    cluster: &str,
    work: impl AsyncFnOnce(&Shell, u16) -> Result<()>,
) -> Result<()> {
    installed("curl")?;
    installed("jq")?;
    let base = free_base_port()?;
    let shell = Shell::new()?;
    let (mut dev, _) = start_cluster(&shell, cluster, base).await?;

    let outcome = work(&shell, base).await;

    dev.signal(Signal::INT)?;
    dev.wait(LIMIT).await?;
    outcome
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl and jq"]
async fn the_tutorial_prints_what_it_shows() -> Result<()> {
    installed("curl")?;
    installed("jq")?;
    let mut page = Page::read(TUTORIAL)?;
    let base = free_base_port()?;
    let mut shell = Shell::new()?;
    let endpoints = [1, 2, 3].map(|node| format!("http://127.0.0.1:{}", base + node));
    shell.export("ONCEKEY_ENDPOINTS", endpoints.join(","));
    let (mut dev, pid) = start_cluster(&shell, &page.script("oncekey dev ")?, base).await?;
    let status = with_ports(&page.script("cluster status")?, base);

    for example in &mut page.examples {
        example.script = example.script.replace("PID", &pid);
    }
    run_examples(&shell, &page, base).await?;

    // The exit code 7 means that there are alarms.
    let reports_loss =
        format!("{} > status || [ $? = 7 ]; grep '^1 .* lost ' status", status.trim());
    shell.retry(&reports_loss).await?;

    dev.signal(Signal::INT)?;
    let ended = dev.wait(LIMIT).await?;
    ensure!(ended.success(), "{ended}:\n{}", fs::read_to_string(shell.file("dev.log"))?);
    Ok(())
}
