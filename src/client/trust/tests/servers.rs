//! Evidence from the servers.

use oncekey_types::{DeviceId, Epoch};

use super::scene::*;
use crate::{
    protocol::{AccountKeyReset, ContactCode, NewDevices, Reason, TrustDecision::Accept},
    trust::{Verification::*, *},
};

#[test]
fn first_use() {
    let bob = Account::new("bob");
    let mut alice = Scene::named("bob");

    assert_eq!(alice.gate().check_user(Traffic::Payload), Err(Reason::Unavailable));
    assert!(!alice.is_due_in_background());

    assert_eq!(alice.answer(bob.without_quorum()), Ok(true));
    assert_eq!(alice.check(&bob.peer(1)), Ok(()));
    assert!(alice.gate().is_stale() && alice.is_due_in_background());

    assert_eq!(alice.answer(bob.shown()), Ok(true));
    assert!(alice.has_woken && !alice.gate().is_stale() && !alice.is_due_in_background());
    assert_eq!(alice.apply(Evidence::NoResponse(alice.policy)), Ok(true));
    assert!(!alice.has_woken);
    assert_eq!(alice.level(), TrustedOnFirstUse);
    assert_eq!(alice.events(), NO_EVENTS);
}

#[test]
fn log_levels() {
    let bob = Account::new("bob");
    let mut alice = Scene::named("bob");
    alice.policy.has_log = true;
    assert_eq!(alice.answer(bob.shown()), Ok(false));
    assert_eq!(alice.level(), TrustedOnFirstUse);
    assert!(alice.is_due_in_background() && alice.record.awaits_log());
    alice.pass(DAY);
    alice.apply(Evidence::NoResponse(alice.policy)).unwrap();
    assert_eq!(alice.events(), ["Unconfirmed"]);
    assert_eq!(alice.answer(bob.with_proof(None, 0)), Ok(true));
    assert_eq!(alice.level(), TrustedOnFirstUse);
    alice.answer(bob.with_proof(Some(&bob), 1)).unwrap();
    alice.apply(Evidence::NoResponse(alice.policy)).unwrap();
    assert_eq!(alice.level(), Logged);
    assert_eq!(alice.events(), NO_EVENTS);
    assert!(!alice.record.awaits_log());
    alice.answer(bob.with_proof(None, 0)).unwrap();
    assert_eq!(alice.level(), Logged, "an older proof does not count");
}

#[test]
fn log_proof_required() {
    let bob = Account::new("bob");
    let mut alice = Scene::named("bob");
    alice.policy.require_log_proof = true;
    alice.policy.has_log = true;
    assert_eq!(alice.answer(bob.shown()), Err(Refusal::Unconfirmed(Unconfirmed::NoProof)));
    assert_eq!(
        alice.answer(bob.with_proof(None, 0)),
        Err(Refusal::Unconfirmed(Unconfirmed::NotLogged))
    );
    assert_eq!(alice.record.verification(), None);
    assert_eq!(alice.gate().check_user(Traffic::Payload), Err(Reason::Unconfirmed));
    assert_eq!(alice.answer(bob.with_proof(Some(&bob), 1)), Ok(true));
}

#[test]
fn newer_list() {
    let mut bob = Account::new("bob");
    let mut alice = Scene::pinned(&bob);
    let laptop = bob.add(2);
    alice.answer(bob.without_quorum()).unwrap();
    assert_eq!(alice.check(&laptop), Ok(()));
    alice.begin_sessions();
    bob.remove(2);
    bob.add(3);
    alice.answer(bob.shown()).unwrap();
    assert_eq!(alice.check(&laptop), Err(Reason::NotListed));
    assert_eq!(alice.sessions.len(), 1);
    assert_eq!(alice.events(), ["+2+3-2"]);
    alice.acknowledge();
    bob.add(3);
    alice.answer(bob.shown()).unwrap();
    assert!(alice.has_woken);
    assert_eq!(alice.events(), ["+3"]);
}

