//! One test for each rule in `docs/security/trust-transitions.md`, and a property test.

mod application;
mod convergence;
mod devices;
mod histories;
mod scene;
mod servers;

#[test]
fn the_table_has_one_row_for_each_test() {
    let sources =
        [include_str!("servers.rs"), include_str!("application.rs"), include_str!("devices.rs")];
    let functions = sources.iter().flat_map(|source| source.split("#[test]\nfn ").skip(1));
    let tests = Vec::from_iter(functions.map(|function| function.split('(').next().unwrap()));
    let (_, table) = include_str!("../../../../docs/security/trust-transitions.md")
        .split_once("## Evidence")
        .unwrap();
    let rows = table.lines().filter_map(|row| row.strip_suffix("` |")?.rsplit('`').next());
    assert_eq!(Vec::from_iter(rows), tests);
}
