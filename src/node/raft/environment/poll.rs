//! Starts a future on the current task.

use futures_util::FutureExt as _;
use tokio::task::unconstrained;

/// Polls `future` once, and returns its output if it is done.
///
/// Callers use this to keep futures in order. If each future is polled here before it is spawned,
/// their first steps, such as sending to a channel, happen in the order of the calls.
///
/// A plain poll would not ensure that. Once a task has used up tokio's cooperative budget, as in a
/// burst of requests, even a channel with room is not ready. So this poll ignores the budget.
pub(crate) fn poll_once<F: Future>(future: F) -> Option<F::Output> {
    unconstrained(future).now_or_never()
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn every_request_of_a_burst_enters_its_queue_at_once() {
        let (queue, _receiver) = mpsc::channel(1000);
        for number in 0..1000 {
            assert_eq!(poll_once(queue.send(number)), Some(Ok(())), "request {number}");
        }
    }
}
