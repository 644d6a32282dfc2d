//! `oncekey-bench designs`.

use std::fs;

#[test]
fn four_designs_are_measured_and_replace_the_results_of_the_page() {
    let dir = tempfile::tempdir().unwrap();
    let page = dir.path().join("designs.md");
    fs::write(&page, "# Mine\n\n## Results\n\nstale\n").unwrap();
    let mut bench = crate::program();
    bench.args(["designs", "--seconds", "1", "--rate", "4", "--out"]).arg(dir.path());
    let output = bench.output().unwrap();
    assert!(output.status.success(), "{output:?}");

    let page = fs::read_to_string(page).unwrap();
    assert!(page.starts_with("# Mine\n\n## Results\n") && !page.contains("stale"), "{page}");
    let chart = fs::read_to_string(dir.path().join("designs.svg")).unwrap();
    for design in
        ["single region", "eventual consistency", "detection by clients", "Raft for each shard"]
    {
        assert_eq!(page.matches(&format!("\n| {design} |")).count(), 3, "{page}");
        assert!(chart.contains(design), "{chart}");
    }
    // Without its servers, the single region gives none of the 12 senders a bundle.
    assert!(page.contains("| single region | – | – | – | 0 | 0 | 0 | 0 | 12 | 0 |"), "{page}");
    assert!(chart.contains("waiting: 12"), "{chart}");
}
