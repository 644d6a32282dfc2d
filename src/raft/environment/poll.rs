//! Starts a future on the current task.

use futures_util::FutureExt as _;
use tokio::task::unconstrained;

/// Polls `future` once, and returns its output if it is done. So futures that are started one after the other enter a
/// queue in that order, even if other tasks finish them.
///
/// A plain poll does not ensure that. Once a task has used up tokio's cooperative budget, as in a burst of requests,
/// even a queue with room is not ready.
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
