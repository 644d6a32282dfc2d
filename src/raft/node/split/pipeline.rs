//! Sends the parts of a round in order, several at a time.
//!
//! Nothing on the way guarantees that order: a part may be retried, and a small one may pass large ones in the queue of
//! the target's leader. The target refuses a part that comes too early. Then all parts that are not committed are sent
//! again. The first of them cannot overtake any, so each attempt makes progress.

use std::{collections::VecDeque, sync::Arc};

use futures_util::{StreamExt as _, stream::FuturesOrdered};
use oncekey_state_machine::{
    codec,
    command::Ingest,
    outcome::{Outcome, Refusal},
};
use oncekey_storage::failpoint;
use tokio::time::{Instant, sleep};

use super::pace::Pace;
use crate::environment::fault::BoxError;

/// Has the target `ingest` the parts that `read` makes in the size that it is given. Returns the outcome of the last
/// part, or of the first one that the target refuses permanently.
pub(super) async fn send<Read, Reply>(
    pace: &mut Pace,
    mut read: impl FnMut(usize) -> Read,
    mut ingest: impl FnMut(Arc<Ingest>) -> Reply,
) -> Result<Outcome, BoxError>
where
    Read: Future<Output = Result<Ingest, BoxError>>,
    Reply: Future<Output = Result<Outcome, BoxError>>,
{
    // These parts are read and not committed. The first of them are in flight, with one reply to come for each.
    let mut parts = VecDeque::<Arc<Ingest>>::new();
    let mut replies = FuturesOrdered::new();
    loop {
        let is_all_sent = parts.iter().take(replies.len()).any(|part| part.adopt.is_some());
        let pause = pace.pause(Instant::now()).filter(|_| !is_all_sent);
        let is_next_due = async {
            // A timer would round a pause of zero up to a millisecond.
            if let Some(pause) = pause.filter(|pause| !pause.is_zero()) {
                sleep(pause).await;
            }
        };
        let reply = tokio::select! {
            biased;
            Some(reply) = replies.next() => Some(reply?),
            () = is_next_due, if pause.is_some() => None,
        };
        match reply {
            None => {
                let began = Instant::now();
                if parts.len() == replies.len() {
                    let part = read(pace.part_bytes()).await?;
                    parts.push_back(Arc::new(part));
                }
                let part = Arc::clone(&parts[replies.len()]);
                pace.note_sent(codec::size(&*part), began);
                replies.push_back(ingest(part));
            }
            Some(Outcome::Refused(Refusal::SplitMoved)) if pace.may_have_overtaken() => {
                replies = FuturesOrdered::new();
                pace.abandon_parts();
            }
            Some(outcome @ Outcome::SplitAdvanced(_)) => {
                pace.note_committed(Instant::now());
                failpoint::AFTER_INGEST.reach();
                let committed = parts.pop_front();
                if committed.is_some_and(|part| part.adopt.is_some()) {
                    return Ok(outcome);
                }
            }
            Some(outcome) => return Ok(outcome),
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
        /// Holds up every seventh attempt, so that later ones overtake it. Refuses all parts from the offset `end` on.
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
            send(&mut Pace::default(), read, |part| self.ingest(part, end)).await.unwrap()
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
