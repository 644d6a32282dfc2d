//! The command line of the soak.

use std::{
    hash::{BuildHasher as _, RandomState},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};

use crate::{
    shell::command,
    targets::{self, Target},
};

/// The name of every property test begins with this. A test in `tests/e2e/structure` checks it.
const PROPERTY_PREFIX: &str = "prop_";

pub(crate) const HELP: &str = "\
Usage: cargo xtask soak [--minutes N] [--only SEARCH] [--seed N]

Builds what it runs, and makes one pass through the routine operations, which takes about 17 minutes on two cores.
Then it shares the remaining time equally among chaos, the simulation and the property tests. A soak of less than
20 minutes leaves out the routine operations, unless --only names them.
They and chaos need Linux, root and some packages. If they cannot run, the report says why, and the others get their time.

Options:
  --minutes N    How long to search, after the build; a run that has begun is finished [default: 20]
  --only SEARCH  routine, chaos, simulation, properties, or the beginning of the name of a property test; can be repeated
  --seed N       The first seed [default: random]

Examples:
  cargo xtask soak --minutes 60
  cargo xtask soak --minutes 5 --only prop_conversations

The output ends with a table of the results, and with a command that repeats each failure.
The exit code is 1 if a search has failed. What was left out, also for lack of time, is no failure:
the last line lists it as NOT RUN, and says ok only if everything ran.";

const DEFAULT_MINUTES: u32 = 20;

#[derive(Debug)]
pub(crate) struct Options {
    pub(super) duration: Duration,
    pub(super) searches: Vec<Search>,
    pub(super) seed: u64,
}

#[derive(PartialEq, Eq, Debug)]
pub(super) enum Search {
    /// One pass through the routine operations, however long it takes.
    Routine,
    Chaos,
    Simulation,
    /// The property tests whose names contain `filter`.
    Properties {
        filter: String,
    },
}

impl Options {
    pub(crate) fn parse(arguments: &[String]) -> Result<Self> {
        let mut minutes = DEFAULT_MINUTES;
        let mut searches = Vec::new();
        let mut seed = random_seed();
        let mut words = arguments.iter().flat_map(|argument| argument.splitn(2, '='));
        while let Some(option) = words.next() {
            let value = words.next().unwrap_or_default();
            let not_a_number = || format!("{option} needs a whole number, not {value:?}");
            match option {
                "--minutes" => minutes = value.parse().with_context(not_a_number)?,
                "--seed" => seed = value.parse().with_context(not_a_number)?,
                "--only" => searches.push(Search::parse(value)?),
                _ => bail!("the soak has no option {option}"),
            }
        }
        if searches.is_empty() {
            searches = Search::all();
            searches.retain(|search| *search != Search::Routine || minutes >= DEFAULT_MINUTES);
        }
        ensure!(minutes > 0, "--minutes must be at least 1");
        Ok(Self { duration: Duration::from_secs(60) * minutes, searches, seed })
    }
}

/// The standard library keys its hash tables at random. Nine digits are enough, and easy to copy.
fn random_seed() -> u64 {
    RandomState::new().hash_one(()) % 1_000_000_000
}

impl Search {
    /// The searches that need root come first, so that the others can have their time. The property
    /// tests come last, because their runs are the shortest and so end closest to the deadline.
    fn all() -> Vec<Self> {
        vec![
            Self::Routine,
            Self::Chaos,
            Self::Simulation,
            Self::Properties { filter: PROPERTY_PREFIX.to_owned() },
        ]
    }

    fn parse(name: &str) -> Result<Self> {
        if function_of(name).starts_with(PROPERTY_PREFIX) {
            // A misspelled name should be refused before the build, which takes minutes.
            let targets = targets_with_test(name)?;
            ensure!(!targets.is_empty(), "no property test has a name that begins with {name}");
            return Ok(Self::Properties { filter: name.to_owned() });
        }
        let search = Self::all().into_iter().find(|search| search.name() == name);
        search.with_context(|| format!("there is no search {name:?}"))
    }

    pub(super) fn name(&self) -> &str {
        match self {
            Self::Routine => "routine",
            Self::Chaos => "chaos",
            Self::Simulation => "simulation",
            Self::Properties { filter } if filter == PROPERTY_PREFIX => "properties",
            Self::Properties { filter } => filter,
        }
    }
}

/// The name of a test without its modules.
fn function_of(name: &str) -> &str {
    name.rsplit("::").next().unwrap_or(name)
}

/// The targets that have a test whose name begins with `prefix`.
pub(super) fn targets_with_test(prefix: &str) -> Result<Vec<Target>> {
    let mut grep = command("git grep --no-index --exclude-standard --files-with-matches -F");
    grep.arg(format!("fn {}", function_of(prefix))).args(["--", "*.rs"]);
    let output = grep.output().context("cannot run git")?;

    // Git exits with 1 if nothing matches.
    let has_searched = matches!(output.status.code(), Some(0 | 1));
    ensure!(has_searched, "`git grep` failed: {}", String::from_utf8_lossy(&output.stderr));

    let files = String::from_utf8_lossy(&output.stdout);
    targets::containing(&Vec::from_iter(files.lines()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Options> {
        Options::parse(&Vec::from_iter(line.split_whitespace().map(str::to_owned)))
    }

    #[test]
    fn every_soak_has_a_new_seed_unless_one_is_given() {
        assert_ne!(parse("").unwrap().seed, parse("").unwrap().seed);
        let options = parse("--seed 7 --minutes=3 --only chaos").unwrap();
        assert_eq!(options.seed, 7);
        assert_eq!(options.duration, Duration::from_secs(180));
        assert_eq!(options.searches, [Search::Chaos]);
    }

    #[test]
    fn a_short_soak_has_the_routine_operations_only_on_request() {
        let has_routine = |line| parse(line).unwrap().searches.contains(&Search::Routine);
        assert!(has_routine(""));
        assert!(!has_routine("--minutes 5"));
        assert!(has_routine("--minutes 5 --only routine"));
    }

    #[test]
    fn a_mistake_is_refused_before_the_build() {
        for line in ["--minutes", "--minutes 0", "--hours 1", "--only chao", "--only prop_zzz"] {
            assert!(parse(line).is_err(), "{line}");
        }
    }
}
