//! What this version breaks on purpose, for those who come from the last release.

use anyhow::{Context, Result, ensure};

/// The intended breaks since the last release. A release empties this list.
pub(super) const INTENDED: &[Break] = &[Break {
    // It expects 200 for a late registration, of which 0.1.0 left out a part.
    test: "released::its_example_backend_moves_in_from_postgresql",
    error: "409 !== 200",
    upgrade_step: "Repeat a first attempt that gets 409 `stale_write`",
}];

/// The heading in the changelog below which the upgrade steps of a version stand.
const HEADING: &str = "### Upgrade steps\n";

/// A test against the last release that is meant to fail.
pub(super) struct Break {
    /// The test's full name, such as `book::released::its_readme_prints_what_it_shows`.
    pub(super) test: &'static str,
    /// A part of the test's error, so that the break does not excuse other failures.
    pub(super) error: &'static str,
    /// The words with which the changelog's item begins that tells users what to do.
    pub(super) upgrade_step: &'static str,
}

impl Break {
    /// Fails unless the `changelog` has the upgrade step, in a version after `last_release`.
    pub(super) fn check_upgrade_step(&self, changelog: &str, last_release: &str) -> Result<()> {
        let Self { test, upgrade_step, .. } = self;
        ensure!(!upgrade_step.is_empty(), "the break of {test} must name its upgrade step");

        let (later, _) = changelog
            .split_once(&format!("## [{last_release}]"))
            .with_context(|| format!("CHANGELOG.md has no section for {last_release}"))?;
        let (_, below) = later.split_once(HEADING).unwrap_or_default();
        let section = below.lines().take_while(|line| !line.starts_with('#'));
        let mut steps = section.filter_map(|line| line.strip_prefix("- "));
        ensure!(
            steps.any(|step| step.starts_with(upgrade_step)),
            "the break of {test} has no upgrade step; add an item that begins with \
             {upgrade_step:?} to CHANGELOG.md, below `{}` of the next version",
            HEADING.trim_end()
        );
        Ok(())
    }

    /// Fails unless the test, which has `printed` this, has failed in the intended way.
    pub(super) fn check_failure(&self, has_passed: bool, printed: &str) -> Result<()> {
        let Self { test, error, .. } = self;
        ensure!(!has_passed, "{test} passes or does not exist; remove it from the intended breaks");
        ensure!(
            !error.is_empty() && printed.contains(error),
            "{printed}\n{test} fails, but not with the intended error {error:?}"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RENAMED: Break =
        Break { test: "released::x", error: "unknown field", upgrade_step: "Rename `a`" };

    #[test]
    fn a_break_needs_an_upgrade_step_in_the_next_version() {
        let has_step = |next: &str, released: &str| {
            let changelog = format!("## [Unreleased]\n{next}\n## [0.1.0]\n{released}");
            RENAMED.check_upgrade_step(&changelog, "0.1.0").is_ok()
        };
        let step = "### Upgrade steps\n\n- Rename `a` to `b`.\n";

        assert!(has_step(step, ""));
        assert!(!has_step("", step));
        assert!(!has_step("### Upgrade steps\n\n- Restart.\n", ""));
        assert!(!has_step("### Upgrade steps\n\n### Added\n\n- Rename `a` to `b`.\n", ""));
    }

    #[test]
    fn a_break_excuses_only_its_own_error() {
        assert!(RENAMED.check_failure(false, "Error: unknown field `a`").is_ok());
        assert!(RENAMED.check_failure(false, "Error: a key went to two fetches").is_err());
        assert!(RENAMED.check_failure(true, "unknown field").is_err());
    }
}
