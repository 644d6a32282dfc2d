//! Reports of failed handshakes.

use std::collections::BTreeMap;

use oncekey_api::{
    Code, Problem,
    report::{Reason, Report},
};

use super::*;
use crate::{
    fake_server::Fault,
    flows::{Reports, publish::report},
};

/// Bob, registered, who has received `copies` broken copies of a message.
async fn bob_with_failures(world: &World, copies: u32) -> TestClient {
    let bob = world.device("bob", 1);
    bob.publish(200).await.unwrap();
    fail(world, &bob, copies).await;
    bob
}

async fn fail(world: &World, bob: &TestClient, copies: u32) {
    let mut message = first_message(&world.device("alice", 1), "bob").await.message;
    *message.last_mut().unwrap() ^= 1;
    for _ in 0..copies {
        receive_error(bob, &message);
    }
}

fn aead_failed(count: u32) -> Report {
    Report(BTreeMap::from([(Reason::AeadFailed, count)]))
}

#[tokio::test]
async fn maintenance_reports_failures_at_most_once_an_hour() {
    let world = World::new();
    let bob = bob_with_failures(&world, 3).await;
    bob.maintain().await.unwrap();
    fail(&world, &bob, 1).await;
    bob.maintain().await.unwrap();
    assert_eq!(world.server.reports(), [aead_failed(3)]);
    world.clock.pass_hours(1);
    bob.maintain().await.unwrap();
    bob.maintain().await.unwrap();
    assert_eq!(world.server.reports(), [aead_failed(3), aead_failed(1)]);
}

#[tokio::test]
async fn a_report_names_no_contact_no_user_and_no_key() {
    let world = World::new();
    let bob = bob_with_failures(&world, 2).await;
    assert_eq!(report::send(&bob.core).await.unwrap(), Some(aead_failed(2)));
    let call = world.server.calls().pop().unwrap();
    assert_eq!((call.path.as_str(), &call.body[..]), ("/v1/reports", &br#"{"aead_failed":2}"#[..]));
    assert_eq!(call.idempotency_key, None);
}

#[tokio::test]
async fn nothing_is_sent_without_failures_or_when_reports_are_withheld() {
    let world = World::new();
    let bob = bob_with_failures(&world, 0).await;
    assert_eq!(report::send(&bob.core).await.unwrap(), None);
    let bob = bob.with_config(Config { reports: Reports::Disabled, ..world.config() });
    fail(&world, &bob, 2).await;
    bob.maintain().await.unwrap();
    assert_eq!(report::send(&bob.core).await.unwrap(), None);
    assert_eq!(world.server.reports(), []);
    assert_eq!(bob.core.failures().values().sum::<u64>(), 2, "counted here all the same");
}

#[tokio::test]
async fn a_report_that_no_server_took_is_sent_again_and_one_that_may_have_arrived_is_not() {
    let world = World::new();
    let bob = bob_with_failures(&world, 2).await;
    let too_many = Problem::new(Code::TooManyReports, "a moment ago");
    for fault in [Fault::LoseRequest, Fault::Refuse(too_many)] {
        world.server.next(fault);
        report::send(&bob.core).await.unwrap_err();
    }
    assert_eq!(report::send(&bob.core).await.unwrap(), Some(aead_failed(2)));
    fail(&world, &bob, 1).await;
    world.server.next(Fault::LoseReply);
    report::send(&bob.core).await.unwrap_err();
    assert_eq!(report::send(&bob.core).await.unwrap(), None);
    assert_eq!(world.server.reports(), [aead_failed(2), aead_failed(1)]);
}

#[tokio::test]
async fn a_failed_report_does_not_fail_the_maintenance() {
    let world = World::new();
    let bob = bob_with_failures(&world, 2).await;
    // The status comes first, the report after it.
    world.server.after(1, Fault::LoseRequest);
    bob.maintain().await.unwrap().unwrap();
    assert_eq!(world.server.calls().pop().unwrap().path, "/v1/reports");
    assert_eq!(world.server.reports(), []);
}
