//! A network that ignored its plan or its faults would let every run pass.

use oncekey_raft::environment::{Network as _, Stream};
use oncekey_types::NodeId;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    time::{Instant, sleep, timeout},
};

use super::*;
use crate::clock::TICK;

const A: Host = Host::Node(NodeId(1));
const B: Host = Host::Node(NodeId(2));
const LONG: Duration = Duration::from_secs(2);

/// Has a round trip of 100 ms, and carries a megabyte in a second.
fn network() -> SimNetwork {
    let plan = Plan {
        round_trips_ms: (100, 100),
        jitter_max_ms: 0,
        loss: 0.0,
        megabits_per_s: 8,
        ..Plan::draw(0, Duration::ZERO)
    };
    let network = SimNetwork::new(plan, Trace::default());
    let (stepped, began) = (network.clone(), Instant::now());
    tokio::spawn(async move {
        loop {
            sleep(TICK).await;
            stepped.step(began.elapsed());
        }
    });
    network
}

type Ends = (Box<dyn Stream>, Box<dyn Stream>);

/// None if there is no answer.
async fn connect(network: &SimNetwork, from: Host, to: Host) -> Option<Ends> {
    let listener = network.of(to).bind(([0; 4], 1).into()).await.unwrap();
    let dialled = timeout(LONG, network.of(from).connect(&format!("{to}:1"))).await.ok()?;
    Some((dialled.unwrap(), listener.accept().await.unwrap().0))
}

#[tokio::test(start_paused = true)]
async fn bytes_take_the_time_of_distance_and_bandwidth() {
    let (network, began) = (network(), Instant::now());
    let (mut a, mut b) = connect(&network, A, B).await.unwrap();
    assert_eq!(began.elapsed().as_millis(), 100);
    a.write_all(&vec![7; 500_000]).await.unwrap();
    drop(a);
    assert_eq!(b.read_to_end(&mut Vec::new()).await.unwrap(), 500_000);
    assert!((648..=652).contains(&began.elapsed().as_millis()), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_cut_link_is_silent_and_delivers_some_time_after_its_repair() {
    let network = network();
    let (mut a, mut b) = connect(&network, A, B).await.unwrap();
    network.begin(LinkFault::Cut(B, A));
    a.write_u8(7).await.unwrap();
    assert!(connect(&network, A, B).await.is_none());
    timeout(LONG, b.read_u8()).await.unwrap_err();
    network.end(LinkFault::Cut(B, A));
    timeout(Duration::from_millis(400), b.read_u8()).await.unwrap_err();
    assert_eq!(b.read_u8().await.unwrap(), 7);
}

#[tokio::test(start_paused = true)]
async fn a_host_that_cannot_dial_another_can_be_dialled_by_it() {
    let network = network();
    network.begin(LinkFault::CannotDial(A, B));
    assert!(connect(&network, A, B).await.is_none());
    let (mut b, mut a) = connect(&network, B, A).await.unwrap();
    a.write_u8(7).await.unwrap();
    assert_eq!(timeout(LONG, b.read_u8()).await.unwrap().unwrap(), 7);
}

#[tokio::test(start_paused = true)]
async fn a_power_cut_closes_no_connection_until_the_other_end_writes() {
    let network = network();
    let (mut a, b) = connect(&network, A, B).await.unwrap();
    network.power_off(B);
    drop(b);
    network.power_on(B);
    timeout(LONG, a.read_u8()).await.unwrap_err();
    a.write_u8(7).await.unwrap();
    let error = timeout(LONG, a.read_u8()).await.unwrap().unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
}
