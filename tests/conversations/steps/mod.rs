//! Chooses the steps of a run. A new kind of step needs a function and a row in a table here.
//!
//! Each run draws only a few kinds from each table, so that they meet each other often.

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
    world::{Owner, Scenario, USERS, World},
};

/// Many runs are short, because a later message often repairs what an earlier step has broken.
const STEPS: [usize; 6] = [2, 3, 4, 6, 8, 14];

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

const COMMON: &[Kind] = kinds![
    users::block_or_unblock: 4,
    users::block_spammer: 2,
    users::rotate_access_key: 3,
    users::scan: 1,
    users::pair: 2,
    users::remove_device: 2,
    users::restore: 4,
    users::reset_account_key: 2,
    accounts::log_out: 2,
];

const RARE: &[Kind] = kinds![
    users::meet: 4,
    users::compare_safety_numbers: 2,
    users::wait_for_sync: 1,
    users::end_sessions: 1,
    users::change_secret: 1,
    prekeys::rotate_signed_prekey: 1,
    prekeys::drain_pool: 1,
    delivery::cancel: 2,
    delivery::let_expire: 2,
    delivery::leave_device_off: 1,
    delivery::add_device_after_delivery: 3,
    delivery::add_own_device_after_delivery: 1,
    delivery::return_after_logout: 1,
    accounts::forget: 3,
    accounts::erase: 1,
    accounts::idle: 1,
    surroundings::outage: 3,
    surroundings::servers_hang: 1,
    surroundings::slow_link: 1,
    surroundings::weeks_pass: 2,
    surroundings::back_up_or_restore_cluster: 2,
    clocks::set_wrong_date: 2,
];

const ATTACKS: &[Kind] = kinds![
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
        let kinds = if self.scenario == Scenario::Attackers {
            [self.draw(COMMON, 2), self.draw(RARE, 1), self.draw(ATTACKS, 3)].concat()
        } else {
            [self.draw(COMMON, 3), self.draw(RARE, 1)].concat()
        };
        let length = self.pick(&STEPS);
        let steps = Vec::from_iter((0..length).map(|_| self.pick(&kinds)));
        let names = Vec::from_iter(steps.iter().map(|kind| kind.name));
        println!("{:?} with {names:?}", self.scenario);
        // With a seed for each step, a call that takes another course changes no later choice.
        let mut seeds = StdRng::from_rng(&mut self.rng);
        self.begin().await;

        for kind in steps {
            self.rng = StdRng::from_rng(&mut seeds);
            let [id, other] = self.pick_devices();
            println!("{} with {} and {}", kind.name, self.name(id), self.name(other));
            (kind.take)(self, id, other).await;
            if self.chance(0.1) {
                println!("  {} is switched off", self.name(id));
                self.installs[id].off_until = self.now().plus(self.rng.random_range(1..10) * DAY);
            }
            Box::pin(self.live_on(id, other)).await;
        }
        Box::pin(attackers::replace_compromised_devices(self)).await;
    }

    fn draw(&mut self, table: &[Kind], count: usize) -> Vec<Kind> {
        table.sample_weighted(&mut self.rng, count, |kind| kind.weight).unwrap().copied().collect()
    }

    /// Picks devices of two users, switched on if possible. Carol is mostly a bystander, so that
    /// many steps meet in one conversation.
    fn pick_devices(&mut self) -> [Id; 2] {
        let mut devices = self.switched_on();
        if self.chance(0.7) {
            devices.retain(|id| self.user(*id) != "carol");
        }
        if devices.iter().all(|id| self.user(*id) == self.user(devices[0])) {
            devices = self.honest();
        }
        let id = self.pick(&devices);
        devices.retain(|other| self.user(*other) != self.user(id));
        [id, self.pick(&devices)]
    }

    /// Alice may have a second device, some users know each other, and each device has a backup.
    async fn begin(&mut self) {
        for user in USERS {
            if self.chance(0.1) {
                Box::pin(prekeys::install_on_bad_link(self, user)).await;
            }
            self.account(user, Owner::User).await;
        }
        self.pass(SECOND).await;
        if self.chance(0.6) {
            Box::pin(users::pair(self, 0, 1)).await;
        }
        // False keys work only at a first contact.
        let meetings = if self.scenario == Scenario::Attackers { 1 } else { 2 };
        for _ in 0..meetings {
            let [id, other] = self.pick_devices();
            Box::pin(users::meet(self, id, other)).await;
        }
        for id in self.honest() {
            self.save(id).await;
        }

        self.faults.interruptions = self.pick(&[0.0, 0.0, 0.05, 0.2]);
        self.faults.network_losses = self.pick(&[0.0, 0.0, 0.0, 0.1]);
        self.faults.bad_mail = self.pick(&[0.0, 0.0, 0.0, 0.1, 0.3]);
        self.faults.drops_receipts = self.chance(0.1);
        println!("The log is {:?}. {:?}", self.log, self.faults);
    }

    /// Between any two steps, time may pass, devices may come online, and somebody may write.
    async fn live_on(&mut self, id: Id, other: Id) {
        if self.chance(0.6) {
            for id in self.switched_on().repeat(2) {
                self.turn(id).await;
            }
        }
        if self.chance(0.7) {
            let time = self.pick(&[MINUTE, 11 * MINUTE, 11 * MINUTE, 2 * HOUR, DAY]);
            self.pass(time).await;
        }

        for id in self.switched_on() {
            match self.rng.random_range(0..20) {
                0 => self.restart(id).await,
                1 => self.save(id).await,
                2..5 => _ = self.come_online(id).await,
                5..9 => _ = self.turn(id).await,
                _ => continue,
            }
            users::resolve_events(self, id).await;
            self.show_contacts(id).await;
        }

        let any = self.pick_devices();
        let [from, to] =
            self.pick(&[[id, other], [id, other], [id, other], [other, id], [other, id], any]);
        if self.switched_on().contains(&from) && self.quiet_user != Some(self.user(from)) {
            let recipients = if self.chance(0.3) { &USERS[..] } else { &[self.user(to)] };
            self.send(from, recipients).await;
            if self.chance(0.8) {
                self.post(from).await;
            }
        }
    }
}
