//! Edge cases that have no row in the table.

use oncekey_types::{DeviceId, Seq, limits};
use oncekey_x3dh::device_list::ListedDevice;

use super::scene::*;
use crate::{
    protocol::{
        ContactCode, Fact, Fingerprint, ListChange, NewDevices, PairingSecret, Reason, Statement,
        TrustChange, TrustDecision::*,
    },
    trust::*,
};

#[test]
fn a_refused_lookup_is_repeated_daily_and_only_for_a_contact_with_access() {
    let mut alice = Scene::pinned(&Account::new("bob"));
    alice.fail(LookupFailure::Unavailable);
    assert!(alice.is_due_in_background());
    alice.fail(LookupFailure::AccessKeyRefused);
    alice.now = alice.record.failure.unwrap().retry_at;
    assert!(!alice.gate().is_paused());
    alice.pass(DAY);
    assert!(!alice.is_due_in_background());
    alice.decide(Decision::Write);
    assert!(alice.is_due_in_background());
}

#[test]
fn an_unregistered_own_device_gets_notices_but_no_messages() {
    let account = Account::new("alice");
    let mut laptop = Scene::pinned(&account);
    laptop.decide(Decision::Verify(&account.key()));
    laptop.answer(ShownUser { devices: Vec::new(), ..account.shown() }).unwrap();
    assert_eq!(laptop.gate().check_device(&account.peer(1), Traffic::Control), Ok(()));
    assert_eq!(laptop.check(&account.peer(1)), Err(Reason::NotRegistered));
    laptop.answer(account.shown()).unwrap();
    assert!(laptop.has_woken);
}

#[test]
fn an_event_that_stays_open_wakes_nothing() {
    let mut bob = Account::new("bob");
    let mut alice = Scene::pinned(&bob);
    bob.add(2);
    alice.answer(bob.shown()).unwrap();
    alice.answer(bob.shown()).unwrap();
    assert_eq!(alice.events(), ["+2"]);
    assert!(!alice.has_woken);
}

#[test]
fn an_announced_list_is_awaited_until_it_is_pinned_or_its_first_announcer_is_rejected() {
    let mut bob = Account::new("bob");
    let laptop = bob.add(2);
    let phone = bob.peer(1);
    let mut alice = Scene::pinned(&bob);
    for sender in [&phone, &laptop] {
        alice
            .apply(Evidence::Header(Header {
                sender,
                list: Seq(3),
                access_key: None,
                held_since: None,
            }))
            .unwrap();
    }
    alice.apply(Evidence::SessionReplaced(&laptop, None, NewDevices::AskUser)).unwrap();
    alice.resolve(Reject);
    assert_eq!(alice.check(&phone), Err(Reason::Unconfirmed));
    bob.add(3);
    alice.answer(bob.shown()).unwrap();
    assert_eq!(alice.check(&phone), Ok(()));
}

#[test]
fn a_statement_is_relayed_once_and_only_if_it_adds_something() {
    let bob = Account::new("bob");
    let relayed = |device: &Scene| {
        let statements = device.record.statements().into_iter();
        Vec::from_iter(
            statements.filter_map(|statement| statement.author.and(Some(statement.fact))),
        )
    };
    let [mut phone, mut laptop] = [(); 2].map(|()| Scene::pinned(&bob));
    phone.decide(Decision::Block);
    laptop.hear(&phone);
    assert!(relayed(&laptop) == [Fact::Blocked]);
    let mut tablet = Scene::pinned(&bob);
    tablet.hear(&laptop);
    assert!(relayed(&tablet).is_empty());
    laptop.pass(MINUTE);
    laptop.decide(Decision::Verify(&bob.key()));
    assert!(relayed(&laptop).contains(&Fact::Blocked));
}

#[test]
fn an_overtaken_statement_is_ignored() {
    let mut alice = Scene::unknown("bob");
    let sender = Fingerprint([7; 32]);
    let statements = &[(2, Fact::Blocked), (1, Fact::Unblocked)].map(|(clock, fact)| Statement {
        author: None,
        clock,
        fact,
    });
    alice.apply(Evidence::Statements { sender, statements, listed: &[sender] }).unwrap();
    assert!(alice.record.is_blocked());
}

