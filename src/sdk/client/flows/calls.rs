//! Helps to make requests, and interprets the refusals that they get.

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use oncekey_api::Code;
use oncekey_http::CallError;
use serde::Serialize;

/// The maximum number of users that are looked up concurrently. This is half of a node's default
/// limit on concurrent requests per caller.
pub(crate) const READS_MAX: usize = 32;

/// Runs `reads`, [`READS_MAX`] at a time, and returns their results in order.
pub(crate) async fn concurrently<F: Future>(reads: Vec<F>) -> Vec<F::Output> {
    stream::iter(reads).buffered(READS_MAX).collect().await
}

pub(super) fn json(body: &impl Serialize) -> Bytes {
    serde_json::to_vec(body).unwrap_or_default().into()
}

/// Whether the server does not know the device.
pub(super) fn is_unregistered(error: &CallError) -> bool {
    is_refused_with(error, &[Code::UnknownUser, Code::UnknownDevice])
}

/// Whether the server has refused the request's signature, because it has a different
/// authentication key for this device id, or none.
pub(super) fn is_key_mismatch(error: &CallError) -> bool {
    is_refused_with(error, &[Code::RequestSignatureInvalid])
}

pub(super) fn is_refused_with(error: &CallError, codes: &[Code]) -> bool {
    error.refusal().is_some_and(|problem| codes.contains(&problem.code))
}
