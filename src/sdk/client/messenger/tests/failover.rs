//! Load balancers, overload and partitions, with the default settings of the transport. Time is
//! paused, so the figures are exact.

use std::{
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;
use http_body_util::Full;
use hyper::http::response::Builder;
use oncekey_api::{Code, Problem, path};
use oncekey_http::{
    Call, CallError, Credentials, HttpTransport, Method, Response, Token, TokenError,
};
use oncekey_types::AccessKey;
use tempfile::TempDir;
use tokio::time::{Instant, sleep, timeout};

use super::world::{HOUR, MINUTE, World, store_secret};
use crate::{
    Messenger,
    fake_server::{Balancer, ConnectionFault, FakeServer, Region, Regions},
    flows::{READS_MAX, concurrently},
};

const SECOND: Duration = Duration::from_secs(1);

async fn open(world: &World, folder: &TempDir, nodes: HttpTransport) -> Messenger {
    let address = "alice/1".parse().unwrap();
    Messenger::open(folder, store_secret(), nodes, address, world.config()).await.unwrap()
}

/// Registers `user`, and returns the time of a first message to that user.
async fn first_send(world: &World, alice: &Messenger, user: &str) -> Duration {
    world.first(&format!("{user}/1")).await;
    let started = Instant::now();
    assert_eq!(alice.send(user, &[user], "hello").await.unwrap(), []);
    started.elapsed()
}

/// Makes a call that any node answers.
async fn call(nodes: &HttpTransport, credentials: Credentials) -> Result<Response<()>, CallError> {
    nodes.call(&Call::new(Method::Get, path::HEALTHZ.to_owned(), Bytes::new(), credentials)).await
}

fn problem(code: Code) -> Full<Bytes> {
    serde_json::to_vec(&Problem::new(code, "as the test says")).unwrap().into()
}

fn one_url() -> (Balancer, HttpTransport) {
    let balancer = Balancer::new(&FakeServer::default());
    let nodes = balancer.transport(Balancer::config(1));
    (balancer, nodes)
}

#[tokio::test(start_paused = true)]
async fn a_first_send_with_all_nodes_listed_is_as_fast_as_with_the_nearest_alone() {
    let world = World::new();
    let folder = world.first("alice/1").await.close();
    for from in Region::ALL {
        let regions = Regions::new(&world.server, from);
        let [near, middle, far] = regions.nearest_first();
        let send = async |nodes, user: &str| {
            let alice = open(&world, &folder, nodes).await;
            first_send(&world, &alice, &format!("{user}-{from:?}")).await
        };

        let alone = send(regions.transport([near]), "bob").await;
        assert_eq!(alone, from.round_through(from));
        assert_eq!(send(regions.transport([near, middle, far]), "carol").await, alone);
        let reversed = send(regions.transport([far, middle, near]), "dave").await;
        assert_eq!(reversed, alone + Duration::from_millis(50));
    }
}

#[tokio::test(start_paused = true)]
async fn a_first_send_takes_at_most_3500_ms_as_a_partition_begins_and_a_second_later_on() {
    let world = World::new();
    let folder = world.first("alice/1").await.close();
    let regions = Regions::new(&world.server, Region::Asia);
    let alice = open(&world, &folder, regions.transport(regions.nearest_first())).await;
    for user in ["bob/1", "carol/1", "dave/1", "erin/1"] {
        world.first(user).await;
    }
    let send = async |alice: &Messenger, user, limit| {
        world.pass(HOUR);
        let sent = timeout(limit, alice.send(user, &[user], "hello")).await;
        assert_eq!(sent.expect(user).unwrap(), []);
    };

    regions.begin_partition();
    send(&alice, "bob", SECOND * 7 / 2).await;
    sleep(5 * SECOND).await;
    send(&alice, "carol", SECOND).await;

    drop(alice);
    let restarted = open(&world, &folder, regions.transport(regions.nearest_first())).await;
    send(&restarted, "dave", SECOND).await;

    // The first two nodes in this list are silent.
    drop(restarted);
    let restarted = open(&world, &folder, regions.transport(Region::ALL)).await;
    send(&restarted, "erin", SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn slow_name_lookups_and_handshakes_cost_only_their_own_time() {
    for (endpoints, handshake) in [(1, 5 * SECOND), (3, 5 * SECOND), (3, 10 * SECOND)] {
        let world = World::new();
        let balancer = Balancer::new(&world.server);
        balancer.state().handshake = handshake;
        let folder = tempfile::tempdir().unwrap();
        let alice = open(&world, &folder, balancer.transport(Balancer::config(endpoints))).await;
        timeout(handshake + SECOND, alice.sync()).await.unwrap().unwrap();

        sleep(HOUR).await;
        assert_eq!(first_send(&world, &alice, "bob").await, handshake);
    }
}

#[tokio::test(start_paused = true)]
async fn a_handshake_that_hangs_is_overtaken_by_a_second_one() {
    let (balancer, nodes) = one_url();
    balancer.state().handshake = HOUR;
    let calling = tokio::spawn(async move { call(&nodes, Credentials::Token).await });
    sleep(SECOND).await;
    balancer.state().handshake = Duration::ZERO;
    timeout(3 * SECOND, calling).await.unwrap().unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn behind_one_url_a_new_connection_replaces_all_that_are_broken_or_lack_a_quorum() {
    for fault in [ConnectionFault::Silence, ConnectionFault::Reset, ConnectionFault::NoQuorum] {
        let (balancer, nodes) = one_url();
        join_all((0..8).map(|_| call(&nodes, Credentials::Token))).await;
        balancer.break_open_connections(fault);

        let response = call(&nodes, Credentials::Token).await.unwrap();
        assert_eq!(response.attempts.len(), 2, "{fault:?}");
        assert!(!response.route.is_without_quorum());
    }
}

#[tokio::test(start_paused = true)]
async fn anonymous_calls_share_connections_with_each_other_and_never_with_identified_ones() {
    let (balancer, nodes) = one_url();
    balancer.state().reply = Some(hyper::Response::default());
    let keys = (0..300u128).map(|number| AccessKey::from_bytes(number.to_be_bytes()));
    let credentials = keys.flat_map(|key| [Credentials::AccessKey(key), Credentials::Token]);
    let calls = credentials.map(|credentials| call(&nodes, credentials));
    for response in concurrently(calls.collect()).await {
        // The balancer breaks a connection on which the two kinds meet.
        assert_eq!(response.unwrap().attempts.len(), 1);
    }

    let connections = balancer.state().anonymous_connections;
    assert!(connections <= READS_MAX, "{connections}");
}

#[tokio::test(start_paused = true)]
async fn no_call_of_a_device_asks_a_node_before_its_retry_after_is_over() {
    let world = World::new();
    let folder = world.first("alice/1").await.close();
    let users = Vec::from_iter((0..30).map(|number| format!("user-{number}")));
    for (status, retry_after, body) in [
        (429, "60", problem(Code::TooManyRequests)),
        (502, "60", "Bad Gateway".into()),
        (503, "Thu, 01 Jan 2015 00:01:00 GMT", Full::default()),
    ] {
        let balancer = Balancer::new(&world.server);
        let alice = open(&world, &folder, balancer.transport(Balancer::config(3))).await;
        let head = Builder::new().status(status).header("date", "Thu, 01 Jan 2015 00:00:00 GMT");
        balancer.state().reply = head.header("retry-after", retry_after).body(body).ok();
        assert!(alice.devices("bob").await.unwrap_err().is_retryable());

        let is_over = sleep(MINUTE);
        alice.send("1", &users, "hello").await.unwrap();
        sleep(30 * SECOND).await;
        assert!(alice.sync().await.unwrap_err().is_retryable());
        assert_eq!(balancer.state().requests, 3, "{status}");

        balancer.state().reply = None;
        is_over.await;
        alice.sync().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn the_limit_on_changes_of_the_device_list_delays_no_other_call() {
    let (balancer, nodes) = one_url();
    let head = Builder::new().status(429).header("retry-after", "600");
    balancer.state().reply = head.body(problem(Code::TooManyRequests)).ok();
    let path = path::device_list(&"alice".parse().unwrap());
    let put = Call::new(Method::Put, path, Bytes::new(), Credentials::Token);
    assert_eq!(nodes.call::<()>(&put).await.unwrap_err().attempts().len(), 1);

    balancer.state().reply = None;
    call(&nodes, Credentials::Token).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn callers_in_a_loop_share_one_retry_budget() {
    let (balancer, nodes) = one_url();
    balancer.state().reply = Builder::new().status(503).body(Full::default()).ok();
    let callers =
        (0..30).map(|_| async { while call(&nodes, Credentials::Token).await.is_err() {} });
    timeout(50 * SECOND, join_all(callers)).await.unwrap_err();

    // Each caller begins at most four calls, and the budget allows 110 retries.
    let requests = balancer.state().requests;
    assert!(requests <= 30 * 4 + 110, "{requests}");
}

#[tokio::test(start_paused = true)]
async fn a_token_provider_that_fails_or_hangs_is_a_retryable_error() {
    let world = World::new();
    let balancer = Balancer::new(&world.server);
    let folder = tempfile::tempdir().unwrap();
    let hanging = balancer.transport(Balancer::config(3).with_tokens(pending));
    assert!(open(&world, &folder, hanging).await.sync().await.unwrap_err().is_retryable());

    let is_up = Arc::new(AtomicBool::new(false));
    let provider_is_up = Arc::clone(&is_up);
    let config = Balancer::config(3).with_tokens(move || {
        std::future::ready(match provider_is_up.load(Ordering::Relaxed) {
            true => "token".parse::<Token>().map(Arc::new),
            false => Err(TokenError::Source("the provider is down".to_owned())),
        })
    });
    let alice = open(&world, &folder, balancer.transport(config)).await;
    let error = timeout(SECOND, alice.sync()).await.unwrap().unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("provider is down"), "{error}");
    is_up.store(true, Ordering::Relaxed);
    alice.sync().await.unwrap();

    // A signed request is sent without a token, and a node may insist on one.
    is_up.store(false, Ordering::Relaxed);
    balancer.state().reply = Builder::new().status(401).body(problem(Code::TokenMissing)).ok();
    assert!(alice.rotate_signed_prekey().await.unwrap_err().is_retryable());
}

#[tokio::test(start_paused = true)]
async fn signed_calls_wait_only_once_for_a_token_provider_that_hangs() {
    let world = World::new();
    let folder = world.first("alice/1").await.close();
    let nodes = Balancer::new(&world.server).transport(Balancer::config(1).with_tokens(pending));
    let alice = open(&world, &folder, nodes).await;
    timeout(11 * SECOND, alice.rotate_signed_prekey()).await.unwrap().unwrap();
    timeout(SECOND, alice.rotate_signed_prekey()).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_first_send_after_an_outage_gets_its_token_in_the_callers_task() {
    tokio::task_local!(static TOKEN: Arc<Token>);
    let config = Balancer::config(1).with_tokens(|| async {
        TOKEN.try_with(Arc::clone).map_err(|error| TokenError::Source(error.to_string()))
    });
    let world = World::new();
    let folder = world.first("alice/1").await.close();
    world.first("bob/1").await;
    let balancer = Balancer::new(&world.server);
    let alice = open(&world, &folder, balancer.transport(config)).await;
    let token = Arc::new("token".parse::<Token>().unwrap());

    balancer.state().sheds = Some(|_| true);
    TOKEN.scope(Arc::clone(&token), alice.devices("carol")).await.unwrap_err();

    balancer.state().sheds = None;
    sleep(10 * SECOND).await;
    let unsent = TOKEN.scope(token, alice.send("1", &["bob"], "hello")).await.unwrap();
    assert!(unsent.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_slow_server_costs_only_its_own_time() {
    for (endpoints, latency) in [(1, 5 * SECOND), (1, 15 * SECOND), (3, 15 * SECOND)] {
        let world = World::new();
        let balancer = Balancer::new(&world.server);
        balancer.state().latency = latency;
        let folder = tempfile::tempdir().unwrap();
        let nodes = balancer.transport(Balancer::config(endpoints));
        let alice = open(&world, &folder, nodes).await;
        alice.sync().await.unwrap();
        assert_eq!(first_send(&world, &alice, "bob").await, latency);
    }
}

#[tokio::test(start_paused = true)]
async fn one_connection_that_fails_does_not_fail_an_attempt() {
    // The first connection fails, or the backup beside it.
    for failing_at in [Duration::ZERO, SECOND] {
        let (balancer, nodes) = one_url();
        balancer.state().handshake = 5 * SECOND;
        balancer.state().refuses_once = failing_at.is_zero();
        let calling = tokio::spawn(async move { call(&nodes, Credentials::Token).await });
        sleep(failing_at).await;
        balancer.state().refuses_once = true;
        assert_eq!(calling.await.unwrap().unwrap().attempts.len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn behind_one_url_a_dead_connection_is_left_in_seconds_even_after_a_slow_name_lookup() {
    for body_bytes in [0, 45_000] {
        let (balancer, nodes) = one_url();
        balancer.state().handshake = 5 * SECOND;
        call(&nodes, Credentials::Token).await.unwrap();
        balancer.state().handshake = Duration::ZERO;
        balancer.break_open_connections(ConnectionFault::Silence);

        let body = vec![b' '; body_bytes].into();
        let request = Call::new(Method::Get, path::HEALTHZ.to_owned(), body, Credentials::Token);
        timeout(5 * SECOND, nodes.call::<()>(&request)).await.unwrap().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn occasional_errors_cause_few_new_connections() {
    let (balancer, nodes) = one_url();
    balancer.state().latency = SECOND / 10;
    balancer.state().sheds = Some(|number| number.is_multiple_of(10));
    let calls = (0..300).map(|_| call(&nodes, Credentials::Token));
    assert!(concurrently(calls.collect()).await.iter().all(Result::is_ok));

    let connections = balancer.state().connections;
    assert!(connections <= 3 * READS_MAX, "{connections}");
}

#[tokio::test(start_paused = true)]
async fn an_answer_earns_only_one_retry() {
    let (balancer, nodes) = one_url();
    balancer.state().sheds = Some(|number| !number.is_multiple_of(10));
    let calls = (0..100).map(|_| call(&nodes, Credentials::Token));
    let answers = join_all(calls).await.iter().flatten().count();

    // Without answers, the budget allows 50 retries until the deadline.
    let retries = balancer.state().requests - 100;
    assert!(retries <= 50 + answers, "{retries}");
}
