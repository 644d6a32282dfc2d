//! Evidence from the application.

use oncekey_types::DeviceId;

use super::scene::*;
use crate::{
    protocol::{ListChange, Reason, TrustDecision::*},
    trust::{Verification::*, *},
};

#[test]
fn identified_lookup() {
    let bob = Account::new("bob");
    let mut alice = Scene::named("bob");
    assert_eq!(alice.lookups(), [None]);
    alice.decide(Decision::ScanCode(&bob.code()));
    alice.decide(Decision::Write);
    alice.fail(LookupFailure::AccessKeyRefused);
    assert_eq!(alice.lookups(), [Some(access_key(1))]);
}

#[test]
fn identified_despite_key() {
    let bob = Account::new("bob");
    let mut alice = Scene::named("bob");
    alice.decide(Decision::ScanCode(&bob.code()));
    alice.decide(Decision::AllowIdentifiedLookup);
    assert_eq!(alice.lookups(), [Some(access_key(1)), None]);
    alice.answer_via(bob.peer(1), access_key(1), bob.shown()).unwrap();
    assert_eq!(alice.lookups(), [Some(access_key(1))]);
}

#[test]
fn scan() {
    let mut bob = Account::new("bob");
    let mut alice = Scene::named("bob");
    alice.policy.require_log_proof = true;
    alice.policy.has_log = true;
    let older = bob.shown();
    bob.add(2);
    alice.decide(Decision::ScanCode(&bob.code()));
    assert_eq!(alice.level(), Verified);
    assert_eq!(alice.events(), NO_EVENTS);
    alice.answer(older).unwrap();
    assert!(alice.check(&bob.peer(1)).is_err());
    assert_eq!(alice.answer(bob.shown()), Ok(true));
    assert_eq!(alice.check(&bob.peer(1)), Ok(()));
}

#[test]
fn scan_other_key() {
    let bob = Account::new("bob");
    let other = Account::new("bob");
    let mut alice = Scene::pinned(&bob);
    alice.decide(Decision::ScanCode(&other.code()));
    assert_eq!(alice.record.verified_account(), Some(other.key()));
    assert_eq!(alice.check(&bob.peer(1)), Err(Reason::Unavailable));
    assert_eq!(alice.sessions, []);
    assert_eq!(alice.events(), ["Replaced"]);
}

#[test]
fn scan_after_rejection() {
    let bob = Account::new("bob");
    let mut other = Account::new("bob");
    let mut alice = Scene::pinned(&bob);
    let stolen = other.add(2);
    alice.answer(other.shown()).unwrap_err();
    alice.resolve(Reject);
    alice.decide(Decision::Device(other.peer(1).fingerprint(), Reject));
    alice.decide(Decision::Device(stolen.fingerprint(), Reject));
    alice.decide(Decision::ScanCode(&other.code()));
    alice.answer(other.shown()).unwrap();
    assert_eq!(alice.check(&other.peer(1)), Ok(()));
    assert_eq!(alice.check(&stolen), Err(Reason::Rejected));
    assert_eq!(alice.events(), NO_EVENTS);
}

#[test]
fn scan_after_rollback() {
    let mut bob = Account::new("bob");
    let stolen = bob.add(5);
    let code = bob.code();
    let first = bob.shown();
    bob.remove(5);
    let mut alice = Scene::pinned(&bob);
    let mut laptop = Scene::pinned(&bob);
    laptop.hear(&alice);
    alice.fail(LookupFailure::Unavailable);
    alice.decide(Decision::ScanCode(&code));
    alice.answer(first.clone()).unwrap_err();
    alice.decide(Decision::ScanCode(&code));
    alice.answer(first.clone()).unwrap();
    assert_eq!(alice.events(), ["+5?"]);
    assert_eq!(alice.check(&stolen), Err(Reason::Undecided));
    laptop.hear(&alice);
    laptop.answer(first).unwrap();
    assert_eq!(laptop.check(&bob.peer(1)), Ok(()));
}

#[test]
fn verify() {
    let bob = Account::new("bob");
    let other = Account::new("bob");
    for (account, events) in [(&bob, &["Withdrawn"][..]), (&other, &[])] {
        let mut alice = Scene::pinned(&bob);
        alice.answer(other.shown()).unwrap_err();
        alice.decide(Decision::Verify(&account.key()));
        assert_eq!(alice.record.verified_account(), Some(account.key()));
        assert_eq!(alice.events(), events);
    }
}

