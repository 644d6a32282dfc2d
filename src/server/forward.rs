//! Commits clients' writes and operators' changes of the membership. When the leader is another node, it gets the
//! client's or operator's own request.
//!
//! The leader must not trust the node that received the request, so it derives the command itself, with the
//! same routes and the same checks of tokens and signatures; see [`relay`](crate::routes::leader). A node can forge
//! neither a write of a device or user nor an order of an operator. Uploaded keys are checked only there.
//! Fetches need no permission of the user and are forwarded without the request.
//!
//! The request is kept in a task-local, so handlers need not pass it on.

use std::sync::{Arc, OnceLock};

use axum::{
    body::{Body, Bytes},
    extract::Request,
    http::{HeaderMap, HeaderName, HeaderValue, Method, Uri, header, request::Parts},
    response::{IntoResponse as _, Response},
};
use futures_util::future::TryFutureExt as _;
use oncekey_api::{Problem, bundle::Route, header as names};
use oncekey_raft::{Committed, environment::MembershipChange};
use oncekey_state_machine::{
    command::{Command, Restore},
    outcome::Outcome,
};
use oncekey_types::{NodeId, ShardId, UserId};
use tokio::time::Instant;

use crate::{
    app::App,
    http::{
        extract::buffered,
        reply::{Rejection, internal},
    },
    routes::operations::Handler,
};

tokio::task_local! {
    /// The request that this task serves.
    static ORIGINAL: Original;
}

const HEADERS: [HeaderName; 7] = [
    header::AUTHORIZATION,
    header::CONTENT_TYPE,
    header::HOST,
    HeaderName::from_static(names::CONTENT_DIGEST),
    HeaderName::from_static(names::SIGNATURE_INPUT),
    HeaderName::from_static(names::SIGNATURE),
    HeaderName::from_static(names::CALLER),
];

struct Original {
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
    forwarded: Option<Forwarded>,
}

/// Marks a request that another node forwarded. Its handler commits nothing, but puts what it would commit into
/// `change`, for [`relay`](crate::routes::leader).
#[derive(Clone)]
pub(crate) struct Forwarded {
    pub(crate) by: NodeId,
    pub(crate) change: Arc<OnceLock<Change>>,
}

#[derive(Debug)]
pub(crate) enum Change {
    Write(Box<Command>),
    Membership(MembershipChange),
}

/// Calls `handler`, and keeps the request for [`commit`] and [`change_membership`].
pub(crate) async fn keep(handler: Handler, request: Request, app: Arc<App>) -> Response {
    let (head, body) = request.into_parts();
    let body = match buffered(body).await {
        Ok(body) => body,
        Err(problem) => return Rejection(problem).into_response(),
    };
    let original = Original::of(&head, body.clone());
    ORIGINAL.scope(original, handler(Request::from_parts(head, body.into()), app)).await
}

/// Commits the write that `derive` gets from the request, and says where in the log it is.
pub(crate) async fn commit(
    app: &App,
    user: &UserId,
    derive: impl Future<Output = Result<Command, Problem>> + Send,
) -> Result<(Route, Outcome), Rejection> {
    if let Some(forwarded) = forwarded() {
        return Err(forwarded.keep(Change::Write(derive.await?.into())).into());
    }
    let derive = derive.map_err(|problem| serde_json::to_vec(&problem).unwrap_or_default().into());
    let committed = app.node.write(user, derive, request()?, app.write_deadline()).await?;
    let Committed { outcome, shard, index, leader, .. } = committed;
    match outcome {
        Outcome::Refused(refusal) => Err(refusal.into()),
        outcome => Ok((app.route(shard, Some(leader), Some(index)), outcome)),
    }
}

pub(crate) async fn change_membership(
    app: &App,
    change: MembershipChange,
    deadline: Instant,
) -> Result<(), Rejection> {
    if let Some(forwarded) = forwarded() {
        return Err(forwarded.keep(Change::Membership(change)).into());
    }
    Ok(app.node.change_membership(change, request()?, deadline).await?)
}

/// Begins a restore of `shard`. The later steps need no request: only a shard that is being restored takes
/// them.
pub(crate) async fn begin_restore(
    app: &App,
    shard: ShardId,
    begin: Restore,
) -> Result<Outcome, Rejection> {
    if let Some(forwarded) = forwarded() {
        return Err(forwarded.keep(Change::Write(Command::Restore(begin).into())).into());
    }
    Ok(app.node.restore(shard, begin, Some(request()?), app.write_deadline()).await?)
}

