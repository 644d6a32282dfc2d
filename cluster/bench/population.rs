//! The users of a benchmark: whose keys to fetch next, and which keys have arrived.

use std::sync::{
    Mutex, PoisonError,
    atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
};

use anyhow::Result;
use oncekey_types::{AccessKey, OneTimePreKeyId, UserId, limits};
use serde::Serialize;

/// Most one-time prekeys that each user publishes, with the ids from 1.
pub(crate) const POOL_KEYS: u32 = 200;
/// How many of them are fetched. By default, servers withhold the last ones.
pub(crate) const KEYS_PER_USER: u32 = fetched_of(POOL_KEYS);

const _: () = assert!(POOL_KEYS as usize <= limits::UPLOAD_MAX);

const fn fetched_of(pool: u32) -> u32 {
    pool / 4 * 3
}

/// All users that were published in this run.
pub(crate) struct Population {
    /// Random; makes the names unique.
    run: u64,
    /// One-time prekeys that each user publishes.
    pub(crate) pool: u32,
    /// Random; the access keys of the users follow from it. `None` if they are fetched by name.
    access_secret: Option<u128>,
    users: Vec<User>,
    unclaimed: AtomicU64,
    audit: Mutex<Audit>,
}

#[derive(Default)]
struct User {
    claimed: AtomicU32,
    /// One bit for each key.
    received: [AtomicU64; KEYS_PER_USER.div_ceil(u64::BITS) as usize],
}

/// The right to fetch one key of a user.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Claim {
    pub(crate) user: usize,
    /// How many of the user's keys were claimed before.
    pub(crate) number: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub(crate) struct Audit {
    pub(crate) delivered: u64,
    pub(crate) retries: u64,
    pub(crate) delivered_twice: u64,
    pub(crate) never_published: u64,
    /// Keys that the nodes used up and no client received.
    pub(crate) undelivered: u64,
    /// Fetches that no node answered.
    pub(crate) unanswered: u64,
    /// Fetches without a key although there was one.
    pub(crate) without_key: u64,
    pub(crate) refused: u64,
}

impl Population {
    /// `pool` is a multiple of 4 up to [`POOL_KEYS`].
    pub(crate) fn new(users: u64, pool: u32) -> Self {
        let mut population = Self {
            run: rand::random(),
            pool,
            access_secret: None,
            users: Vec::new(),
            unclaimed: AtomicU64::new(0),
            audit: Mutex::default(),
        };
        population.grow(users);
        population
    }

    /// A population without users yet, whose keys are fetched with access keys.
    pub(crate) fn nameless(pool: u32) -> Self {
        Self { access_secret: Some(rand::random()), ..Self::new(0, pool) }
    }

    pub(crate) fn access_key(&self, user: usize) -> Option<AccessKey> {
        self.access_secret
            .map(|secret| AccessKey::from_bytes((secret ^ user as u128).to_be_bytes()))
    }

    pub(crate) fn grow(&mut self, users: u64) {
        self.users.extend((0..users).map(|_| User::default()));
        *self.unclaimed.get_mut() += users * u64::from(self.keys_per_user());
    }

    pub(crate) fn keys_per_user(&self) -> u32 {
        if self.access_secret.is_some() { self.pool / 2 } else { fetched_of(self.pool) }
    }

    pub(crate) fn users(&self) -> usize {
        self.users.len()
    }

    pub(crate) fn name(&self, user: usize) -> Result<UserId> {
        Ok(UserId::new(format!("bench-{:016x}-{user}", self.run))?)
    }

    /// Keys that were not fetched yet.
    pub(crate) fn unclaimed(&self) -> u64 {
        self.unclaimed.load(Relaxed)
    }

    /// Keys that the nodes store.
    pub(crate) fn stored(&self) -> u64 {
        self.unclaimed() + self.users.len() as u64 * u64::from(self.pool - self.keys_per_user())
    }

    /// Claims a key of a random user; `None` when there is none left.
    pub(crate) fn claim(&self) -> Option<Claim> {
        self.unclaimed.fetch_update(Relaxed, Relaxed, |left| left.checked_sub(1)).ok()?;
        loop {
            let user = rand::random_range(0..self.users.len());
            let number = self.users[user].claimed.fetch_add(1, Relaxed);
            if number < self.keys_per_user() {
                return Some(Claim { user, number });
            }
        }
    }

    /// The position of the key `id` in the pool that a user published. The ids start at 1, or one pool later:
    /// in a restored cluster, a new device first makes prekeys for the wrong epoch.
    pub(crate) fn position(&self, id: OneTimePreKeyId) -> Option<u32> {
        let position = id.0.checked_sub(1).filter(|position| *position < 2 * self.pool);
        position.map(|position| position % self.pool)
    }

    pub(crate) fn receive(&self, claim: Claim, id: OneTimePreKeyId) {
        let Some(bit) = self.position(id).filter(|bit| *bit < self.keys_per_user()) else {
            return self.count(|audit| audit.never_published += 1);
        };
        let word = &self.users[claim.user].received[(bit / u64::BITS) as usize];
        let mask = 1 << (bit % u64::BITS);
        if word.fetch_or(mask, Relaxed) & mask != 0 {
            self.count(|audit| audit.delivered_twice += 1);
        }
    }

    /// A claim of the next key of each user whose keys are not all fetched, and how many arrived.
    pub(crate) fn visited(&self) -> Vec<(Claim, u32)> {
        let visited = self.users.iter().enumerate().filter_map(|(user, keys)| {
            let received = keys.received.iter().map(|word| word.load(Relaxed).count_ones()).sum();
            let number = keys.claimed.load(Relaxed);
            (1..self.keys_per_user())
                .contains(&number)
                .then_some((Claim { user, number }, received))
        });
        visited.collect()
    }

    pub(crate) fn count(&self, count: impl FnOnce(&mut Audit)) {
        count(&mut self.audit.lock().unwrap_or_else(PoisonError::into_inner));
    }

    pub(crate) fn audit(&self) -> Audit {
        let words = self.users.iter().flat_map(|user| &user.received);
        let delivered = words.map(|word| u64::from(word.load(Relaxed).count_ones())).sum();
        let mut audit = Audit::default();
        self.count(|counted| audit = Audit { delivered, ..*counted });
        audit
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_key_is_claimed_once() {
        let mut population = Population::new(3, 8);
        population.claim().unwrap();
        population.grow(2);
        let claims: Vec<_> = std::iter::from_fn(|| population.claim()).collect();
        let keys: BTreeSet<_> = claims.iter().map(|claim| (claim.user, claim.number)).collect();
        assert_eq!(keys.len(), 5 * 6 - 1);
        assert_eq!((population.unclaimed(), population.visited()), (0, Vec::new()));
    }

    #[test]
    fn a_key_that_arrives_twice_or_was_never_published_is_counted() {
        let population = Population::new(1, POOL_KEYS);
        let claim = population.claim().unwrap();
        for id in [1, KEYS_PER_USER, 7, 7, 0, KEYS_PER_USER + 1] {
            population.receive(claim, OneTimePreKeyId(id));
        }
        let wanted =
            Audit { delivered: 3, delivered_twice: 1, never_published: 2, ..Audit::default() };
        assert_eq!(population.audit(), wanted);
        assert_eq!(population.visited(), [(Claim { user: 0, number: 1 }, 3)]);
    }
}
