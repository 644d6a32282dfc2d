//! Evidence from the servers.

use oncekey_types::{DeviceId, limits};

use super::scene::*;
use crate::{
    Verification::*,
    protocol::{Reason, TrustDecision::*},
    *,
};

#[test]
fn first_use() {
    let bob = Account::new("bob");
    for (require_quorum, verdict) in [(false, Ok(())), (true, Err(Reason::Unavailable))] {
        let mut alice = Scene::named("bob");
        alice.policy.require_quorum = require_quorum;
        assert_eq!(alice.record.state(), AccountState::Unknown);

        alice.answer(bob.without_quorum()).unwrap();
        assert_eq!(alice.check(&bob.peer(1)), verdict);
        assert!(alice.gate().is_stale() && alice.is_due_in_background());

        alice.answer(bob.shown()).unwrap();
        assert!(alice.has_woken && !alice.gate().is_stale() && !alice.is_due_in_background());
        assert_eq!(alice.check(&bob.peer(1)), Ok(()));
        assert_eq!(alice.record.state(), AccountState::Pinned);
        assert_eq!(alice.events(), NO_EVENTS);

        alice.apply(Evidence::StatementsSent).unwrap();
        alice.answer(bob.shown()).unwrap();
        assert!(!alice.has_woken && !alice.record.is_unsynced());
    }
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

    for id in (4..).take(limits::DEVICES_PER_USER_MAX + 1) {
        bob.add(id);
        alice.answer(bob.shown()).unwrap();
        bob.remove(id);
    }
    assert_eq!(alice.events()[0].matches('+').count(), limits::DEVICES_PER_USER_MAX);
}

#[test]
fn rollback_or_fork() {
    let mut bob = Account::new("bob");
    let first = bob.shown();
    let laptop = bob.add(2);
    let current = bob.shown();
    bob.list = first.list.clone().unwrap();
    bob.add(3);

    for (shown, cause, is_kept) in [(first, "OlderList", false), (bob.shown(), "ForkedList", true)]
    {
        let mut alice = Scene::named("bob");
        alice.answer(current.clone()).unwrap();
        alice.answer(shown.clone()).unwrap_err();
        assert_eq!(alice.events(), [cause]);
        assert!(alice.last_event().to_string().contains("bob must reset the account key"));
        assert_eq!(alice.check(&laptop), Ok(()));

        alice.answer(current.clone()).unwrap();
        assert_eq!(alice.events() == [cause], is_kept);

        alice.answer(shown.clone()).unwrap_err();
        alice.acknowledge();
        alice.answer(shown).unwrap_err();
        assert_eq!(alice.events(), NO_EVENTS);
    }
}

#[test]
fn other_account() {
    let [bob, new, third] = ["bob"; 3].map(Account::new);
    let attempts: [&dyn Fn(&mut Scene); 8] = [
        &|alice| drop(alice.answer(bob.shown())),
        &|alice| drop(alice.answer_after_restore(bob.shown())),
        &|alice| drop(alice.answer(bob.with_proof(Some(&bob), 9))),
        &|alice| drop(alice.answer(bob.without_list())),
        &|alice| alice.fail(LookupFailure::UnknownUser(None)),
        &|alice| alice.apply(Evidence::Restored).unwrap(),
        &|alice| alice.remove_other_devices(),
        &|alice| {
            alice.decide(Decision::Block);
            alice.decide(Decision::Unblock);
        },
    ];
    for is_rejected in [false, true] {
        let mut alice = Scene::pinned(&bob);
        alice.answer(new.shown()).unwrap_err();
        assert!(alice.last_event().needs_decision());
        alice.acknowledge();
        if is_rejected {
            alice.resolve(Reject);
        }

        for (row, attempt) in attempts.iter().enumerate() {
            attempt(&mut alice);
            assert_eq!(alice.check(&bob.peer(1)), Err(Reason::Undecided), "row {row}");
            assert_eq!(alice.read(&new.peer(1)), Err(Reason::Undecided), "row {row}");
            assert_eq!(alice.events().is_empty(), is_rejected, "row {row}");
        }

        alice.answer(third.shown()).unwrap_err();
        assert_eq!(alice.events(), ["Offer"]);
        assert_eq!(alice.record.offered_account(), Some(third.key()));
    }
}