/// The node that forwarded the request of this task, if one did.
pub(crate) fn forwarded_by() -> Option<NodeId> {
    forwarded().map(|forwarded| forwarded.by)
}

fn forwarded() -> Option<Forwarded> {
    ORIGINAL.try_with(|original| original.forwarded.clone()).ok().flatten()
}

/// The request of this task, for the leader.
fn request() -> Result<Bytes, Problem> {
    ORIGINAL.try_with(Original::encode).map_err(|_| internal())
}

impl Forwarded {
    /// Keeps the `change`, and returns an error that ends the handler. The relay ignores it.
    fn keep(&self, change: Change) -> Problem {
        // A request has one change.
        let _ = self.change.set(change);
        internal()
    }
}

impl Original {
    fn of(head: &Parts, body: Bytes) -> Self {
        let mut headers = HeaderMap::new();
        for name in HEADERS {
            for value in head.headers.get_all(&name) {
                headers.append(name.clone(), value.clone());
            }
        }
        let (method, uri) = (head.method.clone(), head.uri.clone());
        Self { method, uri, headers, body, forwarded: head.extensions.get().cloned() }
    }

    /// Method, target, name and value of each header, and the body, each after its length.
    fn encode(&self) -> Bytes {
        let target = self.uri.to_string();
        let mut parts = vec![self.method.as_str().as_bytes(), target.as_bytes()];
        for (name, value) in &self.headers {
            parts.extend([name.as_str().as_bytes(), value.as_bytes()]);
        }
        parts.push(&self.body);
        let mut bytes = Vec::with_capacity(parts.iter().map(|part| part.len() + 4).sum());
        for part in parts {
            bytes.extend(u32::try_from(part.len()).unwrap_or(u32::MAX).to_be_bytes());
            bytes.extend(part);
        }
        bytes.into()
    }
}

/// A forwarded request; none when it is damaged.
pub(crate) fn decode(bytes: &Bytes) -> Option<Request> {
    let mut parts = Vec::new();
    let mut rest = bytes.clone();
    while !rest.is_empty() {
        let length = u32::from_be_bytes(rest.get(..4)?.try_into().ok()?);
        let end = usize::try_from(length).ok()?.checked_add(4)?;
        parts.push(rest.get(4..end).map(|part| rest.slice_ref(part))?);
        rest = rest.slice(end..);
    }
    let [method, target, headers @ .., body] = &*parts else { return None };
    let mut request = Request::new(Body::from(body.clone()));
    *request.method_mut() = Method::from_bytes(method).ok()?;
    *request.uri_mut() = Uri::from_maybe_shared(target.clone()).ok()?;
    let (pairs, []) = headers.as_chunks::<2>() else { return None };
    for [name, value] in pairs {
        let value = HeaderValue::from_maybe_shared(value.clone()).ok()?;
        request.headers_mut().append(HeaderName::from_bytes(name).ok()?, value);
    }
    Some(request)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_request_is_forwarded_with_its_credentials_and_no_other_headers() {
        let request = Request::builder()
            .method("PUT")
            .uri("/v1/users/b%C3%B6b/devices/7?seq=9")
            .header("host", "a.example")
            .header("signature", "one")
            .header("signature", "two")
            .header("cookie", "nobody's business");
        let (head, ()) = request.body(()).unwrap().into_parts();
        let encoded = Original::of(&head, Bytes::from_static(b"{\"a\":1}")).encode();

        let (decoded, body) = decode(&encoded).unwrap().into_parts();
        assert_eq!((&decoded.method, &decoded.uri), (&head.method, &head.uri));
        let signatures: Vec<_> = decoded.headers.get_all("signature").iter().collect();
        assert_eq!(signatures, ["one", "two"], "the leader must see that a header is repeated");
        assert_eq!(decoded.headers["host"], "a.example");
        assert!(!decoded.headers.contains_key("cookie"));
        assert_eq!(&*buffered(body).await.unwrap(), b"{\"a\":1}");
        for length in 0..encoded.len() {
            // Cut between two parts, a header is taken for the body.
            let cut = decode(&encoded.slice(..length));
            assert!(cut.is_none_or(|cut| cut.headers().len() <= decoded.headers.len()));
        }
    }
}
