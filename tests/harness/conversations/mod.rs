//! Conversations of messengers while the key servers have faults. The simulation and chaos share
//! this workload.
//!
//! One group of three new users after the other goes through the same steps. Each message must be
//! shown exactly once on each device that it is for, at the latest soon after the faults have
//! ended. A device must report what the users have done, and nothing else, since the servers are
//! honest.

mod dates;
mod ledger;

use std::{fmt::Display, path::PathBuf, time::Duration};

use anyhow::{Result, ensure};
use futures_util::future::{BoxFuture, try_join_all};
use oncekey_client::{Cancellation, Config, Error, Item, http::HttpTransport};
use oncekey_local::app::{App, Mailboxes};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::time::{Instant, sleep};

pub use self::ledger::Violation;
use self::{
    dates::DateChecked,
    ledger::{Expected, Ledger, SECOND_DEVICE},
};
use crate::history::{
    Recorder,
    record::{CONVERSATION_FINISHED, MESSAGE_DEFERRED, MESSAGE_SENT, MESSAGE_SHOWN},
};

const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// A user waits up to this long before a message. Otherwise it would always follow a call that has
/// just succeeded, and would seldom meet a fault.
const THINK_MAX_MS: u64 = 1_500;
const LIFETIME: Duration = Duration::from_millis(200);

/// The positions of the devices in a group.
const ALICE: usize = 0;
const BOB: usize = 1;
const CAROL: usize = 2;
const BOBS_SECOND: usize = 3;

/// What differs between the simulation and chaos.
pub trait Environment: Send + Sync {
    /// Returns the transport of a new device of `user`.
    fn nodes(&self, user: &str, rng: &mut StdRng) -> Result<HttpTransport>;
    fn config(&self) -> Config;
    /// Whether the current group is the last one.
    fn is_ending(&self) -> bool;
    /// How long a step may take from now on. There is no limit until all faults are repaired.
    fn step_limit(&self) -> Option<Duration>;
}

pub struct Conversations {
    pub environment: Box<dyn Environment>,
    /// The key stores are created below this folder.
    pub folder: PathBuf,
    pub recorder: Recorder,
    pub seed: u64,
}

impl Conversations {
    /// Registers the first group, so that even a short run has first contacts during its faults.
    /// Returns the rest of the work.
    pub async fn start(self) -> Result<BoxFuture<'static, Result<()>>> {
        let mut group = Group {
            rng: StdRng::seed_from_u64(self.seed),
            setup: self,
            number: 0,
            devices: Vec::new(),
            mailboxes: Mailboxes::default(),
            ledger: Ledger::default(),
        };
        Box::pin(group.replace_users()).await?;
        Ok(Box::pin(async move {
            loop {
                group.converse().await?;
                if group.setup.environment.is_ending() {
                    return Ok(());
                }
                group.replace_users().await?;
            }
        }))
    }
}

struct Group {
    setup: Conversations,
    rng: StdRng,
    number: usize,
    devices: Vec<App>,
    mailboxes: Mailboxes,
    ledger: Ledger,
}

impl Group {
    async fn replace_users(&mut self) -> Result<()> {
        self.number += 1;
        self.devices.clear();
        for name in ["alice", "bob", "carol"] {
            self.install(&format!("{name}-of-group-{}", self.number), 1).await?;
        }
        self.sync_all().await
    }