#[test]
fn replaced_account() {
    let [bob, false_keys] = ["bob"; 2].map(Account::new);
    let stolen = bob.reset();
    let newest = stolen.reset();
    let [mut phone, mut laptop] = [&bob; 2].map(Scene::pinned);
    laptop.answer(stolen.shown()).unwrap_err();
    laptop.resolve(Accept);

    phone.answer(newest.shown()).unwrap_err();
    phone.answer(stolen.shown()).unwrap_err();
    assert_eq!(phone.record.offered_account(), Some(newest.key()));

    phone.answer(false_keys.shown()).unwrap_err();
    phone.answer(stolen.shown()).unwrap_err();
    phone.hear(&laptop);
    assert!(phone.answer(stolen.shown()).is_err());
    assert_eq!(phone.check(&stolen.peer(1)), Err(Reason::Undecided));

    let mut tablet = Scene::pinned(&bob);
    tablet.answer(newest.shown()).unwrap_err();
    tablet.resolve(Reject);
    tablet.answer(stolen.shown()).unwrap_err();
    assert_eq!(tablet.record.offered_account(), Some(stolen.key()));
}

#[test]
fn stale_answer() {
    let [mut bob, mut other] = ["bob"; 2].map(Account::new);
    let older = bob.shown();
    let mut alice = Scene::pinned(&bob);
    let stale = [older.clone(), other.shown(), bob.without_list()];
    let slow = stale.clone().map(|shown| alice.claim(shown));
    bob.add(2);
    alice.answer(bob.shown()).unwrap();
    alice.acknowledge();

    for (claim, shown) in slow.iter().zip(stale) {
        alice.apply(Evidence::Response(claim, alice.policy)).unwrap_err();
        alice.answer(ShownUser { has_quorum: false, ..shown }).unwrap_err();
    }
    alice.answer_after_restore(bob.without_quorum()).unwrap();
    alice.answer_after_restore(older).unwrap_err();
    assert_eq!(alice.events(), NO_EVENTS);
    assert_eq!(alice.check(&bob.peer(2)), Ok(()));

    let late = Evidence::LookupFailed(LookupFailure::UnknownUser(None), alice.now, alice.policy);
    alice.pass(MINUTE);
    alice.answer(bob.shown()).unwrap();
    alice.apply(late).unwrap();
    assert_eq!(alice.check(&bob.peer(2)), Ok(()));

    other.add(2);
    alice.answer(other.without_quorum()).unwrap_err();
    assert_eq!(alice.events(), NO_EVENTS);
    assert_eq!(alice.check(&bob.peer(2)), Err(Reason::Unavailable), "this may be a reset");
}

