//! Congestion control for snapshots and splits: how many of their bytes may be in flight.
//!
//! With too few bytes in flight, a long link is mostly idle. With too many, they queue up in
//! network buffers and delay the fetches of clients. So, as in TCP Vegas, the window grows while
//! replies come almost as fast as on an idle link, and shrinks when they are late. It settles at
//! what the link delivers in one round trip plus a short delay.

use std::time::Duration;

use oncekey_storage::threshold::Threshold;

/// Enough for 100 MB/s at a round trip of 150 ms. The sender holds this much in memory.
pub(crate) static WINDOW_MAX_BYTES: Threshold =
    Threshold::new("snapshot window bytes", 16 << 20).lowered_to(PIECE_MAX_BYTES);
pub(crate) const WINDOW_MIN_BYTES: usize = 16 << 10;
/// The most that one reply carries.
pub(crate) const PIECE_MAX_BYTES: usize = 256 << 10;
/// A window is sent as this many *pieces*, each with its own request and reply, so that its size
/// can change in small steps.
const PIECES: usize = 8;
/// How much the transfer may delay other replies. A quarter of a round trip is added, for the
/// jitter of long links.
const DELAY_MAX: Duration = Duration::from_millis(25);

pub(crate) struct Window {
    bytes: usize,
    /// The smallest window has two pieces.
    min_bytes: usize,
    max_bytes: usize,
    /// The base round trip: how long a reply takes when this transfer causes no queueing.
    unloaded: Duration,
    /// The bytes that have come late since the last piece that was on time.
    late_bytes: usize,
    /// Whether the window still doubles with each round trip, as in TCP's slow start. That ends
    /// with the first reply that is noticeably slower than the base round trip.
    is_slow_start: bool,
}

