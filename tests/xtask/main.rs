//! `cargo xtask`: the checks that a change must pass, as tasks that a developer can run alone.
//!
//! Only the task `setup` installs anything outside the checkout. Another task that lacks a program fails and points to
//! `setup`. What a machine cannot have at all is listed as not run, so that nobody takes it for a check that passed.

#![expect(clippy::print_stdout, clippy::print_stderr, reason = "the program reports to a terminal")]

mod checks;
mod languages;
mod member;
mod no_std;
mod not_run;
mod packages;
mod quick;
mod release;
mod setup;
mod shell;
mod soak;

use std::{env, process::ExitCode, time::Instant};

use anyhow::Result;

use crate::not_run::NotRun;

struct Task {
    name: &'static str,
    about: &'static str,
    run: fn() -> Result<NotRun>,
}

#[rustfmt::skip]
const TASKS: &[Task] = &[
    Task { name: "quick", run: quick::run,
        about: "Check a change in two minutes: format, lints, and unit tests of the changed crates" },
    Task { name: "prebuild", run: checks::prebuild,
        about: "Compile OpenMLS and the bindings ahead of the tasks `ignored` and `languages`" },
    Task { name: "setup", run: setup::run,
        about: "Install the programs and libraries that the tasks below need" },
    Task { name: "format", run: checks::format,
        about: "Check the format of the code" },
    Task { name: "lints", run: checks::lints,
        about: "Run clippy, with and without the optional features" },
    Task { name: "docs", run: checks::docs,
        about: "Build the documentation of the crates, which checks its links" },
    Task { name: "planted", run: checks::planted,
        about: "Check that the patch with the planted bugs applies" },
    Task { name: "typescript", run: checks::typescript,
        about: "Check the format of all TypeScript and JavaScript, and the types of @oncekey/prekeys" },
    Task { name: "ignored", run: checks::ignored,
        about: "Run the tests that `cargo test` ignores: they need other programs, root or time" },
    Task { name: "soak-slice", run: soak::run_slice,
        about: "Run a short soak with fixed seeds, on the build of `cargo test --workspace`" },
    Task { name: "languages", run: languages::run,
        about: "Test the packages for Python, Kotlin, Node.js and browsers, in one conversation" },
    Task { name: "swift", run: languages::run_with_swift,
        about: "Test the Swift package in that conversation; install Swift 6 yourself" },
    Task { name: "no-std", run: no_std::run,
        about: "Build the handshake without std, for WebAssembly and for a microcontroller" },
    Task { name: "wasm", run: packages::npm::compile_and_lint,
        about: "Compile the client library for WebAssembly, and run clippy on it" },
    Task { name: "openapi", run: checks::openapi,
        about: "Try a node with a client and with requests that are generated from its OpenAPI description" },
    Task { name: "tlog", run: checks::tlog,
        about: "Check the transparency log with a witness and readers that others wrote" },
    Task { name: "dependencies", run: checks::dependencies,
        about: "Check the licenses, sources and security advisories of the dependencies" },
    Task { name: "wheel", run: || packages::task(packages::python::build),
        about: "Build the package for Python into target/packages" },
    Task { name: "jar", run: || packages::task(packages::kotlin::build),
        about: "Build the package for Kotlin into target/packages" },
    Task { name: "swift-package", run: || packages::task(packages::swift::build),
        about: "Build the package for Swift into target/packages" },
    Task { name: "npm", run: || packages::task(packages::npm::build),
        about: "Build the package for Node.js and browsers into target/packages" },
    Task { name: "chat", run: packages::npm::serve_example,
        about: "Serve the example chat for browsers, beside `oncekey dev --open`" },
    Task { name: "release", run: release::run,
        about: "Build the program, the image and all packages into target/dist; see RELEASING.md" },
];

fn main() -> ExitCode {
    let names: Vec<_> = env::args().skip(1).collect();
    if names.first().is_some_and(|name| name == "soak") {
        return run_soak(&names[1..]);
    }
    if names.is_empty() || asks_for_help(&names) {
        print_help();
        return ExitCode::SUCCESS;
    }
    let mut tasks = Vec::new();
    for name in &names {
        if name == "soak" {
            eprintln!("error: the soak cannot follow other tasks; run `cargo xtask soak` alone");
            return 2.into();
        }
        let Some(task) = TASKS.iter().find(|task| task.name == name) else {
            eprintln!("error: there is no task {name}; `cargo xtask --help` lists the tasks");
            return 2.into();
        };
        tasks.push((task.name, task.run));
    }
    run(&tasks)
}

fn asks_for_help(arguments: &[String]) -> bool {
    arguments.iter().any(|argument| argument == "--help" || argument == "-h")
}

/// The soak is the only task that has options.
fn run_soak(arguments: &[String]) -> ExitCode {
    if asks_for_help(arguments) {
        println!("{}", soak::HELP);
        return ExitCode::SUCCESS;
    }
    match soak::Options::parse(arguments) {
        Ok(options) => run(&[("soak", || soak::run(&options))]),
        Err(error) => {
            eprintln!("error: {error}; see `cargo xtask soak --help`");
            2.into()
        }
    }
}

/// Runs all `tasks`, also after one has failed, and ends with one line for each.
fn run(tasks: &[(&str, impl Fn() -> Result<NotRun>)]) -> ExitCode {
    let (mut summary, mut code) = (Vec::new(), ExitCode::SUCCESS);
    for (name, run) in tasks {
        println!("\n== {name}");
        let began = Instant::now();
        let verdict = match run() {
            Ok(not_run) if not_run.is_empty() => "ok".to_owned(),
            Ok(not_run) => format!("NOT RUN: {}", not_run.join("; ")),
            Err(error) => {
                eprintln!("error: {error:#}");
                code = ExitCode::FAILURE;
                format!("FAILED: {error:#}")
            }
        };
        summary.push(format!("{name:<13} {:>4} s  {verdict}", began.elapsed().as_secs()));
    }
    println!("\n{}", summary.join("\n"));
    code
}

fn print_help() {
    println!("Usage: cargo xtask TASK...\n       cargo xtask soak [OPTIONS]\n\nTasks:");
    for Task { name, about, .. } in TASKS {
        println!("  {name:<13}  {about}");
    }
    println!(
        "
Examples:
  cargo xtask quick            after an edit
  cargo xtask setup ignored    the tests with Chromium, nginx, libsignal and others
  cargo xtask soak             search for bugs with new seeds; it has a --help of its own
  .ci/run                      everything that must pass, with `cargo test --workspace` and the demo

The last lines say how each task ended: ok, FAILED, or NOT RUN with the part that was left out.
The exit code is 1 if a task failed."
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ci_runs_every_task_that_checks_something_but_quick_and_swift() {
        let script = std::fs::read_to_string(shell::root().join(".ci/run")).unwrap();
        let lines = script.lines().map(|line| line.trim_start_matches("start "));
        let calls = lines.filter_map(|line| line.strip_prefix("cargo xtask "));
        let called: Vec<_> = calls.flat_map(str::split_whitespace).collect();
        let tasks = TASKS.iter().map(|task| task.name);
        assert_eq!(
            tasks.filter(|name| !called.contains(name)).collect::<Vec<_>>(),
            ["quick", "swift", "wheel", "jar", "swift-package", "npm", "chat", "release"]
        );
    }
}
