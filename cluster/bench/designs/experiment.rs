//! What is compared: each design gets the same load in each situation.

use std::time::Duration;

use oncekey_local::{
    Regions,
    continents::{FARTHEST, LEADING},
};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Design {
    SingleRegion,
    Eventual,
    Detection,
    Raft,
}

impl Design {
    pub(super) const ALL: [Self; 4] =
        [Self::SingleRegion, Self::Eventual, Self::Detection, Self::Raft];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::SingleRegion => "single region",
            Self::Eventual => "eventual consistency",
            Self::Detection => "detection by clients",
            Self::Raft => "Raft for each shard",
        }
    }

    pub(super) fn is_oncekey(self) -> bool {
        matches!(self, Self::SingleRegion | Self::Raft)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Situation {
    Healthy,
    /// Nothing enters or leaves the farthest region.
    Cut,
    /// The servers of the leading region are gone. Its clients are not.
    Lost,
}

impl Situation {
    /// In the order in which they are measured. A lost region does not come back.
    pub(super) const ALL: [Self; 3] = [Self::Healthy, Self::Cut, Self::Lost];

    pub(super) fn name(self) -> String {
        match self {
            Self::Healthy => "all is well".to_owned(),
            Self::Cut => format!("{FARTHEST} is cut off"),
            Self::Lost => format!("region {LEADING} is lost"),
        }
    }
}

/// The load of one situation. In each region, every sender writes to every recipient once.
#[derive(Clone, Debug)]
pub(super) struct Load {
    pub(super) regions: Regions,
    pub(super) recipients: usize,
    /// In each region.
    pub(super) senders: usize,
    /// The first contacts are spread evenly over this time.
    pub(super) length: Duration,
    /// A message that is not in the outbox after this time counts as waiting.
    pub(super) patience: Duration,
}

impl Load {
    /// First contacts in all regions together.
    pub(super) fn contacts(&self) -> usize {
        self.regions.names().count() * self.senders * self.recipients
    }
}
