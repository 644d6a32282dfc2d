//! `cargo xtask`: the checks that a change must pass, as tasks that a developer can run alone.
//!
//! Only the setup tasks install anything outside the checkout. Another task that lacks a program
//! fails and points to them. What a machine cannot have at all is listed as not run, so that nobody
//! takes it for a check that passed.

#![expect(clippy::print_stdout, clippy::print_stderr, reason = "the program reports to a terminal")]

mod arm64;
mod book;
mod checks;
mod compatibility;
mod compiler;
mod coverage;
mod glibc;
mod interop;
mod languages;
mod no_std;
mod not_run;
mod packages;
mod platforms;
mod quick;
mod recording;
mod release;
mod scripts;
mod second_tier;
mod setup;
mod shell;
mod soak;
mod targets;

use std::{env, process::ExitCode, time::Instant};

use anyhow::{Result, bail};

use crate::not_run::NotRun;

struct Task {
    name: &'static str,
    about: &'static str,
    run: fn() -> Result<NotRun>,
}

/// A task that takes the words after its name, up to the name of the next task.
struct TaskWithArguments {
    name: &'static str,
    about: &'static str,
    run: fn(&[String]) -> Result<NotRun>,
}

/// A task with its arguments, as the command line asks for it.
type Call<'a> = Box<dyn Fn() -> Result<NotRun> + 'a>;

#[rustfmt::skip]
const TASKS: &[Task] = &[
    Task { name: "quick", run: quick::run,
        about: "Check a change: format, lints, and the fast tests of the changed crates" },
    Task { name: "setup", run: setup::run,
        about: "Install the programs and libraries that `.ci/run` needs" },
    Task { name: "format", run: checks::format,
        about: "Check the format of the code" },
    Task { name: "planted", run: checks::planted,
        about: "Check that the patch with the planted bugs applies" },
    Task { name: "lints", run: checks::lints,
        about: "Run clippy on the workspace" },
    Task { name: "docs", run: checks::docs,
        about: "Build the documentation of the crates, which checks its links" },
    Task { name: "bindings", run: languages::lint_native,
        about: "Compile the library for Python, Kotlin and Swift, and run clippy on it" },
    Task { name: "scripts", run: scripts::run,
        about: "Lint new files in Python, JavaScript, TypeScript, shell and Go, and check their types" },
    Task { name: "second-tier", run: second_tier::run,
        about: "Run our own tests that `cargo test` leaves out: they need time, test hooks or root" },
    Task { name: "soak-slice", run: soak::run_slice,
        about: "Run a short round of chaos with a fixed seed, on the builds of the tests" },
    Task { name: "libsignal", run: interop::run_libsignal,
        about: "Test the four calls behind a backend, and @oncekey/prekeys, with the real libsignal" },
    Task { name: "python", run: languages::run_python,
        about: "Test the package for Python in conversations with a real node" },

    Task { name: "setup-all", run: setup::run_all,
        about: "Like `setup`, and install what the tasks of `.ci/run all` need" },
    Task { name: "workflows", run: checks::workflows,
        about: "Check the GitHub workflows with actionlint" },
    Task { name: "book", run: book::run,
        about: "Build the documents into a book in target/book, and check their links" },
    Task { name: "typescript", run: checks::typescript,
        about: "Check the format of all TypeScript and JavaScript, and the types of @oncekey/prekeys" },
    Task { name: "dependencies", run: checks::dependencies,
        about: "Check the licenses, sources and security advisories of the dependencies" },
    Task { name: "features", run: checks::features,
        about: "Run clippy without the optional features, and on those of the benchmark" },
    Task { name: "benchmark", run: second_tier::run_benchmark,
        about: "Run the tests of oncekey-bench" },
    Task { name: "interop", run: interop::run,
        about: "Test with Kubernetes, S3, proxies, logins, Chromium, Prometheus and libraries of MLS" },
    Task { name: "openapi", run: checks::openapi,
        about: "Try nodes with clients and requests that are generated from the OpenAPI description" },
    Task { name: "tlog", run: checks::tlog,
        about: "Check the transparency log with a witness and readers that others wrote" },
    Task { name: "no-std", run: no_std::run,
        about: "Build the handshake without std, for WebAssembly and for a microcontroller" },
    Task { name: "wasm", run: packages::npm::compile_and_lint,
        about: "Compile the client library for WebAssembly, and run clippy on it" },
    Task { name: "languages", run: languages::run,
        about: "Test the packages for Python, Kotlin, Node.js and browsers, in one conversation" },
    Task { name: "last-release", run: compatibility::last_release::build,
        about: "Build the last release's program and wheel from the history, into target/released" },
    Task { name: "compatibility", run: compatibility::run,
        about: "Test against the last release: an upgrade, its backup, its Python client, its pages" },

    Task { name: "setup-extra", run: setup::run_extra,
        about: "Like `setup-all`, and install what the remaining tasks need, except Swift" },
    Task { name: "swift", run: languages::run_with_swift,
        about: "Test the Swift package in that conversation; install Swift 6 yourself" },
    Task { name: "arm64", run: arm64::run,
        about: "Build the program and the wheel for Linux on arm64, and run a conversation under qemu" },
    Task { name: "npm", run: packages::tasks::npm_package,
        about: "Build the package for Node.js and browsers into target/packages" },
    Task { name: "chat", run: packages::npm::serve_example,
        about: "Serve the example chat for browsers, beside `oncekey dev --open`" },
    Task { name: "record-demo", run: recording::run,
        about: "Run the demo, and record it as docs/demo.svg for the README" },
    Task { name: "release", run: release::run,
        about: "Build the program, the image and all packages into target/dist; see RELEASING.md" },
];

