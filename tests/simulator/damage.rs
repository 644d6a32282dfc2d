//! Faults that last until they are repaired.

use std::{fmt, sync::atomic::Ordering, time::Duration};

use oncekey_storage::disk::DiskSpace;
use oncekey_types::NodeId;
use rand::{RngExt as _, rngs::StdRng};

use crate::{
    network::{Connections, Direction, Host, LinkFault, PacketFilter},
    plan::Kind,
    world::World,
};

/// Furthest that a wall clock is ever from the time of the simulation: weeks, but shorter than
/// signed prekeys are valid. Servers must recognize a fetch that is sent again all the same.
const CLOCK_MAX_MS: i64 = 80 * 24 * 60 * 60 * 1000;
/// The size of a disk that is filled into its reserve.
pub(crate) const IN_RESERVE_BYTES: u64 = 30 << 20;
/// The size of a disk that has less than half of its reserve left.
const EXHAUSTED_BYTES: u64 = 8 << 20;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Damage {
    Link(LinkFault),
    /// The disk of the log finishes no write, and reports no error. A restart does not help.
    LogHangs(NodeId),
    /// The same for the disk of the state engine, which finishes no read either.
    StateHangs(NodeId),
    /// Both disks take up to so many milliseconds for each piece of work.
    SlowDisk(NodeId, u64),
    /// Another program has filled the disk into its reserve, and has left so many bytes.
    DiskNearlyFull(NodeId, u64),
    /// The disk has room for a snapshot only in place of the old state.
    TightDisk(NodeId),
    /// The wall clock is off by so many milliseconds.
    WrongClock(NodeId, i64),
}

impl Damage {
    /// A damage of the node `id`, or of its link to `other`. None if faults of this `kind` need no
    /// repair.
    pub(crate) fn draw(
        world: &World,
        kind: Kind,
        id: NodeId,
        other: Host,
        rng: &mut StdRng,
    ) -> Option<Self> {
        let host = Host::Node(id);
        let (a, b) = if rng.random() { (host, other) } else { (other, host) };
        Some(match kind {
            Kind::CutLink => Self::Link(LinkFault::Cut(host, other)),
            Kind::OneWay => Self::Link(LinkFault::OneWay(a, b)),
            Kind::CannotDial => Self::Link(LinkFault::CannotDial(a, b)),
            Kind::Undiallable => Self::Link(LinkFault::Undiallable(host)),
            Kind::Outage => Self::Link(LinkFault::Outage(host)),
            Kind::Isolation => Self::Link(LinkFault::Isolation(host)),
            Kind::Pause => Self::Link(LinkFault::Paused(host)),
            Kind::Delay if rng.random() => Self::Link(LinkFault::Held(host, other)),
            Kind::Delay => {
                let by = Duration::from_millis(rng.random_range(20..=400));
                Self::Link(LinkFault::Late(host, other, by))
            }
            Kind::LogHangs => Self::LogHangs(id),
            Kind::StateHangs => Self::StateHangs(id),
            Kind::LargePacketsLost => {
                Self::Link(LinkFault::LargePackets(packet_filter(world, host, other, rng)))
            }
            Kind::DiskNearlyFull if rng.random() => Self::DiskNearlyFull(id, IN_RESERVE_BYTES),
            Kind::DiskNearlyFull => Self::DiskNearlyFull(id, EXHAUSTED_BYTES),
            Kind::SlowDisk => Self::SlowDisk(id, rng.random_range(20..=400)),
            Kind::WrongClock => {
                Self::WrongClock(id, rng.random_range(-CLOCK_MAX_MS..=CLOCK_MAX_MS))
            }
            Kind::Kill
            | Kind::PowerCut
            | Kind::DiskStops
            | Kind::StateLost
            | Kind::StateFault
            | Kind::Replacement
            | Kind::StaleLeader
            | Kind::NarrowQuorum
            | Kind::ConnectionsHang => return None,
        })
    }

    pub(crate) fn begin(self, world: &World) {
        world.event(self.event(), self.node(), &self.to_string());
        let machine = self.node().and_then(|id| world.machine(id));
        match (self, machine) {
            (Self::Link(fault), _) => world.network.begin(fault),
            (Self::LogHangs(_), Some(machine)) => {
                machine.log_hangs.send_modify(|count| *count += 1)
            }
            (Self::StateHangs(_), Some(machine)) => {
                machine.state_hangs.send_modify(|count| *count += 1)
            }
            (Self::DiskNearlyFull(_, bytes), Some(machine)) => machine.disks.set_size(bytes),
            (Self::TightDisk(_), Some(machine)) => {
                let state = machine.node().map_or(0, |node| node.report().disk.state);
                machine.disks.set_size(state + DiskSpace::new(0, 0).headroom());
            }
            (Self::SlowDisk(_, ms), Some(machine)) => {
                machine.disk_max_ms.store(ms, Ordering::Relaxed)
            }
            (Self::WrongClock(_, ms), Some(machine)) => {
                machine.clock_offset_ms.store(ms, Ordering::Relaxed)
            }
            (_, None) => {}
        }
    }

