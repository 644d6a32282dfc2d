//! Links between nodes that can be blocked.

use std::{
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use futures_util::future::BoxFuture;
use oncekey_raft::environment::{Listener, Network, Stream, Tcp};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::watch,
};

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

impl Network for Links {
    fn bind(
        &self,
        address: SocketAddr,
        buffer_bytes: Option<u32>,
    ) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        Tcp.bind(address, buffer_bytes)
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        Box::pin(async move {
            let link = self.0.get(address).ok_or(io::ErrorKind::HostUnreachable)?;
            let (far_read, far_write) = TcpStream::connect(address).await?.into_split();
            let between = TcpListener::bind("127.0.0.1:0").await?;
            let near = Tcp.connect(&between.local_addr()?.to_string()).await?;
            let (near_read, near_write) = between.accept().await?.0.into_split();
            let max_bytes = Arc::clone(&link.packet_max_bytes);
            let was_stuck = Arc::clone(&link.was_stuck);
            let fits = move |length| {
                let fits = length <= max_bytes.load(Ordering::Relaxed);
                was_stuck.fetch_or(!fits, Ordering::Relaxed);
                fits
            };
            tokio::spawn(forward(near_read, far_write, link.outbound.subscribe(), fits.clone()));
            tokio::spawn(forward(far_read, near_write, link.inbound.subscribe(), fits));
            Ok(near)
        })
    }
}

/// Forwards bytes while the link is open.
async fn forward(
    mut from: impl AsyncReadExt + Unpin,
    mut to: impl AsyncWriteExt + Unpin,
    mut open: watch::Receiver<bool>,
    fits: impl Fn(usize) -> bool,
) -> io::Result<()> {
    let mut bytes = vec![0; 1 << 16];
    loop {
        let length = from.read(&mut bytes).await?;
        if length == 0 || open.wait_for(|open| *open).await.is_err() {
            return Ok(());
        }
        if !fits(length) {
            return std::future::pending().await;
        }
        to.write_all(&bytes[..length]).await?;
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
        config.environment.network = Arc::<Links>::clone(&links);
        if patient.contains(&id) {
            config.timing.node_timeout_ms = 60_000;
        }
        all.insert(id, links);
        cluster.start_with(config).await;
    }
    cluster.formed().await;
    (cluster, all)
}
