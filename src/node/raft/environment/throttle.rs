//! Rate-limits events that other nodes or clients can trigger, such as log lines.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Minimum time between two log lines of one kind.
const PAUSE: Duration = Duration::from_secs(10);

/// Lets something happen at most once in each pause. The default pause suits a log line.
#[derive(Debug)]
pub struct Throttle {
    pause: Duration,
    last: Mutex<Option<Instant>>,
}

impl Default for Throttle {
    fn default() -> Self {
        Self::every(PAUSE)
    }
}

impl Throttle {
    /// A throttle that is due at most once in each `pause`.
    pub fn every(pause: Duration) -> Self {
        Self { pause, last: Mutex::default() }
    }

    /// Returns true at most once in each pause.
    pub fn is_due(&self) -> bool {
        let mut last = self.last.lock();
        let due = last.is_none_or(|last| last.elapsed() >= self.pause);
        if due {
            *last = Some(Instant::now());
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_line_is_due_once_in_ten_seconds() {
        let throttle = Throttle::default();
        assert!(throttle.is_due());
        tokio::time::advance(PAUSE / 2).await;
        assert!(!throttle.is_due());
        tokio::time::advance(PAUSE / 2).await;
        assert!(throttle.is_due());
    }
}
