//! Counters and histograms of a node and its shards.
//!
//! Nothing here names a user, a device or a caller, and counting takes no lock. The leader that
//! proposed a fetch counts its result when it applies it, so each fetch is counted once in the
//! cluster; if the leader changes before that, it is not counted.
//!
//! [`NodeMetrics::pool_sizes`] and [`signed_prekey_ages`](NodeMetrics::signed_prekey_ages) record
//! what fetches see, so a pool counts as often as it is fetched from. This is what senders notice,
//! and needs no scan of all records.

use std::sync::Arc;

use oncekey_state_machine::{
    SignedPreKeyAge,
    outcome::{Bundle, OneTimePreKeyResult, Outcome, Refusal},
};
use oncekey_storage::metrics::{Counter, Histogram, MICROSECONDS};
use oncekey_types::PreKeyKind;

use crate::replication::backlog::Backlog;

/// Bounds of [`NodeMetrics::pool_sizes`].
pub const POOL_SIZES: &[u64] = &[0, 1, 5, 10, 20, 50, 100, 200, 500, 1_000];
const DAY_S: u64 = 24 * 60 * 60;
/// Bounds of [`NodeMetrics::signed_prekey_ages`], in seconds.
const SIGNED_PREKEY_AGES: &[u64] = &[
    DAY_S,
    2 * DAY_S,
    7 * DAY_S,
    8 * DAY_S,
    10 * DAY_S,
    14 * DAY_S,
    21 * DAY_S,
    30 * DAY_S,
    60 * DAY_S,
    90 * DAY_S,
];
const ENTRY_COMMANDS: &[u64] = &[1, 2, 4, 8, 16, 32, 64, 128, 256, 512];

/// Kinds of one-time prekeys. KeyPackages of all cipher suites count together.
pub const KINDS: [&str; 3] = ["x25519", "ml-kem-1024", "mls"];

/// The position in [`KINDS`].
fn position(kind: PreKeyKind) -> usize {
    match kind {
        PreKeyKind::X25519 => 0,
        PreKeyKind::MlKem1024 => 1,
        PreKeyKind::KeyPackage(_) => 2,
    }
}

/// What became of the one-time prekeys that were asked for.
#[derive(Debug, Default)]
pub struct OneTimePreKeys {
    pub issued: Counter,
    /// The pool was empty.
    pub exhausted: Counter,
    /// The pool was empty, but its device seems to be out of use. Every service has such devices,
    /// so they are no reason for an alarm.
    pub abandoned: Counter,
    /// A limit was reached.
    pub withheld: Counter,
}

/// The metrics of all shards of a node together.
#[derive(Debug)]
pub struct NodeMetrics {
    /// One-time prekeys left in a pool, at each fetch; one for each of [`KINDS`].
    pub pool_sizes: [Histogram; KINDS.len()],
    /// Age of the signed prekey in seconds, at each fetch.
    pub signed_prekey_ages: Histogram,
    /// Bundles with an expired signed prekey.
    pub signed_prekeys_expired: Counter,
    /// Commands in each entry that this node proposed.
    pub entry_commands: Histogram,
    /// Microseconds to apply an entry, on leaders and followers.
    pub apply: Histogram,
    /// Applied entries with a fetch, whichever node has answered it.
    pub entries_with_fetches: Counter,
}

impl NodeMetrics {
    pub(crate) fn new() -> Self {
        Self {
            pool_sizes: KINDS.map(|_| Histogram::new(POOL_SIZES)),
            signed_prekey_ages: Histogram::new(SIGNED_PREKEY_AGES),
            signed_prekeys_expired: Counter::default(),
            entry_commands: Histogram::new(ENTRY_COMMANDS),
            apply: Histogram::of_durations(),
            entries_with_fetches: Counter::default(),
        }
    }
}

/// The metrics of one shard.
#[derive(Debug)]
pub struct ShardMetrics {
    /// One for each of [`KINDS`].
    pub one_time_prekeys: [OneTimePreKeys; KINDS.len()],
    /// Repeated fetches that got the same answer.
    pub repeated: Counter,
    /// How often this node became the leader.
    pub leader_changes: Counter,
    /// Microseconds from proposing an entry until it is committed.
    pub commit: Histogram,
    /// Entries that are being applied.
    pub(crate) applying: Backlog,
    pub(crate) node: Arc<NodeMetrics>,
}

