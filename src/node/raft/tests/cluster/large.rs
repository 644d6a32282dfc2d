//! The largest commands and outcomes, many at once.

use std::{
    io,
    sync::atomic::{AtomicBool, Ordering},
};

use oncekey_types::{ByteString, OneTimePreKeyId, key::OneTimePreKey, limits};

use super::*;

const LEADER: NodeId = NodeId(1);
const DEVICES: u32 = 32;

/// The registration of a device of Bob with so many `keys`, and all keys of the largest size.
pub(crate) fn register_large(device: u32, keys: u32) -> PublishKeys {
    let key = |number: u32| -> ByteString {
        (device << 16 | number).to_be_bytes().repeat(limits::PUBLIC_KEY_MAX_BYTES / 4).into()
    };
    let prekey = |id| OneTimePreKey { id: OneTimePreKeyId(id), key: key(id), signature: key(0) };
    let mut register = PublishKeys::sample(bob(), DeviceId(device), []);
    register.pools[0].one_time_prekeys = (1..=keys).map(prekey).collect();
    register.identity_key.key = key(0);
    if let Some(signed) = &mut register.signed_prekey {
        signed.key = key(0);
        signed.signature = key(0);
    }
    register
}

#[tokio::test(flavor = "multi_thread")]
async fn more_than_an_entry_or_a_frame_holds_gets_through_any_node() {
    const FETCHES: u32 = 64;
    let cluster = Cluster::start(1000).await;
    led_by(&cluster, LEADER).await;
    let nodes: Vec<_> = cluster.nodes.values().collect();
    // 8 MiB of commands.
    let register =
        |device| submit(nodes[device as usize % 3], register_large(device, FETCHES).into());
    for outcome in join_all((1..=DEVICES).map(register)).await {
        assert!(matches!(outcome, Outcome::Published(_)), "{outcome:?}");
    }
    // One task sends them, so that they are forwarded together. They have 20 MiB of outcomes.
    let follower = cluster.nodes[&NodeId(2)].clone();
    let fetches = tokio::spawn(async move {
        join_all((0..FETCHES).map(|request| submit(&follower, fetch_command(request)))).await
    });
    let keys: BTreeSet<_> = fetches.await.unwrap().iter().map(issued).collect();
    assert_eq!(keys, (1..=FETCHES).collect());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_no_entry_holds_is_refused_and_stops_nobody() {
    let cluster = Cluster::start(1000).await;
    led_by(&cluster, LEADER).await;
    for node in cluster.nodes.values() {
        // The larger command does not even fit into a frame to the leader.
        for keys in [300, 3000] {
            let refused = try_submit(node, register_large(1, keys).into()).await;
            assert!(matches!(refused, Err(SubmitError::TooLarge)), "{refused:?}");
        }
    }
    submit(&cluster.nodes[&LEADER], register()).await;
    assert_eq!(issued(&submit(&cluster.nodes[&NodeId(2)], fetch_command(0)).await), 1);
}

/// A network on which a connection that has sent much stands still while `is_congested`, as if its
/// bytes waited for a slow link. Other connections go on, as they do with TCP. New ones fail, so
/// that nothing gets past the waiting bytes by connecting again.
fn congested(is_congested: Arc<AtomicBool>) -> Arc<dyn Network> {
    TestNetwork::over_tcp().with_relay(move |_, link| {
        let is_congested = Arc::clone(&is_congested);
        if is_congested.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let mut poll = tokio::time::interval(Duration::from_millis(10));
        tokio::spawn(link.outbound.carry(1 << 16, async move |packet| {
            while packet.len() > 1 << 14 && is_congested.load(Ordering::Relaxed) {
                poll.tick().await;
            }
            Verdict::Deliver
        }));
        tokio::spawn(link.inbound.carry_all());
        Ok(())
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn heartbeats_pass_entries_that_wait_for_the_network() {
    let is_congested = Arc::new(AtomicBool::new(false));
    let mut cluster = Cluster::planned(3, 1000);
    for id in cluster.members.keys().copied().collect::<Vec<_>>() {
        let mut config = cluster.config(id);
        config.environment.network = congested(Arc::clone(&is_congested));
        // A busy machine must not cause an election.
        config.timing.node_timeout_ms = 5000;
        cluster.start_with(config).await;
    }
    cluster.formed().await;
    let id = led_by(&cluster, LEADER).await;
    let leader = &cluster.nodes[&LEADER];
    let before = shard(leader, id).last_log;

    is_congested.store(true, Ordering::Relaxed);
    let read_meanwhile = async {
        cluster.wait("the entry is on its way", |_| shard(leader, id).last_log > before).await;
        // A read needs a round of heartbeats, and no new entry.
        let query = Query::User { user: bob() };
        let read = leader.query(&query, Instant::now() + DEADLINE).await.unwrap();
        assert_eq!((read.answer, read.leader), (QueryResult::User(None), LEADER));
        is_congested.store(false, Ordering::Relaxed);
    };
    let (outcome, ()) = tokio::join!(submit(leader, register_large(1, 100).into()), read_meanwhile);
    assert!(matches!(outcome, Outcome::Published(_)), "{outcome:?}");
}
