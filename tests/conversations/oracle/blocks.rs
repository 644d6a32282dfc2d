//! A block follows the user's last decision, on whichever device that was made.

use oncekey_client::ContactInfo;
use oncekey_types::TimestampMs;

use crate::{
    ledger::{BlockDecision, Id, User},
    world::{UNKNOWN_SENDER, USERS, World},
};

impl World {
    pub(crate) fn known_block(&self, id: Id, peer: User) -> BlockDecision {
        self.installs[id].memory.blocks.get(peer).copied().unwrap_or_default()
    }

    /// The last decision that a current device has. A later one was lost with its device.
    fn last_block(&self, user: User, peer: User) -> BlockDecision {
        let known = self.devices_of(user).into_iter().map(|id| self.known_block(id, peer));
        known.max_by_key(|decision| decision.at).unwrap_or_default()
    }

    /// Only a later decision changes what a device shows.
    pub(crate) fn check_block(&mut self, id: Id, peer: User, contact: &ContactInfo) {
        let known = self.known_block(id, peer);
        if known.is_blocked == contact.is_blocked || !self.installs[id].is_honest() {
            return;
        }

        let mut decisions = self.ledger.relation(self.user(id), peer).blocks.into_iter();
        match decisions.find(|later| later.at > known.at && later.is_blocked == contact.is_blocked)
        {
            Some(later) => _ = self.installs[id].memory.blocks.insert(peer, later),
            None if known.is_blocked => self.violation(id, &format!("forgets a block: {peer}")),
            None => self.violation(id, &format!("brings back a lifted block: {peer}")),
        }
    }

    /// The users about whom the device has not shown its user's last decision yet.
    pub(crate) fn outdated_blocks(&self, id: Id) -> Vec<User> {
        if self.devices_of(self.user(id)).into_iter().any(|own| self.is_pairing_undone(own)) {
            return Vec::new();
        }

        let is_outdated = |peer: &User| {
            let user = self.user(id);
            let has_never_heard = !self.installs[id].memory.blocks.contains_key(peer);
            if has_never_heard && self.ledger.relation(user, peer).has_forgotten_block {
                return false;
            }
            self.known_block(id, peer).is_blocked != self.last_block(user, peer).is_blocked
        };
        USERS.into_iter().chain([UNKNOWN_SENDER]).filter(is_outdated).collect()
    }

    /// Whether the device knows of a block that nobody has lifted.
    pub(crate) fn is_blocking(&self, id: Id, peer: User) -> bool {
        let known = self.known_block(id, peer);
        let decisions = self.ledger.relation(self.user(id), peer).blocks;
        let is_lifted = decisions.iter().any(|later| later.at > known.at && !later.is_blocked);
        self.installs[id].is_honest() && known.is_blocked && !is_lifted
    }

    /// Whether `user` has wanted `peer` to be blocked at any time from `since` on.
    pub(super) fn has_blocked(&self, user: User, peer: User, since: TimestampMs) -> bool {
        let decisions = self.ledger.relation(user, peer).blocks;
        let in_effect = decisions.iter().rposition(|decision| decision.at <= since).unwrap_or(0);
        decisions[in_effect..].iter().any(|decision| decision.is_blocked)
            || self.last_block(user, peer).is_blocked
    }
}
