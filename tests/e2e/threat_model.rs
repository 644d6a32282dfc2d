//! `docs/security/threat-model.md` names tests that exist.

use std::{collections::HashSet, fs};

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

#[test]
fn every_row_of_the_threat_model_names_tests_that_exist() -> Result<()> {
    let document = fs::read_to_string(file("docs/security/threat-model.md"))?;
    let functions = functions()?;
    let mut rows = 0;
    for table in document.split("\n\n") {
        let mut lines = table.lines();
        if !lines.next().is_some_and(|head| head.ends_with("| test |")) {
            continue;
        }
        for row in lines.skip(1) {
            let tests = row.trim_end_matches('|').rsplit('|').next().unwrap_or_default();
            ensure!(tests.contains('`'), "a row without a test: {row}");
            for test in tests.split('`').skip(1).step_by(2) {
                ensure!(functions.contains(test), "there is no test {test}");
            }
            rows += 1;
        }
    }
    ensure!(rows > 60, "only {rows} rows were found in the document");
    Ok(())
}
