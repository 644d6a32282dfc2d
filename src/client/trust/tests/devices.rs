//! Evidence from devices.

use oncekey_types::{DeviceId, Epoch, Seq, TimestampMs};

use super::scene::*;
use crate::{
    protocol::{
        Approval, Fact, Fingerprint, NewDevices, PairingSecret, Reason, SessionId, Statement,
        TrustChange, TrustDecision::*,
    },
    trust::{Verification::*, *},
};

#[test]
fn announced_list() {
    let mut bob = Account::new("bob");
    let laptop = bob.add(2);
    let mut alice = Scene::pinned(&bob);
    alice.pass(MINUTE);
    let phone = bob.peer(1);
    let announce = |alice: &mut Scene, sender, seq| {
        alice
            .apply(Evidence::Header(Header {
                sender,
                list: Seq(seq),
                access_key: None,
                held_since: None,
            }))
            .unwrap();
        alice.check(&phone)
    };
    let impostor = Account::new("bob").peer(1);
    assert_eq!(announce(&mut alice, &impostor, 99), Ok(()));
    assert_eq!(announce(&mut alice, &laptop, 2), Ok(()));
    assert_eq!(announce(&mut alice, &laptop, 99), Err(Reason::Unconfirmed));
    assert!(alice.gate().is_stale());
    assert_eq!(alice.gate().check_device(&phone, Traffic::Control), Ok(()));
    let began = TimestampMs(alice.now.0 - 1);
    let in_flight = ServersClaim { began, ..alice.claim(bob.shown()) };
    alice.pass(MINUTE);
    alice.apply(Evidence::Response(&in_flight, alice.policy)).unwrap();
    assert_eq!(alice.events(), NO_EVENTS);
    alice.answer(bob.shown()).unwrap();
    assert_eq!(alice.events(), ["RolledBack"]);
    bob.remove(2);
    alice.answer(bob.shown()).unwrap();
    assert_eq!(alice.events(), ["-2"]);
    assert_eq!(announce(&mut alice, &phone, 3), Ok(()));
    assert_eq!(announce(&mut alice, &phone, 4), Err(Reason::Unconfirmed));
}

#[test]
fn spare_access_keys() {
    let bob = Account::new("bob");
    let mut alice = Scene::pinned(&bob);
    alice.decide(Decision::ScanCode(&bob.code()));
    for byte in [2, 3, 4, 5, 5, 1] {
        let header = Header {
            sender: &bob.peer(1),
            list: Seq(1),
            access_key: Some(access_key(byte)),
            held_since: None,
        };
        alice.apply(Evidence::Header(header)).unwrap();
    }
    assert_eq!(alice.lookups(), [1, 5, 4, 3].map(|byte| Some(access_key(byte))));
    alice.answer_via(bob.peer(1), access_key(4), bob.shown()).unwrap();
    assert_eq!(alice.lookups(), [4, 1, 5, 3].map(|byte| Some(access_key(byte))));
}

#[test]
fn logout() {
    let mut bob = Account::new("bob");
    let laptop = bob.add(2);
    let mut without_laptop = bob.shown();
    without_laptop.devices.pop();
    let mut scene = Scene::pinned(&bob);
    scene.apply(Evidence::Logout(&laptop)).unwrap();
    scene.answer(bob.shown()).unwrap();
    assert_eq!(scene.check(&laptop), Ok(()));
    scene.answer(without_laptop).unwrap();
    assert_eq!(scene.check(&laptop), Err(Reason::NotRegistered));
    assert_eq!(scene.events(), NO_EVENTS);

    scene.apply(Evidence::Logout(&laptop)).unwrap();
    assert_eq!(scene.check(&laptop), Err(Reason::LoggedOut));
    assert_eq!(scene.events(), ["-2"]);
    assert_eq!(scene.gate().check_sender(&laptop, Traffic::Payload, scene.now), Ok(()));
    scene.pass(DAY);
    scene.apply(Evidence::Logout(&laptop)).unwrap();
    assert_eq!(
        scene.gate().check_sender(&laptop, Traffic::Payload, scene.now),
        Err(Reason::LoggedOut)
    );
}

