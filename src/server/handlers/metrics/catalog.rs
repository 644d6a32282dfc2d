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
    "1 while this node lists such an alarm about its cluster, with the severity `page` or `ticket`.",
    |now, out| {
        let alarms = alarms(&ClusterView::of(now.app));
        for name in AlarmKind::ALL.iter().map(|kind| kind.name()) {
            for severity in [Severity::Page, Severity::Ticket] {
                let is_listed =
                    alarms.iter().any(|alarm| alarm.name == name && alarm.severity == severity);
                out.labelled(&[&name, &severity.as_str()], u8::from(is_listed));
            }
        }
    },
)
.advice("`oncekey cluster status` has the details, and the [runbook](../operate/runbook.md) a section of the same name.")];

const BUNDLES_AND_DEVICES: &[Metric] = &[
    gauge("oncekey_users", &[], "Users with a device, in the whole cluster.", |now, out| {
        out.optional(now.count.map(|count| count.users))
    })
    .advice("Every node has the total, so take the `max`, not the `sum`."),
    gauge("oncekey_devices", &[], "Registered devices, in the whole cluster.", |now, out| {
        out.optional(now.count.map(|count| count.devices))
    }),
    counter(
        "oncekey_one_time_prekeys_total",
        &["shard", "kind", "status"],
        "One-time prekeys asked for: `issued`, `exhausted` (empty pool) or `withheld` (limit \
         exceeded).",
        one_time_prekeys,
    ),
    counter(
        "oncekey_bundles_unavailable_total",
        &[],
        "Bundles served without a quorum, so without a one-time prekey.",
        |now, out| out.value(now.app.metrics.bundles_unavailable.total()),
    ),
    counter(
        "oncekey_fetches_total",
        &["outcome"],
        "Fetches of one user that this node answered: `fresh`, `repeated` (a retry), \
         `unavailable` or `refused`.",
        |now, out| {
            let Fetches { fresh, repeated, unavailable, refused } = &now.app.metrics.fetches;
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
        "Retries that got their original answer, counted by the leader.",
        |now, out| {
            for (shard, metrics) in now.app.node.shard_metrics() {
                out.labelled(&[&shard], metrics.repeated.total());
            }
        },
    )
    .advice("Many: responses get lost, or clients wait too briefly."),
    histogram(
        "oncekey_pool_size",
        &["kind"],
        "One-time prekeys left in a pool after a fetch.",
        |now, out| {
            for (kind, sizes) in KINDS.iter().zip(&now.app.node.metrics().pool_sizes) {
                out.histogram(&[kind], sizes);
            }
        },
    ),
    histogram(
        "oncekey_signed_prekey_age_seconds",
        &[],
        "Age of the signed prekey in a bundle.",
        |now, out| out.histogram(&[], &now.app.node.metrics().signed_prekey_ages),
    ),
    counter(
        "oncekey_signed_prekeys_expired_total",
        &[],
        "Bundles with an expired signed prekey, which clients refuse.",
        |now, out| out.value(now.app.node.metrics().signed_prekeys_expired.total()),
    )
    .advice("Remove devices that are gone."),
    counter(
        "oncekey_handshake_failures_total",
        &["reason"],
        "Failed handshakes that devices report.",
        |now, out| {
            let reasons = Reason::ALL.iter().filter(|reason| **reason != Reason::ClusterRollback);
            out.counters(reasons.map(|reason| (reason.as_str(), now.app.metrics.reported(*reason))));
        },
    )
    .advice("See the [runbook](../operate/runbook.md#requests-failing)."),
    counter(
        "oncekey_rollback_reports_total",
        &[],
        "Reports of devices that the cluster has lost acknowledged writes, or offers used one-time prekeys.",
        |now, out| out.value(now.app.metrics.reported(Reason::ClusterRollback).total()),
    )
    .advice("See the [runbook](../operate/runbook.md#requests-failing)."),
    counter(
        "oncekey_signatures_checked_total",
        &[],
        "Signatures of uploaded keys checked. Each key of a batch counts as one.",
        |now, out| out.value(now.app.metrics.signatures.total()),
    ),
    counter("oncekey_events_total", &["event"], "Events sent to devices.", |now, out| {
        out.counters(Event::NAMES.into_iter().zip(&now.app.metrics.events))
    }),
    gauge("oncekey_event_streams", &[], "Open event streams.", |now, out| {
        out.value(now.app.streams.len())
    })
    .advice("Near `http.event_streams_max`: further devices poll instead."),
];

const REQUESTS: &[Metric] = &[
    counter(
        "oncekey_http_requests_total",
        &["endpoint", "code"],
        "Requests by endpoint and error code, or `ok`.",
        requests,
    ),
    counter(
        "oncekey_client_failures_total",
        &["code"],
        "Requests of clients that failed with a status of 500 or more, even if the client had \
         stopped waiting. In a fetch for many users, each user counts.",
        |now, out| out.counters(now.app.metrics.client_failures.by_code()),
    )
    .advice("See the [runbook](../operate/runbook.md#requests-failing)."),
    histogram(
        "oncekey_http_request_duration_seconds",
        &["endpoint"],
        "Time from the header to the response.",
        |now, out| {
            let operations = now.app.metrics.operations.iter();
            for operation in operations.filter(|it| it.duration.distribution().total() > 0) {
                out.durations(&[&operation.name], &operation.duration);
            }
        },
    ),
    gauge("oncekey_http_requests_in_flight", &[], "Concurrent requests.", |now, out| {
        out.value(now.app.metrics.in_flight.load(Ordering::Relaxed))
    })
    .advice("Near `http.concurrency_max`: requests are refused."),
    counter(
        "oncekey_anonymous_requests_total",
        &["access_key"],
        "Reads and fetches with an access key in place of a token, by whether admission found it `valid` or \
         `invalid`.",
        |now, out| {
            let keys = &now.app.access_keys;
            out.counters([("valid", &keys.accepted), ("invalid", &keys.refused)]);
        },
    )
    .advice("Many `invalid`: somebody guesses, or a restore has brought back replaced keys."),
    counter(
        "oncekey_http_rate_limited_total",
        &["limit"],
        "Requests refused by a rate limit: `address`, `caller` (a user or device), `unauthenticated` \
         (no valid credentials), `replays` (a signature was sent before), `address_replays` \
         (all of those from one address), `signatures` (unknown signatures of all strangers \
         together), `access_key` (its holders), `address_anonymous` (all valid access keys from one \
         address) or `unknown_access_keys` (those of all strangers together).",
        |now, out| out.counters(now.app.metrics.limits.iter().map(|it| (it.name, &it.refused))),
    )
    .advice(
        "`address`, `caller`, `address_anonymous` or `access_key`: users wait; see [limits](limits.md). The others: an \
         attack or a broken client.",
    ),
    counter(
        "oncekey_connections_closed_total",
        &["reason"],
        "Connections closed by the node: `address` (too many connections or event streams from \
         it), `handshake` (TLS or the PROXY protocol failed), `idle` (replaced by a newer one), \
         `not_reading` (the client does not read responses).",
        |now, out| {
            let ClosedConnections { address, handshake, idle, not_reading } =
                &*now.app.metrics.closed;
            out.counters([
                ("address", address),
                ("handshake", handshake),
                ("idle", idle),
                ("not_reading", not_reading),
            ]);
        },
    )
    .advice("Many: an attack, or a proxy missing in `http.trusted_proxies`."),
    gauge(
        "oncekey_certificate_expiry_timestamp_seconds",
        &["certificate"],
        "Unix time when the `public`, `admin` or `peer` certificate expires.",
        |now, out| {
            for certificate in &now.app.certificates {
                out.labelled(&[&certificate.label], certificate.expires().0);
            }
        },
    ),
    counter(
        "oncekey_certificate_reloads_total",
        &["certificate", "result"],
        "Changed certificate files: `taken` or `refused`.",
        |now, out| {
            for certificate in &now.app.certificates {
                let (taken, refused) = certificate.reloads();
                out.labelled(&[&certificate.label, &"taken"], taken);
                out.labelled(&[&certificate.label, &"refused"], refused);
            }
        },
    )
    .advice("`refused`: see the log."),
];

const SHARDS: &[Metric] = &[
    gauge("oncekey_shard_leader", &["shard"], "1 if this node leads the shard.", |now, out| {
        out.shards(now, |it| u8::from(it.leader == Some(now.status.node)))
    }),
    gauge(
        "oncekey_shard_has_leader",
        &["shard"],
        "1 if this node knows a leader that a quorum follows.",
        |now, out| out.shards(now, |it| u8::from(it.leader.is_some() && it.in_contact)),
    ),
    gauge(
        "oncekey_shard_in_contact",
        &["shard"],
        "1 if this node recently heard from the leader or, as leader, from a quorum.",
        |now, out| out.shards(now, |it| u8::from(it.in_contact)),
    ),
    gauge("oncekey_shard_term", &["shard"], "Raft term.", |now, out| out.shards(now, |it| it.term)),
    counter(
        "oncekey_shard_leader_changes_total",
        &["shard"],
        "How often this node became the leader.",
        |now, out| {
            for (shard, metrics) in now.app.node.shard_metrics() {
                out.labelled(&[&shard], metrics.leader_changes.total());
            }
        },
    ),
    gauge(
        "oncekey_scrub_age_seconds",
        &[],
        "Time since this node began its last complete scrub, or else since it started.",
        |now, out| out.value(now.app.node.scrub_age().as_secs()),
    ),
    gauge(
        "oncekey_peer_round_trip_seconds",
        &["peer"],
        "Mean round trip to each node that answers.",
        |now, out| {
            for (peer, path) in &now.report.paths {
                out.labelled(&[peer], path.round_trip.as_secs_f64());
            }
        },
    ),
    gauge(
        "oncekey_peer_relays",
        &["peer"],
        "Nodes that relay the connection to this peer; 0 if it is direct.",
        |now, out| {
            for (peer, path) in &now.report.paths {
                out.labelled(&[peer], path.relays.len());
            }
        },
    ),
    gauge(
        "oncekey_shard_last_log_index",
        &["shard"],
        "Last log entry of this node.",
        |now, out| out.shards(now, |it| it.last_log.0),
    ),
    gauge("oncekey_shard_committed_index", &["shard"], "Last committed entry.", |now, out| {
        out.shards(now, |it| it.committed.0)
    }),
    gauge("oncekey_shard_applied_index", &["shard"], "Last applied entry.", |now, out| {
        out.shards(now, |it| it.applied.0)
    }),
    gauge(
        "oncekey_shard_replica_lag_entries",
        &["shard", "replica"],
        "Entries that a replica is behind, reported by the leader.",
        |now, out| {
            for shard in &now.status.shards {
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
        |now, out| out.shards(now, |it| it.queued),
    )
    .advice("Grows: the quorum is slower than the load."),
    histogram(
        "oncekey_shard_commit_duration_seconds",
        &["shard"],
        "Time to commit an entry on a quorum.",
        |now, out| {
            for (shard, metrics) in now.app.node.shard_metrics() {
                out.durations(&[&shard], &metrics.commit);
            }
        },
    ),
    gauge(
        "oncekey_last_backup_timestamp_seconds",
        &[],
        "Unix time of the last complete [backup](../operate/backup.md); 0 if there was none.",
        |now, out| out.value(now.status.last_backup.to_seconds().0),
    ),
    histogram(
        "oncekey_entry_apply_duration_seconds",
        &[],
        "Time to apply an entry.",
        |now, out| out.durations(&[], &now.app.node.metrics().apply),
    )
    .advice("Slow: raise `storage.cache_bytes`."),
    histogram("oncekey_entry_commands", &[], "Commands per log entry.", |now, out| {
        out.histogram(&[], &now.app.node.metrics().entry_commands)
    }),
];

const SPLITS: &[Metric] = &[
    gauge(
        "oncekey_shards",
        &[],
        "Shards of the cluster, without the one that a split is filling.",
        |now, out| {
            let split = now.split.as_ref();
            out.value(split.map_or(now.status.placement.len(), |it| it.shards.into()));
        },
    ),
    gauge(
        "oncekey_shards_wanted",
        &[],
        "Shards after all [splits](../operate/scaling.md) that are requested or due.",
        |now, out| {
            let split = now.split.as_ref();
            out.value(split.map_or(now.status.placement.len(), |it| it.shards_wanted.into()));
        },
    ),
    gauge(
        "oncekey_split_progress_ratio",
        &[],
        "Share of the moving users that the new shard has taken over; 0 if no split runs.",
        |now, out| {
            let running = now.split.as_ref().and_then(|it| it.running);
            out.value(running.map_or(0.0, |it| f64::from(it.percent) / 100.0));
        },
    ),
    gauge("oncekey_split_postponed", &[], "1 while a split waits for something.", |now, out| {
        out.value(u8::from(now.split.as_ref().is_some_and(|it| it.postponed.is_some())))
    })
    .advice("`oncekey cluster status` says what it waits for."),
];

const DISK_AND_PROCESS: &[Metric] = &[
    histogram(
        "oncekey_wal_write_duration_seconds",
        &[],
        "Time to write a batch to the log.",
        |now, out| out.durations(&[], &now.app.node.wal_times().write),
    ),
    histogram(
        "oncekey_wal_sync_duration_seconds",
        &[],
        "Time to sync the log. Every commit waits for it.",
        |now, out| out.durations(&[], &now.app.node.wal_times().sync),
    ),
    histogram(
        "oncekey_state_flush_duration_seconds",
        &[],
        "Time to flush a shard's memtable to the state engine.",
        |now, out| out.durations(&[], &now.app.node.state_times().flush),
    ),
    histogram(
        "oncekey_state_checkpoint_duration_seconds",
        &[],
        "Time of a checkpoint, after which the log is purged.",
        |now, out| out.durations(&[], &now.app.node.state_times().checkpoint),
    ),
    counter("oncekey_wal_batches_total", &[], "Batches written to the log.", |now, out| {
        out.value(now.status.wal.batches)
    }),
    counter("oncekey_wal_syncs_total", &[], "Syncs of the log.", |now, out| {
        out.value(now.status.wal.syncs)
    }),
    counter("oncekey_wal_records_total", &[], "Records written to the log.", |now, out| {
        out.value(now.status.wal.records)
    }),
    gauge("oncekey_wal_segments", &[], "Log files in use.", |now, out| {
        out.value(now.status.wal.segments)
    })
    .advice("Keeps growing: a replica is down."),
    gauge("oncekey_wal_disk_bytes", &[], "Size of the log on disk.", |now, out| {
        out.value(now.status.wal.bytes)
    }),
    gauge("oncekey_wal_queued_bytes", &[], "Bytes waiting to be written.", |now, out| {
        out.value(now.status.wal.queued_bytes)
    })
    .advice("Stays high: the disk is the bottleneck."),
    gauge("oncekey_disk_size_bytes", &[], "Size of the node's file system.", |now, out| {
        out.optional(now.app.node.disk_space().map(|space| space.total))
    }),
    gauge("oncekey_disk_free_bytes", &[], "Free space on it.", |now, out| {
        out.optional(now.app.node.disk_space().map(|space| space.free))
    }),
    gauge("oncekey_build_info", &["version"], "Always 1.", |_, out| {
        out.labelled(&[&env!("CARGO_PKG_VERSION")], 1)
    })
    .advice("Several versions for long: finish the upgrade."),
    gauge("oncekey_wall_clock_seconds", &[], "The node's clock.", |now, out| {
        out.value(float(now.report.now.0) / 1000.0)
    }),
    counter(
        "oncekey_spans_total",
        &["outcome"],
        "Trace spans: `sent` or `dropped`.",
        |now, out| {
            let SpanCounts { sent, dropped } = &*now.app.tracing.counts;
            out.counters([("sent", sent), ("dropped", dropped)]);
        },
    ),
    gauge("process_start_time_seconds", &[], "When the node started.", |now, out| {
        out.value(float(now.report.started.0) / 1000.0)
    }),
    counter("process_cpu_seconds_total", &[], "CPU time.", |_, out| {
        out.optional(process::cpu_time("self").map(|cpu| cpu.as_secs_f64()))
    }),
    gauge("process_resident_memory_bytes", &[], "Memory in use.", |_, out| {
        out.optional(process::resident_bytes())
    }),
    gauge("process_open_fds", &[], "Open files and connections.", |_, out| {
        out.optional(process::open_files())
    }),
];

fn one_time_prekeys(now: &Scrape<'_>, out: &mut Samples<'_>) {
    for (shard, metrics) in now.app.node.shard_metrics() {
        for (kind, it) in KINDS.iter().zip(&metrics.one_time_prekeys) {
            out.labelled(&[&shard, kind, &"issued"], it.issued.total());
            out.labelled(&[&shard, kind, &"exhausted"], it.exhausted.total());
            out.labelled(&[&shard, kind, &"withheld"], it.withheld.total());
        }
    }
}

fn requests(now: &Scrape<'_>, out: &mut Samples<'_>) {
    for operation in &now.app.metrics.operations {
        out.labelled(&[&operation.name, &"ok"], operation.ok.total());
        let problems = Code::ALL.iter().zip(&operation.problems);
        // Most pairs of an operation and a code never happen, and each would be a series.
        for (code, count) in problems.filter(|(_, count)| count.total() > 0) {
            out.labelled(&[&operation.name, code], count.total());
        }
    }
}
