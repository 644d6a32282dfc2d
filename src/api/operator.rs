//! What an operator's key signs: the epoch of a restored cluster, and backups.
//!
//! An epoch statement does not name a cluster: use one key for all clusters that serve the same devices,
//! and for no others.

use oncekey_types::Epoch;

/// `"Oncekey v1 epoch" ‖ u64`, big-endian.
pub fn epoch_statement(epoch: Epoch) -> Vec<u8> {
    [b"Oncekey v1 epoch".as_slice(), &epoch.0.to_be_bytes()].concat()
}

/// `"Oncekey v1 backup" ‖ checksum`: the SHA-256 of the backup's manifest.
pub fn backup_statement(checksum: &[u8; 32]) -> Vec<u8> {
    [b"Oncekey v1 backup".as_slice(), checksum].concat()
}
