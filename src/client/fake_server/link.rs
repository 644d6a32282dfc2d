//! One link from a device to three nodes, for tests with paused time. Like a socket buffer, it takes all bytes at once, and
//! all connections share its queue.

use std::{sync::Arc, time::Duration};

use oncekey_types::CallerId;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, ReadHalf, WriteHalf, duplex, split},
    sync::mpsc,
    time::{Instant, sleep, sleep_until},
};

use super::{FakeServer, serve_connection};
use crate::transport::http::{Config, Dial, Dialing, HttpTransport, NodeConnection};

const NODES: [&str; 3] = ["one:80", "two:80", "three:80"];
const PACKET_BYTES: usize = 1400;
/// One packet of so many is lost, and holds up its connection until TCP has repeated it.
const LOSS_INTERVAL: usize = 50;
const RETRANSMISSION_ROUND_TRIPS: u32 = 5;

/// By default, the link takes no time.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Shape {
    pub(crate) time_per_byte: Duration,
    pub(crate) round_trip: Duration,
    pub(crate) is_dead: bool,
    /// The first node sends an endless reply, with so many bytes in each second.
    pub(crate) drip: Option<usize>,
}

#[derive(Clone)]
pub(crate) struct Link {
    server: FakeServer,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    shape: Shape,
    busy_until: [Option<Instant>; 2],
    packets: usize,
    bytes: usize,
}

#[derive(Clone, Copy)]
enum Direction {
    Up,
    Down,
}

impl Link {
    pub(crate) fn new(server: &FakeServer, shape: Shape) -> Self {
        let state = State { shape, ..State::default() };
        Self { server: server.clone(), state: Arc::new(Mutex::new(state)) }
    }

    pub(crate) fn set(&self, shape: Shape) {
        self.state.lock().shape = shape;
    }

    /// The bytes that both sides have written.
    pub(crate) fn bytes(&self) -> usize {
        self.state.lock().bytes
    }

    pub(crate) fn transport(&self) -> HttpTransport {
        let endpoints = NODES.map(|node| node.parse().unwrap());
        let config = Config::new(endpoints.into(), CallerId::new("anyone").unwrap()).unwrap();
        HttpTransport::with_dial(config, Arc::new(self.clone()))
    }

    /// Queues a packet, and returns when it arrives.
    fn transmit(&self, direction: Direction, bytes: usize) -> Option<Instant> {
        let mut state = self.state.lock();
        let shape = state.shape;
        state.bytes += bytes;
        state.packets += 1;
        let free = state.busy_until[direction as usize].max(Some(Instant::now()))?;
        let sent = free + shape.time_per_byte * u32::try_from(bytes).unwrap();
        state.busy_until[direction as usize] = Some(sent);
        let mut arrival = sent + shape.round_trip / 2;
        if state.packets.is_multiple_of(LOSS_INTERVAL) {
            arrival += shape.round_trip * RETRANSMISSION_ROUND_TRIPS;
        }
        (!shape.is_dead).then_some(arrival)
    }

    fn carry(
        &self,
        direction: Direction,
        mut from: ReadHalf<DuplexStream>,
        mut to: WriteHalf<DuplexStream>,
    ) {
        let link = self.clone();
        let (queue, mut queued) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            let mut packet = [0; PACKET_BYTES];
            while let Ok(bytes @ 1..) = from.read(&mut packet).await {
                if let Some(arrival) = link.transmit(direction, bytes) {
                    queue.send((arrival, packet[..bytes].to_vec())).ok();
                }
            }
        });
        tokio::spawn(async move {
            while let Some((arrival, packet)) = queued.recv().await {
                sleep_until(arrival).await;
                to.write_all(&packet).await?;
            }
            to.shutdown().await
        });
    }
}

impl Dial for Link {
    fn dial(&self, address: &str) -> Dialing {
        let shape = self.state.lock().shape;
        let (device, near) = duplex(1 << 20);
        if let Some(bytes) = shape.drip.filter(|_| address == NODES[0]) {
            tokio::spawn(drip(near, bytes));
        } else {
            let (far, node) = duplex(1 << 20);
            let (from_device, to_device) = split(near);
            let (from_node, to_node) = split(far);
            self.carry(Direction::Up, from_device, to_node);
            self.carry(Direction::Down, from_node, to_device);
            tokio::spawn(serve_connection(node, self.server.clone()));
        }
        Box::pin(async move {
            // These are the handshakes of TCP and TLS.
            sleep(2 * shape.round_trip).await;
            Ok(Box::new(device) as Box<dyn NodeConnection>)
        })
    }
}

async fn drip(mut stream: DuplexStream, bytes: usize) -> std::io::Result<()> {
    stream.read_u8().await?;
    stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
    loop {
        stream.write_all(&vec![b' '; bytes]).await?;
        sleep(Duration::from_secs(1)).await;
    }
}
