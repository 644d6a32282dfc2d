//! Runs the commands of the book in a shell, as written except for addresses, paths and
//! placeholders.

mod container;
mod import;
mod operate;
mod page;
mod released;
mod shell;
mod tutorial;

use std::fs;

use anyhow::{Result, ensure};

use self::page::{NOT_RUN, Page};
use crate::support::file;

/// The pages whose commands are run outside this module, each with the file of its test.
const RUN_ELSEWHERE: [(&str, &str); 9] = [
    ("docs/build/libsignal.md", "tests/interop/prekeys_js.rs"),
    ("docs/backend/migration.md", "tests/interop/migration.rs"),
    ("docs/backend/synapse.md", "tests/interop/synapse.rs"),
    ("docs/build/mls.md", "tests/interop/prekeys_js.rs"),
    ("docs/operate/kubernetes.md", "tests/interop/kubernetes/applied.rs"),
    ("docs/operate/leaks.md", "tests/e2e/production.rs"),
    ("docs/operate/production.md", "tests/e2e/production.rs"),
    ("docs/operate/recovery.md", "tests/e2e/production.rs"),
    ("docs/operate/transparency-log.md", "tests/e2e/production.rs"),
];

/// The paths of the Markdown files in `folder` and below it.
fn pages_in(folder: &str) -> Result<Vec<String>> {
    let mut pages = Vec::new();
    for entry in fs::read_dir(file(folder))? {
        let entry = entry?;
        let path = format!("{folder}/{}", entry.file_name().display());
        if entry.file_type()?.is_dir() {
            pages.extend(pages_in(&path)?);
        } else if entry.path().extension().is_some_and(|extension| extension == "md") {
            pages.push(path);
        }
    }
    Ok(pages)
}

#[test]
fn every_command_of_the_book_is_run_by_a_test_or_says_why_not() -> Result<()> {
    let mut tested = vec![tutorial::README, tutorial::TUTORIAL, tutorial::FOUR_CALLS];
    tested.push(import::PAGE);
    tested.extend(operate::CLUSTER_PAGES);
    tested.extend(operate::USER_PAGES);
    for (page, test) in RUN_ELSEWHERE {
        ensure!(file(test).is_file(), "{test}, which runs {page}, does not exist");
        tested.push(page);
    }
    for path in &tested {
        ensure!(!Page::read(path)?.examples.is_empty(), "{path} has no commands to run");
    }

    let mut untested = Vec::new();
    for path in pages_in("docs")? {
        if !tested.contains(&path.as_str()) {
            untested.extend(Page::read(&path)?.examples.into_iter().map(|example| example.place));
        }
    }
    ensure!(
        untested.is_empty(),
        "no test runs the commands at {untested:?}; add one, or put `{NOT_RUN}REASON -->` before each block"
    );
    Ok(())
}
