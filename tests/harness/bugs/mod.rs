//! Plants bugs, to see that the tests find them.
//!
//! The bugs are in `tests/harness/planted.patch`. Every layer is first run without a bug and must find nothing.

mod build;
mod layer;
mod look;

use std::{
    collections::BTreeMap,
    path::Path,
    process::ExitCode,
    sync::LazyLock,
    time::{Duration, Instant},
};

use anyhow::{Result, bail};
use clap::ValueEnum as _;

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
    /// The folder in `src` of the crate that it is planted in.
    folder: &'static str,
}

static ALL: LazyLock<Vec<Bug>> = LazyLock::new(|| {
    let patch = include_str!("../planted.patch");
    let folder_of = |name: &str| {
        let diff = patch
            .split("diff --git a/src/")
            .skip(1)
            .find(|diff| diff.contains(&format!("\"{name}\"")));
        diff.and_then(|diff| diff.split('/').next()).unwrap_or_default()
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

/// The command `bugs`: looks for every bug with one layer after the other, until one finds it.
/// Tests have at least twice the time that they take without a bug.
pub fn run(options: Options) -> Result<ExitCode> {
    let Options { mut bugs, layers, limit_s } = options;
    if bugs.is_empty() {
        bugs.clone_from(&ALL);
    }
    let limit = Duration::from_secs(limit_s);
    print("building a copy of the source with the bugs planted");
    let programs = Programs::build(Path::new(WORKSPACE), &layers)?;
    let mut limits = BTreeMap::new();
    for layer in layers {
        let began = Instant::now();
        if let Some(what) = layer.look(&programs, None, limit)? {
            bail!("{layer} finds something although no bug is planted: {what}");
        }
        let twice = if layer.folder().is_some() { 2 * began.elapsed() } else { Duration::ZERO };
        limits.insert(layer, limit.max(twice));
        print(&format!("{layer}: nothing found without a bug, {} s", began.elapsed().as_secs()));
    }
    print("\n| bug | what it does | found by | what was found |\n|---|---|---|---|");
    let mut found = 0;
    for bug in &bugs {
        let mut result = "**not found** | |".to_owned();
        for (layer, limit) in limits.iter().filter(|(layer, _)| layer.runs(bug.folder)) {
            let began = Instant::now();
            if let Some(what) = layer.look(&programs, Some(*bug), *limit)? {
                let (after_s, what) = (began.elapsed().as_secs(), what.replace('|', "\\|"));
                result = format!("{layer}, after {after_s} s | {what} |");
                found += 1;
                break;
            }
        }
        print(&format!("| `{}` | {} | {result}", bug.name, bug.about));
    }
    print(&format!("\n{found} of {} planted bugs found", bugs.len()));
    Ok(if found == bugs.len() { ExitCode::SUCCESS } else { 1.into() })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_patch_plants_what_it_lists() {
        let listed: BTreeSet<_> = ALL.iter().map(|bug| bug.name).collect();
        let added = include_str!("../planted.patch").lines().filter(|it| it.starts_with('+'));
        let planted = added.filter(|line| line.contains("planted"));
        let quoted = planted.filter_map(|line| line.split('"').nth(1));
        assert_eq!(listed, quoted.filter(|name| *name != look::VARIABLE).collect());
    }
}
