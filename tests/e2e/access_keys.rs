//! Contacts ask with an access key, at a cluster with TLS, tokens and the default limits. One of
//! them abuses it.

use std::{collections::BTreeSet, fs, time::SystemTime};

use anyhow::{Context as _, Result, ensure};
use futures_util::future::try_join_all;
use oncekey_api::{
    Code,
    bundle::{Fetch, Fetched},
    path,
    user::User,
};
use oncekey_client::{
    handshake::{Client, error::CallError},
    http::HttpTransport,
    internal::{Call, Credentials, Method},
};
use oncekey_harness::{Cluster, workload::fetch_call};
use oncekey_local::wait::{self, Seen};
use oncekey_types::{
    AccessKey, DeviceId, HashedAccessKey, NodeId, PreKeyKind, TimestampMs, UserId,
};
use serde_json::Value;

use crate::support::{LIMIT, device, nodes};

const BOB: &str = "bob-the-recipient";
const CAROL: &str = "carol-the-other";
const POOL: usize = 40;
const OLD: AccessKey = AccessKey::from_bytes(*b"the old key 0123");
const NEW: AccessKey = AccessKey::from_bytes(*b"the new key 4567");
const CAROLS: AccessKey = AccessKey::from_bytes(*b"carol's key 89ab");

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holders_get_half_of_a_pool_and_a_replaced_key_gets_nothing() -> Result<()> {
    let builder = oncekey_harness::builder().nodes(4).shards(1).tls().authenticated();
    let cluster = builder.set("log.filter", "info,oncekey_server=trace").start().await?;
    // Of four nodes, one leads, two follow, and one has no replica.
    let each = cluster.endpoints().into_iter().map(|url| nodes(&cluster, &[url], "alice"));
    let each: Vec<_> = each.collect::<Result<_>>()?;
    let bob = publish(&cluster, BOB, &OLD).await?;
    publish(&cluster, CAROL, &CAROLS).await?;

    let first = prekey(&each[0], &fetch(BOB, Some(OLD), "first")?).await?.context("no key")?;
    let flood = (0..3 * POOL).map(async |number| {
        prekey(&each[number % each.len()], &fetch(BOB, Some(OLD), &format!("flood-{number}"))?)
            .await
    });
    let flood: Vec<_> = try_join_all(flood).await?.into_iter().flatten().collect();
    let distinct: BTreeSet<_> = flood.iter().chain([&first]).collect();
    ensure!(distinct.len() == POOL / 2 && flood.len() + 1 == POOL / 2, "they got {flood:?}");
    ensure!(prekey(&each[1], &fetch(BOB, None, "named")?).await?.is_some(), "Alice is starved");

    put(&forwarding(&cluster, &bob).await?, &bob, &NEW).await?;
    for node in &each {
        expect_invalid(node, &fetch(BOB, Some(OLD), "first")?).await?;
        let retried = prekey(node, &fetch(BOB, Some(NEW), "first")?).await?;
        ensure!(retried == Some(first), "the retry got {retried:?}, not {first}");
    }
    invalid_keys_get_one_answer_and_write_nothing(&cluster, &each).await?;
    let left = bob.status().await?.server.pool(PreKeyKind::X25519).count;
    ensure!(usize::try_from(left)? == POOL / 2 - 1, "{left} keys are left");
    bob.replenish(POOL).await?;
    ensure!(prekey(&each[2], &fetch(BOB, Some(NEW), "refilled")?).await?.is_some());

    for node in cluster.nodes() {
        let log = fs::read_to_string(cluster.log(node))?;
        ensure!(log.contains("access_key_invalid"), "node {node} does not log its responses");
        let keys = [OLD, NEW, CAROLS].map(|key| key.to_text());
        for secret in keys.iter().map(String::as_str).chain([BOB, CAROL, "alice"]) {
            ensure!(!log.contains(secret), "the log of node {node} has {secret}");
        }
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_has_missed_a_replacement_does_not_serve_the_old_key() -> Result<()> {
    let mut cluster = oncekey_harness::builder().authenticated().start().await?;
    let key = |version: u8| AccessKey::from_bytes([version; 16]);
    let bob = publish(&cluster, BOB, &key(1)).await?;
    let late = follower(&cluster, &bob).await?;
    let others = cluster.nodes().into_iter().filter(|node| *node != late);
    let others = nodes(&cluster, &Vec::from_iter(others.map(|node| cluster.endpoint(node))), BOB)?;
    let at_late = nodes(&cluster, &[cluster.endpoint(late)], "alice")?;
    // The read races with the replica, which catches up when it resumes. So there are several
    // rounds.
    for version in 2..7 {
        let old = read(BOB, key(version - 1))?;
        wait::until(LIMIT, "the replica to serve the key", async || {
            let user = at_late.call::<User>(&old).await?.reply;
            Ok(Seen::when(user.as_of.is_none(), || "no quorum".to_owned()))
        })
        .await?;
        cluster.pause(late)?;
        put(&others, &bob, &key(version)).await?;
        let resume = async {
            // Meanwhile the other read arrives at the paused node.
            others.call::<User>(&read(BOB, key(version))?).await?;
            cluster.resume(late)
        };
        let (answer, resumed) = tokio::join!(at_late.call::<User>(&old), resume);
        resumed?;
        match answer {
            Ok(user) => ensure!(user.reply.as_of.is_some(), "a quorum has served a replaced key"),
            Err(error) => ensure!(is_invalid(&error), "{error}"),
        }
    }
    cluster.finish().await
}

async fn invalid_keys_get_one_answer_and_write_nothing(
    cluster: &Cluster,
    each: &[HttpTransport],
) -> Result<()> {
    // A replica that still had the old key would pass a fetch on to the leader.
    let before = wait::until(LIMIT, "all replicas to be up to date", async || {
        let indexes = applied(cluster).await?;
        Ok(if indexes.len() == 1 {
            Seen::Done(indexes)
        } else {
            Seen::NotYet(format!("{indexes:?}"))
        })
    })
    .await?;
    let (guess, mut answers) = (AccessKey::from_bytes([0; 16]), BTreeSet::new());
    for node in each {
        for (user, key) in [(BOB, guess), (BOB, OLD), (BOB, CAROLS), ("nobody", NEW)] {
            for call in [fetch(user, Some(key), "invalid")?, read(user, key)?] {
                answers.insert(expect_invalid(node, &call).await?);
            }
        }
    }
    ensure!(answers.len() == 1, "{answers:?}");
    ensure!(applied(cluster).await? == before, "an invalid key has cost a log entry");
    Ok(())
}

/// The different indexes that the replicas have applied.
async fn applied(cluster: &Cluster) -> Result<BTreeSet<u64>> {
    let all = cluster.nodes().into_iter().map(async |node: NodeId| cluster.status(node).await);
    let shards = try_join_all(all).await?.into_iter().flat_map(|status| status.shards);
    Ok(shards.map(|shard| shard.applied).collect())
}

async fn publish(cluster: &Cluster, user: &str, key: &AccessKey) -> Result<Client> {
    let client = device(user, nodes(cluster, &cluster.endpoints(), user)?)?;
    client.publish(POOL).await?;
    put(&forwarding(cluster, &client).await?, &client, key).await?;
    Ok(client)
}

/// A node that does not lead the shard of `owner`.
async fn follower(cluster: &Cluster, owner: &Client) -> Result<NodeId> {
    let leader = cluster.leader_of(owner.user()).await?;
    cluster.nodes().into_iter().find(|node| *node != leader).context("one node")
}

/// A node that has to forward the writes of `owner`.
async fn forwarding(cluster: &Cluster, owner: &Client) -> Result<HttpTransport> {
    nodes(cluster, &[cluster.endpoint(follower(cluster, owner).await?)], owner.user().as_str())
}

async fn put(through: &HttpTransport, owner: &Client, key: &AccessKey) -> Result<()> {
    let (user, now) = (owner.user(), TimestampMs(0).plus(SystemTime::UNIX_EPOCH.elapsed()?));
    let put = HashedAccessKey { time: now, hash: key.hash_for(user) };
    let (path, body) = (path::access_key(user, DeviceId(1)), serde_json::to_vec(&put)?);
    let credentials = Credentials::Signature(owner.export()?.device.signer(now));
    let call = Call::new(Method::Put, path, body.into(), credentials);
    through.call::<()>(&call).await?;
    Ok(())
}

fn read(user: &str, key: AccessKey) -> Result<Call> {
    let user = UserId::new(user)?;
    Ok(Call::new(Method::Get, path::user(&user), Vec::new().into(), Credentials::AccessKey(key)))
}

/// An anonymous fetch with `key`, or an identified one.
fn fetch(user: &str, key: Option<AccessKey>, name: &str) -> Result<Call> {
    let idempotency_key = format!("{name:-<22}");
    let call = fetch_call(&UserId::new(user)?, &idempotency_key.parse()?, &Fetch::default())?;
    Ok(Call { credentials: key.map_or(Credentials::Token, Credentials::AccessKey), ..call })
}

/// The id of the one-time prekey that `fetch` gets from a quorum.
async fn prekey(node: &HttpTransport, fetch: &Call) -> Result<Option<u32>> {
    wait::until(LIMIT, "an answer with a quorum", async || {
        let Fetched { bundles, as_of, .. } = node.call(fetch).await?.reply;
        let id =
            bundles.first().context("no bundle")?.issued(PreKeyKind::X25519).map(|key| key.id.0);
        Ok(if as_of.is_none() { Seen::Done(id) } else { Seen::NotYet("no quorum".to_owned()) })
    })
    .await
}

/// Returns the text of the refusal.
async fn expect_invalid(node: &HttpTransport, call: &Call) -> Result<String> {
    let answer = node.call::<Value>(call).await;
    let problem =
        answer.as_ref().err().filter(|error| is_invalid(error)).and_then(CallError::refusal);
    Ok(format!("{:?}", problem.with_context(|| format!("{} got {answer:?}", call.path))?))
}

fn is_invalid(error: &CallError) -> bool {
    error.refusal().is_some_and(|problem| problem.code == Code::AccessKeyInvalid)
}
