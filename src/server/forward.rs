//! Commits the writes of clients and operators, also when the leader is another node.
//!
//! A leader must not trust the node that has received a request: if it took ready-made commands, one compromised
//! node could write for any device. So that node forwards the request itself, with its token and signature, and the
//! leader derives the command from it. For that, every forwarded operation is two functions in `handlers`:
//!
//! | function | turns | runs on |
//! |---|---|---|
//! | such as `register_command` | a [`WriteRequest`] into a command | the receiving node, and again on the leader |
//! | such as `register_response` | the command's outcome into a response | the receiving node |
//!
//! The handler calls the first, then [`commit`], then the second. A leader on another node authenticates the request
//! again and calls only the first; see `routes::forwarded`. Changes of the membership and the beginning of a restore
//! are forwarded in the same way.
//!
//! A fetch is forwarded as a command, and the leader does not check its token again. Any user may fetch anybody's
//! bundles, so a compromised node can use up keys this way, but it cannot change them.

use axum::{
    body::Bytes,
    extract::{FromRequest, Request},
    http::{HeaderName, HeaderValue, Method, Uri, header, request::Parts},
};
use futures_util::future::{BoxFuture, FutureExt as _, TryFutureExt as _};
use oncekey_api::{Problem, bundle::Route, header as names};
use oncekey_raft::Committed;
use oncekey_state_machine::{command::Command, outcome::Outcome};
use oncekey_types::{NodeId, UserId};
use ring::digest::{Context, SHA256};
use serde::de::DeserializeOwned;

use crate::{
    app::App,
    http::{
        extract::{buffered, parse_json},
        reply::{Rejection, internal, to_refusal, unanswered},
    },
};

/// The headers that the leader needs to check a request. No others leave this node.
const HEADERS: [HeaderName; 8] = [
    header::AUTHORIZATION,
    header::CONTENT_TYPE,
    header::HOST,
    HeaderName::from_static(names::CONTENT_DIGEST),
    HeaderName::from_static(names::SIGNATURE_INPUT),
    HeaderName::from_static(names::SIGNATURE),
    HeaderName::from_static(names::CALLER),
    HeaderName::from_static(names::IDEMPOTENCY_KEY),
];

/// The request of a forwarded operation. It has been authenticated, and its body has been read.
pub(crate) struct WriteRequest {
    pub(crate) head: Parts,
    pub(crate) body: Bytes,
    /// The node that has forwarded the request; none on the node that has received it.
    pub(crate) forwarded_by: Option<NodeId>,
}

/// A client's write that has passed the cheap checks, but whose keys are not checked yet.
pub(crate) struct UncheckedWrite<'a> {
    /// The user whose shard commits the write.
    user: UserId,
    /// Checks the uploaded keys and yields the command. That can take hundreds of signature checks, which the leader
    /// could not rely on if another node made them. So only the leader awaits it, and any other node drops it.
    pub(crate) check: BoxFuture<'a, Result<Command, Problem>>,
}

impl<'a> UncheckedWrite<'a> {
    pub(crate) fn new(
        user: UserId,
        check: impl Future<Output = Result<Command, Problem>> + Send + 'a,
    ) -> Self {
        Self { user, check: check.boxed() }
    }
}

/// Commits `write` if this node leads its shard, and otherwise forwards `request`, from which it was made. Returns
/// where in the log the command is, and its outcome. If the state machine refuses the command, that is a problem, too.
pub(crate) async fn commit(
    app: &App,
    write: UncheckedWrite<'_>,
    request: &WriteRequest,
) -> Result<(Route, Outcome), Problem> {
    let command = write.check.map_err(to_refusal);
    let committed =
        app.node.write(&write.user, command, request.encode(), app.write_deadline()).await;
    let Committed { outcome, shard, index, leader, .. } =
        committed.map_err(|error| unanswered(&error))?;
    match outcome {
        Outcome::Refused(refusal) => Err(refusal.into()),
        outcome => Ok((app.route(shard, Some(leader), Some(index)), outcome)),
    }
}

impl<S: Sync> FromRequest<S> for WriteRequest {
    type Rejection = Rejection;

    async fn from_request(request: Request, _: &S) -> Result<Self, Rejection> {
        let (head, body) = request.into_parts();
        Ok(Self { head, body: buffered(body).await?, forwarded_by: None })
    }
}

