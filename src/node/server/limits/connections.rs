//! Limits the open connections of a listener, in total and for each address.
//!
//! At a limit, a new connection evicts an existing one, so that an attacker cannot lock clients out
//! by holding connections open. The candidates are, in this order:
//!
//! 1. Connections that never had an authenticated request. The address with the most of them loses
//!    its oldest.
//! 2. Authenticated connections that are idle, oldest first.
//!
//! An address that is at its own limit evicts only its own connections. A connection that is
//! serving an authenticated request is never evicted. If the listener is full of such connections,
//! new connections wait in the kernel's accept queue.
//!
//! An application's backend serves all its users from a few addresses. So once a request has shown
//! that a connection belongs to a backend, the connection no longer counts towards the limit of its
//! address.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv6Addr},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use axum::{body::Body, response::Response};
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use tokio::{sync::Notify, task::AbortHandle};

/// An evicted connection takes a moment to close. This many of them may be open beyond the limit.
const CLOSING_MAX: usize = 8;

/// The part of a client's address to which limits apply: a whole IPv4 address, or the first 64 bits
/// of an IPv6 address, because one subscriber usually owns a whole /64.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct IpPrefix(IpAddr);

impl IpPrefix {
    pub(crate) fn new(address: IpAddr) -> Self {
        Self(match address.to_canonical() {
            IpAddr::V4(address) => address.into(),
            IpAddr::V6(address) => {
                Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into()
            }
        })
    }
}

pub(crate) struct Connections {
    max: usize,
    open: Mutex<Open>,
    /// The number of authenticated connections that are not serving a request.
    idle: AtomicUsize,
    /// Notified when there may be room.
    changed: Notify,
}

#[derive(Default)]
struct Open {
    /// The number that the next connection gets. A lower number means an older connection.
    next: u64,
    count: usize,
    by_client: BTreeMap<IpPrefix, usize>,
    unauthenticated: Unauthenticated,
    /// Connections on which a caller was authenticated, oldest first.
    authenticated: BTreeMap<u64, (IpPrefix, Arc<Usage>)>,
}

/// An open connection, until dropped.
pub(crate) struct Connection {
    number: u64,
    client: IpPrefix,
    usage: Arc<Usage>,
    all: Arc<Connections>,
}

/// The state of a connection that is needed to decide on its eviction, and to close it.
#[derive(Default)]
struct Usage {
    is_authenticated: AtomicBool,
    /// Whether the latest request was authenticated and admitted.
    is_paid_for: AtomicBool,
    /// Whether the connection no longer counts for its address.
    is_exempt: AtomicBool,
    /// Authenticated requests in progress.
    active: AtomicUsize,
    task: OnceLock<AbortHandle>,
}

/// Protects a connection from eviction while it serves an authenticated request.
pub(crate) struct InUse(Arc<Connection>);

/// The limit that has caused an eviction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Exceeded {
    Address,
    All,
}

impl Connections {
    pub(crate) fn new(max: usize) -> Arc<Self> {
        let open = Mutex::default();
        let idle = AtomicUsize::new(0);
        let changed = Notify::new();
        Arc::new(Self { max, open, idle, changed })
    }

    /// Waits until a new connection fits, or can evict another one.
    pub(crate) async fn room(&self) {
        loop {
            let changed = self.changed.notified();
            {
                let open = self.open.lock();
                let can_evict = !open.unauthenticated.ranking.is_empty()
                    || self.idle.load(Ordering::Relaxed) > 0;
                if open.count < self.max || (can_evict && open.count < self.max + CLOSING_MAX) {
                    return;
                }
            }
            changed.await;
        }
    }

    /// Registers a new connection of `client`, which may have up to `client_max` connections. If
    /// another connection was evicted for it, also returns the limit that was reached. Returns
    /// `None` if a limit is reached and no connection can be evicted.
    pub(crate) fn open(
        self: &Arc<Self>,
        client: IpPrefix,
        client_max: usize,
    ) -> Option<(Arc<Connection>, Option<Exceeded>)> {
        let mut open = self.open.lock();
        let of_client = open.by_client.get(&client).copied().unwrap_or_default();
        let (limit, evicted) = if of_client >= client_max {
            (Some(Exceeded::Address), Some(open.evict(Some(client))?))
        } else if open.count >= self.max {
            (Some(Exceeded::All), Some(open.evict(None)?))
        } else {
            (None, None)
        };

        // Every connection starts as unauthenticated.
        let number = open.next;
        let usage = Arc::<Usage>::default();
        open.next += 1;
        open.count += 1;
        *open.by_client.entry(client).or_default() += 1;
        open.unauthenticated.change(client, |all| all.insert(number, Arc::clone(&usage)));
        drop(open);

        if let Some(usage) = &evicted {
            usage.close();
        }
        Some((Arc::new(Connection { number, client, usage, all: Arc::clone(self) }), limit))
    }
}

