//! Writes that arrive late or cross. `sequence` and `table` have them in random histories.

use oncekey_types::{
    BackupId, DeviceId, Epoch, OneTimePreKeyId, PreKeyKind, SignalRegistrationId, TimestampMs,
    UnixSeconds,
    limits::{REMOVED_DEVICES_MAX, UPLOAD_MAX},
};

use super::shard::*;
use crate::{
    ClusterVersion,
    command::*,
    outcome::{LaterEvent, Outcome, PublishPart, Refusal, Superseded},
};

const EC: PreKeyKind = PreKeyKind::X25519;

/// So many milliseconds after the wall clock of a new shard.
fn time(offset: u64) -> TimestampMs {
    TimestampMs(WALL_AHEAD + 1_000 + offset)
}

/// A publish for device 1 with its identity key and the signed prekey 1.
fn at(offset: u64, pools: Vec<PoolUpload>) -> PublishKeys {
    PublishKeys { time: time(offset), ..publish(1, pools) }
}

/// A publish that may bring back a removed device.
fn registration_at(offset: u64) -> PublishKeys {
    PublishKeys { mode: PublishMode::ReplaceIdentity, ..at(offset, Vec::new()) }
}

/// A publish with nothing but one-time prekeys.
fn refill_at(offset: u64, ids: impl IntoIterator<Item = u32>) -> PublishKeys {
    PublishKeys {
        mode: PublishMode::Update,
        signed_prekey: None,
        ..at(offset, vec![pool(EC, ids)])
    }
}

fn replacement_at(offset: u64, upload: PoolUpload) -> PublishKeys {
    at(offset, vec![PoolUpload { replace: true, ..upload }])
}

fn rotation_at(offset: u64, id: u32) -> PublishKeys {
    let last_resort = Some(last_resort(MLS, 100 + id));
    let pools = vec![PoolUpload { last_resort, ..pool(MLS, []) }];
    PublishKeys { signed_prekey: Some(undated(id)), ..at(offset, pools) }
}

fn installation_at(offset: u64, registration_id: u32, pools: Vec<PoolUpload>) -> PublishKeys {
    PublishKeys {
        registration_id: Some(SignalRegistrationId(registration_id)),
        ..at(offset, pools)
    }
}

fn removal_at(offset: u64, device: u32) -> Command {
    let by = Credentials { signer: None, token: Token::Backend };
    RemoveDevice { time: time(offset), ..removal(device, by) }.into()
}

impl Shard {
    /// The event for which `write` is refused.
    #[track_caller]
    fn too_late(&mut self, write: impl Into<Command>) -> LaterEvent {
        match self.apply(write.into()) {
            Outcome::Refused(Refusal::StaleWrite { event, .. }) => event,
            other => panic!("not refused as late: {other:?}"),
        }
    }

    /// The ids of the signed and the last-resort prekey of the first device.
    fn reusable_ids(&self) -> [u32; 2] {
        let info = self.view().unwrap().devices.remove(0).info;
        [info.signed_prekey.unwrap().id.0, info.last_resort[0].prekey.id.0]
    }

    /// Fetches all one-time prekeys of this `kind`, and returns their ids in ascending order.
    fn drain(&mut self, kind: PreKeyKind) -> Vec<u32> {
        let mut ids = Vec::new();
        loop {
            let idempotency_key = self.index.to_string();
            match issued(&self.apply(fetch_kinds(&idempotency_key, &[kind])))[0] {
                0 => break,
                id => ids.push(id),
            }
        }
        ids.sort_unstable();
        ids
    }
}

#[test]
fn no_earlier_publish_brings_back_a_removed_device_even_if_it_never_registered() {
    for has_registered in [true, false] {
        let mut shard = Shard::new();
        if has_registered {
            shard.publish(at(1, Vec::new()));
        }
        assert_eq!(shard.apply(removal_at(10, 1)), Outcome::DeviceRemoved);

        assert_eq!(shard.too_late(at(9, vec![pool(EC, [1])])), LaterEvent::Removal);
        assert_eq!(shard.view(), None);
        shard.publish(registration_at(11));
    }
}