#[test]
fn a_repeated_decision_is_synced_again() {
    let mut alice = Scene::pinned(&Account::new("bob"));
    for _ in 0..2 {
        alice.apply(Evidence::StatementsSent).unwrap();
        alice.decide(Decision::Block);
        assert!(alice.record.is_unsynced());
    }
}

#[test]
fn a_device_prefers_its_own_access_key_and_keeps_one_that_it_has_seen_itself() {
    let bob = Account::new("bob");
    let code = |byte| ContactCode { access_key: access_key(byte), ..bob.code() };
    let [mut phone, mut laptop] = [(); 2].map(|()| Scene::pinned(&bob));
    laptop.decide(Decision::ScanCode(&code(1)));
    phone.hear(&laptop);
    phone.decide(Decision::ScanCode(&code(1)));
    laptop.decide(Decision::ScanCode(&code(2)));
    phone.hear(&laptop);
    assert_eq!(phone.lookups(), [1, 2].map(|byte| Some(access_key(byte))));
}

#[test]
fn a_lookup_keeps_a_verification() {
    let bob = Account::new("bob");
    let mut alice = Scene::named("bob");
    alice.decide(Decision::ScanCode(&bob.code()));
    alice.apply(Evidence::StatementsSent).unwrap();
    alice.answer(bob.shown()).unwrap();
    assert_eq!(alice.level(), Verification::Verified);
    assert!(!alice.record.is_unsynced());
}

#[test]
fn a_list_of_another_account_key_is_not_awaited() {
    let bob = Account::new("bob");
    let mut other = Account::new("bob");
    other.add(2);
    let mut alice = Scene::pinned(&bob);
    alice.hear(&Scene::pinned(&other));
    assert!(!alice.record.is_behind());
}

#[test]
fn a_removal_reports_only_what_it_has_undone() {
    let bob = Account::new("bob");
    let mut laptop = Scene::pinned(&bob);
    laptop.apply(Evidence::SessionReplaced(&bob.peer(1), None, NewDevices::AskUser)).unwrap();
    laptop.resolve(Reject);
    let mut phone = Scene::pinned(&bob);
    phone.decide(Decision::ScanCode(&bob.code()));
    phone.hear(&laptop);
    phone.fail(LookupFailure::AccessKeyRefused);
    phone.apply(Evidence::OwnDevices(&[])).unwrap();
    let TrustChange::DecisionsRevoked(revoked) = phone.last_change() else { panic!() };
    assert!(!revoked.was_verified && !revoked.was_blocked);
    assert_eq!(phone.record.failure(), Some(Reason::AccessKeyRefused));
    phone.acknowledge();
    assert!(phone.record.is_known());
}

#[test]
fn a_second_pairing_is_reported_if_it_changes_the_account_key() {
    let account = Account::new("alice");
    let other = Account::new("alice");
    let secret = PairingSecret::generate(&mut rand_core::UnwrapErr(getrandom::SysRng));
    let mut laptop = Scene::pinned(&account);
    for (paired, events) in [(&account, 0), (&account, 0), (&other, 1)] {
        laptop.apply(Evidence::PairingStarted(secret)).unwrap();
        laptop.apply(Evidence::PairingProof(&secret.prove(&paired.key()))).unwrap();
        assert_eq!(laptop.events().len(), events);
    }
}

#[test]
fn each_device_has_its_own_event_about_its_identity_key() {
    let [mut bob, mut other] = ["bob"; 2].map(Account::new);
    other.add(2);
    let mut alice = Scene::named("bob");
    for peer in [bob.add(2), bob.peer(1)] {
        alice.apply(Evidence::IdentityUsed(peer.device, &peer.identity)).unwrap();
    }
    alice.answer(other.without_list()).unwrap();
    assert_eq!(alice.events(), ["Identity"; 2]);
    let accepted = alice.last_change();
    alice.resolve(Accept);
    assert_ne!(alice.last_change(), accepted);
}

