//! Every metric, declared once: its kind, name, labels and help, and how its values are read.
//!
//! `docs/reference/metrics.md` is generated from this file. After a change, regenerate it with
//! `UPDATE_EXPECT=1 cargo test -p oncekey-server --lib is_current`.

use std::sync::atomic::Ordering;

use oncekey_api::{Code, alarm::Severity, event::Event, report::Reason};
use oncekey_raft::KINDS;

use super::exposition::{Metric, Samples, Scrape, counter, float, gauge, histogram};
use crate::{
    alarms::{AlarmKind, ClusterView, alarms},
    telemetry::{
        counters::{ClosedConnections, Fetches, SpanCounts},
        process,
    },
};

/// All metrics, under their headings in the docs.
pub(super) const GROUPS: &[(&str, &[Metric])] = &[
    ("Alarms", ALARMS),
    ("Bundles and devices", BUNDLES_AND_DEVICES),
    ("Requests", REQUESTS),
    ("Shards", SHARDS),
    ("Splits", SPLITS),
    ("Disk and process", DISK_AND_PROCESS),
];

const ALARMS: &[Metric] = &[gauge(
    "oncekey_alarm",
    &["alarm", "severity"],
    "1 while this node reports the alarm for its cluster with this severity (`page` or `ticket`), otherwise \
         0.",
    |scrape, out| {
        let alarms = alarms(&ClusterView::of(scrape.app));
        for name in AlarmKind::ALL.iter().map(|kind| kind.name()) {
            for severity in [Severity::Page, Severity::Ticket] {
                let is_listed =
                    alarms.iter().any(|alarm| alarm.name == name && alarm.severity == severity);
                out.labelled(&[&name, &severity.as_str()], u8::from(is_listed));
            }
        }
    },
)
.advice("`oncekey cluster status` has the details. The [runbook](../operate/runbook.md) has a section for each alarm.")];

const BUNDLES_AND_DEVICES: &[Metric] = &[
    gauge("oncekey_users", &[], "Users with a device, in the whole cluster.", |scrape, out| {
        out.optional(scrape.count.map(|count| count.users))
    })
    .advice("Every node has the total, so take the `max`, not the `sum`."),
    gauge("oncekey_devices", &[], "Registered devices, in the whole cluster.", |scrape, out| {
        out.optional(scrape.count.map(|count| count.devices))
    }),
    counter(
        "oncekey_one_time_prekeys_total",
        &["shard", "kind", "status"],
        "Requested one-time prekeys, by status: `issued`, `exhausted` (the pool was empty), `abandoned` (it was \
         empty, and its device has published nothing for two weeks) or `withheld` (a rate limit was exceeded). \
         A kind that the device has never published does not count.",
        one_time_prekeys,
    ),
    counter(
        "oncekey_bundles_unavailable_total",
        &[],
        "Bundles served without a quorum, so without a one-time prekey.",
        |scrape, out| out.value(scrape.app.metrics.bundles_unavailable.total()),
    ),
    counter(
        "oncekey_fetches_total",
        &["outcome"],
        "Single-user fetches that this node served, by outcome: `fresh`, `repeated` (a retry), `unavailable` \
         (served without a quorum) or `refused`.",
        |scrape, out| {
            let Fetches { fresh, repeated, unavailable, refused } = &scrape.app.metrics.fetches;
            out.counters([
                ("fresh", fresh),
                ("repeated", repeated),
                ("unavailable", unavailable),
                ("refused", refused),
            ]);
        },
    ),
    counter(
        "oncekey_fetches_repeated_total",
        &["shard"],
        "Retried fetches that got their original response, counted by the shard's leader.",
        |scrape, out| {
            for (shard, metrics) in scrape.app.node.shard_metrics() {
                out.labelled(&[&shard], metrics.repeated.total());
            }
        },
    )
    .advice("If it is high, responses are getting lost, or the timeouts of clients are too short."),
    histogram(
        "oncekey_pool_size",
        &["kind"],
        "One-time prekeys left in a pool after a fetch.",
        |scrape, out| {
            for (kind, sizes) in KINDS.iter().zip(&scrape.app.node.metrics().pool_sizes) {
                out.histogram(&[kind], sizes);
            }
        },
    ),
    histogram(
        "oncekey_signed_prekey_age_seconds",
        &[],
        "Age of the signed prekey in each bundle that was served.",
        |scrape, out| out.histogram(&[], &scrape.app.node.metrics().signed_prekey_ages),
    ),
    counter(
        "oncekey_signed_prekeys_expired_total",
        &[],
        "Bundles with an expired signed prekey, which clients refuse.",
        |scrape, out| out.value(scrape.app.node.metrics().signed_prekeys_expired.total()),
    )
    .advice("Remove devices that are gone."),
    counter(
        "oncekey_handshake_failures_total",
        &["reason"],
        "Failed handshakes that devices have reported, by reason.",
        |scrape, out| {
            let reasons = Reason::ALL.iter().filter(|reason| **reason != Reason::ClusterRollback);
            out.counters(reasons.map(|reason| (reason.as_str(), scrape.app.metrics.reported(*reason))));
        },
    )
    .advice("See the [runbook](../operate/support.md#first-messages-cannot-be-decrypted)."),
    counter(
        "oncekey_rollback_reports_total",
        &[],
        "Reports from devices that the cluster has lost acknowledged writes, or offers used one-time prekeys.",
        |scrape, out| out.value(scrape.app.metrics.reported(Reason::ClusterRollback).total()),
    )
    .advice("See the [runbook](../operate/runbook.md#cluster-rolled-back)."),
    counter(
        "oncekey_signatures_checked_total",
        &[],
        "Signatures of uploaded keys that were verified. Each key of a batch counts as one.",
        |scrape, out| out.value(scrape.app.metrics.signatures.total()),
    ),
    counter(
        "oncekey_publishes_superseded_total",
        &[],
        "Publishes of which a part was left out, because a later write had decided it. Only cluster version 1 does that.",
        |scrape, out| out.value(scrape.app.metrics.superseded_publishes.total()),
    ),
    counter(
        "oncekey_writes_old_total",
        &[],
        "Unsigned writes whose time was more than five minutes behind.",
        |scrape, out| out.value(scrape.app.metrics.old_writes.total()),
    )
    .advice("Unless a retry queue is draining, a backend's clock is behind; see the [runbook](../operate/runbook.md#stale-writes)."),
    counter("oncekey_events_total", &["event"], "Events sent to devices.", |scrape, out| {
        out.counters(Event::NAMES.into_iter().zip(&scrape.app.metrics.events))
    }),
    gauge("oncekey_event_streams", &[], "Open event streams.", |scrape, out| {
        out.value(scrape.app.streams.len())
    })
    .advice("At half of `http.connections_max`, further devices poll instead."),
];