#[test]
fn a_late_removal_spares_a_device_that_has_registered_since_but_not_one_that_has_refilled() {
    let mut shard = Shard::new();
    shard.publish(at(1, Vec::new()));
    shard.publish(registration_at(10));
    assert_eq!(shard.too_late(removal_at(9, 1)), LaterEvent::Installation);

    shard.publish(at(30, vec![pool(EC, [1])]));
    assert_eq!(shard.apply(removal_at(20, 1)), Outcome::DeviceRemoved);
    assert_eq!(shard.view(), None);
    assert_eq!(shard.too_late(registration_at(30)), LaterEvent::Removal);
    shard.publish(registration_at(31));
}

#[test]
fn the_refill_of_an_installation_that_has_ended_does_not_join_one_without_a_registration_id() {
    let mut shard = Shard::new();
    shard.publish(installation_at(1, 1, Vec::new()));
    shard.apply(removal_at(2, 1));
    shard.publish(PublishKeys { mode: PublishMode::ReplaceIdentity, ..at(3, Vec::new()) });

    let ended = Outcome::Refused(Refusal::DeviceWasRemoved { last_write: time(1) });
    assert_eq!(shard.apply(installation_at(4, 1, Vec::new()).into()), ended);
    shard.publish(installation_at(4, 2, Vec::new()));
}

#[test]
fn an_installation_that_has_ended_comes_back_only_if_it_says_so() {
    let mut shard = Shard::new();
    shard.publish(installation_at(1, 1, Vec::new()));
    shard.publish(installation_at(2, 2, Vec::new()));
    let ended = |offset| Outcome::Refused(Refusal::DeviceWasRemoved { last_write: time(offset) });
    assert_eq!(shard.apply(installation_at(3, 1, Vec::new()).into()), ended(1));

    shard.apply(removal_at(4, 1));
    assert_eq!(shard.apply(installation_at(5, 2, Vec::new()).into()), ended(2));
    assert_eq!(shard.apply(at(5, Vec::new()).into()), ended(2));

    // The same identity key with a new registration id is a new installation.
    shard.publish(installation_at(6, 3, Vec::new()));
    let mode = PublishMode::ReplaceIdentity;
    shard.publish(PublishKeys { mode, ..installation_at(10, 1, Vec::new()) });
    assert_eq!(shard.too_late(installation_at(9, 1, Vec::new())), LaterEvent::Installation);
}

#[test]
fn the_first_upload_of_a_new_device_may_have_a_slow_clock() {
    let registration = replacement_at(10, pool(EC, []));
    let mut shard = Shard::new();
    shard.publish(registration.clone());
    shard.publish(refill_at(8, [1]));

    assert_eq!(shard.too_late(registration), LaterEvent::PreKeys);
    assert_eq!(shard.drain(EC), [1]);
}

#[test]
fn with_equal_times_no_publish_undoes_a_removal_or_an_installation() {
    let mut shard = Shard::new();
    shard.publish(at(1, Vec::new()));
    assert_eq!(shard.apply(removal_at(1, 1)), Outcome::DeviceRemoved);
    assert_eq!(shard.too_late(at(1, Vec::new())), LaterEvent::Removal);

    assert_eq!(shard.apply(removal_at(5, 1)), Outcome::DeviceRemoved);
    assert_eq!(shard.too_late(at(5, Vec::new())), LaterEvent::Removal);

    shard.publish(PublishKeys {
        registration_id: Some(SignalRegistrationId(2)),
        ..registration_at(6)
    });
    assert_eq!(shard.too_late(installation_at(6, 1, Vec::new())), LaterEvent::Installation);
}

#[test]
fn neither_an_earlier_installation_nor_its_keys_reach_a_later_one() {
    let mut shard = Shard::new();
    shard.publish(installation_at(1, 1, Vec::new()));
    shard.publish(installation_at(10, 2, vec![pool(EC, [1])]));

    assert_eq!(shard.too_late(installation_at(9, 1, Vec::new())), LaterEvent::Installation);
    assert_eq!(shard.too_late(refill_at(9, [2])), LaterEvent::Installation);
    shard.publish(installation_at(9, 2, vec![pool(EC, [3])]));
    assert_eq!(shard.drain(EC), [1, 3]);
}

#[test]
fn a_refill_and_a_rotation_that_cross_both_take_effect() {
    let mut shard = Shard::new();
    shard.publish(at(10, Vec::new()));
    shard.publish(refill_at(30, [1]));

    shard.publish(rotation_at(20, 2));
    shard.publish(refill_at(5, [2]));
    assert_eq!(shard.reusable_ids(), [2, 102]);
    assert_eq!(shard.drain(EC), [1, 2]);
}

