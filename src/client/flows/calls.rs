//! Builds the requests of a client, and interprets the refusals that they get.

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use oncekey_api::{Code, device::Status, path, user::User};
use oncekey_types::PreKeyKind;
use serde::Serialize;

use super::Client;
use crate::{
    protocol::Method,
    transport::{Call, CallError, Credentials},
    trust::Lookup,
};

/// The maximum number of users that are looked up concurrently. By default, a node serves one caller twice as many
/// requests at once.
pub(crate) const READS_MAX: usize = 32;

impl Client {
    /// A request that this device signs.
    pub(super) fn signed_call(&self, method: Method, path: String, body: Bytes) -> Call {
        // Sign with the uncorrected clock, so that the servers refuse the request and the user learns of a wrong date.
        let credentials = Credentials::Signature(self.device.signer((self.config.clock)()));
        Call::new(method, path, body, credentials)
    }

    /// Reads this device's own user. The answer is neither checked nor pinned, and may come from a
    /// node without a quorum.
    pub(super) async fn get_own_user(&self) -> Result<User, CallError> {
        let user = self.user();
        let call = Call::new(Method::Get, path::user(user), Bytes::new(), Credentials::Token);
        Ok(self.transport.call(&call).await?.reply)
    }

    /// Reads the status of this device, with its pool of this `kind`. The read is linearizable.
    pub(super) async fn get_status(&self, kind: PreKeyKind) -> Result<Status, CallError> {
        let mut path = path::prekeys(self.user(), self.address().device());
        // The servers assume the default kind if the query names none.
        if kind != PreKeyKind::default() {
            path = format!("{path}?kind={kind}");
        }

        let call = self.signed_call(Method::Get, path, Bytes::new());
        Ok(self.transport.call(&call).await?.reply)
    }
}

/// Runs `reads`, [`READS_MAX`] at a time, and returns their results in order.
pub(crate) async fn concurrently<F: Future>(reads: Vec<F>) -> Vec<F::Output> {
    stream::iter(reads).buffered(READS_MAX).collect().await
}

pub(super) fn json(body: &impl Serialize) -> Bytes {
    serde_json::to_vec(body).unwrap_or_default().into()
}

/// A request about another user, which is anonymous or identified as that user's trust record says.
pub(super) fn call_about(lookup: &Lookup, method: Method, path: String, body: Bytes) -> Call {
    let credentials = lookup.access_key().map_or(Credentials::Token, Credentials::AccessKey);
    Call::new(method, path, body, credentials)
}

/// The user in an answer; none when no device of it is registered.
pub(super) fn registered_user(answer: Result<User, CallError>) -> Result<Option<User>, CallError> {
    match answer {
        Err(error) if is_unregistered(&error) => Ok(None),
        answer => answer.map(Some),
    }
}

/// Whether the server does not know the device.
pub(super) fn is_unregistered(error: &CallError) -> bool {
    is_refused_with(error, &[Code::UnknownUser, Code::UnknownDevice])
}

/// Whether the server knows a different key under this device id, or none.
pub(super) fn is_key_mismatch(error: &CallError) -> bool {
    is_refused_with(error, &[Code::RequestSignatureInvalid])
}

pub(super) fn is_refused_with(error: &CallError, codes: &[Code]) -> bool {
    error.refusal().is_some_and(|problem| codes.contains(&problem.code))
}