#[test]
fn no_keys() {
    let bob = Account::new("bob");
    let denials: [&dyn Fn(&mut Scene); 2] =
        [&|alice| alice.fail(LookupFailure::UnknownUser(None)), &|alice| {
            drop(alice.answer(bob.without_list()))
        }];
    for deny in denials {
        let rows = [
            (Scene::pinned(&bob), Reason::AccountGone),
            (Scene::named("bob"), Reason::UnknownUser),
        ];
        for (mut alice, reason) in rows {
            deny(&mut alice);
            assert_eq!(alice.gate().check_user(Traffic::Payload), Err(reason));
            assert_eq!(alice.events(), NO_EVENTS);

            alice.answer(bob.shown()).unwrap();
            assert!(alice.has_woken);
            assert_eq!(alice.check(&bob.peer(1)), Ok(()));
        }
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
fn access_key_refused() {
    let bob = Account::new("bob");
    let phone = bob.peer(1);
    let mut alice = Scene::pinned(&bob);
    assert_eq!(alice.record.lookup_mode(), Lookups::Identified);
    alice.header(&phone, access_key(1));
    alice.refuse_key();
    assert_eq!(alice.lookups(), [TOKEN]);
    assert_eq!(alice.check(&phone), Ok(()));
    assert_eq!(alice.record.lookup_mode(), Lookups::FellBack);

    alice.pass(DAY + MINUTE);
    assert_eq!(alice.lookups(), [1, TOKEN]);
    alice.answer(bob.shown()).unwrap();
    assert_eq!(alice.record.lookup_mode(), Lookups::Anonymous);

    // Without the fallback, no slow answer, stale replica or untried key takes a refusal back.
    alice.policy.token_fallback = false;
    let slow = alice.claim(bob.shown());
    alice.refuse_key();
    assert!(alice.lookups().is_empty());
    alice.apply(Evidence::Response(&slow, alice.policy)).unwrap();
    alice.pass(MINUTE);
    alice.answer(bob.without_quorum()).unwrap();
    assert_eq!(alice.check(&phone), Err(Reason::AccessKeyRefused));
    alice.refuse_key();
    alice.header(&phone, access_key(2));
    assert_eq!(alice.check(&phone), Err(Reason::AccessKeyRefused));

    alice.pass(8 * DAY);
    assert_eq!(alice.read(&phone), Err(Reason::AccessKeyRefused));
    assert_eq!(alice.gate().check_device(&phone, Traffic::Control), Ok(()));

    alice.decide(Decision::AllowIdentifiedLookup);
    assert_eq!(alice.lookups(), [2, TOKEN]);
    alice.answer(bob.shown()).unwrap();
    assert_eq!(alice.lookups(), [2]);
    assert_eq!(alice.check(&phone), Ok(()));
}

#[test]
fn log_proof() {
    let bob = Account::new("bob");
    for (shown, is_unconfirmed, level, strict_verdict) in [
        (bob.shown(), true, TrustedOnFirstUse, Err(Unconfirmed::NoProof)),
        (bob.with_proof(None, 0), false, TrustedOnFirstUse, Err(Unconfirmed::NotLogged)),
        (bob.with_proof(Some(&bob), 1), false, Logged, Ok(())),
    ] {
        let [mut alice, mut strict] = ["bob"; 2].map(Scene::named);
        alice.policy.has_log = true;
        strict.policy = Policy { require_log_proof: true, ..alice.policy };
        assert_eq!(strict.answer(shown.clone()), strict_verdict.map_err(Refusal::Unconfirmed));
        alice.answer(shown).unwrap();
        assert_eq!((alice.record.is_unconfirmed(), alice.level()), (is_unconfirmed, level));

        // Denying the user does not avoid the warning.
        alice.fail(LookupFailure::UnknownUser(None));
        assert_eq!(alice.record.awaits_log(), is_unconfirmed);
        alice.pass(DAY);
        alice.fail(LookupFailure::UnknownUser(None));
        assert_eq!(alice.events() == ["NoProof"], level != Logged);

        alice.answer(bob.with_proof(Some(&bob), 1)).unwrap();
        assert_eq!(alice.events(), NO_EVENTS);
        alice.answer(bob.with_proof(None, 0)).unwrap();
        assert_eq!(alice.level(), Logged, "an older proof does not count");
    }
}

#[test]
fn log_dispute() {
    let bob = Account::new("bob");
    let other = Account::new("bob");
    let mut alice = Scene::pinned(&bob);
    alice.policy.has_log = true;
    alice.answer(other.with_proof(Some(&bob), 1)).unwrap_err();
    assert_eq!(alice.last_event().log_proof().unwrap().count, 1);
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
    alice.answer(bob.shown()).unwrap_err();
    assert!(!alice.record.is_disputed() && alice.record.is_undecided());
}

#[test]
fn own_log_entries() {
    for (user, events) in [("alice", &["Log"][..]), ("bob", &[])] {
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
fn unknown_sender() {
    let [bob, other] = ["bob"; 2].map(Account::new);
    let mut alice = Scene::unknown("bob");
    assert_eq!(alice.lookups(), [TOKEN]);
    alice.policy.token_fallback = false;
    assert!(alice.lookups().is_empty());

    alice.answer_via(other.peer(1), access_key(1), other.shown()).unwrap();
    alice.answer(bob.shown()).unwrap();
    alice.answer(bob.with_proof(Some(&other), 1)).unwrap_err();
    assert_eq!(alice.events(), NO_EVENTS);
    assert!(!alice.record.is_known() && !alice.record.is_unsynced());

    alice.decide(Decision::LookUp);
    assert_eq!(alice.record.state(), AccountState::Unknown);
}

#[test]
fn pending_reset() {
    let mut alice = Scene::unknown("alice");
    let reset = PendingReset { device: DeviceId(7), at: alice.now };
    for (pending, events) in [(Some(reset), &["Reset"][..]), (None, &[])] {
        alice.apply(Evidence::PendingReset(pending)).unwrap();
        assert_eq!(alice.events(), events);
    }
}
