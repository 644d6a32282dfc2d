//! A circuit breaker, so that an outage of the servers is waited for once, and not for each contact.
//!
//! An outage begins when a call fails or a brief wait ends, and no node has answered any request meanwhile. So a single
//! node cannot cause one. It ends with the next answer.
//!
//! During an outage, callers that can do without the servers wait only for a short *retry*, and after a failed one not at
//! all for a while. The requests of a retry go on in the background, so even a late answer ends the outage. Such callers
//! do wait that moment, because otherwise the first message after an outage would go to devices that were removed in it.

use std::{pin::pin, sync::Arc, time::Duration};

use futures_util::future::select;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::link::{Link, Subject};
use crate::{
    platform::{Instant, SystemTime, sleep},
    transport::{AttemptFailure, BRIEF_WAIT, Patience},
};

const RETRY_WAIT: Duration = Duration::from_millis(500);
/// The pause after a failed retry is so many times as long as the retry.
const PAUSE_FACTOR: u32 = 10;

#[derive(Debug, Default)]
pub(super) struct CircuitBreaker {
    state: Mutex<State>,
    opened: Notify,
}

#[derive(Debug, Default)]
struct State {
    answers: u64,
    outage: Option<Outage>,
}

#[derive(Debug)]
struct Outage {
    noticed: SystemTime,
    cause: AttemptFailure,
    retrying_until: Instant,
    paused_until: Instant,
}

/// The state of the breaker when a call or a wait has begun.
pub(super) struct Beginning {
    at: Instant,
    answers: u64,
    /// Whether somebody waits for a retry. The call then asks each node only once.
    pub(super) is_retry: bool,
}

impl CircuitBreaker {
    pub(super) fn begin(&self) -> Beginning {
        let at = Instant::now();
        let state = self.state.lock();
        let is_retry = state.outage.as_ref().is_some_and(|outage| at < outage.retrying_until);
        Beginning { at, answers: state.answers, is_retry }
    }

    /// The latest failure of the current outage, if there is one.
    pub(super) fn cause(&self) -> Option<AttemptFailure> {
        self.state.lock().outage.as_ref().map(|outage| outage.cause.clone())
    }

    pub(super) fn noticed(&self) -> Option<SystemTime> {
        self.state.lock().outage.as_ref().map(|outage| outage.noticed)
    }

    /// Goes on from an outage that an earlier process has `noticed`.
    pub(super) fn restore(&self, noticed: SystemTime) {
        let now = Instant::now();
        let cause = AttemptFailure::Timeout;
        self.state.lock().outage =
            Some(Outage { noticed, cause, retrying_until: now, paused_until: now });
    }

    pub(super) fn note_answer(&self) {
        let mut state = self.state.lock();
        state.answers += 1;
        state.outage = None;
    }

    /// Notes an outage, unless a node has answered since the `beginning`.
    pub(super) fn note_failure(&self, beginning: &Beginning, cause: AttemptFailure) {
        let now = Instant::now();
        let mut state = self.state.lock();
        if state.answers != beginning.answers {
            return;
        }
        let mut paused_until = now;
        if beginning.is_retry {
            paused_until += (now - beginning.at).min(RETRY_WAIT) * PAUSE_FACTOR;
        }
        let noticed = state.outage.as_ref().map_or_else(SystemTime::now, |outage| outage.noticed);
        state.outage = Some(Outage { noticed, cause, retrying_until: now, paused_until });
        self.opened.notify_waiters();
    }

    /// Returns when a caller with this `patience` should go on without the servers.
    pub(super) async fn give_up(&self, patience: Patience, link: &Arc<Link>) {
        let opened = pin!(self.opened.notified());
        let retry_wait = link.stretch(RETRY_WAIT);
        if let Some(outage) = &mut self.state.lock().outage {
            let now = Instant::now();
            if now < outage.paused_until {
                return;
            }
            outage.retrying_until = now + retry_wait;
        }
        let beginning = self.begin();
        let waiting = async {
            if beginning.is_retry {
                sleep(retry_wait).await;
                self.note_failure(&beginning, AttemptFailure::Timeout);
            }
            if patience == Patience::UntilOutage {
                return std::future::pending().await;
            }
            link.timer(Subject::Other, link.stretch(BRIEF_WAIT)).expired().await;
            self.note_failure(&beginning, AttemptFailure::Timeout);
        };
        select(opened, pin!(waiting)).await;
    }
}
