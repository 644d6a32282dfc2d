//! Who may reach this user: the access key, and blocks.

use super::{Messenger, messenger::users};
use crate::{
    messenger::{Error, steps::Action},
    protocol::Reason,
    transport::Patience,
    trust::Decision,
};

impl Messenger {
    /// Rotates this user's access key, which invalidates the old contact codes. Empty the outbox next: it gives the new
    /// key to the user's other devices and to everybody whom this user has written to, except the users in `exclude`.
    /// Writing to one of these again gives them the key.
    ///
    /// This stops anonymous requests, not messages; [`block`](Self::block) does both. After an error, the next
    /// [`sync`](Self::sync) finishes the rotation.
    ///
    /// On a new device, this also stops waiting for the contacts from the user's other devices, and the device makes
    /// identified lookups for those that it lacks. The call fails with [`Reason::AwaitingOwnDevice`] if nothing at all
    /// has arrived from the first device; then pair the device again.
    pub async fn rotate_access_key(&self, exclude: &[impl AsRef<str>]) -> Result<(), Error> {
        let excluded = users(exclude)?;
        self.ensure_paired().await?;
        self.transaction(move |step| {
            for user in &excluded {
                step.decide(user, Decision::Exclude)?;
            }
            step.tx.update_own_state(|own| own.partial_snapshot = None)?;
            step.generate_access_key()
        })
        .await?;
        self.agree_on_access_key().await
    }

    /// Blocks a user on all of this user's devices, until [`unblock`](Self::unblock). Empty the outbox next.
    /// Once the user is [forgotten](Self::forget), this device no longer passes the block on to a newly paired one.
    ///
    /// The user's envelopes are dropped without a report, the user gets no messages and no receipts, and the access key is
    /// [rotated](Self::rotate_access_key), which invalidates the old contact codes. Like anybody with an account, the
    /// user can still fetch this user's public keys with a token.
    ///
    /// # Errors
    ///
    /// [`Error::OwnUser`] and [`Reason::AwaitingOwnDevice`]. After [`Error::Servers`] on a device that is registered, the user
    /// is blocked, and the next [`sync`](Self::sync) rotates the key.
    pub async fn block(&self, user: &str) -> Result<(), Error> {
        let user = self.other_user(user)?;
        self.ensure_paired().await?;
        if self.transaction(|step| step.awaits_contacts()).await? {
            // The new key would go only to the contacts that this device knows so far.
            return Err(Error::KeysUnavailable(Reason::AwaitingOwnDevice));
        }
        self.transaction_for(&user, |step, user| {
            if !step.tx.trust(user)?.is_blocked() {
                step.generate_access_key()?;
            }
            step.decide(user, Decision::Block)
        })
        .await?;
        self.process_held(&user).await?;
        self.agree_on_access_key().await
    }

    /// Lifts a [block](Self::block). Empty the outbox next: if this user has written to the other one before, it gives
    /// them the access key again. Messages that their devices are still retransmitting will then arrive. Makes no
    /// network request.
    pub async fn unblock(&self, user: &str) -> Result<(), Error> {
        self.transaction_for(&self.other_user(user)?, |step, user| {
            let outcome = step.decide(user, Decision::Unblock)?;
            if outcome.record.has_access() {
                step.notify(std::slice::from_ref(user))?;
            }
            Ok(())
        })
        .await
    }

    /// If another device has just sent a new access key, checks it against the servers.
    pub(super) async fn adopt_next_access_key(&self) -> Result<(), Error> {
        if self.transaction(|step| step.tx.own_state()).await?.next.is_some() {
            self.try_to_agree_on_access_key().await?;
        }
        Ok(())
    }

    /// Like [`agree_on_access_key`](Self::agree_on_access_key), but an outage only postpones it.
    pub(super) async fn try_to_agree_on_access_key(&self) -> Result<(), Error> {
        match self.with_patience(Patience::Brief, Box::pin(self.agree_on_access_key())).await {
            Some(Err(Error::Store(error))) => return Err(error.into()),
            Some(Err(error)) => {
                tracing::debug!(%error, "the access key was not compared with the servers'")
            }
            Some(Ok(())) | None => {}
        }
        Ok(())
    }

    /// Makes this device and the servers agree on the user's access key. If the servers have a key from another device,
    /// this may only record that the device must wait for that key.
    pub(super) async fn agree_on_access_key(&self) -> Result<(), Error> {
        let _guard = self.access_key_lock.lock().await;
        let on_servers = self.client.access_key_on_servers().await.map_err(Error::from_write)?;
        let (key, version) = loop {
            match self.transaction(move |step| step.plan_access_key(on_servers)).await? {
                Action::Generate => self.transaction(|step| step.generate_access_key()).await?,
                Action::Upload(key, version) => break (key, version),
                Action::Reupload(key, version) => {
                    // The key is announced like a new one, because a device that has missed it would otherwise wait
                    // forever.
                    self.transaction(move |step| step.stage_access_key(key)).await?;
                    break (key, version);
                }
                Action::Confirm(key, version) => {
                    return self
                        .transaction(move |step| step.confirm_access_key(key, version))
                        .await;
                }
                Action::Wait => {
                    return self
                        .transaction(|step| step.tx.update_own_state(|own| own.is_current = false))
                        .await;
                }
            }
        };
        self.client.put_access_key(&key, version).await.map_err(Error::from_call)?;
        self.transaction(move |step| step.confirm_access_key(key, version)).await
    }
}