impl WriteRequest {
    /// Returns what admission has attached to the request: its permission, or the budgets that pay for it. It is
    /// missing only if the table of operations declares a different `Access` from the one that the handler expects.
    pub(crate) fn extension<T: Clone + Send + Sync + 'static>(&self) -> Result<T, Problem> {
        self.head.extensions.get().cloned().ok_or_else(internal)
    }

    /// Parses the body, on another thread if it is long.
    pub(crate) async fn json<T: DeserializeOwned + Send + 'static>(
        &self,
        app: &App,
    ) -> Result<T, Problem> {
        let body = self.body.clone();
        app.json.run(body.len(), move || parse_json(&body)).await
    }

    /// The digest by which the state machine recognizes a write that is sent again:
    /// `SHA-256("oncekey write v1" ‖ lp(method) ‖ lp(path) ‖ body)`, where lp adds the length in front as
    /// two big-endian bytes.
    pub(crate) fn digest(&self) -> [u8; 32] {
        // Without the SHA extensions of the processor, ring is twice as fast as `sha2`.
        let mut hash = Context::new(&SHA256);
        hash.update(b"oncekey write v1");
        for part in [self.head.method.as_str(), self.head.uri.path()] {
            // A head is shorter than 64 KiB.
            hash.update(&u16::try_from(part.len()).unwrap_or(u16::MAX).to_be_bytes());
            hash.update(part.as_bytes());
        }
        hash.update(&self.body);
        let mut digest = [0; 32];
        digest.copy_from_slice(hash.finish().as_ref());
        digest
    }

    /// Encodes the request for the leader: the method, the target, the name and the value of each header, and the
    /// body, each after its length in four big-endian bytes.
    pub(crate) fn encode(&self) -> Bytes {
        let target = self.head.uri.to_string();
        let names = HEADERS;
        let mut parts = vec![self.head.method.as_str().as_bytes(), target.as_bytes()];
        for name in &names {
            for value in self.head.headers.get_all(name) {
                parts.extend([name.as_str().as_bytes(), value.as_bytes()]);
            }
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

/// Reverses [`WriteRequest::encode`], and returns the head and the body; none if the bytes are damaged.
pub(crate) fn decode(bytes: &Bytes) -> Option<(Parts, Bytes)> {
    let mut parts = Vec::new();
    let mut rest = bytes.clone();
    while !rest.is_empty() {
        let length = u32::from_be_bytes(rest.get(..4)?.try_into().ok()?);
        let end = usize::try_from(length).ok()?.checked_add(4)?;
        parts.push(rest.get(4..end).map(|part| rest.slice_ref(part))?);
        rest = rest.slice(end..);
    }
    let [method, target, headers @ .., body] = &*parts else { return None };
    let (mut head, ()) = Request::new(()).into_parts();
    head.method = Method::from_bytes(method).ok()?;
    head.uri = Uri::from_maybe_shared(target.clone()).ok()?;
    let (pairs, []) = headers.as_chunks::<2>() else { return None };
    for [name, value] in pairs {
        let value = HeaderValue::from_maybe_shared(value.clone()).ok()?;
        head.headers.try_append(HeaderName::from_bytes(name).ok()?, value).ok()?;
    }
    Some((head, body.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_forwarded_with_its_credentials_and_no_other_headers() {
        let request = Request::builder()
            .method("PUT")
            .uri("/v1/users/b%C3%B6b/devices/7?seq=9")
            .header("host", "a.example")
            .header("signature", "one")
            .header("signature", "two")
            .header("cookie", "nobody's business");
        let (head, ()) = request.body(()).unwrap().into_parts();
        let body = Bytes::from_static(b"{\"a\":1}");
        let encoded = WriteRequest { head: head.clone(), body, forwarded_by: None }.encode();

        let (decoded, body) = decode(&encoded).unwrap();
        assert_eq!((&decoded.method, &decoded.uri), (&head.method, &head.uri));
        let signatures: Vec<_> = decoded.headers.get_all("signature").iter().collect();
        assert_eq!(signatures, ["one", "two"], "the leader must see that a header is repeated");
        assert_eq!(decoded.headers["host"], "a.example");
        assert!(!decoded.headers.contains_key("cookie"));
        assert_eq!(&*body, b"{\"a\":1}");
        for length in 0..encoded.len() {
            // Cut between two parts, a header is taken for the body.
            let cut = decode(&encoded.slice(..length));
            assert!(cut.is_none_or(|(cut, _)| cut.headers.len() <= decoded.headers.len()));
        }
    }

    #[test]
    fn a_request_with_more_headers_than_a_map_can_hold_is_refused() {
        let headers = (0..40_000).flat_map(|number| [format!("h{number}"), String::new()]);
        let parts = ["PUT", "/"].map(str::to_owned).into_iter().chain(headers);
        let mut bytes = Vec::new();
        for part in parts.chain(["body".to_owned()]) {
            bytes.extend(u32::try_from(part.len()).unwrap().to_be_bytes());
            bytes.extend(part.as_bytes());
        }
        assert!(decode(&bytes.into()).is_none());
    }
}
