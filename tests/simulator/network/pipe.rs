//! One direction of a TCP connection.
//!
//! Bytes arrive in order, so a lost packet delays all that follow it. Over a cut link TCP tries
//! again after pauses that double, so a connection stays silent for a while after the link is
//! repaired. There is no slow start, and a loss does not lower the rate.

use std::{
    collections::VecDeque,
    io,
    task::{Context, Poll, Waker},
    time::Duration,
};

use bytes::{Buf as _, Bytes, BytesMut};
use tokio::io::ReadBuf;

use super::links::{Links, Path};

/// Bytes that may be written and not read yet, which is about what Linux allows.
const WINDOW_BYTES: usize = 4 << 20;
pub(super) const PACKET_BYTES: usize = 1448;
/// With so many packets on their way, the receiver reports a loss before the sender's timer
/// expires.
const FAST_RETRANSMIT_PACKETS: usize = 4;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Close {
    Finish,
    Reset,
}

enum Segment {
    Data(Bytes),
    Close(Close),
}

pub(super) struct Pipe {
    pub(super) path: Path,
    /// The number of its connection.
    connection: u64,
    unsent: BytesMut,
    /// Is sent after the last byte.
    closing: Option<Close>,
    /// What is on its way, and when it arrives.
    flying: VecDeque<(Duration, Segment)>,
    arrived: BytesMut,
    pub(super) closed: Option<Close>,
    /// Bytes that were written and not read.
    held: usize,
    /// When the sender tries again, and the pause before that.
    retry: Option<(Duration, Duration)>,
    /// Since when the sender has waited for an acknowledgement that cannot come.
    unacknowledged: Option<Duration>,
    /// Whether a packet never gets through again, as when a firewall has forgotten the connection.
    pub(super) hangs: bool,
    pub(super) has_writer: bool,
    pub(super) has_reader: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl Pipe {
    pub(super) fn new(path: Path, connection: u64) -> Self {
        Self {
            path,
            connection,
            unsent: BytesMut::new(),
            closing: None,
            flying: VecDeque::new(),
            arrived: BytesMut::new(),
            closed: None,
            held: 0,
            retry: None,
            unacknowledged: None,
            hangs: false,
            has_writer: true,
            has_reader: true,
            reader: None,
            writer: None,
        }
    }

    pub(super) fn write(&mut self, cx: &Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if !self.has_writer {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        if self.held == WINDOW_BYTES {
            self.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let length = bytes.len().min(WINDOW_BYTES - self.held);
        self.unsent.extend_from_slice(&bytes[..length]);
        self.held += length;
        Poll::Ready(Ok(length))
    }

    pub(super) fn read(&mut self, cx: &Context<'_>, to: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.arrived.is_empty() {
            return match self.closed {
                Some(Close::Finish) => Poll::Ready(Ok(())),
                Some(Close::Reset) => Poll::Ready(Err(io::ErrorKind::ConnectionReset.into())),
                None => {
                    self.reader = Some(cx.waker().clone());
                    Poll::Pending
                }
            };
        }
        let length = self.arrived.len().min(to.remaining());
        to.put_slice(&self.arrived[..length]);
        self.consume(length);
        Poll::Ready(Ok(()))
    }

    fn consume(&mut self, length: usize) {
        self.arrived.advance(length);
        self.held -= length;
        self.writer.take().into_iter().for_each(Waker::wake);
    }

    /// Ends the stream after what was written.
    pub(super) fn finish(&mut self) {
        if std::mem::take(&mut self.has_writer) {
            self.closing = Some(Close::Finish);
        }
    }

    /// Tells the reader that the writer's host does not know the connection.
    pub(super) fn reset(&mut self) {
        self.closing = Some(Close::Reset);
    }

    /// Forgets what was not sent, and lets every later write fail.
    pub(super) fn abandon(&mut self) {
        self.held -= self.unsent.split().len();
        (self.closing, self.has_writer) = (None, false);
        self.writer.take().into_iter().for_each(Waker::wake);
    }

    pub(super) fn wants_to_send(&self, now: Duration) -> bool {
        self.has_unsent() && self.retry.is_none_or(|(at, _)| at <= now)
    }

    fn has_unsent(&self) -> bool {
        !self.hangs && (!self.unsent.is_empty() || self.closing.is_some())
    }

    pub(super) fn is_idle(&self) -> bool {
        !self.has_unsent() && self.flying.is_empty()
    }

    /// Sends at most `share` bytes, if the link lets it.
    pub(super) fn send(&mut self, links: &mut Links, now: Duration, share: usize) {
        let path = self.path;
        if links.is_held(path) {
            return;
        }
        let timeout = links.retransmit_after(path);
        // If only the way back is cut, bytes arrive until the sender misses their acknowledgement.
        self.unacknowledged = links.is_cut(path.back()).then(|| self.unacknowledged.unwrap_or(now));
        let is_overdue = self.unacknowledged.is_some_and(|since| now >= since + timeout);
        let packet_bytes = self.unsent.len().min(PACKET_BYTES);
        let is_too_large = links.is_too_large(path, self.connection, packet_bytes);
        if links.is_cut(path) || is_overdue || is_too_large {
            let pause = self.retry.map_or(timeout, |(_, pause)| 2 * pause);
            self.retry = Some((now + pause, pause));
            return;
        }
        self.retry = None;
        let bytes = self.unsent.split_to(self.unsent.len().min(share)).freeze();
        let packets = bytes.len().div_ceil(PACKET_BYTES).max(1);
        let mut arrives = now + links.delay(path);
        if links.loses(path, packets) {
            let is_noticed = packets + self.unsent.len() / PACKET_BYTES >= FAST_RETRANSMIT_PACKETS;
            arrives += if is_noticed { links.round_trip(path) } else { timeout };
        }
        if !bytes.is_empty() {
            self.flying.push_back((arrives, Segment::Data(bytes)));
        }
        if let Some(close) = self.closing.take_if(|_| self.unsent.is_empty()) {
            self.flying.push_back((arrives, Segment::Close(close)));
        }
    }

    /// Delivers what has arrived by `now`. Returns whether there were bytes that nobody will read.
    pub(super) fn deliver(&mut self, now: Duration) -> bool {
        while self.flying.front().is_some_and(|(arrives, _)| *arrives <= now)
            && let Some((_, segment)) = self.flying.pop_front()
        {
            match segment {
                Segment::Data(bytes) => self.arrived.extend_from_slice(&bytes),
                Segment::Close(close) => self.closed = Some(close),
            }
            self.reader.take().into_iter().for_each(Waker::wake);
        }
        let is_unread = !self.has_reader && !self.arrived.is_empty();
        if is_unread {
            self.consume(self.arrived.len());
        }
        is_unread
    }
}
