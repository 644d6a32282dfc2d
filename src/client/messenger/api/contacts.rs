//! Asks the servers about users, without a name where that is possible.

use std::time::Duration;

use oncekey_api::Code;
use oncekey_types::{AccessKey, DeviceId, UserId};

use super::Messenger;
use crate::{
    check::CheckedUser,
    flows::{ListError, READS_MAX, at_once},
    keystore::queues::{Contact, NextAccessKey, PeerDevice},
    messenger::{
        Error, Received,
        steps::{Checked, Kind, Verdict},
    },
    platform::{Instant, timeout},
    protocol::Reason,
    transport::{Credentials, Transport},
};

/// How long a message waits for a check if it can go without, so that the key servers cannot hold up a running
/// conversation. It is longer than one attempt of the transport, which thus learns to avoid a node that hangs.
const MESSAGE_WAIT_MAX: Duration = Duration::from_secs(6);

/// A way to ask about a user.
enum Attempt {
    Key(AccessKey),
    /// With the key in a held envelope, whose sender is not known to be the user's.
    Offered(AccessKey, Box<PeerDevice>),
    Name,
}

impl<T: Transport> Messenger<T> {
    /// Checks users. With `is_hurried`, a message is waiting. If the servers then hang for a whole batch, they are not asked
    /// about the other users, because each batch would wait as long.
    pub(super) async fn check_all(&self, users: &[UserId], is_hurried: bool) -> Result<(), Error> {
        let (first, others) = users.split_at(users.len().min(READS_MAX));
        let started = Instant::now();
        self.check_each(first, is_hurried).await?;
        let is_slow = is_hurried && !others.is_empty() && started.elapsed() >= MESSAGE_WAIT_MAX;
        if !is_slow || !self.are_unavailable(first.to_vec()).await? {
            return self.check_each(others, is_hurried).await;
        }
        for user in others {
            let (began, outcome) = (self.client.now(), Err(Reason::Unavailable));
            let checked = Checked { began, accepted: None, offered_by: None, outcome };
            self.step_for(user, |step, user| step.record_check(user, checked)).await?;
            self.process_held(user).await?;
        }
        Ok(())
    }

    async fn check_each(&self, users: &[UserId], is_hurried: bool) -> Result<(), Error> {
        let checks =
            at_once(users.iter().map(|user| self.check_with(user, is_hurried)).collect()).await;
        checks.into_iter().try_for_each(|checked| checked.map(drop))
    }

    async fn are_unavailable(&self, users: Vec<UserId>) -> Result<bool, Error> {
        self.step(move |step| {
            users.iter().try_fold(true, |all, user| {
                let failure = step.tx.contact(user)?.failure;
                Ok(all && failure.is_some_and(|it| it.reason == Reason::Unavailable))
            })
        })
        .await
    }

    pub(super) async fn check(&self, user: &UserId) -> Result<(), Error> {
        self.check_with(user, false).await.map(drop)
    }

    /// Reads a user's devices, and then the envelopes that are held for the user. Returns what has become of these. It
    /// fails only if the key store does: what is wrong with the servers is stored, and is the reason that messages wait.
    pub(super) async fn check_with(
        &self,
        user: &UserId,
        is_hurried: bool,
    ) -> Result<Vec<(i64, Received)>, Error> {
        let asked = user.clone();
        let known = self.steps(move |local, store| {
            local.transact(store, |step| {
                Ok((
                    step.trust(&asked)?,
                    local.held_access_key(step, &asked)?,
                    step.awaits_contacts()?,
                ))
            })
        });
        let (trust, held, awaits_contacts) = known.await?;
        let mut attempts = attempts(&trust.contact, held);
        if user == self.me() {
            attempts = vec![Attempt::Name];
        } else if awaits_contacts {
            attempts.retain(|attempt| !matches!(attempt, Attempt::Name));
        }
        let (began, outcome) = (self.client.now(), Err(Reason::Unavailable));
        let mut checked = Checked { began, accepted: None, offered_by: None, outcome };
        // Once a list is pinned, another account key is a question for the user.
        let account = trust.contact.account.filter(|_| trust.list.is_none());
        if awaits_contacts && attempts.is_empty() {
            checked.outcome = Err(Reason::AwaitingOwnDevice);
        } else if is_hurried && trust.of_user(Kind::Payload).is_ok() {
            let asking = self.ask(user, account, attempts, &mut checked);
            timeout(MESSAGE_WAIT_MAX, asking).await.unwrap_or(Ok(()))?;
        } else {
            self.ask(user, account, attempts, &mut checked).await?;
        }
        let is_answered = checked.outcome.is_ok();
        self.step_for(user, move |step, user| {
            step.record_check(user, checked)?;
            if step.trust(user)?.summary() != trust.summary() {
                step.tx.wake_held(user, step.now)?;
            }
            Ok(())
        })
        .await?;
        let outcomes = self.process_held(user).await?;
        if user == self.me() && is_answered {
            self.update_own_keys().await?;
        }
        Ok(outcomes)
    }

    /// Makes the `attempts` in turn, until the servers do not refuse the access key.
    async fn ask(
        &self,
        user: &UserId,
        account: Option<[u8; 32]>,
        attempts: Vec<Attempt>,
        checked: &mut Checked,
    ) -> Result<(), Error> {
        for attempt in attempts {
            let (key, offered_by) = match attempt {
                Attempt::Key(key) => (Some(key), None),
                Attempt::Offered(key, by) => (Some(key), Some(*by)),
                Attempt::Name => (None, None),
            };
            let credentials = key.map_or(Credentials::Token, Credentials::AccessKey);
            let read = Box::pin(self.client.read_user_as(user, credentials, account)).await;
            let accepted = key.filter(|_| !matches!(read, Err(ListError::Call(_))));
            *checked =
                Checked { accepted, offered_by, outcome: outcome_of(read)?, began: checked.began };
            if checked.outcome != Err(Reason::AccessKeyRefused) {
                return Ok(());
            }
        }
        checked.outcome = Err(Reason::AccessKeyRefused);
        Ok(())
    }

