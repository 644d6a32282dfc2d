//! The engines that a node can be configured with.

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum EngineKind {
    /// Our own engine on `lsm-tree`, a crate of the project fjall (ADR 3).
    #[default]
    Fjall,
    /// sled 0.34. It does not sync its files itself, so we sync them at each checkpoint. But sled
    /// reuses space before that sync, so a power cut may still lose data of a checkpoint, or the
    /// whole state. The node then fetches a snapshot.
    ///
    /// sled has no snapshots: while a [`ShardView`](super::ShardView) exists, each flush saves the
    /// old values in memory before it overwrites them. Two open databases in one process can
    /// deadlock.
    #[cfg(feature = "sled")]
    Sled,
}

impl EngineKind {
    /// Whether a read fails if it meets damage. sled may return an older value instead, or none.
    pub fn detects_damage(self) -> bool {
        match self {
            Self::Fjall => true,
            #[cfg(feature = "sled")]
            Self::Sled => false,
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Fjall => "fjall",
            #[cfg(feature = "sled")]
            Self::Sled => "sled",
        }
    }
}

impl std::fmt::Display for EngineKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}
