//! The outcomes of forwarded commands, on their way back to the node that has sent them.
//!
//! The size of the reply cannot be known in advance: a fetch of a hundred bytes can return half a
//! megabyte. So the replying node measures the outcomes, and leaves out those that do not fit into
//! one message. For such a command the caller gets [`LeaderError::Unknown`] and retries. Fetches
//! are idempotent, so the retry returns the same keys.

use bytes::Bytes;
use oncekey_state_machine::{codec, outcome::Outcome};
use oncekey_types::{LogIndex, limits};
use serde::{Deserialize, Serialize};

use crate::{environment::Blocking, group::error::LeaderError, transport::wire};

/// Maximum length of the outcomes in a reply. The rest of the message is for the index and for one
/// byte per command.
const OUTCOMES_MAX_BYTES: usize = limits::MESSAGE_MAX_BYTES - 2 * limits::BATCH_COMMANDS_MAX;
/// A reply with more prekeys than this is encoded on a blocking thread. A full frame of fetches for
/// users with two devices stays within the limit.
const INLINE_PREKEYS_MAX: usize = 256;
/// A reply with more bytes than this is decoded on a blocking thread.
const INLINE_MAX_BYTES: usize = 256 * 1024;

/// The outcome of each command, unless it did not fit, and the index of their entry.
pub(crate) type Forwarded = (Vec<Option<Outcome>>, LogIndex);

/// The outcomes are encoded separately from the frame, so that a large reply can be encoded and
/// decoded on blocking threads. On a thread of the async runtime, that work would delay heartbeats.
#[derive(Serialize, Deserialize)]
pub(crate) struct Outcomes {
    /// An encoded `Vec<Option<Outcome>>` with one item for each command. An item is `None` if the
    /// outcome did not fit.
    outcomes: Bytes,
    index: LogIndex,
}

impl Outcomes {
    /// Like [`Self::new`], but encodes a large reply on a blocking thread. Returns `None` if that
    /// thread has panicked.
    pub(crate) async fn encode(
        outcomes: Vec<Outcome>,
        index: LogIndex,
        blocking: &Blocking,
    ) -> Option<Self> {
        let prekeys = outcomes.iter().map(|outcome| match outcome {
            Outcome::Fetched(fetched) => {
                fetched.bundles.iter().map(|bundle| 1 + bundle.one_time_prekeys.len()).sum()
            }
            _ => 0,
        });

        if prekeys.sum::<usize>() <= INLINE_PREKEYS_MAX {
            return Some(Self::new(&outcomes, index));
        }
        blocking.compute(move || Self::new(&outcomes, index)).await.ok()
    }

    /// Encodes as many `outcomes` of the log entry `index` as fit into one message.
    pub(crate) fn new(outcomes: &[Outcome], index: LogIndex) -> Self {
        let mut room = OUTCOMES_MAX_BYTES;
        let fit = |outcome| {
            room = room.checked_sub(codec::size(outcome))?;
            Some(outcome)
        };
        let fitting: Vec<_> = outcomes.iter().map(fit).collect();

        let mut bytes = Vec::with_capacity(OUTCOMES_MAX_BYTES - room + 2 * fitting.len());
        codec::append(&fitting, &mut bytes);
        Self { outcomes: bytes.into(), index }
    }

    pub(super) async fn decode(self, blocking: &Blocking) -> Result<Forwarded, LeaderError> {
        let Self { outcomes, index } = self;
        let is_small = outcomes.len() <= INLINE_MAX_BYTES;
        let decode = move || wire::decode(&outcomes).ok();
        let decoded =
            if is_small { decode() } else { blocking.compute(decode).await.ok().flatten() };
        Ok((decoded.ok_or(LeaderError::Unknown)?, index))
    }
}

#[cfg(test)]
mod tests {
    use oncekey_state_machine::outcome::{PublishPart, Published, Superseded};
    use oncekey_types::TimestampMs;

    use super::*;

    #[tokio::test]
    async fn a_reply_has_the_outcomes_that_fit_into_a_message() {
        let part = PublishPart::OneTimePreKey { pool: usize::MAX, position: usize::MAX };
        let part = Superseded { part, by: TimestampMs(u64::MAX) };
        let superseded = vec![part; limits::MESSAGE_MAX_BYTES * 2 / 5 / codec::size(&part)];
        let large = Outcome::Published(Published { superseded, ..Published::default() });
        let outcomes = vec![large.clone(), large.clone(), large, Outcome::DeviceRemoved];
        let reply = Outcomes::new(&outcomes, LogIndex(u64::MAX));
        assert!(wire::encode(&Ok::<_, String>(Ok::<_, LeaderError>(&reply))).is_ok());
        let (decoded, _) = reply.decode(&Blocking::Threads).await.unwrap();
        let included: Vec<_> = decoded.iter().map(Option::is_some).collect();
        assert_eq!(included, [true, true, false, true]);
    }
}
