//! Numeric ids.

macro_rules! numeric_id {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(transparent))]
        pub struct $name(pub $inner);

        impl core::fmt::Display for $name {
            fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
                core::fmt::Display::fmt(&self.0, f)
            }
        }

        impl core::str::FromStr for $name {
            type Err = core::num::ParseIntError;

            fn from_str(text: &str) -> Result<Self, Self::Err> {
                text.parse().map(Self)
            }
        }
    };
}

numeric_id! {
    /// A node of the cluster, with one disk. The id is never used again after that disk is lost.
    NodeId(u64)
}
numeric_id! {
    /// A shard: one Raft group that owns the users of a [`HashRange`](crate::HashRange).
    #[derive(Debug)]
    ShardId(u16)
}

impl ShardId {
    /// The shard that every cluster has. It keeps the transparency log.
    pub const FIRST: Self = Self(0);
}

numeric_id! {
    /// The number of a device. Chosen by the application, unique within the user.
    #[derive(Debug)]
    DeviceId(u32)
}
numeric_id! {
    /// An installation of a device. Unique within the user; each new one gets a higher one.
    #[derive(Debug)]
    InstallationId(u32)
}
numeric_id! {
    /// The number that libsignal calls a device's registration id. The device chooses it, whereas
    /// the servers assign an [`InstallationId`].
    #[derive(Debug)]
    SignalRegistrationId(u32)
}

impl SignalRegistrationId {
    /// Derives the id for a device that registered without one. It is never zero, and fits the 14
    /// bits that libsignal's sealed sender has for it.
    pub fn derived_from(installation: InstallationId) -> Self {
        Self(installation.0.saturating_sub(1) % 0x3fff + 1)
    }
}

numeric_id! {
    /// A signed prekey (SPK) of a device.
    #[derive(Debug)]
    SignedPreKeyId(u32)
}
numeric_id! {
    /// A one-time prekey (OPK) or a last-resort prekey. Each kind of prekey of each device has its
    /// own ids.
    #[derive(Debug)]
    OneTimePreKeyId(u32)
}
numeric_id! {
    /// Position of an entry in the log of one shard.
    #[derive(Debug)]
    LogIndex(u64)
}
numeric_id! {
    /// Identifies the period between two restores of a cluster. A new cluster is in the epoch
    /// [`FIRST`](Epoch::FIRST), and each restore from a backup starts a higher one. A write that
    /// names another epoch than the current one is refused.
    #[derive(Debug)]
    Epoch(u64)
}
numeric_id! {
    /// The position of a device list in its user's chain of lists.
    #[derive(Debug)]
    Seq(u64)
}

/// Shows only the number, because logs list voters and relays this way.
impl core::fmt::Debug for NodeId {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        core::fmt::Display::fmt(self, f)
    }
}

/// openraft's test suite for storage makes its node ids from numbers.
impl From<u64> for NodeId {
    fn from(number: u64) -> Self {
        Self(number)
    }
}

impl NodeId {
    /// The number that the operator has configured for the node, and that its certificate names.
    ///
    /// A node that has lost its disk has forgotten its Raft votes, and could vote twice in one term
    /// if it used its id again. So it gets the [next](Self::next) id with the same configured
    /// number, which we call its *place*: node 3 becomes node 1003, and then node 2003.
    #[must_use]
    pub fn place(self) -> Self {
        Self(self.0 % Self::PLACES)
    }

    /// The id that the node at this place gets after it has lost its disk.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 + Self::PLACES)
    }

    /// The number of places. Configured node ids must be lower.
    pub const PLACES: u64 = 1000;
}

impl Epoch {
    /// The epoch of a cluster that was never restored.
    pub const FIRST: Self = Self(0);

    /// Whether this is [`FIRST`](Self::FIRST).
    pub fn is_first(&self) -> bool {
        *self == Self::FIRST
    }
}

impl Default for Epoch {
    fn default() -> Self {
        Self::FIRST
    }
}
