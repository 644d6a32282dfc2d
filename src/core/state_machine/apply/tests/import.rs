//! Devices that an operator imports, and dry runs of their writes.

use oncekey_types::{TimestampMs, limits::REMOVED_DEVICES_MAX};

use super::shard::*;
use crate::{
    command::PublishMode,
    outcome::*,
    query::{self, DryRun, Query, QueryResult},
};

#[test]
fn no_export_brings_back_a_removed_device_however_many_were_removed_since() {
    let mut shard = Shard::new();
    shard.publish(import(1));
    shard.remove(1);
    shard.publish(import(1 + (1 << 30)));
    for other in (2..).take(2 * REMOVED_DEVICES_MAX) {
        shard.publish(publish(other, Vec::new()));
        shard.remove(other);
        assert_eq!(shard.apply(import(1).into()), Outcome::Refused(Refusal::ImportOfFormerDevice));
    }
}

#[test]
fn a_dry_run_finds_the_refusal_that_its_writes_would_get() {
    let mut shard = Shard::new();
    let mut other_export = import(1);
    other_export.mode = PublishMode::Import { digest: [2; 32] };
    let outcomes = [import(1), import(1), other_export].map(|publish| {
        let wall = TimestampMs(WALL_AHEAD);
        let dry_run = DryRun { wall, policy: shard.policy, publish: publish.clone() };
        let predicted = query::answer(&shard.state, &Query::DryRun(dry_run.into())).unwrap();
        let outcome = shard.apply(publish.into());
        assert_eq!(predicted, QueryResult::DryRun(outcome.clone()));
        outcome
    });
    assert!(matches!(outcomes[1], Outcome::Published(Published { repeated: true, .. })));
    assert_eq!(outcomes[2], Outcome::Refused(Refusal::ImportOfExistingDevice));
}
