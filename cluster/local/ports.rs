//! Ports of 127.0.0.1, reserved as long as their [`Port`] lives, even while the node that uses one
//! is down.
//!
//! A reservation is a socket that is bound with `SO_REUSEADDR` but never listens. On Linux, a node
//! can still bind the same address and listen, but the kernel does not assign the port to anyone
//! who asks for an ephemeral one. On other systems we close the socket at once, so another program
//! can take the port.

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Context, Result};
use tokio::net::TcpSocket;

/// A reserved port of 127.0.0.1.
#[derive(Debug)]
pub struct Port {
    address: SocketAddr,
    _hold: Option<TcpSocket>,
}

impl Port {
    /// Reserves a port that is free on every address of this machine, so that a node can also
    /// listen on 0.0.0.0.
    ///
    /// # Errors
    ///
    /// Fails if no port is free.
    pub fn any() -> Result<Self> {
        Self::reserve(Ipv4Addr::UNSPECIFIED, 0).context("this machine has no free port")
    }

    /// Reserves the given `port`.
    ///
    /// # Errors
    ///
    /// Fails if the port cannot be bound, usually because another program listens on it.
    pub fn exactly(port: u16) -> Result<Self> {
        Self::reserve(Ipv4Addr::LOCALHOST, port).with_context(|| {
            format!(
                "port {port} of 127.0.0.1 is in use; stop the program that uses it, or start a \
                 cluster in a new folder with another base port"
            )
        })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    fn reserve(ip: Ipv4Addr, port: u16) -> Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind((ip, port).into())?;
        let address = (Ipv4Addr::LOCALHOST, socket.local_addr()?.port()).into();
        Ok(Self { address, _hold: cfg!(target_os = "linux").then_some(socket) })
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_reserved_port_can_be_listened_on_again_and_again() {
        let port = Port::any().unwrap();
        for _ in 0..3 {
            drop(TcpListener::bind(port.address()).unwrap());
        }
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn a_port_in_use_on_another_address_is_not_chosen() {
        let bind_elsewhere = |_| {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind(([127, 0, 0, 2], 0).into()).unwrap();
            socket
        };
        let sockets = Vec::from_iter((0..200).map(bind_elsewhere));
        let in_use =
            Vec::from_iter(sockets.iter().map(|socket| socket.local_addr().unwrap().port()));
        for _ in 0..2000 {
            assert!(!in_use.contains(&Port::any().unwrap().address().port()));
        }
    }

    #[test]
    fn a_port_that_somebody_listens_on_is_refused() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let error = Port::exactly(listener.local_addr().unwrap().port()).unwrap_err();
        assert!(error.to_string().contains("is in use"), "{error}");
    }
}
