//! Single rules about who may do what. `thief` has generated histories.

use oncekey_types::{DeviceId, Seq, TimestampMs};

use super::shard::*;
use crate::{command::*, outcome::*};

/// `device` signs a request with this `list`.
fn put_by(device: u32, token: Token, list: DeviceList) -> Command {
    Command::PutDeviceList(PutDeviceList {
        user: user(),
        list,
        by: signed_by(&listed(device), token),
    })
}

/// `device` asks to continue the chain at `seq` with another account key.
fn account_key_reset(shard: &mut Shard, device: u32, seq: u8, token: Token) -> Outcome {
    shard.apply(put_by(device, token, of_other_account(device_list(seq, &[3]))))
}

/// The server has read both devices before the list changed.
#[test]
fn a_removal_is_judged_by_the_device_list_at_its_place_in_the_log() {
    let refused = Outcome::Refused(Refusal::RemovalNotAllowed);
    for (next, expected) in
        [(&[1, 2][..], &refused), (&[3], &refused), (&[1, 3], &Outcome::DeviceRemoved)]
    {
        let mut shard = Shard::new();
        shard.register(1, &[]);
        shard.register(2, &[]);
        shard.apply(put_list(1, &[1]));
        let removal = removal(2, signed_by(&listed(1), Token::Missing)).into();
        assert_eq!(shard.batch(vec![put_list(2, next), removal])[1], *expected, "{next:?}");
    }
}

#[test]
fn a_device_that_is_taken_off_the_list_has_no_prekeys_handed_out() {
    let mut shard = Shard::new();
    shard.register(1, &[1, 2, 3]);
    shard.register(2, &[1, 2, 3]);
    shard.apply(put_list(1, &[1]));
    assert_eq!(shard.fetch("alice", "a"), [1, 0], "it was there before the first list");
    shard.apply(put_list(2, &[2]));
    assert_eq!(shard.fetch("alice", "b"), [0, 1]);
    shard.remove(1);
    assert_eq!(added(&shard.register(1, &[1])), 0, "its keys stay used");
}

#[test]
fn a_device_that_registers_again_stays_the_oldest() {
    let mut shard = Shard::new();
    for device in [1, 2, 1] {
        shard.reinstall(device, &[]);
    }
    let first_list = |device| put_by(device, Token::User, device_list(1, &[1, 2]));
    let refused = Outcome::Refused(Refusal::FirstListByNewerDevice);
    assert_eq!(shard.apply(first_list(2)), refused);
    shard.remove(1);
    shard.register(1, &[]);
    assert_eq!(shard.apply(first_list(1)), refused, "it was removed in between");
    assert!(matches!(shard.apply(first_list(2)), Outcome::DeviceListPut { .. }));
}

#[test]
fn an_account_changes_from_signatures_to_tokens_only_with_an_operator() {
    let mut shard = Shard::new();
    shard.register(1, &[]);
    shard.apply(put_list(1, &[1]));
    shard.apply(remove_itself(1));
    assert_eq!(shard.apply(publish(2, Vec::new()).into()), Outcome::Refused(Refusal::AccountSigns));

    shard.register(1, &[1]);
    assert_eq!(shard.fetch("alice", "a"), [1]);
    shard.remove(1);
    let published = shard.publish(publish(2, vec![pool(Default::default(), [1, 2])]));
    assert_eq!(published.added, 1, "the keys of signed uploads stay known");
    assert_eq!(shard.view().unwrap().device_list, None);
}

#[test]
fn an_account_changes_from_tokens_to_signatures_only_without_devices_and_with_an_approval() {
    let register = |token, id| {
        let mut publish = registration_of(&listed(1), &[id]);
        publish.signed.as_mut().unwrap().by.token = token;
        Command::from(publish)
    };
    let refused = Outcome::Refused(Refusal::AccountUsesTokens);
    let mut shard = Shard::new();
    shard.publish(publish(2, vec![pool(Default::default(), [1])]));
    assert_eq!(shard.apply(register(Token::AccountKeyReset, 2)), refused);

    assert_eq!(shard.fetch("alice", "a"), [1]);
    shard.apply(remove_with(2, Token::User));
    assert_eq!(shard.apply(register(Token::User, 2)), refused);
    assert_eq!(added(&shard.apply(register(Token::AccountKeyReset, 1))), 0, "the key stays used");
}

#[test]
fn a_user_resets_the_account_key_when_an_operator_has_removed_all_devices() {
    let mut shard = Shard::new();
    let other_account =
        |shard: &mut Shard| shard.apply(put(of_other_account(device_list(1, &[1]))));
    shard.register(1, &[]);
    shard.register(2, &[]);
    shard.apply(put_list(1, &[1, 2]));
    shard.remove(2);
    assert_eq!(other_account(&mut shard), Outcome::Refused(Refusal::AccountKeyMismatch));
    shard.apply(remove_itself(1));
    shard.register(1, &[]);
    assert_eq!(other_account(&mut shard), Outcome::Refused(Refusal::AccountKeyMismatch));
    shard.remove(1);
    shard.register(1, &[]);
    assert!(matches!(other_account(&mut shard), Outcome::DeviceListPut { valid_from: None, .. }));
}

