//! Wakes the tasks that wait for a change of a user's records on this node.
//!
//! A user's watchers are woken by every applied entry that names the user, by a snapshot that
//! replaces the state, and by a step of a split that moves the user. No change is missed between
//! two waits, but several changes may be reported as one.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use oncekey_types::{HashRange, UserHash, UserId};
use parking_lot::Mutex;
use tokio::sync::watch;

/// The watchers of all shards, so that a watch outlasts a split. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Watchers(Arc<Inner>);

#[derive(Default)]
struct Inner {
    /// The length of `users`, so that applying needs no lock while nobody watches.
    watched: AtomicUsize,
    /// Users with the same hash wake each other, which does no harm.
    users: Mutex<BTreeMap<UserHash, watch::Sender<()>>>,
}

impl Watchers {
    pub(crate) fn watch(&self, user: &UserId) -> Watch {
        let user = UserHash::of(user);
        let mut users = self.0.users.lock();
        let changes = users.entry(user).or_insert_with(|| watch::channel(()).0).subscribe();
        self.0.watched.store(users.len(), Ordering::Release);
        Watch { user, changes: Some(changes), watchers: self.clone() }
    }

    pub(crate) fn wake<'a>(&self, users: impl Iterator<Item = &'a UserId>) {
        if self.0.watched.load(Ordering::Acquire) == 0 {
            return;
        }

        let watched = self.0.users.lock();
        for user in users {
            if let Some(changes) = watched.get(&UserHash::of(user)) {
                changes.send_replace(());
            }
        }
    }

    pub(crate) fn wake_range(&self, range: HashRange) {
        let Ok(start) = u32::try_from(range.start) else { return };
        let watched = self.0.users.lock();
        let from_start = watched.range(UserHash(start)..);
        for (_, changes) in from_start.take_while(|(hash, _)| range.contains(**hash)) {
            changes.send_replace(());
        }
    }
}

/// Watches the records of one user on this node.
pub struct Watch {
    user: UserHash,
    /// Always `Some`, except that `drop` takes it out early.
    changes: Option<watch::Receiver<()>>,
    watchers: Watchers,
}

impl Watch {
    /// Waits until something may have changed since the last call, or since the watch was created.
    pub async fn changed(&mut self) {
        let changed = match &mut self.changes {
            Some(changes) => changes.changed().await.is_ok(),
            None => false,
        };
        if !changed {
            // Not reached: the sender lives as long as its watchers.
            std::future::pending::<()>().await;
        }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let mut users = self.watchers.0.users.lock();
        // Drop the receiver under the lock. If the last two watches of a user end at the same time,
        // exactly one of them then sees no receivers and removes the entry.
        self.changes = None;
        if users.get(&self.user).is_some_and(|changes| changes.receiver_count() == 0) {
            users.remove(&self.user);
        }
        self.watchers.0.watched.store(users.len(), Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn user(name: &str) -> UserId {
        UserId::new(name).unwrap()
    }

    #[test]
    fn a_watcher_is_woken_for_its_own_user_and_for_everyone() {
        let watchers = Watchers::default();
        let mut alice = watchers.watch(&user("alice"));
        let mut bob = watchers.watch(&user("bob"));
        watchers.wake([user("bob"), user("carol"), user("bob")].iter());
        assert!(bob.changed().now_or_never().is_some());
        assert!(bob.changed().now_or_never().is_none(), "two changes are one");
        assert!(alice.changed().now_or_never().is_none());
        watchers.wake_range(HashRange::ALL);
        assert!(alice.changed().now_or_never().is_some() && bob.changed().now_or_never().is_some());
    }

    #[test]
    fn nothing_is_left_of_watches_that_ended() {
        let watchers = Watchers::default();
        let first = watchers.watch(&user("bob"));
        let second = watchers.watch(&user("bob"));
        drop(first);
        assert_eq!(watchers.0.watched.load(Ordering::Acquire), 1);
        drop(second);
        assert_eq!(watchers.0.watched.load(Ordering::Acquire), 0);
        assert!(watchers.0.users.lock().is_empty());
        watchers.wake([user("bob")].iter());
    }
}
