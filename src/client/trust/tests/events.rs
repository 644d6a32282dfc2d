//! Events close when their reason is gone.

use super::scene::{Account, DAY, MINUTE, NO_EVENTS, Scene};
use crate::trust::{Decision, Evidence, LookupFailure, Support};

#[test]
fn a_contradiction_closes_when_two_nodes_show_the_current_list() {
    let mut bob = Account::new("bob");
    let old = bob.shown();
    bob.add(2);
    let mut scene = Scene::named("bob");
    for (support, event) in [(Support::Contested, "BetweenNodes"), (Support::Agreed, "RolledBack")]
    {
        scene.answer(old.clone(), support).unwrap_err();
        let verdict = scene.answer(bob.shown(), Support::OneNode);
        assert_eq!(verdict.is_ok(), event == "RolledBack");
        assert_eq!(scene.events(), [event]);
        scene.agree(bob.shown()).unwrap();
        assert_eq!(scene.events(), NO_EVENTS);
    }
}

#[test]
fn a_scan_closes_the_events_that_ask_for_a_verification() {
    let bob = Account::new("bob");
    let mut scene = Scene::confirmed(&bob);
    let mut laptop = Scene::confirmed(&bob);
    laptop.decide(Decision::ScanCode(&bob.code()));
    scene.hear(&laptop);
    scene.apply(Evidence::OwnDevices(&[])).unwrap();
    scene.hear(&Scene::confirmed(&Account::new("bob")));
    scene.policy.has_log = true;
    for _ in 0..2 {
        scene.pass(DAY);
        scene.agree(bob.shown()).unwrap();
    }
    assert_eq!(scene.events(), ["DecisionsRevoked", "BetweenOwnDevices", "Unconfirmed"]);
    scene.decide(Decision::ScanCode(&bob.code()));
    scene.agree(bob.shown()).unwrap();
    assert_eq!(scene.events(), NO_EVENTS);
}

#[test]
fn a_device_that_has_come_and_gone_is_shown_and_then_needs_no_decision() {
    let mut bob = Account::new("bob");
    let mut scene = Scene::confirmed(&bob);
    bob.add(2);
    scene.agree(bob.shown()).unwrap();
    bob.remove(2);
    scene.agree(bob.shown()).unwrap();
    assert_eq!(scene.events(), ["+2-2"]);
    scene.acknowledge();
    assert_eq!(scene.events(), NO_EVENTS);
}

#[test]
fn a_user_is_unreachable_from_a_day_of_refusals_until_a_key_works() {
    let bob = Account::new("bob");
    let mut scene = Scene::confirmed(&bob);
    scene.decide(Decision::Write);
    for failure in [LookupFailure::Unavailable, LookupFailure::AccessKeyRefused] {
        scene.fail(failure);
        assert_eq!(scene.events(), NO_EVENTS);
        scene.pass(DAY);
    }
    scene.fail(LookupFailure::AccessKeyRefused);
    assert_eq!(scene.events(), ["Unreachable"]);
    scene.agree(bob.shown()).unwrap();
    assert_eq!(scene.events(), NO_EVENTS);
}

#[test]
fn lookups_that_are_answered_out_of_order_are_no_rollback() {
    for support in [Support::Agreed, Support::OneNode] {
        let mut bob = Account::new("bob");
        bob.add(2);
        let mut scene = Scene::confirmed(&bob);
        let old = bob.shown();
        bob.remove(2);
        let first = scene.claim(bob.shown(), support);
        scene.pass(MINUTE);
        let second = scene.claim(old.clone(), Support::Agreed);
        scene.apply(Evidence::Response(&first, scene.policy)).unwrap();
        scene.acknowledge();
        scene.apply(Evidence::Response(&second, scene.policy)).unwrap_err();
        assert_eq!(scene.events(), NO_EVENTS);
        assert_eq!(scene.check(&bob.peer(1)), Ok(()));

        scene.agree(old).unwrap_err();
        assert_eq!(scene.events(), ["RolledBack"]);
    }
}

#[test]
fn a_contradicted_node_gains_nothing_by_leaving_out_the_list() {
    let forger = Account::new("bob");
    let mut scene = Scene::named("bob");
    scene.answer(forger.shown(), Support::Contested).unwrap_err();
    scene.answer(forger.without_list(), Support::OneNode).unwrap_err();
    scene.apply(Evidence::NoResponse(scene.policy)).unwrap_err();
    let bob = Account::new("bob");
    scene.agree(bob.without_list()).unwrap();
    scene.answer(bob.without_list(), Support::OneNode).unwrap();
}
