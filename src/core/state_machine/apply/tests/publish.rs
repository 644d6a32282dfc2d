//! The limits of what publishes remember, at their real sizes. `sequence/publish.rs` has the model.

use oncekey_types::{PreKeyKind, limits::REMOVED_DEVICES_MAX};

use super::shard::*;
use crate::{
    Kind,
    command::*,
    outcome::{Outcome, Refusal},
};

const EC: PreKeyKind = PreKeyKind::X25519;
const KYBER: PreKeyKind = PreKeyKind::MlKem1024;
/// The number that the documents promise.
const RECOGNIZED: u32 = 3584;

impl Shard {
    /// Returns how many keys of the `upload` were new.
    fn added(&mut self, device: u32, upload: PoolUpload) -> u32 {
        self.publish(publish(device, vec![upload])).added
    }

    /// Passes the keys with these `ids` through the X25519 pool of a device.
    fn churn(&mut self, device: u32, ids: std::ops::Range<u32>) {
        for ids in Vec::from_iter(ids).chunks(1000) {
            self.added(device, PoolUpload { replace: true, ..pool(EC, ids.to_vec()) });
        }
    }
}

#[test]
fn the_last_keys_of_a_device_id_are_recognized_whatever_other_devices_do() {
    let mut shard = Shard::new();
    shard.churn(1, 0..RECOGNIZED);
    shard.churn(2, 10_000..15_000);
    assert_eq!(shard.added(2, pool(KYBER, [0])), 0, "under another device and kind");

    shard.apply(remove_keys(1, Token::Backend));
    assert_eq!(shard.added(3, pool(EC, [1])), 0, "under another device after a removal");
    shard.apply(remove_keys(2, Token::Backend));
    assert_eq!(shard.added(1, pool(EC, [2])), 0, "after a new registration");

    shard.apply(erase("c"));
    let mut next_owner = publish(4, vec![pool(EC, [3])]);
    next_owner.identity_key.key = [9].into();
    assert_eq!(shard.publish(next_owner).added, 0, "after an erasure");
}

#[test]
fn a_key_that_has_waited_for_long_is_recognized_after_it_is_handed_out() {
    let mut shard = Shard::new();
    shard.added(1, pool(KYBER, [1, 2]));
    shard.churn(1, 10..5000);
    assert_eq!(issued(&shard.apply(fetch_kinds("a", &[KYBER]))), [1]);
    shard.churn(1, 5000..5100);
    assert_eq!(shard.added(1, pool(KYBER, [1, 2])), 0);
}

#[test]
fn an_app_may_send_a_key_that_no_message_has_used_for_ever() {
    let mut shard = Shard::new();
    shard.added(1, pool(EC, [1]));
    assert_eq!(shard.fetch("alice", "a"), [1]);
    for first in (1000..11_000).step_by(1000) {
        let unused = pool(EC, (first..first + 999).chain([1]));
        assert_eq!(shard.added(1, PoolUpload { replace: true, ..unused }), 999);
    }
    assert_eq!(shard.added(1, pool(EC, [1000])), 1, "the hashes are bounded");
}

#[test]
fn only_so_many_former_device_ids_keep_their_hashes() {
    let mut shard = Shard::new();
    shard.added(1, pool(EC, [0]));
    shard.remove(1);
    shard.added(1, pool(EC, [1]));
    for device in (2..).take(REMOVED_DEVICES_MAX + 5) {
        shard.added(device, pool(EC, [device]));
        shard.remove(device);
    }
    let kinds = shard.state.records().filter_map(|(key, _)| Kind::of(key));
    assert_eq!(kinds.filter(|kind| *kind == Kind::PublishedKeys).count(), REMOVED_DEVICES_MAX + 1);
    assert_eq!(shard.added(1, pool(EC, [0, 1, 2])), 0);
}

#[test]
fn no_backend_or_token_writes_for_a_user_whose_devices_sign() {
    let mut shard = Shard::new();
    shard.register(1, 1, &[]);
    let erase = Erase { user: user(), idempotency_key: "a".parse().unwrap(), by: Token::Backend };
    let commands = vec![
        PublishKeys { mode: PublishMode::ReplaceIdentity, ..publish(1, Vec::new()) }.into(),
        publish(2, Vec::new()).into(),
        import(2).into(),
        remove_keys(1, Token::Backend),
        remove_keys(1, Token::User),
        remove_keys(1, Token::Device(listed(1).device)),
        Command::Erase(erase),
    ];
    assert_eq!(shard.batch(commands), vec![Outcome::Refused(Refusal::AccountSigns); 7]);
    assert_eq!(shard.apply(remove_keys(1, Token::Operator)), Outcome::DeviceRemoved);
}

#[test]
fn signed_writes_do_not_reach_a_user_whose_devices_use_tokens() {
    let mut shard = Shard::new();
    shard.publish(publish(1, Vec::new()));
    let commands =
        vec![register(2, 1, &[]), add(1, 2, 2, &[1]), replace(2, 2, 2), put_list(1, &[1])];
    assert_eq!(shard.batch(commands), vec![Outcome::Refused(Refusal::AccountUsesTokens); 4]);
}

#[test]
fn by_default_a_caller_gets_key_packages_for_thirty_groups_and_a_backend_more() {
    let mut shard = Shard::new();
    shard.policy = Policy::default();
    shard.added(1, pool(MLS, 1..=100));
    let mut keys_for = |caller: Caller| {
        let fetches = (0..40).map(|group| {
            let Command::Fetch(fetch) = fetch_kinds(&group.to_string(), &[MLS]) else {
                unreachable!()
            };
            Command::Fetch(Fetch { caller: caller.clone(), ..fetch })
        });
        shard.batch(fetches.collect()).iter().filter(|outcome| issued(outcome) != [0]).count()
    };
    assert_eq!(keys_for(Caller::Identified("alice".parse().unwrap())), 30);
    assert_eq!(keys_for(Caller::Backend), 40);
}

#[test]
fn a_signed_publish_respects_the_device_list_and_does_not_mix_with_native_uploads() {
    let mut shard = Shard::new();
    let by = |device| PublishKeys {
        signed: Some(signed(&listed(device))),
        ..publish(device, vec![pool(EC, [device])])
    };
    shard.publish(by(1));
    shard.register(2, 1, &[2]);
    let mixed = vec![add(1, 9, 9, &[9]), replace(9, 9, 9), by(2).into()];
    assert_eq!(shard.batch(mixed), vec![Outcome::Refused(Refusal::OtherProtocol); 3]);

    shard.apply(put_list(1, &[1, 2]));
    shard.publish(by(3));
    assert_eq!(shard.fetch("alice", "a"), [1, 2, 0]);
}
