//! The real network, as opposed to the simulator's. Nodes and witnesses open their outgoing
//! connections with the same connector as the client library.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use oncekey_http::TcpConnector;
use oncekey_raft::environment::{Listener, Network, Stream, Tcp};

struct SystemNetwork(TcpConnector);

/// Returns the operating system's network. It keeps the last DNS answer for each name without a
/// time limit, so that nodes can reconnect while DNS is down.
pub(crate) fn system() -> Arc<dyn Network> {
    Arc::new(SystemNetwork(TcpConnector::new(Duration::MAX)))
}

impl Network for SystemNetwork {
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        Tcp.bind(address)
    }

    fn resolve<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move { self.0.resolve(address).await.map(drop) })
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        Box::pin(async move { Ok(Box::new(self.0.connect(address).await?) as Box<dyn Stream>) })
    }
}