#[test]
fn the_latest_write_decides_the_signed_and_the_last_resort_prekey_even_if_they_are_old() {
    let mut shard = Shard::new();
    shard.publish(rotation_at(1, 1));
    shard.publish(rotation_at(20, 3));

    for offset in [10, 20] {
        assert_eq!(shard.too_late(rotation_at(offset, 2)), LaterEvent::PreKeys);
        let only_last_resort = PublishKeys { signed_prekey: None, ..rotation_at(offset, 2) };
        assert_eq!(shard.too_late(only_last_resort), LaterEvent::PreKeys);
    }
    assert_eq!(shard.reusable_ids(), [3, 103]);

    // The phone is restored from its backup.
    shard.publish(rotation_at(30, 1));
    assert_eq!(shard.reusable_ids(), [1, 101]);
}

#[test]
fn the_first_cluster_version_leaves_out_what_a_later_publish_has_decided() {
    let mut shard = Shard { version: ClusterVersion::FIRST, ..Shard::new() };
    shard.publish(rotation_at(20, 3));

    let mut late = rotation_at(10, 2);
    late.pools.push(pool(EC, [1]));
    let parts = [PublishPart::SignedPreKey, PublishPart::LastResort { pool: 0 }];
    assert_eq!(shard.publish(late).superseded, parts.map(|part| Superseded { part, by: time(20) }));
    assert_eq!(shard.reusable_ids(), [3, 103]);
    assert_eq!(shard.drain(EC), [1]);
}

#[test]
fn a_one_time_prekey_that_is_sent_as_a_signed_prekey_is_refused() {
    let mut shard = Shard::new();
    shard.publish(at(1, vec![pool(EC, [7])]));

    let mut rotation = rotation_at(2, 2);
    rotation.signed_prekey.as_mut().unwrap().key = prekeys([7]).remove(0).key;
    let refusal = Refusal::OneTimePreKeyReused { part: PublishPart::SignedPreKey };
    assert_eq!(shard.apply(rotation.into()), Outcome::Refused(refusal));
}

#[test]
fn a_replacement_is_refused_rather_than_spare_a_later_key() {
    let mut shard = Shard::new();
    shard.publish(at(1, vec![pool(EC, [1, 2])]));
    shard.publish(refill_at(30, [1]));

    for offset in [20, 30] {
        assert_eq!(shard.too_late(replacement_at(offset, pool(EC, [3]))), LaterEvent::PreKeys);
    }
    shard.publish(replacement_at(20, pool(EC, [1, 3])));
    assert_eq!(shard.too_late(refill_at(19, [4])), LaterEvent::PreKeys);
    assert_eq!(shard.drain(EC), [1, 3]);
    assert_eq!(shard.too_late(replacement_at(30, pool(EC, [5]))), LaterEvent::PreKeys);
}

#[test]
fn a_retried_replacement_succeeds_and_leaves_the_order_of_the_pool_as_it_is() {
    let mut shard = Shard::new();
    shard.publish(at(1, Vec::new()));
    shard.publish(replacement_at(10, pool(EC, [1, 2, 3])));
    assert_eq!(shard.fetch("alice", "a"), [1]);

    assert_eq!(shard.publish(replacement_at(10, pool(EC, [1, 2, 3]))).skipped, 3);
    assert_eq!(["b", "c"].map(|key| shard.fetch("alice", key)[0]), [2, 3]);
}

#[test]
fn an_upload_that_is_split_into_a_replacement_and_a_refill_keeps_all_its_keys() {
    let replacement = replacement_at(10, pool(EC, [2]));
    let mut shard = Shard::new();
    shard.publish(at(1, vec![pool(EC, [1])]));
    shard.publish(replacement.clone());
    shard.publish(refill_at(10, [3]));

    assert_eq!(shard.too_late(replacement), LaterEvent::PreKeys);
    assert_eq!(shard.drain(EC), [2, 3]);
}

#[test]
fn a_replacement_of_a_pool_that_does_not_exist_yet_refuses_an_earlier_refill() {
    let mut shard = Shard::new();
    shard.publish(at(1, Vec::new()));
    shard.publish(replacement_at(20, pool(MLS, [])));

    assert_eq!(shard.too_late(at(10, vec![pool(MLS, [1])])), LaterEvent::PreKeys);
}