    async fn converse(&mut self) -> Result<()> {
        self.send(ALICE, &[BOB], "an identified first contact").await?;
        let code = self.retry(|| self.devices[BOB].messenger.contact_code()).await?;
        let bob = self.devices[BOB].user.as_str();
        self.retry(|| self.devices[CAROL].messenger.add_contact(bob, &code)).await?;
        self.send(CAROL, &[BOB], "a first contact by code").await?;
        self.deliver_all().await?;
        self.send(BOB, &[ALICE, CAROL], "a reply").await?;
        self.deliver_all().await?;

        self.pair_second_device().await?;
        self.send(BOBS_SECOND, &[ALICE, CAROL], "a message from the second device").await?;
        // After this, all users know of the second device, so it must get every later message.
        self.deliver_all().await?;
        self.send(ALICE, &[BOB, CAROL], "a reply and a first contact").await?;
        self.send(CAROL, &[BOB, ALICE], "a first contact that crosses another").await?;
        self.deliver_all().await?;

        self.cancel_and_let_expire().await?;
        self.log_out_second_device().await?;
        self.forget_carol().await?;
        self.send(ALICE, &[BOB, CAROL], "a message after a logout, and to a forgotten user")
            .await?;
        self.deliver_all().await?;

        // A sync checks again what a device has accepted during a fault, which must raise no alarm
        // either.
        self.sync_all().await?;
        self.exchange().await?;
        self.setup.recorder.event(CONVERSATION_FINISHED, None, format!("group {}", self.number));
        Ok(())
    }

    async fn install(&mut self, user: &str, device: u32) -> Result<()> {
        let Conversations { environment, folder, .. } = &self.setup;
        let nodes = environment.nodes(user, &mut self.rng)?;
        let nodes = DateChecked { nodes, clock: environment.config().clock };
        let config = environment.config();
        self.devices.push(App::create(folder, &self.mailboxes, user, device, nodes, config).await?);
        Ok(())
    }

    async fn pair_second_device(&mut self) -> Result<()> {
        let user = self.devices[BOB].user.to_string();
        self.install(&user, SECOND_DEVICE.0).await?;
        self.ledger.paired_user = Some(user);
        let second = &self.devices[BOBS_SECOND].messenger;
        let code = second.pairing_code().await?;
        self.retry(|| self.devices[BOB].messenger.add_device(&code)).await?;
        let mut retries = Retries::default();
        while let Err(error) = second.sync().await {
            // A replica that is behind does not list the device yet.
            if !matches!(error, Error::NotPaired) {
                ensure_outage(&error)?;
            }
            retries.pause(&self.setup, error).await?;
        }
        self.exchange().await
    }

    /// Carol writes two messages that nobody may see, because no outbox returns them in time.
    async fn cancel_and_let_expire(&mut self) -> Result<()> {
        let carol = &self.devices[CAROL].messenger;
        let to = [self.devices[BOB].user.to_string()];
        self.retry(|| carol.send("cancelled", &to, "a cancelled message")).await?;
        let cancellation = carol.cancel("cancelled").await?;
        ensure!(
            cancellation == Cancellation::NeverSent,
            Violation(format!("{} has sent a message without an outbox", carol.address()))
        );
        self.retry(|| carol.send_with_lifetime("late", &to, "an expired message", LIFETIME))
            .await?;
        sleep(2 * LIFETIME).await;
        self.expect(CAROL, Expected::Expiry { id: "late".into() });
        self.sync_until_reported().await
    }

    async fn log_out_second_device(&mut self) -> Result<()> {
        self.retry(|| self.devices[BOBS_SECOND].messenger.log_out()).await?;
        self.devices.remove(BOBS_SECOND).flush_outbox().await?;
        for device in [ALICE, BOB, CAROL] {
            self.expect(device, Expected::Logout);
        }
        self.sync_until_reported().await
    }

    /// Alice's next message to Carol is a first contact again.
    async fn forget_carol(&mut self) -> Result<()> {
        self.devices[ALICE].messenger.forget(self.devices[CAROL].user.as_str()).await?;
        self.expect(CAROL, Expected::NewSession { user: self.devices[ALICE].user.to_string() });
        Ok(())
    }

    fn expect(&mut self, device: usize, item: Expected) {
        self.ledger.expect(self.devices[device].messenger.address().to_string(), item);
    }

