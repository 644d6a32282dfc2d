//! A retry gets the same answer.
//!
//! Only the log index of a repeated write and the signed and last-resort prekeys of a repeated fetch may be later
//! ones. A device that has registered again since then has other keys, and withholds one-time prekeys. A device
//! that was removed is missing. A retry after the servers have forgotten the answer is a new request; record it
//! under another idempotency key.

use std::collections::{BTreeMap, BTreeSet};

use oncekey_types::DeviceId;

use super::{Finding, Invariant};
use crate::history::{
    History,
    record::{Bundle, Issue, Outcome},
};

pub(super) fn check(history: &History) -> Finding {
    let mut finding = Finding::new(Invariant::Idempotence);
    for operation in history.operations.iter().filter(|operation| !operation.is_read()) {
        let answers: Vec<_> = operation.answers().map(|call| &call.outcome).collect();
        let is_removed = |device| history.removals(operation.call.user()).contains(&device);
        for pair in answers.windows(2) {
            finding.checked += 1;
            let (first, second) = (pair[0], pair[1]);
            if !is_same(first, second, is_removed) {
                finding.violation(format!("{operation} got {first:?} and then {second:?}"));
            }
        }
        let mut keys = BTreeMap::new();
        for &Bundle { device, kind, opk, .. } in answers.iter().flat_map(|it| it.bundles()) {
            if matches!(opk, Issue::Issued(_)) && *keys.entry((device, kind)).or_insert(opk) != opk
            {
                finding.violation(format!("{operation} got a second key of device {device}"));
            }
        }
    }
    if finding.checked == 0 {
        finding.not_checked.push("nothing was sent again after an answer".to_owned());
    }
    finding
}

fn is_same(first: &Outcome, second: &Outcome, is_removed: impl Fn(DeviceId) -> bool) -> bool {
    match (first, second) {
        (
            Outcome::Fetched { at, bundles },
            Outcome::Fetched { at: other_at, bundles: other_bundles },
        ) => {
            let is_same_entry =
                at.index.is_none_or(|index| other_at.index.is_none_or(|it| it == index));
            let is_later = |(first, second): (&Bundle, &Bundle)| {
                let spk = if first.spk.0 < second.spk.0 { first.spk } else { second.spk };
                let is_replaced =
                    first.last_resort.map(|it| it.0) < second.last_resort.map(|it| it.0);
                let last_resort = if is_replaced { first.last_resort } else { second.last_resort };
                let is_new = first.registration < second.registration;
                (is_new && second.opk == Issue::Withheld)
                    || *first == Bundle { spk, last_resort, ..*second }
            };
            let pool = |bundle: &Bundle| (bundle.device, bundle.kind);
            let pools: BTreeSet<_> = bundles.iter().chain(other_bundles).map(pool).collect();
            let has_same_keys = pools.into_iter().all(|(device, kind)| {
                let [first, second] = [bundles, other_bundles]
                    .map(|all| all.iter().find(|it| pool(it) == (device, kind)));
                first.zip(second).map_or_else(|| is_removed(device), is_later)
            });
            has_same_keys && is_same_entry
        }
        (
            Outcome::Written { registration, pool, .. },
            Outcome::Written { registration: other_registration, pool: other_pool, .. },
        ) => (registration, pool) == (other_registration, other_pool),
        _ => true,
    }
}
