//! A simulated network link from a device to three nodes, for tests with paused time. Like a socket
//! buffer, it accepts all bytes at once and delivers them later.

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use oncekey_http::{HttpConfig, HttpTransport};
use oncekey_testnet::{BUFFER_BYTES, Queue, Verdict, dial, serve_in_memory};
use oncekey_types::CallerId;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex},
    time::sleep,
};

use super::{FakeServer, http::answer};

const NODES: [&str; 3] = ["one:80", "two:80", "three:80"];
const PACKET_BYTES: usize = 1400;
/// One in this many packets is lost, and holds up its connection until TCP has repeated it.
const LOSS_INTERVAL: usize = 50;
const RETRANSMISSION_ROUND_TRIPS: u32 = 5;

/// The speed and the faults of a link. By default, it takes no time and has no faults.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Shape {
    pub(crate) time_per_byte: Duration,
    pub(crate) round_trip: Duration,
    pub(crate) is_dead: bool,
    /// The first node has lost its power, so its connections stay open and carry nothing.
    pub(crate) is_first_node_dead: bool,
    pub(crate) queues: Queues,
    /// The first node sends an endless reply, at this many bytes per second.
    pub(crate) drip: Option<usize>,
}

/// Which packets wait for each other. No queue has a limit.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) enum Queues {
    #[default]
    Shared,
    PerNode,
    PerConnection,
}

#[derive(Clone)]
pub(crate) struct Link {
    server: FakeServer,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    shape: Shape,
    queues: BTreeMap<(Direction, usize), Queue>,
    connections: usize,
    packets: usize,
    bytes: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Direction {
    Up,
    Down,
}

#[derive(Clone, Copy)]
struct Flow {
    node: usize,
    connection: usize,
    direction: Direction,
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
        let endpoints = NODES.map(|node| format!("http://{node}").parse().unwrap());
        let config = HttpConfig::new(endpoints.into(), CallerId::new("anyone").unwrap()).unwrap();
        let link = self.clone();
        HttpTransport::with_dial(config, dial(move |address| link.clone().connect(address)))
    }

    /// Queues a packet, and decides whether and when it arrives.
    fn transmit(&self, flow: Flow, bytes: usize) -> Verdict {
        let mut state = self.state.lock();
        let shape = state.shape;
        state.bytes += bytes;
        state.packets += 1;

        let queue = match shape.queues {
            Queues::Shared => 0,
            Queues::PerNode => flow.node,
            Queues::PerConnection => flow.connection,
        };
        let queue = state.queues.entry((flow.direction, queue)).or_default();
        let mut arrival = queue.push(bytes, shape.time_per_byte) + shape.round_trip / 2;
        if state.packets.is_multiple_of(LOSS_INTERVAL) {
            arrival += shape.round_trip * RETRANSMISSION_ROUND_TRIPS;
        }
        let is_lost = shape.is_dead || shape.is_first_node_dead && flow.node == 0;
        if is_lost { Verdict::Drop } else { Verdict::DeliverAt(arrival) }
    }

    async fn connect(self, address: String) -> io::Result<DuplexStream> {
        let node = NODES.iter().position(|node| *node == address).unwrap();
        self.state.lock().connections += 1;
        let State { shape, connections: connection, .. } = *self.state.lock();
        if shape.is_dead {
            return std::future::pending().await;
        }
        // These are the handshakes of TCP and TLS.
        sleep(2 * shape.round_trip).await;

        if let Some(bytes) = shape.drip.filter(|_| node == 0) {
            let (device, server) = duplex(BUFFER_BYTES);
            tokio::spawn(drip(server, bytes));
            return Ok(device);
        }

        let server = self.server.clone();
        let server = serve_in_memory(move |request| answer(request, server.clone()));
        let (device, pipes) = oncekey_testnet::Link::to(server, BUFFER_BYTES);
        for (direction, pipe) in [(Direction::Up, pipes.outbound), (Direction::Down, pipes.inbound)]
        {
            let link = self.clone();
            let flow = Flow { node, connection, direction };
            tokio::spawn(
                pipe.carry(PACKET_BYTES, async move |packet| link.transmit(flow, packet.len())),
            );
        }
        Ok(device)
    }
}

async fn drip(mut stream: DuplexStream, bytes: usize) -> io::Result<()> {
    stream.read_u8().await?;
    stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
    loop {
        stream.write_all(&vec![b' '; bytes]).await?;
        sleep(Duration::from_secs(1)).await;
    }
}
