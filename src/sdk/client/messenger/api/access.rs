//! Compares this user's access key with the key on the servers, and uploads a new key if necessary.
//! `steps::access_key` has the rules.

use oncekey_http::Patience;

use super::Messenger;
use crate::{keystore::queues::OwnAccessKey, messenger::Error};

impl Messenger {
    /// Rotates the access key if the servers have a newer key that this device lacks.
    ///
    /// A contact code needs the current key, and we cannot wait for another device to send it. The
    /// device that generated the key may have been restored from an older backup, and then no
    /// device has it.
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

    /// Like [`agree_on_access_key`](Self::agree_on_access_key), but waits only briefly, and ignores
    /// failures of the servers. A later sync compares the keys again.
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

    /// Compares this device's access key with the hash on the servers, and uploads the key if the
    /// servers lack it. If the servers have a key from another device, which has not reached us
    /// yet, our key is only marked as outdated.
    pub(super) async fn agree_on_access_key(&self) -> Result<(), Error> {
        let _guard = self.access_key_lock.lock().await;
        let on_servers = if self.transaction(|step| step.needs_access_key_on_servers()).await? {
            self.publisher.access_key_on_servers().await.map_err(Error::from_write)?
        } else {
            None
        };

        let upload = self.transaction(move |step| step.compare_access_key(on_servers)).await?;
        let Some(upload) = upload else { return Ok(()) };

        let time = self.publisher.put_access_key(&upload, on_servers).await;
        let confirmed = OwnAccessKey { key: upload, version: time.map_err(Error::from_write)?.0 };
        self.transaction(move |step| step.confirm_access_key(confirmed)).await
    }
}
