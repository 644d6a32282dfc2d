//! Connections between nodes, and from clients.

use std::{io, net::SocketAddr};

use futures_util::future::BoxFuture;
use socket2::SockRef;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpSocket, TcpStream},
};

/// The length of the kernel's queue of connections that are not accepted yet.
const BACKLOG: u32 = 1024;

/// Opens and accepts connections. [`Tcp`] is the real network, and the simulator has its own.
pub trait Network: Send + Sync + 'static {
    /// Listens on `address`; port 0 means any free port.
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>>;

    /// Looks up the host of `address`, so that [`connect`](Self::connect) need not wait for DNS. A
    /// lookup has its own timeout, and goes on if the future is dropped.
    fn resolve<'a>(&'a self, _address: &'a str) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async { Ok(()) })
    }

    /// Connects to `address`, as `host:port`.
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Stream>>>;
}

/// A connection and the address that it comes from.
pub type Accepted = (Box<dyn Stream>, SocketAddr);

/// Accepts connections until it is dropped.
pub trait Listener: Send + Sync + 'static {
    /// The address on which it listens.
    ///
    /// # Errors
    ///
    /// Any error of the system.
    fn local_addr(&self) -> io::Result<SocketAddr>;

    /// The next connection. Cancel safe.
    fn accept(&self) -> BoxFuture<'_, io::Result<Accepted>>;
}

pub type ReadHalf = Box<dyn AsyncRead + Send + Unpin>;
pub type WriteHalf = Box<dyn AsyncWrite + Send + Unpin>;

/// A connection with the guarantees of TCP. What is written is sent at once.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static {
    /// Splits it into two halves that do not wait for each other.
    fn into_halves(self: Box<Self>) -> (ReadHalf, WriteHalf);

    /// Fixes the kernel's buffer for each direction at about `bytes`, if there is a kernel. By
    /// default, the buffers grow to megabytes while data flows quickly.
    fn limit_buffers(&self, _bytes: usize) {}
}

/// The machine's own TCP sockets. The server builds on this, and adds its own DNS lookups.
#[derive(Clone, Copy, Debug)]
pub struct Tcp;

impl Network for Tcp {
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            let socket = match address {
                SocketAddr::V4(_) => TcpSocket::new_v4(),
                SocketAddr::V6(_) => TcpSocket::new_v6(),
            }?;
            socket.set_reuseaddr(true)?;

            socket.bind(address)?;
            let listener = socket.listen(BACKLOG)?;
            Ok(Box::new(listener) as Box<dyn Listener>)
        })
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        Box::pin(async move { Ok(no_delay(TcpStream::connect(address).await?)) })
    }
}

impl Listener for TcpListener {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        TcpListener::local_addr(self)
    }

    fn accept(&self) -> BoxFuture<'_, io::Result<Accepted>> {
        Box::pin(async move {
            let (stream, from) = TcpListener::accept(self).await?;
            Ok((no_delay(stream), from))
        })
    }
}

/// Disables Nagle's algorithm: frames and replies are complete when they are written.
fn no_delay(stream: TcpStream) -> Box<dyn Stream> {
    let _ = stream.set_nodelay(true);
    Box::new(stream)
}

impl Stream for TcpStream {
    fn into_halves(self: Box<Self>) -> (ReadHalf, WriteHalf) {
        let (read, write) = self.into_split();
        (Box::new(read), Box::new(write))
    }

    fn limit_buffers(&self, bytes: usize) {
        // These calls fail only if the connection is already closed.
        let socket = SockRef::from(self);
        let _ = socket.set_recv_buffer_size(bytes);
        let _ = socket.set_send_buffer_size(bytes);
    }
}
