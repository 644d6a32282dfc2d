//! A limit that all clients share: for event streams, for large request bodies, and for replies
//! that are not read yet.
//!
//! When the limit is reached, the IP address that uses the most has to make room. If a request
//! comes from an address that uses less, the node closes connections of the heaviest address,
//! oldest request first. If the request comes from the heaviest address itself, the node refuses
//! it.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;

use crate::limits::{
    addresses::ClientAddress,
    connections::{Connection, InUse, IpPrefix},
};

pub(crate) struct FairLimit {
    max: usize,
    used: Mutex<Used>,
}

#[derive(Default)]
struct Used {
    /// Number of the next share.
    next: u64,
    total: usize,
    by_prefix: BTreeMap<IpPrefix, usize>,
    /// The address, amount and connection of each share, by its number, so the oldest comes first.
    shares: BTreeMap<u64, (IpPrefix, usize, Option<Arc<Connection>>)>,
}

/// The part of the limit that one request holds. Dropping it releases that part.
pub(crate) struct Share {
    number: u64,
    all: Arc<FairLimit>,
    _in_use: Option<InUse>,
}

/// The result of [`FairLimit::take`].
pub(crate) struct Granted {
    pub(crate) share: Share,
    /// Whether connections of other clients were closed to make room.
    pub(crate) closed_others: bool,
}

impl FairLimit {
    pub(crate) fn new(max: usize) -> Arc<Self> {
        Arc::new(Self { max, used: Mutex::default() })
    }

    /// Reserves `amount` for a request from `client`, and closes connections of other addresses if
    /// that is needed to make room. Returns `None` if the limit is reached and no other address
    /// uses more than this one would.
    ///
    /// While nothing is reserved, any amount is granted, even one above the limit.
    pub(crate) fn take(self: &Arc<Self>, client: &ClientAddress, amount: usize) -> Option<Granted> {
        let mut closed = Vec::new();
        let number = self.used.lock().take(self.max, client, amount, &mut closed);
        for connection in &closed {
            connection.close();
        }

        let in_use = client.connection.as_ref().map(Connection::begin);
        let share = Share { number: number?, all: Arc::clone(self), _in_use: in_use };
        Some(Granted { share, closed_others: !closed.is_empty() })
    }
}

impl Used {
    /// Adds a share and returns its number. The connections that must be closed to make room are
    /// added to `closed`.
    fn take(
        &mut self,
        max: usize,
        client: &ClientAddress,
        amount: usize,
        closed: &mut Vec<Arc<Connection>>,
    ) -> Option<u64> {
        let prefix = client.prefix;
        let would_use = self.by_prefix.get(&prefix).map_or(amount, |used| used + amount);

        // Until the new share fits, evict the oldest share of the address that uses the most.
        while self.total > 0 && self.total + amount > max {
            let heaviest = self.by_prefix.iter().max_by_key(|(_, used)| **used);
            let (&heaviest, _) = heaviest.filter(|(_, used)| **used > would_use)?;
            let (&oldest, _) = self.shares.iter().find(|(_, (prefix, ..))| *prefix == heaviest)?;
            if let Some(connection) = self.remove(oldest) {
                closed.push(connection);
            }
        }

        let number = self.next;
        self.next += 1;
        self.total += amount;
        *self.by_prefix.entry(prefix).or_default() += amount;
        self.shares.insert(number, (prefix, amount, client.connection.clone()));
        Some(number)
    }

    /// Releases a share, unless it has already been evicted, and returns its connection.
    fn remove(&mut self, number: u64) -> Option<Arc<Connection>> {
        let (prefix, amount, connection) = self.shares.remove(&number)?;
        self.total -= amount;
        if let Some(of_prefix) = self.by_prefix.get_mut(&prefix) {
            *of_prefix -= amount;
            if *of_prefix == 0 {
                self.by_prefix.remove(&prefix);
            }
        }
        connection
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let connection = self.all.used.lock().remove(self.number);
        // Dropped after the lock is released, because dropping the last reference to a connection
        // takes another lock.
        drop(connection);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_that_uses_most_makes_room_and_gets_no_more() {
        let client = |last: u8| ClientAddress::new(([192, 0, 2, last], 1).into(), None);
        let shares = FairLimit::new(100);
        let take = |last, amount| shares.take(&client(last), amount);
        let uses = |last| shares.used.lock().by_prefix.get(&client(last).prefix).copied();
        let greedy: Vec<_> = (0..10).map(|_| take(1, 10).unwrap()).collect();
        assert!(take(1, 10).is_none(), "no other address uses more");
        let modest = take(2, 15).unwrap();
        assert_eq!((uses(1), uses(2)), (Some(80), Some(15)));
        assert!(take(3, 90).is_none(), "it would use most");
        assert_eq!(uses(1), Some(80), "a refused client takes nothing from others");
        drop((greedy, modest));
        assert!(shares.used.lock().by_prefix.is_empty());
        assert!(take(3, 900).is_some(), "the first share may exceed the limit");
    }
}