impl ShardMetrics {
    pub(crate) fn new(node: Arc<NodeMetrics>) -> Self {
        Self {
            one_time_prekeys: Default::default(),
            repeated: Counter::default(),
            leader_changes: Counter::default(),
            // The buckets begin at 256 µs. No commit is faster than a sync, and each unused bucket
            // would be repeated for every shard.
            commit: Histogram::new(MICROSECONDS.split_at(4).1),
            applying: Backlog::default(),
            node,
        }
    }

    /// Counts the outcomes of an entry that this node proposed.
    pub(crate) fn applied(&self, outcomes: &[Outcome], ages: &[SignedPreKeyAge]) {
        self.node.entry_commands.record(u64::try_from(outcomes.len()).unwrap_or(u64::MAX));

        for age in ages {
            self.node.signed_prekey_ages.record(age.age_s);
            if age.is_expired {
                self.node.signed_prekeys_expired.increment();
            }
        }

        for outcome in outcomes {
            self.count_outcome(outcome);
        }
    }

    fn count_outcome(&self, outcome: &Outcome) {
        match outcome {
            Outcome::Fetched(fetched) if fetched.repeated => self.repeated.increment(),
            Outcome::Fetched(fetched) => {
                for bundle in &fetched.bundles {
                    self.count_prekeys(bundle);
                }
            }
            // A caller who requires a one-time prekey gets a refusal in place of the bundle.
            Outcome::Refused(Refusal::OneTimePreKeyRequired { kind, withheld: true, .. }) => {
                self.one_time_prekeys[position(*kind)].withheld.increment();
            }
            _ => {}
        }
    }

    fn count_prekeys(&self, bundle: &Bundle) {
        for (kind, result) in &bundle.one_time_prekeys {
            // Backends ask every device for the same kinds. It is no shortage if an app has no
            // use for one of them, as an app without Kyber.
            let Some(left) = bundle.keys_left(*kind) else { continue };
            self.node.pool_sizes[position(*kind)].record(left.into());

            let counts = &self.one_time_prekeys[position(*kind)];
            match result {
                OneTimePreKeyResult::Issued(_) => counts.issued.increment(),
                OneTimePreKeyResult::Exhausted if bundle.is_abandoned => {
                    counts.abandoned.increment()
                }
                OneTimePreKeyResult::Exhausted => counts.exhausted.increment(),
                OneTimePreKeyResult::Withheld => counts.withheld.increment(),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use oncekey_state_machine::command::DeviceInfo;
    use oncekey_types::{
        DeviceId, InstallationId,
        key::{IdentityKey, IdentityKind},
    };

    use super::*;

    #[test]
    fn a_withheld_key_counts_even_if_its_fetch_is_refused() {
        let metrics = ShardMetrics::new(Arc::new(NodeMetrics::new()));
        let kind = PreKeyKind::MlKem1024;
        let refused = |withheld| {
            Outcome::Refused(Refusal::OneTimePreKeyRequired {
                device: DeviceId(1).into(),
                kind,
                withheld,
            })
        };

        metrics.applied(&[refused(true), refused(false)], &[]);
        assert_eq!(metrics.one_time_prekeys[position(kind)].withheld.total(), 1);
    }

    #[test]
    fn the_empty_pool_of_an_abandoned_device_does_not_count_as_exhausted() {
        let metrics = ShardMetrics::new(Arc::new(NodeMetrics::new()));
        let kind = PreKeyKind::X25519;
        let info = DeviceInfo {
            identity_key: IdentityKey { kind: IdentityKind::Opaque, key: [1; 32].into() },
            registration_id: None,
            signed_prekey: None,
            last_resort: Vec::new(),
        };

        for is_abandoned in [true, true, false] {
            metrics.count_prekeys(&Bundle {
                device: DeviceId(1).into(),
                installation: InstallationId(1),
                info: info.clone(),
                one_time_prekeys: vec![(kind, OneTimePreKeyResult::Exhausted)],
                keys_left: vec![(kind, 0)],
                is_abandoned,
            });
        }

        let counts = &metrics.one_time_prekeys[position(kind)];
        assert_eq!((counts.abandoned.total(), counts.exhausted.total()), (2, 1));
    }
}
