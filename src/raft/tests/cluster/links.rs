//! Links between nodes that can be blocked.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use tokio::sync::watch;

use super::*;

/// Each direction can be blocked. What is sent in the meantime is delivered later.
pub(crate) struct Link {
    pub(crate) outbound: watch::Sender<bool>,
    pub(crate) inbound: watch::Sender<bool>,
    /// A connection is stuck for ever once more than this is sent at once, as with a wrong MTU.
    pub(crate) packet_max_bytes: Arc<AtomicUsize>,
    /// Whether that has happened to a connection.
    pub(crate) was_stuck: Arc<AtomicBool>,
}

/// The links of one node to the addresses of the others.
pub(crate) struct Links(BTreeMap<String, Link>);

impl Links {
    pub(crate) fn of(cluster: &Cluster, node: NodeId) -> Self {
        let link = || Link {
            outbound: watch::Sender::new(true),
            inbound: watch::Sender::new(true),
            packet_max_bytes: Arc::new(usize::MAX.into()),
            was_stuck: Arc::default(),
        };
        let others = cluster.members.iter().filter(|(other, _)| **other != node);
        Self(others.map(|(_, at)| (at.peer.clone(), link())).collect())
    }

    pub(crate) fn to(&self, member: &Member) -> &Link {
        &self.0[&member.peer]
    }
}

impl Relay for Arc<Links> {
    fn carry(&self, address: &str, outbound: Pipe, inbound: Pipe) -> io::Result<()> {
        let link = self.0.get(address).ok_or(io::ErrorKind::HostUnreachable)?;
        for (pipe, is_open) in [(outbound, &link.outbound), (inbound, &link.inbound)] {
            let mut is_open = is_open.subscribe();
            let max_bytes = Arc::clone(&link.packet_max_bytes);
            let was_stuck = Arc::clone(&link.was_stuck);
            tokio::spawn(pipe.forward(1 << 16, async move |length| {
                is_open.wait_for(|is_open| *is_open).await.map_err(io::Error::other)?;
                if length > max_bytes.load(Ordering::Relaxed) {
                    was_stuck.store(true, Ordering::Relaxed);
                    return std::future::pending().await;
                }
                Ok(())
            }));
        }
        Ok(())
    }
}

/// Three nodes and the links between them. For the `patient` ones, no node counts as lost for a
/// long time.
pub(crate) async fn linked(patient: &[NodeId]) -> (Cluster, BTreeMap<NodeId, Arc<Links>>) {
    let mut cluster = Cluster::planned(3, 1000);
    let mut all = BTreeMap::new();
    for id in cluster.members.keys().copied().collect::<Vec<_>>() {
        let links = Arc::new(Links::of(&cluster, id));
        let mut config = cluster.config(id);
        config.environment.network = links.network();
        if patient.contains(&id) {
            config.timing.node_timeout_ms = 60_000;
        }
        all.insert(id, links);
        cluster.start_with(config).await;
    }
    cluster.formed().await;
    (cluster, all)
}
