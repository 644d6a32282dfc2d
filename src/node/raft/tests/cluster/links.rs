//! Links between nodes that can be blocked.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use oncekey_testnet::Pipe;
use tokio::sync::watch;

use super::*;

/// Each direction can be blocked. What is sent in the meantime is delivered later.
pub(crate) struct Link {
    pub(crate) outbound: watch::Sender<bool>,
    pub(crate) inbound: watch::Sender<bool>,
    /// A connection is stuck for ever once more than this is sent at once, as with a wrong MTU.
    pub(crate) packet_max_bytes: Arc<AtomicUsize>,
    /// The same, but padding does not count. So pings get through, as on a very slow link.
    pub(crate) payload_max_bytes: Arc<AtomicUsize>,
    /// Whether that has happened to a connection.
    pub(crate) was_stuck: Arc<AtomicBool>,
}

impl Link {
    fn carry(&self, pipe: Pipe, mut is_open: watch::Receiver<bool>) {
        let packet_max_bytes = Arc::clone(&self.packet_max_bytes);
        let payload_max_bytes = Arc::clone(&self.payload_max_bytes);
        let was_stuck = Arc::clone(&self.was_stuck);
        tokio::spawn(pipe.carry(1 << 16, async move |packet| {
            if is_open.wait_for(|is_open| *is_open).await.is_err() {
                return Verdict::Close;
            }
            if packet.len() > packet_max_bytes.load(Ordering::Relaxed)
                || payload_bytes(&packet) > payload_max_bytes.load(Ordering::Relaxed)
            {
                was_stuck.store(true, Ordering::Relaxed);
                return std::future::pending().await;
            }
            Verdict::Deliver
        }));
    }
}

/// The length of `packet` without its padding, which is a long run of zeros.
fn payload_bytes(packet: &[u8]) -> usize {
    let zeros = packet.split(|byte| *byte != 0).map(<[u8]>::len);
    packet.len() - zeros.filter(|zeros| *zeros > 1000).sum::<usize>()
}

/// The links of one node to the addresses of the others.
pub(crate) struct Links(BTreeMap<String, Link>);

impl Links {
    pub(crate) fn of(cluster: &Cluster, node: NodeId) -> Self {
        let link = || Link {
            outbound: watch::Sender::new(true),
            inbound: watch::Sender::new(true),
            packet_max_bytes: Arc::new(usize::MAX.into()),
            payload_max_bytes: Arc::new(usize::MAX.into()),
            was_stuck: Arc::default(),
        };
        let others = cluster.members.iter().filter(|(other, _)| **other != node);
        Self(others.map(|(_, at)| (at.peer.clone(), link())).collect())
    }

    pub(crate) fn to(&self, member: &Member) -> &Link {
        &self.0[&member.peer]
    }

    pub(crate) fn network(self: &Arc<Self>) -> Arc<dyn Network> {
        let links = Arc::clone(self);
        TestNetwork::over_tcp().with_relay(move |address, pipes| {
            let link = links.0.get(address).ok_or(io::ErrorKind::HostUnreachable)?;
            link.carry(pipes.outbound, link.outbound.subscribe());
            link.carry(pipes.inbound, link.inbound.subscribe());
            Ok(())
        })
    }
}

/// Three nodes and the links between them. For the `patient` ones, no node counts as lost for a
/// long time.
pub(crate) async fn linked(patient: &[NodeId]) -> (Cluster, BTreeMap<NodeId, Arc<Links>>) {
    let mut cluster = Cluster::planned(3, 1000);
    let links = start_linked(&mut cluster, patient, |_| Location::default()).await;
    cluster.formed().await;
    (cluster, links)
}

/// Starts the nodes of a planned `cluster` as [`linked`] does, but does not form it.
pub(crate) async fn start_linked(
    cluster: &mut Cluster,
    patient: &[NodeId],
    location_of: impl Fn(NodeId) -> Location,
) -> BTreeMap<NodeId, Arc<Links>> {
    let mut all = BTreeMap::new();
    for id in cluster.members.keys().copied().collect::<Vec<_>>() {
        let links = Arc::new(Links::of(cluster, id));
        let mut config = cluster.config(id);
        config.environment.network = links.network();
        config.location = location_of(id);
        if patient.contains(&id) {
            config.timing.node_timeout_ms = 60_000;
        }
        all.insert(id, links);
        cluster.start_with(config).await;
    }
    all
}
