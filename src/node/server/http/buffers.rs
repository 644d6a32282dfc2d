//! Bounds the kernel's memory for connections whose bytes nobody pays for.
//!
//! TCP sends at most one buffer in each round trip, so small buffers would cost a distant backend
//! several round trips for each publish. We therefore let the kernel grow them, which it does only
//! as data flows. A client could use that to tie up megabytes, by sending many requests and reading
//! no response. The rate limits bound this for authenticated requests. If much other data flows, as
//! for health checks and refusals, the buffers are fixed at a small size.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use oncekey_raft::environment::Stream;
use oncekey_types::limits::HEAD_MAX_BYTES;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::limits::connections::Connection;

/// How many bytes of a connection may flow while nobody pays for them. They are enough for a TLS
/// handshake, the longest headers, and the beginning of a body.
const UNPAID_MAX_BYTES: usize = 2 * HEAD_MAX_BYTES;
/// The size of each buffer after that. Linux allocates twice this amount.
const BUFFER_BYTES: usize = 32 * 1024;

/// A connection whose buffers stop growing if it carries much data that nobody pays for.
pub(crate) struct BoundedStream {
    stream: Box<dyn Stream>,
    connection: Arc<Connection>,
    /// How many more such bytes may flow, or `None` once the buffers are fixed.
    bytes_left: Option<usize>,
}

impl BoundedStream {
    pub(crate) fn new(stream: Box<dyn Stream>, connection: Arc<Connection>) -> Self {
        Self { stream, connection, bytes_left: Some(UNPAID_MAX_BYTES) }
    }

    fn count(&mut self, bytes: usize) {
        let Some(bytes_left) = self.bytes_left else { return };
        if self.connection.is_paid_for() {
            return;
        }

        self.bytes_left = bytes_left.checked_sub(bytes);
        if self.bytes_left.is_none() {
            self.stream.limit_buffers(BUFFER_BYTES);
        }
    }
}

impl AsyncRead for BoundedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        self.count(buffer.filled().len() - before);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for BoundedStream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(context, slices))?;
        self.count(written);
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::{
        io::AsyncWriteExt as _,
        net::{TcpListener, TcpStream},
    };

    use super::*;
    use crate::limits::connections::{Connections, IpPrefix};

    /// How many bytes the kernel takes for a client that does not read, after its `requests`.
    async fn buffered_bytes(requests: fn(&Arc<Connection>)) -> usize {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, from) = listener.accept().await.unwrap();
        stream.writable().await.unwrap();

        let (connection, _) = Connections::new(1).open(IpPrefix::new(from.ip()), 1).unwrap();
        requests(&connection);
        let mut stream = BoundedStream::new(Box::new(stream), connection);

        let mut total = 0;
        while let Some(written) = stream.write(&[0; 16 * 1024]).now_or_never() {
            total += written.unwrap();
        }
        total
    }

    #[tokio::test]
    async fn only_an_authenticated_request_has_room_for_a_large_reply() {
        let authenticated = buffered_bytes(|connection| drop(connection.begin())).await;
        assert!(authenticated > 512 * 1024, "{authenticated} bytes");

        let unauthenticated = buffered_bytes(|_| {}).await;
        assert!(unauthenticated < 256 * 1024, "{unauthenticated} bytes");

        let free_after_authenticated = buffered_bytes(|connection| {
            drop(connection.begin());
            connection.note_unpaid();
        });
        let free_after_authenticated = free_after_authenticated.await;
        assert!(free_after_authenticated < 256 * 1024, "{free_after_authenticated} bytes");
    }
}