#[test]
fn return_after_logout() {
    let mut bob = Account::new("bob");
    let laptop = bob.add(2);
    let mut without_laptop = bob.shown();
    without_laptop.devices.pop();
    for (policy, event, verdict) in
        [(NewDevices::Trusted, "+2", Ok(())), (NewDevices::AskUser, "+2?", Err(Reason::Undecided))]
    {
        let mut alice = Scene::pinned(&bob);
        alice.policy.new_devices = policy;
        let mut tablet = Scene::pinned(&bob);
        tablet.decide(Decision::Device(laptop.fingerprint(), Accept));
        alice.hear(&tablet);
        alice.apply(Evidence::Logout(&laptop)).unwrap();
        alice.pass(MINUTE);
        alice.answer(without_laptop.clone()).unwrap();
        alice.acknowledge();
        alice.answer(bob.without_quorum()).unwrap();
        assert_eq!(alice.check(&laptop), Err(Reason::LoggedOut));
        alice.answer(bob.shown()).unwrap();
        assert_eq!(alice.events(), [event]);
        alice.hear(&tablet);
        assert_eq!(alice.check(&laptop), verdict);
    }
}

#[test]
fn session_replaced() {
    let mut bob = Account::new("bob");
    let laptop = bob.add(2);
    let phone = bob.peer(1);
    let mut alice = Scene::pinned(&bob);
    let replace = |alice: &mut Scene, peer, session, policy| {
        alice
            .apply(Evidence::SessionReplaced(peer, Some(SessionId([session; 32])), policy))
            .unwrap();
        alice.check(peer)
    };
    assert_eq!(replace(&mut alice, &phone, 1, NewDevices::Trusted), Ok(()));
    assert_eq!(replace(&mut alice, &laptop, 2, NewDevices::AskUser), Err(Reason::Undecided));
    assert_eq!(alice.check(&phone), Ok(()));
    assert_eq!(alice.events(), ["Session"; 2]);
    alice.resolve(Accept);
    assert!(alice.has_woken);
    alice.resolve(Accept);
    assert_eq!(replace(&mut alice, &laptop, 2, NewDevices::AskUser), Ok(()));
    assert_eq!(replace(&mut alice, &laptop, 3, NewDevices::AskUser), Err(Reason::Undecided));
    alice.resolve(Reject);
    assert_eq!(alice.check(&laptop), Err(Reason::Rejected));
    assert_eq!(replace(&mut alice, &phone, 1, NewDevices::AskUser), Ok(()));
}

#[test]
fn synced_decisions() {
    let mut bob = Account::new("bob");
    let mut phone = Scene::pinned(&bob);
    phone.policy.new_devices = NewDevices::AskUser;
    let new = bob.add(2);
    phone.decide(Decision::ScanCode(&bob.code()));
    phone.answer(bob.shown()).unwrap();
    assert!(phone.record.is_unsynced());
    let mut laptop = Scene::unknown("bob");
    laptop.hear(&phone);
    assert_eq!(laptop.level(), Verified);
    assert_eq!(laptop.lookups(), [Some(access_key(1))]);
    assert!(laptop.is_due_in_background() && !laptop.record.is_unsynced());
    laptop.answer(bob.shown()).unwrap();
    assert_eq!(laptop.events(), ["+2?"]);
    phone.resolve(Reject);
    laptop.hear(&phone);
    assert_eq!(laptop.check(&new), Err(Reason::Rejected));
    assert_eq!(laptop.events(), NO_EVENTS);

    phone.decide(Decision::Write);
    phone.apply(Evidence::StatementsSent).unwrap();
    phone.decide(Decision::Write);
    assert!(!phone.record.is_unsynced());
}

