//! Two people at two terminals, through a real cluster: `oncekey device` as they would type it.

use std::{
    fs, io,
    path::{Path, PathBuf},
    process::{Output, Stdio},
};

use anyhow::{Context, Result, ensure};
use oncekey_admin::issuer::Claims;
use oncekey_harness::Cluster;
use oncekey_local::binary;
use serde_json::Value;
use tokio::{io::AsyncWriteExt as _, process::Command, time::timeout};

use crate::support::{LIMIT, small};

/// A terminal: a home, a mailbox beside it, and a passphrase in its environment.
struct Terminal {
    home: PathBuf,
    endpoints: String,
    passphrase: Option<&'static str>,
    token: Option<String>,
}

struct Said {
    code: Option<i32>,
    out: String,
    err: String,
}

impl Terminal {
    fn new(cluster: &Cluster, home: PathBuf) -> Self {
        let endpoints = cluster.endpoints().join(",");
        Self { home, endpoints, passphrase: Some("correct horse"), token: None }
    }

    /// `oncekey device …`, with nothing on its standard input.
    async fn run(&self, arguments: &[&str]) -> Result<Said> {
        self.fed(arguments, "").await
    }

    fn mailbox(&self) -> PathBuf {
        self.home.with_file_name("mailbox")
    }

    fn command(&self, arguments: &[&str]) -> Result<Command> {
        let mut command = Command::new(binary::find()?);
        command
            .arg("device")
            .args(arguments)
            .env_clear()
            .env("ONCEKEY_HOME", &self.home)
            .env("ONCEKEY_MAILBOX", self.mailbox())
            .env("ONCEKEY_ENDPOINTS", &self.endpoints)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        if let Some(passphrase) = self.passphrase {
            command.env("ONCEKEY_PASSPHRASE", passphrase);
        }
        if let Some(token) = &self.token {
            command.env("ONCEKEY_TOKEN", token);
        }
        Ok(command)
    }

    /// `oncekey device …`, with `input` on its standard input.
    async fn fed(&self, arguments: &[&str], input: &str) -> Result<Said> {
        let mut child = self.command(arguments)?.spawn()?;
        let mut stdin = child.stdin.take().context("a pipe")?;
        stdin.write_all(input.as_bytes()).await?;
        drop(stdin);
        let output =
            timeout(LIMIT, child.wait_with_output()).await.context("it does not end")??;
        Ok(Said::from(output))
    }

    /// Runs a command that must go well, and gives what it printed.
    async fn good(&self, arguments: &[&str]) -> Result<String> {
        self.run(arguments).await?.ending(0).map(|said| said.out)
    }

    async fn json(&self, arguments: &[&str]) -> Result<Value> {
        let text = self.good(&[&["--json"], arguments].concat()).await?;
        serde_json::from_str(&text).with_context(|| text)
    }

    /// Fails unless the inbox shows exactly these lines beside the reports of delivered messages.
    async fn shows(&self, lines: &str) -> Result<()> {
        let said = self.run(&["inbox"]).await?.ending(0)?;
        let is_item = |line: &&str| !line.contains(" was delivered to ") && *line != "no messages";
        let shown = said.out.lines().filter(is_item);
        ensure!(shown.eq(lines.lines()), "not {lines:?} but\n{}\n{}", said.out, said.err);
        Ok(())
    }

    async fn last_event(&self) -> Result<String> {
        let json = self.json(&["trust"]).await?;
        let last = json["events"].as_array().and_then(|all| all.last());
        Ok(last.and_then(|row| row["event"].as_str()).context("no event")?.to_owned())
    }

    /// A new device that has published.
    async fn published(cluster: &Cluster, home: PathBuf, user: &str) -> Result<Self> {
        let mut terminal = Self::new(cluster, home);
        terminal.token = cluster.issuer().map(|issuer| issuer.token(&Claims::new(user)));
        terminal.good(&["new", "--user", user]).await?;
        terminal.good(&["sync"]).await?;
        Ok(terminal)
    }
}

impl From<Output> for Said {
    fn from(output: Output) -> Self {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Self { code: output.status.code(), out: text(&output.stdout), err: text(&output.stderr) }
    }
}

impl Said {
    fn ending(self, code: i32) -> Result<Self> {
        ensure!(self.code == Some(code), "{:?}\n{}\n{}", self.code, self.out, self.err);
        Ok(self)
    }