#[test]
fn a_decision_ends_the_event_about_unlisted_sessions() {
    let [bob, other] = ["bob"; 2].map(Account::new);
    let mut alice = Scene::named("bob");
    alice.apply(Evidence::IdentityUsed(DeviceId(1), &other.peer(1).identity)).unwrap();
    alice.answer(bob.shown()).unwrap();
    let unlisted = alice.last_change();
    alice.apply(Evidence::SessionReplaced(&bob.peer(1), None, NewDevices::Trusted)).unwrap();
    alice.decide(Decision::Resolve(&unlisted, Reject));
    assert_eq!(alice.events(), ["Session"]);
}

#[test]
fn a_new_own_device_is_reported_unless_it_is_this_one() {
    let mut account = Account::new("alice");
    let mut laptop = Scene::pinned(&account);
    account.add(3);
    laptop.answer(account.shown()).unwrap();
    assert_eq!(laptop.events(), ["+3"]);
    account.change(&ListChange::Add(Box::new(laptop.me.listed(laptop.now))));
    laptop.answer(account.shown()).unwrap();
    assert_eq!(laptop.events(), ["+3"]);
}

#[test]
fn the_holder_of_the_account_key_needs_no_log_proof() {
    let account = Account::new("alice");
    let shown = account.shown();
    let mut phone = Scene::named("alice");
    phone.me = account.phone;
    phone.policy.has_log = true;
    assert_eq!(phone.answer(shown), Ok(true));
}

#[test]
fn a_device_that_waits_on_another_own_device_joins_the_open_event() {
    let mut bob = Account::new("bob");
    let [mut phone, mut laptop] = [(); 2].map(|()| Scene::pinned(&bob));
    laptop.policy.new_devices = NewDevices::AskUser;
    bob.add(2);
    for device in [&mut phone, &mut laptop] {
        device.answer(bob.shown()).unwrap();
    }
    for _ in 0..2 {
        phone.hear(&laptop);
        assert_eq!(phone.events(), ["+2?"]);
        phone.acknowledge();
    }
    phone.hear(&laptop);
    assert_eq!(phone.record.events(EventFilter::New), []);
}

#[test]
fn an_event_about_devices_is_no_longer_than_a_list() {
    let mut bob = Account::new("bob");
    let mut alice = Scene::pinned(&bob);
    for id in (2..).take(limits::DEVICES_PER_USER_MAX + 1) {
        bob.add(id);
        alice.answer(bob.shown()).unwrap();
        bob.remove(id);
    }
    let TrustChange::Devices(changed) = alice.last_change() else { panic!() };
    assert_eq!(changed.added.len(), limits::DEVICES_PER_USER_MAX);
}

#[test]
fn a_contradiction_replaces_only_an_earlier_one_of_its_kind() {
    let mut bob = Account::new("bob");
    let first = bob.shown();
    bob.add(2);
    let second = bob.shown();
    bob.add(3);
    let mut alice = Scene::pinned(&bob);
    for old in [first, second] {
        alice.pass(MINUTE);
        alice.answer(old).unwrap_err();
        assert_eq!(alice.events(), ["RolledBack"]);
    }
}

#[test]
fn a_replayed_proof_of_an_old_list_leaves_the_user_unconfirmed() {
    let mut bob = Account::new("bob");
    let old = bob.with_proof(Some(&bob), 1);
    bob.add(2);
    let mut alice = Scene::named("bob");
    alice.policy.has_log = true;
    alice.answer(bob.with_proof(Some(&bob), 2)).unwrap();
    alice.pass(MINUTE);
    alice.answer(old).unwrap_err();
    assert!(!alice.record.is_in_log(alice.now));
}

#[test]
fn the_access_key_in_use_is_not_stated_again() {
    let bob = Account::new("bob");
    let mut alice = Scene::named("bob");
    alice.decide(Decision::ScanCode(&bob.code()));
    let access_statement = |alice: &Scene| {
        let mut statements = alice.record.statements().into_iter();
        statements.find(|statement| matches!(statement.fact, Fact::AccessKey(_))).unwrap().clock
    };
    let before = access_statement(&alice);
    alice.pass(MINUTE);
    alice.decide(Decision::ScanCode(&bob.code()));
    assert_eq!(access_statement(&alice), before);
}