#[test]
fn new_devices_wait() {
    let mut bob = Account::new("bob");
    let mut alice = Scene::pinned(&bob);
    alice.policy.new_devices = NewDevices::AskUser;
    let laptop = bob.add(2);
    alice.answer(bob.shown()).unwrap();
    alice.acknowledge();
    assert_eq!(alice.record.events(EventFilter::New), []);
    bob.add(3);
    bob.add(4);
    alice.answer(bob.shown()).unwrap();
    alice.acknowledge();
    bob.remove(4);
    alice.answer(bob.shown()).unwrap();
    assert_eq!(alice.events(), ["+2+3-4?"]);
    assert_eq!(alice.check(&laptop), Err(Reason::Undecided));
    assert_eq!(alice.check(&bob.peer(1)), Ok(()));
    alice.resolve(Accept);
    assert_eq!(alice.check(&laptop), Ok(()));
    assert_eq!(alice.events(), NO_EVENTS);
}

#[test]
fn rollback_or_fork() {
    let mut bob = Account::new("bob");
    let first = bob.shown();
    let laptop = bob.add(2);
    let mut alice = Scene::pinned(&bob);
    alice.answer(first.clone()).unwrap_err();
    assert_eq!(alice.events(), ["RolledBack"]);
    alice.acknowledge();
    alice.answer(first.clone()).unwrap_err();
    assert_eq!(alice.events(), NO_EVENTS);
    bob.list = first.list.unwrap();
    bob.add(3);
    alice.answer(bob.without_quorum()).unwrap_err();
    assert_eq!(alice.events(), ["Forked"]);
    assert_eq!(alice.check(&laptop), Ok(()));
}

#[test]
fn missed_list() {
    let mut bob = Account::new("bob");
    let stolen = bob.add(2);
    let older = bob.shown();
    bob.remove(2);
    let code = ContactCode { device: bob.add(3).fingerprint(), ..bob.code() };
    let mut phone = Scene::unknown("bob");
    phone.decide(Decision::ScanCode(&code));
    let mut laptop = Scene::unknown("bob");
    laptop.hear(&Scene::pinned(&bob));
    for alice in [&mut phone, &mut laptop] {
        alice.answer(older.clone()).unwrap();
        assert_eq!(alice.check(&stolen), Err(Reason::Unconfirmed));
        assert_eq!(alice.events(), ["RolledBack"]);
        alice.answer(bob.shown()).unwrap();
        assert_eq!(alice.check(&bob.peer(3)), Ok(()));
    }
}

#[test]
fn node_behind() {
    let mut bob = Account::new("bob");
    let other = Account::new("bob");
    let lagging = bob.without_quorum();
    let first = bob.shown();
    bob.add(2);
    let mut alice = Scene::pinned(&bob);
    let restored = |alice: &mut Scene, shown| {
        let claim = ServersClaim { epoch: Some(Epoch(5)), ..alice.claim(shown) };
        alice.apply(Evidence::Response(&claim, alice.policy))
    };
    alice.answer(lagging).unwrap_err();
    assert_eq!(alice.record.failure(), Some(Reason::Unavailable));
    restored(&mut alice, bob.without_quorum()).unwrap();
    restored(&mut alice, first.clone()).unwrap_err();
    assert_eq!(alice.record.failure(), Some(Reason::Unconfirmed));
    assert_eq!(alice.events(), NO_EVENTS);
    restored(&mut alice, other.shown()).unwrap_err();
    assert_eq!(alice.events(), ["Account"]);
    restored(&mut alice, bob.shown()).unwrap();
    alice.acknowledge();
    restored(&mut alice, first).unwrap_err();
    assert_eq!(alice.events(), ["RolledBack"]);
}

#[test]
fn other_account() {
    let bob = Account::new("bob");
    let other = Account::new("bob");
    for shown in [other.shown(), other.without_list()] {
        let mut alice = Scene::pinned(&bob);
        alice.answer(shown).unwrap_err();
        assert_eq!(alice.record.account(), Some(bob.key()));
        assert_eq!(alice.check(&bob.peer(1)), Err(Reason::Undecided));
        assert_eq!(
            alice.gate().check_sender(&other.peer(1), Traffic::Payload, alice.now),
            Err(Reason::Undecided)
        );
        assert_eq!(alice.events(), ["Account"]);
        alice.apply(Evidence::NoResponse(alice.policy)).unwrap_err();
    }
}

