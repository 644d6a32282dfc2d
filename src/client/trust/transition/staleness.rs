//! Recognizes evidence that is stale, because the record has changed during a lookup or while an envelope was held.
//!
//! Such evidence is no sign of an attack, so it raises no event. But it must not undo the change either.

use oncekey_types::TimestampMs;

use super::state::Transition;
use crate::{
    protocol::{CLOCK_TOLERANCE, PinnedDeviceList, Reason},
    trust::{
        claim::{ServersClaim, ShownUser},
        lookup::Via,
    },
};

impl Transition<'_> {
    /// Whether a lookup that began later has succeeded already.
    pub(super) fn is_overtaken(&self, began: TimestampMs) -> bool {
        self.record
            .pin
            .checked
            .is_some_and(|checked| began < checked && checked <= self.context.now)
    }

    /// Whether the response has a list or an account key that was replaced during the lookup.
    pub(super) fn predates_pin(&self, claim: &ServersClaim) -> bool {
        let Ok(ShownUser { list: Some(shown), .. }) = &claim.shown else { return false };
        let baseline = &claim.lookup.baseline;
        let was_in_use = baseline.account == Some(*shown.account());
        if self.record.account().is_some_and(|account| account != *shown.account()) {
            return was_in_use;
        }
        let pinned_before = baseline.list_seq.filter(|_| was_in_use);
        let pinned_now = self.record.list().map(PinnedDeviceList::seq);
        (pinned_before..pinned_now).contains(&Some(shown.seq()))
    }

    /// Whether another account key was offered during the lookup, which may have read the user before that reset.
    pub(super) fn predates_offer(&self, claim: &ServersClaim) -> bool {
        self.record.offer != claim.lookup.baseline.offer
    }

    /// Whether the lookup carried the access key in use, and another has replaced that key since.
    pub(super) fn predates_access_key(&self, claim: &ServersClaim) -> bool {
        let former = claim.lookup.baseline.access_key;
        let current = self.record.access_key_in_use();
        claim.lookup.access_key() == former && current.is_some() && current != former
    }

    /// Whether the user has rewound the list since an envelope `arrived`. A rewind that is dated far in the future does
    /// not count, because it would also void the lists that later envelopes name.
    pub(super) fn predates_rewind(&self, arrived: TimestampMs) -> bool {
        let rewound = self.record.statements.last_rewind();
        let latest = self.context.now.plus(CLOCK_TOLERANCE);
        rewound.is_some_and(|rewound| (arrived..=latest).contains(&rewound))
    }

    /// Whether the known access keys were refused during the lookup, which may have read the user before a rotation.
    pub(super) fn predates_refusal(&self, claim: &ServersClaim) -> bool {
        let has_known_key = matches!(claim.lookup.via, Via::Key(_));
        let is_refused = self.record.failure() == Some(Reason::AccessKeyRefused);
        has_known_key && is_refused && self.record.failure != claim.lookup.baseline.failure
    }
}
