//! The task `quick`: a verdict on a change within two minutes, once the dependencies are built.
//!
//! The lints compile the whole workspace, so they show whether the change breaks another crate. Tests run only for
//! the crates that have changed, and only the fast ones.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use anyhow::Result;

use crate::{
    checks,
    member::Member,
    not_run::NotRun,
    shell::{Run as _, command},
};

/// After this time, the tests of no further crate begin.
const BEGIN_WITHIN: Duration = Duration::from_secs(80);
/// The crates whose integration tests start nodes.
const WITH_NODES: [&str; 4] =
    ["oncekey-raft", "oncekey-server", "oncekey-bench", "oncekey-simulator"];
/// The crates whose integration tests are fast, too.
const WITHOUT_NODES: [&str; 2] = ["oncekey-x3dh", "oncekey-conformance"];

/// A member of the workspace.
#[derive(PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Crate {
    name: String,
    /// The arguments of `cargo test` that select its fast tests. End-to-end tests have none.
    targets: Option<&'static str>,
}

pub(crate) fn run() -> Result<NotRun> {
    let began = Instant::now();
    checks::format()?;
    checks::lint_workspace()?;
    let crates: BTreeSet<_> = changed_files()?.lines().filter_map(crate_of).collect();
    if crates.is_empty() {
        return Ok(vec!["tests, because no crate differs from the branch main".to_owned()]);
    }
    let mut not_run = Vec::new();
    for (number, Crate { name, targets }) in crates.into_iter().enumerate() {
        match targets {
            Some(targets) if number == 0 || began.elapsed() < BEGIN_WITHIN => {
                command(&format!("cargo test --quiet -p {name} {targets}")).run()?;
                if WITH_NODES.contains(&name.as_str()) {
                    not_run.push(format!("`cargo test -p {name} --test '*'`, which start nodes"));
                }
            }
            Some(_) => not_run.push(format!("`cargo test -p {name}`, for lack of time")),
            None => not_run.push(format!("`cargo test -p {name}`, which start nodes")),
        }
    }
    Ok(not_run)
}

/// The files that were changed since this branch left `main`, committed or not, one in each line.
fn changed_files() -> Result<String> {
    let changed = command("git diff --name-only --no-renames --merge-base main").read()?;
    let new = command("git ls-files --others --exclude-standard").read()?;
    Ok(format!("{changed}\n{new}"))
}

fn crate_of(file: &str) -> Option<Crate> {
    let member = Member::containing(file)?;
    let targets = match (member.has_table("[lib]"), member.has_table("[[bin]]")) {
        _ if WITHOUT_NODES.contains(&member.name.as_str()) => Some("--tests"),
        (true, true) => Some("--lib --bins"),
        (true, false) => Some("--lib"),
        (false, true) => Some("--bins"),
        (false, false) => None,
    };
    Some(Crate { name: member.name, targets })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_belongs_to_the_member_whose_folder_contains_it() {
        let member = |name: &str, targets| Some(Crate { name: name.to_owned(), targets });
        for (file, wanted) in [
            ("src/raft/deleted/file.rs", member("oncekey-raft", Some("--lib"))),
            ("src/cli/Cargo.toml", member("oncekey-cli", Some("--lib --bins"))),
            ("src/x3dh/lib.rs", member("oncekey-x3dh", Some("--tests"))),
            ("tests/e2e/main.rs", member("oncekey-e2e", None)),
            ("tests/openmls/lib.rs", None),
            ("docs/reference/http-api.md", None),
        ] {
            assert_eq!(crate_of(file), wanted, "{file}");
        }
    }
}
