//! Rotates this user's access key, and compares it with the servers'.

use oncekey_http::Patience;

use super::Messenger;
use crate::messenger::Error;

impl Messenger {
    /// Rotates this user's access key. Empty the outbox next: it gives the new key to the user's
    /// other devices, and to everybody whom the user has written to or added and has not blocked.
    ///
    /// Whoever has only the old key, or an old contact code, can no longer fetch this user's keys
    /// anonymously. They can still write; only [`block`](Self::block) stops that.
    ///
    /// # Errors
    ///
    /// Those of [`sync`](Self::sync). If the device is registered, the next `sync` finishes the
    /// rotation.
    pub async fn rotate_access_key(&self) -> Result<(), Error> {
        self.ensure_published().await?;
        self.transaction(|step| step.generate_access_key()).await?;
        self.agree_on_access_key().await
    }

    /// Rotates the access key if the servers have a later one that this device lacks. The device
    /// that made that key may have lost it in a restore, and then no contact code would ever work.
    pub(super) async fn replace_outdated_access_key(&self) -> Result<(), Error> {
        if !self.is_access_key_outdated().await? {
            return Ok(());
        }
        let comparison = self.with_patience(Patience::Brief, Box::pin(self.agree_on_access_key()));
        let is_compared = matches!(comparison.await, Some(Ok(())));
        if is_compared && self.is_access_key_outdated().await? {
            self.transaction(|step| step.generate_access_key()).await?;
            self.try_to_agree_on_access_key().await?;
        }
        Ok(())
    }

    async fn is_access_key_outdated(&self) -> Result<bool, Error> {
        let own = self.transaction(|step| step.tx.own_state()).await?;
        Ok(!own.is_current)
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

    /// Makes this device and the servers agree on the user's access key, unless the servers have
    /// one that another device has yet to send.
    pub(super) async fn agree_on_access_key(&self) -> Result<(), Error> {
        let _guard = self.access_key_lock.lock().await;
        let on_servers = self.publisher.access_key_on_servers().await.map_err(Error::from_write)?;
        let upload = self.transaction(move |step| step.compare_access_key(on_servers)).await?;
        let Some(upload) = upload else { return Ok(()) };

        self.publisher
            .put_access_key(&upload.key, upload.version)
            .await
            .map_err(Error::from_call)?;
        self.transaction(move |step| step.confirm_access_key(upload)).await
    }
}
