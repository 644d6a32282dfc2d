//! Gets tokens from the application.
//!
//! The worker thread never calls the application's token function itself. When a job needs a token,
//! the worker sends a request back to the call that started the job, and that call's future, which
//! the application polls, runs the function. So Python runs the function on the caller's event
//! loop, and cancelling the call also cancels the function.

use std::{convert::Infallible, future, sync::Arc};

use oncekey_client::http::{Token, TokenError};
use tokio::sync::{mpsc, oneshot};
use zeroize::Zeroizing;

use crate::OncekeyError;

/// The interface behind `Tokens`, which each package implements for the functions of its language.
#[cfg_attr(feature = "uniffi", uniffi::export(with_foreign))]
#[async_trait::async_trait]
pub trait TokenSource: Send + Sync {
    /// The token for the next request.
    async fn token(&self) -> Result<String, OncekeyError>;
}

/// An async function that returns the user's token.
#[derive(Clone)]
pub struct Tokens(pub Arc<dyn TokenSource>);

#[cfg(feature = "uniffi")]
uniffi::custom_newtype!(Tokens, Arc<dyn TokenSource>);

/// Without this, UniFFI panics when the application's function throws.
#[cfg(feature = "uniffi")]
impl From<uniffi::UnexpectedUniFFICallbackError> for OncekeyError {
    fn from(error: uniffi::UnexpectedUniFFICallbackError) -> Self {
        Self::Token { detail: error.reason }
    }
}

type Request = oneshot::Sender<Result<Arc<Token>, TokenError>>;

tokio::task_local! {
    /// The current job's channel, on which it asks its caller for tokens.
    pub(crate) static CALLER: mpsc::UnboundedSender<Request>;
}

/// The worker's source of tokens.
pub(crate) async fn ask_caller() -> Result<Arc<Token>, TokenError> {
    let ended = || TokenError::Source("the call has ended".to_owned());
    let (request, reply) = oneshot::channel();
    let caller = CALLER.try_with(Clone::clone).map_err(|_| ended())?;
    caller.send(request).map_err(|_| ended())?;
    reply.await.map_err(|_| ended())?
}

/// Serves the token requests of one job. Runs until the future is dropped.
pub(crate) async fn serve_requests(
    tokens: Option<&Tokens>,
    mut requests: mpsc::UnboundedReceiver<Request>,
) -> Infallible {
    while let Some(mut request) = requests.recv().await {
        let Some(Tokens(source)) = tokens else { break };

        let answer = tokio::select! {
            answer = source.token() => answer,
            () = request.closed() => continue,
        };
        let token = match answer {
            Ok(token) => Zeroizing::new(token).parse().map(Arc::new),
            Err(error) => Err(TokenError::Source(error.to_string())),
        };

        // A message to a group makes many requests at once. Give all waiting requests this token,
        // instead of calling the function for each of them in turn.
        while let Ok(waiting) = requests.try_recv() {
            drop(waiting.send(token.clone()));
        }
        drop(request.send(token));
    }

    future::pending().await
}
