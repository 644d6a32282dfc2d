//! Keeps the payload of a first message from its commit until a call returns it.
//!
//! [`receive`](crate::Client::receive) commits on a blocking thread, which goes on when the future is dropped. After
//! the commit the message can never be decrypted again, so a payload that only the future held would be lost. The
//! thread leaves it here instead, and the first call for the same message that gets this far takes it.
//!
//! There is no limit, because to evict a payload is to lose a message. One stays only if the application drops a
//! future during the commit and never receives that message again.

use std::{collections::BTreeMap, sync::Arc};

use oncekey_x3dh::responder::Payload;
use parking_lot::Mutex;

/// The arguments of a call that receives. A replay is recognized by its keys alone, so it gets a payload only if all
/// these bytes are the ones that were decrypted.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FirstMessage {
    pub(super) bytes: Vec<u8>,
    pub(super) app_ad: Vec<u8>,
}

#[derive(Default)]
pub(super) struct Undelivered {
    /// Held from a commit until its payload is kept, so that a call that finds the commit finds the payload, too. It
    /// is a lock of its own because [`take`](Self::take) must not wait for the disk.
    committing: Mutex<()>,
    payloads: Mutex<BTreeMap<Arc<FirstMessage>, Payload>>,
}

impl Undelivered {
    /// Runs `commit`, and keeps the payload that it has released, if any.
    pub(super) fn keep<R, E>(
        &self,
        message: &Arc<FirstMessage>,
        commit: impl FnOnce() -> Result<(R, Option<Payload>), E>,
    ) -> Result<R, E> {
        let _committing = self.committing.lock();
        let (result, payload) = commit()?;
        if let Some(payload) = payload {
            self.payloads.lock().insert(Arc::clone(message), payload);
        }
        Ok(result)
    }

    pub(super) fn take(&self, message: &FirstMessage) -> Option<Payload> {
        self.payloads.lock().remove(message)
    }
}