#[test]
fn a_stale_replica_takes_back_no_refusal_of_the_access_key() {
    let mut bob = Account::new("bob");
    let older = bob.without_quorum();
    let stolen = bob.add(2);
    let mut alice = Scene::pinned(&bob);
    alice.decide(Decision::ScanCode(&bob.code()));
    alice.fail(LookupFailure::AccessKeyRefused);
    alice.pass(2 * DAY);
    alice.answer(bob.without_quorum()).unwrap();
    alice.answer(older).unwrap_err();
    assert_eq!(alice.check(&stolen), Err(Reason::AccessKeyRefused));
    assert!(!alice.record.is_unreachable());
    let with_key = alice.claim(bob.without_quorum());
    alice.decide(Decision::AllowIdentifiedLookup);
    alice.apply(Evidence::Response(&with_key, alice.policy)).unwrap();
    assert_eq!(alice.check(&bob.peer(1)), Ok(()));
}

#[test]
fn a_replica_that_has_missed_a_reset_does_not_offer_the_old_key() {
    let before_reset = Account::new("bob");
    let mut bob = Account::new("bob");
    bob.add(2);
    let mut alice = Scene::pinned(&bob);
    alice.answer(before_reset.without_quorum()).unwrap_err();
    assert_eq!(alice.events(), NO_EVENTS);
    assert_eq!(alice.check(&bob.peer(1)), Ok(()));
}

#[test]
fn another_own_device_replaces_no_key_unless_the_user_has_seen_an_event() {
    let bob = Account::new("bob");
    let other = Account::new("bob");
    let mut thief = Scene::unknown("bob");
    thief.decide(Decision::Verify(&other.key()));
    for (has_seen_offer, events) in [(false, &["Replaced"][..]), (true, &[])] {
        let mut phone = Scene::pinned(&bob);
        phone.answer(other.shown()).unwrap_err();
        if has_seen_offer {
            phone.acknowledge();
        }
        phone.hear(&thief);
        assert_eq!(phone.events(), events);
    }
}

#[test]
fn no_own_device_can_accept_itself() {
    let mut thief = Scene::unknown("alice");
    thief.pass(DAY);
    thief.decide(Decision::Device(thief.fingerprint(), Accept));
    let mut phone = Scene::unknown("alice");
    phone.decide(Decision::Device(thief.fingerprint(), Reject));
    phone.hear(&thief);
    assert!(phone.record.is_unapproved(thief.me.identity().public()));
}

#[test]
fn the_end_of_a_rejection_is_reported_also_while_its_device_is_not_listed() {
    let bob = Account::new("bob");
    let mut tablet = Scene::unknown("bob");
    tablet.decide(Decision::Device(Fingerprint([7; 32]), Reject));
    let mut phone = Scene::pinned(&bob);
    phone.hear(&tablet);
    phone.apply(Evidence::OwnDevices(&[])).unwrap();
    assert_eq!(phone.events(), ["DecisionsRevoked"]);
}

#[test]
fn a_slow_lookup_from_before_a_reset_does_not_bring_the_old_key_back() {
    for decision in [None, Some(Reject), Some(Accept)] {
        let bob = Account::new("bob");
        let mut alice = Scene::pinned(&bob);
        alice.answer(Account::new("bob").without_quorum()).unwrap_err();
        let slow = alice.claim(bob.shown());
        alice.pass(MINUTE);
        alice.answer(Account::new("bob").shown()).unwrap_err();
        if let Some(decision) = decision {
            alice.resolve(decision);
        }
        let events = alice.events();
        alice.apply(Evidence::Response(&slow, alice.policy)).unwrap_err();
        assert_eq!(alice.events(), events, "{decision:?}");
        alice.check(&bob.peer(1)).unwrap_err();
    }
}

