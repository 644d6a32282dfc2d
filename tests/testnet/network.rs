//! The network of nodes.

use std::{collections::BTreeMap, io, net::SocketAddr, sync::Arc};

use futures_util::future::BoxFuture;
use oncekey_raft::environment::{Accepted, Layered, Listener, Network, Stream, Tcp};
use parking_lot::Mutex;
use tokio::{io::duplex, sync::mpsc};

use crate::link::{BUFFER_BYTES, Link};

type Listeners = Mutex<BTreeMap<SocketAddr, mpsc::UnboundedSender<Accepted>>>;
type Relay = dyn Fn(&str, Link) -> io::Result<()> + Send + Sync;

/// Clones share their listeners.
#[derive(Clone)]
pub struct TestNetwork {
    /// `None` if the nodes listen on TCP ports.
    listeners: Option<Arc<Listeners>>,
    buffer_bytes: usize,
    relay: Option<Arc<Relay>>,
}

impl TestNetwork {
    /// For tests with paused time, which would run ahead while a real socket is waited for.
    pub fn in_memory(buffer_bytes: usize) -> Self {
        Self { listeners: Some(Arc::default()), buffer_bytes, relay: None }
    }

    /// For a node whose peers may use the real network.
    pub fn over_tcp() -> Self {
        Self { listeners: None, buffer_bytes: BUFFER_BYTES, relay: None }
    }

    /// Passes the address and the link of each outgoing connection to `relay`, which must start to
    /// carry it, or refuse it.
    pub fn with_relay(
        &self,
        relay: impl Fn(&str, Link) -> io::Result<()> + Send + Sync + 'static,
    ) -> Arc<dyn Network> {
        Arc::new(Self { relay: Some(Arc::new(relay)), ..self.clone() })
    }

    async fn connect_directly(&self, address: &str) -> io::Result<Box<dyn Stream>> {
        let Some(listeners) = &self.listeners else { return Tcp.connect(address).await };
        let address: SocketAddr = address.parse().map_err(io::Error::other)?;
        let refused = io::ErrorKind::ConnectionRefused;
        let listener = listeners.lock().get(&address).cloned().ok_or(refused)?;

        let (client, server) = duplex(self.buffer_bytes);
        listener.send((Box::new(Layered(server)), address)).map_err(|_| refused)?;
        Ok(Box::new(Layered(client)))
    }
}

impl Network for TestNetwork {
    fn bind(&self, mut address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        let Some(listeners) = &self.listeners else { return Tcp.bind(address) };
        Box::pin(async move {
            let mut listeners = listeners.lock();
            if address.port() == 0 {
                address.set_port(listeners.keys().map(SocketAddr::port).max().unwrap_or(0) + 1);
            }

            let (sender, backlog) = mpsc::unbounded_channel();
            listeners.insert(address, sender);
            Ok(Box::new(Port { address, backlog: backlog.into() }) as Box<dyn Listener>)
        })
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        Box::pin(async move {
            let server = self.connect_directly(address).await?;
            let Some(relay) = &self.relay else { return Ok(server) };
            let (client, link) = Link::to(server, self.buffer_bytes);
            relay(address, link)?;
            Ok(Box::new(Layered(client)) as Box<dyn Stream>)
        })
    }
}

struct Port {
    address: SocketAddr,
    backlog: tokio::sync::Mutex<mpsc::UnboundedReceiver<Accepted>>,
}

impl Listener for Port {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    fn accept(&self) -> BoxFuture<'_, io::Result<Accepted>> {
        Box::pin(async {
            self.backlog.lock().await.recv().await.ok_or(io::ErrorKind::NotConnected.into())
        })
    }
}
