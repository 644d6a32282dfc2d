//! Devices that an operator imports, and dry runs of their writes.

use oncekey_types::{
    PreKeyKind, TimestampMs,
    limits::{KEY_PACKAGE_MAX_BYTES, REMOVED_DEVICES_MAX},
};

use super::shard::*;
use crate::{
    DryRunAccount, Footprint,
    command::{Credentials, PoolUpload, PublishKeys, PublishMode, SignedPublish},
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

fn signing_import(device: u32, list: u8) -> PublishKeys {
    let device_list = Some(device_list(list, &[1, 2]));
    let signed =
        SignedPublish { by: Credentials::OPERATOR, device_list, ..signed(&listed(device)) };
    PublishKeys {
        identity_key: listed(device).identity_key,
        signed: Some(signed),
        ..import(device)
    }
}

#[test]
fn a_dry_run_finds_what_the_devices_of_a_user_refuse_each_other() {
    let with_pool = |device, pool| PublishKeys { pools: vec![pool], ..import(device) };
    let large = |device: u32| {
        let mut pool = pool(MLS, [device]);
        pool.one_time_prekeys[0].key.0.resize(KEY_PACKAGE_MAX_BYTES, 0);
        with_pool(device, pool)
    };
    let kind = PreKeyKind::MlKem1024;
    let reusable =
        PoolUpload { kind, last_resort: Some(last_resort(kind, 7)), ..PoolUpload::default() };
    let other_export = PublishKeys { mode: PublishMode::Import { digest: [2; 32] }, ..import(1) };

    // The first line of each file is in the cluster already.
    for mut file in [
        Vec::from_iter((1..=40).map(import)),
        Vec::from_iter((1..=8).map(large)),
        vec![import(9), import(1), import(1), other_export],
        vec![import(9), with_pool(1, pool(kind, [7])), with_pool(2, reusable.clone())],
        vec![
            import(9),
            with_pool(1, reusable.clone()),
            with_pool(2, pool(kind, [7])),
            with_pool(3, reusable),
            signing_import(4, 1),
        ],
        vec![signing_import(1, 3), signing_import(2, 4), signing_import(2, 3), import(3)],
    ] {
        let mut shard = Shard::new();
        shard.publish(file.remove(0));
        let before = shard.state.clone();
        let mut account = DryRunAccount::default();
        let mut refusals = 0;
        for line in file {
            let wall = TimestampMs(WALL_AHEAD);
            let dry_run = DryRun { wall, policy: shard.policy, publish: line.clone() };
            let query = Query::DryRunUnder(dry_run.into(), shard.version);
            let predicted = match query::answer(&before, &query).unwrap() {
                QueryResult::DryRunUnder(Outcome::Refused(refusal), _) => Err(refusal),
                QueryResult::DryRunUnder(_, registered) => {
                    let footprint = Footprint::of(&line, registered).to_bytes();
                    account.add(Footprint::from_bytes(&footprint).unwrap())
                }
                other => panic!("{other:?}"),
            };
            let outcome = match shard.apply(line.into()) {
                Outcome::Refused(refusal) => Err(refusal),
                outcome => {
                    Ok(matches!(outcome, Outcome::Published(Published { repeated: true, .. })))
                }
            };
            assert_eq!(predicted, outcome);
            refusals += u32::from(outcome.is_err());
        }
        assert!(refusals > 0);
    }
}

#[test]
fn no_import_adds_a_device_to_an_account_whose_devices_have_signed_a_write() {
    let mut shard = Shard::new();
    shard.publish(signing_import(1, 1));
    shard.publish(refill(&[1]));
    assert_eq!(shard.apply(signing_import(2, 1).into()), Outcome::Refused(Refusal::AccountSigns));
}
