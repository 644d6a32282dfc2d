//! The leader's side of a forwarded write: checks the request again, and derives its command.
//!
//! The node that has forwarded the request may be compromised, so none of its checks are trusted. The request is
//! authenticated by the same functions as one that this node receives, and then goes to the operation's [`ToCommand`].
//! It does not count against the caller's rate limits again. See [`forward`](crate::forward) for the complete flow.

use std::sync::{Arc, Weak};

use axum::{
    Extension, Router,
    body::{Body, Bytes},
    extract::Request,
    http::request::Parts,
    routing::on,
};
use futures_util::future::{BoxFuture, FutureExt as _, TryFutureExt as _, ready};
use oncekey_api::{Code, Problem};
use oncekey_raft::environment::{DeriveCommand, Derived, MembershipChange};
use oncekey_state_machine::command::Command;
use oncekey_types::NodeId;
use parking_lot::RwLock;
use tower_service::Service as _;

use super::{
    admission::read_body,
    operations::{OPERATIONS, Operation, ToCommand},
    operators,
};
use crate::{
    app::App,
    auth::Action,
    forward::{WriteRequest, decode},
    http::{
        extract::buffered,
        reply::{Rejection, to_refusal},
    },
    limits::rate_limit::RequestBudgets,
};

/// Handles the requests that other nodes forward to this leader. The Raft layer calls it.
pub(crate) struct ForwardedRequests {
    /// The app owns the Raft node, which owns this. So the reference is weak, and it is set after both have started.
    app: RwLock<Weak<App>>,
    /// Finds the operation of a request, by the same rules as the listeners' routers. It runs no handler: a route
    /// only hands back what it has [`Matched`].
    router: Router,
}

/// An operation, and the head of its request, to which axum has added the parameters of the path.
#[derive(Clone)]
struct Matched(&'static Operation, Parts);

impl ForwardedRequests {
    pub(crate) fn new() -> Self {
        let forwarded = OPERATIONS.iter().filter(|operation| operation.to_command.is_some());
        let router = forwarded.fold(Router::new(), |router, operation| {
            let matched = move |head: Parts| ready(Extension(Matched(operation, head)));
            router.route(operation.path, on(operation.method_filter(), matched))
        });
        Self { app: RwLock::default(), router: router.with_state(()) }
    }

    /// Begins to accept requests. Until then, all are refused.
    pub(crate) fn serve(&self, app: &Arc<App>) {
        *self.app.write() = Arc::downgrade(app);
    }

    async fn derive_command(&self, request: Bytes, by: NodeId) -> Result<Command, Problem> {
        let app = self.app()?;
        let (operation, request) =
            self.admit(&app, &request, by).await.map_err(|Rejection(problem)| problem)?;
        match operation.to_command {
            Some(ToCommand::Write(to_write)) => {
                let write = to_write(&app, &request).await?;
                // Verifies the uploaded keys, and yields the command.
                write.check.await
            }
            Some(ToCommand::Restore(to_step)) => {
                to_step(&app, &request).await.map(Command::Restore)
            }
            Some(ToCommand::Membership(_)) | None => Err(unknown_operation()),
        }
    }

    async fn derive_change(&self, request: Bytes, by: NodeId) -> Result<MembershipChange, Problem> {
        let app = self.app()?;
        let (operation, request) =
            self.admit(&app, &request, by).await.map_err(|Rejection(problem)| problem)?;
        let Some(ToCommand::Membership(to_change)) = operation.to_command else {
            return Err(unknown_operation());
        };
        let change = to_change(&app, &request).await?;
        tracing::info!(?change, %by, "another node has forwarded a change of the membership");
        Ok(change)
    }

    fn app(&self) -> Result<Arc<App>, Problem> {
        let not_ready =
            || Problem::new(Code::NotReady, "the leader is starting or stopping; retry");
        self.app.read().upgrade().ok_or_else(not_ready)
    }

    /// Decodes and authenticates a request, and checks its query and the type, length and digest of its body.
    async fn admit(
        &self,
        app: &App,
        request: &Bytes,
        by: NodeId,
    ) -> Result<(&'static Operation, WriteRequest), Rejection> {
        let (head, body) = decode(request).ok_or_else(unknown_operation)?;
        // The router only matches the path. It returns the operation and the head in the response's extensions.
        let Ok(mut routed) =
            self.router.clone().call(Request::from_parts(head, Body::empty())).await;
        let Matched(operation, mut head) =
            routed.extensions_mut().remove().ok_or_else(unknown_operation)?;
        let mut body = Body::from(body);
        let body = if operation.is_for_operators() {
            operators::admit(app, Some(operation), &mut head, &mut body).await?;
            buffered(body).await?
        } else {
            operation.query.check(&head.uri)?;
            let action =
                Action::of(operation.access, &mut head).await?.ok_or_else(unknown_operation)?;
            let authenticated = app.authenticator.authenticate(&mut head, action).await?;
            let unlimited = RequestBudgets::default();
            let body =
                read_body(app, operation, &head, &mut body, &authenticated, &unlimited).await?;
            head.extensions.insert(unlimited);
            body
        };
        Ok((operation, WriteRequest { head, body, forwarded_by: Some(by) }))
    }
}

impl DeriveCommand for ForwardedRequests {
    fn command(&self, request: Bytes, by: NodeId) -> BoxFuture<'_, Derived<Command>> {
        self.derive_command(request, by).map_err(to_refusal).boxed()
    }

    fn membership_change(
        &self,
        request: Bytes,
        by: NodeId,
    ) -> BoxFuture<'_, Derived<MembershipChange>> {
        self.derive_change(request, by).map_err(to_refusal).boxed()
    }
}

/// The problem of a request that no honest node of this version would have forwarded to this group.
fn unknown_operation() -> Problem {
    Problem::new(
        Code::NotFound,
        "the leader does not know this operation; check that all nodes run the same version",
    )
}