#[test]
fn a_slow_lookup_from_before_a_rotation_does_not_undo_the_refusal_of_the_access_key() {
    let bob = Account::new("bob");
    let mut alice = Scene::pinned(&bob);
    alice.decide(Decision::ScanCode(&bob.code()));
    let slow = alice.claim(bob.shown());
    alice.pass(MINUTE);
    alice.fail(LookupFailure::AccessKeyRefused);
    alice.apply(Evidence::Response(&slow, alice.policy)).unwrap();
    assert_eq!(alice.check(&bob.peer(1)), Err(Reason::AccessKeyRefused));
    alice.answer(bob.shown()).unwrap();
    assert_eq!(alice.check(&bob.peer(1)), Ok(()));
}

#[test]
fn a_slow_lookup_from_before_a_rotation_does_not_put_the_old_access_key_first() {
    let bob = Account::new("bob");
    let mut alice = Scene::pinned(&bob);
    alice.decide(Decision::ScanCode(&bob.code()));
    let slow = alice.claim(bob.shown());
    alice.pass(MINUTE);
    alice.answer_via(bob.peer(1), access_key(2), bob.shown()).unwrap();
    alice.apply(Evidence::Response(&slow, alice.policy)).unwrap();
    assert_eq!(alice.lookups(), [2, 1].map(|byte| Some(access_key(byte))));
}

#[test]
fn an_identity_key_under_two_device_ids_does_not_avoid_the_decision() {
    let mut bob = Account::new("bob");
    let mut alice = Scene::pinned(&bob);
    alice.policy.new_devices = NewDevices::AskUser;
    let new = bob.add(2);
    let twin = ListedDevice { device: DeviceId(3), ..bob.list.devices()[1] };
    bob.change(&ListChange::Add(Box::new(twin)));
    alice.answer(bob.shown()).unwrap();
    bob.remove(3);
    alice.answer(bob.shown()).unwrap();
    assert_eq!(alice.check(&new), Err(Reason::Undecided));

    alice.resolve(Accept);
    bob.change(&ListChange::Add(Box::new(twin)));
    alice.answer(bob.shown()).unwrap();
    assert_eq!(alice.check(&bob.peer(3)), Err(Reason::Undecided));
    alice.resolve(Accept);
    assert_eq!(alice.check(&bob.peer(3)), Ok(()));
}

#[test]
fn a_key_without_a_log_proof_is_reported_even_if_the_servers_deny_it_later() {
    for failure in [LookupFailure::UnknownUser, LookupFailure::AccessKeyRefused] {
        let mut alice = Scene::named("bob");
        alice.policy.has_log = true;
        alice.answer(Account::new("bob").shown()).unwrap();
        alice.decide(Decision::Write);
        alice.fail(failure);

        alice.pass(DAY);
        alice.fail(failure);
        assert!(alice.record.awaits_log());
        alice.apply(Evidence::NoResponse(alice.policy)).unwrap();
        assert_eq!(alice.events(), ["Unreachable", "Unconfirmed"]);
        assert!(!alice.record.awaits_log());
    }
}

#[test]
fn a_strict_device_without_a_log_waits_for_a_quorum_before_a_first_contact() {
    let bob = Account::new("bob");
    let mut alice = Scene::named("bob");
    alice.policy.require_log_proof = true;
    alice.answer(bob.without_quorum()).unwrap();
    assert_eq!(alice.check(&bob.peer(1)), Err(Reason::Unavailable));

    alice.answer(bob.shown()).unwrap();
    assert_eq!(alice.check(&bob.peer(1)), Ok(()));
}

#[test]
fn a_restored_record_reports_the_return_of_a_device_that_had_logged_out() {
    let mut bob = Account::new("bob");
    let laptop = bob.add(2);
    let mut without_laptop = bob.shown();
    without_laptop.devices.pop();
    let mut alice = Scene::pinned(&bob);
    alice.policy.new_devices = NewDevices::AskUser;
    alice.apply(Evidence::Logout(&laptop)).unwrap();
    alice.answer(without_laptop).unwrap();
    alice.acknowledge();
    alice.apply(Evidence::Restored).unwrap();
    alice.answer(bob.shown()).unwrap();
    assert_eq!(alice.events(), ["+2?"]);
    assert_eq!(alice.check(&laptop), Err(Reason::Undecided));
}

