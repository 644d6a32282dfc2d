//! Reads the metrics of local nodes.

use std::collections::BTreeMap;

use anyhow::Result;
use hyper::Method;
use oncekey_api::path;
use oncekey_local::Cluster;

/// The sum over all nodes for each series, whose name includes its labels.
#[derive(Default)]
pub(crate) struct Metrics(pub(crate) BTreeMap<String, f64>);

impl Metrics {
    pub(crate) async fn read(cluster: &Cluster) -> Result<Self> {
        let mut sums = BTreeMap::<String, f64>::new();
        for node in cluster.nodes() {
            let url = format!("{}{}", cluster.admin(node), path::METRICS);
            let text = cluster.http().request(Method::GET, &url).await?.text();

            let samples = text.lines().filter(|line| !line.starts_with('#'));
            for (series, value) in samples.filter_map(|line| line.rsplit_once(' ')) {
                *sums.entry(series.to_owned()).or_default() += value.parse::<f64>()?;
            }
        }
        Ok(Self(sums))
    }

    /// Keeps the series that have risen, each with its increase.
    pub(crate) fn since(mut self, before: &Self) -> Self {
        self.0.retain(|series, value| {
            *value -= before.0.get(series).unwrap_or(&0.0);
            *value > 0.0
        });
        self
    }

    /// The sum of the series whose names begin with `name`.
    pub(crate) fn sum(&self, name: &str) -> f64 {
        self.0.iter().filter(|(series, _)| series.starts_with(name)).map(|(_, value)| value).sum()
    }

    pub(crate) fn commands_per_entry(&self) -> Option<f64> {
        let commands = self.0.get("oncekey_entry_commands_sum")?;
        let entries = self.0.get("oncekey_entry_commands_count")?;
        Some(commands / entries)
    }
}
