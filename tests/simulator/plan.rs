//! The world of a run, drawn from its seed: its size, its network, and the kinds of faults that
//! occur in it.
//!
//! Each run leaves some kinds of faults out (Groce and others, *Swarm testing*, 2012). With all of
//! them in every run, one fault would hide the effect of another: a killed leader ends the outage
//! that its cut link has caused.

use std::{
    fmt,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    time::Duration,
};

use oncekey_harness::workload::RetryWindow;
use oncekey_types::NodeId;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

#[derive(Clone, Copy, Debug)]
pub(crate) struct Plan {
    pub(crate) seed: u64,
    /// How long faults come and go.
    pub(crate) safety: Duration,
    pub(crate) nodes: u64,
    pub(crate) replicas: u16,
    /// The shards before the faults begin.
    pub(crate) shards_first: u16,
    /// The shards that splits may lead to.
    pub(crate) shards_max: u16,
    /// If set, the operator adds a node and asks for no split. The cluster splits by itself after
    /// so long.
    pub(crate) split_after_ms: Option<u64>,
    /// If set, the cluster repairs itself after so long, which other faults outlast, too. At the
    /// end of the run, a node or a region is lost for good.
    pub(crate) repair_after_ms: Option<u64>,
    /// Whether the lasting faults begin during a split.
    pub(crate) splits_last: bool,
    /// The nodes take so many regions in turn. With more than one, an operator keeps changing which
    /// of them vote.
    pub(crate) regions: u64,
    pub(crate) users: usize,
    pub(crate) devices: u32,
    /// Users who publish once and are seldom fetched. With them, a split has several rounds.
    pub(crate) quiet_users: usize,
    /// Devices of the user who sends the largest requests.
    pub(crate) large_devices: u32,
    /// Bytes of keys that this user uploads before the faults begin. They make one shard's snapshot
    /// large.
    pub(crate) state_bytes: usize,
    pub(crate) callers: usize,
    /// Longest pause between two fetches of a caller.
    pub(crate) think_max_ms: u64,
    /// Entries of a log after which it is purged.
    pub(crate) log_entries_max: u64,
    /// Longest time that a disk takes for one piece of work.
    pub(crate) disk_max_ms: u64,
    /// The round trip of each pair of nodes is between these two.
    pub(crate) round_trips_ms: (u64, u64),
    /// Longest time by which a packet between nodes is late.
    pub(crate) jitter_max_ms: u64,
    /// The share of packets between nodes that are lost.
    pub(crate) loss: f64,
    /// The bandwidth of each direction between two nodes.
    pub(crate) megabits_per_s: u64,
    /// Longest time between two kills of a leader.
    pub(crate) kill_every_max_ms: u64,
    /// Longest time between two other faults.
    pub(crate) fault_every_max_ms: u64,
    /// Whether the cluster recovers before the lasting faults begin, or meets them as the others
    /// have left it.
    pub(crate) recovers_first: bool,
    /// With a short one, nodes are often paused for longer than that.
    pub(crate) retry_window: RetryWindow,
    /// Whether the nodes require tokens, signatures and the backend key.
    pub(crate) is_authenticated: bool,
    /// Whether the run has one narrow quorum after another, little load, and no other faults.
    pub(crate) is_narrow: bool,
    /// One bit for each [`Kind`] that occurs.
    pub(crate) kinds: u32,
}

/// A kind of fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    Kill,
    PowerCut,
    DiskStops,
    StateLost,
    Replacement,
    Outage,
    Isolation,
    CutLink,
    OneWay,
    CannotDial,
    Undiallable,
    ConnectionsHang,
    Delay,
    Pause,
    SlowDisk,
    DiskNearlyFull,
    LogHangs,
    StateHangs,
    WrongClock,
    StateFault,
    LargePacketsLost,
    StaleLeader,
    NarrowQuorum,
}

impl Kind {
    const ALL: [Self; 23] = [
        Self::Kill,
        Self::PowerCut,
        Self::DiskStops,
        Self::StateLost,
        Self::Replacement,
        Self::Outage,
        Self::Isolation,
        Self::CutLink,
        Self::OneWay,
        Self::CannotDial,
        Self::Undiallable,
        Self::ConnectionsHang,
        Self::Delay,
        Self::Pause,
        Self::SlowDisk,
        Self::DiskNearlyFull,
        Self::LogHangs,
        Self::StateHangs,
        Self::WrongClock,
        Self::StateFault,
        Self::LargePacketsLost,
        Self::StaleLeader,
        Self::NarrowQuorum,
    ];

    fn bit(self) -> u32 {
        1 << self as u32
    }
}

