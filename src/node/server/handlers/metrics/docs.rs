//! Generates `docs/reference/metrics.md` from the catalog.

use super::{catalog::GROUPS, exposition::Metric};

const INTRODUCTION: &str = "\
<!-- Generated from src/node/server/handlers/metrics, which says how to regenerate it. -->

# Metrics

Every node serves metrics for Prometheus at `/metrics` on its admin listener, without credentials. `deploy/` has a
[scrape configuration and alerts](../../deploy/prometheus) and a [Grafana
dashboard](../../deploy/grafana/oncekey.json). For everything that has an alert, the [runbook](../operate/runbook.md) says
what to do.

- Sum `oncekey_one_time_prekeys_total` over all nodes: only the shard's leader counts a bundle.
- Pool sizes and signed prekey ages are measured when a bundle is fetched.
- No label ever contains a user, a device or a caller.
";

fn page() -> String {
    let mut page = INTRODUCTION.to_owned();
    for (heading, metrics) in GROUPS {
        page += &format!("\n## {heading}\n\n");
        page += "| metric | kind | labels | meaning | what to do |\n|---|---|---|---|---|\n";
        for Metric { name, kind, labels, help, advice, .. } in *metrics {
            let labels: Vec<_> = labels.iter().map(|label| format!("`{label}`")).collect();
            let row =
                format!("| `{name}` | {kind} | {} | {help} | {advice} |\n", labels.join(", "));
            page += &row.replace("|  |", "| |");
        }
    }
    page
}

/// Regenerate the page with `UPDATE_EXPECT=1 cargo test -p oncekey-server --lib is_current`.
#[test]
fn the_page_of_metrics_is_current() {
    expect_test::expect_file!["../../../../../docs/reference/metrics.md"].assert_eq(&page());
}
