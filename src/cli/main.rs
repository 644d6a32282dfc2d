//! The oncekey command.
//!
//! Exit codes are part of the interface: see the end of `oncekey --help`.

mod backup;
mod certs;
mod cluster;
mod config;
mod credentials;
mod development;
mod device;
#[cfg(test)]
mod docs;
mod exit;
mod health;
mod import;
mod serve;
mod token;
mod user;
mod witness;

use std::{future::Future, io, process::ExitCode};

use anyhow::Result;
use clap::error::ContextKind;
use clap::{Args, CommandFactory, Parser, Subcommand};
use clap_complete::Shell;
use oncekey_cli::{logging, runtime, stderr};
use oncekey_http::file;

use crate::development::{demo, dev};

// A node allocates on many threads at once, which causes lock contention in glibc's allocator.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

const AFTER_HELP: &str = "\
Exit codes:
  0  success
  1  failure; the last line on standard error says why. Restart a node: a certificate, a key or free space may be late
  2  invalid command line or configuration, or a data folder of another node, cluster or version; nothing was started
  3  the node has a disk or data fault, or was removed from its cluster; do not restart it as it is
  4  `device` needs you to accept or reject someone's changed keys
  5  `import` read the whole file, but refused some lines
  6  `device send` stored the message, but could not send it to every device yet
  7  `cluster status` found alarms

New to Oncekey? Start with `oncekey demo`.";

/// A Raft-replicated prekey server for end-to-end encrypted messengers.
///
/// Devices publish their public prekeys. To start an encrypted session, a sender fetches a prekey
/// bundle. Each one-time prekey is handed out at most once, no matter which node is asked, even if
/// nodes crash, requests are retried or leaders change.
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
    Restore(backup::restore::Arguments),
    Import(import::Arguments),
    Export(backup::export::Arguments),
    Certs(certs::Arguments),
    Witness(witness::Arguments),
    Config(config::Arguments),
    Completions(Completions),
}

/// Print a shell completion script.
#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  oncekey completions bash > /etc/bash_completion.d/oncekey")]
struct Completions {
    /// The shell to generate the script for.
    shell: Shell,
}

fn main() -> ExitCode {
    let Arguments { command } = Arguments::try_parse().unwrap_or_else(|error| redact(error).exit());

    runtime::disable_core_dumps();
    // A node of a local cluster stays readable in `/proc`, where benchmarks measure its resource
    // usage.
    let is_local_node = matches!(&command, Command::Serve(serve) if serve.is_child());
    if !is_local_node {
        runtime::make_undumpable();
    }
    runtime::raise_open_files_limit();

    let _flush = stderr::FlushGuard;
    match run(command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            logging::error(&error);
            exit::code(&error)
        }
    }
}

/// Replaces an `error` that would print a secret which was given in the wrong place.
fn redact(error: clap::Error) -> clap::Error {
    let quoted =
        [ContextKind::InvalidArg, ContextKind::InvalidValue, ContextKind::InvalidSubcommand];
    let quoted = quoted.map(|kind| error.get(kind).map(ToString::to_string).unwrap_or_default());
    if !quoted.iter().any(|text| file::looks_secret(text)) {
        return error;
    }

    let [option, ..] = &quoted;
    let option =
        if option.is_empty() || file::looks_secret(option) { "an argument" } else { option };
    let message = format!("{option} is invalid, and is not shown because it may be a secret\n");
    clap::Error::raw(error.kind(), message)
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
        Command::Restore(arguments) => block_on(backup::restore::run(&arguments)),
        Command::Import(arguments) => block_on(import::run(&arguments)),
        Command::Export(arguments) => block_on(backup::export::run(&arguments)),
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
    use std::collections::BTreeMap;

    use clap::Arg;
    use oncekey_server::{Config, Overrides};

    use super::*;

    /// The options that say where a cluster is, whom to trust and who calls.
    const SHARED: [&str; 9] = [
        "admin",
        "endpoints",
        "ca",
        "certificate",
        "token",
        "token-file",
        "key",
        "operator-key",
        "tlog-policy",
    ];

    /// Every option of `command` and of the commands below it, with the name of its command.
    fn options(command: &clap::Command) -> Vec<(&str, &Arg)> {
        let own = command.get_arguments().map(|option| (command.get_name(), option));
        own.chain(command.get_subcommands().flat_map(options)).collect()
    }

    #[test]
    fn all_commands_read_a_variable_by_one_definition() {
        let program = Arguments::command();
        let mut definitions = BTreeMap::new();
        for (command, option) in options(&program) {
            let long = option.get_long().unwrap_or_default();
            let Some(variable) = option.get_env() else {
                assert!(!SHARED.contains(&long), "--{long} of `{command}` reads no variable");
                continue;
            };
            let help = option.get_help().map(ToString::to_string);
            let definition =
                (long, help, option.get_value_delimiter(), option.get_default_values());
            let first = definitions.entry(variable).or_insert_with(|| definition.clone());
            assert_eq!(*first, definition, "`{command}` defines {variable:?} again");
        }
        for long in SHARED {
            assert!(definitions.values().any(|definition| definition.0 == long), "no --{long}");
        }
    }

    #[test]
    fn a_node_starts_in_the_environment_of_the_other_commands() {
        let program = Arguments::command();
        let names = options(&program).into_iter().filter_map(|(_, option)| option.get_env());
        let variables = names.map(|name| (name.to_string_lossy().into_owned(), "x".to_owned()));
        let settings = Overrides::default()
            .set("node.id", "1")
            .set("node.data_dir", "x")
            .set("auth.mode", "open");
        Config::from_sources(None, variables, &settings).unwrap();
    }

    #[test]
    fn the_page_of_commands_is_current() {
        let page = docs::page(Arguments::command());
        expect_test::expect_file!["../../docs/reference/cli.md"].assert_eq(&page);
    }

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
