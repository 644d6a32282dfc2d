//! The oncekey command.
//!
//! Exit codes are part of the interface: see the end of `oncekey --help`.

mod backup;
mod certs;
mod cluster;
mod config;
mod credentials;
mod device;
mod exit;
mod health;
mod import;
mod serve;
mod token;
mod trials;
mod user;
mod witness;

use std::{future::Future, io, process::ExitCode};

use anyhow::Result;
use clap::{Args, CommandFactory, Parser, Subcommand};
use clap_complete::Shell;
use oncekey_cli::{logging, runtime};

use crate::trials::{demo, dev};

// A node allocates on many threads at once; glibc's arenas contend there.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

const AFTER_HELP: &str = "\
Exit codes:
  0  success
  1  failure; the last line on standard error says why
  2  invalid command line or configuration; nothing was started
  3  the node has a disk or data fault, or was removed from its cluster; do not restart it as it is

Start with `oncekey demo`.";

/// A prekey server for end-to-end encrypted messengers.
///
/// Devices publish public keys. To start an encrypted session, a sender fetches a bundle of them.
/// Each one-time prekey is handed out at most once, no matter which node is asked, even if nodes
/// crash, requests are retried or leaders change.
#[derive(Debug, Parser)]
#[command(name = "oncekey", version, after_help = AFTER_HELP, arg_required_else_help = true)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Serve(serve::Arguments),
    Health(health::Arguments),
    Dev(dev::Arguments),
    Demo(demo::Arguments),
    Cluster(cluster::Arguments),
    User(user::Arguments),
    Device(device::Arguments),
    Token(token::Arguments),
    Backup(backup::Backup),
    Restore(backup::Restore),
    Import(import::Arguments),
    Certs(certs::Arguments),
    Witness(witness::Arguments),
    Config(config::Arguments),
    Completions(Completions),
}

/// Print a script that completes this command line in a shell.
#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  oncekey completions bash > /etc/bash_completion.d/oncekey")]
struct Completions {
    /// The shell.
    shell: Shell,
}

fn main() -> ExitCode {
    let Arguments { command } = Arguments::parse();
    runtime::disable_core_dumps(matches!(&command, Command::Serve(it) if it.is_child()));
    runtime::raise_open_files_limit();
    match run(command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            logging::error(&error);
            exit::code(&error)
        }
    }
}

fn run(command: Command) -> Result<()> {
    match command {
        Command::Serve(arguments) => serve::run(&arguments),
        Command::Health(arguments) => block_on(health::run(&arguments)),
        Command::Dev(arguments) => block_on(dev::run(&arguments)),
        Command::Demo(arguments) => block_on(demo::run(&arguments)),
        Command::Cluster(arguments) => block_on(cluster::run(arguments)),
        Command::User(arguments) => block_on(user::run(&arguments)),
        Command::Device(arguments) => block_on(device::run(&arguments)),
        Command::Token(arguments) => token::run(&arguments),
        Command::Backup(arguments) => block_on(backup::backup(&arguments)),
        Command::Restore(arguments) => block_on(backup::restore(&arguments)),
        Command::Import(arguments) => block_on(import::run(&arguments)),
        Command::Certs(arguments) => certs::run(&arguments),
        Command::Witness(arguments) => block_on(witness::run(&arguments)),
        Command::Config(arguments) => block_on(config::run(arguments)),
        Command::Completions(Completions { shell }) => {
            clap_complete::generate(shell, &mut Arguments::command(), "oncekey", &mut io::stdout());
            Ok(())
        }
    }
}

fn block_on(command: impl Future<Output = Result<()>>) -> Result<()> {
    runtime::new()?.block_on(command)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn a_key_may_start_with_a_hyphen() {
        let key = "-JHHrgP3kaX_jyimzuwCSzfwYamMVDTAN2HvvSjFYYw";
        for command in [
            ["backup", "verify", "/backups", "--operator-key", key],
            ["device", "new", "--user=alice", "--operator-key", key],
        ] {
            let arguments = ["oncekey"].into_iter().chain(command);
            Arguments::try_parse_from(arguments).unwrap();
        }
    }
}
