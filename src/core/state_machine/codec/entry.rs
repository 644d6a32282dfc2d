//! The content of a log entry: a [`Batch`] of at most [`BATCH_COMMANDS_MAX`] commands and
//! [`ENTRY_MAX_BYTES`] bytes.
//!
//! Only [`Commands`] can be encoded. Their size is checked when they are collected, while the
//! client's request can still be refused. So encoding an entry cannot fail, every replica can
//! decode it, and no client's request can stop a node.

use oncekey_types::{
    TimestampMs,
    limits::{BATCH_COMMANDS_MAX, ENTRY_MAX_BYTES},
};

use super::{DecodeError, TooLarge, append_versioned, size};
use crate::{
    command::{Batch, Command, Policy},
    version::ClusterVersion,
};

/// The bytes that each entry reserves for everything except its commands: the format version, the
/// times, the policy, the cluster version and the number of commands.
const HEAD_MAX_BYTES: usize = 256;
const COMMANDS_MAX_BYTES: usize = ENTRY_MAX_BYTES - HEAD_MAX_BYTES;

const DECODE_LIMIT: usize = super::decode_limit(ENTRY_MAX_BYTES);

/// A list of commands that is known to fit into one entry. The default is empty.
#[derive(Clone, Debug, Default)]
pub struct Commands {
    commands: Vec<Command>,
    bytes: usize,
}

impl Commands {
    /// Measures the encoded size of `commands`.
    ///
    /// # Errors
    ///
    /// Returns [`TooLarge`] if the commands are too many or too long for one entry.
    pub fn new(commands: Vec<Command>) -> Result<Self, TooLarge> {
        let bytes = commands.iter().map(size).sum();
        check(commands.len(), bytes)?;
        Ok(Self { commands, bytes })
    }

    /// The number of commands.
    pub fn count(&self) -> usize {
        self.commands.len()
    }

    /// The length of the encoded commands, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Moves the commands of `other` to the end of these.
    ///
    /// # Errors
    ///
    /// Returns [`TooLarge`], and changes neither list, if the commands do not all fit into one
    /// entry.
    pub fn append(&mut self, other: &mut Self) -> Result<(), TooLarge> {
        check(self.count() + other.count(), self.bytes + other.bytes)?;
        self.commands.append(&mut other.commands);
        self.bytes += std::mem::take(&mut other.bytes);
        Ok(())
    }

    pub fn into_vec(self) -> Vec<Command> {
        self.commands
    }

    /// Makes a batch of these commands, and returns it together with its encoding. [`Batch`]
    /// explains the arguments.
    pub fn encode(
        self,
        time: TimestampMs,
        wall: TimestampMs,
        policy: Policy,
        version: ClusterVersion,
    ) -> (Batch, Vec<u8>) {
        let batch = Batch { time, wall, policy, version, commands: self.commands };
        let mut bytes = Vec::with_capacity(HEAD_MAX_BYTES + self.bytes);
        append_versioned(&batch, &mut bytes);
        (batch, bytes)
    }
}

/// Decodes the content of a log entry.
///
/// # Errors
///
/// Returns a [`DecodeError`] if `bytes` are malformed, have another format version, or exceed the
/// limits of an entry.
pub fn decode(bytes: &[u8]) -> Result<Batch, DecodeError> {
    TooLarge::check(bytes.len(), ENTRY_MAX_BYTES, "bytes")?;
    let batch: Batch = super::decode::<_, DECODE_LIMIT>(bytes)?;
    TooLarge::check(batch.commands.len(), BATCH_COMMANDS_MAX, "commands")?;
    Ok(batch)
}

/// Checks that `command` can be proposed.
///
/// # Errors
///
/// Returns [`TooLarge`] if the command does not fit even into an entry of its own.
pub fn check_size(command: &Command) -> Result<(), TooLarge> {
    check(1, size(command))
}

fn check(count: usize, bytes: usize) -> Result<(), TooLarge> {
    TooLarge::check(count, BATCH_COMMANDS_MAX, "commands")?;
    TooLarge::check(bytes, COMMANDS_MAX_BYTES, "bytes")
}

#[cfg(test)]
mod tests {
    use oncekey_types::{BackupId, DeviceId, Epoch, UserId};

    use super::*;
    use crate::command::{BucketPolicy, PublishKeys, RawRecord, Restore, RestoreStep};

    /// With the longest head that an entry can have.
    fn encode(commands: Commands) -> (Batch, Vec<u8>) {
        let bucket = BucketPolicy { capacity: u32::MAX, refill_ms: u64::MAX };
        let policy = Policy {
            retry_window_ms: u64::MAX,
            per_caller: bucket,
            account_key_reset_wait_ms: u64::MAX,
            device_expiry_ms: u64::MAX,
        };
        commands.encode(
            TimestampMs(u64::MAX),
            TimestampMs(u64::MAX),
            policy,
            ClusterVersion(u32::MAX),
        )
    }

    /// A command that consists of lengths of one byte each, which bincode counts as eight.
    fn empty_records(count: usize) -> Command {
        let records = vec![RawRecord { key: Vec::new(), value: Vec::new() }; count];
        let step = RestoreStep::Put(records);
        Command::Restore(Restore { backup: BackupId([1; 16]), epoch: Epoch::FIRST, step })
    }

    #[test]
    fn the_longest_entry_is_decoded_and_one_more_byte_is_refused_before_it_is_encoded() {
        let overhead = size(&empty_records(1 << 16)) - 2 * (1 << 16);
        let fitting = (COMMANDS_MAX_BYTES - overhead) / 2;
        let (batch, bytes) = encode(Commands::new(vec![empty_records(fitting)]).unwrap());
        assert!(decode(&bytes).unwrap() == batch);
        assert!(Commands::new(vec![empty_records(fitting + 1)]).is_err());
    }

    #[test]
    fn commands_that_do_not_fit_stay_where_they_are() {
        for records in [0, 100_000] {
            let one = || Commands::new(vec![empty_records(records)]).unwrap();
            let mut all = Commands::default();
            let mut next = one();
            while all.append(&mut next).is_ok() {
                assert_eq!((next.count(), next.bytes()), (0, 0));
                next = one();
            }
            assert_eq!((next.count(), next.bytes()), (1, one().bytes()));
            assert_eq!(all.count(), BATCH_COMMANDS_MAX.min(COMMANDS_MAX_BYTES / next.bytes()));
            let (batch, bytes) = encode(all);
            assert!(decode(&bytes).unwrap() == batch);
        }
    }

    #[test]
    fn a_truncated_or_extended_batch_is_refused() {
        let publish = PublishKeys::sample(UserId::new("bob").unwrap(), DeviceId(1), 1..3);
        let (_, bytes) = encode(Commands::new(vec![publish.into()]).unwrap());
        for len in 0..bytes.len() {
            assert!(decode(&bytes[..len]).is_err(), "{len} bytes");
        }
        let longer = [bytes.as_slice(), &[0]].concat();
        assert!(matches!(decode(&longer), Err(DecodeError::Trailing { count: 1 })));
    }
}
