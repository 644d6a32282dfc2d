//! `oncekey device`: drives a [`Messenger`] from the command line, as an application would.
//!
//! Standard output has the result and nothing else; warnings and progress go to standard error.

mod args;
mod contacts;
mod devices;
mod home;
mod mailbox;
mod messages;
mod passphrase;
mod plan;
mod status;
mod text;
mod trust;

use anyhow::{Context, Result, anyhow};
use oncekey_cli::{logging, output::warn, progress::busy};
use oncekey_client::{Error, Messenger};
use oncekey_server::config::LogFormat;
use oncekey_types::Escaped;

pub(crate) use self::args::Arguments;
use self::{
    args::{Action, Command},
    home::Home,
    mailbox::Mailbox,
    text::Output,
};

pub(crate) async fn run(arguments: &Arguments) -> Result<()> {
    logging::start("error", LogFormat::Text)?;
    let home = Home::new(arguments)?;
    tokio::select! {
        done = perform(&home, arguments) => done.map_err(advise),
        _ = tokio::signal::ctrl_c() => {
            Err(anyhow!("interrupted; the next command completes what was in progress"))
        }
    }
}

/// Runs one command. If the command needs a messenger, this receives the waiting envelopes before
/// it, and posts the outbox after it.
async fn perform(home: &Home<'_>, arguments: &Arguments) -> Result<()> {
    let output = Output { json: arguments.json };
    let action = match &arguments.command {
        Command::New(new) => return devices::new(home, new, output).await,
        Command::Status => return status::run(home, output).await,
        Command::Plan(plan) => return plan::run(plan, output),
        Command::Act(action) => action,
    };

    let messenger = home.open().await?;
    let mailbox = Mailbox(&arguments.mailbox);

    // Read the mailbox first. An envelope may need an old prekey that the command would delete, or
    // announce the removal of a device that the command would write to.
    busy("reading the mailbox", mailbox.collect(&messenger)).await?;
    let done = act(&messenger, action, output).await;

    // Post the outbox even if the command has failed. It may hold receipts, or a message for some
    // of the recipients.
    let finished = finish(&messenger, &mailbox, action).await;

    // If both have failed, the command's own error decides the exit code, and the other is only
    // printed.
    if done.is_err()
        && let Err(error) = &finished
    {
        warn(format_args!("{error:#}"));
    }
    done.and(finished)
}

async fn finish(messenger: &Messenger, mailbox: &Mailbox<'_>, action: &Action) -> Result<()> {
    busy("emptying the outbox", mailbox.post(messenger))
        .await
        .context("messages wait for the next command")?;
    if !matches!(action, Action::Trust { .. }) {
        trust::warn_of_events(messenger).await?;
    }
    Ok(())
}

async fn act(messenger: &Messenger, action: &Action, output: Output) -> Result<()> {
    match action {
        Action::Sync => devices::sync(messenger, output).await,
        Action::Send(send) => messages::send(messenger, send, output).await,
        Action::Inbox => messages::inbox(messenger, output).await,
        Action::Trust { command: None } => trust::list(messenger, output).await,
        Action::Trust { command: Some(command) } => trust::decide(messenger, command, output).await,
        Action::Verify { user, digits } => {
            busy("asking a node", messenger.mark_verified(user, &digits.concat())).await?;
            output.done(format_args!("{} is verified", Escaped(user)))
        }
        Action::SafetyNumber { user, qr } => {
            contacts::safety_number(messenger, user, qr.format(), output).await
        }
        Action::ContactCode { qr } => contacts::code(messenger, qr.format(), output).await,
        Action::AddContact { user, code } => contacts::add(messenger, user, code, output).await,
        Action::RotateAccessKey => {
            busy("rotating the access key", messenger.rotate_access_key()).await?;
            output.done("the access key is rotated; your contact code has changed")
        }
        Action::AllowIdentifiedLookup { user } => {
            busy("asking a node", messenger.allow_identified_lookup(user)).await?;
            output
                .done("lookups identify you to the servers while this user's access key is refused")
        }
        Action::Devices { user } => devices::list(messenger, user.as_deref(), output).await,
        Action::Pair { qr } => devices::pair(messenger, qr.format(), output).await,
        Action::Add { code } => {
            busy("signing the device list", messenger.add_device(&code.parse()?)).await?;
            output.done("the device is added; run `oncekey device sync` there, and then here")
        }
        Action::Remove { device } => devices::remove(messenger, *device, output).await,
        Action::ResetAccountKey => devices::reset_account_key(messenger, output).await,
        Action::Recover => {
            busy("publishing new keys", messenger.recover()).await?;
            output.done("the device has new prekeys")
        }
    }
}

/// Extends an error of the library with the command that resolves it.
fn advise(error: anyhow::Error) -> anyhow::Error {
    let advice = match error.downcast_ref() {
        Some(Error::NotPaired) => {
            "see `oncekey device pair` and `oncekey device reset-account-key`"
        }
        Some(Error::RestoredCopy) => "if no other copy is in use, run `oncekey device recover`",
        Some(Error::Token(_)) => {
            "pass a current token of this user in ONCEKEY_TOKEN or --token-file"
        }
        // A network error already comes with advice for its cause.
        Some(failed @ Error::Servers { is_retryable: true, .. })
            if failed.network_error().is_none() =>
        {
            "check that the nodes are running, then repeat the command"
        }
        _ => return error,
    };
    anyhow!("{error}; {advice}")
}
