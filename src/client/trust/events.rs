//! The trust events of a record. A record keeps at most one event of each kind, or one per device, so that neither a
//! contact nor a server can make them pile up.

use std::mem::discriminant;

use oncekey_types::TimestampMs;
use serde::{Deserialize, Serialize};

use crate::protocol::{PendingTrustChange, TrustChange};

#[derive(Clone, PartialEq, Default, Serialize, Deserialize)]
pub(super) struct Events(Vec<Event>);

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Event {
    change: TrustChange,
    noticed: TimestampMs,
    state: EventState,
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) enum EventState {
    New,
    /// It has left the inbox, and can still be resolved.
    Acknowledged,
    /// It is kept only so that the same change is not reported again.
    Closed,
}

/// Which events to list.
#[derive(Clone, Copy)]
pub(crate) enum EventFilter {
    /// Those that the application has not acknowledged.
    New,
    /// All that are not closed.
    Open,
}

impl Events {
    /// Reports `change` in place of an earlier one with the same subject, unless it was reported already. A later list
    /// of an account key that awaits a decision is nothing new, so it only updates that event.
    pub(super) fn raise(&mut self, change: TrustChange, now: TimestampMs) {
        let mut open = self.0.iter_mut().filter(|event| event.state != EventState::Closed);
        if let Some(offer) = open.find(|event| change.continues_offer(&event.change)) {
            offer.change = change;
        } else if self.0.iter().all(|event| event.change != change) {
            self.raise_again(change, now);
        }
    }

    /// Reports `change` even if the application has seen the same before.
    pub(super) fn raise_again(&mut self, change: TrustChange, now: TimestampMs) {
        self.delete(|earlier| has_same_subject(earlier, &change));
        self.0.push(Event { change, noticed: now, state: EventState::New });
    }

    pub(super) fn set_state(&mut self, change: &TrustChange, state: EventState) {
        if let Some(event) = self.0.iter_mut().find(|event| event.change == *change) {
            event.state = state;
        }
    }

    pub(super) fn delete(&mut self, is_obsolete: impl Fn(&TrustChange) -> bool) {
        self.0.retain(|event| !is_obsolete(&event.change));
    }

    /// All changes that were reported, including the closed ones.
    pub(super) fn history(&self) -> impl Iterator<Item = &TrustChange> {
        self.0.iter().map(|event| &event.change)
    }

    pub(super) fn changes(&self, filter: EventFilter) -> impl Iterator<Item = &TrustChange> {
        self.matching(filter).map(|event| &event.change)
    }

    pub(super) fn pending(&self, filter: EventFilter) -> Vec<PendingTrustChange> {
        let pending = |event: &Event| PendingTrustChange {
            noticed: event.noticed,
            change: event.change.clone(),
        };
        self.matching(filter).map(pending).collect()
    }

    fn matching(&self, filter: EventFilter) -> impl Iterator<Item = &Event> {
        self.0.iter().filter(move |event| match filter {
            EventFilter::New => event.state == EventState::New,
            EventFilter::Open => event.state != EventState::Closed,
        })
    }
}

fn has_same_subject(one: &TrustChange, two: &TrustChange) -> bool {
    match (one, two) {
        (TrustChange::Identity(one), TrustChange::Identity(two)) => one.peer == two.peer,
        (TrustChange::Session(one), TrustChange::Session(two)) => one.device == two.device,
        (TrustChange::Contradiction(one), TrustChange::Contradiction(two)) => {
            discriminant(&one.kind) == discriminant(&two.kind)
        }
        _ => discriminant(one) == discriminant(two),
    }
}
