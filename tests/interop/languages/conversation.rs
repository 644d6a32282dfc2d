//! One conversation, in which each user's device is written in another language. The nodes are on
//! three continents.

use std::{collections::BTreeMap, time::Instant};

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use oncekey_harness::Cluster;
use oncekey_local::Regions;

use super::{
    participant::Participant,
    projects::{Language, PROGRAM_LIMIT},
};

const OPEN: &[&str] = &["open", "sécret"];

struct Conversation {
    users: Vec<&'static str>,
    devices: Vec<Participant>,
    /// The lines that the inbox of each address has yet to show. It must show each once, and no
    /// other.
    expected: Vec<(String, String)>,
}

pub(super) async fn run(languages: &[Language]) -> Result<()> {
    let mut cluster = start_cluster().await?;
    run_at(&mut cluster, languages).await?;
    cluster.finish().await
}

pub(crate) async fn start_cluster() -> Result<Cluster> {
    let nodes = oncekey_harness::builder().shards(1).regions(Regions::continents()?);
    nodes.authenticated().set("http.allowed_origins", vec!["*"]).start().await
}

pub(crate) async fn run_at(cluster: &mut Cluster, languages: &[Language]) -> Result<()> {
    let mut chat = Conversation::start(cluster, languages).await?;

    // The clients fetch the bundles for their first texts while the other nodes elect a leader.
    let leader = cluster.leader_of(&"rust".parse()?).await?;
    cluster.kill(leader)?;
    chat.everybody_writes("first").await?;
    chat.deliver().await?;
    cluster.restart(leader).await?;

    // The clients are killed with one text in their inboxes, and another in their outboxes.
    chat.everybody_writes("unread").await?;
    chat.carry().await?;
    chat.everybody_writes("unsent").await?;
    try_join_all(chat.devices.iter_mut().map(async |device| {
        device.restart(cluster).await?;
        device.fails(&["open", "wrong"], "Locked").await?;
        device.call(OPEN).await?;
        device.fails(&["send", "first", "another text", "rust"], "MessageIdReused").await
    }))
    .await?;
    chat.deliver().await?;

    chat.pair(cluster, languages[languages.len() - 1]).await?;
    chat.everybody_writes("last").await?;
    chat.deliver().await?;
    chat.compare_safety_numbers().await
}

