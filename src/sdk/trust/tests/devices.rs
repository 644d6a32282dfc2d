//! Evidence from devices.

use oncekey_types::{Epoch, Seq};

use super::scene::*;
use crate::{
    AccountState::*,
    protocol::{ListChange, PairingSecret, Reason, SharedAccessKey, TrustDecision::*},
    *,
};

#[test]
fn named_list() {
    let mut bob = Account::new("bob");
    let stolen = bob.add(2);
    let older = bob.shown();
    bob.remove(2);
    let sources: [&dyn Fn(&mut Scene); 3] = [
        &|alice| alice.header(&bob.peer(1), bob.code().access_key),
        &|alice| alice.decide(Decision::ScanCode(&bob.code())),
        &|alice| alice.hear(&Scene::pinned(&bob)),
    ];
    for name_list in sources {
        let mut alice = Scene::named("bob");
        alice.answer(older.clone()).unwrap();
        name_list(&mut alice);
        assert_eq!([alice.check(&stolen), alice.read(&stolen)], [Err(Reason::Unconfirmed); 2]);
        alice.answer(older.clone()).unwrap();
        assert_eq!(alice.events(), ["OlderList"]);

        // A false claim ends with the removal of its device.
        alice.header(&stolen, SharedAccessKey { list: Seq(99), ..access_key(1) });
        alice.answer(bob.shown()).unwrap();
        assert_eq!(alice.check(&bob.peer(1)), Ok(()));
        assert_eq!(alice.events(), ["-2"]);
    }
}

#[test]
fn newest_access_key() {
    let mut bob = Account::new("bob");
    let stolen = bob.add(2);
    let phone = bob.peer(1);
    let impostor = Account::new("bob").peer(1);
    let mut alice = Scene::pinned(&bob);
    for (sender, version, kept) in
        [(&phone, 2, 2), (&phone, 1, 2), (&impostor, 9, 2), (&phone, 3, 3)]
    {
        alice.header(sender, access_key(version));
        assert_eq!(alice.lookups(), [kept, TOKEN]);
    }

    alice.refuse_key();
    alice.header(&phone, access_key(3));
    alice.answer_via(impostor.clone(), access_key(9), bob.shown()).unwrap();
    assert_eq!(alice.read(&impostor), Err(Reason::NotListed));
    assert_eq!(alice.lookups(), [TOKEN]);
    alice.header(&phone, access_key(1));
    assert_eq!(alice.lookups(), [1, TOKEN]);

    alice.header(&stolen, SharedAccessKey { list: Seq(99), ..access_key(99) });
    bob.remove(2);
    alice.answer(bob.shown()).unwrap();
    alice.header(&phone, SharedAccessKey { list: bob.list.seq(), ..access_key(4) });
    assert_eq!(alice.lookups(), [4, TOKEN]);

    alice.decide(Decision::ScanCode(&Account::new("bob").code()));
    assert_eq!(alice.lookups(), [1, TOKEN], "a new account key may start from 1");
}

#[test]
fn logout() {
    for (id, reason) in [(1, Reason::NoKeys), (2, Reason::NotListed)] {
        let mut bob = Account::new("bob");
        let device = bob.add(id);
        let mut without_device = bob.shown();
        without_device.devices.pop();

        // Neither the device's word nor that of the servers is enough.
        let mut alice = Scene::pinned(&bob);
        alice.apply(Evidence::Logout(&device)).unwrap();
        assert_eq!(alice.check(&device), Ok(()));
        alice.answer(bob.shown()).unwrap();
        alice.answer(without_device).unwrap();
        assert_eq!(alice.check(&device), Err(Reason::NoKeys));
        assert_eq!(alice.events(), NO_EVENTS);

        alice.apply(Evidence::Logout(&device)).unwrap();
        assert_eq!(alice.events(), [format!("-{id}")]);
        assert_eq!([alice.check(&device), alice.read(&device)], [Err(reason), Ok(())]);
        alice.acknowledge();
        alice.pass(61 * MINUTE);
        alice.answer(bob.without_quorum()).unwrap();
        assert_eq!(alice.read(&device), Ok(()));

        alice.apply(Evidence::Restored).unwrap();
        alice.answer(bob.shown()).unwrap();
        assert_eq!(alice.events(), [format!("+{id}")]);
        assert_eq!(alice.check(&device), Ok(()));
    }
}

