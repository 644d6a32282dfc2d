//! Generated histories of honest servers with a transparency log: the log never accuses them.

use oncekey_types::DeviceId;
use proptest::prelude::*;

use super::*;
use crate::Preset;

const NAMES: [&str; 3] = ["ida", "mia", "tom"];

/// Users are named by their place in [`NAMES`]. A step that a user cannot take is skipped.
#[derive(Clone, Copy, Debug)]
enum Step {
    /// The operator removes all devices of the user, if there are any, and a new one publishes.
    Install {
        user: usize,
        account: AccountKey,
    },
    AddDevice {
        user: usize,
    },
    RemoveDevice {
        user: usize,
    },
    /// The user gets a new account key, or a first one: on a new device, or on the newest that is
    /// left.
    AccountKeyReset {
        user: usize,
        on: ResetOn,
    },
    Write {
        from: usize,
        to: usize,
    },
    Maintain {
        user: usize,
    },
    Accept {
        user: usize,
    },
    /// The leader takes its next step with the log.
    Advance,
    Witness {
        is_up: bool,
    },
    Wait {
        hours: u64,
    },
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum ResetOn {
    NewDevice,
    RemainingDevice,
}

fn step() -> impl Strategy<Value = Step> {
    // Most steps are of one user, so that they build on each other.
    let user = || prop_oneof![3 => Just(0), 1 => 1..NAMES.len()];
    prop_oneof![
        4 => (user(), prop_oneof![7 => Just(AccountKey::Present), 3 => Just(AccountKey::Absent)])
            .prop_map(|(user, account)| Step::Install { user, account }),
        1 => user().prop_map(|user| Step::AddDevice { user }),
        1 => user().prop_map(|user| Step::RemoveDevice { user }),
        2 => (user(), prop_oneof![Just(ResetOn::NewDevice), Just(ResetOn::RemainingDevice)])
            .prop_map(|(user, on)| Step::AccountKeyReset { user, on }),
        3 => (0..NAMES.len(), 0..NAMES.len()).prop_map(|(from, to)| Step::Write { from, to }),
        3 => user().prop_map(|user| Step::Maintain { user }),
        1 => user().prop_map(|user| Step::Accept { user }),
        6 => Just(Step::Advance),
        2 => any::<bool>().prop_map(|is_up| Step::Witness { is_up }),
        1 => (1..30u64).prop_map(|hours| Step::Wait { hours }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(11))]

    #[test]
    #[ignore = "slow"]
    fn prop_the_log_never_accuses_honest_servers(
        preset in prop::sample::select(&Preset::ALL[..]),
        steps in prop::collection::vec(step(), 10..30),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(async {
            let mut history = History::new(preset);
            for step in steps {
                history.take(step).await;
                history.check();
            }
            history.settle().await;
        });
    }
}

/// Histories that every run must have. In the fourth, the witness has not seen the old list before
/// the reset. In the fifth, the user comes back without an account key.
#[tokio::test]
#[ignore = "slow"]
async fn the_first_user_of_a_log_and_resets_raise_no_alarm() {
    use AccountKey::{Absent, Present};
    let install = |user, account| Step::Install { user, account };
    let up = Step::Witness { is_up: true };
    let down = Step::Witness { is_up: false };
    let advance = Step::Advance;
    let maintain = Step::Maintain { user: 0 };
    let write = Step::Write { from: 1, to: 0 };
    let histories: [&[Step]; 5] = [
        &[install(0, Absent)],
        &[install(0, Present), advance, advance, install(0, Present)],
        &[install(0, Present), advance, advance, down, install(0, Present), install(1, Present)],
        &[
            install(1, Present),
            advance,
            advance,
            down,
            install(0, Present),
            advance,
            install(0, Present),
        ],
        &[install(0, Present), install(1, Present), write, advance, advance, install(0, Absent)],
    ];
    for steps in histories {
        let mut history = History::new(Preset::AvailabilityFirst);
        let then = [write, maintain, up, advance, maintain, advance];
        for step in steps.iter().chain(&then) {
            history.take(*step).await;
            history.check();
        }
        history.settle().await;
    }
}

/// The device's only proof is from before its list was in the log.
#[tokio::test]
async fn a_device_that_registers_again_after_a_reset_does_not_accuse_the_log() {
    let mut history = History::new(Preset::AvailabilityFirst);
    for user in [1, 0] {
        history.install(user, AccountKey::Present).await;
        history.world.server.publish_log();
    }
    history.world.server.forget(NAMES[0]);
    history.world.server.publish_log();
    let device = &history.users[0][0];
    device.publish(3).await.unwrap();
    // The servers have no list of the user any more, and only a new account key starts one.
    assert_eq!(device.reset_account_key(3).await.unwrap(), None);
    history.settle().await;
}

struct History {
    world: World,
    started: TimestampMs,
    preset: Preset,
    is_witness_up: bool,
    /// The devices of each user. The first one has the account key, if the user has one.
    users: [Vec<TestClient>; NAMES.len()],
    devices_made: u32,
}

impl History {
    fn new(preset: Preset) -> Self {
        let world = World::new();
        world.server.approve_new_account_keys();
        let started = world.clock.now();
        let users = Default::default();
        Self { world, started, preset, is_witness_up: true, users, devices_made: 0 }
    }

