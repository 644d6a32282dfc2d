//! `oncekey-bench`: what the whole life of a one-time prekey costs, and whether each fetched key
//! reaches exactly one client.
//!
//! A [`Deployment`](deployment::Deployment) is the nodes, or another store behind the same front
//! ([`rivals`]). Its [`population`] says which device is contacted next and when that refills its
//! pools, [`device`] signs the uploads beforehand, and the clients of a [`load`] send them.
//! [`usage`] reads what the servers have spent. [`benchmark`] lets the deployments take turns, so
//! that ratios compare neighbours in time, and fills the [`report`].
//!
//! The clients often share the machine with the servers, so they do as little as they can.

mod args;
mod audit;
mod benchmark;
mod chart;
mod client;
mod connection;
mod counts;
mod deployment;
mod designs;
mod device;
mod failover;
mod figures;
mod growth;
mod idle;
mod import;
#[cfg(test)]
mod library_test;
mod load;
mod load_balancer;
mod messages;
mod metrics;
mod mutex;
mod operator;
mod population;
mod quota;
mod report;
mod request;
mod resources;
mod rivals;
mod sizing;
mod svg;
mod target;
mod usage;
mod workload;

use std::{fs, path::Path, process::ExitCode};

use anyhow::{Context, Result};
use clap::Parser as _;
use oncekey_cli::{logging, output, runtime};
use oncekey_server::config::LogFormat;

use self::args::{Arguments, Command};

// This program is also the front of the other stores, so it needs the allocator of the nodes.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    runtime::disable_core_dumps();
    runtime::raise_open_files_limit();

    let result = logging::start("error", LogFormat::Text).and_then(|()| match &arguments.command {
        None => run(&arguments),
        Some(Command::Front(arguments)) => runtime::new()?.block_on(rivals::serve_front(arguments)),
        Some(Command::Failover(arguments)) => failover::run(arguments),
        Some(Command::Messages(arguments)) => {
            runtime::new()?.block_on(runtime::interruptible(messages::run(arguments)))
        }
        Some(Command::Designs(arguments)) => {
            runtime::new()?.block_on(runtime::interruptible(designs::run(arguments)))
        }
    });
    result.inspect_err(logging::error).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

fn run(arguments: &Arguments) -> Result<()> {
    arguments.check()?;

    // A wrong path must not show only after hours. An earlier result stays until there is a new
    // one.
    for path in arguments.json.iter().chain(&arguments.chart).chain(&arguments.resources) {
        let file = fs::File::options().create(true).append(true).open(path);
        file.with_context(|| format!("cannot write {}", path.display()))?;
    }

    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(arguments.threads.into())
        .enable_all()
        .build()
        .context("cannot start the async runtime")?;
    let report = runtime.block_on(runtime::interruptible(benchmark::run(arguments)));
    runtime.shutdown_background();
    let report = report?;

    output::line(&report);
    if let Some(path) = &arguments.json {
        write(path, &serde_json::to_string_pretty(&report)?)?;
    }
    if let Some(path) = &arguments.chart {
        write(path, &chart::svg(&report)?)?;
    }
    if let Some(path) = &arguments.resources {
        write(path, &resources::svg(&report.resources, &report.conditions())?)?;
    }

    report.verdict()
}

fn write(path: &Path, text: &str) -> Result<()> {
    fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}
