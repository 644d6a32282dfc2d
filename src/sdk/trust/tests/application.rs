//! Evidence from the application.

use super::scene::*;
use crate::{
    AccountState::*,
    protocol::{Reason, TrustDecision::*},
    statements::HybridClock,
    *,
};

#[test]
fn choose_key() {
    let [bob, mut new, third] = ["bob"; 3].map(Account::new);
    let mut asked = Scene::pinned(&bob);
    asked.answer(new.shown()).unwrap_err();
    let event = asked.last_event();
    new.add(2);

    for (decision, chosen, state, events) in [
        (Decision::Resolve(&event, Accept), &new, Pinned, &[][..]),
        (Decision::Account(&new.key(), Accept), &new, Pinned, &[]),
        (Decision::Account(&bob.key(), Accept), &bob, Pinned, &[]),
        (Decision::Verify(&new.key()), &new, Verified, &[]),
        (Decision::Verify(&bob.key()), &bob, Verified, &[]),
        (Decision::ScanCode(&new.code()), &new, Verified, &[]),
        (
            Decision::ScanCode(&third.code().to_string().parse().unwrap()),
            &third,
            Verified,
            &["Replaced"],
        ),
    ] {
        let keeps_key = chosen.key() == bob.key();
        let mut alice = Scene::pinned(&bob);
        alice.answer(new.shown()).unwrap_err();
        alice.decide(decision);
        assert!(alice.has_woken);
        assert_eq!(alice.check(&bob.peer(1)).is_ok(), keeps_key);

        alice.answer(chosen.shown()).unwrap();
        assert_eq!(alice.record.state(), state);
        assert_eq!(alice.check(&chosen.peer(1)), Ok(()));
        assert_eq!(alice.sessions.is_empty(), !keeps_key);
        assert_eq!(alice.events(), events);
    }

    asked.answer(third.shown()).unwrap_err();
    let outdated = Evidence::Decision(Decision::Resolve(&event, Accept));
    assert_eq!(asked.apply(outdated), Err(Refusal::Stale));
    assert_eq!(asked.record.state(), Changed);
}

#[test]
fn reject_key() {
    let [bob, new] = ["bob"; 2].map(Account::new);
    for (rejected, chosen) in [(&new, &new), (&new, &bob), (&bob, &bob)] {
        let [mut phone, mut laptop] = [&bob; 2].map(Scene::pinned);
        phone.answer(rejected.shown()).ok();
        phone.decide(Decision::Account(&rejected.key(), Reject));
        laptop.hear(&phone);
        laptop.remove_other_devices();
        for device in [&mut phone, &mut laptop] {
            device.answer(bob.shown()).unwrap_err();
            assert_eq!(device.check(&bob.peer(1)), Err(Reason::Undecided));
            assert_eq!(device.events(), NO_EVENTS);
        }

        laptop.decide(Decision::Verify(&chosen.key()));
        phone.hear(&laptop);
        assert_eq!([phone.record.state(), laptop.record.state()], [Verified; 2]);
    }
}

#[test]
fn plain_decisions() {
    let bob = Account::new("bob");
    let [mut phone, mut laptop] = [&bob; 2].map(Scene::pinned);
    phone.pass(DAY);
    phone.decide(Decision::Block);
    laptop.decide(Decision::Write);
    laptop.hear(&phone);
    assert_eq!(laptop.read(&bob.peer(1)), Err(Reason::Blocked));

    let mut forgotten = Forgotten::default();
    forgotten.update(&phone.record);
    assert!(forgotten.record(bob.phone.user.clone()).is_blocked());
    assert!(!forgotten.has_new_decision(&laptop.record.statements()));

    // The later decision wins although its clock is behind, and a removal does not undo it.
    laptop.decide(Decision::Unblock);
    assert!(forgotten.has_new_decision(&laptop.record.statements()));
    phone.hear(&laptop);
    phone.remove_other_devices();
    assert!(phone.record.is_contact());
    assert_eq!(phone.events(), NO_EVENTS);

    for hostile in [HybridClock::limit(laptop.now), HybridClock(u64::MAX)] {
        let [mut phone, mut laptop, mut thief] = [&bob; 3].map(Scene::pinned);
        thief.decide(Decision::Block);
        thief.record.decisions.blocked.clock = hostile;
        for device in [&mut phone, &mut laptop] {
            device.hear(&thief);
            device.pass(MINUTE);
        }
        phone.decide(Decision::Unblock);
        laptop.hear(&phone);
        assert!(!laptop.record.is_blocked());
    }
}

#[test]
fn restored() {
    let bob = Account::new("bob");
    let mut alice = Scene::pinned(&bob);
    alice.decide(Decision::Verify(&bob.key()));
    alice.apply(Evidence::Restored).unwrap();
    assert_eq!(alice.record.state(), Verified);
    assert_eq!(alice.check(&bob.peer(1)), Err(Reason::Unavailable));

    alice.answer(bob.shown()).unwrap();
    assert_eq!(alice.check(&bob.peer(1)), Ok(()));

    alice.policy.has_log = true;
    alice.answer(bob.shown()).unwrap();
    alice.pass(DAY);
    alice.apply(Evidence::Restored).unwrap();
    alice.fail(LookupFailure::Unavailable);
    assert_eq!(alice.events(), NO_EVENTS, "the age of a backup is not the log's fault");
}
