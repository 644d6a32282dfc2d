//! Divides the users of a shard into files of a backup.
//!
//! A file has the users in a range of hashes, which must be known before it is written. Users are
//! spread evenly over the hashes, so a sample says how wide that range can be.

use oncekey_types::HashRange;

use crate::{
    digest::PreKeyTag,
    record::{
        Kind,
        backup::BACKUP_KINDS,
        scan::{self, Scan},
    },
    state::{ReadFault, StateScan},
};

const SAMPLED_USERS: u64 = 128;
/// Only so many records of one user count, so that a huge account neither takes long nor makes all
/// files tiny.
const SAMPLED_RECORDS_PER_USER: usize = 1 << 16;

/// Returns the hash at which the file of the highest users in `hashes` starts, if files are to have
/// at most about `file_bytes`.
///
/// # Errors
///
/// Returns a [`ReadFault`] if the state cannot be read.
pub fn file_start(
    state: &impl StateScan,
    hashes: HashRange,
    file_bytes: u64,
) -> Result<u64, ReadFault> {
    let mut bytes = 0u64;
    for kind in BACKUP_KINDS.into_iter().filter(|kind| kind.is_of_user()) {
        bytes = bytes.saturating_add(estimate(state, kind, hashes)?);
    }

    let files = bytes.div_ceil(file_bytes).max(1);
    Ok(hashes.end - hashes.width().div_ceil(files))
}

/// Estimates the bytes of the records of one `kind`, from those of the lowest users in `hashes`.
fn estimate(state: &impl StateScan, kind: Kind, hashes: HashRange) -> Result<u64, ReadFault> {
    let mut bytes = 0;
    let mut rest = hashes;
    for _ in 0..SAMPLED_USERS {
        let mut records = Scan::of([scan::keys(kind, rest)]);
        let mut user = None;
        for _ in 0..SAMPLED_RECORDS_PER_USER {
            let Some((key, value)) = records.next(state)? else { break };
            let hash = scan::hash_in(&key);
            if *user.get_or_insert(hash) != hash {
                break;
            }
            let is_packed = kind == Kind::UsedKey;
            bytes +=
                if is_packed { size_of::<PreKeyTag>() } else { key.len() + value.len() } as u64;
        }

        let Some(hash) = user.flatten() else { return Ok(bytes) };
        rest.start = u64::from(hash.0) + 1;
    }

    let sampled = u128::from(rest.start - hashes.start);
    let all = u128::from(bytes) * u128::from(hashes.width()) / sampled;
    Ok(u64::try_from(all).unwrap_or(u64::MAX))
}
