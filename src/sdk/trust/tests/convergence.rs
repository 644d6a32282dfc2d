//! A user's devices agree once each has every sync message, in whatever order these arrive.

use proptest::{prelude::*, sample::Index};

use super::scene::*;
use crate::{protocol::TrustDecision::*, *};

const DEVICES: usize = 3;

/// A device receives one of the earlier sync messages, lets its own clock run, and decides.
#[derive(Clone, Debug)]
struct Step {
    device: usize,
    received: Index,
    minutes: u32,
    decision: Index,
}

fn step() -> impl Strategy<Value = Step> {
    (0..DEVICES, any::<Index>(), 0..3u32, any::<Index>()).prop_map(
        |(device, received, minutes, decision)| Step { device, received, minutes, decision },
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn prop_devices_converge_in_any_order(
        steps in prop::collection::vec(step(), 1..10),
        order in prop::collection::vec(any::<Index>(), 32),
    ) {
        converge(&steps, &order);
    }
}

fn converge(steps: &[Step], order: &[Index]) {
    let bob = Account::new("bob");
    let keys = [bob.key(), Account::new("bob").key()];
    let mut decisions = vec![Decision::Block, Decision::Unblock, Decision::Write];
    for key in &keys {
        decisions.extend([
            Decision::Verify(key),
            Decision::Account(key, Accept),
            Decision::Account(key, Reject),
        ]);
    }

    let mut devices = [&bob; DEVICES].map(Scene::pinned);
    let backup = devices[0].record.clone();
    let listed = &devices.each_ref().map(Scene::fingerprint);
    let mut sent = vec![(listed[0], backup.statements())];
    for step in steps {
        let device = &mut devices[step.device];
        let (sender, statements) = step.received.get(&sent);
        device.apply(Evidence::Statements { sender: *sender, statements, listed }).unwrap();
        device.pass(step.minutes * MINUTE);
        device.decide(*step.decision.get(&decisions));
        sent.push((device.fingerprint(), device.record.statements()));
    }

    let mut order = order.iter().cycle();
    for device in &mut devices {
        let mut mailbox = sent.clone();
        mailbox.retain(|(sender, _)| *sender != device.fingerprint());
        while !mailbox.is_empty() {
            let (sender, statements) = &mailbox.remove(order.next().unwrap().index(mailbox.len()));
            device.apply(Evidence::Statements { sender: *sender, statements, listed }).unwrap();
        }
    }

    // A restored device needs only one other device's snapshot.
    let mut restored = Scene { record: backup, ..Scene::unknown("bob") };
    restored.hear(&devices[1]);
    for Scene { record, .. } in &devices {
        assert_eq!(record.account(), restored.record.account());
        assert_eq!(record.state(), restored.record.state());
        assert!(record.decisions == restored.record.decisions);
    }
}