#[test]
fn concurrent_decisions() {
    let bob = Account::new("bob");
    let other = Account::new("bob");
    let mut phone = Scene::pinned(&bob);
    let mut laptop = Scene::pinned(&bob);
    phone.decide(Decision::ScanCode(&bob.code()));
    phone.decide(Decision::Exclude);
    phone.decide(Decision::Block);
    phone.decide(Decision::Block);
    laptop.pass(MINUTE);
    laptop.answer(other.shown()).unwrap_err();
    laptop.resolve(Accept);
    laptop.decide(Decision::Write);
    laptop.decide(Decision::Unblock);
    phone.hear(&laptop);
    laptop.hear(&phone);
    for device in [&phone, &laptop] {
        assert_eq!(device.record.verified_account(), Some(bob.key()));
        assert!(device.record.is_excluded() && !device.record.is_blocked());
    }
    assert_eq!(phone.events(), NO_EVENTS);
    assert_eq!(laptop.events(), ["Replaced"]);

    // A later decision holds even if its device's time is behind.
    phone.decide(Decision::Block);
    assert!(phone.record.is_blocked());
    laptop.decide(Decision::Write);
    assert!(laptop.record.has_access());
}

#[test]
fn conflicting_first_uses() {
    let bob = Account::new("bob");
    let mut phone = Scene::pinned(&bob);
    phone.hear(&Scene::pinned(&bob));
    assert_eq!(phone.events(), NO_EVENTS);
    let laptop = Scene::pinned(&Account::new("bob"));
    phone.hear(&laptop);
    assert_eq!(phone.record.account(), Some(bob.key()));
    assert_eq!(phone.events(), ["BetweenOwnDevices"]);
    phone.acknowledge();
    phone.hear(&laptop);
    assert_eq!(phone.events(), NO_EVENTS);
}

#[test]
fn own_device_removed() {
    let bob = Account::new("bob");
    let other = Account::new("bob");
    let mut phone = Scene::pinned(&bob);
    let mut thief = Scene::unknown("bob");
    for decision in [Decision::ScanCode(&other.code()), Decision::Write, Decision::Block] {
        thief.decide(decision);
    }
    phone.hear(&thief);
    let mut tablet = Scene::unknown("bob");
    tablet.hear(&phone);
    assert_eq!(tablet.record.verified_account(), Some(other.key()));
    let listed = [phone.fingerprint(), tablet.fingerprint()];
    for device in [&mut phone, &mut tablet] {
        device.apply(Evidence::OwnDevices(&listed)).unwrap();
        let TrustChange::DecisionsRevoked(revoked) = device.last_change() else { panic!() };
        assert!(revoked.was_verified && revoked.was_blocked);
        assert_eq!(device.lookups(), [None]);
        assert!(!device.record.has_access());
        device.answer(bob.shown()).unwrap();
        assert_eq!(device.check(&bob.peer(1)), Ok(()));
    }
    tablet.acknowledge();
    tablet.apply(Evidence::OwnDevices(&[])).unwrap();
    assert_eq!(tablet.events(), NO_EVENTS);
}

#[test]
fn hostile_statements() {
    let mut alice = Scene::unknown("bob");
    let sender = Fingerprint([7; 32]);
    let devices = (0..=u8::MAX).flat_map(|high| {
        [0, 1].map(|low| Fingerprint(std::array::from_fn(|at| [high, low][at % 2])))
    });
    let facts =
        devices.map(|device| Fact::Device(device, Approval::Rejected)).chain([Fact::Blocked]);
    let statements = &Vec::from_iter(facts.map(|fact| Statement {
        author: None,
        clock: alice.now.0 * 1024,
        fact,
    }));
    alice.apply(Evidence::Statements { sender, statements, listed: &[sender] }).unwrap();
    assert_eq!(alice.record.statements.facts().count(), 257);
    assert!(alice.record.is_blocked());
    alice.decide(Decision::Unblock);
    let statements = &[Statement { author: None, clock: u64::MAX, fact: Fact::Blocked }];
    alice.apply(Evidence::Statements { sender, statements, listed: &[sender] }).unwrap();
    assert!(!alice.record.is_blocked());
    let mut tablet = Scene::unknown("bob");
    tablet.pass(MINUTE);
    tablet.hear(&alice);
    assert!(!tablet.record.is_blocked());
    tablet.decide(Decision::Block);
    alice.pass(MINUTE);
    alice.hear(&tablet);
    assert!(alice.record.is_blocked());
}