    fn saying(self, text: &str) -> Result<Self> {
        let said = self.out.contains(text) || self.err.contains(text);
        ensure!(said, "no {text:?} in\n{}\n{}", self.out, self.err);
        Ok(self)
    }
}

#[tokio::test]
async fn two_people_write_to_each_other_and_compare_their_number() -> Result<()> {
    let cluster = small().authenticated().start().await?;
    let homes = tempfile::tempdir()?;
    let alice = Terminal::published(&cluster, homes.path().join("alice"), "alice").await?;
    let bob = Terminal::published(&cluster, homes.path().join("bob"), "bob").await?;
    let pool = async || {
        anyhow::Ok(bob.json(&["status"]).await?["registered"]["one_time_prekeys"].as_u64())
    };
    let full = pool().await?;

    for _ in 0..2 {
        alice.good(&["send", "bob", "hello", "--id", "first"]).await?;
    }
    bob.shows("alice: hello").await?;
    bob.shows("").await?;
    ensure!(full.is_some() && pool().await?.map(|left| left + 1) == full);
    bob.fed(&["send", "alice"], "hi\u{1b}[2J\u{202e}\n").await?.ending(0)?;
    alice.shows(r"bob: hi\u{1b}[2J\u{202e}\n").await?;

    fs::write(bob.mailbox().join("bob/1/junk"), "no envelope")?;
    bob.run(&["inbox"]).await?.ending(1)?.saying("A message could not be read")?;
    alice.run(&["send", "nobody", "hello"]).await?.ending(1)?.saying("no such user")?;
    alice.run(&["inbox"]).await?.ending(1)?.saying("was not delivered to nobody")?;

    let ours = alice.json(&["safety-number", "bob"]).await?;
    let theirs = bob.json(&["safety-number", "alice"]).await?;
    ensure!(ours["digits"].as_str().is_some_and(|digits| digits.len() == 60), "{ours}");
    ensure!(ours["digits"] == theirs["digits"], "{ours} and {theirs}");
    alice.run(&["safety-number", "bob", "--qr"]).await?.ending(0)?.saying("████ ▄▄▄▄▄ █")?;

    alice.run(&["verify", "bob", &"0".repeat(60)]).await?.ending(1)?.saying("safety number")?;
    let digits = theirs["digits"].as_str().context("digits")?;
    alice.good(&["verify", "bob", &digits[..5], &digits[5..]]).await?;
    bob.good(&["send", "alice", "it matches"]).await?;
    let inbox = alice.json(&["inbox"]).await?;
    let mut items = inbox["messages"].as_array().into_iter().flatten();
    ensure!(items.any(|item| item["verification"] == "verified"), "{inbox}");
    cluster.finish().await
}

#[tokio::test]
async fn a_message_outlasts_dead_nodes_a_broken_mailbox_and_a_closed_pipe() -> Result<()> {
    let mut cluster = small().start().await?;
    let homes = tempfile::tempdir()?;
    let alice = Terminal::published(&cluster, homes.path().join("alice"), "alice").await?;
    let bob = Terminal::published(&cluster, homes.path().join("bob"), "bob").await?;
    for node in cluster.nodes() {
        cluster.kill(node)?;
    }
    alice.run(&["send", "bob", "one"]).await?.ending(6)?.saying("are not responding")?;
    cluster.start_all().await?;

    let in_the_way = alice.mailbox().join("bob");
    fs::create_dir_all(alice.mailbox())?;
    fs::write(&in_the_way, "")?;
    alice.run(&["send", "bob", "two"]).await?.ending(1)?.saying("wait for the next command")?;
    fs::remove_file(in_the_way)?;
    alice.good(&["sync"]).await?;

    let (reader, writer) = io::pipe()?;
    drop(reader);
    let broken = bob.command(&["inbox"])?.stdout(writer).spawn()?.wait_with_output();
    Said::from(timeout(LIMIT, broken).await??).ending(1)?.saying("standard output")?;
    bob.shows("alice: one\nalice: two").await?;
    alice.run(&["inbox"]).await?.ending(0)?.saying("was delivered to bob")?;
    cluster.finish().await
}

