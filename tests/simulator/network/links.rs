//! The links between hosts: how long packets take, and which of them get through.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use oncekey_types::NodeId;
use rand::{RngExt as _, rngs::StdRng};

use crate::{
    clock::TICK,
    plan::{self, Plan},
};

/// Longest time that a packet takes between a node and a client or the witness, which are near
/// every node.
const NEARBY_MAX: Duration = Duration::from_millis(4);
/// What Linux adds to the round trip before it sends a packet again.
const RETRANSMIT_AFTER_MIN: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Host {
    Node(NodeId),
    /// The host of all clients.
    Clients,
    Witness,
}

impl Host {
    /// The host with the name that it displays, or with its [loopback address](Self::loopback).
    pub(super) fn named(name: &str) -> Option<Self> {
        match name.strip_prefix("node-").or(name.strip_prefix("127.0.0.")) {
            Some(id) => Some(Self::Node(NodeId(id.parse().ok()?))),
            None => {
                [Self::Clients, Self::Witness].into_iter().find(|host| host.to_string() == name)
            }
        }
    }

    /// The address of a tunnel to `node`. Without a certificate, an operator must use such a name.
    pub(crate) fn loopback(node: NodeId) -> String {
        format!("127.0.0.{node}")
    }

    fn is_node(self) -> bool {
        matches!(self, Self::Node(_))
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(id) => write!(f, "node-{id}"),
            Self::Clients => f.write_str("clients"),
            Self::Witness => f.write_str("witness"),
        }
    }
}

/// A fault of the network. Packets are dropped silently, as a firewall or a dead router drops them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LinkFault {
    Cut(Host, Host),
    /// Drops the packets from the first host to the second.
    OneWay(Host, Host),
    /// Stops the connections that the first host opens to the second, old and new, and not the
    /// others.
    CannotDial(Host, Host),
    /// Stops the connections that other nodes open to this one.
    Undiallable(Host),
    /// Leaves a node with the clients and without the other nodes.
    Outage(Host),
    Isolation(Host),
    /// Holds back all packets between two hosts, and loses none.
    Held(Host, Host),
    /// Holds back all packets from and to a host.
    Paused(Host),
    /// Makes each packet between two hosts late, by up to so long.
    Late(Host, Host, Duration),
    /// Drops only large packets, as a path does whose MTU is smaller than its ends assume.
    LargePackets(PacketFilter),
}

/// Selects the packets between nodes that are too large for their path.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PacketFilter {
    pub(crate) host: Host,
    /// The other end of the path, or `None` for all other nodes.
    pub(crate) other: Option<Host>,
    pub(crate) direction: Direction,
    /// The largest payload that gets through.
    pub(crate) max_bytes: usize,
    pub(crate) connections: Connections,
}

/// The way of a packet, as [`PacketFilter::host`] sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Direction {
    Inbound,
    Outbound,
    Both,
}

/// The connections that take the faulty path.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Connections {
    All,
    /// Every third of those that are open, because a router has moved only their flows. `offset`
    /// says which third, and `last` is the number of the newest connection.
    SomeOpen {
        offset: u64,
        last: u64,
    },
}

impl PacketFilter {
    fn is_on(self, path: Path) -> bool {
        let is_other = |end: Host| self.other.is_none_or(|other| other == end);
        let is_inbound = path.to == self.host && is_other(path.from);
        let is_outbound = path.from == self.host && is_other(path.to);
        path.is_between_nodes()
            && match self.direction {
                Direction::Inbound => is_inbound,
                Direction::Outbound => is_outbound,
                Direction::Both => is_inbound || is_outbound,
            }
    }

    fn affects(self, connection: u64) -> bool {
        match self.connections {
            Connections::All => true,
            Connections::SomeOpen { offset, last } => {
                connection <= last && connection % 3 == offset
            }
        }
    }
}

impl fmt::Display for PacketFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, max_bytes, .. } = self;
        let other = self.other.map_or("the other nodes".to_owned(), |other| other.to_string());
        write!(f, "packets above {max_bytes} bytes are lost ")?;
        match self.direction {
            Direction::Inbound => write!(f, "from {other} to {host}")?,
            Direction::Outbound => write!(f, "from {host} to {other}")?,
            Direction::Both => write!(f, "between {host} and {other}")?,
        }
        match self.connections {
            Connections::All => Ok(()),
            Connections::SomeOpen { .. } => f.write_str(", on a third of the open connections"),
        }
    }
}

impl fmt::Display for LinkFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cut(a, b) => write!(f, "the link between {a} and {b} is cut"),
            Self::OneWay(from, to) => write!(f, "no packet gets from {from} to {to}"),
            Self::CannotDial(from, to) => write!(f, "{from} cannot dial {to}"),
            Self::Undiallable(host) => write!(f, "no node can dial {host}"),
            Self::Outage(host) => write!(f, "{host} is cut off from all nodes"),
            Self::Isolation(host) => write!(f, "{host} is cut off from all nodes and clients"),
            Self::Held(a, b) => write!(f, "packets between {a} and {b} are held back"),
            Self::Paused(host) => write!(f, "{host} is paused"),
            Self::Late(a, b, by) => write!(f, "packets between {a} and {b} are up to {by:?} late"),
            Self::LargePackets(filter) => filter.fmt(f),
        }
    }
}

