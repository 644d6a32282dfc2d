//! The times of writes: wrong clocks, false dates, and writes that stay pending for long.

use std::time::Duration;

use oncekey_api::{Code, Problem, problem::Extensions};
use oncekey_types::{AccessKey, limits};

use super::*;
use crate::{
    fake_server::{Fault, is_publish},
    flows::WriteError,
};

const FIVE_MINUTES_MS: i64 = 5 * 60 * 1000;

fn refusal_with(code: Code, time: u64) -> Problem {
    let extensions = Extensions { time: Some(TimestampMs(time)), ..Extensions::default() };
    Problem::with(code, "a lie", extensions)
}

/// The servers have Bob's current keys, and he raises no alarm.
async fn assert_in_step(world: &World, bob: &TestClient) {
    bob.maintain().await.unwrap().unwrap();
    assert_eq!(signed_prekey(bob).await, bob.core.store.state().unwrap().current.unwrap().0);
    open(bob, &first_message(&world.device("alice", 1), "bob").await);
}

/// Makes each kind of write, a second apart.
async fn write_everything(world: &World, bob: &TestClient) {
    let pass = || world.clock.0.fetch_add(1000, Ordering::Relaxed);
    bob.publish(2).await.unwrap();
    pass();
    let rotated = bob.rotate().await.unwrap();
    assert_eq!(signed_prekey(bob).await, rotated.0);
    pass();
    assert_eq!(bob.replenish(4).await.unwrap().x25519.count, 4);
    bob.publisher.put_access_key(&AccessKey::from_bytes([1; 16]), None).await.unwrap();

    world.published("bob", 2).await;
    bob.remove_device(DeviceId(2)).await.unwrap();
    assert_eq!(world.server.user("bob").devices.len(), 1);
}

#[tokio::test]
async fn a_device_whose_clock_is_five_minutes_off_makes_each_write_once() {
    for offset_ms in [FIVE_MINUTES_MS, -FIVE_MINUTES_MS] {
        let world = World::new();
        let right = world.clock.clone();
        let clock = Box::new(move || TimestampMs(right.now().0.saturating_add_signed(offset_ms)));
        let bob = world.device("bob", 1).with_config(Config { clock, ..world.config() });

        write_everything(&world, &bob).await;
        let is_own = |call: &&Call| is_publish(call) && call.path.contains("/devices/1/");
        assert_eq!(world.uploads().iter().filter(is_own).count(), 3, "{offset_ms}");
        assert_in_step(&world, &bob).await;
    }
}

#[tokio::test]
async fn a_wrong_date_in_every_reply_stops_no_write() {
    let week = i64::try_from(limits::WRITE_TIME_BEHIND_MAX.as_millis()).unwrap();
    for offset_ms in [FIVE_MINUTES_MS, -FIVE_MINUTES_MS, 2 * week, -2 * week] {
        let world = World::new();
        let date = TimestampMs(world.clock.now().0.saturating_add_signed(offset_ms));
        world.server.show_date(Some(date));
        let bob = world.device("bob", 1);

        write_everything(&world, &bob).await;
        world.server.show_date(None);
        assert_in_step(&world, &bob).await;
    }
}

#[tokio::test]
async fn a_false_time_in_refusals_causes_no_alarm_and_hides_no_later_copy() {
    let huge = 1 << 60;
    for times in [[huge; 4], [u64::MAX; 4], [0; 4], [huge, 0, 0, 0]] {
        let world = World::new();
        let bob = world.published("bob", 1).await;
        for time in times {
            world.server.after(1, Fault::Refuse(refusal_with(Code::ClockSkew, time)));
        }
        let error = bob.rotate().await.unwrap_err();
        assert!(matches!(error, WriteError::OutOfDate { .. }), "{error}");
        assert_in_step(&world, &bob).await;

        world.clock.pass_hours(1);
        bob.rotate().await.unwrap();
        world.server.rotate_as_copy("bob", 1);
        assert!(matches!(bob.maintain().await, Err(WriteError::KeyStoreRolledBack)), "{times:?}");
    }
}

#[tokio::test]
async fn only_a_first_attempt_is_repeated_with_the_time_from_its_refusal() {
    let world = World::new();
    let bob = world.published("bob", 1).await;
    let refusal = refusal_with(Code::StaleWrite, world.clock.now().0 + 5000);

    world.server.after(1, Fault::RefuseRetry(refusal.clone()));
    bob.rotate().await.unwrap_err();
    assert_eq!(signed_prekey(&bob).await, 1);

    world.server.after(1, Fault::Refuse(refusal));
    bob.rotate().await.unwrap();
    assert!(signed_prekey(&bob).await > 1);
    assert_in_step(&world, &bob).await;
}

#[tokio::test]
async fn a_device_recovers_after_a_liar_has_acknowledged_a_write_with_a_huge_time() {
    let world = World::new();
    let bob = world.published("bob", 1).await;
    world.server.after(1, Fault::Refuse(refusal_with(Code::StaleWrite, u64::MAX)));
    world.server.lie(Box::new(|call, reply| {
        if is_publish(call) {
            reply.body = Ok(serde_json::to_vec(&oncekey_api::keys::Published::default()).unwrap());
        }
    }));
    bob.rotate().await.unwrap();
    assert_eq!(signed_prekey(&bob).await, 1);

    world.server.be_honest();
    world.clock.pass_hours(1);
    assert_in_step(&world, &bob).await;
    assert_eq!(bob.core.store.state().unwrap().last_write.since(world.clock.now()).as_secs(), 0);
}

#[tokio::test]
async fn a_write_that_was_pending_for_over_a_week_does_no_harm() {
    let too_late = limits::WRITE_TIME_BEHIND_MAX + Duration::from_secs(3600);
    for fault in [Fault::LoseRequest, Fault::LoseReply] {
        for write in ["registration", "rotation", "refill"] {
            let world = World::new();
            let bob =
                world.device("bob", 1).with_config(Config { pool: SMALL_POOL, ..world.config() });
            if write != "registration" {
                bob.publish(2).await.unwrap();
            }

            // Each of these calls reads before it writes.
            world.server.after(1, fault.clone());
            match write {
                "registration" => drop(bob.publish(2).await.unwrap_err()),
                "rotation" => drop(bob.rotate().await.unwrap_err()),
                _ => drop(bob.replenish(4).await.unwrap_err()),
            }
            assert!(bob.core.store.state().unwrap().pending.is_some());
            let is_reachable = write != "registration" || matches!(fault, Fault::LoseReply);
            let carol = world.device("carol", 1);
            let early = if is_reachable { Some(first_message(&carol, "bob").await) } else { None };

            world.clock.pass_hours(too_late.as_secs() / 3600);
            bob.publish(4).await.unwrap();
            assert_in_step(&world, &bob).await;
            if let Some(early) = early {
                open(&bob, &early);
            }
            assert_eq!(world.server.reports(), [], "{write}, {fault:?}");
        }
    }
}
