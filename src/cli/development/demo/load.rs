//! Steps 5 and 6: clients in all regions compete for the prekeys of a few users.
//!
//! There are exactly as many fetches as prekeys. So if a key is lost, some fetch finds an empty
//! pool, and if a key is handed out twice, two fetches have the same public key.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

use anyhow::{Context as _, Result, ensure};
use futures_util::{StreamExt as _, TryStreamExt as _, future::try_join_all, stream};
use oncekey_api::{bundle::Fetched, path};
use oncekey_client::{
    http::HttpTransport,
    internal::{Call, Credentials, Method},
};
use oncekey_local::{
    Cluster,
    continents::{FARTHEST, LEADING},
    wait::{self, Seen},
};
use oncekey_types::ShardId;
use tokio::try_join;

use super::{
    people::{Person, PreKey, TIMEOUT, nodes},
    screen::Screen,
};

/// These names are chosen by their hashes, so that the split leaves two users in each shard.
const USERS: [&str; 4] = ["Erin", "Frank", "Heidi", "Judy"];
const PREKEYS: usize = 800;
/// The clients make this many fetches before the partition, and as many during it. They fetch the
/// remaining prekeys during the split.
const FETCHES_PER_PHASE: usize = 200;
const CLIENTS: usize = 24;
/// At the end, one in this many fetches is retried.
const RETRY_EVERY: usize = 10;

pub(super) async fn run(cluster: &Cluster, screen: &Screen) -> Result<()> {
    let users = USERS.len();
    screen.step(format!(
        "5. Load: {CLIENTS} clients compete for all {PREKEYS} prekeys of {users} more users."
    ));
    screen.status("generating and publishing keys");
    let load = Load::new(cluster, screen).await?;

    screen.detail("The prekeys that each region gets, and the median time of a fetch:");
    load.print_row("", |region| region.name.to_owned());
    load.phase("all nodes up", FETCHES_PER_PHASE).await?;
    load.partition().await?;
    load.split().await?;

    screen.step("6. We compare the public keys that these clients got.");
    let prekeys = Vec::from_iter(load.issued.borrow().values().map(|issued| issued.prekey.clone()));
    let twice = duplicates(&prekeys);
    screen.detail(format!(
        "{PREKEYS} published, {} handed out, {twice} handed out twice.",
        prekeys.len()
    ));
    ensure!(twice == 0, "a prekey was handed out twice");
    ensure!(prekeys.len() == PREKEYS, "a prekey was lost");

    load.retry_elsewhere().await
}

fn duplicates(prekeys: &[PreKey]) -> usize {
    prekeys.len() - BTreeSet::from_iter(prekeys.iter().map(|prekey| &prekey.public)).len()
}

struct Load<'a> {
    cluster: &'a Cluster,
    screen: &'a Screen,
    regions: Vec<Region<'a>>,
    /// The number of the next fetch, which determines its user and its idempotency key.
    next: Cell<usize>,
    /// The fetches that got a prekey, by their numbers.
    issued: RefCell<BTreeMap<usize, Issued<'a>>>,
}

struct Issued<'a> {
    region: &'a str,
    prekey: PreKey,
    took_ms: u128,
}

struct Region<'a> {
    name: &'a str,
    nodes: HttpTransport,
    is_cut_off: Cell<bool>,
}

impl<'a> Load<'a> {
    /// Publishes the users' prekeys.
    async fn new(cluster: &'a Cluster, screen: &'a Screen) -> Result<Self> {
        try_join_all(USERS.map(async |user| {
            Person::register(user, nodes(cluster, user, LEADING)?, PREKEYS / USERS.len()).await
        }))
        .await?;

        // All clients count as one caller, so that any of them can retry a fetch of another.
        let mut regions = Vec::new();
        for name in cluster.network()?.regions().names() {
            let nodes = nodes(cluster, "load", name)?;
            regions.push(Region { name, nodes, is_cut_off: Cell::new(false) });
        }
        Ok(Self { cluster, screen, regions, next: Cell::new(0), issued: RefCell::default() })
    }

    /// Lets the clients make this many `fetches` between them, and prints what each region got.
    async fn phase(&self, name: &str, fetches: usize) -> Result<()> {
        self.screen.status(name);
        let first = self.next.get();
        let answered = Cell::new(0);
        let client = async |region| {
            while self.next.get() < first + fetches {
                let number = self.next.replace(self.next.get() + 1);
                self.fetch_and_record(region, number).await?;
                answered.set(answered.get() + 1);
                self.screen
                    .status(format!("{name}: {} of {fetches} fetches answered", answered.get()));
            }
            anyhow::Ok(())
        };
        try_join_all(self.regions.iter().cycle().take(CLIENTS).map(client)).await?;

        let issued = self.issued.borrow();
        self.print_row(name, |region| {
            let in_phase = issued.range(first..).map(|(_, issued)| issued);
            let in_region = in_phase.filter(|issued| issued.region == region.name);
            let mut times = Vec::from_iter(in_region.map(|issued| issued.took_ms));
            times.sort_unstable();
            match times.get(times.len() / 2) {
                Some(median) => format!("{} ({median:3} ms)", times.len()),
                None => "none".to_owned(),
            }
        });
        Ok(())
    }

