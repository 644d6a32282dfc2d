//! A few short runs. `cargo xtask soak` runs new seeds, for longer each.

use std::{
    process::Command,
    thread::{self, JoinHandle},
};

use anyhow::{Result, anyhow, ensure};
use oncekey_harness::{
    history::record::{BACKEND_STEP, CONVERSATION_FINISHED, SHORT_RETRY_WINDOW},
    simulate::{PROMISE_CHECKED, REGION_LOST, Run, SPLIT},
};

fn run(seed: u64, seconds: u64) -> Result<Run> {
    let arguments = ["--seed", &seed.to_string(), "--seconds", &seconds.to_string()];
    let output = Command::new(env!("CARGO_BIN_EXE_oncekey-simulator")).args(arguments).output()?;
    let (out, err) =
        (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    let repeat = format!("cargo run -p oncekey-simulator -- {}", arguments.join(" "));
    ensure!(output.status.success(), "repeat it with `{repeat}`\n{out}\n{err}");
    Ok(serde_json::from_str(out.lines().last().unwrap_or_default())?)
}

/// These draw a snapshot that takes longer than the log is kept, a replaced node, and distant nodes
/// to which one is added. All of them split shards, and the first loses a region for good. The
/// second has a short retry window.
const SEEDS: [u64; 3] = [51, 15, 19];

#[test]
fn short_runs_break_no_invariant_keep_the_promise_and_can_be_repeated() -> Result<()> {
    let start = |seed| thread::spawn(move || run(seed, 6));
    let finish = |thread: JoinHandle<Result<Run>>| {
        thread.join().map_err(|_| anyhow!("a thread panicked"))?
    };
    let (runs, again) = (SEEDS.map(start), start(SEEDS[0]));
    let runs = runs.into_iter().map(finish).collect::<Result<Vec<_>>>()?;
    assert_eq!(runs[0], finish(again)?, "the same seed gave another run");

    ensure!(runs[0].summary.events.contains_key(REGION_LOST), "no region is lost");
    let is_short = |run: &&Run| run.summary.events.contains_key(SHORT_RETRY_WINDOW);
    ensure!(runs.iter().filter(is_short).count() == 1, "not one run has a short retry window");

    let mut killed = 0;
    for (seed, Run { summary, .. }) in SEEDS.iter().zip(runs) {
        killed += summary.leaders_killed_in_flight;
        ensure!(summary.events.contains_key(SPLIT), "seed {seed} splits no shard");
        ensure!(summary.count(CONVERSATION_FINISHED) > 0, "seed {seed} has no conversation");
        ensure!(summary.count(BACKEND_STEP) > 0, "seed {seed} has no backend");
        ensure!(summary.fetches_with_key > 100, "seed {seed}: {summary}");
        ensure!(summary.events.contains_key(PROMISE_CHECKED), "seed {seed} leaves no majority");
    }
    ensure!(killed > 0, "no seed kills a busy leader");
    Ok(())
}
