//! The stricter preset never protects less than the default one.

use std::time::Duration;

use oncekey_api::{Code, Problem};

use super::{reinstall::reinstall, trust::three, world::*};
use crate::{
    fake_server::Fault,
    flows::{Config, Preset},
};

/// What Bob does after the theft of his laptop. No notice of it reaches his contacts.
#[derive(Clone, Copy, Debug)]
enum Remedy {
    Removal,
    RemovalWithNewAccessKey,
    Reinstall,
    Erasure,
}

#[derive(Clone, Copy, Debug)]
enum Servers {
    Healthy,
    Down,
    /// The thief has used up the rate limit of Bob's access key.
    RateLimited,
}

/// Whether Alice shows the thief's message as ordinary, and whether she writes to him.
async fn exposure(preset: Preset, remedy: Remedy, servers: Servers, after: Duration) -> [bool; 2] {
    let world = World::new();
    let (alice, phone, stolen) = three(&world).await;
    let Config { clock, pool, one_time_kem_prekeys, .. } = world.config();
    let config = Config { clock, pool, one_time_kem_prekeys, ..preset.config() };
    let alice = world.open_in(alice.close(), "alice/1", config).await;
    world.write(&stolen, "alice", "send money").await;
    world.post(&stolen).await;
    let forged = world.take(&alice);

    match remedy {
        Remedy::Removal => phone.remove_device(2).await.unwrap(),
        Remedy::RemovalWithNewAccessKey => {
            phone.remove_device(2).await.unwrap();
            phone.rotate_access_key().await.unwrap();
        }
        Remedy::Reinstall => drop(reinstall(&world, "bob/3").await),
        Remedy::Erasure => world.server.erase("bob"),
    }
    world.pass(after);

    let disturb = || match servers {
        Servers::Healthy => {}
        Servers::Down => world.go_offline(),
        Servers::RateLimited => {
            world.server.next(Fault::Refuse(Problem::new(Code::TooManyRequests, "wait")));
        }
    };
    disturb();
    receive_all(&alice, &forged).await;
    let is_shown = read(&alice).await.contains(&"bob: send money".to_owned());

    disturb();
    alice.send("new", &["bob"], "secret").await.unwrap();
    let outbox = alice.outbox().await.unwrap();
    let is_sent = outbox.iter().any(|it| it.to == *stolen.address() && it.message_id.is_some());
    [is_shown, is_sent]
}

#[tokio::test]
#[ignore = "slow"]
async fn what_the_default_preset_keeps_from_a_thief_the_stricter_one_keeps_too() {
    use Remedy::*;
    for remedy in [Removal, RemovalWithNewAccessKey, Reinstall, Erasure] {
        for servers in [Servers::Healthy, Servers::Down, Servers::RateLimited] {
            for after in [MINUTE, 20 * MINUTE, 21 * DAY] {
                let default = exposure(Preset::AvailabilityFirst, remedy, servers, after).await;
                let strict = exposure(Preset::SecurityFirst, remedy, servers, after).await;

                let case = format!("{remedy:?} and {servers:?} after {after:?}");
                assert!(strict[0] <= default[0] && strict[1] <= default[1], "{case}: {strict:?}");
                if !matches!(servers, Servers::Down) {
                    assert_eq!(default, [after == MINUTE; 2], "{case}");
                }
            }
        }
    }
}
