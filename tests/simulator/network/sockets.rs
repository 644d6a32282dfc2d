//! The simulated network, as nodes and clients see it.

use std::{
    future::poll_fn,
    io,
    net::{Ipv4Addr, SocketAddr},
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use futures_util::future::BoxFuture;
use oncekey_client::http::{Dial, Dialing, NodeConnection};
use oncekey_raft::environment::{Accepted, Listener, Network, ReadHalf, Stream, WriteHalf};
use tokio::{
    io::{AsyncRead, AsyncWrite, Join, ReadBuf, join},
    time::sleep,
};

use super::{End, Host, SimNetwork, links::Path};
use crate::clock::{TICK, now};

/// Time after which Linux sends the first packet of a connection again. It doubles with each
/// attempt.
const CONNECT_AGAIN_AFTER: Duration = Duration::from_secs(1);
/// The clients stand for many users, so their connections come from this many addresses. At one
/// address, the largest uploads would use up the rate limit of all.
const CLIENT_ADDRESSES: u8 = 16;

/// The network of one host.
#[derive(Clone)]
pub(crate) struct Sockets {
    pub(super) network: SimNetwork,
    pub(super) host: Host,
}

impl SimNetwork {
    pub(crate) fn of(&self, host: Host) -> Sockets {
        Sockets { network: self.clone(), host }
    }
}

impl Sockets {
    async fn open(&self, address: &str) -> io::Result<Socket> {
        let parse = |(host, port): (_, &str)| Some((Host::named(host)?, port.parse().ok()?));
        let (to, port) = address.split_once(':').and_then(parse).ok_or(io::ErrorKind::NotFound)?;
        let path = Path { from: self.host, to, is_outgoing: true };
        let mut pause = CONNECT_AGAIN_AFTER;
        let (there, back) = loop {
            while self.network.state().links.is_held(path) {
                sleep(TICK).await;
            }
            if let Some(delays) = self.network.state().handshake(path) {
                break delays;
            }
            sleep(pause).await;
            pause *= 2;
        };
        sleep(there).await;
        let end = self.network.state().connect(path, port);
        let socket = end.map(|end| self.socket(end));
        sleep(back).await;
        socket.ok_or_else(|| io::ErrorKind::ConnectionRefused.into())
    }

    fn socket(&self, end: End) -> Socket {
        let network = || self.network.clone();
        Socket(join(Reader(network(), end), Writer(network(), end)))
    }
}

impl Network for Sockets {
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            self.network.state().listen(self.host, address.port())?;
            Ok(Box::new(SimListener { sockets: self.clone(), address }) as Box<dyn Listener>)
        })
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        Box::pin(async move { Ok(Box::new(self.open(address).await?) as Box<dyn Stream>) })
    }
}

impl Dial for Sockets {
    fn dial(&self, address: &str) -> Dialing {
        let (sockets, address) = (self.clone(), address.to_owned());
        Box::pin(
            async move { Ok(Box::new(sockets.open(&address).await?) as Box<dyn NodeConnection>) },
        )
    }
}

struct SimListener {
    sockets: Sockets,
    address: SocketAddr,
}

impl Listener for SimListener {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    fn accept(&self) -> BoxFuture<'_, io::Result<Accepted>> {
        let Sockets { network, host } = &self.sockets;
        Box::pin(async move {
            let accept =
                |cx: &mut Context<'_>| network.state().accept(cx, *host, self.address.port());
            let (end, from) = poll_fn(accept).await;
            let ip = match from {
                Host::Node(id) => Ipv4Addr::new(10, 0, 0, id.0.to_le_bytes()[0]),
                Host::Witness => Ipv4Addr::new(10, 0, 1, 1),
                Host::Clients => {
                    Ipv4Addr::new(10, 0, 2, end.connection.to_le_bytes()[0] % CLIENT_ADDRESSES)
                }
            };
            Ok((Box::new(self.sockets.socket(end)) as Box<dyn Stream>, (ip, 0).into()))
        })
    }
}

impl Drop for SimListener {
    fn drop(&mut self) {
        self.sockets.network.state().stop_listening(self.sockets.host, self.address.port());
    }
}

struct Socket(Join<Reader, Writer>);
struct Reader(SimNetwork, End);
struct Writer(SimNetwork, End);

impl Stream for Socket {
    fn into_halves(self: Box<Self>) -> (ReadHalf, WriteHalf) {
        let (reader, writer) = self.0.into_inner();
        (Box::new(reader), Box::new(writer))
    }
}

impl AsyncRead for Reader {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.0.state().pipe_from(self.1.other()) {
            Some(pipe) => pipe.read(cx, buffer),
            None => Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
        }
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.0.state().stop_reading(self.1);
    }
}

impl AsyncWrite for Writer {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = match self.0.state().pipe_from(self.1) {
            Some(pipe) => pipe.write(cx, bytes),
            None => Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
        };
        if let Poll::Ready(Ok(length)) = written {
            self.0.trace.add(now(), self.1.connection, &bytes[..length]);
        }
        written
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.state().stop_writing(self.1);
        Poll::Ready(Ok(()))
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.0.state().stop_writing(self.1);
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
