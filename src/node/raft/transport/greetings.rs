//! Limits the number of pending handshakes, because anybody can connect to the peer port. A
//! handshake is pending until the connection is secured and we have answered the peer's *greeting*,
//! the first message, in which it identifies itself.
//!
//! At the limit, a new connection evicts the oldest connection of the subnet that has the most
//! pending ones. Subnets from which members have connected are chosen last. So a flood from
//! elsewhere cannot lock members out.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use oncekey_types::NodeId;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

/// Time to secure a new connection and greet. That takes two round trips, which may go through
/// relays.
pub(super) const GREETING_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of connections that have not greeted yet.
const GREETINGS_MAX: usize = 32;
/// How many evicted connections may still be closing, in addition to [`GREETINGS_MAX`].
const CLOSING_MAX: usize = 8;

/// The key by which connections are counted: an IPv4 address, or the /64 prefix of an IPv6 address.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Subnet(u128);

impl From<IpAddr> for Subnet {
    fn from(address: IpAddr) -> Self {
        match address.to_canonical() {
            IpAddr::V4(address) => Self(address.to_bits().into()),
            IpAddr::V6(address) => Self(address.to_bits() >> 64 << 64),
        }
    }
}

/// The connections that have not greeted yet.
#[derive(Clone)]
pub(super) struct PendingHandshakes {
    waiting: Arc<Mutex<Waiting>>,
    /// Bounds the open files.
    permits: Arc<Semaphore>,
}

#[derive(Default)]
struct Waiting {
    next: u64,
    /// The connections by their numbers, and so oldest first. Removing an entry drops its channel,
    /// which tells the connection's task to close it.
    pending: BTreeMap<u64, (Subnet, oneshot::Sender<()>)>,
    /// Where each member connected from last.
    members: BTreeMap<NodeId, Subnet>,
}

/// A connection that has not greeted yet.
pub(super) struct PendingHandshake {
    greetings: PendingHandshakes,
    number: u64,
    subnet: Subnet,
    replaced: oneshot::Receiver<()>,
    _permit: Option<OwnedSemaphorePermit>,
}

impl Default for PendingHandshakes {
    fn default() -> Self {
        let permits = Arc::new(Semaphore::new(GREETINGS_MAX + CLOSING_MAX));
        Self { waiting: Arc::default(), permits }
    }
}

impl PendingHandshakes {
    /// Counts a connection from `address` until the result is dropped. Waits if too many evicted
    /// connections have not closed yet.
    pub(super) async fn add(&self, address: IpAddr) -> PendingHandshake {
        let subnet = address.into();
        let (keep, replaced) = oneshot::channel();
        let number = self.waiting.lock().add(subnet, keep);
        // The semaphore is never closed.
        let permit = Arc::clone(&self.permits).acquire_owned().await.ok();
        PendingHandshake { greetings: self.clone(), number, subnet, replaced, _permit: permit }
    }
}

impl Waiting {
    /// Adds a connection, and closes another at the limit.
    fn add(&mut self, subnet: Subnet, keep: oneshot::Sender<()>) -> u64 {
        if self.pending.len() >= GREETINGS_MAX
            && let Some(number) = self.to_replace()
        {
            self.pending.remove(&number);
        }

        let number = self.next;
        self.next += 1;
        self.pending.insert(number, (subnet, keep));
        number
    }

    /// The connection to close for a new one.
    fn to_replace(&self) -> Option<u64> {
        let mut subnets = BTreeMap::<Subnet, (usize, u64)>::new();
        for (number, (subnet, _)) in &self.pending {
            let (count, _oldest) = subnets.entry(*subnet).or_insert((0, *number));
            *count += 1;
        }

        let members: BTreeSet<Subnet> = self.members.values().copied().collect();
        let worst = subnets.into_iter().max_by_key(|&(subnet, (count, oldest))| {
            (!members.contains(&subnet), count, Reverse(oldest))
        });
        worst.map(|(_, (_, oldest))| oldest)
    }
}

impl PendingHandshake {
    /// Returns when a newer connection replaces this one.
    pub(super) async fn replaced(&mut self) {
        // Nothing is ever sent on the channel. Eviction drops its other end, which ends this wait.
        let _ = (&mut self.replaced).await;
    }

    /// Notes that this is a connection of the member `node`.
    pub(super) fn greeted(self, node: NodeId) {
        self.greetings.waiting.lock().members.insert(node, self.subnet);
    }
}

impl Drop for PendingHandshake {
    fn drop(&mut self) {
        self.greetings.waiting.lock().pending.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn address(last: usize) -> IpAddr {
        IpAddr::from([10, 0, u8::try_from(last / 256).unwrap(), u8::try_from(last % 256).unwrap()])
    }

    fn add(greetings: &PendingHandshakes, last: usize) -> PendingHandshake {
        greetings.add(address(last)).now_or_never().unwrap()
    }

    fn lost(pending: &mut [PendingHandshake]) -> Vec<usize> {
        let lost = pending.iter_mut().map(|pending| pending.replaced().now_or_never().is_some());
        lost.enumerate().filter(|(_, lost)| *lost).map(|(position, _)| position).collect()
    }

    #[test]
    fn the_oldest_connection_of_the_busiest_address_is_replaced_first() {
        let greetings = PendingHandshakes::default();
        let mut others: Vec<_> = (0..6).map(|last| add(&greetings, last)).collect();
        let mut flood: Vec<_> = (6..GREETINGS_MAX).map(|_| add(&greetings, 9)).collect();
        assert!(lost(&mut flood).is_empty());
        let late = add(&greetings, 10);
        let more = add(&greetings, 9);
        assert_eq!(lost(&mut flood), [0, 1]);
        assert!(lost(&mut others).is_empty());
        drop((late, more, others, flood));
        assert!(greetings.waiting.lock().pending.is_empty());
    }

    #[test]
    fn the_addresses_of_members_are_spared() {
        let greetings = PendingHandshakes::default();
        add(&greetings, 1).greeted(NodeId(1));
        let mut members: Vec<_> = (0..9).map(|_| add(&greetings, 1)).collect();
        let mut flood: Vec<_> = (9..GREETINGS_MAX).map(|last| add(&greetings, last)).collect();
        let _late = add(&greetings, 2);
        assert_eq!((lost(&mut members), lost(&mut flood)), (vec![], vec![0]));
    }
}
