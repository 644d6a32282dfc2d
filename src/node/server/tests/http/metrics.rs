//! The metrics of a node, compared with `docs/reference/metrics.md`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

use serde_json::json;

use crate::support::{Device, Fixture, Request};

/// Kind and labels of each metric.
type Metrics = BTreeMap<String, (String, BTreeSet<String>)>;

fn documented() -> Metrics {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs/reference/metrics.md");
    let page = fs::read_to_string(page).unwrap();
    let rows = page.lines().filter(|line| line.starts_with("| `"));
    let metrics = rows.map(|row| {
        let cells: Vec<_> = row.trim_matches('|').split('|').map(str::trim).collect();
        let [name, kind, labels, meaning, _] = cells[..] else { panic!("not five cells: {row}") };
        assert!(!meaning.is_empty(), "{row}");
        let labels = labels.split(',').map(|label| label.trim().trim_matches('`').to_owned());
        let labels = labels.filter(|label| !label.is_empty()).collect();
        (name.trim_matches('`').to_owned(), (kind.to_owned(), labels))
    });
    metrics.collect()
}

fn exposed(text: &str) -> Metrics {
    let mut metrics = Metrics::new();
    let mut name = String::new();
    for line in text.lines() {
        if let Some(kind) = line.strip_prefix("# TYPE ") {
            let (family, kind) = kind.split_once(' ').unwrap();
            let total = if kind == "counter" { "_total" } else { "" };
            name = format!("{family}{total}");
            metrics.insert(name.clone(), (kind.to_owned(), BTreeSet::new()));
        } else if let Some((_, rest)) = line.split_once('{') {
            let labels = rest.split_once('}').unwrap().0;
            let labels = labels.split(',').map(|label| label.split_once('=').unwrap().0);
            let labels = labels.filter(|label| *label != "le").map(str::to_owned);
            metrics.get_mut(&name).unwrap().1.extend(labels);
        }
    }
    metrics
}

#[tokio::test]
async fn every_metric_is_documented_and_counts() {
    let node = Fixture::start().await;
    let mut bob = Device::new("bob", 1);
    node.register(&mut bob, 2).await;
    for key in ["a", "a", "b", "c"] {
        node.send(Request::fetch(bob.bundles_path(), key, &json!({}))).await;
    }
    let text = node.ask_admin(Request::get("/metrics")).await.body;
    assert!(text.ends_with("# EOF\n") && !text.contains("bob"), "{text}");
    let mut documented = documented();
    for (name, (_, labels)) in &mut documented {
        // This node has no backend keys, no certificates and no other replicas.
        let others = [
            "oncekey_backend_",
            "oncekey_certificate_",
            "oncekey_peer_relays",
            "oncekey_peer_round_trip_seconds",
            "oncekey_shard_replica_lag_entries",
        ];
        if others.iter().any(|other| name.starts_with(other)) {
            labels.clear();
        }
    }
    assert_eq!(
        documented,
        exposed(&text),
        "docs/reference/metrics.md (left) and the node (right) differ"
    );

    for line in [
        "# HELP oncekey_event_streams Open event streams.",
        "oncekey_http_requests_total{endpoint=\"publish_keys\",code=\"ok\"} 1",
        // The one that asks.
        "oncekey_http_requests_in_flight 1",
        "oncekey_fetches_total{outcome=\"fresh\"} 3",
        "oncekey_fetches_total{outcome=\"repeated\"} 1",
        "oncekey_shard_leader{shard=\"0\"} 1",
        // One left, none left, none at all.
        "oncekey_pool_size_bucket{kind=\"x25519\",le=\"0.0\"} 2",
        "oncekey_pool_size_bucket{kind=\"x25519\",le=\"1.0\"} 3",
        "oncekey_pool_size_bucket{kind=\"x25519\",le=\"+Inf\"} 3",
        "oncekey_pool_size_sum{kind=\"x25519\"} 1.0",
        "oncekey_signed_prekey_age_seconds_bucket{le=\"86400.0\"} 3",
        "oncekey_signed_prekeys_expired_total 0",
    ] {
        assert!(text.lines().any(|found| found == line), "{line} is not in\n{text}");
    }
    for (status, count) in [("issued", " 2"), ("exhausted", " 1")] {
        let status = format!("status=\"{status}\"");
        let lines = text.lines().filter(|line| line.contains(&status) && line.ends_with(count));
        assert_eq!(lines.count(), 1, "{text}");
    }
    for histogram in ["oncekey_wal_write_duration_seconds", "oncekey_wal_sync_duration_seconds"] {
        let none = format!("{histogram}_count 0");
        assert!(!text.lines().any(|found| found == none), "{none}");
    }
}
