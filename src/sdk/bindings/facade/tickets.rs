//! Recognizes the envelopes, items and events that an application passes back.
//!
//! These values are plain data, so that no language has to free them. Each carries a *ticket*, an
//! opaque handle that consists of a prefix, the name of a queue, and the value's number in that
//! queue. Each messenger draws a random prefix when it is opened. So if the application passes a
//! trust event to the wrong messenger, that messenger refuses it, and does not mistake it for its
//! own event with the same number. This guards against mistakes, not against a malicious
//! application.

use std::cell::RefCell;

use oncekey_client as client;

use crate::OncekeyError;

/// The queue to which the number in a ticket refers.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Queue {
    Outbox,
    Inbox,
    TrustEvents,
}

pub(crate) struct Tickets {
    prefix: u64,
    /// Every distinct trust event that the application has seen; an event's ticket has its index.
    /// We keep the events themselves, because a decision must apply to the keys that were shown to
    /// the user, even if the key store has other keys by now.
    events: RefCell<Vec<client::TrustEvent>>,
}

impl Tickets {
    pub(crate) fn new() -> Result<Self, OncekeyError> {
        let prefix = getrandom::u64().map_err(|error| OncekeyError::Store {
            detail: format!("the system's random number generator failed: {error}"),
        })?;
        Ok(Self { prefix, events: RefCell::default() })
    }

    pub(crate) fn issue(&self, queue: Queue, number: impl std::fmt::Display) -> String {
        format!("{:x}-{queue:?}-{number}", self.prefix)
    }

    pub(crate) fn issue_for(&self, event: &client::TrustEvent) -> String {
        let mut events = self.events.borrow_mut();
        if let Some(index) = events.iter().position(|known| known == event) {
            return self.issue(Queue::TrustEvents, index);
        }

        let index = events.len();
        events.push(event.clone());
        self.issue(Queue::TrustEvents, index)
    }

    pub(crate) fn number<N: std::str::FromStr>(
        &self,
        queue: Queue,
        ticket: &str,
    ) -> Result<N, OncekeyError> {
        let number = ticket.strip_prefix(&self.issue(queue, ""));
        number.and_then(|number| number.parse().ok()).ok_or_else(foreign_ticket)
    }

    pub(crate) fn event(&self, ticket: &str) -> Result<client::TrustEvent, OncekeyError> {
        let index: usize = self.number(Queue::TrustEvents, ticket)?;
        self.events.borrow().get(index).cloned().ok_or_else(foreign_ticket)
    }
}

fn foreign_ticket() -> OncekeyError {
    let detail = "the argument comes from another messenger, or from before this one was opened; read the outbox or inbox again";
    OncekeyError::InvalidArgument { detail: detail.to_owned() }
}
