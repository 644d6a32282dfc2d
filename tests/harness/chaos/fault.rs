//! The kinds of faults.

use std::fmt;

use clap::ValueEnum;
use rand::{Rng, seq::SliceRandom as _};

/// A kind of fault.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, ValueEnum)]
pub(super) enum Fault {
    /// The leader of a shard is killed at a random step of a fetch
    LeaderMidPop,
    /// A node is killed while it votes, after the leader was
    VoterMidVote,
    /// A node is killed around a checkpoint
    MidCheckpoint,
    /// A node that is far behind is killed when it installs a snapshot
    MidInstall,
    /// A node is killed when it starts the group of a split's target
    BeforeTargetStart,
    /// The leader of a split's source is killed when it has released users
    AfterRelease,
    /// The leader of a split's source is killed when the target has ingested a part
    AfterIngest,
    /// The leader of the membership is killed when all users of a split have moved
    BeforeSplitFinish,
    /// A node is killed
    Kill,
    /// All nodes are killed at once
    KillAll,
    /// A node is stopped gracefully
    Stop,
    /// A node is paused and resumed
    Pause,
    /// The nodes are split into two groups
    Partition,
    /// A node hears the others and they do not hear it, or the other way round
    OneWay,
    /// A leader is with the minority
    LeaderCutOff,
    /// Packets are lost
    Loss,
    /// Packets are delayed and reordered
    Delay,
    /// The power of a node is cut
    PowerCut,
    /// The power of all nodes is cut at once
    PowerCutAll,
    /// A disk is full
    DiskFull,
    /// Clocks are wrong, or run fast
    Clock,
    /// A node has an old copy of its state, beside its log
    OldState,
    /// A file of a node's state is damaged, and perhaps the node is killed (only with fjall)
    DamagedState,
    /// The replicas of a node diverge from the others, and perhaps the node is killed
    DivergedState,
    /// A node has an old copy of its whole disk
    OldDisk,
    /// A node loses its disk and is replaced by a new one
    Replace,
    /// The voting regions get another order, so that all leaders move
    Regions,
    /// The cluster is fenced while a node is paused, and the fence is lifted again
    Fence,
}

impl Fault {
    /// Whether it lasts until it is healed, so that another fault can be added.
    pub(super) const fn lasts(self) -> bool {
        matches!(
            self,
            Self::Partition
                | Self::OneWay
                | Self::LeaderCutOff
                | Self::Loss
                | Self::Delay
                | Self::Clock
                | Self::Regions
        )
    }

    /// Whether it can be added to another fault: it ends at once and does not need a working
    /// cluster.
    pub(super) const fn is_quick(self) -> bool {
        matches!(
            self,
            Self::LeaderMidPop | Self::Kill | Self::Pause | Self::PowerCut | Self::PowerCutAll
        )
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.to_possible_value().as_ref().map_or("", |value| value.get_name()))
    }
}

/// The next faults: all kinds equally often, in random order.
#[derive(Debug)]
pub(super) struct Queue {
    kinds: Vec<Fault>,
    next: Vec<Fault>,
}

impl Queue {
    pub(super) fn new(kinds: Vec<Fault>) -> Self {
        Self { kinds, next: Vec::new() }
    }

    /// None when there are no kinds, or none of the next ones is `wanted`.
    pub(super) fn next(&mut self, rng: &mut impl Rng, wanted: fn(Fault) -> bool) -> Option<Fault> {
        if self.next.is_empty() {
            self.next.clone_from(&self.kinds);
            self.next.shuffle(rng);
        }
        let place = self.next.iter().position(|fault| wanted(*fault))?;
        Some(self.next.remove(place))
    }
}
