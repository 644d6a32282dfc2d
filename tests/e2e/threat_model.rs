//! Every numbered row of the threat model has tests in `docs/security/evidence.md`, and they exist.

use std::{
    collections::{BTreeSet, HashSet},
    fs,
};

use anyhow::{Result, ensure};

use crate::support::{file, rust_files};

/// The names of all functions in the repository.
fn functions() -> Result<HashSet<String>> {
    let mut names = HashSet::new();
    for path in rust_files()? {
        let source = fs::read_to_string(path)?;
        let signatures = source.split("fn ").filter_map(|rest| rest.split_once('('));
        names.extend(signatures.map(|(name, _)| name.to_owned()));
    }
    Ok(names)
}

/// The rows of `page` whose first cell is an id such as `H12`, each as its id and its other cells.
fn numbered_rows(page: &str) -> impl Iterator<Item = (&str, &str)> {
    let rows = page.lines().filter_map(|line| line.strip_prefix("| ")?.split_once(" | "));
    rows.filter(|(id, _)| id.strip_prefix(char::is_uppercase).is_some_and(is_number))
}

fn is_number(digits: &str) -> bool {
    digits.parse::<u32>().is_ok()
}

#[test]
fn every_row_of_the_threat_model_names_tests_that_exist() -> Result<()> {
    let evidence_path = file("docs/security/evidence.md");
    let mut attacks = BTreeSet::new();
    for entry in fs::read_dir(file("docs/security"))? {
        let path = entry?.path();
        if path == evidence_path {
            continue;
        }
        for (id, _) in numbered_rows(&fs::read_to_string(path)?) {
            let is_new = attacks.insert(id.to_owned());
            ensure!(is_new, "two rows have the id {id}");
        }
    }
    ensure!(attacks.len() > 150, "only {} rows were found", attacks.len());

    let evidence = fs::read_to_string(evidence_path)?;
    for (id, tests) in numbered_rows(&evidence) {
        let is_known = attacks.remove(id);
        ensure!(is_known, "the threat model has no row {id}");
        ensure!(tests.contains('`'), "row {id} names no test");
    }
    ensure!(attacks.is_empty(), "these rows have no evidence: {attacks:?}");

    let functions = functions()?;
    for row in evidence.lines().filter(|line| line.starts_with('|')) {
        for test in row.split('`').skip(1).step_by(2) {
            ensure!(functions.contains(test), "there is no test {test}");
        }
    }
    Ok(())
}