impl Window {
    pub(crate) fn between(min_bytes: usize, max_bytes: usize) -> Self {
        Self {
            bytes: min_bytes,
            min_bytes,
            max_bytes,
            unloaded: Duration::ZERO,
            late_bytes: 0,
            is_slow_start: true,
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// About how many bytes arrive in `time`.
    pub(crate) fn bytes_in(&self, time: Duration) -> usize {
        let bytes = self.bytes as u128 * time.as_micros() / self.aim().as_micros();
        usize::try_from(bytes).unwrap_or(usize::MAX)
    }

    /// The time for a reply at which the window neither grows nor shrinks.
    fn aim(&self) -> Duration {
        self.unloaded + self.unloaded / 4 + DELAY_MAX
    }

    /// How long to pause after sending a piece of `length` bytes, so that a window is spread over
    /// one round trip. Once replies arrive, they pace the sender. But at the start there are none,
    /// and sending a whole window at once would fill the network's buffers.
    pub(crate) fn pause_after(&self, length: usize) -> Duration {
        self.unloaded.mul_f64(length.min(self.bytes) as f64 / self.bytes as f64)
    }

    /// The length of the next piece to ask for, if there is room for one beside the bytes
    /// `in_flight`.
    pub(crate) fn next_piece(&self, in_flight: usize) -> Option<usize> {
        let length = self.piece_bytes();
        self.has_room(in_flight, length).then_some(length)
    }

    /// The length that a piece should have.
    pub(crate) fn piece_bytes(&self) -> usize {
        (self.bytes / PIECES).clamp(self.min_bytes / 2, PIECE_MAX_BYTES)
    }

    /// Whether a piece of this `length` may join the bytes `in_flight`. One that is longer than it
    /// should be needs no more room than the others, so that it is sent eventually.
    pub(crate) fn has_room(&self, in_flight: usize, length: usize) -> bool {
        in_flight + length.min(self.piece_bytes()) <= self.bytes
    }

    /// Adjusts the window after a piece of `length` bytes has arrived. `took` is the time since it
    /// was requested.
    pub(crate) fn note_reply(&mut self, length: usize, took: Duration) {
        // The smallest window causes no queueing. Any delay then comes from a longer route or from
        // other traffic, so it becomes the new base round trip.
        let is_smallest = self.bytes == self.min_bytes;
        self.unloaded = if is_smallest { took } else { self.unloaded.min(took) };
        let aim = self.aim();
        self.is_slow_start &= took <= self.unloaded + self.unloaded / 4;

        // Shrink only after a whole window of pieces was late. A full buffer delays every piece,
        // whereas a busy machine or a lost packet delays only some, and must not slow the transfer
        // down.
        self.late_bytes = if took > aim { self.late_bytes.saturating_add(length) } else { 0 };
        if (1..self.bytes).contains(&self.late_bytes) {
            return;
        }

        // Each piece scales only its own share of the window, by `aim / took`. So the window at
        // most doubles or halves in one round trip.
        let share = length as u128 * aim.as_micros() / took.as_micros().max(1);
        let share = usize::try_from(share).unwrap_or(usize::MAX).clamp(length / 2, length * 2);
        let share = if self.is_slow_start { length * 2 } else { share };
        let bytes = (self.bytes + share).saturating_sub(length);
        self.bytes = bytes.clamp(self.min_bytes, self.max_bytes);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    /// Transfers for a minute over a link of `rate` bytes a second that buffers everything. Returns
    /// the percentage of the rate that was used, and the longest time that a small reply would have
    /// waited in the buffer.
    fn transfer(window: &mut Window, rate: u32, round_trip_ms: u64) -> (usize, Duration) {
        let one_way = Duration::from_millis(round_trip_ms) / 2;
        let mut now = Duration::ZERO;
        let mut free_at = Duration::ZERO;
        let mut longest = Duration::ZERO;
        let mut pieces = VecDeque::new();
        let mut in_flight = 0;
        let mut received = 0;
        while now < MINUTE {
            while let Some(length) = window.next_piece(in_flight) {
                let sending = Duration::from_secs(length as u64) / rate;
                free_at = free_at.max(now + one_way) + sending;
                longest = longest.max(free_at - now - one_way);
                pieces.push_back((length, now, free_at + one_way));
                in_flight += length;
            }
            let (length, asked, arrived) = pieces.pop_front().unwrap();
            now = arrived;
            in_flight -= length;
            received += length;
            window.note_reply(length, arrived - asked);
        }
        (received * 100 / 60 / rate as usize, longest)
    }

    #[test]
    fn a_transfer_fills_the_link_and_delays_other_replies_little() {
        for (rate, round_trip_ms, delay_ms) in [
            (100_000_000, 1, 60),
            (50_000_000, 150, 120),
            (10_000_000, 300, 180),
            (1_000_000, 150, 120),
            (1_000_000, 1, 70),
            (100_000, 150, 300),
        ] {
            let (used, delay) = transfer(
                &mut Window::between(WINDOW_MIN_BYTES, WINDOW_MAX_BYTES.get()),
                rate,
                round_trip_ms,
            );
            let link = format!("{rate} B/s, {round_trip_ms} ms: {used} % used, {delay:?} of delay");
            assert!(used >= 88 && delay <= Duration::from_millis(delay_ms), "{link}");
        }
    }

    #[test]
    fn pieces_that_are_late_now_and_then_do_not_shrink_the_window() {
        let mut window = Window::between(WINDOW_MIN_BYTES, WINDOW_MAX_BYTES.get());
        for piece in 0..1000 {
            let took = Duration::from_millis(if piece % 4 == 3 { 900 } else { 150 });
            window.note_reply(window.next_piece(0).unwrap(), took);
            assert!(piece < 500 || window.bytes == WINDOW_MAX_BYTES.get(), "{}", window.bytes);
        }
    }

    #[test]
    fn a_transfer_fills_a_link_that_has_become_longer() {
        let mut window = Window::between(WINDOW_MIN_BYTES, WINDOW_MAX_BYTES.get());
        transfer(&mut window, 10_000_000, 10);
        let (used, _) = transfer(&mut window, 10_000_000, 150);
        assert!(used >= 85, "{used} %");
    }
}
