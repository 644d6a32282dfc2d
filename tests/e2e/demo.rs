//! The main job as a user runs it: `oncekey demo` succeeds.

use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use oncekey_local::binary;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::Command,
};

use crate::support::LIMIT;

#[tokio::test]
async fn the_demo_succeeds() -> Result<()> {
    // The nodes run the same program as the demo, whatever its name is. Another process copies it:
    // a child that another test forks would keep our file open for writing, and starting it would
    // fail with "text file busy".
    let folder = tempfile::tempdir()?;
    let renamed = folder.path().join("renamed");
    let copied = Command::new("cp").arg(binary::find()?).arg(&renamed).status().await?;
    ensure!(copied.success(), "cannot copy the program");
    let child = Command::new(renamed)
        .arg("demo")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    // Each step of the demo has its own deadline, and says what it has waited for. This one must
    // outlast them on a machine that is busy with other tests.
    let output = tokio::time::timeout(10 * LIMIT, child.wait_with_output())
        .await
        .context("the demo does not end")??;
    let text = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{}\n{text}\n{errors}", output.status);

    for expected in [
        "gets prekey #1 ",
        "gets prekey #2 ",
        "commits prekey #3 ",
        "Dave gets the same prekey #3 ",
        "\"Did something just crash?\"",
        "2 of the users move",
        "800 published, 800 handed out, 0 handed out twice",
        "Of 80 fetches retried in another region, 80 get the same prekey",
        "oncekey dev --open",
    ] {
        ensure!(text.contains(expected), "no {expected:?} in\n{text}");
    }
    for line in text.lines() {
        ensure!(line.len() <= 80, "{line:?} is wider than a terminal");
        ensure!(!line.contains(char::is_control), "a pipe got control characters: {line:?}");
    }
    Ok(())
}

#[tokio::test]
async fn an_interrupted_demo_leaves_no_files() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut demo = Command::new(binary::find()?);
    demo.arg("demo").env("TMPDIR", folder.path()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut demo = demo.kill_on_drop(true).spawn()?;

    let mut lines = BufReader::new(demo.stdout.take().context("no output")?).lines();
    while !lines.next_line().await?.context("the demo has ended")?.contains("1. Bob") {}
    ensure!(folder.path().read_dir()?.count() > 0, "the demo's files are elsewhere");

    let id = demo.id().context("the demo has ended")?.to_string();
    Command::new("sh").args(["-c", "kill -INT $0", &id]).status().await?;
    let status = tokio::time::timeout(LIMIT, demo.wait()).await??;
    ensure!(!status.success() && folder.path().read_dir()?.count() == 0, "{status}");
    Ok(())
}
