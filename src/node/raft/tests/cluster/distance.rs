//! Three nodes on three continents, in virtual time. Only the links take time, so every figure
//! follows from round trips and bytes, and none from the machine.

use oncekey_raft::environment::{Blocking, Clock, Disks};
use oncekey_storage::SimDisks;
use oncekey_testnet::Queue;
use oncekey_types::TimestampMs;
use parking_lot::Mutex;
use tokio::time::sleep_until;

use super::{reads::request_kind, *};

/// The date on which every test begins.
const START: TimestampMs = TimestampMs(1_800_000_000_000);
/// Connections that share a link take turns after so many bytes.
const PACKET_BYTES: usize = 16 * 1024;

/// The links between all nodes.
#[derive(Default)]
pub(crate) struct Continents {
    time_per_byte: Mutex<Duration>,
    /// Each direction of each link has its own bandwidth.
    queues: Mutex<BTreeMap<(NodeId, NodeId), Queue>>,
    /// The kind of each request that began a packet.
    pub(crate) requests: Mutex<Vec<u8>>,
    /// The bytes that were sent to each node.
    pub(crate) received: Mutex<BTreeMap<NodeId, usize>>,
}

impl Continents {
    /// Starts a cluster with one shard, and round trips of 80, 120 and 150 ms.
    pub(crate) async fn start() -> (Cluster, Arc<Self>) {
        let mut cluster = Cluster::planned(3, 100_000);
        let continents = Arc::<Self>::default();
        for config in continents.configs(&cluster) {
            cluster.start_with(config).await;
        }
        cluster.form(None).await;
        (cluster, continents)
    }

    /// The settings of all nodes, each with new disks.
    pub(crate) fn configs(self: &Arc<Self>, cluster: &Cluster) -> Vec<NodeConfig> {
        // Nodes whose wall clocks do not keep up with their timers would give up their leadership.
        let began = Instant::now();
        let clock = Clock::new(move || START.plus(began.elapsed()));
        let network = TestNetwork::in_memory(4 * PACKET_BYTES);

        let config = |&node| {
            let mut config = cluster.config(node);
            config.wal_segment_bytes = 64 << 20;
            config.environment.clock = clock.clone();
            config.environment.network = self.links_of(node, cluster, &network);
            config.environment.disks = Disks::Simulated(SimDisks::new());
            config.environment.blocking = Blocking::Inline(Arc::new(|_| ready(()).boxed()));
            config
        };
        cluster.members.keys().map(config).collect()
    }

    pub(crate) fn limit_bandwidth(&self, bytes_per_second: u32) {
        *self.time_per_byte.lock() = Duration::from_secs(1) / bytes_per_second;
    }

    fn links_of(
        self: &Arc<Self>,
        node: NodeId,
        cluster: &Cluster,
        network: &TestNetwork,
    ) -> Arc<dyn Network> {
        let members = cluster.members.clone();
        let continents = Arc::clone(self);
        network.with_relay(move |address, link| {
            let (&peer, _) = members.iter().find(|(_, member)| member.peer == address).unwrap();
            let links = Arc::clone(&continents);
            tokio::spawn(link.outbound.carry(PACKET_BYTES, async move |packet| {
                // A frame begins with four bytes for its length.
                links.requests.lock().extend(packet.get(4..).and_then(request_kind));
                links.send(node, peer, packet.len()).await
            }));

            let links = Arc::clone(&continents);
            tokio::spawn(link.inbound.carry(PACKET_BYTES, async move |packet| {
                links.send(peer, node, packet.len()).await
            }));
            Ok(())
        })
    }

    /// Waits until a packet of this `length` has left.
    async fn send(&self, from: NodeId, to: NodeId, length: usize) -> Verdict {
        *self.received.lock().entry(to).or_default() += length;
        let time_per_byte = *self.time_per_byte.lock();
        let left = self.queues.lock().entry((from, to)).or_default().push(length, time_per_byte);

        // Timers are coarse, so the next packet is queued a little early.
        let next = left - Duration::from_millis(2);
        if next > Instant::now() {
            sleep_until(next).await;
        }

        Verdict::DeliverAt(left + round_trip(from, to) / 2)
    }
}

pub(crate) fn round_trip(from: NodeId, to: NodeId) -> Duration {
    Duration::from_millis(match from.0 + to.0 {
        3 => 80,
        4 => 120,
        _ => 150,
    })
}
