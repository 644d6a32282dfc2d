//! The time according to the nodes.

use std::{cmp::Reverse, collections::BTreeMap};

use oncekey_types::TimestampMs;
use parking_lot::Mutex;

use super::Endpoint;
use crate::platform::Instant;

/// The date of each node's last reply, by the name of its endpoint.
#[derive(Debug, Default)]
pub(super) struct Dates(Mutex<BTreeMap<String, Date>>);

#[derive(Debug)]
struct Date {
    shown: TimestampMs,
    received: Instant,
}

impl Date {
    fn now(&self) -> TimestampMs {
        self.shown.plus(self.received.elapsed())
    }
}

impl Dates {
    pub(super) fn note(&self, endpoint: &Endpoint, shown: Option<TimestampMs>) {
        let Some(shown) = shown else { return };
        self.0.lock().insert(endpoint.to_string(), Date { shown, received: Instant::now() });
    }

    /// The second latest of the nodes' times, so that no single node can move the time forward. With only one endpoint,
    /// that node's time.
    ///
    /// One of the last two nodes that have replied must have reached it, too. A node may be gone or never be asked again,
    /// so the dates of two wrong clocks would otherwise count long after the operator has corrected them.
    pub(super) fn agreed(&self, endpoints: &[Endpoint]) -> Option<TimestampMs> {
        let dates = self.0.lock();
        let mut dates = Vec::from_iter(dates.values());
        dates.sort_by_key(|date| Reverse(date.received));
        let mut times = Vec::from_iter(dates.iter().map(|date| date.now()));
        let recent = *times.iter().take(2).max()?;
        times.sort_unstable();
        if endpoints.len() > 1 {
            times.pop();
        }
        times.pop().map(|time| time.min(recent))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_date_of_one_node_confirms_nothing() {
        let nodes = ["a:1", "b:1", "c:1"].map(|node| node.parse::<Endpoint>().unwrap());
        let dates = Dates::default();
        dates.note(&nodes[0], Some(TimestampMs(9000)));
        assert_eq!(dates.agreed(&nodes), None);
        assert_eq!(dates.agreed(&nodes[..1]), Some(TimestampMs(9000)));
        dates.note(&nodes[1], Some(TimestampMs(1000)));
        assert_eq!(dates.agreed(&nodes), Some(TimestampMs(1000)));
        dates.note(&nodes[2], Some(TimestampMs(2000)));
        assert_eq!(dates.agreed(&nodes), Some(TimestampMs(2000)));
    }

    #[tokio::test(start_paused = true)]
    async fn old_dates_count_until_two_nodes_have_contradicted_them() {
        let nodes = ["a:1", "b:1", "c:1", "d:1"].map(|node| node.parse::<Endpoint>().unwrap());
        let dates = Dates::default();
        dates.note(&nodes[0], Some(TimestampMs(8000)));
        dates.note(&nodes[1], Some(TimestampMs(8000)));
        tokio::time::advance(Duration::from_secs(1)).await;
        dates.note(&nodes[2], Some(TimestampMs(1000)));
        assert_eq!(dates.agreed(&nodes), Some(TimestampMs(9000)));
        dates.note(&nodes[3], Some(TimestampMs(2000)));
        assert_eq!(dates.agreed(&nodes), Some(TimestampMs(2000)));
    }
}