#[test]
fn a_key_package_that_a_replacement_keeps_has_its_expiry() {
    let expiring = |id, seconds| {
        let expires = vec![UnixSeconds(time(0).to_seconds().0 + seconds)];
        PoolUpload { expires, ..pool(MLS, [id]) }
    };
    let mut shard = Shard::new();
    shard.publish(at(1, vec![expiring(1, 1_000)]));
    shard.publish(at(30, vec![expiring(2, 9_000)]));
    shard.publish(replacement_at(20, expiring(2, 9_000)));

    shard.time += 2_000_000;
    assert_eq!(shard.drain(MLS), [2]);
}

#[test]
fn a_late_key_does_not_take_the_id_of_a_later_one_even_if_that_was_handed_out() {
    let mut late = refill_at(10, [2, 3]);
    late.pools[0].one_time_prekeys[1].id.0 = 1;
    let mut shard = Shard::new();
    shard.publish(at(1, Vec::new()));
    shard.publish(refill_at(20, [1]));
    assert_eq!(shard.too_late(late.clone()), LaterEvent::PreKeys);

    // The id is remembered through the next refill, and refills with other ids still commute.
    assert_eq!(shard.drain(EC), [1]);
    shard.publish(refill_at(30, [4]));
    assert_eq!(shard.too_late(late.clone()), LaterEvent::PreKeys);
    shard.publish(refill_at(10, [5]));

    // Once it is forgotten, no earlier refill passes.
    shard.publish(refill_at(200_000, [6]));
    assert_eq!(shard.too_late(late), LaterEvent::PreKeys);
    assert_eq!(shard.too_late(refill_at(10, [7])), LaterEvent::PreKeys);
    shard.publish(refill_at(21, [8]));
}

#[test]
fn a_pool_remembers_the_ids_of_only_so_many_keys_that_were_handed_out() {
    let mut shard = Shard::new();
    shard.publish(at(1, Vec::new()));
    shard.publish(refill_at(20, (1..).take(UPLOAD_MAX + 1)));
    shard.drain(EC);
    shard.publish(refill_at(30, [1000]));

    assert_eq!(shard.too_late(refill_at(10, [1001])), LaterEvent::PreKeys);
}

#[test]
fn no_write_from_before_an_erasure_reaches_the_name() {
    let mut shard = Shard::new();
    shard.publish(at(1, Vec::new()));
    shard.time += 10;
    shard.apply(erase("a"));

    let with_new_identity = |offset| {
        let mut publish = at(offset, Vec::new());
        publish.identity_key.key = [9].into();
        publish
    };
    assert_eq!(shard.too_late(with_new_identity(9)), LaterEvent::Removal);

    shard.publish(with_new_identity(20));
    assert_eq!(shard.too_late(removal_at(9, 1)), LaterEvent::Installation);
}

#[test]
fn a_one_time_prekey_with_the_id_of_the_last_resort_prekey_is_refused() {
    const KEM: PreKeyKind = PreKeyKind::MlKem1024;
    let mut shard = Shard::new();
    let last_resort = Some(last_resort(KEM, 7));
    shard.publish(at(10, vec![PoolUpload { last_resort, ..pool(KEM, []) }]));

    let mut upload = pool(KEM, [1, 2]);
    let id = OneTimePreKeyId(7);
    upload.one_time_prekeys[1].id = id;
    let part = PublishPart::OneTimePreKey { pool: 0, position: 1 };
    for offset in [9, 11] {
        let outcome = shard.apply(at(offset, vec![upload.clone()]).into());
        assert_eq!(outcome, Outcome::Refused(Refusal::IdOfLastResort { part, id }));
    }
    shard.publish(at(11, vec![pool(KEM, [1])]));

    // A replacement cannot give that id to a waiting key either.
    let mut upload = pool(KEM, [2, 1]);
    upload.one_time_prekeys[1].id = id;
    let outcome = shard.apply(replacement_at(12, upload).into());
    assert_eq!(outcome, Outcome::Refused(Refusal::IdOfLastResort { part, id }));
    assert_eq!(shard.drain(KEM), [1]);
}

#[test]
fn a_write_from_before_a_restore_does_nothing() {
    let mut shard = Shard::new();
    let epoch = Epoch(time(10).0);
    for step in [RestoreStep::Begin(None), RestoreStep::End] {
        shard.apply(Command::Restore(Restore { backup: BackupId([1; 16]), epoch, step }));
    }

    assert_eq!(shard.too_late(at(9, Vec::new())), LaterEvent::Restore);
    shard.publish(at(10, Vec::new()));
    shard.too_late(removal_at(9, 1));
}

