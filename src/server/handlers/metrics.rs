//! Metrics for Prometheus, in the format of OpenMetrics.

use std::{
    fmt::Display,
    sync::{Arc, atomic::Ordering},
};

use axum::{
    extract::State,
    http::header,
    response::{IntoResponse as _, Response},
};
use oncekey_api::{Code, event::Event, report::Reason};
use oncekey_raft::{
    KINDS, ShardStatus, Trouble,
    metrics::{Counter, Histogram},
};
use oncekey_types::ShardId;

use crate::{
    app::App,
    telemetry::{process, trace::SpanCounts},
};

pub(crate) const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Explains every metric: the help texts come from here.
const DOCUMENTATION: &str = include_str!("../../../docs/metrics.md");

pub(crate) async fn metrics(State(app): State<Arc<App>>) -> Response {
    let mut page = Page(String::new());
    requests(&app, &mut page);
    fetches(&app, &mut page);
    devices(&app, &mut page);
    shards(&app, &mut page);
    peers(&app, &mut page);
    disk(&app, &mut page);
    process(&app, &mut page);
    page.0.push_str("# EOF\n");
    ([(header::CONTENT_TYPE, CONTENT_TYPE)], page.0).into_response()
}

fn requests(app: &App, page: &mut Page) {
    let operations = &app.metrics.operations;
    page.values(
        "oncekey_http_requests_total",
        operations.iter().flat_map(|operation| {
            let problems = Code::ALL.iter().map(|code| code.as_str()).zip(&operation.problems);
            // Most pairs never happen.
            let happened = problems.filter(|(_, count)| count.total() > 0);
            let all = [("ok", &operation.ok)].into_iter().chain(happened);
            let name = operation.name;
            all.map(move |(code, count)| {
                (format!(r#"endpoint="{name}",code="{code}""#), count.total())
            })
        }),
    );
    let seen = operations.iter().filter(|it| it.duration.distribution().total() > 0);
    page.histograms(
        "oncekey_http_request_duration_seconds",
        MICROSECONDS,
        seen.map(|it| (format!(r#"endpoint="{}""#, it.name), &it.duration)),
    );
    let in_flight = app.metrics.in_flight.load(Ordering::Relaxed);
    page.value("oncekey_http_requests_in_flight", in_flight);
    let failures = app.metrics.client_failures.by_code();
    page.values("oncekey_client_failures_total", labelled("code", failures));
    page.value("oncekey_token_keys_missing", u8::from(app.authenticator.missing_keys().is_some()));
    let limits = app.metrics.limits.iter().map(|limit| (limit.name, &limit.refused));
    page.values("oncekey_http_rate_limited_total", labelled("limit", limits));
    let closed = &app.metrics.closed;
    let reasons = [
        ("address", &closed.address),
        ("handshake", &closed.handshake),
        ("idle", &closed.idle),
        ("not_reading", &closed.not_reading),
    ];
    page.values("oncekey_connections_closed_total", labelled("reason", reasons));
    let certificates = || app.certificates.iter();
    page.values(
        "oncekey_certificate_expiry_timestamp_seconds",
        certificates().map(|it| (format!(r#"certificate="{}""#, it.label), it.expires().0)),
    );
    page.values(
        "oncekey_certificate_reloads_total",
        certificates().flat_map(|it| {
            let (taken, refused) = it.reloads();
            [("taken", taken), ("refused", refused)].map(|(result, count)| {
                (format!(r#"certificate="{}",result="{result}""#, it.label), count)
            })
        }),
    );
}

fn fetches(app: &App, page: &mut Page) {
    let fetches = &app.metrics.fetches;
    let outcomes = [
        ("fresh", &fetches.fresh),
        ("repeated", &fetches.repeated),
        ("unavailable", &fetches.unavailable),
        ("refused", &fetches.refused),
    ];
    page.values("oncekey_fetches_total", labelled("outcome", outcomes));
    page.value("oncekey_bundles_unavailable_total", app.metrics.unavailable.total());
    page.values(
        "oncekey_one_time_prekeys_total",
        app.node.shard_metrics().flat_map(|(shard, measures)| {
            KINDS.into_iter().zip(&measures.one_time_prekeys).flat_map(move |(kind, it)| {
                let counts = [
                    ("issued", &it.issued),
                    ("exhausted", &it.exhausted),
                    ("withheld", &it.withheld),
                ];
                counts.map(|(status, count)| {
                    let labels = format!(r#"shard="{shard}",kind="{kind}",status="{status}""#);
                    (labels, count.total())
                })
            })
        }),
    );
    page.values(
        "oncekey_fetches_repeated_total",
        app.node.shard_metrics().map(|(id, it)| (shard(id), it.repeated.total())),
    );
    let measures = app.node.metrics();
    let kinds = KINDS.into_iter().map(|kind| format!(r#"kind="{kind}""#));
    page.histograms("oncekey_pool_size", 1.0, kinds.zip(&measures.pool_sizes));
    page.histogram("oncekey_signed_prekey_age_seconds", 1.0, &measures.signed_prekey_ages);
    page.value("oncekey_signed_prekeys_expired_total", measures.signed_prekeys_expired.total());
}

fn devices(app: &App, page: &mut Page) {
    let reasons = Reason::ALL.iter().map(|reason| reason.as_str()).zip(&app.metrics.failures);
    page.values("oncekey_handshake_failures_total", labelled("reason", reasons));
    page.value("oncekey_signatures_checked_total", app.metrics.signatures.total());
    let events = Event::NAMES.into_iter().zip(&app.metrics.events);
    page.values("oncekey_events_total", labelled("event", events));
    page.value("oncekey_event_streams", app.streams.len());
}

fn shards(app: &App, page: &mut Page) {
    let status = app.node.status();
    let mut each = |name, value: &dyn Fn(&ShardStatus) -> u64| {
        page.values(name, status.shards.iter().map(|it| (shard(it.shard), value(it))));
    };
    each("oncekey_shard_leader", &|it| (it.leader == Some(status.node)).into());
    each("oncekey_shard_has_leader", &|it| (it.leader.is_some() && it.in_contact).into());
    each("oncekey_shard_in_contact", &|it| it.in_contact.into());
    each("oncekey_shard_term", &|it| it.term);
    each("oncekey_shard_last_log_index", &|it| it.last_log.0);
    each("oncekey_shard_committed_index", &|it| it.committed.0);
    each("oncekey_shard_applied_index", &|it| it.applied.0);
    each("oncekey_shard_commands_queued", &|it| u64::try_from(it.queued).unwrap_or(u64::MAX));
    page.values(
        "oncekey_shard_replica_lag_entries",
        status.shards.iter().flat_map(|it| {
            it.followers.iter().map(|(node, matched)| {
                let lag = it.last_log.0.saturating_sub(matched.0);
                (format!(r#"shard="{}",replica="{node}""#, it.shard), lag)
            })
        }),
    );
    page.values(
        "oncekey_shard_leader_changes_total",
        app.node.shard_metrics().map(|(id, it)| (shard(id), it.leader_changes.total())),
    );
    page.histograms(
        "oncekey_shard_commit_duration_seconds",
        MICROSECONDS,
        app.node.shard_metrics().map(|(id, it)| (shard(id), &it.commit)),
    );
    page.value("oncekey_last_backup_timestamp_seconds", status.last_backup.to_seconds().0);
    let logs = app.metrics.logs.lock().clone().into_iter();
    page.values(
        "oncekey_tlog_complete_timestamp_seconds",
        logs.map(|(id, complete)| (shard(id), complete.0)),
    );
    let measures = app.node.metrics();
    page.histogram("oncekey_entry_apply_duration_seconds", MICROSECONDS, &measures.apply);
    page.histogram("oncekey_entry_commands", 1.0, &measures.entry_commands);
}

fn peers(app: &App, page: &mut Page) {
    let report = app.node.report();
    let has = |name| u8::from(report.troubles.iter().any(|it| it.trouble.name() == name));
    page.values(
        "oncekey_trouble",
        Trouble::NAMES.map(|name| (format!(r#"kind="{name}""#), has(name))),
    );
    let paths = || report.paths.iter().map(|(node, path)| (format!(r#"peer="{node}""#), path));
    let round_trips = paths().map(|(peer, path)| (peer, path.round_trip.as_secs_f64()));
    page.values("oncekey_peer_round_trip_seconds", round_trips);
    page.values("oncekey_peer_relays", paths().map(|(peer, path)| (peer, path.relays.len())));
}

fn disk(app: &App, page: &mut Page) {
    let wal = app.node.status().wal;
    page.value("oncekey_wal_segments", wal.segments);
    page.value("oncekey_wal_disk_bytes", wal.bytes);
    page.value("oncekey_wal_queued_bytes", wal.queued_bytes);
    page.value("oncekey_wal_batches_total", wal.batches);
    page.value("oncekey_wal_syncs_total", wal.syncs);
    page.value("oncekey_wal_records_total", wal.records);
    let (wal, state) = (app.node.wal_times(), app.node.state_times());
    page.histogram("oncekey_wal_write_duration_seconds", MICROSECONDS, &wal.write);
    page.histogram("oncekey_wal_sync_duration_seconds", MICROSECONDS, &wal.sync);
    page.histogram("oncekey_state_flush_duration_seconds", MICROSECONDS, &state.flush);
    page.histogram("oncekey_state_checkpoint_duration_seconds", MICROSECONDS, &state.checkpoint);
    let space = app.node.disk_space();
    page.optional("oncekey_disk_size_bytes", space.map(|space| space.total));
    page.optional("oncekey_disk_free_bytes", space.map(|space| space.free));
}

fn process(app: &App, page: &mut Page) {
    let version = concat!("version=\"", env!("CARGO_PKG_VERSION"), "\"");
    page.values("oncekey_build_info", [(version.to_owned(), 1)]);
    let report = app.node.report();
    page.value("oncekey_wall_clock_seconds", float(report.now.0) / 1000.0);
    page.value("process_start_time_seconds", float(report.started.0) / 1000.0);
    let SpanCounts { sent, dropped } = &*app.tracing.counts;
    page.values("oncekey_spans_total", labelled("outcome", [("sent", sent), ("dropped", dropped)]));
    let cpu_s = process::cpu_time("self").map(|cpu| cpu.as_secs_f64());
    page.optional("process_cpu_seconds_total", cpu_s);
    page.optional("process_resident_memory_bytes", process::resident_bytes());
    page.optional("process_open_fds", process::open_files());
}

const MICROSECONDS: f64 = 1e6;

fn shard(shard: ShardId) -> String {
    format!(r#"shard="{shard}""#)
}

/// Samples of one family that differ in one label.
fn labelled<'a>(
    label: &str,
    counters: impl IntoIterator<Item = (&'a str, &'a Counter)>,
) -> impl Iterator<Item = (String, u64)> {
    counters.into_iter().map(move |(value, count)| (format!(r#"{label}="{value}""#), count.total()))
}

/// Families of metrics as text. Each has samples: labels and a value.
struct Page(String);

impl Page {
    fn value(&mut self, name: &str, value: impl Display) {
        self.optional(name, Some(value));
    }

    fn optional(&mut self, name: &str, value: Option<impl Display>) {
        self.values(name, value.map(|value| (String::new(), value)));
    }

    fn values<T: Display>(&mut self, name: &str, samples: impl IntoIterator<Item = (String, T)>) {
        self.family(name, if name.ends_with("_total") { "counter" } else { "gauge" });
        for (labels, value) in samples {
            self.sample(name, &labels, value);
        }
    }

    fn histogram(&mut self, name: &str, per_unit: f64, histogram: &Histogram) {
        self.histograms(name, per_unit, [(String::new(), histogram)]);
    }

    /// Values of a histogram are shown divided by `per_unit`.
    fn histograms<'a>(
        &mut self,
        name: &str,
        per_unit: f64,
        samples: impl IntoIterator<Item = (String, &'a Histogram)>,
    ) {
        self.family(name, "histogram");
        for (labels, histogram) in samples {
            let seen = histogram.distribution();
            let bounds = histogram.bounds().iter().map(|bound| decimal(float(*bound) / per_unit));
            let comma = if labels.is_empty() { "" } else { "," };
            let mut total = 0;
            for (bound, count) in bounds.chain(["+Inf".to_owned()]).zip(&seen.counts) {
                total += count;
                let labels = format!(r#"{labels}{comma}le="{bound}""#);
                self.sample(&format!("{name}_bucket"), &labels, total);
            }
            self.sample(&format!("{name}_count"), &labels, total);
            self.sample(&format!("{name}_sum"), &labels, decimal(float(seen.sum) / per_unit));
        }
    }

    fn family(&mut self, name: &str, kind: &str) {
        let row = format!("| `{name}` |");
        let row = DOCUMENTATION.lines().find_map(|line| line.strip_prefix(&row));
        let help = row.and_then(|row| row.split('|').nth(2)).unwrap_or_default().trim();
        let family = name.strip_suffix("_total").unwrap_or(name);
        self.0.push_str(&format!("# HELP {family} {help}\n# TYPE {family} {kind}\n"));
    }

    fn sample(&mut self, name: &str, labels: &str, value: impl Display) {
        let line = match labels {
            "" => format!("{name} {value}\n"),
            _ => format!("{name}{{{labels}}} {value}\n"),
        };
        self.0.push_str(&line);
    }
}

/// With a decimal point, as the format wants it for bounds.
fn decimal(number: f64) -> String {
    if number.fract() == 0.0 { format!("{number:.1}") } else { number.to_string() }
}

/// Metrics may be rounded: beyond 2^53 the last digits are lost.
#[expect(clippy::cast_precision_loss, reason = "a metric may round")]
fn float(number: u64) -> f64 {
    number as f64
}