#[test]
fn offer_withdrawn() {
    let bob = Account::new("bob");
    let other = Account::new("bob");
    let mut alice = Scene::pinned(&bob);
    alice.answer(other.shown()).unwrap_err();
    alice.answer(bob.without_quorum()).unwrap_err();
    assert_eq!(alice.events(), ["Account"]);
    alice.answer(bob.shown()).unwrap();
    assert_eq!(alice.events(), ["Withdrawn"]);
    assert_eq!(alice.check(&bob.peer(1)), Ok(()));
}

#[test]
fn log_dispute() {
    let bob = Account::new("bob");
    let other = Account::new("bob");
    let mut alice = Scene::pinned(&bob);
    alice.policy.has_log = true;
    alice.answer(other.with_proof(Some(&bob), 1)).unwrap_err();
    assert_eq!(alice.events(), ["LogContradiction"]);
    assert_eq!(alice.check(&bob.peer(1)), Ok(()), "the proof is on the side of the pin");
    alice.answer(bob.with_proof(Some(&other), 2)).unwrap_err();
    assert_eq!(
        alice.answer(bob.with_proof(Some(&bob), 1)),
        Err(Refusal::Unconfirmed(Unconfirmed::Disputed))
    );
    assert_eq!(alice.check(&bob.peer(1)), Err(Reason::Unconfirmed));
    assert_eq!(alice.level(), TrustedOnFirstUse);
    alice.answer(bob.with_proof(Some(&bob), 3)).unwrap();
    alice.answer(other.with_proof(Some(&other), 2)).unwrap_err();
    assert!(!alice.record.is_disputed(), "that proof is old");
    alice.answer(other.with_proof(Some(&other), 4)).unwrap_err();
    assert!(alice.record.is_disputed());
    alice.policy.has_log = false;
    alice.answer(bob.shown()).unwrap();
}

#[test]
fn own_log_entries() {
    for (user, events) in [("alice", &["LogContradiction"][..]), ("bob", &[])] {
        let account = Account::new(user);
        let mut alice = Scene::named(user);
        alice.policy.has_log = true;
        alice.policy.require_log_proof = true;
        assert_eq!(alice.answer(account.shown()).is_ok(), user == "alice");
        alice.answer(account.with_proof(Some(&account), 1)).unwrap();
        assert_eq!(alice.events(), NO_EVENTS);
        alice.answer(account.with_proof(Some(&account), 3)).unwrap();
        assert_eq!(alice.events(), events);
    }
}

#[test]
fn outage() {
    let bob = Account::new("bob");
    let mut alice = Scene::pinned(&bob);
    alice.decide(Decision::Write);
    alice.pass(9 * MINUTE);
    assert!(!alice.gate().is_stale() && !alice.is_due_in_background());
    alice.pass(MINUTE);
    assert!(alice.gate().is_stale() && !alice.gate().is_paused());
    alice.pass(DAY - 10 * MINUTE);
    assert!(alice.is_due_in_background());
    alice.fail(LookupFailure::Unavailable);
    assert!(alice.gate().is_paused());
    alice.pass(6 * DAY);
    assert!(!alice.gate().is_paused());
    alice.answer(ShownUser { devices: Vec::new(), ..bob.without_quorum() }).unwrap();
    alice.answer(bob.without_quorum()).unwrap();
    assert_eq!(alice.check(&bob.peer(1)), Ok(()));
    alice.pass(MINUTE);
    assert_eq!(alice.check(&bob.peer(1)), Err(Reason::Unavailable));
}

