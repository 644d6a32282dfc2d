//! What an operator's key signs: the epoch of a restored cluster, and backups.
//!
//! An epoch statement does not name a cluster, so its signature is valid for every cluster with the
//! same operator key. Share a key only among clusters that serve the same devices, such as a
//! cluster and those that are restored from its backups.

use oncekey_types::Epoch;

/// The bytes that the operator signs for an epoch: `"Oncekey v1 epoch" ‖ epoch`, with the epoch as
/// a big-endian `u64`.
pub fn epoch_statement(epoch: Epoch) -> Vec<u8> {
    [b"Oncekey v1 epoch".as_slice(), &epoch.0.to_be_bytes()].concat()
}

/// The bytes that the operator signs for a backup: `"Oncekey v1 backup" ‖ checksum`, where the
/// checksum is the SHA-256 of the manifest.
pub fn backup_statement(checksum: &[u8; 32]) -> Vec<u8> {
    [b"Oncekey v1 backup".as_slice(), checksum].concat()
}