    /// Sends a message from one device to the users of other devices.
    async fn send(&mut self, from: usize, to: &[usize], body: &str) -> Result<()> {
        sleep(Duration::from_millis(self.rng.random_range(0..=THINK_MAX_MS))).await;
        let sender = &self.devices[from];
        let address = sender.messenger.address();
        let users: Vec<_> = to.iter().map(|place| self.devices[*place].user.to_string()).collect();
        for App { user, messenger, .. } in &self.devices {
            let gets_copy = *user == sender.user && messenger.address() != address;
            if gets_copy || users.contains(&user.to_string()) {
                let message = Expected::Message { from: address.to_string(), body: body.into() };
                self.ledger.expect(messenger.address().to_string(), message);
            }
        }
        let unsent = self.retry(|| sender.messenger.send(body, &users, body)).await?;
        self.setup.recorder.event(MESSAGE_SENT, None, format!("{address}: {body}"));
        if let Some(recipient) = unsent.first() {
            self.setup.recorder.event(MESSAGE_DEFERRED, None, recipient.to_string());
        }
        Ok(())
    }

    async fn deliver_all(&mut self) -> Result<()> {
        let mut retries = Retries::default();
        loop {
            self.exchange().await?;
            let Some((device, item)) = self.ledger.first_missing() else { return Ok(()) };
            retries.pause(&self.setup, format!("{device} has not shown {item:?}")).await?;
        }
    }

    /// Waits for reports that the servers have to confirm. After an outage, only a sync asks them
    /// again.
    async fn sync_until_reported(&mut self) -> Result<()> {
        let mut retries = Retries::default();
        loop {
            self.exchange().await?;
            let Some((device, item)) = self.ledger.first_missing() else { return Ok(()) };
            retries.pause(&self.setup, format!("{device} has not reported {item:?}")).await?;
            self.sync_all().await?;
        }
    }

    /// Carries all envelopes, some of them twice, and checks all inboxes.
    async fn exchange(&mut self) -> Result<()> {
        let carried = try_join_all(self.devices.iter().map(App::flush_outbox)).await?;
        for envelope in carried.concat() {
            if self.rng.random_ratio(1, 3) {
                self.mailboxes.put(envelope);
            }
        }
        try_join_all(self.devices.iter().map(App::receive_mailbox)).await?;
        for device in &self.devices {
            let address = device.messenger.address().to_string();
            for item in device.take_inbox().await? {
                self.ledger.check(&address, &item)?;
                if let Item::Message(_) = item {
                    self.setup.recorder.event(MESSAGE_SHOWN, None, format!("{address}: {item}"));
                }
            }
        }
        Ok(())
    }

    async fn sync_all(&self) -> Result<()> {
        let mut syncs = Vec::new();
        for device in &self.devices {
            syncs.push(self.retry(|| device.messenger.sync()));
        }
        try_join_all(syncs).await.map(drop)
    }

    /// Repeats a call of a messenger while it fails because of an outage.
    async fn retry<R, F>(&self, call: impl Fn() -> F) -> Result<R>
    where
        F: Future<Output = Result<R, Error>>,
    {
        let mut retries = Retries::default();
        loop {
            let error = match Box::pin(call()).await {
                Ok(result) => return Ok(result),
                Err(error) => error,
            };
            ensure_outage(&error)?;
            retries.pause(&self.setup, error).await?;
        }
    }
}

/// Any other error, such as "the folder is an old copy", would tell a user to repair a device that
/// is intact.
fn ensure_outage(error: &Error) -> Result<()> {
    // Nodes with a wrong clock refuse a device's signatures, which counts as final although the
    // fault ends.
    let is_outage =
        error.is_retryable() || matches!(error, Error::Servers { .. } | Error::ClockSkew);
    ensure!(is_outage, Violation(format!("a messenger raises a false alarm: {error}")));
    Ok(())
}

/// The retries of one step.
#[derive(Default)]
struct Retries {
    deadline: Option<Instant>,
}

impl Retries {
    /// Waits before the next attempt, or fails with the `obstacle` if the step has had enough time
    /// without faults.
    async fn pause(&mut self, setup: &Conversations, obstacle: impl Display) -> Result<()> {
        if let Some(limit) = setup.environment.step_limit() {
            let deadline = *self.deadline.get_or_insert(Instant::now() + limit);
            ensure!(Instant::now() < deadline, "{limit:?} after the last fault, {obstacle}");
        }
        sleep(RETRY_PAUSE).await;
        Ok(())
    }
}
