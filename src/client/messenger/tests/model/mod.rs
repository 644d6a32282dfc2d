//! A model test: several users with several devices live through random steps, and the messenger must keep its promises.
//!
//! * `scene` has the devices, and runs each of their calls with crashes and faults of the servers.
//! * `app` is the application that the docs describe, and its unreliable mailbox.
//! * `steps` has what users and thieves do, and `ending` what happens after the faults have stopped.
//! * `promises` has the checks. They use only what the model has done and seen, and the pinned device lists.
//!
//! A seed chooses the steps and faults but not the keys, so a failure that depends on the order of two session ids may
//! take a few tries to repeat.

mod app;
mod ending;
mod promises;
mod scene;
mod steps;

use proptest::prelude::*;
use scene::Scene;

const STEPS: usize = 80;

fn run(seed: u64) {
    // The paused clock stands still while the key store works, so a slow machine causes no timeout.
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).max_blocking_threads(1).build().unwrap();
    runtime.block_on(async {
        let mut scene = Scene::new(seed);
        scene.begin().await;
        for _ in 0..STEPS {
            scene.step().await;
        }
        scene.end().await;
    });
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1))]

    #[test]
    fn prop_the_promises_hold_through_random_steps_and_faults(seed in any::<u64>().no_shrink()) {
        run(seed);
    }
}
