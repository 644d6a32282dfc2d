//! The program `oncekey-harness`: tests clusters, and checks recorded histories.

use std::{
    env,
    io::{self, Write as _},
    process::ExitCode,
};

use anyhow::{Result, ensure};
use clap::{Parser, Subcommand};
#[cfg(target_os = "linux")]
use oncekey_harness::chaos;
use oncekey_harness::{bugs, check, simulate};

const HELP: &str = "\
Examples:
  oncekey-harness simulate --minutes 10
  oncekey-harness chaos --minutes 10
  oncekey-harness chaos --power-cuts 1000
  oncekey-harness routine
  oncekey-harness check history.jsonl
  oncekey-harness bugs

Exit code of all commands:
  0  nothing is wrong
  1  something is wrong
  2  the command could not be run, or the result is inconclusive";

/// Tests clusters, and checks recorded histories.
#[derive(Debug, Parser)]
#[command(name = "oncekey-harness", version, after_help = HELP)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Inject faults into clusters of real processes, and check what their clients saw.
    #[cfg(target_os = "linux")]
    Chaos(chaos::Options),
    /// Put a cluster of real size through reboots, replacements and other routine operations.
    #[cfg(target_os = "linux")]
    Routine(chaos::routine::Options),
    /// Check a recorded history.
    Check(check::Options),
    /// Simulate clusters, their clients and faults, one seed after the other.
    Simulate(simulate::Options),
    /// Plant one bug after the other, and see which tests find it.
    ///
    /// Builds a copy of the source with `tests/harness/planted.patch` in `target/planted`.
    Bugs(bugs::Options),
}

fn main() -> ExitCode {
    let result = match Arguments::parse().command {
        #[cfg(target_os = "linux")]
        Command::Chaos(options) => refuse_cargo_run().and_then(|()| chaos::run(&options)),
        #[cfg(target_os = "linux")]
        Command::Routine(options) => {
            refuse_cargo_run().and_then(|()| chaos::routine::run(&options))
        }
        Command::Check(options) => check::run(&options),
        Command::Simulate(options) => refuse_cargo_run().and_then(|()| simulate::run(&options)),
        Command::Bugs(options) => bugs::run(options),
    };
    result.unwrap_or_else(|error| {
        // If standard error is closed, nobody wants to know.
        let _ = writeln!(io::stderr(), "oncekey-harness: {error:#}");
        2.into()
    })
}

/// Chaos and the simulation run the programs beside this one, and would pass on old builds of them.
fn refuse_cargo_run() -> Result<()> {
    ensure!(
        env::var_os("CARGO_PKG_NAME").is_none(),
        "`cargo run` builds neither the nodes nor the simulator; use `cargo xtask soak`"
    );
    Ok(())
}

#[test]
fn the_command_line_is_sound() {
    use clap::CommandFactory as _;
    Arguments::command().debug_assert();
}
