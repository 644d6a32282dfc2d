//! `oncekey demo`: three users each fetch a one-time prekey of Bob's and write to him. Then the
//! demo checks under load that no key is lost or handed out twice, while a region is cut off and
//! the shard splits.
//!
//! The outcome does not depend on how fast the machine is. Every step waits for a condition, and
//! measured times are printed but not checked.

mod crash;
mod load;
mod people;
mod screen;

use std::{collections::BTreeSet, time::Instant};

use anyhow::{Result, bail, ensure};
use clap::Args;
use futures_util::future::try_join_all;
use oncekey_cli::logging;
use oncekey_local::{Cluster, Engine, continents};
use oncekey_server::config::LogFormat;
use tokio::try_join;

use self::{
    crash::Crash,
    people::{FirstMessage, Person, nodes},
    screen::Screen,
};

const BOBS_PREKEYS: usize = 100;

const NEXT_STEPS: &str = "
Try it yourself (in a checkout, `cargo run --` stands for `oncekey`):
   oncekey dev --open   starts a cluster of your own, and leaves it running
   docs/start.md        shows how to fetch a key with curl, and kill a node";

/// Run a demo in which no key is handed out twice, despite a partition, a leader crash and a shard
/// split.
///
/// Starts one node in each of the simulated regions us, eu and asia, using free ports and temporary
/// folders. Proxies add realistic latency between the regions.
///
/// Bob publishes one-time prekeys, and three users each fetch one and write to him. During the
/// third fetch, the leader is killed with SIGKILL. Then clients in all regions fetch all prekeys of
/// four other users, while asia is cut off and the shard splits.
///
/// Exits with 0 only if no key went to two fetches, none was lost, every retry got the same key
/// again, and Bob derived each sender's secret and read the message.
#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Storage engine: fjall or sled.
    #[arg(long, value_name = "ENGINE", default_value_t)]
    engine: Engine,
}

pub(crate) async fn run(arguments: &Arguments) -> Result<()> {
    logging::start("error", LogFormat::Text)?;
    Screen::show(async |screen| run_on(screen, arguments).await).await
}

async fn run_on(screen: &Screen, arguments: &Arguments) -> Result<()> {
    let mut cluster = continents::builder()?
        .shards(1)
        .program(std::env::current_exe()?)
        .engine(arguments.engine)
        .authenticated()
        // Turn off the rate limits, because the demo's load empties the pools on purpose.
        .set("policy.per_caller_capacity", 0)
        .set("http.caller_units_per_s", 0)
        .prepare()?;

    // After an error, the cluster's folder stays because its logs explain the error. After Ctrl-C,
    // there is nothing to explain.
    tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => {
            cluster.discard();
            bail!("interrupted");
        }
        played = play(&mut cluster, screen) => played?,
    }

    screen.status("stopping the nodes");
    cluster.finish().await?;
    screen.say(NEXT_STEPS);
    Ok(())
}

async fn play(cluster: &mut Cluster, screen: &Screen) -> Result<()> {
    screen.say("Oncekey hands out each one-time prekey at most once. Here are three real nodes,");
    screen.say(format!("with simulated round trips: {}.", cluster.network()?.regions()));
    screen.status("starting the nodes");
    cluster.start_all().await?;

    write_to_bob(cluster, screen).await?;
    load::run(cluster, screen).await
}

/// Steps 1 to 4: three users each get a prekey of Bob's, and he reads their messages.
async fn write_to_bob(cluster: &mut Cluster, screen: &Screen) -> Result<()> {
    screen.step(format!("1. Bob publishes {BOBS_PREKEYS} one-time prekeys, and goes offline."));
    screen.status("generating and publishing keys");
    let crash = Crash::new(nodes(cluster, "Dave", "us")?);
    let (bob, alice, carol, dave, ()) = try_join!(
        Person::register("Bob", nodes(cluster, "Bob", "us")?, BOBS_PREKEYS),
        Person::register("Alice", nodes(cluster, "Alice", "eu")?, 0),
        Person::register("Carol", nodes(cluster, "Carol", "asia")?, 0),
        Person::register("Dave", crash.clone(), 0),
        continents::place_leaders(cluster),
    )?;

    screen.step("2. Alice and Carol each fetch one at the same moment, and write to Bob.");
    screen.status("fetching");
    let write = async |sender: &Person, region: &str, text| {
        let began = Instant::now();
        let message = sender.write_to(&bob, text).await?;
        let who = format!("{} in {region}", sender.name());
        let ms = began.elapsed().as_millis();
        screen.detail(format!("{who:13} gets {} in {ms} ms.", message.prekey));
        anyhow::Ok(message)
    };
    let (from_alice, from_carol) = try_join!(
        write(&alice, "eu", "Hi Bob, lunch on Friday?"),
        write(&carol, "asia", "Greetings from Tokyo!"),
    )?;
    screen.detail("A fetch waits until a quorum, two of the three nodes, has it on disk.");

    screen.step("3. The leader is killed in the middle of Dave's fetch.");
    let writing = dave.write_to(&bob, "Did something just crash?");
    let from_dave = crash.interrupt(cluster, screen, bob.name(), writing).await?;

    let messages = [from_alice, from_carol, from_dave];
    let ids = BTreeSet::from_iter(messages.iter().map(|message| message.prekey.id));
    ensure!(ids.len() == messages.len(), "two senders got the same prekey");

    read(&bob, &messages, screen).await?;
    screen.status("restarting the killed node");
    cluster.start_all().await
}

async fn read(bob: &Person, messages: &[FirstMessage], screen: &Screen) -> Result<()> {
    screen.step("4. Bob returns, and derives each sender's secret (shown as a fingerprint).");
    screen.status("decrypting");
    let received = try_join_all(messages.iter().map(|message| bob.read(message))).await?;

    screen.detail("from    sender's secret   Bob's secret   Bob decrypts");
    for (FirstMessage { from, sent, .. }, received) in messages.iter().zip(received) {
        let secrets = format!("{:18}{:15}", sent.fingerprint, received.fingerprint);
        screen.detail(format!("{:8}{secrets}{:?}", from.as_str(), received.text));
        ensure!(*sent == received, "Bob's secret or message differs from the sender's");
    }
    Ok(())
}