#[test]
fn accept_account() {
    let bob = Account::new("bob");
    let other = Account::new("bob");
    for (shown, account) in [(other.shown(), Some(other.key())), (other.without_list(), None)] {
        let mut alice = Scene::pinned(&bob);
        alice.decide(Decision::Verify(&bob.key()));
        alice.decide(Decision::Account(&bob.key(), Accept));
        assert_eq!(alice.level(), TrustedOnFirstUse);
        alice.answer(shown.clone()).unwrap_err();
        alice.resolve(Accept);
        assert_eq!(alice.record.account(), account);
        assert_eq!(alice.sessions, []);
        assert_eq!(alice.answer(shown), Ok(true));
        assert_eq!(alice.events(), NO_EVENTS);
    }
}

#[test]
fn reject_account() {
    let bob = Account::new("bob");
    let other = Account::new("bob");
    let mut alice = Scene::pinned(&bob);
    alice.answer(other.shown()).unwrap_err();
    alice.resolve(Reject);
    alice.answer(other.shown()).unwrap_err();
    assert_eq!(alice.check(&bob.peer(1)), Err(Reason::AccountRejected));
    assert_eq!(alice.events(), NO_EVENTS);
    alice.decide(Decision::Account(&other.key(), Accept));
    alice.answer(other.shown()).unwrap();
    assert_eq!(alice.check(&other.peer(1)), Ok(()));
    alice.decide(Decision::Account(&other.key(), Reject));
    alice.decide(Decision::Account(&bob.key(), Reject));
    assert_eq!(alice.check(&other.peer(1)), Err(Reason::AccountRejected));
    assert_eq!(alice.level(), TrustedOnFirstUse);
}

#[test]
fn reject_device() {
    let mut bob = Account::new("bob");
    let mut alice = Scene::pinned(&bob);
    let laptop = bob.add(2);
    let listed = bob.list.devices()[1];
    alice.answer(bob.shown()).unwrap();
    alice.begin_sessions();
    alice.resolve(Reject);
    assert_eq!(alice.sessions, [(DeviceId(1), bob.peer(1).identity)]);
    bob.remove(2);
    alice.answer(bob.shown()).unwrap();
    bob.change(&ListChange::Add(Box::new(listed)));
    alice.answer(bob.shown()).unwrap();
    alice.resolve(Accept);
    assert_eq!(alice.check(&laptop), Err(Reason::Rejected));
    alice.decide(Decision::Device(laptop.fingerprint(), Accept));
    assert!(alice.has_woken);
    assert_eq!(alice.check(&laptop), Ok(()));
}

#[test]
fn stale_event() {
    let bob = Account::new("bob");
    let mut alice = Scene::pinned(&bob);
    alice.answer(Account::new("bob").shown()).unwrap_err();
    let shown = alice.last_change();
    alice.answer(Account::new("bob").shown()).unwrap_err();
    for decision in [Decision::Resolve(&shown, Accept), Decision::Acknowledge(&shown)] {
        assert_eq!(alice.apply(Evidence::Decision(decision)), Err(Refusal::Stale));
    }
    assert_eq!(alice.record.account(), Some(bob.key()));
}

#[test]
fn access() {
    let mut bob = Account::new("bob");
    let mut alice = Scene::pinned(&bob);
    let steps = [
        (Decision::Write, true),
        (Decision::Exclude, false),
        (Decision::Write, true),
        (Decision::Block, false),
        (Decision::Write, false),
    ];
    for (decision, has_access) in steps {
        alice.decide(decision);
        assert_eq!(alice.record.has_access(), has_access);
    }
    bob.add(2);
    alice.answer(bob.without_quorum()).unwrap();
    assert_eq!(alice.check(&bob.peer(1)), Err(Reason::Blocked));
    assert_eq!(alice.events(), NO_EVENTS);
    assert!(!alice.is_due_in_background());
    alice.decide(Decision::Unblock);
    assert!(alice.record.has_access());
    assert_eq!(alice.events(), ["+2"]);
}
