//! Gets the messages that are due into the outbox: checks their recipients, fetches bundles, and encrypts.

use oncekey_api::Code;
use oncekey_types::UserId;

use super::Messenger;
use crate::{
    flows::{CheckedBundle, FetchError, FetchOptions, ListError, at_once},
    messenger::{
        Error,
        steps::{Kind, Wanted},
    },
    protocol::Reason,
    transport::{CallError, Transport},
};

/// Who wants the messages to go.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Urgency {
    /// The user has just written, so the servers are asked even if they have failed a moment ago.
    Now,
    Routine,
}

impl<T: Transport> Messenger<T> {
    /// Looks at the held envelopes that are due, and puts into the outbox what is due and the replies that are owed.
    pub(super) async fn deliver_due(&self) -> Result<(), Error> {
        // The call that has changed the device list may have failed before it could tell the contacts.
        let held = self
            .step(|step| {
                step.announce_devices().and_then(|()| step.tx.users_with_held_due(step.now))
            })
            .await?;
        self.check_all(&held, true).await?;
        let users = self.step(|step| step.tx.users_to_serve(step.now)).await?;
        if users.is_empty() {
            return Ok(());
        }
        self.deliver(users.clone(), Urgency::Routine).await?;
        self.step(move |step| users.iter().try_for_each(|user| step.reply(user))).await
    }

    pub(super) async fn deliver(&self, users: Vec<UserId>, urgency: Urgency) -> Result<(), Error> {
        let asked = users.clone();
        let stale = self.step(move |step| {
            let mut stale = Vec::new();
            for user in asked {
                let trust = step.trust(&user)?;
                let is_stuck = urgency == Urgency::Now && trust.of_user(Kind::Payload).is_err();
                let is_due = trust.is_stale() || step.tx.awaits_keys(&user, step.now)?;
                stale.extend((is_stuck || is_due && !trust.is_paused()).then_some(user));
            }
            Ok(stale)
        });
        self.check_all(&stale.await?, true).await?;

        let wanted = self.step(move |step| {
            let wanted =
                users.into_iter().map(|user| Ok(step.dispatch(&user, None)?.map(|it| (user, it))));
            wanted.filter_map(Result::transpose).collect::<Result<Vec<_>, _>>()
        });
        let wanted = wanted.await?;
        if wanted.is_empty() {
            return Ok(());
        }
        // Each user gets a request of its own: one for many would show that they belong together.
        let fetched =
            at_once(wanted.iter().map(|(user, wanted)| self.fetch(user, wanted)).collect()).await;
        let fetched = fetched.into_iter().collect::<Result<Vec<_>, _>>()?;
        self.step(move |step| {
            wanted
                .iter()
                .zip(fetched)
                .try_for_each(|((user, _), fetched)| step.start_sessions(user, fetched))
        })
        .await
    }

    async fn fetch(
        &self,
        user: &UserId,
        (key, devices): &Wanted,
    ) -> Result<Result<Vec<CheckedBundle>, Reason>, Error> {
        let (devices, idempotency_key) = (Some(devices.clone()), Some(key.clone()));
        let error = match self
            .client
            .fetch(user, &FetchOptions { devices, idempotency_key, require_opk: false })
            .await
        {
            Ok(fetched) => {
                let bundles = fetched.bundles.into_iter().filter_map(|it| {
                    it.bundle
                        .inspect_err(|error| tracing::warn!(%error, "a bundle is refused"))
                        .ok()
                });
                return Ok(Ok(bundles.collect()));
            }
            Err(error) => error,
        };
        tracing::warn!(%error, "the bundles of a user could not be fetched");
        Ok(Err(match error {
            FetchError::Store(error)
            | FetchError::DeviceList { error: ListError::Store(error), .. } => {
                return Err(error.into());
            }
            FetchError::Call { error, .. }
            | FetchError::DeviceList { error: ListError::Call(error), .. } => reason_of(&error),
            FetchError::DeviceList { .. } | FetchError::OtherAnswer => Reason::Unconfirmed,
            FetchError::Refused { .. } | FetchError::Users { .. } | FetchError::DevicesRemoved => {
                Reason::NoKeys
            }
        }))
    }
}

fn reason_of(error: &CallError) -> Reason {
    match error.refusal().map(|problem| problem.code) {
        Some(Code::AccessKeyInvalid) => Reason::AccessKeyRefused,
        Some(code) if !matches!(code.status(), 401 | 403) => Reason::NoKeys,
        _ => Reason::Unavailable,
    }
}
