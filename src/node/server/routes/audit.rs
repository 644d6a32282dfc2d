//! The audit log: a line for each change or backup by an operator, and for each erasure and
//! diagnosis, which says who made it. It names the operation, but never the user whom it concerns.

use std::time::Duration;

use axum::{extract::Request, response::Response};
use futures_util::future::{BoxFuture, FutureExt as _};
use oncekey_raft::environment::throttle::Throttle;

use crate::{
    app::App,
    auth::Actor,
    routes::operations::{Audit, Operation},
};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(60);

/// A request that is logged when this is dropped. So the line is written even if the client
/// disconnects, which may not stop the change.
pub(super) struct AuditEntry {
    operation: &'static str,
    actor: Actor,
    status: Option<u16>,
}

impl AuditEntry {
    /// Begins the entry for `request`, if it needs one.
    pub(super) fn begin(app: &App, operation: &Operation, request: &Request) -> Option<Self> {
        let actor = request.extensions().get::<Actor>()?;
        let is_due = match operation.audit {
            Audit::Always => true,
            Audit::Sampled => is_sample_due(app, actor),
            Audit::Never => false,
        };
        is_due.then(|| Self { operation: operation.name, actor: actor.clone(), status: None })
    }

    /// Logs the entry when the request has been `handled`.
    pub(super) fn finish_after(
        self,
        handled: BoxFuture<'static, Response>,
    ) -> BoxFuture<'static, Response> {
        handled.map(move |response| self.finish(response)).boxed()
    }

    fn finish(mut self, response: Response) -> Response {
        self.status = Some(response.status().as_u16());
        response
    }
}

fn is_sample_due(app: &App, actor: &Actor) -> bool {
    let mut samples = app.audit_samples.lock();
    samples.entry(actor.0.clone()).or_insert_with(|| Throttle::every(SAMPLE_INTERVAL)).is_due()
}

impl Drop for AuditEntry {
    fn drop(&mut self) {
        tracing::info!(
            operation = self.operation,
            by = self.actor.0,
            status = self.status,
            "audit"
        );
    }
}
