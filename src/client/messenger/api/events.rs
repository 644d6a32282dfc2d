//! Lists trust events, and resolves them.

use oncekey_trust::{Decision, EventFilter, TrustEvent, protocol::TrustDecision};

use super::Messenger;
use crate::{flows::trust_events, messenger::Error};

impl Messenger {
    /// All open trust events, including those that were acknowledged and still need a decision.
    /// Makes no network request.
    pub async fn trust_events(&self) -> Result<Vec<TrustEvent>, Error> {
        self.list_events(EventFilter::Open).await
    }

    /// Resolves a trust event with the user's decision, and releases the messages that were waiting
    /// for it. Read the inbox and empty the outbox next.
    /// [`set_account_trust`](Self::set_account_trust) can revise the decision later. An event that
    /// [needs no decision](TrustEvent::needs_decision) is only acknowledged.
    ///
    /// # Errors
    ///
    /// [`Error::EventClosed`] if the keys have changed again since the event was shown.
    pub async fn resolve(&self, event: &TrustEvent, decision: TrustDecision) -> Result<(), Error> {
        let shown = event.clone();
        let outcome = self.transaction_for(&event.user, move |step, user| {
            step.decide(user, Decision::Resolve(&shown, decision))
        });
        outcome.await?.verdict.map_err(|_| Error::EventClosed)?;
        self.resume(&event.user).await
    }

    pub(super) async fn list_events(&self, filter: EventFilter) -> Result<Vec<TrustEvent>, Error> {
        self.with_store(move |context, store| trust_events(store, &context.device, filter)).await
    }
}
