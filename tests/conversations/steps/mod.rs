//! Chooses the steps of a run. A new kind of step needs a function and a row in [`OPTIONAL`].
//!
//! Each run has only a few of the optional kinds, so that they meet each other often. And some of them excuse a lost message
//! or false keys, so they would hide bugs if they were in every run.

mod accounts;
mod attackers;
mod clocks;
mod delivery;
mod prekeys;
mod surroundings;
mod users;

use futures_util::future::LocalBoxFuture;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};

use crate::{
    clock::{DAY, HOUR, MINUTE, SECOND},
    ledger::Id,
    world::{Owner, USERS, World},
};

const STEPS: usize = 16;
const OPTIONAL_KINDS_PER_RUN: usize = 5;

/// Every step is about an honest device, and about an honest device of another user.
#[derive(Clone, Copy)]
struct Kind {
    name: &'static str,
    take: fn(&mut World, Id, Id) -> LocalBoxFuture<'_, ()>,
    /// How likely it is that a run has this kind.
    weight: u32,
}

macro_rules! kinds {
    ($($step:path: $weight:literal,)*) => {
        &[$(Kind {
            name: stringify!($step),
            take: |world, id, other| Box::pin($step(world, id, other)),
            weight: $weight,
        }),*]
    };
}

const ALWAYS: &[Kind] = kinds![
    users::write: 1,
    users::scan: 1,
    users::resolve_events: 1,
];

const OPTIONAL: &[Kind] = kinds![
    users::pair: 3,
    users::remove_device: 1,
    users::reset_account_key: 2,
    users::compare_safety_numbers: 2,
    users::rotate_access_key: 2,
    users::revise_trust: 3,
    users::block: 2,
    users::wait_for_sync: 1,
    users::allow_identified_lookup: 1,
    users::end_sessions: 1,
    users::change_secret: 1,
    users::save_or_restore: 2,
    prekeys::rotate_signed_prekey: 1,
    prekeys::drain_pool: 2,
    delivery::cancel: 2,
    delivery::let_expire: 2,
    delivery::leave_device_off: 2,
    accounts::forget: 2,
    accounts::log_out: 2,
    accounts::erase: 1,
    accounts::idle: 1,
    surroundings::outage: 3,
    surroundings::servers_hang: 2,
    surroundings::slow_link: 2,
    surroundings::weeks_pass: 1,
    surroundings::back_up_or_restore_cluster: 2,
    clocks::set_wrong_date: 4,
    clocks::send_false_dates: 2,
    attackers::replay_envelopes: 1,
    attackers::show_false_keys: 8,
    attackers::tell_other_lie: 5,
    attackers::deceive_new_device: 2,
    attackers::write_as_unknown_sender: 2,
    attackers::use_leaked_key: 3,
    attackers::use_stolen_device: 3,
];

impl World {
    pub(crate) async fn take_steps(&mut self) {
        let optional =
            OPTIONAL.sample_weighted(&mut self.rng, OPTIONAL_KINDS_PER_RUN, |kind| kind.weight);
        let kinds = Vec::from_iter(optional.unwrap().chain(ALWAYS).copied());
        // With a seed for each step, a call that takes another course changes no later choice.
        let seeds: [u64; STEPS] = self.rng.random();
        self.begin().await;
        for seed in seeds {
            self.rng = StdRng::seed_from_u64(seed);
            let kind = self.pick(&kinds);
            let id = self.pick(&self.honest());
            let others =
                self.select(|install| install.is_honest() && install.user != self.user(id));
            let other = self.pick(&others);
            println!("{} with {} and {}", kind.name, self.name(id), self.name(other));
            (kind.take)(self, id, other).await;
            self.live_on().await;
        }
    }

    /// Nobody knows anybody yet, and Alice may have a second device.
    async fn begin(&mut self) {
        for user in USERS {
            if self.chance(0.2) {
                Box::pin(prekeys::install_on_bad_link(self, user)).await;
            }
            self.account(user, Owner::User).await;
        }
        self.pass(SECOND).await;
        if self.chance(0.6) {
            Box::pin(users::pair(self, 0, 1)).await;
        }
        self.faults.interruptions = self.pick(&[0.0, 0.0, 0.05, 0.2]);
        self.faults.network_losses = self.pick(&[0.0, 0.0, 0.0, 0.1]);
        self.faults.bad_mail = self.pick(&[0.0, 0.0, 0.1, 0.3]);
        self.faults.drops_receipts = self.chance(0.2);
        println!("The log is {:?}. {:?}", self.log, self.faults);
    }

    /// Between any two steps, time may pass, and each device may restart, sync and look into its mailbox.
    async fn live_on(&mut self) {
        if self.chance(0.5) {
            let time = self.pick(&[SECOND, MINUTE, 11 * MINUTE, 11 * MINUTE, 2 * HOUR, DAY]);
            self.pass(time).await;
        }
        for id in self.honest() {
            if self.chance(0.1) {
                self.restart(id).await;
            }
            if self.chance(0.25) {
                self.sync(id).await;
            }
            if self.chance(0.3) {
                self.turn(id).await;
            }
            self.show_events(id).await;
            self.show_contacts(id).await;
        }
    }
}