#[rustfmt::skip]
const TASKS_WITH_ARGUMENTS: &[TaskWithArguments] = &[
    TaskWithArguments { name: "wheel", run: packages::tasks::wheel,
        about: "[TARGET...]   Build the package for Python into target/packages" },
    TaskWithArguments { name: "jar", run: packages::tasks::jar,
        about: "[TARGET...]   Build the package for Kotlin into target/packages" },
    TaskWithArguments { name: "swift-package", run: packages::tasks::swift_package,
        about: "[TARGET...]   Build the package for Swift into target/packages" },
    TaskWithArguments { name: "platforms", run: platforms::run,
        about: "[TARGET...]   Type-check the library for Android, iOS, macOS and Windows" },
    TaskWithArguments { name: "coverage", run: coverage::run,
        about: "[PACKAGE...]  Run the tests, and report the lines that they cover in target/coverage/html" },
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
    match parse(&names) {
        Ok(calls) => run(&calls),
        Err(error) => {
            eprintln!("error: {error}");
            2.into()
        }
    }
}

fn parse(mut words: &[String]) -> Result<Vec<(&str, Call<'_>)>> {
    let mut calls = Vec::<(&str, Call<'_>)>::new();
    while let Some((name, rest)) = words.split_first() {
        words = rest;
        if let Some(task) = TASKS.iter().find(|task| task.name == name) {
            calls.push((name, Box::new(task.run)));
        } else if let Some(task) = TASKS_WITH_ARGUMENTS.iter().find(|task| task.name == name) {
            let count = words.iter().take_while(|word| !is_task(word)).count();
            let (arguments, rest) = words.split_at(count);
            words = rest;
            calls.push((name, Box::new(move || (task.run)(arguments))));
        } else if name == "soak" {
            bail!("the soak cannot follow other tasks; run `cargo xtask soak` alone");
        } else {
            bail!("there is no task {name}; `cargo xtask --help` lists the tasks");
        }
    }
    Ok(calls)
}

fn task_names() -> impl Iterator<Item = &'static str> {
    let names = TASKS.iter().map(|task| task.name);
    names.chain(TASKS_WITH_ARGUMENTS.iter().map(|task| task.name))
}

fn is_task(word: &str) -> bool {
    word == "soak" || task_names().any(|name| name == word)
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
    let mut summary = Vec::new();
    let mut code = ExitCode::SUCCESS;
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
    println!("\nTasks that take arguments:");
    for TaskWithArguments { name, about, .. } in TASKS_WITH_ARGUMENTS {
        println!("  {name:<13}  {about}");
    }
    println!(
        "
A TARGET is one of Rust's, such as aarch64-unknown-linux-gnu; docs/reference/platforms.md lists them.
Without one, a package is built for this machine.

Examples:
  cargo xtask quick                after an edit
  cargo xtask setup second-tier    the slow tests
  cargo xtask setup-all interop    the tests with Kubernetes, nginx, Chromium and others
  cargo xtask soak                 search for bugs with new seeds; it has a --help of its own
  .ci/run                          what every change must pass, with the demo and `cargo test`
  .ci/run all                      that, and all checks with other people's programs

The last lines say how each task ended: ok, FAILED, or NOT RUN with the part that was left out.
The exit code is 1 if a task failed."
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The words after each `cargo xtask` in a file of the repository.
    fn calls_in(file: &str) -> Vec<String> {
        let script = std::fs::read_to_string(shell::root().join(file)).unwrap();
        let commands = script.lines().filter(|line| !line.trim_start().starts_with('#'));
        let calls = commands.filter_map(|line| Some(line.split_once("cargo xtask ")?.1));
        calls.flat_map(str::split_whitespace).map(str::to_owned).collect()
    }

    #[test]
    fn every_task_that_checks_something_runs_in_ci_or_nightly_but_quick_and_swift() {
        let called = [calls_in(".ci/run"), calls_in(".github/workflows/nightly.yml")].concat();
        let left_out = task_names().filter(|name| !called.iter().any(|word| word == name));
        assert_eq!(
            left_out.collect::<Vec<_>>(),
            [
                "quick",
                "swift",
                "npm",
                "chat",
                "record-demo",
                "release",
                "wheel",
                "jar",
                "swift-package"
            ]
        );
    }

    #[test]
    fn the_arguments_of_a_task_end_at_the_next_task() {
        let names = |line: &str| {
            let words: Vec<_> = line.split(' ').map(str::to_owned).collect();
            let calls = parse(&words).ok()?;
            Some(calls.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(" "))
        };
        assert_eq!(names("format jar one two wheel docs").unwrap(), "format jar wheel docs");
        assert_eq!(names("format one"), None);
        assert_eq!(names("jar soak"), None);
    }
}