#[tokio::test]
async fn a_contact_code_works_for_its_user_also_after_the_access_key_is_rotated() -> Result<()> {
    let cluster = small().authenticated().start().await?;
    let homes = tempfile::tempdir()?;
    let alice = Terminal::published(&cluster, homes.path().join("alice"), "alice").await?;
    let bob = Terminal::published(&cluster, homes.path().join("bob"), "bob").await?;
    let code = bob.good(&["contact-code"]).await?;
    bob.run(&["contact-code", "--qr"]).await?.ending(0)?.saying("▄▄▄▄▄")?.saying(&code)?;
    alice.run(&["add-contact", "bob", &code[..30]]).await?.ending(1)?.saying("contact code")?;
    alice.run(&["add-contact", "carol", &code]).await?.ending(1)?.saying("another user")?;
    alice.run(&["add-contact", "bob", &code]).await?.ending(0)?.saying("bob is a contact")?;

    // Bob has no contacts, so nobody gets his new key.
    bob.good(&["rotate-access-key"]).await?;
    alice.good(&["send", "bob", "hello"]).await?;
    bob.shows("alice: hello").await?;

    let token = cluster.issuer().map(|issuer| issuer.token(&Claims::new("eve")));
    let strict = Terminal { token, ..Terminal::new(&cluster, homes.path().join("strict")) };
    strict.good(&["new", "--user", "eve", "--preset", "security-first"]).await?;
    strict.good(&["sync"]).await?;
    strict.run(&["add-contact", "bob", &code]).await?.ending(1)?.saying("access key")?;
    strict.run(&["send", "bob", "hello"]).await?.ending(6)?.saying("allow-identified-lookup")?;
    strict.good(&["allow-identified-lookup", "bob"]).await?;
    bob.shows("eve: hello").await?;
    cluster.finish().await
}

#[tokio::test]
async fn a_copy_of_a_home_takes_over_and_the_original_notices() -> Result<()> {
    let cluster = small().start().await?;
    let homes = tempfile::tempdir()?;
    let alice = Terminal::published(&cluster, homes.path().join("alice"), "alice").await?;
    let bob = Terminal::published(&cluster, homes.path().join("bob"), "bob").await?;

    let copy = Terminal::new(&cluster, homes.path().join("copy"));
    ensure!(Command::new("cp").arg("-Rp").args([&bob.home, &copy.home]).status().await?.success());
    copy.good(&["recover"]).await?;
    alice.good(&["send", "bob", "to the new prekeys"]).await?;
    copy.shows("alice: to the new prekeys").await?;

    bob.run(&["sync"]).await?.ending(1)?.saying("oncekey device recover")?;
    bob.good(&["recover"]).await?;
    bob.good(&["sync"]).await?;
    cluster.finish().await
}

#[tokio::test]
async fn a_second_device_is_written_to_once_the_first_has_signed_for_it() -> Result<()> {
    let cluster = small().start().await?;
    let homes = tempfile::tempdir()?;
    let alice = Terminal::published(&cluster, homes.path().join("alice"), "alice").await?;
    let strict = Terminal::new(&cluster, homes.path().join("strict"));
    strict.good(&["new", "--user", "eve", "--preset", "security-first"]).await?;
    let phone = Terminal::published(&cluster, homes.path().join("phone"), "bob").await?;
    alice.good(&["send", "bob", "hello"]).await?;
    strict.good(&["sync"]).await?;
    strict.good(&["devices", "bob"]).await?;
    phone.shows("alice: hello").await?;

    let laptop = Terminal::new(&cluster, homes.path().join("laptop"));
    laptop.good(&["new", "--user", "bob", "--device", "2"]).await?;
    laptop.run(&["sync"]).await?.ending(1)?.saying("oncekey device pair")?;
    let code = laptop.good(&["pair"]).await?;
    let code = code.trim();
    alice.run(&["add", code]).await?.ending(1)?.saying("another user's")?;
    phone.run(&["add", &code[..code.len() - 4]]).await?.ending(1)?;
    phone.good(&["add", code]).await?;
    laptop.good(&["sync"]).await?;
    phone.good(&["sync"]).await?;
    let listed = strict.run(&["devices", "bob"]).await?.ending(0)?.saying("added device 2")?;
    ensure!(!listed.out.contains("it receives no messages"), "{}", listed.out);

    laptop.good(&["send", "alice", "from the laptop"]).await?;
    phone.shows("bob: from the laptop").await?;
    alice.run(&["inbox"]).await?.ending(0)?.saying("from the laptop")?.saying("added device 2")?;
    alice.run(&["trust"]).await?.ending(0)?.saying("no events")?;
    alice.good(&["send", "bob", "hello, both"]).await?;
    for device in [&phone, &laptop] {
        device.shows("alice: hello, both").await?;
    }

    phone.good(&["remove", "2"]).await?;
    alice
        .run(&["send", "bob", "only the phone"])
        .await?
        .ending(0)?
        .saying("no longer uses device 2")?;
    phone.shows("alice: only the phone").await?;
    laptop.shows("").await?;
    laptop.run(&["status"]).await?.ending(0)?.saying("not registered")?;
    cluster.finish().await
}

