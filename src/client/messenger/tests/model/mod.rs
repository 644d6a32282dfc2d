//! A model test: several users with several devices live through random steps, and the messenger must keep its promises.
//!
//! * `scene` has the devices, and runs each of their calls with crashes and faults of the servers.
//! * `app` is the application that the docs describe, and its unreliable mailbox.
//! * `steps` has what users and thieves do, and `ending` what happens after the faults have stopped.
//! * `promises` has the checks. They use only what the model has done and seen, and the pinned device lists.
//!
//! `MODEL_ROUNDS=100` runs so many random seeds, and `MODEL_SEED=7` repeats one. A seed chooses the steps and faults but
//! not the keys, so a failure that depends on the order of two session ids may take a few tries.

mod app;
mod ending;
mod promises;
mod scene;
mod steps;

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

fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().expect("the variable is a number"))
}

#[test]
fn prop_the_promises_hold_through_random_steps_and_faults() {
    match (setting("MODEL_SEED"), setting("MODEL_ROUNDS")) {
        (Some(seed), _) => run(seed),
        (None, Some(rounds)) => (0..rounds).for_each(|_| run(rand::random())),
        (None, None) => [1, 2, 3].into_iter().for_each(run),
    }
}
