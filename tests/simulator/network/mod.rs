//! The simulated network: TCP over links with a round trip, jitter, loss and bandwidth. Every byte
//! that is written is in the [`Trace`].
//!
//! turmoil's network would not do. It has no bandwidth, never sends a lost packet again, and
//! refuses a connection over a cut link at once, which tells a node more than a real network does.

mod links;
mod pipe;
mod sockets;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};

use crate::{plan::Plan, trace::Trace};
pub(crate) use links::{Connections, Direction, Host, LinkFault, PacketFilter};
use links::{Links, Path};
use pipe::{Close, PACKET_BYTES, Pipe};
pub(crate) use sockets::Sockets;

/// Clones share the network.
#[derive(Clone)]
pub(crate) struct SimNetwork {
    state: Arc<Mutex<State>>,
    trace: Trace,
}

struct State {
    links: Links,
    listeners: BTreeMap<(Host, u16), Backlog>,
    /// The pipe from the host that has dialled, and the one back.
    connections: BTreeMap<u64, [Pipe; 2]>,
    opened: u64,
    /// The connections that may have something to send or to deliver.
    busy: BTreeSet<u64>,
}

#[derive(Default)]
struct Backlog {
    waiting: VecDeque<(End, Host)>,
    acceptor: Option<Waker>,
}

/// One end of a connection.
#[derive(Clone, Copy)]
struct End {
    connection: u64,
    /// The position of the pipe to which it writes.
    side: usize,
}

impl End {
    fn other(self) -> Self {
        Self { side: 1 - self.side, ..self }
    }
}

impl SimNetwork {
    pub(crate) fn new(plan: Plan, trace: Trace) -> Self {
        let state = State {
            links: Links::new(plan),
            listeners: BTreeMap::new(),
            connections: BTreeMap::new(),
            opened: 0,
            busy: BTreeSet::new(),
        };
        Self { state: Arc::new(Mutex::new(state)), trace }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Sends and delivers for one step of the simulation. Connections get equal shares of their
    /// link.
    pub(crate) fn step(&self, now: Duration) {
        let State { links, connections, busy, .. } = &mut *self.state();
        let mut senders = BTreeMap::<_, usize>::new();
        let pipes = busy.iter().filter_map(|number| connections.get(number)).flatten();
        for pipe in pipes.filter(|pipe| pipe.wants_to_send(now)) {
            *senders.entry((pipe.path.from, pipe.path.to)).or_default() += 1;
        }
        busy.retain(|number| {
            let Some(pipes) = connections.get_mut(number) else { return false };
            for pipe in pipes.iter_mut().filter(|pipe| pipe.wants_to_send(now)) {
                let senders = senders[&(pipe.path.from, pipe.path.to)];
                pipe.send(links, now, links.bytes_per_tick(pipe.path).div_ceil(senders));
            }
            for (side, back) in [(0, 1), (1, 0)] {
                if pipes[side].deliver(now) && !pipes[back].has_writer {
                    pipes[back].reset();
                }
                if pipes[side].closed == Some(Close::Reset) {
                    pipes[back].abandon();
                }
            }
            if pipes.iter().all(|pipe| !pipe.has_reader && !pipe.has_writer) {
                connections.remove(number);
                return false;
            }
            !pipes.iter().all(Pipe::is_idle)
        });
    }

    pub(crate) fn begin(&self, fault: LinkFault) {
        self.state().links.faults.push(fault);
    }

    pub(crate) fn end(&self, fault: LinkFault) {
        let faults = &mut self.state().links.faults;
        if let Some(position) = faults.iter().position(|other| *other == fault) {
            faults.remove(position);
        }
    }

    /// Whether `from` can open a connection to `to`, and use it for packets of any size.
    pub(crate) fn can_dial(&self, from: Host, to: Host) -> bool {
        let state = self.state();
        let path = Path { from, to, is_outgoing: true };
        let loses_large = |path| state.links.is_too_large(path, state.opened + 1, PACKET_BYTES);
        state.can_dial(path) && !loses_large(path) && !loses_large(path.back())
    }

    /// The number of the newest connection.
    pub(crate) fn last_connection(&self) -> u64 {
        self.state().opened
    }

    /// Stops the connections that are open between two hosts for ever, without telling either. New
    /// ones work.
    pub(crate) fn hang_connections(&self, a: Host, b: Host) {
        for pipe in self.state().connections.values_mut().flatten() {
            pipe.hangs |= [(a, b), (b, a)].contains(&(pipe.path.from, pipe.path.to));
        }
    }

    /// Silences `host`. It forgets its connections without closing them, so the other end learns of
    /// that only when it sends something after the power is back.
    pub(crate) fn power_off(&self, host: Host) {
        let state = &mut *self.state();
        state.links.powerless.insert(host);
        let pipes = state.connections.values_mut().flatten();
        pipes.filter(|pipe| pipe.path.from == host).for_each(Pipe::abandon);
    }

    pub(crate) fn power_on(&self, host: Host) {
        self.state().links.powerless.remove(&host);
    }
}

impl State {
    fn can_dial(&self, path: Path) -> bool {
        !self.links.is_cut(path) && !self.links.is_cut(path.back())
    }

    /// How long the first packet of a connection and its answer take, unless one of them is lost.
    fn handshake(&mut self, path: Path) -> Option<(Duration, Duration)> {
        let arrives = self.can_dial(path) && !self.links.loses(path, 2);
        arrives.then(|| (self.links.delay(path), self.links.delay(path.back())))
    }

    /// None if nobody listens.
    fn connect(&mut self, path: Path, port: u16) -> Option<End> {
        let backlog = self.listeners.get_mut(&(path.to, port))?;
        self.opened += 1;
        let end = End { connection: self.opened, side: 0 };
        let pipes = [path, path.back()].map(|path| Pipe::new(path, end.connection));
        self.connections.insert(end.connection, pipes);
        backlog.waiting.push_back((end.other(), path.from));
        backlog.acceptor.take().into_iter().for_each(Waker::wake);
        Some(end)
    }

    fn listen(&mut self, host: Host, port: u16) -> io::Result<()> {
        if self.listeners.contains_key(&(host, port)) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        self.listeners.insert((host, port), Backlog::default());
        Ok(())
    }

    fn accept(&mut self, cx: &Context<'_>, host: Host, port: u16) -> Poll<(End, Host)> {
        let Some(backlog) = self.listeners.get_mut(&(host, port)) else { return Poll::Pending };
        backlog.acceptor = Some(cx.waker().clone());
        backlog.waiting.pop_front().map_or(Poll::Pending, Poll::Ready)
    }

    fn stop_listening(&mut self, host: Host, port: u16) {
        for (end, _) in self.listeners.remove(&(host, port)).unwrap_or_default().waiting {
            self.stop_reading(end);
            self.stop_writing(end);
        }
    }

    /// The pipe to which `end` writes. The next step looks at it.
    fn pipe_from(&mut self, end: End) -> Option<&mut Pipe> {
        self.busy.insert(end.connection);
        Some(&mut self.connections.get_mut(&end.connection)?[end.side])
    }

    fn stop_reading(&mut self, end: End) {
        if let Some(pipe) = self.pipe_from(end.other()) {
            pipe.has_reader = false;
        }
    }

    fn stop_writing(&mut self, end: End) {
        self.pipe_from(end).into_iter().for_each(Pipe::finish);
    }
}
