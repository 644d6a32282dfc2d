//! A repeated fetch gets the same answer, and a repeated publish adds no key.
//!
//! Only the signed prekeys of a repeated fetch may be later ones. A device that has registered
//! again since then has other keys, and withholds one-time prekeys. A device that was removed is
//! missing. A retry after the servers have forgotten the answer is a new request; record it under
//! another idempotency key.
//!
//! After its user has moved to another shard, a fetch has the log index of the import. If it got no
//! key before, it counts as a new request there.

use std::collections::{BTreeMap, BTreeSet};

use oncekey_types::DeviceId;

use super::{Finding, Invariant};
use crate::history::{
    Arrivals, History, Try,
    record::{Bundle, Issue, Outcome},
};

pub(super) fn check(history: &History) -> Finding {
    let mut finding = Finding::new(Invariant::Idempotence);
    let arrivals = Arrivals::of(history);
    for operation in history.operations.iter().filter(|operation| !operation.is_read()) {
        let user = operation.call.user();
        let is_removed = |device| history.removals(user).contains(&device);
        let is_in_place = |first: &Try, second: &Try| {
            let index = |answer: &Try| answer.outcome.place()?.index;
            match first.shard().zip(second.shard()) {
                Some((from, to)) if from != to => arrivals.may_be_import(user, second),
                _ => index(first).zip(index(second)).is_none_or(|(first, second)| first == second),
            }
        };
        for pair in operation.executions().iter().flat_map(|answers| answers.windows(2)) {
            finding.checked += 1;
            let (first, second) = (&pair[0].outcome, &pair[1].outcome);
            let is_misplaced = operation.is_fetch() && !is_in_place(pair[0], pair[1]);
            if is_misplaced || !is_same(first, second, is_removed) {
                finding.violation(format!("{operation} got {first:?} and then {second:?}"));
            }
        }
        if operation.answers().filter(|answer| answer.outcome.has_added_keys()).count() > 1 {
            finding.violation(format!("{operation} has added keys twice"));
        }
        let mut keys = BTreeMap::new();
        let bundles = operation.answers().flat_map(|answer| answer.outcome.bundles());
        for &Bundle { device, kind, opk, .. } in bundles {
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
        (Outcome::Fetched { bundles, .. }, Outcome::Fetched { bundles: other_bundles, .. }) => {
            let is_later = |(first, second): (&Bundle, &Bundle)| {
                let spk = if first.spk.0 < second.spk.0 { first.spk } else { second.spk };
                let is_new = first.installation < second.installation;
                (is_new && second.opk == Issue::Withheld) || *first == Bundle { spk, ..*second }
            };
            let pool = |bundle: &Bundle| (bundle.device, bundle.kind);
            let pools: BTreeSet<_> = bundles.iter().chain(other_bundles).map(pool).collect();
            pools.into_iter().all(|(device, kind)| {
                let [first, second] = [bundles, other_bundles]
                    .map(|all| all.iter().find(|bundle| pool(bundle) == (device, kind)));
                first.zip(second).map_or_else(|| is_removed(device), is_later)
            })
        }
        _ => true,
    }
}
