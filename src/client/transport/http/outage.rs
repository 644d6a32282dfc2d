//! A circuit breaker, so that an outage of the servers is waited for once, and not for each contact.
//!
//! An outage begins when a call fails or a caller's short wait times out, and no node has answered any request
//! meanwhile. So a single node cannot cause an outage. It ends with the next answer.
//!
//! During an outage, callers that can do without the servers wait only for one short *retry*. After a failed retry,
//! they do not wait at all for a while. The requests of a retry continue in the background, so even a late answer ends
//! the outage. Callers wait for the retry because otherwise the first message after an outage would go to devices that
//! were removed during the outage.

use std::{pin::pin, sync::Arc, time::Duration};

use futures_util::future::select;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::link::{LinkMonitor, Subject};
use crate::{
    platform::{Instant, SystemTime, sleep},
    transport::{AttemptFailure, BRIEF_WAIT, Patience},
};

const RETRY_WAIT: Duration = Duration::from_millis(500);
/// The pause after a failed retry is this many times as long as the retry.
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
pub(super) struct CallStart {
    at: Instant,
    answers: u64,
    /// Whether somebody waits for a retry. The call then asks each node only once.
    pub(super) is_retry: bool,
}

impl CircuitBreaker {
    pub(super) fn begin(&self) -> CallStart {
        let at = Instant::now();
        let state = self.state.lock();
        let is_retry = state.outage.as_ref().is_some_and(|outage| at < outage.retrying_until);
        CallStart { at, answers: state.answers, is_retry }
    }

    /// The latest failure of the current outage, if there is one.
    pub(super) fn cause(&self) -> Option<AttemptFailure> {
        self.state.lock().outage.as_ref().map(|outage| outage.cause.clone())
    }

    pub(super) fn noticed(&self) -> Option<SystemTime> {
        self.state.lock().outage.as_ref().map(|outage| outage.noticed)
    }

    /// Continues an outage that an earlier process has `noticed`.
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
    pub(super) fn note_failure(
        &self,
        beginning: &CallStart,
        cause: AttemptFailure,
        link: &LinkMonitor,
    ) {
        let retry_wait = link.stretch(RETRY_WAIT);
        let now = Instant::now();
        let mut state = self.state.lock();
        if state.answers != beginning.answers {
            return;
        }
        let mut paused_until = now;
        if beginning.is_retry {
            paused_until += (now - beginning.at).min(retry_wait) * PAUSE_FACTOR;
        }
        let noticed = state.outage.as_ref().map_or_else(SystemTime::now, |outage| outage.noticed);
        state.outage = Some(Outage { noticed, cause, retrying_until: now, paused_until });
        self.opened.notify_waiters();
    }

    /// Records that a wait has timed out. That says less than a failed call, so an outage keeps its known cause.
    fn note_end_of_wait(&self, beginning: &CallStart, link: &LinkMonitor) {
        let cause = self.cause().unwrap_or(AttemptFailure::Timeout);
        self.note_failure(beginning, cause, link);
    }

    /// Returns when a caller with this `patience` should go on without the servers.
    pub(super) async fn give_up(&self, patience: Patience, link: &Arc<LinkMonitor>) {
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
                self.note_end_of_wait(&beginning, link);
            }
            if patience == Patience::UntilOutage {
                return std::future::pending().await;
            }
            // The timer adds the slack that an attempt at a hanging node gets. `stretch` adds time for the request to
            // the next node.
            link.timer(Subject::Other, link.stretch(BRIEF_WAIT)).expired().await;
            self.note_end_of_wait(&beginning, link);
        };
        select(opened, pin!(waiting)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::NetworkError;

    fn in_outage() -> CircuitBreaker {
        let breaker = CircuitBreaker::default();
        breaker.restore(SystemTime::now());
        breaker
    }

    #[tokio::test(start_paused = true)]
    async fn on_a_slow_link_the_pause_grows_with_the_retry() {
        let link = Arc::<LinkMonitor>::default();
        link.note_round_trip(&"node:80".parse().unwrap(), Duration::from_secs(1));
        let breaker = in_outage();
        breaker.give_up(Patience::Brief, &link).await;
        sleep(link.stretch(RETRY_WAIT) * (PAUSE_FACTOR - 1)).await;
        let started = Instant::now();
        breaker.give_up(Patience::Brief, &link).await;
        assert_eq!(started.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn a_wait_that_ends_keeps_the_cause_of_the_outage() {
        let cause = AttemptFailure::Network(NetworkError::CertificateExpired);
        let breaker = in_outage();
        breaker.state.lock().outage.as_mut().unwrap().cause = cause.clone();
        breaker.give_up(Patience::Brief, &Arc::default()).await;
        assert_eq!(breaker.cause(), Some(cause));
    }
}
