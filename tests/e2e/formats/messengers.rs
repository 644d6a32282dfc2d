//! The conversations of a fixture. Ann and Ben know each other, Carl has just written to Ben, and
//! Ann has a new device.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use oncekey_client::{Config, Messenger, Received, StoreKey, StoreSecret, config::PoolPlan};
use oncekey_harness::Cluster;

use crate::support::{
    chat::{exchange, expect_inbox, post, send, settle},
    nodes,
};

const PASSPHRASE: &str = "the passphrase of a fixture";

pub(super) async fn begin(cluster: &Cluster, dir: &Path) -> Result<()> {
    fs::create_dir(file(dir, ""))?;
    let (ann, ben) = (open(cluster, dir, "ann", 1).await?, open(cluster, dir, "ben", 1).await?);
    ann.sync().await?;
    ben.sync().await?;
    ann.add_contact("ben", &ben.contact_code().await?).await?;
    ben.receive(&keep(dir, &ann, &ben, "read").await?).await?;
    expect_inbox(&ben, &["ann: read"]).await?;
    exchange(&ben, &ann, "hello").await
}

pub(super) async fn go_on(cluster: &Cluster, dir: &Path) -> Result<()> {
    let (ann, ben) = (open(cluster, dir, "ann", 1).await?, open(cluster, dir, "ben", 1).await?);
    keep(dir, &ann, &ben, "overtaken").await?;
    send(&ann, &ben, "in the inbox").await?;
    settle(&ann, &ben).await?;
    keep(dir, &ann, &ben, "later").await?;
    send(&ben, &ann, "in the outbox").await?;

    let carl = open(cluster, dir, "carl", 1).await?;
    carl.sync().await?;
    keep(dir, &carl, &ben, "first").await?;
    ann.receive(&keep(dir, &carl, &ann, "confirmed").await?).await?;
    expect_inbox(&ann, &["carl: confirmed"]).await?;
    let receipt = post(&ann, &carl).await?.pop().context("there is no receipt")?;
    fs::write(file(dir, "receipt.envelope"), receipt)?;

    let pairing_code = open(cluster, dir, "ann", 2).await?.pairing_code().await?;
    fs::write(file(dir, "pairing-code"), pairing_code.to_string())?;
    fs::write(file(dir, "contact-code"), ben.contact_code().await?.to_string())?;
    fs::write(file(dir, "safety-number"), ben.safety_number("ann").await?.current.to_string())?;
    Ok(fs::write(file(dir, "ben.backup"), ben.backup(StoreSecret::passphrase(PASSPHRASE)?).await?)?)
}

pub(super) async fn check(cluster: &Cluster, dir: &Path) -> Result<()> {
    let text = |name| fs::read_to_string(file(dir, name));
    let (ann, ben) = (open(cluster, dir, "ann", 1).await?, open(cluster, dir, "ben", 1).await?);
    let carl = open(cluster, dir, "carl", 1).await?;
    ensure!(!has_on_disk(dir, "ann-1", "carl")?, "a key store names a contact");
    let sessions = session_ids(&ann).await?;
    for (to, name, expected) in [
        (&ben, "read", Received::Duplicate),
        (&ben, "later", Received::Decrypted),
        (&ben, "overtaken", Received::Decrypted),
        (&ben, "first", Received::Decrypted),
        (&ann, "confirmed", Received::Duplicate),
        (&carl, "receipt", Received::Decrypted),
    ] {
        let received = to.receive(&fs::read(file(dir, &format!("{name}.envelope")))?).await?;
        ensure!(received == expected, "the envelope {name:?} is {received:?}");
    }
    expect_inbox(&ben, &["ann: in the inbox", "ann: later", "ann: overtaken", "carl: first"])
        .await?;
    settle(&ben, &ann).await?;
    expect_inbox(&ann, &["ben: in the outbox"]).await?;
    ann.sync().await?;
    ben.sync().await?;
    exchange(&ann, &ben, "after the upgrade").await?;
    // Messengers repair a session that they cannot use, which would hide a change of its format.
    ensure!(session_ids(&ann).await? == sessions, "the conversation goes on in another session");

    let dora = open(cluster, dir, "dora", 1).await?;
    dora.sync().await?;
    dora.add_contact("ben", &text("contact-code")?.parse()?).await?;
    exchange(&dora, &ben, "by an old code").await?;

    let backup = (fs::read(file(dir, "ben.backup"))?, StoreSecret::passphrase(PASSPHRASE)?);
    let nodes = nodes(cluster, &cluster.endpoints(), "ben")?;
    let ben =
        Messenger::restore(file(dir, "restored"), key(), nodes, backup, config(cluster)?).await?;
    ben.sync().await?;
    ensure!(ben.safety_number("ann").await?.current.to_string() == text("safety-number")?);
    send(&ben, &ann, "after the restore").await?;
    settle(&ben, &ann).await?;
    let replaced = "Device 1 of ben has replaced its session. Ask ben whether it was restored.";
    expect_inbox(&ann, &[replaced, "ben: after the restore"]).await?;
    exchange(&ann, &ben, "in the new session").await?;

    ann.add_device(&text("pairing-code")?.parse()?).await?;
    let paired = open(cluster, dir, "ann", 2).await?;
    ensure!(paired.pairing_code().await? == text("pairing-code")?.parse()?);
    paired.sync().await?;
    Ok(())
}

/// Sends `text`, and keeps its envelope in a file of that name.
async fn keep(dir: &Path, from: &Messenger, to: &Messenger, text: &str) -> Result<Vec<u8>> {
    send(from, to, text).await?;
    let envelope = post(from, to).await?.pop().context("there is no envelope")?;
    fs::write(file(dir, &format!("{text}.envelope")), &envelope)?;
    Ok(envelope)
}

/// Encrypted values are long runs of base64url, which can spell a short name by chance.
fn has_on_disk(dir: &Path, folder: &str, name: &str) -> Result<bool> {
    for entry in fs::read_dir(file(dir, folder))? {
        let text = String::from_utf8_lossy(&fs::read(entry?.path())?).into_owned();
        let mut words = text.split(|c: char| !c.is_ascii_alphanumeric() && !"-_".contains(c));
        if words.any(|word| word.len() < 100 && word.contains(name)) {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn session_ids(chat: &Messenger) -> Result<Vec<[u8; 32]>> {
    Ok(chat.sessions().await?.iter().map(|session| session.id).collect())
}

async fn open(cluster: &Cluster, dir: &Path, user: &str, device: u32) -> Result<Messenger> {
    // A passphrase takes time, so only one folder has one.
    let unlock = if user == "carl" { StoreSecret::passphrase(PASSPHRASE)? } else { key() };
    let (folder, address) = (file(dir, &format!("{user}-{device}")), format!("{user}/{device}"));
    let nodes = nodes(cluster, &cluster.endpoints(), user)?;
    Ok(Messenger::open(folder, unlock, nodes, address.parse()?, config(cluster)?).await?)
}

/// Few keys keep the fixtures small.
fn config(cluster: &Cluster) -> Result<Config> {
    Ok(Config {
        pool: PoolPlan { watermark: 2, batch: 4, target: 6, covers_s: 0 },
        one_time_kem_prekeys: 2,
        tlog_policy: cluster.tlog_policy()?,
        ..Config::default()
    })
}

pub(super) fn key() -> StoreSecret {
    StoreSecret::Key(StoreKey::from_bytes(&[7; 32]))
}

fn file(dir: &Path, name: &str) -> PathBuf {
    dir.join("messengers").join(name)
}