#[test]
fn many_removals_neither_erase_a_tombstone_nor_hold_up_a_registered_device() {
    let mut shard = Shard::new();
    shard.publish(at(1, Vec::new()));
    for device in (2..).take(2 * REMOVED_DEVICES_MAX) {
        shard.apply(removal_at(100 + u64::from(device), device));
    }

    let late = PublishKeys { device: DeviceId(2).into(), ..at(50, Vec::new()) };
    assert_eq!(shard.too_late(late), LaterEvent::Removal);
    shard.publish(refill_at(50, [1]));
    assert_eq!(shard.apply(removal_at(51, 1)), Outcome::DeviceRemoved);
}

#[test]
fn only_its_first_registration_protects_a_signing_device_from_others() {
    let registration = |offset| PublishKeys { time: time(offset), ..registration(1, &[]) };
    let removal = |offset, by| RemoveDevice { time: time(offset), ..removal(1, by) };
    let mut shard = Shard::new();
    shard.publish(registration(10));
    shard.publish(registration(30));

    let by_itself = signed_by(&listed(1), Token::Missing);
    assert_eq!(shard.too_late(removal(20, by_itself)), LaterEvent::Installation);
    assert_eq!(shard.too_late(removal(9, Credentials::OPERATOR)), LaterEvent::Installation);
    assert_eq!(shard.apply(removal(20, Credentials::OPERATOR).into()), Outcome::DeviceRemoved);
    assert_eq!(shard.too_late(registration(30)), LaterEvent::Removal);
}

#[test]
fn a_late_registration_does_not_reclaim_the_id_from_the_same_device_with_a_later_key() {
    let first = PublishKeys { time: time(1), ..registration_of(&listed(1), &[]) };
    let mut shard = Shard::new();
    shard.publish(first.clone());
    shard.apply(put_list(1, &[1]));

    let mut rotation = PublishKeys { time: time(10), ..first.clone() };
    rotation.signed.as_mut().unwrap().authentication.as_mut().unwrap().key = [9].into();
    shard.publish(rotation);

    assert_eq!(shard.too_late(first), LaterEvent::Installation);
}

#[test]
fn a_thief_cannot_keep_the_id_of_a_listed_device_with_times_in_the_future() {
    let with_keys_of = |owner, offset| {
        let keys = ListedDevice { device: DeviceId(2).into(), ..listed(owner) };
        PublishKeys { time: time(offset), ..registration_of(&keys, &[]) }
    };
    let mut shard = Shard::new();
    shard.register(1, &[1]);
    shard.apply(put_list(1, &[1, 2]));

    shard.publish(PublishKeys {
        registration_id: Some(SignalRegistrationId(1)),
        ..with_keys_of(7, 1)
    });
    shard.publish(PublishKeys {
        registration_id: Some(SignalRegistrationId(2)),
        ..with_keys_of(7, 50_000)
    });
    shard.publish(with_keys_of(2, 2));
}

#[test]
fn a_retry_does_not_bring_back_a_key_whose_id_was_overwritten() {
    let first = at(10, vec![pool(EC, [1])]);
    let mut second = refill_at(20, [2]);
    second.pools[0].one_time_prekeys[0].id.0 = 1;
    let mut shard = Shard::new();
    shard.publish(first.clone());
    shard.publish(second);
    assert_eq!(shard.drain(EC), [1]);

    assert_eq!(shard.too_late(first), LaterEvent::PreKeys);
}

#[test]
fn a_stolen_device_that_signs_cannot_escape_its_removal_with_times_in_the_future() {
    let mut theft = installation_at(5, 1, Vec::new());
    theft.signed = Some(signed(&listed(1)));
    let mut shard = Shard::new();
    shard.publish(theft.clone());
    theft.time = time(60_000);
    theft.registration_id = Some(SignalRegistrationId(2));
    theft.signed.as_mut().unwrap().by.token = Token::Missing;
    shard.publish(theft);

    let removal = RemoveDevice { time: time(10), ..removal(1, Credentials::OPERATOR) };
    assert_eq!(shard.apply(removal.into()), Outcome::DeviceRemoved);
}
