//! Whether a shard was created empty or restored from a backup, and its epoch.

use oncekey_types::{BackupId, Epoch, debug_only};
use serde::{Deserialize, Serialize};

/// An operator's signature over an epoch. Clients verify it; the state machine only keeps it.
///
/// The 64 bytes are stored as two halves, because serde supports arrays only up to 32 elements.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EpochSignature([[u8; 32]; 2]);

impl From<[u8; 64]> for EpochSignature {
    fn from(bytes: [u8; 64]) -> Self {
        let mut halves = [[0; 32]; 2];
        halves.as_flattened_mut().copy_from_slice(&bytes);
        Self(halves)
    }
}

impl EpochSignature {
    pub fn as_bytes(&self) -> &[u8] {
        self.0.as_flattened()
    }
}

debug_only!(EpochSignature {});

/// How a shard was created. The variants are persisted: never reorder or reuse them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum ShardOrigin {
    /// The shard belongs to a cluster that started empty.
    #[default]
    New,
    /// A restore from a backup is in progress. The shard refuses everything else until it is
    /// complete.
    BeingRestored {
        backup: BackupId,
        /// The epoch that the restore started.
        epoch: Epoch,
        /// The operator's signature over the epoch.
        signature: Option<EpochSignature>,
    },
    /// The restore from a backup is complete.
    Restored {
        backup: BackupId,
        /// The epoch that the restore started.
        epoch: Epoch,
        /// The operator's signature over the epoch.
        signature: Option<EpochSignature>,
    },
}

impl ShardOrigin {
    /// Returns the cluster's epoch, which changes with each restore.
    pub fn epoch(self) -> Epoch {
        match self {
            Self::New => Epoch::FIRST,
            Self::BeingRestored { epoch, .. } | Self::Restored { epoch, .. } => epoch,
        }
    }

    /// The operator's signature over the epoch, if there is one.
    pub fn epoch_signature(self) -> Option<EpochSignature> {
        match self {
            Self::New => None,
            Self::BeingRestored { signature, .. } | Self::Restored { signature, .. } => signature,
        }
    }

    /// The backup from which the cluster was restored.
    pub fn backup(self) -> Option<BackupId> {
        match self {
            Self::New => None,
            Self::BeingRestored { backup, .. } | Self::Restored { backup, .. } => Some(backup),
        }
    }

    pub fn is_being_restored(self) -> bool {
        matches!(self, Self::BeingRestored { .. })
    }
}
