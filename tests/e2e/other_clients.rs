//! Libraries that messengers ship, as clients of a real cluster: Signal's own, and one of MLS.
//!
//! Each runs in a process of its own: the scenario in `tests/e2e/clients`, with the code of its guide beside it.

use std::{fs, path::Path, process::Stdio};

use anyhow::{Context, Result, ensure};
use oncekey_admin::issuer::Claims;
use oncekey_types::{DeviceId, UserId};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    process::Command,
    time::timeout,
};

use crate::support::{LIMIT, file, installed, small};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Node.js and libsignal"]
async fn two_users_of_libsignal_write_to_each_other_while_a_leader_is_killed() -> Result<()> {
    play("libsignal", &["signal-alice", "signal-bob"], "signal-bob").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Node.js and a library of MLS"]
async fn users_of_mls_make_groups_of_key_packages_while_a_leader_is_killed() -> Result<()> {
    play("mls", &["mls-alice", "mls-bob", "mls-carol"], "mls-bob").await
}

/// Plays the scenario `name` of these users, whose devices have tokens and no signatures. When it says that it is
/// ready, kills the leader of `target`.
#[expect(clippy::print_stdout, reason = "what a scenario says helps when it fails")]
async fn play(name: &str, users: &[&str], target: &str) -> Result<()> {
    let node = installed("node")?;
    let libraries = file("target/clients");
    ensure!(
        libraries.join("node_modules").is_dir(),
        "the npm packages of {name} are not installed; run `cargo xtask setup`"
    );
    let dir = libraries.join(name);
    fs::create_dir_all(&dir)?;
    fs::write(dir.join("oncekey.mjs"), code_of(&file(&format!("docs/{name}.md")))?)?;
    fs::copy(file(&format!("tests/e2e/clients/{name}.mjs")), dir.join("scenario.mjs"))?;

    let mut cluster = small().authenticated().set("auth.devices", "token").start().await?;
    let issuer = cluster.issuer().context("an issuer")?;
    let token =
        |user: &&str| issuer.token(&Claims { device: Some(DeviceId(1)), ..Claims::new(user) });
    let tokens: Vec<_> = users.iter().map(token).collect();
    let target: UserId = target.parse()?;
    let leader = cluster.leader_of(&target).await?;
    // The leader first, so that a request is likely to be cut off.
    let mut endpoints = cluster.endpoints();
    endpoints.sort_by_key(|endpoint| *endpoint != cluster.endpoint(leader));
    let mut scenario = Command::new(node)
        .arg("scenario.mjs")
        .current_dir(&dir)
        .env("ONCEKEY_ENDPOINTS", endpoints.join(","))
        .env("ONCEKEY_TOKENS", tokens.join(","))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let mut input = scenario.stdin.take().context("a pipe")?;
    let mut lines = BufReader::new(scenario.stdout.take().context("a pipe")?).lines();
    while let Some(line) = timeout(LIMIT, lines.next_line()).await.context("it is silent")?? {
        println!("{line}");
        if line == "ready to kill" {
            let leader = cluster.leader_of(&target).await?;
            cluster.kill(leader)?;
            input.write_all(b"killed\n").await?;
        }
    }
    let status = scenario.wait().await?;
    ensure!(status.success(), "the scenario ended with {status}");
    cluster.finish().await
}

/// The JavaScript in a guide.
fn code_of(guide: &Path) -> Result<String> {
    let text = fs::read_to_string(guide)?;
    let blocks = text.split("```js\n").skip(1).filter_map(|rest| rest.split("```").next());
    let code: String = blocks.collect();
    ensure!(!code.is_empty(), "{} has no code", guide.display());
    Ok(code)
}
