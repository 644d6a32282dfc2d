//! Used keys, and the two ways to authenticate a publish. `sequence` has them in random histories.

use oncekey_types::PreKeyKind;

use super::shard::*;
use crate::{
    Kind,
    command::*,
    outcome::{Outcome, Refusal},
};

const EC: PreKeyKind = PreKeyKind::X25519;
const KYBER: PreKeyKind = PreKeyKind::MlKem1024;

impl Shard {
    /// Returns how many keys of the `upload` were new.
    fn added(&mut self, device: u32, upload: PoolUpload) -> u32 {
        self.publish(PublishKeys {
            mode: PublishMode::ReplaceIdentity,
            ..publish(device, vec![upload])
        })
        .added
    }
}

#[test]
fn a_key_that_was_handed_out_is_recognized_however_many_were_handed_out_since() {
    let mut shard = Shard::new();
    for first in (1..5000).step_by(500) {
        shard.added(1, pool(EC, first..first + 500));
        shard.batch((first..first + 500).map(|id| fetch("alice", &id.to_string())).collect());
    }
    assert_eq!(shard.added(1, PoolUpload { replace: true, ..pool(EC, [1, 5000]) }), 0);
    assert_eq!(shard.added(2, pool(KYBER, [1])), 0, "under another device and kind");

    shard.remove(1);
    shard.remove(2);
    assert_eq!(shard.added(1, pool(EC, [1])), 0, "after a new registration");
}

#[test]
fn keys_that_nobody_got_leave_no_record_and_may_return() {
    let drops: [fn(&mut Shard) -> Outcome; 3] = [
        |shard| shard.apply(replacement(&[]).into()),
        |shard| shard.reinstall(1, &[]),
        |shard| shard.remove(1),
    ];
    for drop_keys in drops {
        let mut shard = Shard::new();
        shard.reinstall(1, &[1, 2, 3]);
        assert_eq!(shard.fetch("alice", "a"), [1]);
        let before = shard.count(Kind::UsedKey);

        drop_keys(&mut shard);
        assert_eq!(shard.count(Kind::UsedKey), before - 2);
        assert_eq!(added(&shard.register(1, &[1, 2, 3])), 2);
        assert_eq!(shard.fetch("alice", "b"), [2]);
    }
}

#[test]
fn a_key_package_is_recognized_by_its_init_key() {
    let with_tail = |tail: u8| {
        let mut upload = pool(MLS, [1]);
        upload.one_time_prekeys[0].key = [&[0; 8][..], &[32], &[7; 32], &[tail]].concat().into();
        upload
    };
    let mut shard = Shard::new();
    assert_eq!([1, 2].map(|tail| shard.added(1, with_tail(tail))), [1, 0]);
}

#[test]
fn no_backend_or_token_writes_for_a_user_whose_devices_sign() {
    let mut shard = Shard::new();
    shard.register(1, &[]);
    let erase = Erase { user: user(), idempotency_key: "a".parse().unwrap(), by: Token::Backend };
    let commands = vec![
        PublishKeys { mode: PublishMode::ReplaceIdentity, ..publish(1, Vec::new()) }.into(),
        publish(2, Vec::new()).into(),
        import(2).into(),
        remove_with(1, Token::Backend),
        remove_with(1, Token::User),
        remove_with(1, Token::Device(listed(1).device)),
        Command::Erase(erase),
    ];
    assert_eq!(shard.batch(commands), vec![Outcome::Refused(Refusal::AccountSigns); 7]);
    assert_eq!(shard.apply(remove_with(1, Token::Operator)), Outcome::DeviceRemoved);
}

#[test]
fn signed_writes_do_not_reach_a_user_whose_devices_use_tokens() {
    let mut shard = Shard::new();
    shard.publish(publish(1, Vec::new()));
    let commands =
        vec![register(2, &[]), refill(&[1]).into(), rotation(2).into(), put_list(1, &[1])];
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
    assert_eq!(keys_for(Caller::Backend(None)), 40);
}
