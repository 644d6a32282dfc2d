//! The task `quick`, which checks only the crates that have changed.

use std::collections::BTreeSet;

use anyhow::Result;

use crate::{
    checks,
    not_run::NotRun,
    shell::{Run as _, command},
    targets::{self, Kind, REUSE_BUILD},
};

pub(crate) fn run() -> Result<NotRun> {
    checks::format()?;

    let files = changed_files()?;
    let mut changed = targets::all()?;
    let affects_all = files.lines().any(|file| file == "Cargo.toml" || file == "Cargo.lock");
    changed.retain(|target| {
        (affects_all && target.is_first_tier) || files.lines().any(|file| target.package_has(file))
    });
    if changed.is_empty() {
        return Ok(vec!["lints and tests, because no crate differs from the branch main".into()]);
    }

    let packages: BTreeSet<_> = changed.iter().map(|target| &target.package).collect();
    command("cargo clippy --locked --all-targets")
        .arg(REUSE_BUILD)
        .args(packages.iter().map(|package| format!("--package={package}")))
        .args(["--", "-D", "warnings"])
        .run()?;

    let (fast, slow): (Vec<_>, _) =
        changed.into_iter().partition(|target| target.is_first_tier || target.kind != Kind::Test);
    for mut tests in targets::test_commands(&fast) {
        tests.arg("--quiet").run()?;
    }
    Ok(slow.iter().map(|target| format!("`cargo test --workspace {}`", target.option())).collect())
}

/// The files that were changed since this branch left `main`, committed or not, one in each line.
fn changed_files() -> Result<String> {
    let changed = command("git diff --name-only --no-renames --merge-base main").read()?;
    let new = command("git ls-files --others --exclude-standard").read()?;
    Ok(format!("{changed}\n{new}"))
}
