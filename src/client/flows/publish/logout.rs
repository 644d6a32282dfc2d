//! Removes this device from the servers permanently.

use tokio::sync::MutexGuard;

use super::{WriteError, write::Intent};
use crate::flows::{
    Client,
    calls::{is_key_mismatch, is_unregistered},
};

impl Client {
    /// Removes the registration that belongs to this key store, if there is one. No other task can register the device again
    /// while the caller holds the returned lock.
    pub(crate) async fn unregister(&self) -> Result<MutexGuard<'_, ()>, WriteError> {
        let writing = self.lock_writes().await?;
        self.resend_pending().await?;
        if self.has_registration().await? {
            self.write(Intent::Remove).await?;
        }
        Ok(writing)
    }

    async fn has_registration(&self) -> Result<bool, WriteError> {
        if self.state().await?.registration.is_none() {
            return Ok(false);
        }
        let shown = match self.own_status().await {
            Err(WriteError::Replaced) => return Ok(false),
            Err(WriteError::Call(error)) if is_unregistered(&error) || is_key_mismatch(&error) => {
                return Ok(false);
            }
            shown => shown?,
        };
        // If the servers have later writes, a copy of this key store is in use, for example on the user's new phone.
        // That copy must stay registered.
        let has_moved = shown.server.seq > self.run_on_store(|store| store.written()).await?;
        Ok(!has_moved)
    }
}
