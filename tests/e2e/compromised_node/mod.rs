//! One of three members is compromised: an attacker has its certificate, its disk and its addresses. The
//! other two stay up and serve everybody, and nothing is written in the name of a device. What it can do all
//! the same ends when it is stopped.

mod attacker;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use attacker::{Command, Compromised, Lie, Reaction, Request};
use oncekey_client::handshake::{Client, FetchOptions};
use oncekey_harness::Cluster;
use oncekey_local::wait::{self, Seen};
use oncekey_types::NodeId;
use tokio::task::JoinSet;

use crate::support::{LIMIT, nodes, small};

type Device = Client;

const TAKEN: NodeId = NodeId(3);
const POOL: usize = 100;
const SHARDS: u16 = 2;
/// Greetings that get each lie: enough for every honest node to hear it more than once.
const GREETINGS: usize = 6;
/// More than the honest nodes ask at once.
const QUERIES: usize = 4;
/// Connections that flood one node, and requests on each.
const FLOODING: usize = 8;
const REQUESTS: usize = 50_000;

fn device(cluster: &Cluster, user: &str) -> Result<Device> {
    let honest = cluster.nodes().into_iter().filter(|node| *node != TAKEN);
    let endpoints: Vec<_> = honest.map(|node| cluster.endpoint(node)).collect();
    crate::support::device(user, nodes(cluster, &endpoints, user)?)
}

/// Alice gets a one-time prekey of Bob, and both honest nodes are up.
async fn still_serves(cluster: &mut Cluster, alice: &Device) -> Result<()> {
    let strict = FetchOptions { require_opk: true, ..FetchOptions::default() };
    let fetched = alice.fetch(&"bob".parse()?, &strict).await?;
    ensure!(fetched.bundles.len() == 1, "{fetched:?}");
    cluster.check_running()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_compromised_member_stops_nobody_and_writes_for_no_device() -> Result<()> {
    let mut cluster = small().shards(SHARDS).tls().start().await?;
    let bob = device(&cluster, "bob")?;
    bob.publish(POOL).await?;
    let alice = device(&cluster, "alice")?;
    let attacker = Compromised::take(&mut cluster, TAKEN).await?;
    let honest = cluster.running();

    for lie in Lie::ALL {
        let answering = attacker.answer(lie)?;
        wait::until(LIMIT, &format!("nodes to hear {lie:?}"), async || {
            let (greetings, queries) = (answering.greetings(), answering.queries());
            // A node that is refused asks whether that is true.
            let is_heard = greetings >= GREETINGS && (lie != Lie::Removed || queries >= QUERIES);
            Ok(Seen::when(is_heard, || format!("{greetings} greetings, {queries} queries")))
        })
        .await?;
        still_serves(&mut cluster, &alice).await.with_context(|| format!("{lie:?}"))?;
        answering.end().await;
    }

    let mut refused = 0;
    for node in &honest {
        let mut connection = attacker.connect(&cluster, *node).await?;
        // It is served as a member: the refusals are about what it asks for.
        ensure!(connection.ask(Request::Ping).await? == Reaction::Done);
        for shard in 0..SHARDS {
            let submit = |command| Request::Submit { shard, command };
            for request in [
                submit(Command::RemoveDevice { user: "bob", device: 1 }),
                submit(Command::Release),
                submit(Command::Ingest),
                submit(Command::Dequeue),
                Request::Write { shard, request: b"a request that bob did not sign" },
                Request::Vote { shard, candidate: 1, term: 1000 },
                // With no term left, the shard would never have a leader again.
                Request::Vote { shard, candidate: TAKEN.0, term: u64::MAX },
            ] {
                match connection.ask(request).await? {
                    Reaction::Done => anyhow::bail!("node {node} obeyed {request:?}"),
                    Reaction::Refused => refused += 1,
                    Reaction::NotLeader => {}
                }
            }
        }
    }
    // Both nodes refuse the commands and the votes.
    ensure!(refused >= 12 * usize::from(SHARDS), "{refused} refusals");

    let mut flood = JoinSet::new();
    for node in &honest {
        for _ in 0..FLOODING {
            let mut connection = attacker.connect(&cluster, *node).await?;
            flood.spawn(async move {
                for _ in 0..REQUESTS {
                    // It never reads an answer, so the node stops reading its requests.
                    let sent = connection.send(Request::Ping);
                    if !matches!(
                        tokio::time::timeout(Duration::from_secs(5), sent).await,
                        Ok(Ok(()))
                    ) {
                        break;
                    }
                }
                connection
            });
        }
    }
    for _ in 0..10 {
        still_serves(&mut cluster, &alice).await.context("flooded")?;
    }
    flood.shutdown().await;

    let pool = bob.status().await?.server.pool.count;
    ensure!(
        usize::try_from(pool)? < POOL,
        "bob's device is registered, and fetches took keys of it: {pool}"
    );
    // The attacker reported log positions that the real node never had, so that one has to be replaced.
    cluster.finish().await
}

/// A member may ask a leader to transfer leadership. It leads itself only if a majority votes for it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_compromised_member_moves_leaderships_but_leads_only_with_votes() -> Result<()> {
    // A node does follow the attacker while its leader is lost or being replaced. So a busy machine must not look
    // like a loss, and with a single shard the rebalancer has no reason to move a leader.
    let shard = 0;
    let mut cluster = small().shards(1).set("raft.node_timeout_ms", 3000).tls().start().await?;
    let bob = device(&cluster, "bob")?;
    bob.publish(POOL).await?;
    let alice = device(&cluster, "alice")?;
    let attacker = Compromised::take(&mut cluster, TAKEN).await?;
    let honest = cluster.running();
    still_serves(&mut cluster, &alice).await?;

    let mut moved = 0;
    for to in honest.iter().cycle().take(10) {
        for node in &honest {
            let mut connection = attacker.connect(&cluster, *node).await?;
            let answer = connection.ask(Request::TransferLeadership { shard, to: to.0 }).await?;
            moved += usize::from(answer == Reaction::Done);
        }
        still_serves(&mut cluster, &alice).await.context("leaderships move")?;
    }
    ensure!(moved > 0, "nothing was moved");

    cluster.wait_ready_of(&honest).await?;

    // It has no votes, so it leads nothing.
    let answering = attacker.answer(Lie::Leader)?;
    for node in &honest {
        let mut connection = attacker.connect(&cluster, *node).await?;
        for request in [
            Request::Follow { shard, leader: TAKEN.0, term: 1000 },
            Request::Vote { shard, candidate: TAKEN.0, term: 1000 },
        ] {
            let answer = connection.ask(request).await?;
            ensure!(answer != Reaction::Done, "node {node} obeyed {request:?}");
        }
    }
    still_serves(&mut cluster, &alice).await.context("it claims to lead")?;
    answering.end().await;

    // Any member can copy the state. It names the users with devices, but not who fetched their keys.
    let copied = attacker.connect(&cluster, honest[0]).await?.copy(shard).await?;
    let has = |name: &str| copied.windows(name.len()).any(|bytes| bytes == name.as_bytes());
    ensure!(has("bob") && !has("alice"), "bob and no alice in {} bytes", copied.len());
    cluster.finish().await
}
