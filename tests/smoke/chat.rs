//! The example `chat` in three terminals, against a cluster whose leader is killed.

use std::{path::Path, process::Stdio};

use anyhow::{Context as _, Result, ensure};
use oncekey_harness::{
    Cluster,
    support::{LIMIT, small},
};
use oncekey_local::binary;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines},
    process::{Child, ChildStdout, Command},
    time::timeout,
};

struct Terminal {
    child: Child,
    screen: Lines<BufReader<ChildStdout>>,
    shown: Vec<String>,
}

impl Terminal {
    fn start(cluster: &Cluster, dir: &Path, me: &str, peer: &str) -> Result<Self> {
        let mut child = Command::new(binary::built("chat")?)
            .args([me, peer])
            .env("ONCEKEY_ENDPOINTS", cluster.endpoints().join(","))
            .current_dir(dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let screen = BufReader::new(child.stdout.take().context("no output")?).lines();
        Ok(Self { child, screen, shown: Vec::new() })
    }

    async fn types(&mut self, line: &str) -> Result<()> {
        let keyboard = self.child.stdin.as_mut().context("no input")?;
        Ok(keyboard.write_all(format!("{line}\n").as_bytes()).await?)
    }

    /// Waits for a line that `is_wanted`, which may have been shown already.
    async fn finds(&mut self, is_wanted: impl Fn(&str) -> bool) -> Result<String> {
        let reading = async {
            while !self.shown.iter().any(|line| is_wanted(line)) {
                self.shown.push(self.screen.next_line().await?.context("the chat has ended")?);
            }
            anyhow::Ok(())
        };
        timeout(LIMIT, reading)
            .await
            .with_context(|| format!("it shows only {:#?}", self.shown))??;
        self.shown.iter().find(|line| is_wanted(line)).cloned().context("no such line")
    }

    async fn shows(&mut self, wanted: &str) -> Result<()> {
        self.finds(|line| line == wanted)
            .await
            .map(drop)
            .with_context(|| format!("no line {wanted:?}"))
    }

    async fn safety_number(&mut self) -> Result<String> {
        self.types("/number").await?;
        self.finds(|line| line.starts_with(|first: char| first.is_ascii_digit())).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_terminals_chat_through_a_pairing_a_crash_a_failover_and_a_removal() -> Result<()> {
    let (mut cluster, dir) = (small().shards(1).start().await?, tempfile::tempdir()?);
    let mut phone = Terminal::start(&cluster, dir.path(), "bob/1", "alice")?;
    phone.types("/number").await?;
    phone.shows("there is no such user, or the user has no keys yet").await?;
    let mut alice = Terminal::start(&cluster, dir.path(), "alice/1", "bob")?;
    alice.types("hello").await?;
    phone.shows("alice: hello").await?;
    alice.finds(|line| line.ends_with("was delivered to bob.")).await?;

    let mut laptop = Terminal::start(&cluster, dir.path(), "bob/2", "alice")?;
    let asked = laptop.finds(|line| line.contains("/add")).await?;
    phone.types(asked.split_once(": ").context("no code")?.1).await?;
    alice.shows("bob has added device 2.").await?;
    ensure!(alice.safety_number().await? == phone.safety_number().await?);
    alice.types(&format!("/verify {}", phone.safety_number().await?)).await?;
    alice.shows("You have verified bob.").await?;

    // The phone misses a message, and the leader dies before the laptop has a session.
    phone.child.kill().await?;
    cluster.kill(cluster.leader_of(&"bob".parse()?).await?)?;
    alice.types("are you there?").await?;
    laptop.shows("alice: are you there?").await?;
    let mut phone = Terminal::start(&cluster, dir.path(), "bob/1", "alice")?;
    phone.shows("alice: are you there?").await?;
    laptop.types("on my laptop").await?;
    alice.shows("bob: on my laptop").await?;
    phone.shows("bob: on my laptop").await?;

    // An honest laptop stops writing when it learns of its removal, so its message must be on the
    // way before.
    alice.child.kill().await?;
    laptop.types("send money").await?;
    phone.shows("bob: send money").await?;
    phone.types("/remove 2\n/remove 2").await?;
    phone.shows("the user has no such device; list the devices again").await?;
    let mut alice = Terminal::start(&cluster, dir.path(), "alice/1", "bob")?;
    alice.shows("bob no longer uses device 2.").await?;
    alice.shows("[from a device that bob no longer has] send money").await?;
    ensure!(!alice.shown.iter().any(|line| line == "bob: send money"), "{:#?}", alice.shown);

    alice.types("/logout").await?;
    alice.shows("You have logged out.").await?;
    ensure!(timeout(LIMIT, alice.child.wait()).await??.success());
    cluster.finish().await
}
