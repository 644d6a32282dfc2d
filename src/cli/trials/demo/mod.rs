//! `oncekey demo`: clients on three continents fetch all keys of some users, while a region is cut off, a leader is
//! killed and a shard splits.
//!
//! The verdict does not depend on how fast the machine is. Every step waits for a condition, and a fetch is repeated
//! under its idempotency key until a quorum has answered it. Times are only shown.

mod liar;
mod people;
mod tally;

use std::{fmt::Display, sync::Arc, time::Duration};

use anyhow::{Context as _, Result};
use clap::Args;
use futures_util::{
    StreamExt as _, TryStreamExt as _, future::try_join_all, stream::FuturesUnordered,
};
use oncekey_api::bundle::OneTimePreKeyStatus;
use oncekey_cli::{logging, output, runtime::interruptible};
use oncekey_local::{
    Cluster, Engine,
    continents::{self, FARTHEST, LEADING},
    wait::{self, Seen},
};
use oncekey_server::config::LogFormat;
use oncekey_types::{ShardId, ShardMap, UserId};
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep_until},
    try_join,
};

use self::{
    people::{Accept, Alice, Bob, DEVICES, Fetch, TIMEOUT},
    tally::{Messages, Tally},
};

const ALICES_PER_REGION: usize = 2;
/// In each round, every Alice fetches the bundles of every Bob.
const ROUNDS: usize = 4;
/// The shard that each Bob is in after the split. Before it, all are in shard 0.
const BOBS: [ShardId; 3] = [ShardId(0), ShardId(1), ShardId(1)];
const SHARDS_AFTER_SPLIT: u16 = 2;
/// Time between the starts of two fetches, so that their times show the distance and not a queue for the CPU.
const PACE: Duration = Duration::from_millis(100);

/// Run a demo: three regions, a cut, a killed leader and a split, and no key is handed out twice.
///
/// Starts a node in each of the regions us, eu and asia, on free ports and temporary disks. Proxies
/// delay all traffic between the regions as real distances do. Three users publish one-time prekeys,
/// and clients in every region fetch all of them. Meanwhile asia is cut off and comes back, the leader
/// is killed with SIGKILL and restarted, and the shard splits, so that two of the users move to a new
/// one. Then every fetch is sent again from another region, under its old idempotency key, and each
/// bundle is used for a first message. At last, servers show a client false keys, which are not in the
/// transparency log.
///
/// Exits with 0 only if no key went to two fetches, asia served bundles while it was cut off, every
/// repeated fetch got its own keys again, every message was decrypted and the false keys were refused.
#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Engine that keeps the state, fjall or sled.
    #[arg(long, value_name = "ENGINE", default_value_t)]
    engine: Engine,
}

pub(crate) async fn run(arguments: &Arguments) -> Result<()> {
    logging::start("error", LogFormat::Text)?;
    let tally = interruptible(play(arguments)).await?;
    output::line(&tally);
    tally.verdict()
}

async fn play(arguments: &Arguments) -> Result<Tally> {
    let clock = Clock(Instant::now());
    let builder = continents::builder()?.shards(1).program(std::env::current_exe()?);
    let builder = builder.engine(arguments.engine).authenticated();
    // By default, the last keys of a pool are kept for later.
    let builder = builder.set("policy.per_target_capacity", 0);
    let mut cluster = builder.witnessed(None).set("tlog.publish_every_ms", 500).prepare()?;
    let regions = cluster.network()?.regions().clone();
    clock.say(format_args!("starting a node in each region; round trips: {regions}"));
    cluster.start_all().await?;
    let (people, ()) =
        try_join!(People::new(&cluster, clock), continents::place_leaders(&cluster))?;
    continents::settle(&cluster).await?;
    let mut tally = Tally::new(regions.names(), people.keys());

    let count = people.alices.len();
    clock.say(format_args!(
        "region {LEADING} leads the only shard; {count} clients fetch, each in its own region"
    ));
    let mut fetches: Vec<_> = people.round(|_| true, PACE, Accept::Quorum).try_collect().await?;
    tally.times("first contact", &fetches);
    fetches.extend(cut_off(&cluster, &people, &mut tally).await?);
    fetches.extend(kill_leader(&mut cluster, &people, &mut tally).await?);
    fetches.extend(split(&cluster, &people, &mut tally).await?);

    clock.say("sending first messages, repeating each fetch in another region, trying false keys");
    let messages = people.write(&mut fetches);
    let (messages, same, is_exhausted, are_false_keys_refused) = try_join!(
        messages,
        people.repeat(&cluster, &fetches),
        people.is_exhausted(),
        liar::refuses_false_keys(&cluster),
    )?;
    tally.keys(&fetches, same, is_exhausted);
    tally.messages(messages);
    tally.false_keys(are_false_keys_refused);
    cluster.finish().await?;
    Ok(tally)
}

