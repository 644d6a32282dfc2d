//! Asks two nodes at once, and more until two give the same answer.
//!
//! As long as a device can reach two honest nodes, a third node cannot deceive it. A write goes to two nodes as well,
//! because one could acknowledge it and drop it. Writes are idempotent, so it is applied only once.
//!
//! Two nodes that collude can deceive a device, and so can the only node that it can reach. But a write
//! that only one of several nodes acknowledges counts as unknown, so it is sent again later.

use std::{
    future::ready,
    pin::{Pin, pin},
};

use bytes::Bytes;
use futures_util::{
    StreamExt as _,
    future::{Either, FusedFuture as _, MaybeDone, maybe_done, select},
    stream,
};
use oncekey_api::{Code, path, user::User};
use serde::{Serialize, de::DeserializeOwned};

use super::Client;
use crate::{
    protocol::Method,
    transport::{Call, CallError, Credentials, Response},
    trust::Lookup,
};

/// The maximum number of users that are looked up concurrently. By default, a node serves one caller twice as many
/// requests at once.
pub(crate) const READS_MAX: usize = 32;

/// The answer that the client uses after it has asked several nodes.
pub(super) struct BestAnswer<V> {
    pub(super) value: V,
    /// Two nodes agree, or there is only one.
    pub(super) is_agreed: bool,
    /// If no two agree: the other answers, and the refusal of a single node.
    pub(super) dissent: Vec<Result<V, Code>>,
}

impl Client {
    /// A request that this device signs.
    pub(super) fn signed_call(&self, method: Method, path: String, body: Bytes) -> Call {
        // Sign with the uncorrected clock, so that the servers refuse the request and the user learns of a wrong date.
        let credentials = Credentials::Signature(self.device.signer((self.config.clock)()));
        Call::new(method, path, body, self.user(), credentials)
    }

    /// A request that reads this device's own user.
    pub(super) fn own_user_call(&self) -> Call {
        Call::new(
            Method::Get,
            path::user(self.user()),
            Bytes::new(),
            self.user(),
            Credentials::Token,
        )
    }

    /// Asks until two nodes agree. If no two do, the answer with the highest `rank` counts, and among equals the
    /// last. `view` extracts the relevant part of an answer or a refusal.
    pub(super) async fn ask_two<R, V, K: Ord>(
        &self,
        call: &Call,
        view: impl Fn(Result<R, CallError>) -> Result<V, CallError> + Send,
        rank: impl Fn(&V) -> K + Send,
        is_same: impl Fn(&V, &V) -> bool + Send,
    ) -> Result<BestAnswer<V>, CallError>
    where
        R: DeserializeOwned + Send,
        V: Send,
    {
        self.ask_two_async(call, move |answer| ready(view(answer)), rank, is_same).await
    }

    /// Like [`ask_two`](Self::ask_two), but `view` may wait, as for the key store.
    pub(super) async fn ask_two_async<R, V, K: Ord, F>(
        &self,
        call: &Call,
        view: impl Fn(Result<R, CallError>) -> F + Send,
        rank: impl Fn(&V) -> K + Send,
        is_same: impl Fn(&V, &V) -> bool + Send,
    ) -> Result<BestAnswer<V>, CallError>
    where
        R: DeserializeOwned + Send,
        V: Send,
        F: Future<Output = Result<V, CallError>> + Send,
    {
        // The transport has asked a second node about a refusal.
        let confirmed = |value| BestAnswer { value, is_agreed: true, dissent: Vec::new() };
        // To save a round trip, the second request starts at once, to any node but the one that gets the first.
        let expected = Vec::from_iter(self.transport.first_node(call));
        let mut beside = pin!(maybe_done(async {
            if expected.is_empty() {
                Ok(None)
            } else {
                self.transport.call_others::<R>(call, &expected).await
            }
        }));
        let first = match select(pin!(self.transport.call::<R>(call)), beside.as_mut()).await {
            Either::Left((first, _)) => first,
            Either::Right(((), first)) => first.await,
        };
        let mut answer = match first {
            Ok(answer) => answer,
            Err(error) => return view(Err(error)).await.map(confirmed),
        };
        let mut asked = Vec::new();
        let mut values: Vec<V> = Vec::new();
        let mut refusal = None;
        let is_only_node = loop {
            asked.extend(answer.attempts.responder().map(str::to_owned));
            let value = view(Ok(answer.reply)).await?;
            if values.iter().any(|other| is_same(other, &value)) {
                return Ok(confirmed(value));
            }
            values.push(value);
            let next = match take_second(beside.as_mut(), &expected, &asked).await {
                Some(next) => next,
                None => self.transport.call_others(call, &asked).await,
            };
            answer = match next {
                Ok(Some(next)) => next,
                Ok(None) => break asked.len() == 1,
                Err(error) if error.is_refused_by_two_nodes() => {
                    return view(Err(error)).await.map(confirmed);
                }
                // The only node that acknowledged the write may have dropped it. A device that knows only two
                // nodes is exempt, because one of them may be down for a long time.
                Err(
                    CallError::Unavailable { failure, attempts }
                    | CallError::Unknown { failure, attempts },
                ) if values.len() == 1 && call.is_write() && attempts.nodes() > 1 => {
                    return Err(CallError::Unknown { failure, attempts });
                }
                Err(error) => {
                    refusal = error.refusal().map(|problem| problem.code);
                    break false;
                }
            };
        };
        let best = (0..values.len()).max_by_key(|index| rank(&values[*index])).unwrap_or(0);
        let value = values.swap_remove(best);
        let dissent = values.into_iter().map(Ok).chain(refusal.map(Err)).collect();
        Ok(BestAnswer { value, is_agreed: is_only_node, dissent })
    }

    /// Sends a write until two nodes acknowledge it with the same reply.
    pub(super) async fn send<R>(&self, call: &Call) -> Result<R, CallError>
    where
        R: DeserializeOwned + PartialEq + Send,
    {
        Ok(self.ask_two(call, |answer| answer, |_| false, R::eq).await?.value)
    }
}

/// Takes the result of the request that ran `beside` the first one, and was sent to any node but the `expected` one.
/// Returns `None` if that result is not an independent second opinion, given that the nodes in `asked` have answered.
/// The caller must then ask again.
async fn take_second<R, F: Future<Output = Result<Option<Response<R>>, CallError>>>(
    mut beside: Pin<&mut MaybeDone<F>>,
    expected: &[String],
    asked: &[String],
) -> Option<F::Output> {
    // Nodes that failed before the first one answered may be back.
    let has_ended = beside.is_terminated();
    if !has_ended {
        beside.as_mut().await;
    }
    beside.take_output().filter(|second| match second {
        Ok(second) => second.as_ref().is_some_and(|answer| is_of_another(answer, asked)),
        Err(_) => !has_ended && asked == expected,
    })
}

/// Whether `answer` is from none of the nodes that were `asked`. After a failure, two calls may end at the same node.
fn is_of_another<R>(answer: &Response<R>, asked: &[String]) -> bool {
    answer.attempts.responder().is_some_and(|node| asked.iter().all(|other| other != node))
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
    Call::new(method, path, body, lookup.user(), credentials)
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