const REQUESTS: &[Metric] = &[
    counter(
        "oncekey_http_requests_total",
        &["endpoint", "code"],
        "HTTP requests, by endpoint and error code. The code of a successful request is `ok`.",
        requests,
    ),
    counter(
        "oncekey_client_failures_total",
        &["code"],
        "Client requests that failed with a 5xx status, even if the client had stopped waiting. In a request for \
         several users, each user counts.",
        |scrape, out| out.counters(scrape.app.metrics.client_failures.by_code()),
    )
    .advice("See the [runbook](../operate/runbook.md#requests-failing)."),
    histogram(
        "oncekey_http_request_duration_seconds",
        &["endpoint"],
        "Time from receiving the headers of a request until its response is ready.",
        |scrape, out| {
            let operations = scrape.app.metrics.operations.iter();
            for operation in operations.filter(|operation| operation.duration.distribution().total() > 0) {
                out.durations(&[&operation.name], &operation.duration);
            }
        },
    ),
    gauge("oncekey_http_requests_in_flight", &[], "HTTP requests that are being served.", |scrape, out| {
        out.value(scrape.app.metrics.in_flight.load(Ordering::Relaxed))
    })
    .advice("At `http.concurrency_max`, further requests are refused."),
    counter(
        "oncekey_anonymous_requests_total",
        &["access_key"],
        "Reads and fetches with an access key in place of a token, by whether the key was `valid` or `invalid`.",
        |scrape, out| {
            let keys = &scrape.app.access_keys;
            out.counters([("valid", &keys.accepted), ("invalid", &keys.refused)]);
        },
    )
    .advice("If many are `invalid`, an attacker is guessing keys, or a restore has brought back keys that were \
         rotated."),
    counter(
        "oncekey_http_rate_limited_total",
        &["limit"],
        "Requests refused by a rate limit: `caller` (one user or device), `address` (authenticated requests from \
         one address), `unauthenticated` (requests without valid credentials from one address), `replays` \
         (repeated signatures of one device), `address_replays` (repeated signatures from one address), \
         `access_key` (the holders of one key), `address_anonymous` (valid access keys from one address), \
         `unknown_signatures` or `unknown_access_keys` (unrecognized credentials from all clients together).",
        |scrape, out| out.counters(scrape.app.metrics.limits.iter().map(|limit| (limit.name, &limit.refused))),
    )
    .advice("`address`, `caller`, `address_anonymous` and `access_key` delay real users; see \
         [limits](limits.md). The other limits point to an attack or a broken client."),
    counter(
        "oncekey_connections_closed_total",
        &["reason"],
        "Connections closed by the node, by reason: `address` (too many connections or event streams from one \
         address), `handshake` (TLS or the PROXY protocol failed), `idle` (evicted for a new connection) or \
         `not_reading` (the client does not read responses).",
        |scrape, out| {
            let ClosedConnections { address, handshake, idle, not_reading } =
                &*scrape.app.metrics.closed;
            out.counters([
                ("address", address),
                ("handshake", handshake),
                ("idle", idle),
                ("not_reading", not_reading),
            ]);
        },
    )
    .advice("If it is high, the node is under attack, or a proxy is missing from `http.trusted_proxies`."),
    counter(
        "oncekey_backend_requests_total",
        &["key"],
        "Requests with each backend key, which is named by the first eight digits of its hash.",
        |scrape, out| {
            let backends = scrape.app.authenticator.backends();
            for (key, requests) in backends.map(|keys| keys.requests()).unwrap_or_default() {
                out.labelled(&[&key], requests);
            }
        },
    )
    .advice("Remove an old key when its count has stopped growing on all nodes."),
    gauge(
        "oncekey_certificate_expiry_timestamp_seconds",
        &["certificate"],
        "Unix time when the `node` or `public` certificate expires.",
        |scrape, out| {
            for certificate in &scrape.app.certificates.all {
                out.labelled(&[&certificate.label], certificate.validity().expires.0);
            }
        },
    ),
    counter(
        "oncekey_certificate_reloads_total",
        &["certificate", "result"],
        "Reloads of changed certificate files, by result: `loaded` or `refused`.",
        |scrape, out| {
            for certificate in &scrape.app.certificates.all {
                let (loaded, refused) = certificate.reloads();
                out.labelled(&[&certificate.label, &"loaded"], loaded);
                out.labelled(&[&certificate.label, &"refused"], refused);
            }
        },
    )
    .advice("If a reload is `refused`, the node's log says why."),
];