#[test]
fn departed() {
    for is_removed in [false, true] {
        let mut bob = Account::new("bob");
        let laptop = bob.add(2);
        let listed = *bob.list.devices().last().unwrap();
        let logout = ListChange::LogOut(Box::new(listed));
        bob.change(&if is_removed { ListChange::Remove(listed.device) } else { logout });

        // Alice has never seen a list on which the laptop was in use.
        let alice = Scene::pinned(&bob);
        assert_eq!([alice.check(&laptop), alice.read(&laptop)], [Err(Reason::NotListed); 2]);
        assert_eq!(alice.gate().departure_of(laptop.device, laptop.fingerprint()), Some(START));

        bob.change(&ListChange::Add(Box::new(listed)));
        assert_eq!(Scene::pinned(&bob).read(&laptop), Ok(()));
    }
}

#[test]
fn session_replaced() {
    let mut bob = Account::new("bob");
    bob.add(2);
    let mut alice = Scene::pinned(&bob);
    for (id, open) in [(1, 1), (1, 1), (2, 2)] {
        alice.apply(Evidence::SessionReplaced(&bob.peer(id))).unwrap();
        assert_eq!(alice.events(), vec!["Session"; open]);
    }

    alice.resolve(Reject);
    assert_eq!(alice.check(&bob.peer(2)), Ok(()));
}

#[test]
fn synced_choice() {
    let [bob, new, earlier, mut later] = ["bob"; 4].map(Account::new);
    later.add(2);
    for (shown_to_laptop, chosen, state, events) in [
        (&new, &new, Verified, &[][..]),
        (&new, &bob, Verified, &[]),
        (&later, &later, Verified, &["Replaced"]),
        (&bob, &bob, Changed, &["Offer"]),
        (&earlier, &bob, Changed, &["Offer"]),
        (&earlier, &earlier, Changed, &["Offer", "Replaced"]),
    ] {
        let [mut phone, mut laptop] = [&bob; 2].map(Scene::pinned);
        laptop.answer(shown_to_laptop.shown()).ok();
        laptop.decide(Decision::Verify(&chosen.key()));
        phone.answer(new.shown()).unwrap_err();
        phone.acknowledge();

        phone.hear(&laptop);
        assert_eq!(phone.record.account(), Some(chosen.key()));
        assert_eq!(phone.record.state(), state);
        assert_eq!(phone.events(), events);

        // An answer that arrives again does not end the next question.
        if phone.answer(new.shown()).is_err() {
            phone.hear(&laptop);
            assert_eq!(phone.record.state(), Changed);
        }
    }
}

#[test]
fn conflicting_first_uses() {
    let [bob, mut other] = ["bob"; 2].map(Account::new);
    other.add(2);
    let mut phone = Scene::pinned(&bob);
    phone.hear(&Scene::pinned(&other));
    assert_eq!(phone.check(&bob.peer(1)), Ok(()));
    assert_eq!(phone.events(), ["TwoKeys"]);

    phone.decide(Decision::Verify(&bob.key()));
    assert_eq!(phone.events(), NO_EVENTS);
}

