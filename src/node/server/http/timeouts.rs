//! Timeouts for clients that send a header slowly, do not read, or do not stop sending.
//!
//! The connection is closed if a header takes too long, measured from its first byte, or if a write
//! blocks for too long. After the last response, the node keeps reading for a moment (a lingering
//! close). If it closed with unread bytes, the kernel would reset the connection, and the client
//! could lose the response.

use std::{
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Instant, Sleep, sleep, sleep_until},
};

/// The timeout of a body or a response starts again after this many bytes. So a slow link can
/// transfer any size, but a client that trickles single bytes loses its connection.
pub(crate) const PROGRESS_BYTES: usize = 8 * 1024;

/// How long the node keeps reading after the last response.
const LINGER: Duration = Duration::from_secs(2);

/// Tells a [`TimedStream`] whether a request is being served. The stream sees only bytes, and needs
/// this to know whether they belong to a header.
///
/// The counter is incremented when a request's header is complete, and again when its response is
/// ready. So it is odd while a request is served, and even while the next header is awaited.
#[derive(Clone, Default)]
pub(crate) struct RequestCount(Arc<AtomicUsize>);

impl RequestCount {
    pub(crate) fn begun_or_ended(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

/// An extension of a response, which lets the client pause for this long while it reads.
#[derive(Clone, Copy)]
pub(crate) struct PauseAllowed(pub(crate) Duration);

/// Tells a [`TimedStream`] whether the response that it is sending has [`PauseAllowed`].
pub(crate) type CurrentPause = Arc<Mutex<Option<PauseAllowed>>>;

/// How long a client may take.
#[derive(Clone, Copy)]
pub(crate) struct Timeouts {
    /// The time for each step: to complete a handshake, to send a header (from its first byte), to
    /// send a body that is discarded, or to read [`PROGRESS_BYTES`] of a response.
    pub(crate) io: Duration,
    /// The time between a response and the next request.
    pub(crate) idle: Duration,
}

/// A connection that ends when its client is too slow. hyper's own timeout for headers also runs
/// while a connection is idle, so it cannot be short for headers and long for idle connections.
pub(crate) struct TimedStream<S> {
    stream: S,
    requests: RequestCount,
    limit: Duration,
    pub(crate) pause: CurrentPause,
    header: Option<Header>,
    /// The timer for sending. It starts when a write blocks, and is cleared when everything is
    /// flushed or another [`PROGRESS_BYTES`] are sent.
    timeout: Option<Pin<Box<Sleep>>>,
    /// The bytes written since progress last cleared the timer for sending.
    written: usize,
    /// The timer of the lingering close. It starts once our side of the connection is shut down.
    lingering: Option<Pin<Box<Sleep>>>,
}

/// A request header that is still arriving.
struct Header {
    /// The value of [`RequestCount`] when the header began.
    after: usize,
    began: Instant,
    timeout: Option<Pin<Box<Sleep>>>,
}

impl<S> TimedStream<S> {
    /// Wraps a new connection. The timeout for its first header starts now, not at the first byte.
    pub(crate) fn new(stream: S, requests: RequestCount, limit: Duration) -> Self {
        let header = Some(Header { after: 0, began: Instant::now(), timeout: None });
        Self {
            stream,
            requests,
            limit,
            pause: Arc::default(),
            header,
            timeout: None,
            written: 0,
            lingering: None,
        }
    }

    /// Tracks the current header after a read, and returns whether it has timed out. `bytes` is the
    /// number of bytes read, or zero if the read is pending.
    fn is_header_late(&mut self, bytes: usize, cx: &mut Context<'_>) -> bool {
        // If the counter has moved, the header that we were timing is complete.
        let requests = self.requests.0.load(Ordering::Relaxed);
        self.header.take_if(|header| header.after != requests);

        // Bytes that arrive between two requests belong to a header.
        if bytes > 0 && requests.is_multiple_of(2) {
            let new = || Header { after: requests, began: Instant::now(), timeout: None };
            self.header.get_or_insert_with(new);
        }

        // The timer is needed only while we wait for more of the header.
        let Some(header) = self.header.as_mut().filter(|_| bytes == 0) else { return false };
        let ends = header.began + self.limit;
        let timeout = header.timeout.get_or_insert_with(|| Box::pin(sleep_until(ends)));
        timeout.as_mut().poll(cx).is_ready()
    }

    /// Clears the timer for sending whenever another [`PROGRESS_BYTES`] have been written.
    fn note_progress(&mut self, written: &Poll<io::Result<usize>>) {
        if let Poll::Ready(Ok(bytes)) = written {
            self.written += bytes;
        }
        if self.written >= PROGRESS_BYTES {
            self.written = 0;
            self.timeout = None;
        }
    }

    /// Passes `polled` on, or fails if the write has been waiting for longer than the timeout for
    /// sending.
    fn or_timeout<T>(
        &mut self,
        polled: Poll<io::Result<T>>,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<T>> {
        if polled.is_ready() {
            return polled;
        }

        let limit = self.pause.lock().map_or(self.limit, |PauseAllowed(pause)| pause);
        let timeout = self.timeout.get_or_insert_with(|| Box::pin(sleep(limit)));
        ready!(timeout.as_mut().poll(cx));
        Poll::Ready(Err(io::Error::new(
            io::ErrorKind::TimedOut,
            "the client does not read the response",
        )))
    }
}

impl<S: AsyncRead + Unpin> TimedStream<S> {
    /// Reads until the client has closed its side too, or [`LINGER`] has passed.
    fn poll_linger(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let ends = self.lingering.get_or_insert_with(|| Box::pin(sleep(LINGER)));
        let mut bytes = [0; 4096];
        while ends.as_mut().poll(cx).is_pending() {
            let mut buffer = ReadBuf::new(&mut bytes);
            let read = ready!(Pin::new(&mut self.stream).poll_read(cx, &mut buffer));
            if read.is_err() || buffer.filled().is_empty() {
                break;
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for TimedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, buffer);
        let bytes = buffer.filled().len() - before;

        let is_late = (bytes > 0 || read.is_pending()) && self.is_header_late(bytes, cx);
        // To end the connection, return an empty read, which hyper takes for the end of the stream.
        if is_late { Poll::Ready(Ok(())) } else { read }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for TimedStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.note_progress(&written);
        self.or_timeout(written, cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.note_progress(&written);
        self.or_timeout(written, cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        if matches!(flushed, Poll::Ready(Ok(()))) {
            self.timeout = None;
        }
        self.or_timeout(flushed, cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.lingering.is_none() {
            let shut = Pin::new(&mut self.stream).poll_shutdown(cx);
            ready!(self.or_timeout(shut, cx))?;
        }
        self.poll_linger(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    const LIMIT: Duration = Duration::from_secs(30);

    fn timeouts<S>(stream: S) -> TimedStream<S> {
        TimedStream::new(stream, RequestCount::default(), LIMIT)
    }

    #[tokio::test(start_paused = true)]
    async fn the_reader_of_a_backup_may_pause_for_longer() {
        let (ours, _theirs) = duplex(8);
        let mut stream = timeouts(ours);
        *stream.pause.lock() = Some(PauseAllowed(10 * LIMIT));

        let began = Instant::now();
        stream.write_all(&[0; 9]).await.unwrap_err();
        assert_eq!(began.elapsed(), 10 * LIMIT);
    }

    #[tokio::test(start_paused = true)]
    async fn a_header_has_a_timeout_from_its_first_byte_and_an_idle_connection_has_none() {
        let (ours, mut theirs) = duplex(8);
        let requests = RequestCount::default();
        let mut stream = TimedStream::new(ours, requests.clone(), LIMIT);
        theirs.write_all(b"head").await.unwrap();
        stream.read_exact(&mut [0; 4]).await.unwrap();
        requests.begun_or_ended();
        theirs.write_all(b"body").await.unwrap();
        stream.read_exact(&mut [0; 4]).await.unwrap();
        requests.begun_or_ended();

        let began = Instant::now();
        let client = async {
            tokio::time::sleep(10 * LIMIT).await;
            theirs.write_all(b"he").await.unwrap();
            tokio::time::sleep(LIMIT / 2).await;
            theirs.write_all(b"a").await.unwrap();
            theirs
        };
        let mut bytes = Vec::new();
        let (read, _client) = tokio::join!(stream.read_to_end(&mut bytes), client);
        assert_eq!((read.unwrap(), began.elapsed()), (3, 11 * LIMIT));

        let (ours, _theirs) = duplex(8);
        let began = Instant::now();
        assert_eq!(timeouts(ours).read(&mut [0; 4]).await.unwrap(), 0);
        assert_eq!(began.elapsed(), LIMIT, "the first header");
    }

    #[tokio::test(start_paused = true)]
    async fn a_reader_who_takes_a_byte_now_and_then_is_given_up_as_well() {
        let (ours, mut theirs) = duplex(8);
        let mut stream = timeouts(ours);
        tokio::spawn(async move {
            while theirs.read_u8().await.is_ok() {
                tokio::time::sleep(LIMIT / 2).await;
            }
        });
        let began = tokio::time::Instant::now();
        let error = stream.write_all(&[7; 64]).await.unwrap_err();
        assert_eq!((error.kind(), began.elapsed()), (io::ErrorKind::TimedOut, LIMIT));
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_reader_gets_a_response_of_any_size() {
        let (ours, mut theirs) = duplex(1024);
        tokio::spawn(async move {
            while theirs.read_exact(&mut [0; 1024]).await.is_ok() {
                sleep(LIMIT / 10).await;
            }
        });
        timeouts(ours).write_all(&vec![7; 10 * PROGRESS_BYTES]).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn after_the_last_response_a_client_is_read_until_it_closes_or_for_a_moment() {
        let (ours, mut theirs) = duplex(8);
        let mut stream = timeouts(ours);
        let client = tokio::spawn(async move {
            theirs.write_all(&[7; 1000]).await.unwrap();
            theirs
        });
        let began = tokio::time::Instant::now();
        stream.shutdown().await.unwrap();
        assert_eq!(began.elapsed(), LINGER, "the client has not closed its side");
        drop(client.await.unwrap());

        let (ours, theirs) = duplex(8);
        drop(theirs);
        let began = tokio::time::Instant::now();
        timeouts(ours).shutdown().await.unwrap();
        assert_eq!(began.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_without_pending_writes_has_no_timeout() {
        let (ours, mut theirs) = duplex(8);
        let mut stream = timeouts(ours);
        for _ in 0..3 {
            stream.write_all(&[7; 8]).await.unwrap();
            stream.flush().await.unwrap();
            tokio::time::sleep(2 * LIMIT).await;
            theirs.read_exact(&mut [0; 8]).await.unwrap();
        }
    }
}