/// A round while one region is cut off. When it is back, its clients repeat their fetches, which then get keys.
async fn cut_off(cluster: &Cluster, people: &People, tally: &mut Tally) -> Result<Vec<Fetch>> {
    let (clock, network) = (people.clock, cluster.network()?);
    clock.say(format_args!("cutting {FARTHEST} off, with its clients; the others go on fetching"));
    network.cut_off(FARTHEST)?;
    let outside = people.round(|region| region != FARTHEST, PACE, Accept::Quorum);
    let mut fetches: Vec<_> = outside.try_collect().await?;
    wait_for_trouble(cluster, FARTHEST).await?;
    clock.say(format_args!("{FARTHEST} has noticed, and serves bundles without one-time prekeys"));
    let inside = people.round(|region| region == FARTHEST, PACE, Accept::AnyAnswer);
    let inside: Vec<_> = inside.try_collect().await?;
    tally.cut_off(FARTHEST, &inside);

    network.reconnect(FARTHEST);
    let again = try_join_all(inside.iter().map(|fetch| fetch.repeat(&fetch.alice))).await?;
    clock.say(format_args!("{FARTHEST} is back, and hands out one-time prekeys again"));
    fetches.extend(inside);
    tally.times(format!("{FARTHEST} cut off"), &fetches);
    fetches.extend(again);
    continents::settle(cluster).await?;
    Ok(fetches)
}

/// Waits until the node in `region` reports trouble with the shard. Before that, it lets each fetch wait for a leader.
async fn wait_for_trouble(cluster: &Cluster, region: &str) -> Result<()> {
    let regions = cluster.network()?.regions();
    let node = cluster.nodes().into_iter().find(|node| regions.of(*node) == region);
    let node = node.context("the region has no node")?;
    wait::until(TIMEOUT, &format!("{region} to notice the cut"), async || {
        let own = cluster.status(node).await?.nodes.into_iter().find(|it| it.id == node);
        let troubles = own.and_then(|own| own.report).map(|it| it.troubles).unwrap_or_default();
        let has_noticed = troubles.iter().any(|trouble| !trouble.shards.is_empty());
        Ok(Seen::when(has_noticed, || format!("{troubles:?}")))
    })
    .await
}

/// A round in which the leader is killed as soon as it has answered one fetch. Restarts it afterwards.
async fn kill_leader(
    cluster: &mut Cluster,
    people: &People,
    tally: &mut Tally,
) -> Result<Vec<Fetch>> {
    let (clock, user) = (people.clock, &people.bobs.first().context("there is no Bob")?.user);
    let node = cluster.leader_of(user).await?;
    let regions = cluster.network()?.regions().clone();
    // All fetches start at once, and only this task drives them. So the others are in flight at the kill.
    let mut round = people.round(|_| true, Duration::ZERO, Accept::Quorum);
    let first = round.next().await.context("the round has no fetch")??;
    cluster.kill(node)?;
    let (region, in_flight) = (regions.of(node), round.len());
    clock.say(format_args!("killed the leader in {region}, with {in_flight} fetches in flight"));
    let mut fetches: Vec<_> = round.try_collect().await?;
    tally.times("leader killed", &fetches);
    fetches.push(first);
    let leader = regions.of(cluster.leader_of(user).await?);
    clock.say(format_args!(
        "{leader} leads now, and all fetches have keys; restarting the node in {region}"
    ));
    cluster.restart(node).await?;
    Ok(fetches)
}

/// A round during which the shard splits. The users who move take along their keys, and the answers to all earlier
/// fetches, which the demo repeats afterwards.
async fn split(cluster: &Cluster, people: &People, tally: &mut Tally) -> Result<Vec<Fetch>> {
    let clock = people.clock;
    clock.say("splitting the shard in two, as a growing cluster does; the clients go on fetching");
    cluster.split(Some(SHARDS_AFTER_SPLIT)).await?;
    let round = people.round(|_| true, PACE, Accept::Quorum).try_collect::<Vec<_>>();
    let (fetches, ()) = try_join!(round, cluster.wait_split(TIMEOUT))?;
    tally.times("shard splits", &fetches);
    let mut moved = 0;
    for bob in &people.bobs {
        moved += usize::from(cluster.shard_of(&bob.user).await? != ShardId::FIRST);
    }
    let users = people.bobs.len();
    clock.say(format_args!("{moved} of the {users} users are in the new shard, with their keys"));
    Ok(fetches)
}

/// When the demo began.
#[derive(Clone, Copy)]
struct Clock(Instant);

