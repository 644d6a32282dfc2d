//! Histories in which several rules meet.

use super::scene::*;
use crate::{
    protocol::{ListChange, PairingSecret, Reason, TrustDecision::*},
    *,
};

#[test]
fn a_stolen_account_key_cannot_take_back_its_reset() {
    let [mut stolen, reset] = ["alice"; 2].map(Account::new);
    let secret = PairingSecret([1; 16]);
    let proof = secret.prove(&stolen.key());
    let pair = |laptop: &mut Scene| {
        laptop.apply(Evidence::PairingStarted(secret)).unwrap();
        laptop.apply(Evidence::PairingProof(&proof)).unwrap();
    };
    let mut laptop = Scene::pinned(&stolen);
    pair(&mut laptop);
    laptop.answer(reset.shown()).unwrap_err();

    stolen.add(3);
    laptop.answer_after_restore(stolen.shown()).ok();
    assert_eq!(laptop.check(&stolen.peer(1)), Err(Reason::Undecided));

    pair(&mut laptop);
    assert_eq!(laptop.check(&stolen.peer(1)), Ok(()), "the way out if the reset was a lie");
}

#[test]
fn a_missed_removal_does_not_pass_for_a_logout() {
    let [bob, forged] = ["bob"; 2].map(Account::new);
    let [mut tablet, mut thief] = [&bob; 2].map(Scene::pinned);
    thief.decide(Decision::Verify(&forged.key()));
    tablet.hear(&thief);

    let mut alice = Account::new("alice");
    alice.change(&ListChange::Add(Box::new(thief.me.listed(thief.now))));
    let mut own = Scene::pinned(&alice);
    own.apply(Evidence::Logout(&alice.peer(2))).unwrap();
    alice.remove(2);
    alice.add(2);

    let after = &Scene::pinned(&alice).record;
    tablet.apply(Evidence::OwnDevices { before: &own.record, after }).unwrap();
    tablet.answer(forged.shown()).ok();
    assert_eq!(tablet.check(&forged.peer(1)), Err(Reason::Undecided));
}

#[test]
fn a_withdrawal_gives_the_servers_no_second_first_use() {
    let [stolen, bob] = ["bob"; 2].map(Account::new);
    let [mut phone, mut laptop] = [&stolen; 2].map(Scene::pinned);
    laptop.decide(Decision::Account(&bob.key(), Accept));
    phone.hear(&laptop);
    let mut tablet = Scene::named("bob");
    tablet.hear(&phone);
    tablet.answer(bob.shown()).unwrap();

    tablet.remove_other_devices();
    tablet.answer(stolen.shown()).ok();
    assert_eq!(tablet.check(&stolen.peer(1)), Err(Reason::Undecided));

    tablet.answer(bob.shown()).unwrap_err();
    tablet.resolve(Accept);
    tablet.answer(bob.shown()).unwrap();
    assert_eq!(tablet.check(&bob.peer(1)), Ok(()));
}

#[test]
fn a_question_moves_on_to_the_key_of_a_user_who_has_registered_again() {
    let [first, erased, bob] = ["bob"; 3].map(Account::new);
    let [mut phone, mut laptop] = [&first; 2].map(Scene::pinned);
    phone.answer(erased.shown()).unwrap_err();
    laptop.answer(bob.shown()).unwrap_err();
    laptop.resolve(Accept);

    phone.hear(&laptop);
    phone.answer(bob.shown()).unwrap_err();
    assert_eq!(phone.record.offered_account(), Some(bob.key()));

    phone.resolve(Accept);
    assert!(!phone.gate().is_paused());
    phone.answer(bob.shown()).unwrap();
    assert_eq!(phone.check(&bob.peer(1)), Ok(()));
}

#[test]
fn a_question_reaches_a_device_that_is_shown_only_the_old_key() {
    let [stolen, bob] = ["bob"; 2].map(Account::new);
    let mut phone = Scene::pinned(&stolen);
    phone.apply(Evidence::StatementsSent).unwrap();
    phone.answer(bob.shown()).unwrap_err();
    assert!(phone.record.is_unsynced());

    for mut laptop in [Scene::pinned(&stolen), Scene::named("bob")] {
        laptop.hear(&phone);
        laptop.answer(stolen.shown()).ok();
        assert_eq!(laptop.check(&stolen.peer(1)), Err(Reason::Undecided));

        laptop.resolve(Accept);
        laptop.answer(bob.shown()).unwrap();
        assert_eq!(laptop.check(&bob.peer(1)), Ok(()));

        // A question that was sent before the user's last decision is not asked again.
        laptop.decide(Decision::Verify(&stolen.key()));
        laptop.hear(&phone);
        assert_eq!(laptop.record.state(), AccountState::Verified);
    }
}

#[test]
fn each_change_of_a_contact_gives_the_log_a_day_of_its_own() {
    let [mut bob, reset] = ["bob"; 2].map(Account::new);
    let mut alice = Scene::named("bob");
    alice.policy.has_log = true;
    alice.answer(bob.with_proof(None, 0)).unwrap();
    let has_warned = |alice: &Scene| alice.events().contains(&"NoProof".to_owned());

    let proof = bob.with_proof(Some(&bob), 1).proof;
    bob.add(2);
    alice.pass(DAY);
    alice.answer(ShownUser { proof, ..bob.shown() }).unwrap();
    assert!(!has_warned(&alice));

    for is_overdue in [false, true] {
        alice.pass(DAY);
        alice.answer(reset.shown()).unwrap_err();
        assert_eq!(has_warned(&alice), is_overdue);
    }
}

#[test]
fn a_stale_replica_reports_no_removal_to_a_device_that_is_being_paired() {
    let mut alice = Account::new("alice");
    let stale = alice.without_quorum();
    alice.add(2);
    let mut laptop = Scene::pinned(&alice);
    laptop.apply(Evidence::PairingStarted(PairingSecret([1; 16]))).unwrap();

    laptop.answer(stale).ok();
    assert_eq!(laptop.events(), NO_EVENTS);
}

#[test]
fn days_without_any_reply_raise_no_warning_about_the_log() {
    for (failure, warnings) in [(LookupFailure::NoReply, 0), (LookupFailure::Unavailable, 1)] {
        let bob = Account::new("bob");
        let mut alice = Scene::named("bob");
        alice.policy.has_log = true;
        alice.answer(bob.shown()).unwrap();
        alice.pass(3 * 24 * 60 * MINUTE);
        alice.fail(failure);
        assert_eq!(alice.events().len(), warnings);
    }
}