const SHARDS: &[Metric] = &[
    gauge("oncekey_shard_leader", &["shard"], "1 if this node leads the shard.", |scrape, out| {
        out.shards(scrape, |shard| u8::from(shard.leader == Some(scrape.status.node)))
    }),
    gauge(
        "oncekey_shard_has_leader",
        &["shard"],
        "1 if this node knows a leader that a quorum follows.",
        |scrape, out| {
            out.shards(scrape, |shard| u8::from(shard.leader.is_some() && shard.in_contact))
        },
    ),
    gauge(
        "oncekey_shard_in_contact",
        &["shard"],
        "1 if this node recently heard from the leader or, as leader, from a quorum.",
        |scrape, out| out.shards(scrape, |shard| u8::from(shard.in_contact)),
    ),
    gauge("oncekey_shard_term", &["shard"], "Current Raft term of the shard.", |scrape, out| {
        out.shards(scrape, |shard| shard.term)
    }),
    counter(
        "oncekey_shard_leader_changes_total",
        &["shard"],
        "Times that this node became the shard's leader.",
        |scrape, out| {
            for (shard, metrics) in scrape.app.node.shard_metrics() {
                out.labelled(&[&shard], metrics.leader_changes.total());
            }
        },
    ),
    gauge(
        "oncekey_scrub_age_seconds",
        &[],
        "Time since this node began its last complete scrub, or since it started if there was none.",
        |scrape, out| out.value(scrape.app.node.scrub_age().as_secs()),
    ),
    gauge(
        "oncekey_peer_round_trip_seconds",
        &["peer"],
        "Mean round-trip time to each reachable node.",
        |scrape, out| {
            for (peer, path) in &scrape.report.paths {
                out.labelled(&[peer], path.round_trip.as_secs_f64());
            }
        },
    ),
    gauge(
        "oncekey_peer_relays",
        &["peer"],
        "Nodes that relay the connection to this peer; 0 if it is direct.",
        |scrape, out| {
            for (peer, path) in &scrape.report.paths {
                out.labelled(&[peer], path.relays.len());
            }
        },
    ),
    counter(
        "oncekey_peer_requests_total",
        &["request"],
        "Requests from other nodes. Their types may change between versions.",
        |scrape, out| out.counters(scrape.app.node.peer_requests()),
    ),
    gauge(
        "oncekey_shard_last_log_index",
        &["shard"],
        "Index of the last entry in the shard's Raft log on this node.",
        |scrape, out| out.shards(scrape, |shard| shard.last_log.0),
    ),
    gauge(
        "oncekey_shard_committed_index",
        &["shard"],
        "Index of the shard's last committed entry, as far as this node knows.",
        |scrape, out| out.shards(scrape, |shard| shard.committed.0),
    ),
    gauge(
        "oncekey_shard_applied_index",
        &["shard"],
        "Index of the shard's last entry that this node has applied.",
        |scrape, out| out.shards(scrape, |shard| shard.applied.0),
    ),
    gauge(
        "oncekey_shard_replica_lag_entries",
        &["shard", "replica"],
        "Log entries by which a replica lags behind, reported by the shard's leader.",
        |scrape, out| {
            for shard in &scrape.status.shards {
                for (replica, matched) in &shard.followers {
                    let lag = shard.last_log.0.saturating_sub(matched.0);
                    out.labelled(&[&shard.shard, replica], lag);
                }
            }
        },
    ),
    gauge(
        "oncekey_shard_commands_queued",
        &["shard"],
        "Commands that wait for the next log entry.",
        |scrape, out| out.shards(scrape, |shard| shard.queued),
    )
    .advice("If it grows, the shard commits more slowly than commands arrive."),
    histogram(
        "oncekey_shard_commit_duration_seconds",
        &["shard"],
        "Time to commit an entry on a quorum.",
        |scrape, out| {
            for (shard, metrics) in scrape.app.node.shard_metrics() {
                out.durations(&[&shard], &metrics.commit);
            }
        },
    ),
    gauge(
        "oncekey_last_backup_timestamp_seconds",
        &[],
        "Unix time of the last complete [backup](../operate/backup.md); 0 if there was none.",
        |scrape, out| out.value(scrape.status.last_backup.to_seconds().0),
    ),
    histogram(
        "oncekey_entry_apply_duration_seconds",
        &[],
        "Time to apply a Raft log entry to the state machine.",
        |scrape, out| out.durations(&[], &scrape.app.node.metrics().apply),
    )
    .advice("If it is high, raise `storage.cache_bytes`."),
    histogram("oncekey_entry_commands", &[], "Commands per log entry.", |scrape, out| {
        out.histogram(&[], &scrape.app.node.metrics().entry_commands)
    }),
];

