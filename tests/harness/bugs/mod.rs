//! Plants bugs, to see that the tests find them.
//!
//! The bugs are in `tests/harness/planted.patch`. Every layer is first run without a bug and must
//! find nothing.

mod build;
mod layer;
mod look;

use std::{
    path::Path,
    process::ExitCode,
    sync::LazyLock,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow, bail};
use clap::ValueEnum as _;
use parking_lot::Mutex;

use crate::{WORKSPACE, report::print};
use build::Programs;
use layer::Layer;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Only these bugs, separated by commas.
    #[arg(long, value_name = "BUGS", value_delimiter = ',', value_parser = bug)]
    bugs: Vec<Bug>,

    /// Only these layers of tests, separated by commas.
    #[arg(long, value_name = "LAYERS", value_delimiter = ',', hide_default_value = true,
        default_values_t = Layer::value_variants().to_vec())]
    layers: Vec<Layer>,

    /// How long a layer looks for one bug.
    #[arg(long, value_name = "S", default_value_t = 180)]
    limit_s: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Bug {
    name: &'static str,
    /// What it does, in a sentence.
    about: &'static str,
    /// The name of the folder of the crate that it is planted in, such as `raft`.
    folder: &'static str,
}

/// The folders in `src` that are no crates, but contain some.
const CRATE_GROUPS: [&str; 3] = ["core", "node", "sdk"];

static ALL: LazyLock<Vec<Bug>> = LazyLock::new(|| {
    let patch = include_str!("../planted.patch");
    let folder_of = |name: &str| {
        let diff = patch
            .split("diff --git a/src/")
            .skip(1)
            .find(|diff| diff.contains(&format!("\"{name}\"")));
        let mut folders = diff.unwrap_or_default().split('/');
        folders.find(|folder| !CRATE_GROUPS.contains(folder)).unwrap_or_default()
    };
    let head = patch.lines().take_while(|line| !line.starts_with("diff "));
    let listed = head.filter_map(|line| line.strip_prefix("- ")?.split_once(": "));
    listed.map(|(name, about)| Bug { name, about, folder: folder_of(name) }).collect()
});

fn bug(text: &str) -> Result<Bug, String> {
    ALL.iter().find(|bug| bug.name == text).copied().ok_or_else(|| {
        let names: Vec<_> = ALL.iter().map(|bug| bug.name).collect();
        format!("known are {}", names.join(", "))
    })
}

/// The command `bugs`: each layer looks for the bugs that the layers before it have missed.
pub fn run(options: Options) -> Result<ExitCode> {
    let Options { bugs, layers, limit_s } = options;
    let mut missed = if bugs.is_empty() { ALL.clone() } else { bugs };
    let total = missed.len();
    print("building a copy of the source with the bugs planted");
    let programs = Programs::build(Path::new(WORKSPACE))?;
    print("\n| bug | what it does | found by | what was found |\n|---|---|---|---|");
    for layer in layers {
        let bugs: Vec<_> = missed.iter().copied().filter(|bug| layer.runs(bug.folder)).collect();
        if !bugs.is_empty() {
            let found = search(layer, &programs, bugs, Duration::from_secs(limit_s))?;
            missed.retain(|bug| !found.contains(bug));
        }
    }
    for Bug { name, about, .. } in &missed {
        print(&format!("| `{name}` | {about} | **not found** | |"));
    }
    print(&format!("\n{} of {total} planted bugs found", total - missed.len()));
    Ok(if missed.is_empty() { ExitCode::SUCCESS } else { 1.into() })
}

/// Looks for one of `bugs` on each core. Prints and returns those that `layer` finds.
fn search(layer: Layer, programs: &Programs, bugs: Vec<Bug>, limit: Duration) -> Result<Vec<Bug>> {
    let began = Instant::now();
    // Tests that are cut off would count as hanging.
    let control_limit = if layer.folder().is_some() { 10 * limit } else { limit };
    if let Some(what) = layer.look(programs, None, control_limit)? {
        bail!("{layer} finds something although no bug is planted: {what}");
    }
    // Tests get a multiple of the time that they take without a bug, because they now share the
    // machine.
    let limit = if layer.folder().is_some() { limit.max(4 * began.elapsed()) } else { limit };
    let waiting = Mutex::new(bugs.into_iter());
    let next_bug = || waiting.lock().next();
    let work = || {
        let mut found = Vec::new();
        while let Some(bug) = next_bug() {
            let began = Instant::now();
            let Some(what) = layer.look(programs, Some(bug), limit)? else { continue };
            let found_by = format!("{layer}, after {} s", began.elapsed().as_secs());
            let what = what.replace('|', "\\|");
            print(&format!("| `{}` | {} | {found_by} | {what} |", bug.name, bug.about));
            found.push(bug);
        }
        anyhow::Ok(found)
    };
    let cores = thread::available_parallelism()?.get();
    thread::scope(|scope| {
        let workers: Vec<_> = (0..cores).map(|_| scope.spawn(work)).collect();
        let mut found = Vec::new();
        for worker in workers {
            found.extend(worker.join().map_err(|_| anyhow!("a thread has panicked"))??);
        }
        Ok(found)
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_patch_plants_what_it_lists() {
        let listed: BTreeSet<_> = ALL.iter().map(|bug| bug.name).collect();
        let added = include_str!("../planted.patch").lines().filter(|line| line.starts_with('+'));
        let planted = added.filter(|line| line.contains("planted"));
        let quoted = planted.filter_map(|line| line.split('"').nth(1));
        assert_eq!(listed, quoted.filter(|name| *name != look::VARIABLE).collect());
    }

    #[test]
    fn every_bug_is_in_a_crate_whose_own_tests_look_for_it() {
        let layers = Layer::value_variants();
        for Bug { name, folder, .. } in ALL.iter() {
            let has_layer = layers.iter().any(|layer| layer.folder() == Some(folder));
            assert!(has_layer, "{name} is planted in {folder:?}, which is no layer's crate");
        }
    }
}
