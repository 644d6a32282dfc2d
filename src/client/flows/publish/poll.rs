//! Lets an idle device make a single request, a *poll*, instead of the hourly maintenance.
//!
//! The device never acts on the response to a poll. If the response differs from the last status that two nodes have
//! shown, a full maintenance follows. No node is asked twice in a row, so a lying node can delay the maintenance by
//! only one poll.

use std::time::Duration;

use bytes::Bytes;
use oncekey_api::{device::Status, path};

use crate::{
    flows::{Client, polls::Idle},
    keystore::KeyStoreError,
    protocol::Method,
    transport::Response,
};

impl Client {
    /// Notes that a maintenance has left nothing to do.
    pub(crate) fn begin_polling(&self) {
        let now = self.now();
        let mut polls = self.polls.lock();
        let status = polls.maintained.take();
        polls.idle =
            status.map(|status| Idle { status, since: now, last_poll: now, asked: Vec::new() });
    }

    /// Returns the time until the signed prekey is due, or none if the device needs a full maintenance now.
    pub(crate) async fn poll(&self) -> Result<Option<Duration>, KeyStoreError> {
        let now = self.now();
        let idle = self.polls.lock().idle.take();
        let Some(idle) = idle.filter(|idle| idle.is_poll_enough(now)) else { return Ok(None) };
        self.drop_expired_secrets().await?;
        let state = self.state().await?;
        let due_in = self.due_in(state.current).await?;
        if due_in.is_zero() || state.pending.is_some() || state.seq != idle.status.seq {
            return Ok(None);
        }
        let Some(answer) = self.status_of_another_node(&idle.asked).await else { return Ok(None) };
        if !idle.is_unchanged(answer.reply) {
            return Ok(None);
        }
        let asked = Vec::from_iter(answer.attempts.responder().map(str::to_owned));
        self.polls.lock().idle = Some(Idle { last_poll: now, asked, ..idle });
        self.check_lists().await?;
        self.report_if_due().await;
        Ok(Some(due_in))
    }

    /// Returns `None` after an error. The full maintenance then runs into the same error and reports it.
    async fn status_of_another_node(&self, asked: &[String]) -> Option<Response<Status>> {
        let path = path::prekeys(self.user(), self.address().device());
        let call = self.signed_call(Method::Get, path, Bytes::new());
        match self.transport.call_others(&call, asked).await.ok()? {
            Some(answer) => Some(answer),
            None => self.transport.call(&call).await.ok(),
        }
    }
}
