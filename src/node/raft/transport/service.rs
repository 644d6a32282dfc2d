//! The interface between connections and the handlers of their requests.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt as _, ready};
use oncekey_types::NodeId;
use serde::Serialize;

use crate::{
    cluster::member::{Incarnation, Member},
    transport::wire::{self, Request},
};

/// Resolves to an encoded reply.
pub(crate) type PendingReply = BoxFuture<'static, Bytes>;

pub(crate) trait Service: Send + Sync + 'static {
    /// Answers a member. What happens before the first await happens in the order of the requests.
    fn answer(self: Arc<Self>, from: NodeId, request: RawRequest) -> PendingReply;

    /// Answers a node that need not be a member. The connection closes after the reply.
    fn answer_non_member(
        self: Arc<Self>,
        from: UnverifiedNode,
        request: RawRequest,
    ) -> PendingReply;
}

/// A node that need not be a member. Its addresses have not been verified.
pub(crate) struct UnverifiedNode {
    pub(crate) node: NodeId,
    /// Whether a certificate has authenticated its id.
    pub(crate) is_authenticated: bool,
    pub(crate) incarnation: Incarnation,
    pub(crate) member: Member,
}

/// A request before it is decoded.
pub(crate) struct RawRequest {
    pub(crate) kind: u8,
    pub(crate) body: Bytes,
}

impl RawRequest {
    /// Decodes the request, which is an `R`, and encodes the reply of `answer` or its reason to
    /// refuse.
    pub(crate) fn answer<R, F>(self, answer: impl FnOnce(R) -> F) -> PendingReply
    where
        R: Request,
        F: Future<Output = Result<R::Reply, String>> + Send + 'static,
    {
        match wire::decode(&self.body) {
            Ok(request) => answer(request).map(move |reply| encode(R::KIND, &reply)).boxed(),
            Err(error) => refuse(&error.to_string()),
        }
    }
}

pub(crate) fn refuse(reason: &str) -> PendingReply {
    ready(wire::refusal(reason)).boxed()
}

/// Encodes a reply. One that is too large is replaced by a refusal, so that only its request fails,
/// and not the whole connection.
fn encode(kind: u8, reply: &impl Serialize) -> Bytes {
    wire::encode(reply).unwrap_or_else(|error| {
        let reason = format!("the reply {error}");
        tracing::error!(kind, reason, "cannot answer a request of another node");
        wire::refusal(&reason)
    })
}