#[test]
fn a_key_that_only_a_removed_device_has_verified_is_checked_before_the_next_message() {
    let forger = Account::new("bob");
    let mut thief = Scene::unknown("bob");
    thief.decide(Decision::ScanCode(&forger.code()));
    let mut phone = Scene::named("bob");
    phone.policy.has_log = true;
    phone.policy.require_log_proof = true;
    phone.hear(&thief);
    phone.answer(forger.shown()).unwrap();
    assert_eq!(phone.check(&forger.peer(1)), Ok(()));

    phone.apply(Evidence::OwnDevices(&[])).unwrap();
    phone.fail(LookupFailure::Unavailable);
    assert_eq!(phone.check(&forger.peer(1)), Err(Reason::Unavailable));
    phone.answer(forger.shown()).unwrap_err();
    assert_eq!(phone.check(&forger.peer(1)), Err(Reason::Unconfirmed));
    phone.answer(forger.with_proof(Some(&forger), 1)).unwrap();
    assert_eq!(phone.check(&forger.peer(1)), Ok(()));
}

#[test]
fn a_logout_before_the_first_lookup_waits_for_the_servers() {
    let bob = Account::new("bob");
    let mut alice = Scene::pinned(&Account::new("bob"));
    alice.answer(bob.shown()).unwrap_err();
    alice.resolve(Accept);
    alice.apply(Evidence::Logout(&bob.peer(1))).unwrap();
    assert!(!alice.record.is_logged_out(DeviceId(1)));
    alice.answer(ShownUser { devices: Vec::new(), ..bob.shown() }).unwrap();
    assert!(alice.record.is_logged_out(DeviceId(1)));
}

#[test]
fn a_forged_envelope_beside_a_first_message_leads_to_no_identified_lookup() {
    let bob = Account::new("bob");
    let impostor = Account::new("bob").peer(1);
    let mut alice = Scene::unknown("bob");
    alice.answer_via(impostor, access_key(9), bob.shown()).unwrap();
    let header = Header {
        sender: &bob.peer(1),
        list: Seq(1),
        access_key: Some(access_key(1)),
        held_since: None,
    };
    alice.apply(Evidence::Header(header)).unwrap();
    alice.apply(Evidence::MessageShown).unwrap();
    alice.decide(Decision::Write);
    assert_eq!(alice.lookups(), [Some(access_key(1))]);
}

#[test]
fn an_own_device_passes_on_the_lists_of_an_account_key_that_has_started_from_one() {
    let mut former = Account::new("bob");
    for device in 2..6 {
        former.add(device);
    }
    let mut phone = Scene::pinned(&former);
    let mut laptop = Scene::pinned(&former);
    laptop.hear(&phone);
    let mut bob = Account::new("bob");
    let stolen = bob.add(2);
    let before_removal = bob.shown();
    bob.remove(2);
    phone.decide(Decision::ScanCode(&bob.code()));
    laptop.hear(&phone);
    laptop.answer(before_removal).unwrap();
    assert_eq!(laptop.check(&stolen), Err(Reason::Unconfirmed));
}

#[test]
fn a_rewind_voids_an_announced_list_on_a_device_whose_clock_is_a_little_behind() {
    let bob = Account::new("bob");
    let sender = &bob.peer(1);
    for (skew, expected) in [(MINUTE, Ok(())), (DAY, Err(Reason::Unconfirmed))] {
        let mut phone = Scene::pinned(&bob);
        let mut laptop = Scene::pinned(&bob);
        for device in [&mut phone, &mut laptop] {
            let header = Header { sender, list: Seq(3), access_key: None, held_since: None };
            device.apply(Evidence::Header(header)).unwrap();
        }
        phone.pass(skew);
        phone.decide(Decision::ScanCode(&bob.code()));
        laptop.hear(&phone);
        laptop.answer(bob.shown()).unwrap();
        assert_eq!(laptop.check(sender), expected, "{skew:?}");
    }
}
