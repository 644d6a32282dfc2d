//! What a device remembers of the key transparency log's proofs about one user.
//!
//! The pinned device list is *unconfirmed* while no proof covers it, and *disputed* while a proof
//! contradicts it. Servers can withhold proofs at any time, and must not be able to end a dispute
//! that way. So a stored proof counts until a newer one replaces it.

use oncekey_tlog::{Agreement, Listed, Proof, ProofError};
use oncekey_types::TimestampMs;
use serde::{Deserialize, Serialize};

use crate::protocol::PinnedDeviceList;

/// Time after which a confirmed list is checked again, and after which an unconfirmed one raises a
/// trust event.
const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// Why the transparency log does not confirm a device list. A later check may succeed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Unconfirmed {
    /// The user has a device list, and a valid proof shows that the log has none yet.
    #[error(
        "the user's account key is not in the transparency log yet; it should be within a minute"
    )]
    NotLogged,
    /// The log has an earlier list of the same account key.
    #[error("the user's newest device list is not in the transparency log yet")]
    LogBehind,
    /// The servers have sent no proof, or one that is older than a proof that this device has seen.
    #[error("the servers give no current proof from the transparency log")]
    NoProof,
    /// Too few witnesses have signed the proof, or it is from a log that the policy does not name.
    #[error("the transparency log cannot be checked: {0}")]
    InvalidProof(ProofError),
    /// An earlier proof contradicts the keys that this device has pinned, and no later one agrees
    /// with them.
    #[error("the transparency log had other keys of the user, and the servers give no newer proof")]
    Disputed,
}

/// The result of checking an account key against the transparency log.
#[derive(Clone, Copy, PartialEq, Default, Serialize, Deserialize)]
pub(crate) enum LogStatus {
    /// The key has not been looked up yet, or the servers have given no proof.
    #[default]
    Unconfirmed,
    /// No entry is expected: the client checks no log, or the log proves that it has no key of the
    /// user yet.
    Exempt,
    /// A proof has shown the key in the log.
    Included,
}

/// The results of checking one user against the log. The default value means "never checked".
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct LogCheck {
    /// When the user was last checked against the log.
    pub(crate) checked: TimestampMs,
    /// Since when the log does not confirm what the servers show.
    pub(crate) unconfirmed_since: Option<TimestampMs>,
    /// The newest proof that agreed with a list that this device accepted.
    agreed: Option<Proven>,
    /// A proof that is later than `agreed` and contradicts the pinned list. While there is one, a
    /// contact's keys are not used.
    disputed_by: Option<Proven>,
}

/// What a valid proof has shown about a user, and when.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Proven {
    /// None if the user has no list.
    list: Option<Listed>,
    /// How many entries of the log are about the user.
    entries: u32,
    /// The name of the log. A restored cluster has a new one.
    log: String,
    at: TimestampMs,
}

impl Proven {
    fn new(proof: &Proof, at: TimestampMs) -> Self {
        Self { list: proof.list().cloned(), entries: proof.count, log: proof.log().to_owned(), at }
    }
}

impl LogCheck {
    pub(crate) fn is_disputed(&self) -> bool {
        self.disputed_by.is_some()
    }

    /// Whether we are waiting for a proof, because the list is unconfirmed or disputed.
    pub(crate) fn awaits_proof(&self) -> bool {
        self.unconfirmed_since.is_some() || self.is_disputed()
    }

    /// Stores a proof that is consistent with the accepted list, which ends any dispute.
    pub(crate) fn agree(&mut self, proof: &Proof, now: TimestampMs) {
        self.checked = now;
        self.agreed = Some(Proven::new(proof, now));
        self.end_dispute();
    }

    pub(crate) fn end_dispute(&mut self) {
        self.disputed_by = None;
    }

    /// Stores a proof that contradicts the pinned list, unless a newer proof is known.
    pub(crate) fn dispute(&mut self, proof: &Proof, now: TimestampMs) {
        self.checked = now;
        if !self.has_newer_than(proof) {
            self.disputed_by = Some(Proven::new(proof, now));
        }
    }

    /// Whether `proof` is outdated, because a stored proof from the same log has more entries about
    /// the user. A proof stays valid for a day, during which servers can replay it.
    pub(crate) fn has_newer_than(&self, proof: &Proof) -> bool {
        let newest = self.disputed_by.as_ref().or(self.agreed.as_ref());
        newest.is_some_and(|newest| newest.log == proof.log() && newest.entries > proof.count)
    }

    /// Whether a proof has confirmed exactly this list in the last day, and no later check has
    /// failed.
    pub(crate) fn confirms(&self, list: Option<&PinnedDeviceList>, now: TimestampMs) -> bool {
        self.unconfirmed_since.is_none()
            && self.undisputed().is_some_and(|proven| {
                !is_day_over(proven.at, now)
                    && agreement(proven.list.as_ref(), list) == Agreement::Same
            })
    }

    /// Whether the log has had this list, or an earlier one of the same account key.
    pub(crate) fn has_account_key_of(&self, list: Option<&PinnedDeviceList>) -> bool {
        let logged = self.undisputed().and_then(|proven| proven.list.as_ref());
        logged.is_some() && agreement(logged, list) != Agreement::Contradiction
    }

    /// Whether the log has proven in the last day that it has no list of the user.
    pub(crate) fn has_no_list(&self, now: TimestampMs) -> bool {
        self.undisputed()
            .is_some_and(|proven| proven.list.is_none() && !is_day_over(proven.at, now))
    }

    /// Whether the log has gained entries about the local user that this user has not signed. An
    /// honest log has at most one entry for each list. So if the number of entries has grown by
    /// more than the sequence number since the last proof, a false list was logged in between.
    ///
    /// The comparison starts at this device's first proof, and starts again when the local user has
    /// reset or lost the account key. Earlier entries are not checked: they may belong to an
    /// account that the operator has reset, and no device can tell such entries from forged ones.
    pub(crate) fn had_unsigned_lists(&self, proof: &Proof, own: Option<&PinnedDeviceList>) -> bool {
        let is_same_chain = |last: &&Proven| {
            last.log == proof.log()
                && agreement(last.list.as_ref(), own) != Agreement::Contradiction
        };
        let Some(last) = self.agreed.as_ref().filter(is_same_chain) else { return false };

        let seq = |list: Option<&Listed>| list.map_or(0, |list| list.seq.0);
        let signed = seq(proof.list()).saturating_sub(seq(last.list.as_ref()));
        u64::from(proof.count.saturating_sub(last.entries)) > signed
    }

    /// Makes [`had_unsigned_lists`](Self::had_unsigned_lists) count from the next proof.
    pub(crate) fn restart_count(&mut self) {
        self.agreed = None;
    }

    /// The newest proof that agreed with the pinned list, unless a later proof contradicts the
    /// list.
    fn undisputed(&self) -> Option<&Proven> {
        self.agreed.as_ref().filter(|_| !self.is_disputed())
    }
}

pub(crate) fn agreement(logged: Option<&Listed>, list: Option<&PinnedDeviceList>) -> Agreement {
    Agreement::between(logged, list.map(PinnedDeviceList::as_logged).as_ref())
}

/// Whether a day has passed between `since` and `now`.
pub fn is_day_over(since: TimestampMs, now: TimestampMs) -> bool {
    // A timestamp that lies a day or more in the future was written while the clock was ahead. It
    // counts as expired too, or it would stay fresh until that date.
    now.0.abs_diff(since.0) >= DAY_MS
}