impl Open {
    /// Picks a connection to evict, and removes it from the candidates. The caller closes it. If
    /// `only` names a client, only that client's connections are considered.
    fn evict(&mut self, only: Option<IpPrefix>) -> Option<Arc<Usage>> {
        let busiest = || self.unauthenticated.ranking.last().map(|(_, _, client)| *client);
        if let Some(client) = only.or_else(busiest)
            && let Some((_, usage)) = self.unauthenticated.change(client, BTreeMap::pop_first)
        {
            return Some(usage);
        }

        let mut authenticated = self.authenticated.iter();
        let (&number, _) = authenticated.find(|(_, (client, usage))| {
            let is_exempt = usage.is_exempt.load(Ordering::Relaxed);
            only.is_none_or(|wanted| wanted == *client && !is_exempt) && usage.is_idle()
        })?;
        self.authenticated.remove(&number).map(|(_, usage)| usage)
    }
}

/// Connections without an authenticated caller.
#[derive(Default)]
struct Unauthenticated {
    /// The connections of each client, oldest first.
    by_client: BTreeMap<IpPrefix, BTreeMap<u64, Arc<Usage>>>,
    /// The clients, ordered by their number of connections and then by the age of their oldest
    /// connection. The last client is the first to lose one.
    ranking: BTreeSet<(usize, Reverse<u64>, IpPrefix)>,
}

impl Unauthenticated {
    /// Applies `change` to the connections of `client`, and keeps the ranking in step with them.
    fn change<T>(
        &mut self,
        client: IpPrefix,
        change: impl FnOnce(&mut BTreeMap<u64, Arc<Usage>>) -> T,
    ) -> T {
        let rank = |all: &BTreeMap<u64, _>| {
            all.first_key_value().map(|(&oldest, _)| (all.len(), Reverse(oldest), client))
        };

        let mut all = self.by_client.remove(&client).unwrap_or_default();
        if let Some(before) = rank(&all) {
            self.ranking.remove(&before);
        }

        let changed = change(&mut all);
        if let Some(after) = rank(&all) {
            self.ranking.insert(after);
            self.by_client.insert(client, all);
        }
        changed
    }
}

impl Usage {
    fn is_idle(&self) -> bool {
        self.active.load(Ordering::Relaxed) == 0
    }

    fn close(&self) {
        if let Some(task) = self.task.get() {
            task.abort();
        }
    }
}

impl Connection {
    /// Remembers the task that serves the connection, because aborting that task is how it is
    /// closed.
    pub(crate) fn served_by(&self, task: AbortHandle) {
        // This cannot fail, because only one task ever serves a connection.
        let _ = self.usage.task.set(task);
    }

    pub(crate) fn close(&self) {
        self.usage.close();
    }

    /// Whether somebody answers for the bytes that flow now: a backend, a trusted proxy, or the
    /// caller of the latest request, who pays for them.
    pub(crate) fn is_paid_for(&self) -> bool {
        self.usage.is_paid_for.load(Ordering::Relaxed)
            || self.usage.is_exempt.load(Ordering::Relaxed)
            || !self.usage.is_idle()
    }

    /// Notes that nobody pays for the current request, unless it [begins](Self::begin) afterwards.
    pub(crate) fn note_unpaid(&self) {
        self.usage.is_paid_for.store(false, Ordering::Relaxed);
    }

    /// Stops counting the connection for its address. It still counts towards the total.
    pub(crate) fn exempt(&self) {
        if self.usage.is_exempt.swap(true, Ordering::Relaxed) {
            return;
        }

        let mut open = self.all.open.lock();
        if let Some(of_client) = open.by_client.get_mut(&self.client) {
            *of_client -= 1;
            if *of_client == 0 {
                open.by_client.remove(&self.client);
            }
        }
    }

    /// Marks the start of an authenticated request. The connection is not evicted until the
    /// returned guard is dropped.
    pub(crate) fn begin(self: &Arc<Self>) -> InUse {
        let was_idle = self.usage.active.fetch_add(1, Ordering::Relaxed) == 0;
        self.usage.is_paid_for.store(true, Ordering::Relaxed);

        // The cheap load comes first, so that only a connection's first request needs the swap.
        let was_authenticated = self.usage.is_authenticated.load(Ordering::Relaxed)
            || self.usage.is_authenticated.swap(true, Ordering::Relaxed);
        if was_authenticated {
            self.all.idle.fetch_sub(usize::from(was_idle), Ordering::Relaxed);
        } else {
            let mut open = self.all.open.lock();
            // Move the connection to the authenticated ones, unless it has just been evicted.
            if let Some(usage) =
                open.unauthenticated.change(self.client, |all| all.remove(&self.number))
            {
                open.authenticated.insert(self.number, (self.client, usage));
            }
        }

        InUse(Arc::clone(self))
    }
}

