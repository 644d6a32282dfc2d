//! Sends the parts of a round in order, several at a time.
//!
//! The parts may arrive out of order: a part may be retried, or share a frame with fetches. The
//! target refuses a part that comes too early, and we then resend all uncommitted parts
//! (go-back-N). The first of those has no earlier part to overtake, so each attempt makes progress.

use std::{collections::VecDeque, sync::Arc};

use futures_util::{StreamExt as _, TryFutureExt as _, stream::FuturesOrdered};
use oncekey_state_machine::{
    codec,
    command::Ingest,
    outcome::{Outcome, Refusal},
};
use oncekey_storage::failpoint;
use tokio::time::{Instant, sleep_until};

use crate::{environment::fault::BoxError, replication::window::Window};

/// A part in flight.
struct Sent {
    at: Instant,
    bytes: usize,
    /// Whether it was sent before an earlier part was committed.
    may_overtake: bool,
}

/// Sends all parts of a round. `read` produces the next part, given its size in bytes, and `ingest`
/// has the target commit a part. Returns the outcome of the last part, or of the first one that the
/// target refuses permanently.
pub(super) async fn send<Read, Reply>(
    window: &mut Window,
    mut read: impl FnMut(usize) -> Read,
    mut ingest: impl FnMut(Arc<Ingest>) -> Reply,
) -> Result<Outcome, BoxError>
where
    Read: Future<Output = Result<Ingest, BoxError>>,
    Reply: Future<Output = Result<Outcome, BoxError>>,
{
    // The parts that are read but not yet committed. The first `replies.len()` of them are in
    // flight, and the rest wait to be sent.
    let mut parts = VecDeque::<Arc<Ingest>>::new();
    let mut replies = FuturesOrdered::new();
    let mut bytes_in_flight = 0;
    let mut next_at = Instant::now();

    loop {
        // Only the last part of a round tells the target to adopt the users.
        let is_all_sent = parts.iter().take(replies.len()).any(|part| part.adopt.is_some());
        if !is_all_sent && parts.len() == replies.len() {
            parts.push_back(Arc::new(read(window.piece_bytes()).await?));
        }

        // The last part is usually small. It need not wait until there is room for a whole piece,
        // which would make the users of the round wait for one more round trip.
        let next = parts.get(replies.len()).map(|part| (Arc::clone(part), codec::size(&**part)));
        let next = next.filter(|(_, bytes)| window.has_room(bytes_in_flight, *bytes));
        let next_due = async move {
            // A timer would round a pause of zero up to a millisecond.
            if next_at > Instant::now() {
                sleep_until(next_at).await;
            }
            next
        };

        // Take the next reply, or send another part when the window allows it.
        let (outcome, sent): (Outcome, Sent) = tokio::select! {
            biased;
            Some(reply) = replies.next() => reply?,
            Some((part, bytes)) = next_due => {
                let at = Instant::now();
                let sent = Sent { at, bytes, may_overtake: !replies.is_empty() };
                bytes_in_flight += sent.bytes;
                next_at = at + window.pause_after(sent.bytes);
                replies.push_back(ingest(part).map_ok(|outcome| (outcome, sent)));
                continue;
            }
        };

        match outcome {
            // The part may have arrived too early, so resend it and all that follow it.
            Outcome::Refused(Refusal::SplitMoved) if sent.may_overtake => {
                replies = FuturesOrdered::new();
                bytes_in_flight = 0;
            }
            Outcome::SplitAdvanced(_) => {
                bytes_in_flight -= sent.bytes;
                window.note_reply(sent.bytes, sent.at.elapsed());
                failpoint::AFTER_INGEST.reach();
                let committed = parts.pop_front();
                if committed.is_some_and(|part| part.adopt.is_some()) {
                    return Ok(outcome);
                }
            }
            _ => return Ok(outcome),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, future::ready, time::Duration};

    use oncekey_state_machine::{
        ClusterVersion, Ownership,
        command::{Inherited, RawRecord},
    };
    use oncekey_types::{HashRange, LogIndex, TimestampMs};
    use tokio::time::sleep;

    use super::*;

    const PARTS: u64 = 50;
    const ONE_WAY: Duration = Duration::from_millis(50);
    const REFUSED: Outcome = Outcome::Refused(Refusal::SplitMoved);

    /// A part with one record.
    fn part(offset: u64, bytes: usize) -> Ingest {
        let inherited = Inherited {
            time: TimestampMs(0),
            version: ClusterVersion::SUPPORTED,
            origin: Default::default(),
            is_used: true,
        };
        Ingest {
            range: HashRange::ALL,
            index: LogIndex(1),
            offset,
            records: vec![RawRecord { key: Vec::new(), value: vec![0; bytes] }],
            retries: Vec::new(),
            queued_for_tlog: Vec::new(),
            adopt: (offset + 1 == PARTS).then_some(inherited),
        }
    }

    #[derive(Default)]
    struct Target {
        /// The offset of the next part.
        offset: Cell<u64>,
        attempts: Cell<u32>,
        refusals: Cell<u32>,
    }

    impl Target {
        /// Holds up every seventh attempt, so that later ones overtake it. Refuses all parts from
        /// the offset `end` on.
        async fn ingest(&self, part: Arc<Ingest>, end: u64) -> Result<Outcome, BoxError> {
            self.attempts.set(self.attempts.get() + 1);
            sleep(if self.attempts.get() % 7 == 6 { 3 * ONE_WAY } else { ONE_WAY }).await;
            let is_accepted = part.offset <= self.offset.get() && part.offset < end;
            if is_accepted {
                self.offset.set(self.offset.get().max(part.offset + 1));
            } else {
                self.refusals.set(self.refusals.get() + 1);
            }
            sleep(ONE_WAY).await;
            Ok(if is_accepted { Outcome::SplitAdvanced(Ownership::default()) } else { REFUSED })
        }

        async fn receive(&self, end: u64) -> Outcome {
            let mut offsets = 0..PARTS;
            let read = |bytes| ready(Ok(part(offsets.next().unwrap(), bytes)));
            send(&mut Window::between(16 << 10, 1 << 20), read, |part| self.ingest(part, end))
                .await
                .unwrap()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn all_parts_arrive_although_some_overtake_others() {
        let target = Target::default();
        assert_ne!(target.receive(PARTS).await, REFUSED);
        assert_eq!(target.offset.get(), PARTS);
        assert!(target.refusals.get() > 0, "no part has overtaken another one");
    }

    #[tokio::test(start_paused = true)]
    async fn a_part_that_is_refused_in_its_turn_ends_the_round() {
        let target = Target::default();
        assert_eq!(target.receive(20).await, REFUSED);
        assert_eq!(target.offset.get(), 20);
    }
}