/// The `sender` fetches a bundle and writes, and the `recipient` must read that very envelope. In a
/// conversation, a handshake that fails goes unnoticed, because the other side begins one, too.
pub(crate) async fn first_contact(
    cluster: &Cluster,
    sender: (&'static str, Language),
    recipient: (&'static str, Language),
) -> Result<()> {
    let mut sender = Participant::new(sender.0, 1, Some(sender.1))?;
    let mut recipient = Participant::new(recipient.0, 1, Some(recipient.1))?;
    register(&mut sender, cluster).await?;
    register(&mut recipient, cluster).await?;

    let left_out = sender.call(&["send", "first", "hello", recipient.user]).await?;
    ensure!(left_out.is_empty(), "{} cannot write to {left_out:?}", sender.user);
    for [_, envelope] in sender.call(&["outbox"]).await?.as_chunks().0 {
        recipient.call(&["receive", envelope]).await?;
    }

    let inbox = recipient.call(&["inbox"]).await?;
    ensure!(inbox == [format!("{}: hello", sender.user)], "{} reads {inbox:?}", recipient.user);
    Ok(())
}

async fn register(device: &mut Participant, cluster: &Cluster) -> Result<()> {
    device.restart(cluster).await?;
    device.call(OPEN).await?;
    device.call(&["sync"]).await.map(drop)
}

impl Conversation {
    async fn start(cluster: &Cluster, languages: &[Language]) -> Result<Self> {
        let others =
            languages.iter().map(|language| Participant::new(language.user(), 1, Some(*language)));
        let mut devices =
            others.chain([Participant::new("rust", 1, None)]).collect::<Result<Vec<_>>>()?;
        try_join_all(devices.iter_mut().map(|device| register(device, cluster))).await?;
        let users = devices.iter().map(|device| device.user).collect();
        Ok(Self { users, devices, expected: Vec::new() })
    }

    async fn everybody_writes(&mut self, id: &str) -> Result<()> {
        let text = |from: &Participant| format!("{id} of {} ✓🔑", from.address);
        for from in &self.devices {
            let others = self.devices.iter().filter(|to| to.address != from.address);
            let line = format!("{}: {}", from.user, text(from));
            self.expected.extend(others.map(|to| (to.address.clone(), line.clone())));
            for user in self.users.iter().filter(|user| **user != from.user) {
                let report = format!("Message {id} was delivered to {user}.");
                self.expected.push((from.address.clone(), report));
            }
        }
        try_join_all(self.devices.iter_mut().map(async |from| {
            let text = text(from);
            let to = self.users.iter().copied().filter(|user| *user != from.user);
            let command = Vec::from_iter(["send", id, &text].into_iter().chain(to));
            from.call(&command).await
        }))
        .await?;
        Ok(())
    }

    /// Empties all outboxes, and delivers each envelope. Returns whether there was one.
    async fn carry(&mut self) -> Result<bool> {
        let mut mailboxes = BTreeMap::<_, Vec<_>>::new();
        for device in &mut self.devices {
            for [to, bytes] in device.call(&["outbox"]).await?.as_chunks().0 {
                mailboxes.entry(to.clone()).or_default().push(bytes.clone());
            }
        }
        let has_carried = !mailboxes.is_empty();
        for device in &mut self.devices {
            for bytes in mailboxes.remove(&device.address).unwrap_or_default() {
                device.call(&["receive", &bytes]).await?;
            }
        }
        Ok(has_carried)
    }

    /// Does what an application does, until every expected line was shown and all outboxes are
    /// empty.
    async fn deliver(&mut self) -> Result<()> {
        let began = Instant::now();
        loop {
            let has_carried = self.carry().await?;
            for device in &mut self.devices {
                for line in device.call(&["inbox"]).await? {
                    let shown = (device.address.clone(), line);
                    ensure!(self.expected.contains(&shown), "{shown:?} is wrong, or came twice");
                    self.expected.retain(|line| *line != shown);
                }
            }
            if !has_carried {
                if self.expected.is_empty() {
                    return Ok(());
                }
                try_join_all(self.devices.iter_mut().map(|device| device.call(&["sync"]))).await?;
            }
            ensure!(began.elapsed() < PROGRAM_LIMIT, "these have not come: {:?}", self.expected);
        }
    }

    /// Gives the first user a second device.
    async fn pair(&mut self, cluster: &Cluster, language: Language) -> Result<()> {
        let first = &mut self.devices[0];
        let mut second = Participant::new(first.user, 2, Some(language))?;
        second.restart(cluster).await?;
        second.call(OPEN).await?;
        second.fails(&["sync"], "NotPaired").await?;
        first.call(&["add_device", &second.call(&["pairing_code"]).await?[0]]).await?;
        second.call(&["sync"]).await?;
        first.call(&["sync"]).await?;
        let news = format!("{} has added device 2.", first.user);
        self.expected.extend(self.devices[1..].iter().map(|to| (to.address.clone(), news.clone())));
        self.devices.push(second);
        self.deliver().await
    }

    async fn compare_safety_numbers(&mut self) -> Result<()> {
        let mut numbers = BTreeMap::new();
        for device in &mut self.devices {
            let me = device.user;
            for user in self.users.iter().copied().filter(|user| *user != me) {
                let digits = device.call(&["safety_number", user]).await?.concat();
                let first = numbers.entry((me.min(user), me.max(user))).or_insert(digits.clone());
                ensure!(
                    digits.len() == 60 && digits == *first,
                    "{me} and {user} see {digits} and {first}"
                );
            }
        }
        Ok(())
    }
}