/// One direction of a connection.
#[derive(Clone, Copy)]
pub(super) struct Path {
    pub(super) from: Host,
    pub(super) to: Host,
    /// Whether `from` has opened the connection.
    pub(super) is_outgoing: bool,
}

impl Path {
    pub(super) fn back(self) -> Self {
        Self { from: self.to, to: self.from, is_outgoing: !self.is_outgoing }
    }

    fn joins(self, a: Host, b: Host) -> bool {
        (self.from, self.to) == (a, b) || (self.from, self.to) == (b, a)
    }

    fn touches(self, host: Host) -> bool {
        self.from == host || self.to == host
    }

    fn is_between_nodes(self) -> bool {
        self.from.is_node() && self.to.is_node()
    }
}

pub(super) struct Links {
    plan: Plan,
    rng: StdRng,
    /// The plan takes too long to draw a round trip for every packet.
    round_trips: BTreeMap<(NodeId, NodeId), Duration>,
    /// A fault that has begun twice is here twice.
    pub(super) faults: Vec<LinkFault>,
    pub(super) powerless: BTreeSet<Host>,
}

impl Links {
    pub(super) fn new(plan: Plan) -> Self {
        Self {
            plan,
            rng: plan::rng(plan.seed, "links"),
            round_trips: BTreeMap::new(),
            faults: Vec::new(),
            powerless: BTreeSet::new(),
        }
    }

    pub(super) fn is_cut(&self, path: Path) -> bool {
        let dialled = if path.is_outgoing { path } else { path.back() };
        let cuts = |fault: &LinkFault| match *fault {
            LinkFault::Cut(a, b) => path.joins(a, b),
            LinkFault::OneWay(from, to) => (path.from, path.to) == (from, to),
            LinkFault::CannotDial(from, to) => (dialled.from, dialled.to) == (from, to),
            LinkFault::Undiallable(host) => dialled.to == host && path.is_between_nodes(),
            LinkFault::Outage(host) => path.touches(host) && path.is_between_nodes(),
            LinkFault::Isolation(host) => path.touches(host),
            LinkFault::Held(..)
            | LinkFault::Paused(_)
            | LinkFault::Late(..)
            | LinkFault::LargePackets(_) => false,
        };
        self.faults.iter().any(cuts) || self.powerless.iter().any(|host| path.touches(*host))
    }

    /// Whether a packet of `bytes` is too large for the path that `connection` takes.
    pub(super) fn is_too_large(&self, path: Path, connection: u64, bytes: usize) -> bool {
        self.faults.iter().any(|fault| match *fault {
            LinkFault::LargePackets(filter) => {
                bytes > filter.max_bytes && filter.is_on(path) && filter.affects(connection)
            }
            _ => false,
        })
    }

    pub(super) fn is_held(&self, path: Path) -> bool {
        self.faults.iter().any(|fault| match *fault {
            LinkFault::Held(a, b) => path.joins(a, b),
            LinkFault::Paused(host) => path.touches(host),
            _ => false,
        })
    }

    pub(super) fn round_trip(&mut self, path: Path) -> Duration {
        let (Host::Node(a), Host::Node(b)) = (path.from, path.to) else { return NEARBY_MAX };
        *self.round_trips.entry((a, b)).or_insert_with(|| self.plan.round_trip(a, b))
    }

    /// Time after which TCP sends a packet again for the first time.
    pub(super) fn retransmit_after(&mut self, path: Path) -> Duration {
        self.round_trip(path) + RETRANSMIT_AFTER_MIN
    }

    /// Draws the time that a packet takes.
    pub(super) fn delay(&mut self, path: Path) -> Duration {
        let (least, mut jitter) = match path.is_between_nodes() {
            true => (self.round_trip(path) / 2, Duration::from_millis(self.plan.jitter_max_ms)),
            false => (Duration::ZERO, NEARBY_MAX),
        };
        for fault in &self.faults {
            if let LinkFault::Late(a, b, by) = *fault
                && path.joins(a, b)
            {
                jitter += by;
            }
        }
        least + jitter.mul_f64(self.rng.random())
    }

    /// Draws whether one of so many `packets` is lost.
    pub(super) fn loses(&mut self, path: Path, packets: usize) -> bool {
        let all_arrive = (1.0 - self.plan.loss).powf(packets as f64);
        path.is_between_nodes() && !self.rng.random_bool(all_arrive)
    }

    /// Bytes that the link carries in one step of the simulation.
    pub(super) fn bytes_per_tick(&self, path: Path) -> usize {
        let bits = u128::from(self.plan.megabits_per_s) * TICK.as_micros();
        usize::try_from(bits / 8).ok().filter(|_| path.is_between_nodes()).unwrap_or(usize::MAX)
    }
}
