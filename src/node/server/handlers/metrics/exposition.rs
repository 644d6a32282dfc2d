//! What a metric is, and how it is written in the text format of OpenMetrics.
//!
//! We do not use `prometheus-client`, because passing these values to its encoder takes more code
//! than writing the text. Labels are our own names and numbers, so none needs escaping.

use std::fmt::Display;

use oncekey_raft::{
    NodeReport, NodeStatus, ShardStatus, SplitStatus, UserCount,
    metrics::{Counter, Histogram},
};

use crate::app::App;

/// Histograms of durations count microseconds, and Prometheus expects seconds.
const MICROSECONDS: f64 = 1e6;

pub(super) struct Metric {
    pub(super) name: &'static str,
    /// `counter`, `gauge` or `histogram`.
    pub(super) kind: &'static str,
    pub(super) labels: &'static [&'static str],
    /// What the metric means, for Prometheus and for `docs/reference/metrics.md`.
    pub(super) help: &'static str,
    /// What an operator does about a suspicious value; empty if an alert covers it, or there is
    /// nothing to do.
    #[cfg_attr(
        not(test),
        allow(
            dead_code,
            reason = "only docs/reference/metrics.md shows it, which a test generates"
        )
    )]
    pub(super) advice: &'static str,
    read: Read,
}

/// Reads the current values of a metric from the node.
type Read = fn(&Scrape<'_>, &mut Samples<'_>);

/// The state of the node for one scrape. Computing the status and the report looks at every shard,
/// so that is done once, and all metrics share the result.
pub(super) struct Scrape<'a> {
    pub(super) app: &'a App,
    pub(super) status: NodeStatus,
    pub(super) report: NodeReport,
    pub(super) split: Option<SplitStatus>,
    pub(super) count: Option<UserCount>,
}

pub(super) const fn counter(
    name: &'static str,
    labels: &'static [&'static str],
    help: &'static str,
    read: Read,
) -> Metric {
    Metric { name, kind: "counter", labels, help, advice: "", read }
}

pub(super) const fn gauge(
    name: &'static str,
    labels: &'static [&'static str],
    help: &'static str,
    read: Read,
) -> Metric {
    Metric { name, kind: "gauge", labels, help, advice: "", read }
}

pub(super) const fn histogram(
    name: &'static str,
    labels: &'static [&'static str],
    help: &'static str,
    read: Read,
) -> Metric {
    Metric { name, kind: "histogram", labels, help, advice: "", read }
}

impl Metric {
    pub(super) const fn advice(self, advice: &'static str) -> Self {
        Self { advice, ..self }
    }

    /// Appends the description of the metric and its current samples to `text`.
    pub(super) fn write(&self, scrape: &Scrape<'_>, text: &mut String) {
        let Self { name, kind, help, .. } = self;
        // OpenMetrics describes a counter under its name without the suffix.
        let family = name.strip_suffix("_total").unwrap_or(name);
        text.push_str(&format!("# HELP {family} {help}\n# TYPE {family} {kind}\n"));
        (self.read)(scrape, &mut Samples { metric: self, text });
    }
}

/// The values of a sample's labels, in the order in which its metric declares their names.
type Labels<'a> = &'a [&'a dyn Display];

/// Writes the samples of one metric.
pub(super) struct Samples<'a> {
    metric: &'a Metric,
    text: &'a mut String,
}

impl Samples<'_> {
    /// Adds the only sample of a metric without labels.
    pub(super) fn value(&mut self, value: impl Display) {
        self.labelled(&[], value);
    }

    /// Like [`value`](Self::value), but adds no sample if the value is unavailable.
    pub(super) fn optional(&mut self, value: Option<impl Display>) {
        if let Some(value) = value {
            self.value(value);
        }
    }

    pub(super) fn labelled(&mut self, labels: Labels<'_>, value: impl Display) {
        self.line("", labels, None, value);
    }

    /// Adds counters that differ in the metric's one label.
    pub(super) fn counters<'a, 'b>(
        &mut self,
        counters: impl IntoIterator<Item = (&'a str, &'b Counter)>,
    ) {
        for (label, counter) in counters {
            self.labelled(&[&label], counter.total());
        }
    }

    /// Adds a sample for each shard of which this node has a replica.
    pub(super) fn shards<T: Display>(
        &mut self,
        scrape: &Scrape<'_>,
        value: impl Fn(&ShardStatus) -> T,
    ) {
        for shard in &scrape.status.shards {
            self.labelled(&[&shard.shard], value(shard));
        }
    }

    pub(super) fn histogram(&mut self, labels: Labels<'_>, histogram: &Histogram) {
        self.buckets(labels, histogram, 1.0);
    }

    pub(super) fn durations(&mut self, labels: Labels<'_>, histogram: &Histogram) {
        self.buckets(labels, histogram, MICROSECONDS);
    }

    /// Writes a histogram, with its values divided by `per_unit`. Each bucket includes the ones
    /// before it.
    fn buckets(&mut self, labels: Labels<'_>, histogram: &Histogram, per_unit: f64) {
        let seen = histogram.distribution();
        let bounds = histogram.bounds().iter().map(|bound| decimal(float(*bound) / per_unit));
        let mut total = 0;
        for (bound, count) in bounds.chain(["+Inf".to_owned()]).zip(&seen.counts) {
            total += count;
            self.line("_bucket", labels, Some(&bound), total);
        }

        self.line("_count", labels, None, total);
        self.line("_sum", labels, None, decimal(float(seen.sum) / per_unit));
    }

    fn line(&mut self, suffix: &str, labels: Labels<'_>, bound: Option<&str>, value: impl Display) {
        let Metric { name, labels: names, .. } = self.metric;
        debug_assert_eq!(names.len(), labels.len(), "{name} declares other labels");

        let pairs = names.iter().zip(labels).map(|(name, value)| format!(r#"{name}="{value}""#));
        let pairs: Vec<_> = pairs.chain(bound.map(|bound| format!(r#"le="{bound}""#))).collect();
        let labels =
            if pairs.is_empty() { String::new() } else { format!("{{{}}}", pairs.join(",")) };
        self.text.push_str(&format!("{name}{suffix}{labels} {value}\n"));
    }
}

/// Writes a number with a decimal point, as the format requires for the bounds of buckets.
fn decimal(number: f64) -> String {
    if number.fract() == 0.0 { format!("{number:.1}") } else { number.to_string() }
}

/// Converts a count to a sample's value. Beyond 2^53 the last digits are lost, which is fine for a
/// metric.
#[expect(clippy::cast_precision_loss, reason = "a metric may round")]
pub(super) fn float(number: u64) -> f64 {
    number as f64
}
