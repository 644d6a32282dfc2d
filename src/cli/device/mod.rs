//! `oncekey device`: what an application does with the client library, by hand.
//!
//! Standard output has the result and nothing else; warnings and progress go to standard error.

mod args;
mod armour;
mod devices;
mod home;
mod inbox;
mod keys;
mod passphrase;
mod plan;
mod send;
mod text;
mod trust;

use anyhow::{Result, anyhow};
use oncekey_server::config::LogFormat;

pub(crate) use self::args::Arguments;
use self::{
    args::Command,
    home::{Home, Opened},
    passphrase::Source,
    text::Output,
};
use oncekey_cli::logging;

pub(crate) async fn run(arguments: &Arguments) -> Result<()> {
    logging::start("error", LogFormat::Text)?;
    let home = Home::new(&arguments.home, &arguments.token)?;
    let done = tokio::select! {
        done = perform(&home, arguments) => done,
        _ = tokio::signal::ctrl_c() => {
            Err(anyhow!("interrupted; the next command completes what was in progress"))
        }
    };
    home.save_measurements();
    done
}

async fn perform(home: &Home, arguments: &Arguments) -> Result<()> {
    let output = Output { json: arguments.json };
    let passphrase = Source::key_store(arguments.passphrase_file.as_deref());
    let open = || -> Result<Opened> {
        home.check_exists()?;
        home.open(&passphrase.to_open()?)
    };
    match &arguments.command {
        Command::New(new) => keys::new(home, new, passphrase, &output),
        Command::Import(import) => keys::import(home, import, passphrase, &output),
        Command::Publish(publish) => keys::publish(open()?, publish, &output).await,
        Command::Status => keys::status(&open()?, &output).await,
        Command::Rotate { if_due } => keys::rotate(&open()?, *if_due, &output).await,
        Command::Export { out } => keys::export(&open()?.device, out, &output),
        Command::Send(send) => send::run(&open()?.device, send, &output).await,
        Command::Inbox { files, offline } => {
            inbox::run(&open()?.device, files, *offline, &output).await
        }
        Command::Trust { answer } => trust::answer(&open()?.device, *answer, &output),
        Command::Pair { qr } => devices::pair(&open()?.device, *qr, &output),
        Command::Add { code } => devices::add(&open()?.device, code, &output).await,
        Command::Remove { device } => devices::remove(&open()?.device, *device, &output).await,
        Command::SafetyNumber { user, qr, offline } => {
            trust::number(&open()?.device, user, *qr, *offline, &output).await
        }
        Command::Plan(plan) => {
            plan::run(plan, &output);
            Ok(())
        }
    }
}