impl Plan {
    pub(crate) fn draw(seed: u64, safety: Duration) -> Self {
        let rng = &mut rng(seed, "plan");
        let nodes = one_of(rng, [3, 3, 3, 3, 4, 5]);
        let farthest = one_of(rng, [0, 4, 20, 80, 150, 300]);
        let state_bytes = one_of(rng, [0, 0, 1 << 19, 1 << 21]);
        let large_devices = one_of(rng, [1, 4, 32]);
        // Only with a short log and a narrow link does a state of this size stand for one of
        // gigabytes.
        let (logs, bandwidths) = match state_bytes > 1 << 20 {
            true => ([16, 16, 16, 100], [4, 4, 20, 100]),
            false => ([16, 40, 100, 400], [4, 20, 100, 1000]),
        };
        let kinds = Kind::ALL.into_iter().filter(|kind| match kind {
            // These have generators of their own, so that the seeds that tests have chosen keep
            // their worlds.
            Kind::StateFault => self::rng(seed, "state faults").random_ratio(2, 3),
            Kind::LargePacketsLost => self::rng(seed, "large packets").random_ratio(2, 3),
            Kind::StaleLeader => self::rng(seed, "stale leaders").random_ratio(1, 2),
            Kind::NarrowQuorum => self::rng(seed, "narrow quorums").random_ratio(1, 2),
            _ => rng.random_ratio(2, 3),
        });
        let mut plan = Self {
            kinds: kinds.map(Kind::bit).sum(),
            seed,
            safety,
            nodes,
            replicas: if nodes == 5 { one_of(rng, [3, 5]) } else { 3 },
            shards_first: one_of(rng, [1, 1, 2]),
            shards_max: rng.random_range(2..=5),
            split_after_ms: None,
            repair_after_ms: None,
            splits_last: rng.random(),
            quiet_users: one_of(rng, [0, 40, 40, 120]),
            users: rng.random_range(2..=5),
            devices: rng.random_range(1..=2),
            large_devices,
            state_bytes,
            callers: rng.random_range(4..=7),
            think_max_ms: rng.random_range(80..=200),
            log_entries_max: one_of(rng, logs),
            disk_max_ms: rng.random_range(1..=4),
            round_trips_ms: (one_of(rng, [0, farthest / 2, farthest]), farthest),
            jitter_max_ms: one_of(rng, [0, 2, 6, 20]),
            loss: one_of(rng, [0.0, 0.0, 0.001, 0.01]),
            megabits_per_s: one_of(rng, bandwidths),
            // Distant nodes take longer to elect a leader, and should get some work done between
            // two kills.
            kill_every_max_ms: 2_400 + 20 * farthest,
            fault_every_max_ms: rng.random_range(1_500..=6_000),
            retry_window: RetryWindow::Long,
            is_authenticated: seed % 3 == 2,
            is_narrow: false,
            recovers_first: rng.random(),
            regions: one_of(rng, [1, 2, nodes, nodes]),
        };
        // One device's pool is too small for a large state. Many devices take long to register at a
        // distance, and together they overload a narrow link.
        let is_too_few = large_devices == 1 && state_bytes > 0;
        if is_too_few || large_devices > 4 && (farthest > 80 || !plan.has_large_rounds()) {
            plan.large_devices = 4;
        }
        plan.shards_max = plan.shards_max.max(plan.shards_first + 1);
        // With more regions, the added node could be needed as a learner, and then no split would
        // be due.
        if nodes == 3 && plan.regions <= 2 && rng.random() {
            plan.split_after_ms = Some(rng.random_range(0..=2_000));
            (plan.shards_max, plan.splits_last) = (4, false);
        }
        // It has a generator of its own for the same reason as the state faults.
        let losses = &mut self::rng(seed, "losses");
        if losses.random_ratio(1, 3) {
            plan.repair_after_ms = Some(losses.random_range(2_000..=5_000));
            // Some of the regions have two nodes then.
            plan.regions = plan.regions.min(3);
        }
        if seed.is_multiple_of(5) {
            plan.retry_window = RetryWindow::Short;
            plan.kinds |= Kind::Pause.bit();
        }
        // A node with a wrong clock would refuse signatures as expired, which clients take as
        // final.
        if plan.is_authenticated {
            plan.kinds &= !Kind::WrongClock.bit();
        }

        match seed % 16 {
            1 => plan.narrowed(3),
            2 => plan.narrowed(5),
            _ => plan,
        }
    }

    /// A mistake in an early commit shows in few narrow quorums, so some runs have nothing else.
    fn narrowed(self, voters: u16) -> Self {
        Self {
            is_narrow: true,
            kinds: Kind::NarrowQuorum.bit(),
            nodes: voters.into(),
            replicas: voters,
            regions: 1,
            round_trips_ms: (10, 40),
            jitter_max_ms: self.jitter_max_ms.min(2),
            loss: 0.0,
            megabits_per_s: 20,
            shards_first: 1,
            shards_max: 2,
            split_after_ms: None,
            repair_after_ms: None,
            quiet_users: 0,
            large_devices: 1,
            state_bytes: 0,
            log_entries_max: 400,
            ..self
        }
    }