#[tokio::test]
async fn a_home_opens_with_its_passphrase_alone() -> Result<()> {
    let cluster = small().start().await?;
    let homes = tempfile::tempdir()?;
    let mut alice = Terminal::new(&cluster, homes.path().join("alice"));
    alice.run(&["status"]).await?.ending(1)?.saying("there is no device in")?;
    ensure!(!alice.home.exists(), "looking has made a home");
    alice.good(&["new", "--user", "alice"]).await?;
    alice.run(&["new", "--user", "alice"]).await?.ending(1)?.saying("already contains a device")?;
    alice.run(&["status"]).await?.ending(0)?.saying("not registered")?;
    ensure!(is_private(&alice.home.join("keystore.sqlite3"))?, "others may read the key store");

    alice.passphrase = Some("wrong horse");
    alice.run(&["status"]).await?.ending(1)?.saying("passphrase")?;
    let file = homes.path().join("passphrase");
    fs::write(&file, "correct horse\n")?;
    let file = file.display().to_string();
    alice.run(&["--passphrase-file", &file, "status"]).await?.ending(0)?;
    cluster.finish().await
}

#[cfg(unix)]
fn is_private(path: &Path) -> Result<bool> {
    use std::os::unix::fs::PermissionsExt as _;
    Ok(fs::metadata(path)?.permissions().mode().trailing_zeros() >= 6)
}

