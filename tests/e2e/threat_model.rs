//! `docs/threat-model.md` names tests that exist.

use std::{fs, path::PathBuf};

use anyhow::{Result, ensure};

/// The Rust source in `folders` and below.
fn source(mut folders: Vec<PathBuf>) -> Result<String> {
    let mut source = String::new();
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder)? {
            let path = entry?.path();
            if path.is_dir() {
                folders.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                source += &fs::read_to_string(&path)?;
            }
        }
    }
    Ok(source)
}

#[test]
fn every_row_of_the_threat_model_names_tests_that_exist() -> Result<()> {
    let root = crate::support::file("");
    let document = fs::read_to_string(root.join("docs/threat-model.md"))?;
    let source = source(vec![root.join("src"), root.join("tests")])?;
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
                ensure!(source.contains(&format!("fn {test}(")), "there is no test {test}");
            }
            rows += 1;
        }
    }
    ensure!(rows > 60, "only {rows} rows were found in the document");
    Ok(())
}