    /// The number of replicas that the operator asks for during the faults, if any. A run that
    /// loses nodes for good chooses them by the number of replicas, so it keeps that.
    pub(crate) fn raised_replicas(&self) -> Option<u16> {
        (self.nodes == 5 && self.replicas == 3 && self.repair_after_ms.is_none()).then_some(5)
    }

    /// Segments are small, so that they are reused all the time. Where snapshots are quick, the log
    /// reaches its limit within seconds, so that short faults cause snapshots, too.
    pub(crate) fn segment_bytes(&self) -> u64 {
        let is_near = self.round_trips_ms.1 <= 20;
        if is_near && self.megabits_per_s >= 100 { 256 } else { 8 << 10 }
    }

    pub(crate) fn region(&self, node: u64) -> String {
        format!("region-{}", node % self.regions)
    }

    /// The endpoints of messengers, which stay the same while machines are replaced.
    pub(crate) fn stable_names(&self, port: u16) -> Vec<String> {
        (0..self.nodes).map(|place| format!("keys-{place}:{port}")).collect()
    }

    pub(crate) fn has(&self, kind: Kind) -> bool {
        self.kinds & kind.bit() != 0
    }

    /// The round trip between two nodes, without jitter. A node that joins later has one, too.
    pub(crate) fn round_trip(&self, a: NodeId, b: NodeId) -> Duration {
        let (least, most) = self.round_trips_ms;
        let mut rng = rng(self.seed, &format!("round trip {} {}", a.min(b), a.max(b)));
        Duration::from_millis(rng.random_range(least..=most))
    }

    /// No two nodes have a longer round trip, without jitter.
    pub(crate) fn round_trip_max(&self) -> Duration {
        Duration::from_millis(self.round_trips_ms.1)
    }

    /// How long one round of a split may spend on its links: the users cross one to the target's
    /// leader, and from there another to its followers.
    pub(crate) fn transit_time(&self) -> Duration {
        let bytes = u64::try_from(self.state_bytes).unwrap_or(u64::MAX);
        Duration::from_micros(2 * 8 * bytes / self.megabits_per_s)
    }

    /// Whether the large user sends rounds of requests, which would be more than a narrow link
    /// carries.
    pub(crate) fn has_large_rounds(&self) -> bool {
        self.megabits_per_s >= 100
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { nodes, regions, replicas, jitter_max_ms, megabits_per_s, .. } = *self;
        let Self { shards_first, shards_max, quiet_users, .. } = *self;
        write!(f, "{nodes} nodes in {regions} regions, ")?;
        if self.split_after_ms.is_some() {
            write!(f, "and one is added; ")?;
        }
        if let Some(after_ms) = self.repair_after_ms {
            write!(f, "repairs after {after_ms} ms; ")?;
        }
        write!(f, "{shards_first} to {shards_max} shards of {replicas} replicas; ")?;
        if let Some(raised) = self.raised_replicas() {
            write!(f, "raised to {raised} replicas; ")?;
        }
        if self.retry_window == RetryWindow::Short {
            write!(f, "a short retry window; ")?;
        }
        if self.is_authenticated {
            write!(f, "authentication; ")?;
        }
        write!(f, "{quiet_users} quiet users; round trips in ms:")?;
        let last = nodes
            + u64::from(self.has(Kind::Replacement))
            + u64::from(self.split_after_ms.is_some());
        for (a, b) in (1..=last).flat_map(|a| (a + 1..=last).map(move |b| (a, b))) {
            write!(f, " {a}-{b} {},", self.round_trip(NodeId(a), NodeId(b)).as_millis())?;
        }
        let loss = self.loss * 100.0;
        write!(f, " jitter up to {jitter_max_ms}; {loss} % loss; {megabits_per_s} Mbit/s; ")?;
        let (kib, entries) = (self.state_bytes >> 10, self.log_entries_max);
        write!(f, "{kib} KiB of keys at the start; logs of {entries} entries; ")?;
        let kinds: Vec<_> = Kind::ALL.into_iter().filter(|kind| self.has(*kind)).collect();
        write!(f, "faults: {kinds:?}")
    }
}

fn one_of<T: Copy, const N: usize>(rng: &mut StdRng, choices: [T; N]) -> T {
    choices[rng.random_range(0..N)]
}

/// The generator of one part of a run.
pub(crate) fn rng(seed: u64, part: &str) -> StdRng {
    let mut hasher = DefaultHasher::new();
    part.hash(&mut hasher);
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&seed.to_be_bytes());
    bytes[8..16].copy_from_slice(&hasher.finish().to_be_bytes());
    StdRng::from_seed(bytes)
}