    fn device(&mut self, name: &str) -> TestClient {
        self.devices_made += 1;
        let config = Config {
            tlog_policy: Some(self.world.server.tlog_policy()),
            clock: self.world.config().clock,
            pool: PoolPlan { watermark: 1, batch: 2, target: 3, covers_s: 0 },
            ..self.preset.config()
        };
        self.world.keyless(name, self.devices_made).with_config(config)
    }

    async fn take(&mut self, step: Step) {
        match step {
            Step::Install { user, account } => self.install(user, account).await,
            Step::AddDevice { user } if !self.users[user].is_empty() => {
                let device = self.device(NAMES[user]);
                device.publish(3).await.unwrap();
                if self.users[user][0].core.device.account().is_some() {
                    self.users[user][0].add_device(device.listed()).await.unwrap();
                }
                self.users[user].push(device);
            }
            Step::RemoveDevice { user } if self.users[user].len() > 1 => {
                let device = self.users[user].pop().unwrap();
                if self.users[user][0].core.device.account().is_some() {
                    self.users[user][0].remove_device(device.address().device()).await.unwrap();
                }
                device.remove().await.unwrap();
            }
            Step::AccountKeyReset { user, on } if !self.users[user].is_empty() => {
                self.account_key_reset(user, on).await;
            }
            Step::Write { from, to } if !self.users[from].is_empty() => {
                self.write(&self.users[from][0], to).await;
            }
            Step::Maintain { user } => {
                for device in &self.users[user] {
                    device.maintain().await.unwrap();
                }
            }
            Step::Accept { user } => self.users[user].iter().for_each(accept_all),
            Step::Advance if self.is_witness_up => self.world.server.advance_log(),
            Step::Advance => self.world.server.advance_log_without_witness(),
            Step::Witness { is_up } => self.is_witness_up = is_up,
            Step::Wait { hours } => self.world.clock.pass_hours(hours),
            _ => {}
        }
    }

    async fn install(&mut self, user: usize, account: AccountKey) {
        if !self.users[user].is_empty() {
            self.world.server.forget(NAMES[user]);
        }
        let device = self.device(NAMES[user]);
        if account == AccountKey::Present {
            device.publisher.create_account_key().await.unwrap();
        }
        device.publish(3).await.unwrap();
        self.users[user] = vec![device];
    }

    async fn account_key_reset(&mut self, user: usize, on: ResetOn) {
        let is_left = |device: &mut TestClient| {
            on == ResetOn::RemainingDevice && device.core.device.account().is_none()
        };
        let device = self.users[user].pop_if(is_left).unwrap_or_else(|| self.device(NAMES[user]));
        device.publisher.create_account_key().await.unwrap();
        // As its user would, the new device first tries to publish, and sees the old list.
        let _ = device.refresh_device_list(device.user()).await;
        for lost in std::mem::take(&mut self.users[user]) {
            let DeviceId(number) = lost.address().device();
            self.world.server.remove(NAMES[user], number);
        }
        assert_eq!(device.reset_account_key(3).await.unwrap(), None, "nobody is left to object");
        self.users[user] = vec![device];
    }

    /// Returns the number of sessions that the sender has verified. Trust events and presets may
    /// refuse any.
    async fn write(&self, sender: &TestClient, to: usize) -> usize {
        let sent = first_messages(sender, NAMES[to]).await;
        let mut verified = 0;
        for (device, outgoing) in sent.into_iter().flatten() {
            let Ok(outgoing) = outgoing else { continue };
            verified += usize::from(outgoing.session.peer.confirmed().is_some());
            let receiver = self.users[to].iter().find(|client| client.address().device() == device);
            let _ = receiver.unwrap().receive(&outgoing.message, b"ad").await;
        }
        verified
    }

    fn check(&self) {
        let is_day_over = self.world.clock.now().since(self.started).as_secs() >= DAY_S;
        for event in self.users.iter().flatten().flat_map(events) {
            let is_excused = is_unconfirmed(&event) && is_day_over;
            assert!(event.kind != TrustEventKind::Contradiction || is_excused, "{event}");
        }
    }

    fn listed_devices(&self, user: usize) -> usize {
        let devices = &self.users[user];
        let has_list = devices.iter().any(|device| device.core.device.account().is_some());
        if has_list { devices.len() } else { 0 }
    }

    /// A day later the log has everything: nothing is unconfirmed, and a new contact verifies every
    /// listed device. So do old contacts, once they have resolved their trust events.
    async fn settle(&mut self) {
        self.world.clock.pass_days(1);
        self.world.server.publish_log();
        let newcomer = self.device("newcomer");
        for user in 0..NAMES.len() {
            self.take(Step::Maintain { user }).await;
            assert_eq!(self.write(&newcomer, user).await, self.listed_devices(user), "{user}");
        }
        for contact in self.users[1..].iter().filter_map(|devices| devices.first()) {
            for device in &self.users[0] {
                device.publish(3).await.unwrap();
            }
            let _ = contact.refresh_device_list(&user_id(NAMES[0])).await;
            self.check();
            accept_all(contact);
            assert_eq!(self.write(contact, 0).await, self.listed_devices(0));
        }
        self.check();
        assert_eq!(events(&newcomer), []);
        for event in self.users.iter().flatten().flat_map(events) {
            assert!(!is_unconfirmed(&event), "{event:?}");
        }
    }
}

fn accept_all(device: &TestClient) {
    while let Some(event) = events(device).first() {
        device.resolve(event, TrustDecision::Accept).unwrap();
    }
}
