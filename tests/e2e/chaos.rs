//! A short slice of `oncekey-harness chaos`: killed leaders, partitions and power cuts, under the
//! nodes that are shipped.

#![cfg(target_os = "linux")]

use std::process::Command;

use anyhow::{Context, Result, bail};
use oncekey_harness::chaos::sandbox;
use oncekey_local::binary;
use tempfile::TempDir;

const MINUTES: &str = "0.2";
const FAULTS: &str = "leader-mid-pop,leader-cut-off,power-cut-all";
/// The run showed too little, as on a machine that has no time for it.
const VACUOUS: i32 = 2;
/// A run that showed too little proves nothing, so it is repeated. The test fails if all runs are like that.
const RUNS_MAX: usize = 3;

#[test]
#[ignore = "needs root, loop devices, iptables and tools for file systems"]
fn nothing_is_lost_or_doubled_in_a_slice_of_chaos() -> Result<()> {
    if let Some(obstacle) = sandbox::obstacle() {
        bail!("{obstacle}; run `cargo xtask setup`, and this test as root");
    }
    for _ in 0..RUNS_MAX {
        let dir = TempDir::new()?;
        let output = Command::new(binary::built("oncekey-harness")?)
            .args(["chaos", "--minutes", MINUTES, "--faults", FAULTS])
            .arg("--server")
            .arg(binary::find()?)
            .arg("--out")
            .arg(dir.path())
            .output()
            .context("the command cannot be run")?;
        if output.status.success() {
            return Ok(());
        }
        let said = String::from_utf8_lossy(&output.stdout);
        let complained = String::from_utf8_lossy(&output.stderr);
        if output.status.code() != Some(VACUOUS) || !dir.path().join("report.md").is_file() {
            println!("histories and logs are in {}", dir.keep().display());
            bail!("{}\n{said}\n{complained}", output.status);
        }
        println!("this run showed too little:\n{said}");
    }
    bail!("{RUNS_MAX} runs showed too little; run this test when the machine is less busy")
}
