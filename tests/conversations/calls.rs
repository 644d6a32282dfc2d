//! Starts messengers, and runs their calls with the faults of the moment.

use std::{path::Path, sync::Arc, task::Poll, time::Duration};

use futures_util::future::{LocalBoxFuture, join};
use oncekey_client::{
    Address, Config, Error, Messenger, Preset, StoreKey, StoreSecret, config::PoolPlan,
    handshake::Export, internal::Device,
};
use oncekey_types::TimestampMs;
use rand::RngExt as _;

use crate::{
    clock::SharedSkew,
    ledger::{Id, Memory, Screen, User},
    servers::{Conditions, LieKind, Link, Loss, Outage},
    world::{Install, Owner, Scenario, World, folder},
};

const FIRST_SECRET: [u8; 32] = [1; 32];
pub(crate) const BACKUP_SECRET: [u8; 32] = [2; 32];

#[derive(Clone, Copy, Debug)]
enum Interruption {
    /// The future is dropped after it has waited so many times. With a restart, that is a crash
    /// between two transactions.
    DropAfter(usize),
    ConcurrentSync,
}

pub(crate) fn secret(bytes: &[u8; 32]) -> StoreSecret {
    StoreSecret::Key(StoreKey::from_bytes(bytes))
}

pub(crate) async fn export_of(messenger: &Messenger) -> Export {
    let backup = messenger.backup(secret(&BACKUP_SECRET)).await.unwrap();
    Export::from_bytes(&backup, &secret(&BACKUP_SECRET)).unwrap()
}

/// Takes the private keys out of a backup, so that the test can open every envelope.
pub(crate) async fn keys_of(messenger: &Messenger) -> Device {
    export_of(messenger).await.device
}

impl World {
    /// The preset with smaller pools, because making and checking prekeys would take most of the
    /// time.
    pub(crate) fn config(&self, preset: Preset, skew: &SharedSkew) -> Config {
        let skew = Arc::clone(skew);
        let clock = self.servers.clock;
        let config = preset.config();
        Config {
            pool: PoolPlan { watermark: 12, batch: 4, target: 16, ..config.pool },
            one_time_kem_prekeys: 2,
            tlog_policy: self.servers.tlog_policy(),
            clock: Box::new(move || skew.lock().apply(clock.now())),
            ..config
        }
    }

    pub(crate) async fn install(&mut self, user: User, device: u32, owner: Owner) -> Id {
        let id = self.installs.len();
        let is_careful =
            owner == Owner::User && self.scenario != Scenario::Defaults && self.chance(0.4);
        let preset = if is_careful { Preset::SecurityFirst } else { Preset::AvailabilityFirst };
        let address: Address = format!("{user}/{device}").parse().unwrap();
        println!("  {address}#{id} is installed by {owner:?} with {preset}");
        let folder = folder();
        let link = Link::new(&self.servers, user);
        let skew = SharedSkew::default();
        let mut config = self.config(preset, &skew);
        config.tlog_policy.take_if(|_| owner == Owner::Impostor);
        let messenger = open(folder.path(), &FIRST_SECRET, &link, &address, config).await;
        self.installs.push(Install {
            user,
            address,
            owner,
            preset,
            keys: keys_of(&messenger).await,
            primary: id,
            messenger: Some(messenger),
            folder,
            secret: FIRST_SECRET,
            link,
            skew,
            had_wrong_clock: false,
            mailbox: Vec::new(),
            online: Vec::new(),
            off_until: self.now(),
            appeared: self.ledger.envelopes.len(),
            has_returned: false,
            logged_out: None,
            removed: None,
            has_leaked_key: false,
            last_failure: TimestampMs(0),
            has_met_bad_servers: false,
            last_requests: 0,
            saved: None,
            restores: 0,
            memory: Memory::default(),
            screen: Screen::default(),
        });
        id
    }

    pub(crate) fn messenger(&self, id: Id) -> Arc<Messenger> {
        self.installs[id].messenger.clone().unwrap()
    }

    pub(crate) async fn restart(&mut self, id: Id) {
        println!("  {} restarts", self.name(id));
        let config = self.config(self.installs[id].preset, &self.installs[id].skew);
        let Install { messenger, folder, secret, link, address, .. } = &mut self.installs[id];
        *messenger = None;
        *messenger = Some(open(folder.path(), secret, link, address, config).await);
    }

    /// Makes one call. Returns `None` if it was dropped or has failed, which it may only do for a
    /// reason.
    pub(crate) async fn call<R>(
        &mut self,
        id: Id,
        what: &str,
        call: impl AsyncFn(&Messenger) -> Result<R, Error>,
    ) -> Option<R> {
        // An application may stop between any two calls.
        if self.installs[id].is_honest() && self.chance(self.faults.interruptions / 4.0) {
            self.restart(id).await;
        }

        let messenger = self.messenger(id);
        let mut result = None;
        let returned = &mut result;
        let call = Box::pin(async move {
            *returned = Some(call(&messenger).await?);
            Ok(())
        });
        Box::pin(self.run(id, what, call)).await;
        result
    }