impl InUse {
    /// Keeps the connection in use until the body of `response` has been sent.
    pub(crate) fn until_sent(self, response: Response) -> Response {
        let hold = move |error| {
            // The closure exists only to own `self`, which is then dropped with the body.
            let _ = &self;
            error
        };
        response.map(|body| Body::new(body.map_err(hold)))
    }
}

impl Drop for InUse {
    fn drop(&mut self) {
        if self.0.usage.active.fetch_sub(1, Ordering::Relaxed) == 1 {
            self.0.all.idle.fetch_add(1, Ordering::Relaxed);
            self.0.all.changed.notify_one();
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // This takes the connection off its address's count, unless that has already happened.
        self.exempt();
        let is_authenticated = self.usage.is_authenticated.load(Ordering::Relaxed);
        self.all.idle.fetch_sub(usize::from(is_authenticated), Ordering::Relaxed);

        let mut open = self.all.open.lock();
        open.count -= 1;
        open.authenticated.remove(&self.number);
        open.unauthenticated.change(self.client, |all| all.remove(&self.number));
        drop(open);

        self.all.changed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use futures_util::FutureExt as _;
    use tokio::task::JoinHandle;

    use super::*;

    /// Opens a connection from 192.0.2.`last`, and says for which limit another was closed.
    fn open(
        all: &Arc<Connections>,
        last: u8,
    ) -> Option<(Arc<Connection>, JoinHandle<()>, Option<Exceeded>)> {
        let (connection, limit) = all.open(IpPrefix::new([192, 0, 2, last].into()), 3)?;
        let task = tokio::spawn(pending());
        connection.served_by(task.abort_handle());
        Some((connection, task, limit))
    }

    async fn is_closed(task: JoinHandle<()>) -> bool {
        tokio::task::yield_now().await;
        task.is_finished()
    }

    #[tokio::test]
    async fn the_busiest_address_makes_room_with_its_oldest_unauthenticated_connection() {
        let all = Connections::new(5);
        let (_first, first, _) = open(&all, 9).unwrap();
        let (known, known_task, _) = open(&all, 1).unwrap();
        drop(known.begin());
        let (_oldest, oldest, _) = open(&all, 1).unwrap();
        let (_second, second, _) = open(&all, 1).unwrap();
        let (_other, other, limit) = open(&all, 2).unwrap();
        assert_eq!(limit, None);
        let (_new, _, limit) = open(&all, 3).unwrap();
        assert_eq!(limit, Some(Exceeded::All));
        assert!(is_closed(oldest).await);
        for kept in [first, known_task, second, other] {
            assert!(!is_closed(kept).await);
        }
    }

    #[tokio::test]
    async fn an_address_at_its_limit_loses_its_own_connections() {
        let all = Connections::new(9);
        let (_other, other, _) = open(&all, 2).unwrap();
        let opened: Vec<_> = (0..3).map(|_| open(&all, 1).unwrap()).collect();
        let [_first, second, _third] = &opened[..] else { unreachable!() };
        let _in_use = opened[0].0.begin();
        let (_new, _, limit) = open(&all, 1).unwrap();
        assert_eq!(limit, Some(Exceeded::Address));
        tokio::task::yield_now().await;
        assert!(second.1.is_finished() && !opened[0].1.is_finished());
        assert!(!is_closed(other).await);
    }

    #[tokio::test]
    async fn a_connection_is_in_use_until_its_response_has_ended() {
        let all = Connections::new(1);
        let (backup, _task, _) = open(&all, 1).unwrap();
        let response = backup.begin().until_sent(Response::new(Body::from("a chunk")));
        assert!(open(&all, 2).is_none());
        drop(response);
        assert!(open(&all, 2).is_some());
    }

    #[tokio::test]
    async fn connections_in_use_stay_and_new_ones_wait() {
        let all = Connections::new(2);
        let opened: Vec<_> = (1..3).map(|last| open(&all, last).unwrap()).collect();
        let mut in_use: Vec<_> = opened.iter().map(|(connection, ..)| connection.begin()).collect();
        assert!(all.room().now_or_never().is_none());
        assert!(open(&all, 3).is_none());
        drop(in_use.pop());
        all.room().await;
        let (_new, _, limit) = open(&all, 3).unwrap();
        assert_eq!(limit, Some(Exceeded::All));
        tokio::task::yield_now().await;
        assert!(!opened[0].1.is_finished() && opened[1].1.is_finished());
    }
}