    fn print_row(&self, name: &str, cell: impl Fn(&Region<'_>) -> String) {
        let cells = self.regions.iter().map(|region| format!("{:>17}", cell(region)));
        self.screen.detail(format!("{name:16}{}", String::from_iter(cells)));
    }

    async fn fetch_and_record(&self, region: &Region<'a>, number: usize) -> Result<()> {
        let began = Instant::now();
        if let Some(prekey) = region.fetch(number).await? {
            ensure!(!region.is_cut_off.get(), "a node without a quorum has handed out a prekey");
            let took_ms = began.elapsed().as_millis();
            self.issued
                .borrow_mut()
                .insert(number, Issued { region: region.name, prekey, took_ms });
        }
        Ok(())
    }

    /// A phase in which one region is cut off, with its node and its clients.
    async fn partition(&self) -> Result<()> {
        let network = self.cluster.network()?;
        let region = self.regions.iter().find(|region| region.name == FARTHEST);
        let region = region.context("there is no region to cut off")?;

        network.cut_off(FARTHEST)?;
        region.is_cut_off.set(true);
        self.phase(&format!("{FARTHEST} cut off"), FETCHES_PER_PHASE).await?;
        network.reconnect(FARTHEST);
        region.is_cut_off.set(false);

        let mut keyless = Vec::from_iter(0..self.next.get());
        keyless.retain(|number| !self.issued.borrow().contains_key(number));
        let count = keyless.len();
        self.screen.detail(format!(
            "  Without a quorum, {FARTHEST} answers {count} fetches with reusable keys only."
        ));

        // A fetch that was delayed by the partition may still be committed and take a key. Only a
        // retry with the same idempotency key returns that key, so we retry them all.
        self.screen.status(format!("reconnecting {FARTHEST}"));
        let retries = stream::iter(keyless).map(|number| self.fetch_and_record(region, number));
        retries.buffer_unordered(CLIENTS).try_collect::<()>().await?;
        self.screen.detail("  Once it is reconnected, they retry and get their one-time prekeys.");
        Ok(())
    }

    /// A phase in which the shard splits in two, and which takes all remaining prekeys.
    async fn split(&self) -> Result<()> {
        let split = async {
            // The request is idempotent, and may fail while the leadership moves.
            let request = async || Ok(Seen::from(self.cluster.split(Some(2)).await));
            wait::until(TIMEOUT, "the split to begin", request).await
        };
        try_join!(split, self.phase("the shard splits", PREKEYS - self.next.get()))?;
        self.screen.status("finishing the split");
        self.cluster.wait_split(TIMEOUT).await?;

        let mut moved = 0;
        for user in USERS {
            moved += usize::from(self.cluster.shard_of(&user.parse()?).await? != ShardId::FIRST);
        }
        self.screen.detail(format!(
            "  That is how a cluster grows: {moved} of the users move to a new Raft group."
        ));
        Ok(())
    }

    /// Checks that a retry gets the same prekey in another region, even if its user has moved.
    async fn retry_elsewhere(&self) -> Result<()> {
        self.screen.status("retrying fetches in another region");
        let sample = self.issued.take().into_iter().step_by(RETRY_EVERY);
        let retries = stream::iter(sample).map(async |(number, issued)| {
            let other = self.regions.iter().find(|region| region.name != issued.region);
            let again = other.context("there is only one region")?.fetch(number).await?;
            anyhow::Ok(again == Some(issued.prekey))
        });
        let outcomes: Vec<_> = retries.buffer_unordered(CLIENTS).try_collect().await?;

        let retried = outcomes.len();
        let same = outcomes.iter().filter(|is_same| **is_same).count();
        self.screen.detail(format!(
            "Of {retried} fetches retried in another region, {same} get the same prekey again."
        ));
        ensure!(same == retried, "a retry did not get the same prekey");
        Ok(())
    }
}

impl Region<'_> {
    /// Sends the fetch with this `number` until a quorum answers it. In a region that is cut off,
    /// any answer will do.
    async fn fetch(&self, number: usize) -> Result<Option<PreKey>> {
        // Switch to the next user every `RETRY_EVERY` fetches, so that the sample that
        // `retry_elsewhere` retries includes all users.
        let user = USERS[number / RETRY_EVERY % USERS.len()].parse()?;
        let path = path::user_bundles(&user);
        let mut call =
            Call::new(Method::Post, path, "{}".into(), Credentials::Token).allowing_stale();
        call.idempotency_key = Some(format!("fetch-{number}").parse()?);

        wait::until(TIMEOUT, "the answer to a fetch", async || {
            match self.nodes.call::<Fetched>(&call).await {
                Ok(answer) if answer.reply.as_of.is_none() || self.is_cut_off.get() => {
                    Ok(Seen::Done(PreKey::issued_in(&answer.reply)))
                }
                Ok(_) => Ok(Seen::not_yet("an answer without a quorum")),
                Err(error) if error.is_retryable() => Ok(Seen::not_yet(error.to_string())),
                Err(error) => Err(error.into()),
            }
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use oncekey_types::OneTimePreKeyId;

    use super::*;

    #[test]
    fn a_key_that_was_handed_out_twice_is_counted_whatever_its_id() {
        let prekey = |id, byte| PreKey { id: OneTimePreKeyId(id), public: vec![byte; 32] };
        assert_eq!(duplicates(&[prekey(1, 1), prekey(1, 2)]), 0);
        assert_eq!(duplicates(&[prekey(1, 1), prekey(2, 2), prekey(3, 1)]), 1);
    }
}
