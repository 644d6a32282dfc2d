//! Derives commands from requests that other nodes forward; see [`forward`](crate::forward).

use std::sync::{Arc, OnceLock};

use axum::{Router, body::Bytes};
use futures_util::future::{BoxFuture, FutureExt as _};
use oncekey_raft::environment::{MembershipChange, Requests};
use oncekey_state_machine::command::Command;
use oncekey_types::NodeId;
use tower_service::Service as _;

use crate::{
    forward::{Change, Forwarded, decode},
    http::extract::buffered,
};

/// Empty until the server has started.
#[derive(Default)]
pub(crate) struct Relay(pub(crate) OnceLock<Router>);

impl Relay {
    /// What `request` asks for; or the error response.
    async fn derive(&self, request: &Bytes, by: NodeId) -> Result<Change, Bytes> {
        let mut router = self.0.get().cloned().ok_or_else(Bytes::new)?;
        let mut request = decode(request).ok_or_else(Bytes::new)?;
        let change = Arc::new(OnceLock::new());
        request.extensions_mut().insert(Forwarded { by, change: Arc::clone(&change) });
        let Ok(response) = router.call(request).await;
        let answer = buffered(response.into_body()).await.unwrap_or_default();
        Arc::into_inner(change).and_then(OnceLock::into_inner).ok_or(answer)
    }
}

impl Requests for Relay {
    fn command(&self, request: Bytes, by: NodeId) -> BoxFuture<'_, Result<Command, Bytes>> {
        async move {
            match self.derive(&request, by).await? {
                Change::Write(command) => Ok(*command),
                Change::Membership(_) => Err(Bytes::new()),
            }
        }
        .boxed()
    }

    fn membership_change(
        &self,
        request: Bytes,
        by: NodeId,
    ) -> BoxFuture<'_, Result<MembershipChange, Bytes>> {
        async move {
            match self.derive(&request, by).await? {
                Change::Membership(change) => Ok(change),
                Change::Write(_) => Err(Bytes::new()),
            }
        }
        .boxed()
    }
}