#[test]
fn a_new_account_key_waits_for_objections_of_the_other_devices() {
    let mut shard = Shard::new();
    let wait = shard.policy.account_key_reset_wait_ms;
    let account_key_reset = |shard: &mut Shard, device, is_approved| {
        account_key_reset(
            shard,
            device,
            2,
            if is_approved { Token::AccountKeyReset } else { Token::User },
        )
    };
    let refused = Outcome::Refused(Refusal::AccountKeyMismatch);
    let waits =
        |at| Outcome::DeviceListPut { seq: Seq(2), valid_from: Some(TimestampMs(at + WALL_AHEAD)) };
    for device in 1..=4 {
        shard.register(device, &[]);
    }
    shard.apply(put_list(1, &[1, 2]));

    assert_eq!(account_key_reset(&mut shard, 3, false), refused, "a token alone is not enough");
    assert_eq!(account_key_reset(&mut shard, 3, true), waits(1_000 + wait));
    let status = shard.summary(2).unwrap();
    assert_eq!(
        status.account_key_reset.map(|reset| reset.device),
        Some(DeviceId(3).into()),
        "the others see it"
    );
    assert_eq!(account_key_reset(&mut shard, 4, false), refused, "the approval is for one device");
    shard.time += wait - 1;
    assert_eq!(
        account_key_reset(&mut shard, 3, true),
        waits(1_000 + wait),
        "from the first approval"
    );

    // Another device objects.
    shard.remove(3);
    shard.register(3, &[]);
    shard.time += 1;
    assert_eq!(account_key_reset(&mut shard, 3, false), refused);
    assert_eq!(account_key_reset(&mut shard, 3, true), waits(shard.time + wait));
    shard.time += wait;
    let done = Outcome::DeviceListPut { seq: Seq(2), valid_from: None };
    assert_eq!(account_key_reset(&mut shard, 3, false), done);
    assert!(matches!(shard.apply(put_list(3, &[1])), Outcome::Refused(_)), "the old key is out");
}

#[test]
fn nobody_waits_for_objections_when_no_other_listed_device_is_left() {
    let mut shard = Shard::new();
    for device in 1..=3 {
        shard.register(device, &[]);
    }
    shard.apply(put_list(1, &[1]));
    shard.remove(1);
    let done = Outcome::DeviceListPut { seq: Seq(2), valid_from: None };
    assert_eq!(account_key_reset(&mut shard, 3, 2, Token::AccountKeyReset), done);
}

#[test]
fn the_next_list_of_the_account_key_ends_an_approval_to_reset_it() {
    let mut shard = Shard::new();
    for device in 1..=3 {
        shard.register(device, &[]);
    }
    shard.apply(put_list(1, &[1, 2]));
    let approved = account_key_reset(&mut shard, 3, 2, Token::AccountKeyReset);
    assert!(matches!(approved, Outcome::DeviceListPut { valid_from: Some(_), .. }), "{approved:?}");
    assert!(matches!(shard.apply(put_list(2, &[1, 2, 3])), Outcome::DeviceListPut { .. }));
    shard.time += shard.policy.account_key_reset_wait_ms;
    let later = account_key_reset(&mut shard, 3, 3, Token::User);
    assert_eq!(later, Outcome::Refused(Refusal::AccountKeyMismatch));
}

#[test]
fn a_thief_who_uses_up_the_rate_of_lists_does_not_hold_off_a_reset() {
    let mut shard = Shard::new();
    shard.policy.account_key_reset_wait_ms = 0;
    shard.register(1, &[]);
    shard.register(3, &[]);
    for seq in 1..=32 {
        shard.apply(put_list(seq, &[1]));
    }
    let refused = Outcome::Refused(Refusal::TooManyDeviceLists);
    assert_eq!(shard.apply(put_list(33, &[1])), refused);

    let mut reset = |seq| {
        let list = device_list(seq, &[3]);
        let list = if seq % 2 == 1 { of_other_account(list) } else { list };
        shard.apply(put_by(3, Token::AccountKeyReset, list))
    };
    for seq in 33..=64 {
        assert!(matches!(reset(seq), Outcome::DeviceListPut { valid_from: None, .. }), "{seq}");
    }
    assert_eq!(reset(65), refused, "resets cannot fill the transparency log either");
}

#[test]
fn a_listed_device_reclaims_its_id_and_an_unlisted_one_does_not() {
    let mut shard = Shard::new();
    shard.register(1, &[1]);
    shard.apply(put_list(1, &[1]));
    shard.apply(remove_itself(1));
    let with_keys_of = |other, id| {
        let keys = ListedDevice { device: DeviceId(1).into(), ..listed(other) };
        Command::from(registration_of(&keys, &[id]))
    };
    let refused = Outcome::Refused(Refusal::SignerMismatch);

    // Somebody with a stolen token, twice.
    assert_eq!(added(&shard.apply(with_keys_of(7, 7))), 1);
    assert_eq!(shard.apply(with_keys_of(8, 8)), refused);

    assert_eq!(added(&shard.apply(with_keys_of(1, 2))), 1);
    assert_eq!(shard.fetch("alice", "a"), [2]);
    assert_eq!(shard.apply(with_keys_of(7, 9)), refused);
}

#[test]
fn only_the_removed_installation_learns_of_its_removal_and_its_last_write() {
    let unless_removed = |keys: &ListedDevice| {
        let mut publish = registration_of(keys, &[]);
        publish.signed.as_mut().unwrap().unless_removed = true;
        publish
    };
    let mut shard = Shard::new();
    let first = unless_removed(&listed(1));
    let last_write = first.time;
    shard.publish(first);
    shard.remove(1);

    let removed = Outcome::Refused(Refusal::DeviceWasRemoved { last_write });
    assert_eq!(shard.apply(unless_removed(&listed(1)).into()), removed);

    let mut by_another = unless_removed(&listed(1));
    by_another.signed.as_mut().unwrap().by = signed_by(&listed(2), Token::User);
    assert_eq!(shard.apply(by_another.into()), Outcome::Refused(Refusal::SignerMismatch));

    shard.publish(unless_removed(&ListedDevice { device: DeviceId(1).into(), ..listed(2) }));
}
