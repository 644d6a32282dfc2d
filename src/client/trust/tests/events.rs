//! Events close when their reason is gone.

use super::scene::{Account, DAY, MINUTE, NO_EVENTS, Scene};
use crate::trust::{Decision, Evidence, LookupFailure, ShownUser};

#[test]
fn a_contradiction_closes_when_a_quorum_shows_the_current_list() {
    let mut bob = Account::new("bob");
    let old = bob.shown();
    bob.add(2);
    let mut scene = Scene::pinned(&bob);
    scene.answer(old).unwrap_err();
    scene.answer(bob.without_quorum()).unwrap();
    assert_eq!(scene.events(), ["RolledBack"]);

    scene.answer(bob.shown()).unwrap();
    assert_eq!(scene.events(), NO_EVENTS);
}

#[test]
fn a_scan_closes_the_events_that_ask_for_a_verification() {
    let bob = Account::new("bob");
    let mut scene = Scene::pinned(&bob);
    let mut laptop = Scene::pinned(&bob);
    laptop.decide(Decision::ScanCode(&bob.code()));
    scene.hear(&laptop);
    scene.apply(Evidence::OwnDevices(&[])).unwrap();
    scene.hear(&Scene::pinned(&Account::new("bob")));
    scene.policy.has_log = true;
    for _ in 0..2 {
        scene.pass(DAY);
        scene.answer(bob.shown()).unwrap();
    }
    assert_eq!(scene.events(), ["DecisionsRevoked", "BetweenOwnDevices", "Unconfirmed"]);
    scene.decide(Decision::ScanCode(&bob.code()));
    scene.answer(bob.shown()).unwrap();
    assert_eq!(scene.events(), NO_EVENTS);
}

#[test]
fn a_device_that_has_come_and_gone_is_shown_and_then_needs_no_decision() {
    let mut bob = Account::new("bob");
    let mut scene = Scene::pinned(&bob);
    bob.add(2);
    scene.answer(bob.shown()).unwrap();
    bob.remove(2);
    scene.answer(bob.shown()).unwrap();
    assert_eq!(scene.events(), ["+2-2"]);
    scene.acknowledge();
    assert_eq!(scene.events(), NO_EVENTS);
}

#[test]
fn a_user_is_unreachable_from_a_day_of_refusals_until_a_key_works() {
    let bob = Account::new("bob");
    let mut scene = Scene::pinned(&bob);
    scene.decide(Decision::Write);
    for failure in [LookupFailure::Unavailable, LookupFailure::AccessKeyRefused] {
        scene.fail(failure);
        assert_eq!(scene.events(), NO_EVENTS);
        scene.pass(DAY);
    }
    scene.fail(LookupFailure::AccessKeyRefused);
    assert_eq!(scene.events(), ["Unreachable"]);
    scene.answer(bob.shown()).unwrap();
    assert_eq!(scene.events(), NO_EVENTS);
}

#[test]
fn lookups_that_are_answered_out_of_order_are_no_rollback() {
    for has_quorum in [true, false] {
        let mut bob = Account::new("bob");
        bob.add(2);
        let mut scene = Scene::pinned(&bob);
        let old = bob.shown();
        bob.remove(2);
        let first = scene.claim(ShownUser { has_quorum, ..bob.shown() });
        scene.pass(MINUTE);
        let second = scene.claim(old.clone());
        scene.apply(Evidence::Response(&first, scene.policy)).unwrap();
        scene.acknowledge();
        scene.apply(Evidence::Response(&second, scene.policy)).unwrap_err();
        assert_eq!(scene.events(), NO_EVENTS);
        assert_eq!(scene.check(&bob.peer(1)), Ok(()));

        scene.answer(old).unwrap_err();
        assert_eq!(scene.events(), ["RolledBack"]);
    }
}