impl Clock {
    fn say(self, text: impl Display) {
        output::line(format_args!("{:4.1} s  {text}", self.0.elapsed().as_secs_f64()));
    }
}

struct People {
    clock: Clock,
    /// They take the regions in turn.
    alices: Vec<Arc<Alice>>,
    bobs: Vec<Arc<Bob>>,
}

impl People {
    /// The Bobs publish exactly as many keys as the Alices will fetch.
    async fn new(cluster: &Cluster, clock: Clock) -> Result<Self> {
        let regions: Vec<_> = cluster.network()?.regions().names().collect();
        let homes = regions.iter().cycle().take(ALICES_PER_REGION * regions.len());
        let alices = homes.enumerate().map(|(number, home)| Alice::new(cluster, number, home));
        let alices = alices.map(|alice| alice.map(Arc::new)).collect::<Result<Vec<_>>>()?;
        let keys = ROUNDS * alices.len();
        let (users, map) = (BOBS.len(), ShardMap::new(SHARDS_AFTER_SPLIT)?);
        clock.say(format_args!(
            "{users} users with {DEVICES} devices each publish {keys} one-time prekeys per device"
        ));
        let mut names = (1..).flat_map(|number: u32| UserId::new(format!("bob-{number}")));
        let users = BOBS.iter().filter_map(|shard| names.find(|it| map.shard_of(it) == *shard));
        let bobs = users.map(|user| Bob::publish(cluster, user, keys));
        let (bobs, ()) = try_join!(try_join_all(bobs), liar::publish_carol(cluster))?;
        Ok(Self { clock, alices, bobs: bobs.into_iter().map(Arc::new).collect() })
    }

    /// The number of one-time prekeys that were published.
    fn keys(&self) -> usize {
        ROUNDS * self.alices.len() * self.bobs.len() * DEVICES as usize
    }

    /// Every Alice whose region `takes_part` fetches the bundles of every Bob.
    fn round(
        &self,
        takes_part: fn(&str) -> bool,
        pace: Duration,
        accept: Accept,
    ) -> FuturesUnordered<impl Future<Output = Result<Fetch>> + use<>> {
        let now = Instant::now();
        let alices = self.alices.iter().filter(|alice| takes_part(&alice.region));
        let pairs = alices.flat_map(|alice| self.bobs.iter().map(move |bob| (alice, bob)));
        let fetches = pairs.zip(0..).map(|((alice, bob), number)| {
            let (alice, bob) = (Arc::clone(alice), Arc::clone(bob));
            async move {
                if !pace.is_zero() {
                    sleep_until(now + pace * number).await;
                }
                alice.fetch(&bob, None, accept).await
            }
        });
        fetches.collect()
    }

    /// Sends a first message with each bundle, which the Bobs open.
    fn write(&self, fetches: &mut [Fetch]) -> impl Future<Output = Result<Messages>> + use<> {
        let letters: Vec<_> = fetches
            .iter_mut()
            .map(|it| (Arc::clone(&it.alice), Arc::clone(&it.bob), std::mem::take(&mut it.bundles)))
            .collect();
        let writing = spawn_blocking(move || {
            let mut messages = Messages::default();
            for (alice, bob, bundles) in letters {
                bundles.into_iter().for_each(|bundle| messages.count(alice.write(&bob, bundle)));
            }
            messages
        });
        async { Ok(writing.await?) }
    }

    /// Repeats each fetch that has keys, now in the next region. Counts those that get the same keys.
    async fn repeat(&self, cluster: &Cluster, fetches: &[Fetch]) -> Result<usize> {
        let next = self.alices.iter().cycle().skip(1);
        let same = self.alices.iter().zip(next).map(async |(alice, next)| {
            let moved = Arc::new(alice.moved_to(cluster, &next.region)?);
            let own = fetches.iter().filter(|it| it.alice.number == alice.number);
            let same = own.filter(|first| !first.keys.is_empty()).map(async |first| {
                let again = first.repeat(&moved).await?;
                anyhow::Ok(usize::from(again.is_repeated && again.keys == first.keys))
            });
            anyhow::Ok(try_join_all(same).await?.into_iter().sum::<usize>())
        });
        Ok(try_join_all(same).await?.into_iter().sum())
    }

    /// Whether one more fetch finds every pool empty.
    async fn is_exhausted(&self) -> Result<bool> {
        let alice = self.alices.first().context("there is no Alice")?;
        let fetches = self.bobs.iter().map(|bob| alice.fetch(bob, None, Accept::Quorum));
        let fetches = try_join_all(fetches).await?;
        Ok(fetches.iter().all(|fetch| fetch.all_are(OneTimePreKeyStatus::Exhausted)))
    }
}