#[test]
fn own_device_removed() {
    let [bob, new] = ["bob"; 2].map(Account::new);
    for (decision, shown, state, events) in [
        (Decision::Write, &bob, Pinned, &[][..]),
        (Decision::Verify(&bob.key()), &bob, Pinned, &["Withdrawn"]),
        (Decision::Account(&new.key(), Accept), &new, Changed, &["Replaced", "Withdrawn", "Offer"]),
        (Decision::Verify(&new.key()), &bob, Changed, &["Replaced", "Withdrawn", "Offer"]),
    ] {
        let [mut phone, mut tablet, mut laptop] = [&bob; 3].map(Scene::pinned);
        laptop.decide(decision);
        for device in [&mut phone, &mut tablet] {
            device.hear(&laptop);
            device.remove_other_devices();
            assert_eq!(device.record.state(), state);
            device.answer(shown.shown()).ok();
            assert_eq!(device.events(), events);
        }

        phone.decide(Decision::Account(&shown.key(), Accept));
        tablet.hear(&phone);
        tablet.answer(shown.shown()).unwrap();
        assert_eq!(tablet.check(&shown.peer(1)), Ok(()));
    }

    // Another installation takes the laptop's id. Only a verified key needs no proof of the log.
    for (has_logged_out, verdict) in [(true, Ok(())), (false, Err(Reason::Unconfirmed))] {
        let [mut phone, mut laptop] = ["bob"; 2].map(Scene::named);
        phone.policy = Policy { has_log: true, require_log_proof: true, ..phone.policy };
        laptop.decide(Decision::Verify(&bob.key()));
        phone.hear(&laptop);
        phone.answer(bob.shown()).unwrap();

        let mut alice = Account::new("alice");
        alice.change(&ListChange::Add(Box::new(laptop.me.listed(laptop.now))));
        let mut own = Scene::pinned(&alice);
        if has_logged_out {
            own.apply(Evidence::Logout(&alice.peer(2))).unwrap();
        }
        alice.add(2);
        let after = &Scene::pinned(&alice).record;
        phone.apply(Evidence::OwnDevices { before: &own.record, after }).unwrap();
        assert_eq!(phone.check(&bob.peer(1)), verdict);
    }
}

#[test]
fn pairing() {
    let [alice, forged] = ["alice"; 2].map(Account::new);
    let [secret, guess] = [[1; 16], [2; 16]].map(PairingSecret);
    let mut thief = Scene::unknown("alice");
    thief.decide(Decision::Verify(&forged.key()));
    let mut laptop = Scene::pinned(&forged);
    laptop.apply(Evidence::PairingStarted(secret)).unwrap();

    for (proof, verdict) in [
        (guess.prove(&forged.key()), Err(Reason::AwaitingOwnDevice)),
        (secret.prove(&alice.key()), Ok(())),
        (secret.prove(&forged.key()), Ok(())),
    ] {
        laptop.apply(Evidence::PairingProof(&proof)).unwrap();
        laptop.hear(&thief);
        laptop.answer(alice.shown()).unwrap();
        assert_eq!(laptop.check(&alice.peer(1)), verdict);
        assert_eq!(laptop.events(), NO_EVENTS);
    }

    // After a reset, the list from before it may be that of a stolen phone.
    let mut reset = Account::new("alice");
    reset.add(2);
    laptop.answer(reset.shown()).unwrap_err();
    laptop.answer_after_restore(alice.shown()).unwrap_err();
    laptop.apply(Evidence::PairingStarted(secret)).unwrap();
    laptop.apply(Evidence::PairingProof(&secret.prove(&reset.key()))).unwrap();
    assert_eq!(laptop.record.state(), Verified);
    assert_eq!(laptop.events(), NO_EVENTS);
}

#[test]
fn own_list() {
    let mut alice = Account::new("alice");
    let first = alice.list.clone();
    alice.add(2);
    let shown = alice.shown();
    let mut phone = Scene { me: alice.phone, ..Scene::unknown("alice") };
    for (list, verdict) in [(&first, Ok(())), (&alice.list, Ok(())), (&first, Err(Refusal::Stale))]
    {
        assert_eq!(phone.apply(Evidence::OwnListPublished(list, Epoch::FIRST)), verdict);
        assert_eq!(phone.record.state(), Verified);
        assert_eq!(phone.events(), NO_EVENTS);
    }

    phone.answer(Account::new("alice").shown()).unwrap_err();
    assert!(!phone.last_event().needs_decision());
    phone.answer(shown).unwrap();
    assert_eq!(phone.events(), ["TwoKeys"]);
}