const SPLITS: &[Metric] = &[
    gauge(
        "oncekey_shards",
        &[],
        "Shards of the cluster, without the one that a split is filling.",
        |scrape, out| {
            let split = scrape.split.as_ref();
            out.value(split.map_or(scrape.status.placement.len(), |split| split.shards.into()));
        },
    ),
    gauge(
        "oncekey_shards_wanted",
        &[],
        "Shards after all [splits](../operate/scaling.md) that are requested or due.",
        |scrape, out| {
            let split = scrape.split.as_ref();
            out.value(
                split.map_or(scrape.status.placement.len(), |split| split.shards_wanted.into()),
            );
        },
    ),
    gauge(
        "oncekey_split_progress_ratio",
        &[],
        "Share of the moving users that the new shard has taken over; 0 if no split runs.",
        |scrape, out| {
            let running = scrape.split.as_ref().and_then(|split| split.running);
            out.value(running.map_or(0.0, |split| f64::from(split.percent) / 100.0));
        },
    ),
    gauge("oncekey_split_postponed", &[], "1 while a split waits for something.", |scrape, out| {
        out.value(u8::from(scrape.split.as_ref().is_some_and(|split| split.postponed.is_some())))
    })
    .advice("`oncekey cluster status` says what it waits for."),
];

const DISK_AND_PROCESS: &[Metric] = &[
    histogram(
        "oncekey_wal_write_duration_seconds",
        &[],
        "Time to write a batch to the write-ahead log.",
        |scrape, out| out.durations(&[], &scrape.app.node.wal_times().write),
    ),
    histogram(
        "oncekey_wal_sync_duration_seconds",
        &[],
        "Time to sync the write-ahead log to disk. Every commit waits for a sync.",
        |scrape, out| out.durations(&[], &scrape.app.node.wal_times().sync),
    ),
    histogram(
        "oncekey_state_flush_duration_seconds",
        &[],
        "Time to flush a shard's memtable to the state engine.",
        |scrape, out| out.durations(&[], &scrape.app.node.state_times().flush),
    ),
    histogram(
        "oncekey_state_checkpoint_duration_seconds",
        &[],
        "Time to checkpoint a shard's state, after which its Raft log can be purged.",
        |scrape, out| out.durations(&[], &scrape.app.node.state_times().checkpoint),
    ),
    counter(
        "oncekey_wal_batches_total",
        &[],
        "Batches written to the write-ahead log.",
        |scrape, out| out.value(scrape.status.wal.batches),
    ),
    counter("oncekey_wal_syncs_total", &[], "Syncs of the write-ahead log.", |scrape, out| {
        out.value(scrape.status.wal.syncs)
    }),
    counter(
        "oncekey_wal_records_total",
        &[],
        "Records written to the write-ahead log.",
        |scrape, out| out.value(scrape.status.wal.records),
    ),
    gauge(
        "oncekey_wal_segments",
        &[],
        "Segment files of the write-ahead log that are in use.",
        |scrape, out| out.value(scrape.status.wal.segments),
    )
    .advice("If it keeps growing, a replica is down."),
    gauge("oncekey_wal_disk_bytes", &[], "Size of the write-ahead log on disk.", |scrape, out| {
        out.value(scrape.status.wal.bytes)
    }),
    gauge(
        "oncekey_wal_queued_bytes",
        &[],
        "Bytes waiting to be written to the write-ahead log.",
        |scrape, out| out.value(scrape.status.wal.queued_bytes),
    )
    .advice("If it stays high, the disk is the bottleneck."),
    gauge(
        "oncekey_disk_size_bytes",
        &[],
        "Size of the file system that holds `node.data_dir`.",
        |scrape, out| out.value(scrape.app.node.disk_space().total),
    ),
    gauge(
        "oncekey_disk_free_bytes",
        &[],
        "Free space on the file system that holds `node.data_dir`.",
        |scrape, out| out.value(scrape.app.node.disk_space().free),
    ),
    gauge(
        "oncekey_build_info",
        &["version"],
        "Always 1. The label has the version of the program.",
        |_, out| out.labelled(&[&env!("CARGO_PKG_VERSION")], 1),
    )
    .advice("If nodes report different versions for long, finish the upgrade."),
    gauge("oncekey_wall_clock_seconds", &[], "Unix time by this node's clock.", |scrape, out| {
        out.value(float(scrape.report.now.0) / 1000.0)
    }),
    counter(
        "oncekey_spans_total",
        &["outcome"],
        "Trace spans, by outcome: `sent` to the collector, or `dropped`.",
        |scrape, out| {
            let SpanCounts { sent, dropped } = &*scrape.app.tracing.counts;
            out.counters([("sent", sent), ("dropped", dropped)]);
        },
    ),
    counter(
        "oncekey_log_lines_dropped_total",
        &[],
        "Log lines that were lost, because standard error was blocked or closed.",
        |_, out| out.value(process::DROPPED_LOG_LINES.load(Ordering::Relaxed)),
    ),
    gauge("process_start_time_seconds", &[], "Unix time when the node started.", |scrape, out| {
        out.value(float(scrape.report.started.0) / 1000.0)
    }),
    counter(
        "process_cpu_seconds_total",
        &[],
        "User and system CPU time of the process.",
        |_, out| out.optional(process::cpu_time("self").map(|cpu| cpu.as_secs_f64())),
    ),
    gauge("process_resident_memory_bytes", &[], "Resident memory of the process.", |_, out| {
        out.optional(process::resident_bytes())
    }),
    gauge(
        "process_open_fds",
        &[],
        "Open file descriptors of the process, including connections.",
        |_, out| out.optional(process::open_files()),
    ),
];

fn one_time_prekeys(scrape: &Scrape<'_>, out: &mut Samples<'_>) {
    for (shard, metrics) in scrape.app.node.shard_metrics() {
        for (kind, counts) in KINDS.iter().zip(&metrics.one_time_prekeys) {
            out.labelled(&[&shard, kind, &"issued"], counts.issued.total());
            out.labelled(&[&shard, kind, &"exhausted"], counts.exhausted.total());
            out.labelled(&[&shard, kind, &"abandoned"], counts.abandoned.total());
            out.labelled(&[&shard, kind, &"withheld"], counts.withheld.total());
        }
    }
}

fn requests(scrape: &Scrape<'_>, out: &mut Samples<'_>) {
    for operation in &scrape.app.metrics.operations {
        out.labelled(&[&operation.name, &"ok"], operation.ok.total());
        let problems = Code::ALL.iter().zip(&operation.problems);
        // Skip the error codes that the operation has never returned. Most never occur, and each
        // would be a time series of its own.
        for (code, count) in problems.filter(|(_, count)| count.total() > 0) {
            out.labelled(&[&operation.name, code], count.total());
        }
    }
}