#[test]
fn pairing() {
    let account = Account::new("alice");
    let other = Account::new("alice");
    let rng = &mut rand_core::UnwrapErr(getrandom::SysRng);
    let secret = PairingSecret::generate(rng);
    let wrong = PairingSecret::generate(rng);
    let mut laptop = Scene::pinned(&other);
    laptop.apply(Evidence::PairingStarted(secret)).unwrap();
    laptop.apply(Evidence::PairingStarted(wrong)).unwrap();
    laptop.answer(account.shown()).unwrap();
    laptop.apply(Evidence::PairingProof(&wrong.prove(&account.key()))).unwrap();
    assert_eq!(laptop.check(&account.peer(1)), Err(Reason::AwaitingOwnDevice));
    laptop.apply(Evidence::PairingProof(&secret.prove(&account.key()))).unwrap();
    laptop.apply(Evidence::PairingProof(&secret.prove(&other.key()))).unwrap();
    assert_eq!(laptop.check(&account.peer(1)), Ok(()));
    assert!(!laptop.record.is_unsynced());

    // After a reset, neither the user's consent nor another device stands in for a new proof.
    laptop.apply(Evidence::PairingStarted(wrong)).unwrap();
    laptop.answer(other.shown()).unwrap_err();
    laptop.resolve(Accept);
    let mut thief = Scene::unknown("alice");
    thief.pass(DAY);
    thief.decide(Decision::Verify(&other.key()));
    laptop.hear(&thief);
    assert_eq!(laptop.check(&other.peer(1)), Err(Reason::AwaitingOwnDevice));
}

#[test]
fn own_list() {
    let mut account = Account::new("alice");
    let first = account.list.clone();
    account.add(2);
    let mut earlier = Account::new("alice");
    earlier.add(2);
    let mut phone = Scene::pinned(&earlier);
    let publish =
        |phone: &mut Scene, list| phone.apply(Evidence::OwnListPublished(list, Epoch::FIRST));
    assert_eq!(publish(&mut phone, &first), Err(Refusal::Stale));
    phone.me = account.phone;
    for list in [&first, &account.list, &account.list] {
        publish(&mut phone, list).unwrap();
    }
    assert_eq!(publish(&mut phone, &first), Err(Refusal::Stale));
    assert_eq!(phone.record.verified_account(), Some(*first.account()));
    assert_eq!(phone.events(), NO_EVENTS);
}

#[test]
fn restored() {
    let bob = Account::new("bob");
    let mut alice = Scene::pinned(&bob);
    alice.apply(Evidence::Restored).unwrap();
    assert_eq!(alice.level(), TrustedOnFirstUse);
    assert_eq!(alice.check(&bob.peer(1)), Err(Reason::Unavailable));
}

#[test]
fn identity_changed() {
    let bob = Account::new("bob");
    let other = Account::new("bob");
    let mut alice = Scene::named("bob");
    let [old, new] = [&bob, &other].map(|account| account.peer(1).identity);
    alice.apply(Evidence::IdentityUsed(DeviceId(1), &old)).unwrap();
    alice.answer(bob.without_list()).unwrap();
    alice.answer(ShownUser { has_quorum: false, ..other.without_list() }).unwrap();
    assert_eq!(alice.events(), NO_EVENTS);
    alice.answer(other.without_list()).unwrap();
    assert_eq!(alice.events(), ["Identity"]);
    assert_eq!(alice.apply(Evidence::IdentityUsed(DeviceId(1), &new)), Err(Refusal::Stale));
    alice.resolve(Accept);
    assert_eq!(alice.record.pinned_identity(DeviceId(1)), Some(new));
}

#[test]
fn unlisted_sessions() {
    let bob = Account::new("bob");
    let mut alice = Scene::named("bob");
    let impostor = Account::new("bob").peer(1).identity;
    alice.apply(Evidence::IdentityUsed(DeviceId(1), &impostor)).unwrap();
    for _ in 0..2 {
        alice.answer(bob.shown()).unwrap();
        assert_eq!(alice.events(), ["Unlisted"]);
    }
    assert_eq!(alice.record.pinned_identity(DeviceId(1)), None);
    alice.sessions.push((DeviceId(1), impostor));
    alice.resolve(Reject);
    assert_eq!(alice.sessions, []);
}
