//! A few short runs. `oncekey-harness simulate` runs hundreds of seeds, for longer each.

use std::process::Command;

use anyhow::{Result, ensure};
use oncekey_harness::simulate::{PROMISE_CHECKED, Run};

fn run(seed: u64, seconds: u64) -> Result<Run> {
    let arguments = ["--seed", &seed.to_string(), "--seconds", &seconds.to_string()];
    let output = Command::new(env!("CARGO_BIN_EXE_oncekey-simulator")).args(arguments).output()?;
    let (out, err) =
        (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    let repeat = format!("cargo run -p oncekey-simulator -- {}", arguments.join(" "));
    ensure!(output.status.success(), "repeat it with `{repeat}`\n{out}\n{err}");
    Ok(serde_json::from_str(out.lines().last().unwrap_or_default())?)
}

#[test]
fn the_same_seed_is_the_same_run() -> Result<()> {
    assert_eq!(run(65, 2)?, run(65, 2)?);
    Ok(())
}

#[test]
fn short_runs_break_no_invariant_and_keep_the_promise() -> Result<()> {
    let mut killed = 0;
    // These draw distant nodes, disks that hang for ever, and a snapshot that takes longer than the log is kept.
    for seed in [130, 49, 51] {
        let summary = run(seed, 6)?.summary;
        killed += summary.leaders_killed_in_flight;
        ensure!(summary.fetches_answered > 100, "seed {seed}: {summary}");
        ensure!(summary.events.contains_key(PROMISE_CHECKED), "seed {seed} leaves no majority");
    }
    ensure!(killed > 0, "no seed kills a busy leader");
    Ok(())
}