    pub(crate) fn repair(self, world: &World) {
        tracing::info!(at = ?world.now(), damage = %self, "repaired");
        let machine = self.node().and_then(|id| world.machine(id));
        let usual_ms = world.plan.disk_max_ms;
        match (self, machine) {
            (Self::Link(fault), _) => world.network.end(fault),
            (Self::LogHangs(_), Some(machine)) => {
                machine.log_hangs.send_modify(|count| *count -= 1)
            }
            (Self::StateHangs(_), Some(machine)) => {
                machine.state_hangs.send_modify(|count| *count -= 1)
            }
            (Self::DiskNearlyFull(..) | Self::TightDisk(_), Some(machine)) => {
                machine.disks.set_size(1 << 40)
            }
            (Self::SlowDisk(..), Some(machine)) => {
                machine.disk_max_ms.store(usual_ms, Ordering::Relaxed)
            }
            (Self::WrongClock(..), Some(machine)) => {
                machine.clock_offset_ms.store(0, Ordering::Relaxed)
            }
            (_, None) => {}
        }
    }

    fn node(self) -> Option<NodeId> {
        match self {
            Self::Link(_) => None,
            Self::LogHangs(id)
            | Self::StateHangs(id)
            | Self::DiskNearlyFull(id, _)
            | Self::TightDisk(id)
            | Self::SlowDisk(id, _)
            | Self::WrongClock(id, _) => Some(id),
        }
    }

    /// Its name in the history.
    fn event(self) -> &'static str {
        match self {
            Self::Link(LinkFault::Cut(..)) => "partition",
            Self::Link(LinkFault::OneWay(..)) => "one_way",
            Self::Link(LinkFault::CannotDial(..)) => "cannot_dial",
            Self::Link(LinkFault::Undiallable(_)) => "undiallable",
            Self::Link(LinkFault::Outage(_)) => "outage",
            Self::Link(LinkFault::Isolation(_)) => "isolation",
            Self::Link(LinkFault::Held(..) | LinkFault::Late(..)) => "delay",
            Self::Link(LinkFault::Paused(_)) => "pause",
            Self::Link(LinkFault::LargePackets(_)) => "large_packets_lost",
            Self::LogHangs(_) => "log_hangs",
            Self::StateHangs(_) => "state_hangs",
            Self::SlowDisk(..) => "slow_disk",
            Self::DiskNearlyFull(..) => "disk_nearly_full",
            Self::TightDisk(_) => "tight_disk",
            Self::WrongClock(..) => "clock",
        }
    }
}

/// Draws which large packets of `host` are lost.
fn packet_filter(world: &World, host: Host, other: Host, rng: &mut StdRng) -> PacketFilter {
    let directions = [Direction::Inbound, Direction::Outbound, Direction::Both];
    let last = world.network.last_connection();
    let some_open = Connections::SomeOpen { offset: rng.random_range(0..3), last };

    PacketFilter {
        host,
        other: rng.random_ratio(1, 3).then_some(other),
        direction: directions[rng.random_range(0..directions.len())],
        // IPv6 guarantees 1,280 bytes with the headers, and a tunnel takes up to a hundred.
        max_bytes: rng.random_range(1200..=1440),
        connections: if rng.random_ratio(1, 4) { some_open } else { Connections::All },
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Link(fault) => fault.fmt(f),
            Self::LogHangs(id) => write!(f, "the disk of node-{id}'s log hangs"),
            Self::StateHangs(id) => write!(f, "the disk of node-{id}'s state hangs"),
            Self::DiskNearlyFull(id, bytes) => {
                write!(f, "the disk of node-{id} is nearly full ({} MiB left)", bytes >> 20)
            }
            Self::TightDisk(id) => write!(f, "the disk of node-{id} has no room for a second copy"),
            Self::SlowDisk(id, ms) => write!(f, "the disks of node-{id} take up to {ms} ms"),
            Self::WrongClock(id, ms) => write!(f, "the clock of node-{id} is {ms} ms off"),
        }
    }
}
