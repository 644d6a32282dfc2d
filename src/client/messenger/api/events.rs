//! Lists trust events, and resolves them.

use oncekey_x3dh::SafetyNumber;

use super::Messenger;
use crate::{
    messenger::{Error, TrustEvent, TrustEventKind},
    protocol::{AccountChanged, Contradiction, ListContradiction, TrustChange, TrustDecision},
    trust::{Decision, EventFilter},
};

impl Messenger {
    /// All open trust events, including those that were acknowledged without a decision. Makes no network request.
    pub async fn trust_events(&self) -> Result<Vec<TrustEvent>, Error> {
        self.list_events(EventFilter::Open).await
    }

    /// Resolves a trust event with the user's decision, and releases the messages that were waiting for it. Read the
    /// inbox and empty the outbox next. [`set_account_trust`](Self::set_account_trust) and
    /// [`set_device_trust`](Self::set_device_trust) can revise the decision later.
    ///
    /// # Errors
    ///
    /// [`Error::EventClosed`] if the keys have changed again since the event was shown.
    pub async fn resolve(&self, event: &TrustEvent, decision: TrustDecision) -> Result<(), Error> {
        let change = event.change.clone();
        let outcome = self.transaction_for(&event.user, move |step, user| {
            // The event shows the safety number of an account key, not its devices. So the decision also applies to a
            // later list that the same key has signed.
            let open = step.tx.trust(user)?.events(EventFilter::Open);
            let latest =
                open.iter().map(|event| &event.change).find(|open| open.continues_offer(&change));
            step.decide(user, Decision::Resolve(latest.unwrap_or(&change), decision))
        });
        outcome.await?.verdict.map_err(|_| Error::EventClosed)?;
        self.resume(&event.user).await
    }

    pub(super) async fn list_events(&self, filter: EventFilter) -> Result<Vec<TrustEvent>, Error> {
        let mut events = Vec::new();
        for pending in self.with_store(move |_, store| store.trust_events(filter)).await? {
            let Some(user) = pending.change.user_id() else { continue };
            let is_own = user == *self.me();
            if is_own && self.is_own_reset(&pending.change).await? {
                continue;
            }
            let kind = self.kind_of(&pending.change).await?;
            events.push(TrustEvent { user, kind, change: Box::new(pending.change), is_own });
        }
        Ok(events)
    }

    /// Whether `change` is this device's own account key reset, which was interrupted and which the next sync finishes.
    async fn is_own_reset(&self, change: &TrustChange) -> Result<bool, Error> {
        let TrustChange::Account(AccountChanged { offered: Some(offered), .. }) = change else {
            return Ok(false);
        };
        let next = self.client.run_on_store(|store| store.next_account()).await?;
        Ok(next.is_some_and(|next| next.public() == offered.account()))
    }

    async fn kind_of(&self, change: &TrustChange) -> Result<TrustEventKind, Error> {
        Ok(match change {
            TrustChange::Devices(changed) => TrustEventKind::DevicesChanged {
                added: changed.new_devices().map(|new| new.device).collect(),
                removed: changed.removed.clone(),
                are_waiting: !changed.trusted,
            },
            TrustChange::Account(changed) => TrustEventKind::AccountChanged {
                safety_number: self.offered_number(changed).await?,
            },
            TrustChange::AccountKeyReset(reset) => {
                TrustEventKind::AccountKeyReset { device: reset.device, at: reset.at }
            }
            TrustChange::Session(replaced) => TrustEventKind::SessionReplaced {
                device: replaced.device,
                is_waiting: replaced.is_waiting,
            },
            TrustChange::DecisionsRevoked(revoked) => TrustEventKind::DecisionsRevoked {
                was_verified: revoked.was_verified,
                was_blocked: revoked.was_blocked,
            },
            TrustChange::Unreachable(_) => TrustEventKind::Unreachable,
            TrustChange::Unconfirmed(_) => TrustEventKind::Unconfirmed,
            TrustChange::Contradiction(ListContradiction {
                kind: Contradiction::Replaced, ..
            }) => TrustEventKind::AccountReplaced,
            // Only the bare handshake uses keys that are on no list.
            TrustChange::Identity(_)
            | TrustChange::Unlisted(_)
            | TrustChange::Contradiction(_)
            | TrustChange::LogContradiction(_) => TrustEventKind::Contradiction,
        })
    }

    async fn offered_number(
        &self,
        changed: &AccountChanged,
    ) -> Result<Option<SafetyNumber>, Error> {
        let Some(offered) = changed.offered.as_ref().filter(|_| changed.user != *self.me()) else {
            return Ok(None);
        };
        match self.comparison(&changed.user).await {
            Ok(comparison) => Ok(comparison.number_of(offered.account())),
            Err(Error::Store(error)) => Err(error.into()),
            Err(_) => Ok(None),
        }
    }
}
