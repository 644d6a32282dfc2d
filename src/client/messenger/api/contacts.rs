//! Asks the servers about users, without a name where that is possible.

use std::time::Duration;

use oncekey_api::Code;
use oncekey_types::{AccessKey, DeviceId, UserId};

use super::Messenger;
use crate::{
    check::CheckedUser,
    flows::{ListError, at_once},
    keystore::queues::NextAccessKey,
    messenger::{
        Error, Received,
        steps::{Checked, Needs, Verdict},
    },
    protocol::Reason,
    transport::{Credentials, Transport},
};

/// How long a message waits for a check if it can go without. The key servers must not hold up a running conversation.
const ROUTINE_CHECK_TIMEOUT: Duration = Duration::from_secs(3);

impl<T: Transport> Messenger<T> {
    pub(super) async fn check_all(&self, users: &[UserId]) -> Result<(), Error> {
        let checks = at_once(users.iter().map(|user| self.check(user)).collect()).await;
        checks.into_iter().try_for_each(|checked| checked.map(drop))
    }

    /// Reads a user's devices, and then the envelopes that are held for the user. Returns what has become of these. It
    /// fails only if the key store does: what is wrong with the servers is stored, and is the reason that messages wait.
    pub(super) async fn check(&self, user: &UserId) -> Result<Vec<(i64, Received)>, Error> {
        let (trust, awaits_contacts) = self
            .step_for(user, |step, user| Ok((step.trust(user)?, step.awaits_contacts()?)))
            .await?;
        let contact = &trust.contact;
        let mut credentials =
            Vec::from_iter(contact.offered.into_iter().chain(contact.access_key).map(Some));
        if user == self.me() {
            credentials = vec![None];
        } else if contact.access_key.is_none() && contact.is_by_name && !awaits_contacts {
            credentials.push(None);
        }
        let (began, outcome) = (self.client.now(), Err(Reason::Unavailable));
        let mut checked = Checked { began, accepted: None, refused: Vec::new(), outcome };
        if awaits_contacts && credentials.is_empty() {
            checked.outcome = Err(Reason::AwaitingOwnDevice);
        } else if trust.of_user(Needs::Secrecy).is_ok() {
            let asking = self.ask(user, credentials, &mut checked);
            tokio::time::timeout(ROUTINE_CHECK_TIMEOUT, asking).await.unwrap_or(Ok(()))?;
        } else {
            self.ask(user, credentials, &mut checked).await?;
        }
        let is_answered = checked.outcome.is_ok();
        self.step_for(user, |step, user| step.record_check(user, checked)).await?;
        let settled = self.settle(user).await?;
        if user == self.me() && is_answered {
            self.follow_own_user().await?;
        }
        Ok(settled)
    }

    /// Tries each access key until the servers accept one. None stands for this device's name.
    async fn ask(
        &self,
        user: &UserId,
        keys: Vec<Option<AccessKey>>,
        checked: &mut Checked,
    ) -> Result<(), Error> {
        for key in keys {
            let credentials = key.map_or(Credentials::Token, Credentials::AccessKey);
            let read = self.client.read_user_as(user, credentials, None).await;
            checked.accepted = key.filter(|_| !matches!(read, Err(ListError::Call(_))));
            match outcome_of(read)? {
                Err(Reason::AccessKeyRefused) => checked.refused.extend(key),
                outcome => {
                    checked.outcome = outcome;
                    return Ok(());
                }
            }
        }
        checked.outcome = Err(Reason::AccessKeyRefused);
        Ok(())
    }

    /// Reads, refuses or keeps the envelopes that are held for `user`.
    pub(super) async fn settle(&self, user: &UserId) -> Result<Vec<(i64, Received)>, Error> {
        let user = user.clone();
        let verdicts = self.steps(move |local, store| local.settle(store, &user)).await?;
        Ok(verdicts.into_iter().map(|(number, verdict)| (number, self.counted(&verdict))).collect())
    }

    /// What to tell the application. A failed handshake is counted for the device's report.
    pub(super) fn counted(&self, verdict: &Verdict) -> Received {
        let Verdict::Done(received, failure) = verdict else {
            return Received::Held(Reason::Unavailable);
        };
        failure.iter().for_each(|failure| self.client.count(*failure));
        *received
    }

    /// Does what a change of the own user's access key or device list demands. An outage only postpones that.
    pub(super) async fn follow_own_user(&self) -> Result<(), Error> {
        match tokio::time::timeout(ROUTINE_CHECK_TIMEOUT, self.agree_on_access_key()).await {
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
            (Some(next), ..) => self.put_access_key(next.key, version.max(own.version) + 1).await?,
            (None, Some(key), _) => (key, version),
            (None, None, Some(key)) => {
                // It is announced like a new key, because a device that has missed it would wait for ever.
                let next = NextAccessKey { key, is_made_here: true };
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