    /// Makes a call, and repeats it without faults if it has failed, so that the ledger knows its
    /// outcome.
    pub(crate) async fn insist<R>(
        &mut self,
        id: Id,
        what: &str,
        call: impl AsyncFn(&Messenger) -> Result<R, Error>,
    ) -> Option<R> {
        let mut result = self.call(id, what, &call).await;
        let faults = std::mem::take(&mut self.faults);
        // The first repetition may find that the folder is a restored copy.
        for _ in 0..2 {
            if result.is_none() {
                self.pass(Duration::ZERO).await;
                result = self.call(id, what, &call).await;
            }
        }
        self.faults = faults;
        result
    }

    async fn run(&mut self, id: Id, what: &str, call: LocalBoxFuture<'_, Result<(), Error>>) {
        let conditions = self.choose_conditions(id);
        let interruption = self.choose_interruption(id);
        self.installs[id].link.set(conditions);
        let result = interrupt(&self.messenger(id), call, interruption).await;
        // The paused clock goes on only when the transactions and requests that the call has left
        // behind are done.
        tokio::time::sleep(Duration::from_millis(1)).await;
        let traffic = self.installs[id].link.take_traffic();
        let remarks = [
            (traffic.requests > 0).then(|| format!(", {} requests", traffic.requests)),
            traffic.lie.map(|lie| format!(", {:?}", lie.kind)),
            conditions.outage.map(|outage| format!(", {outage:?}")),
            conditions.loss.map(|loss| format!(", {loss:?}")),
            interruption.map(|interruption| format!(", {interruption:?}")),
        ];
        println!("  {} {what}{}", self.name(id), String::from_iter(remarks.into_iter().flatten()));
        self.check_traffic(id, conditions, &traffic);
        self.installs[id].last_requests = if interruption.is_none() { traffic.requests } else { 0 };
        match result {
            Some(Err(error)) => {
                println!("    fails: {error}");
                self.check_error(id, conditions, &error);
                if matches!(error, Error::RestoredCopy) && what != "recovers" {
                    self.recover(id).await;
                }
            }
            None if self.chance(0.5) => self.restart(id).await,
            None | Some(Ok(())) => {}
        }
    }

    fn recover(&mut self, id: Id) -> LocalBoxFuture<'_, Option<()>> {
        self.installs[id].memory.sessions.clear();
        Box::pin(self.call(id, "recovers", async |messenger| messenger.recover().await))
    }

    fn choose_conditions(&mut self, id: Id) -> Conditions {
        let after = self.rng.random_range(0..8);
        let loss =
            self.pick(&[Loss::RequestsAfter(after), Loss::ResponsesAfter(after), Loss::Uploads]);
        let loss = self.chance(self.faults.network_losses).then_some(loss);
        let install = &self.installs[id];
        match install.owner {
            Owner::Impostor => Conditions::lying(install.user, LieKind::FalseOwnAccount),
            Owner::UnknownSender => Conditions::default(),
            // The thief keeps the device from learning of its removal, so that it goes on reading
            // and writing.
            Owner::Thief if install.removed.is_some() => {
                Conditions { outage: Some(Outage::AllNodes), ..Conditions::default() }
            }
            Owner::Thief | Owner::User => Conditions { loss, ..self.faults.servers },
        }
    }

    fn choose_interruption(&mut self, id: Id) -> Option<Interruption> {
        // Most calls wait a few times, and some dozens of times.
        let most = 1 << self.rng.random_range(0..6);
        let dropped = Interruption::DropAfter(self.rng.random_range(0..most));
        let interruption = self.pick(&[dropped, dropped, dropped, Interruption::ConcurrentSync]);
        let is_interrupted =
            self.chance(self.faults.interruptions) && self.installs[id].is_honest();
        is_interrupted.then_some(interruption)
    }
}

async fn open(
    folder: &Path,
    key: &[u8; 32],
    link: &Link,
    address: &Address,
    config: Config,
) -> Arc<Messenger> {
    let opened = Messenger::open(folder, secret(key), link.transport(), address.clone(), config);
    let messenger = Box::pin(opened).await.unwrap();
    assert_eq!(messenger.address(), address);
    Arc::new(messenger)
}

async fn interrupt(
    messenger: &Messenger,
    mut call: LocalBoxFuture<'_, Result<(), Error>>,
    interruption: Option<Interruption>,
) -> Option<Result<(), Error>> {
    let mut waits = match interruption {
        None => return Some(call.await),
        Some(Interruption::ConcurrentSync) => {
            return Some(join(call, Box::pin(messenger.sync())).await.0);
        }
        Some(Interruption::DropAfter(waits)) => waits,
    };
    let polled = std::future::poll_fn(|context| match call.as_mut().poll(context) {
        Poll::Pending if waits > 0 => {
            waits -= 1;
            Poll::Pending
        }
        Poll::Pending => Poll::Ready(None),
        Poll::Ready(result) => Poll::Ready(Some(result)),
    });
    polled.await
}
