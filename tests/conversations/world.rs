//! The devices of a run, and their surroundings.

use std::{cell::RefCell, collections::BTreeSet, sync::Arc, time::Duration};

use oncekey_client::{Address, Messenger, Preset, internal::Device};
use oncekey_types::TimestampMs;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use tempfile::TempDir;

use crate::{
    clock::{SharedSkew, Skew},
    ledger::{Id, Ledger, Memory, Screen, User},
    servers::{Conditions, Link, Log, Servers},
};

pub(crate) const USERS: [User; 3] = ["alice", "bob", "carol"];
/// The account of a spammer or an attacker. No honest user ever writes to it.
pub(crate) const UNKNOWN_SENDER: User = "mallory";

pub(crate) struct World {
    pub(crate) rng: StdRng,
    pub(crate) scenario: Scenario,
    /// This user reads messages, and does not answer them.
    pub(crate) quiet_user: Option<User>,
    pub(crate) log: Log,
    pub(crate) servers: Arc<Servers>,
    pub(crate) cluster_backup: Option<Vec<u8>>,
    pub(crate) faults: Faults,
    pub(crate) installs: Vec<Install>,
    pub(crate) ledger: Ledger,
    /// A run goes on after a violation, so that one bug does not hide another.
    pub(crate) violations: RefCell<BTreeSet<String>>,
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum Scenario {
    /// Everybody is honest, and has the default settings.
    Defaults,
    /// Everybody is honest, and some devices have [`Preset::SecurityFirst`].
    MixedPresets,
    /// The presets are mixed, and there are attackers.
    Attackers,
}

/// What goes wrong at the moment. The numbers are probabilities, for each call or envelope.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Faults {
    pub(crate) interruptions: f64,
    pub(crate) network_losses: f64,
    pub(crate) bad_mail: f64,
    pub(crate) drops_receipts: bool,
    pub(crate) servers: Conditions,
}

/// One installation of the application.
pub(crate) struct Install {
    pub(crate) user: User,
    pub(crate) address: Address,
    pub(crate) owner: Owner,
    pub(crate) preset: Preset,
    pub(crate) keys: Device,
    /// The installation that has the key of its account.
    pub(crate) primary: Id,
    pub(crate) messenger: Option<Arc<Messenger>>,
    pub(crate) folder: TempDir,
    pub(crate) secret: [u8; 32],
    pub(crate) link: Link,
    pub(crate) skew: SharedSkew,
    /// The dates of its messages may be wrong.
    pub(crate) had_wrong_clock: bool,
    pub(crate) mailbox: Vec<Vec<u8>>,
    /// When it has synced, and emptied its mailbox and its outbox, without a fault.
    pub(crate) online: Vec<TimestampMs>,
    pub(crate) off_until: TimestampMs,
    /// How many envelopes had been posted when it was installed, or returned after a logout.
    pub(crate) appeared: usize,
    pub(crate) has_returned: bool,
    pub(crate) logged_out: Option<TimestampMs>,
    pub(crate) removed: Option<TimestampMs>,
    pub(crate) has_leaked_key: bool,
    /// When the servers last failed it.
    pub(crate) last_failure: TimestampMs,
    /// Whether it has reached servers that lie or have no quorum.
    pub(crate) has_met_bad_servers: bool,
    /// How many requests its last call has made, unless that was interrupted.
    pub(crate) last_requests: usize,
    pub(crate) saved: Option<Saved>,
    pub(crate) restores: u32,
    pub(crate) memory: Memory,
    pub(crate) screen: Screen,
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum Owner {
    User,
    Thief,
    /// It has the false keys that lying servers show for its user.
    Impostor,
    UnknownSender,
}

/// An earlier state of a device.
pub(crate) struct Saved {
    pub(crate) folder: TempDir,
    pub(crate) secret: [u8; 32],
    pub(crate) backup: Vec<u8>,
    pub(crate) memory: Memory,
}

impl Install {
    /// Whether it is on its user's list and in its user's hands. The promises are made to these.
    pub(crate) fn is_honest(&self) -> bool {
        self.owner == Owner::User && self.is_current()
    }

    pub(crate) fn is_current(&self) -> bool {
        self.removed.is_none() && self.logged_out.is_none()
    }

    pub(crate) fn has_wrong_clock(&self) -> bool {
        *self.skew.lock() != Skew::None
    }

    pub(crate) fn is_compromised(&self) -> bool {
        self.owner == Owner::Thief || self.has_leaked_key
    }
}

impl World {
    pub(crate) async fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let scenario = match rng.random_range(0..100) {
            0..74 => Scenario::Defaults,
            74..80 => Scenario::MixedPresets,
            _ => Scenario::Attackers,
        };
        let has_log = rng.random_bool(if scenario == Scenario::Defaults { 0.1 } else { 0.5 });
        let log = if has_log { Log::Witnessed } else { Log::Absent };
        Self {
            quiet_user: rng.random_bool(0.4).then(|| *USERS.choose(&mut rng).unwrap()),
            rng,
            scenario,
            log,
            servers: Servers::start(log).await,
            cluster_backup: None,
            faults: Faults::default(),
            installs: Vec::new(),
            ledger: Ledger::default(),
            violations: RefCell::default(),
        }
    }

    pub(crate) fn now(&self) -> TimestampMs {
        self.servers.clock.now()
    }

    pub(crate) async fn pass(&self, time: Duration) {
        println!("  {} minutes pass", time.as_secs() / 60);
        self.servers.pass(time).await;
    }

    pub(crate) fn chance(&mut self, probability: f64) -> bool {
        self.rng.random_bool(probability)
    }

    pub(crate) fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        *choices.choose(&mut self.rng).unwrap()
    }

    pub(crate) fn name(&self, id: Id) -> String {
        format!("{}#{id}", self.installs[id].address)
    }

    pub(crate) fn user(&self, id: Id) -> User {
        self.installs[id].user
    }

    pub(crate) fn select(&self, condition: impl Fn(&Install) -> bool) -> Vec<Id> {
        (0..self.installs.len()).filter(|id| condition(&self.installs[*id])).collect()
    }

    pub(crate) fn honest(&self) -> Vec<Id> {
        self.select(Install::is_honest)
    }

    pub(crate) fn switched_on(&self) -> Vec<Id> {
        self.select(|install| install.is_honest() && install.off_until <= self.now())
    }

    pub(crate) fn devices_of(&self, user: &str) -> Vec<Id> {
        self.select(|install| install.user == user && install.is_honest())
    }

    pub(crate) fn violation(&self, id: Id, what: &str) {
        let violation = format!("{} {what}", self.name(id));
        println!("VIOLATION: {violation}");
        self.violations.borrow_mut().insert(violation);
    }
}

pub(crate) fn user_named(name: &str) -> User {
    USERS.into_iter().find(|user| *user == name).unwrap_or(UNKNOWN_SENDER)
}

/// A folder in memory where there is such a place, because a run commits thousands of times.
pub(crate) fn folder() -> TempDir {
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap()
}
