//! The time according to the nodes.

use std::collections::BTreeMap;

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

impl Dates {
    pub(super) fn note(&self, endpoint: &Endpoint, shown: Option<TimestampMs>) {
        let Some(shown) = shown else { return };
        self.0.lock().insert(endpoint.to_string(), Date { shown, received: Instant::now() });
    }

    /// The second latest of the nodes' times, so that no single node can move the time forward. With only one endpoint,
    /// that node's time.
    pub(super) fn agreed(&self, endpoints: &[Endpoint]) -> Option<TimestampMs> {
        let dates = self.0.lock();
        let mut times =
            Vec::from_iter(dates.values().map(|date| date.shown.plus(date.received.elapsed())));
        times.sort_unstable();
        if endpoints.len() > 1 {
            times.pop();
        }
        times.pop()
    }
}

#[cfg(test)]
mod tests {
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
}
