//! Recognizes the envelopes, items and questions that an application gives back.
//!
//! They are plain data, so that no language has to free them. Each has a *ticket*: its number in its queue, after a random
//! prefix of the messenger that made it. So a question that is given to the wrong messenger is refused, and answers no other
//! one there. This guards against mistakes, not against the application.

use std::cell::RefCell;

use oncekey_client as client;

use crate::OncekeyError;

/// What the number in a ticket counts.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Queue {
    Outbox,
    Inbox,
    Questions,
}

pub(crate) struct Tickets {
    prefix: u64,
    /// Each question that the application has seen, once. An answer must hold for the keys that were shown, even if the
    /// key store has others by now.
    questions: RefCell<Vec<client::Question>>,
}

impl Tickets {
    pub(crate) fn new() -> Result<Self, OncekeyError> {
        let prefix = getrandom::u64().map_err(|error| OncekeyError::Store {
            detail: format!("the system gives no random numbers: {error}"),
        })?;
        Ok(Self { prefix, questions: RefCell::default() })
    }

    pub(crate) fn issue(&self, queue: Queue, number: impl std::fmt::Display) -> String {
        format!("{:x}-{queue:?}-{number}", self.prefix)
    }

    pub(crate) fn issue_for(&self, question: &client::Question) -> String {
        let mut questions = self.questions.borrow_mut();
        let index = questions.iter().position(|it| it == question).unwrap_or_else(|| {
            questions.push(question.clone());
            questions.len() - 1
        });
        self.issue(Queue::Questions, index)
    }

    pub(crate) fn number<N: std::str::FromStr>(
        &self,
        queue: Queue,
        ticket: &str,
    ) -> Result<N, OncekeyError> {
        let number = ticket.strip_prefix(&self.issue(queue, ""));
        number.and_then(|number| number.parse().ok()).ok_or_else(foreign)
    }

    pub(crate) fn question(&self, ticket: &str) -> Result<client::Question, OncekeyError> {
        let index: usize = self.number(Queue::Questions, ticket)?;
        self.questions.borrow().get(index).cloned().ok_or_else(foreign)
    }
}

fn foreign() -> OncekeyError {
    let detail = "this messenger has not returned the argument since it was opened; read its outbox or inbox again";
    OncekeyError::InvalidArgument { detail: detail.to_owned() }
}