#[tokio::test]
async fn a_user_who_lost_the_account_key_resets_it_when_the_operator_allows_it() -> Result<()> {
    let cluster =
        small().set("policy.account_key_reset_wait_ms", 1500).authenticated().start().await?;
    let homes = tempfile::tempdir()?;
    let home = |name: &str| homes.path().join(name);
    let carol = Terminal::published(&cluster, home("carol"), "carol").await?;
    let lost = Terminal::published(&cluster, home("lost"), "mia").await?;
    let issuer = cluster.issuer().context("an issuer")?;
    let token =
        |scope: &str| Some(issuer.token(&Claims { scope: scope.to_owned(), ..Claims::new("mia") }));
    let laptop = Terminal { token: token(""), ..Terminal::new(&cluster, home("laptop")) };
    laptop.good(&["new", "--user", "mia", "--device", "2"]).await?;
    lost.good(&["add", laptop.good(&["pair"]).await?.trim()]).await?;
    laptop.good(&["sync"]).await?;
    let before = carol.json(&["safety-number", "mia"]).await?;

    // The finder of the lost device tries a reset, and the laptop objects.
    let lost = Terminal { token: token("oncekey:reset-account-key"), ..lost };
    lost.run(&["reset-account-key"]).await?.ending(0)?.saying("can object")?;
    laptop.run(&["remove", "1"]).await?.ending(0)?.saying("its reset is cancelled")?;

    let mut phone = Terminal { token: token(""), ..Terminal::new(&cluster, home("phone")) };
    phone.good(&["new", "--user", "mia", "--device", "3"]).await?;
    phone.run(&["sync"]).await?.ending(1)?.saying("oncekey device reset-account-key")?;
    phone
        .run(&["reset-account-key"])
        .await?
        .ending(1)?
        .saying("scope oncekey:reset-account-key")?;
    phone.token = token("oncekey:reset-account-key");
    phone.run(&["reset-account-key"]).await?.ending(0)?.saying("can object")?;
    laptop.run(&["sync"]).await?.ending(0)?.saying("Device 3 is about to take over")?;
    let reject = ["trust", "reject", &laptop.last_event().await?];
    laptop.run(&reject).await?.ending(1)?.saying("`oncekey device remove 3`")?;

    // After an objection, it takes a new approval.
    laptop.good(&["remove", "3"]).await?;
    phone.token = token("");
    phone.run(&["reset-account-key"]).await?.ending(1)?.saying("objected")?;
    phone.token = token("oncekey:reset-account-key");
    phone.run(&["reset-account-key"]).await?.ending(0)?.saying("can object")?;

    // From now on, an ordinary token is enough.
    phone.token = token("");
    let started = async {
        while phone.json(&["reset-account-key"]).await?["waits_until_ms"].is_number() {}
        anyhow::Ok(())
    };
    timeout(LIMIT, started).await??;
    phone.good(&["send", "carol", "it is me"]).await?;
    let said = carol.run(&["inbox"]).await?.ending(4)?.saying("mia has new keys")?;
    ensure!(!said.out.contains("it is me"), "{}", said.out);
    carol.run(&["send", "mia", "is it you?"]).await?.ending(4)?;
    phone.shows("").await?;

    let hers = phone.json(&["safety-number", "carol"]).await?;
    ensure!(hers["digits"] != before["digits"], "{hers} and {before}");
    carol.run(&["trust"]).await?.saying(hers["digits"].as_str().context("digits")?)?;
    carol.run(&["trust", "accept", "7"]).await?.ending(1)?.saying("no event 7")?;
    carol.good(&["trust", "reject", &carol.last_event().await?]).await?;
    carol.shows("").await?;
    let numbers = carol.json(&["safety-number", "mia"]).await?;
    ensure!(numbers["digits"] == before["digits"], "{numbers} and {before}");
    let offered = numbers["offered_digits"].as_str().context("no number is offered")?;
    carol.good(&["trust", "account", "accept", "mia", offered]).await?;
    carol.shows("mia: it is me").await?;
    phone.shows("carol: is it you?").await?;
    cluster.finish().await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_reinstall_is_one_call_that_also_removes_the_other_devices() -> Result<()> {
    let cluster = small().authenticated().start().await?;
    let homes = tempfile::tempdir()?;
    let home = |name: &str| homes.path().join(name);
    let carol = Terminal::published(&cluster, home("carol"), "carol").await?;
    let lost = Terminal::published(&cluster, home("lost"), "mia").await?;
    let laptop = Terminal { token: lost.token.clone(), ..Terminal::new(&cluster, home("laptop")) };
    laptop.good(&["new", "--user", "mia", "--device", "2"]).await?;
    lost.good(&["add", laptop.good(&["pair"]).await?.trim()]).await?;
    laptop.good(&["sync"]).await?;
    carol.good(&["safety-number", "mia"]).await?;

    let mut phone = Terminal { token: lost.token.clone(), ..Terminal::new(&cluster, home("new")) };
    phone.good(&["new", "--user", "mia", "--device", "3"]).await?;
    phone.run(&["reset-account-key"]).await?.ending(1)?;
    let verified = Claims { scope: "oncekey:reset-account-key".to_owned(), ..Claims::new("mia") };
    phone.token = cluster.issuer().map(|issuer| issuer.token(&verified));
    phone.good(&["reset-account-key"]).await?;

    phone.token = lost.token.clone();
    phone.good(&["send", "carol", "it is me"]).await?;
    carol.run(&["inbox"]).await?.ending(4)?.saying("mia has new keys")?;
    carol.good(&["trust", "accept", &carol.last_event().await?]).await?;
    carol.shows("mia: it is me").await?;
    laptop.run(&["sync"]).await?.ending(1)?;
    cluster.finish().await
}

#[tokio::test]
async fn a_user_resets_the_account_key_at_an_open_cluster() -> Result<()> {
    let cluster = small().start().await?;
    let homes = tempfile::tempdir()?;
    let alice = Terminal::published(&cluster, homes.path().join("alice"), "alice").await?;
    let bob = Terminal::published(&cluster, homes.path().join("bob"), "bob").await?;
    fs::remove_dir_all(&bob.home)?;

    bob.good(&["new", "--user", "bob", "--device", "2"]).await?;
    bob.good(&["reset-account-key"]).await?;
    alice.good(&["send", "bob", "welcome back"]).await?;
    bob.shows("alice: welcome back").await?;
    cluster.finish().await
}