#[test]
fn overtaken() {
    let bob = Account::new("bob");
    let mut alice = Scene::pinned(&bob);
    let began = alice.now;
    alice.pass(MINUTE);
    alice.answer(bob.shown()).unwrap();
    let late = Evidence::LookupFailed(LookupFailure::AccessKeyRefused, began);
    alice.apply(late).unwrap();
    assert_eq!(alice.record.failure(), None);
    alice.now = began;
    alice.apply(late).unwrap();
    assert_eq!(alice.record.failure(), Some(Reason::AccessKeyRefused), "the clock has gone back");
}

#[test]
fn unknown_user() {
    let bob = Account::new("bob");
    let mut alice = Scene::pinned(&bob);
    alice.fail(LookupFailure::UnknownUser);
    assert_eq!(alice.check(&bob.peer(1)), Err(Reason::NoDevices));
    assert_eq!(alice.gate().check_device(&bob.peer(1), Traffic::Control), Err(Reason::NoDevices));
    let mut alice = Scene::named("bob");
    alice.fail(LookupFailure::UnknownUser);
    assert_eq!(alice.gate().check_user(Traffic::Payload), Err(Reason::UnknownUser));
}

#[test]
fn access_key_refused() {
    let bob = Account::new("bob");
    let mut alice = Scene::pinned(&bob);
    alice.fail(LookupFailure::AccessKeyRefused);
    assert_eq!(alice.check(&bob.peer(1)), Err(Reason::AccessKeyRefused));
    assert_eq!(alice.gate().check_device(&bob.peer(1), Traffic::Control), Ok(()));
    assert_eq!(alice.events(), NO_EVENTS);

    alice.answer(bob.shown()).unwrap();
    assert_eq!(alice.check(&bob.peer(1)), Ok(()));
}

#[test]
fn offered_access_key() {
    let bob = Account::new("bob");
    let other = Account::new("bob");
    let mut alice = Scene::pinned(&bob);
    alice.answer_via(other.peer(1), access_key(9), bob.shown()).unwrap();
    assert_eq!(
        alice.gate().check_sender(&other.peer(1), Traffic::Payload, alice.now),
        Err(Reason::NotListed)
    );
    let later = alice.now.plus(MINUTE);
    assert_eq!(
        alice.gate().check_sender(&other.peer(1), Traffic::Payload, later),
        Err(Reason::Unavailable)
    );
    alice.answer_via(bob.peer(1), access_key(1), bob.shown()).unwrap();
    alice.answer_via(other.peer(1), access_key(9), bob.shown()).unwrap();
    assert_eq!(alice.lookups(), [Some(access_key(1))]);
    assert_eq!(alice.check(&bob.peer(1)), Err(Reason::AccessKeyRefused));
    for _ in 0..2 {
        alice.answer_via(other.peer(1), access_key(9), other.shown()).unwrap_err();
    }
    assert_eq!(alice.lookups()[0], Some(access_key(1)));
    alice.resolve(Accept);
    assert_eq!(alice.lookups(), [Some(access_key(9)), Some(access_key(1))]);
}

#[test]
fn unknown_sender() {
    let bob = Account::new("bob");
    let other = Account::new("bob");
    let mut alice = Scene::unknown("bob");
    assert_eq!(alice.lookups(), []);
    alice.answer_via(other.peer(1), access_key(1), other.shown()).unwrap();
    alice.answer(bob.shown()).unwrap();
    alice.answer(bob.with_proof(Some(&other), 1)).unwrap_err();
    assert_eq!(alice.events(), NO_EVENTS);
    assert!(!alice.record.is_known() && !alice.record.is_unsynced());
    alice.decide(Decision::LookUp);
    assert_eq!(alice.record.account(), None);
}

#[test]
fn pending_reset() {
    let mut alice = Scene::unknown("alice");
    let reset =
        AccountKeyReset { user: alice.me.user().clone(), device: DeviceId(7), at: alice.now };
    alice.apply(Evidence::PendingReset(Some(&reset))).unwrap();
    assert_eq!(alice.events(), ["AccountKeyReset"]);
    alice.apply(Evidence::PendingReset(None)).unwrap();
    assert_eq!(alice.events(), NO_EVENTS);
}