    /// Reads, refuses or keeps the envelopes that are held for `user`.
    pub(super) async fn process_held(&self, user: &UserId) -> Result<Vec<(i64, Received)>, Error> {
        let user = user.clone();
        let verdicts = self.steps(move |local, store| local.process_held(store, &user)).await?;
        Ok(verdicts
            .into_iter()
            .map(|(number, verdict)| (number, self.count_failure(&verdict)))
            .collect())
    }

    /// Counts a failed handshake for the device's report, and returns the outcome for the application.
    pub(super) fn count_failure(&self, verdict: &Verdict) -> Received {
        let Verdict::Done(received, failure) = verdict else {
            return Received::Held(Reason::Unavailable);
        };
        failure.iter().for_each(|failure| self.client.count(*failure));
        *received
    }

    /// Does what a change of the own user's access key or device list demands. An outage only postpones that.
    pub(super) async fn update_own_keys(&self) -> Result<(), Error> {
        match timeout(MESSAGE_WAIT_MAX, Box::pin(self.agree_on_access_key())).await {
            Ok(Err(Error::Store(error))) => return Err(error.into()),
            Ok(Err(error)) => {
                tracing::debug!(%error, "the own access key was not compared with the servers'")
            }
            Ok(Ok(())) | Err(_) => {}
        }
        self.step(|step| step.announce_devices()).await
    }

    /// Makes this device and the servers agree on the user's access key, as far as this device can.
    pub(super) async fn agree_on_access_key(&self) -> Result<(), Error> {
        let _agreeing = self.access_key_lock.lock().await;
        let shown = self.client.access_key_on_servers().await.map_err(Error::of_write)?;
        let version = shown.map_or(0, |shown| shown.version);
        let is_shown =
            |key: &AccessKey| shown.is_some_and(|shown| shown.hash == key.hash_for(self.me()));
        let (mut own, is_only) =
            self.step(|step| Ok((step.tx.own_state()?, step.is_only_device()?))).await?;
        let known = own.next.iter().map(|next| next.key).chain(own.access_key).find(is_shown);
        // A cluster that was restored from a backup has an older key, or none.
        let lost = own.access_key.filter(|_| version < own.version);
        let is_first = shown.is_none() && self.client.device.account().is_some();
        let is_replacing = own.next.as_ref().is_some_and(|next| next.is_made_here);
        if known.or(lost).is_none() && !is_replacing && (is_only || is_first) {
            own = self
                .step(|step| step.make_access_key(&[]).and_then(|()| step.tx.own_state()))
                .await?;
        }
        let made = own.next.filter(|next| next.is_made_here && known != Some(next.key));
        let (key, version) = match (made, known, lost) {
            (Some(next), ..) => {
                self.put_access_key(next.key, version.max(own.version).saturating_add(1)).await?
            }
            (None, Some(key), _) => (key, version),
            (None, None, Some(key)) => {
                // It is announced like a new key, because a device that has missed it would wait for ever.
                let next = NextAccessKey { key, is_made_here: true, version: own.version };
                self.step(|step| step.tx.update_own_state(|own| own.next = Some(next))).await?;
                self.put_access_key(key, own.version).await?
            }
            (None, None, None) => {
                return self
                    .step(|step| step.tx.update_own_state(|own| own.is_current = false))
                    .await;
            }
        };
        self.step(move |step| step.confirm_access_key(key, version)).await
    }

    async fn put_access_key(
        &self,
        key: AccessKey,
        version: u64,
    ) -> Result<(AccessKey, u64), Error> {
        self.client.put_access_key(&key, version).await.map_err(Error::of_call)?;
        Ok((key, version))
    }
}

/// The ways to ask about a contact, the best first. The name is among them only if the application has chosen it.
fn attempts(contact: &Contact, held: Option<(AccessKey, PeerDevice)>) -> Vec<Attempt> {
    let keys =
        Vec::from_iter(contact.access_key.into_iter().chain(contact.other_keys.iter().copied()));
    let held = held
        .filter(|(key, _)| !keys.contains(key))
        .map(|(key, by)| Attempt::Offered(key, Box::new(by)));
    let name = (contact.access_key.is_none() && contact.is_by_name).then_some(Attempt::Name);
    keys.into_iter().map(Attempt::Key).chain(held).chain(name).collect()
}

/// The listed devices that are registered and whether a quorum says so, or why the answer is of no use.
pub(super) fn outcome_of(
    read: Result<CheckedUser, ListError>,
) -> Result<Result<(Vec<DeviceId>, bool), Reason>, Error> {
    Ok(match read {
        Ok(user) => user.registered().ok_or(Reason::Unconfirmed),
        Err(ListError::Store(error)) => return Err(error.into()),
        Err(ListError::Call(error)) => match error.refusal().map(|problem| problem.code) {
            Some(Code::UnknownUser | Code::MalformedPath) => Ok((Vec::new(), true)),
            Some(Code::AccessKeyInvalid) => Err(Reason::AccessKeyRefused),
            _ => {
                tracing::warn!(%error, "the devices of a user could not be read");
                Err(Reason::Unavailable)
            }
        },
        Err(error) => {
            tracing::warn!(%error, "the devices that the servers show for a user are refused");
            Err(Reason::Unconfirmed)
        }
    })
}
