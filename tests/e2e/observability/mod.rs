//! What an operator sees of a real cluster: alarms, logs, and traces in a collector.

mod alarms;
mod logs;
mod tracing;

use std::time::Duration;

/// Time for anything that these tests wait for.
const LIMIT: Duration = Duration::from_secs(120);
