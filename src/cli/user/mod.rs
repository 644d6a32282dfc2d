//! `oncekey user`: diagnoses or erases one user through the admin listener.

mod view;

use std::io::{self, IsTerminal as _};

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, Subcommand};
use oncekey_admin::{
    nodes::AdminError,
    users::{self, UnknownName},
};
use oncekey_api::{Code, backup::Erasure};
use oncekey_cli::{logging, output};
use oncekey_server::config::LogFormat;
use oncekey_types::{IdempotencyKey, UserId};

use crate::{
    backup,
    credentials::{Nodes, TokenArguments},
};

/// Find out why a user cannot be reached, or erase a user.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  oncekey user show bob --certificate operator.pem
  oncekey user show bob --sender alice --token-file support.jwt
  oncekey user erase mia --token-file erase.jwt >> erasures.jsonl")]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Show(Show),
    Erase(Erase),
}

/// Show a user's devices, prekey pools and rate limits, and diagnose why senders cannot reach the
/// user.
///
/// This consumes no prekey and changes nothing. It needs an operator's certificate, a token with
/// the scope oncekey:support, or as the token a backend key with the right diagnose. The exit code
/// is 0 regardless of the diagnosis. See docs/operate/support.md#a-user-cannot-be-reached.
#[derive(Debug, Args)]
struct Show {
    /// The user id, as it appears in the tokens of your account system.
    #[arg(value_name = "NAME")]
    user: UserId,
    /// Also diagnose this sender: their rate limit for the user, and whether the user can verify
    /// them.
    #[arg(long, value_name = "NAME")]
    sender: Option<UserId>,
    /// Print the node's response as JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    nodes: Nodes,
    #[command(flatten)]
    token: TokenArguments,
}

/// Erase a user with all their devices and keys, and release the name. This cannot be undone.
///
/// First end the user's sessions in your account system. The command needs an operator's
/// certificate, or a token with the scope oncekey:erase. It also succeeds if the user is already
/// erased. It prints a line of JSON; keep that line, so that `oncekey restore --erasures` can
/// repeat the erasure. See docs/operate/erasure.md.
#[derive(Debug, Args)]
struct Erase {
    /// The user id, as it appears in the tokens of your account system.
    #[arg(value_name = "NAME")]
    user: UserId,
    /// Erase without asking for confirmation.
    #[arg(long)]
    yes: bool,
    /// Repeat the erasure that had this key. It does not erase someone who has registered the name in
    /// the meantime. Default: a new erasure, with a random key.
    #[arg(long, value_name = "KEY")]
    idempotency_key: Option<IdempotencyKey>,
    /// Erase the name even if it was never registered, so that no later import can create a user
    /// with it.
    #[arg(long)]
    allow_unknown: bool,
    #[command(flatten)]
    nodes: Nodes,
    #[command(flatten)]
    token: TokenArguments,
}

pub(crate) async fn run(arguments: &Arguments) -> Result<()> {
    logging::start("warn", LogFormat::Text)?;

    match &arguments.command {
        Command::Show(arguments) => show(arguments).await,
        Command::Erase(arguments) => erase(arguments).await,
    }
}

async fn show(arguments: &Show) -> Result<()> {
    let admin = arguments.nodes.open()?.authorized(arguments.token.authorization()?);
    let sender = arguments.sender.as_ref();
    let diagnosis = users::diagnose(&admin, &arguments.user, sender).await?;

    if arguments.json {
        output::line(serde_json::to_string_pretty(&diagnosis)?);
    } else {
        output::line(view::text(&diagnosis, sender));
    }
    Ok(())
}

async fn erase(arguments: &Erase) -> Result<()> {
    let admin = arguments.nodes.open()?.authorized(arguments.token.authorization()?);
    let user = &arguments.user;
    if !arguments.yes {
        confirm(user)?;
    }

    // A key that the operator gives may be that of an earlier run, whose time we do not know.
    let (key, time) = match &arguments.idempotency_key {
        Some(key) => (key.clone(), None),
        None => {
            (IdempotencyKey::new(format!("{:032x}", rand::random::<u128>()))?, Some(backup::now()))
        }
    };
    let unknown = if arguments.allow_unknown { UnknownName::Erase } else { UnknownName::Refuse };
    let erased = users::erase(&admin, user, &key, time, unknown).await;

    // After a timeout, the erasure may or may not have happened. A retry needs the same key, or it
    // could erase someone who has registered the name in the meantime.
    if let Err(error) = &erased
        && let Some(AdminError::Timeout { .. }) = error.downcast_ref()
    {
        return erased.map(drop).context(format!(
            "whether the user is erased is unknown; run the command again with --idempotency-key {}",
            key.as_str()
        ));
    }

    if let Err(error) = &erased
        && let Some(AdminError::Refused { problem, .. }) = error.downcast_ref()
    {
        // An earlier run has succeeded, and a restore still needs its record.
        if let Some(next_installation) = problem.extensions.next_installation {
            output::line(serde_json::to_string(&Erasure {
                user: user.clone(),
                next_installation,
            })?);
        }
        if time.is_none()
            && matches!(problem.code, Code::IdempotencyKeyReused | Code::MalformedQuery)
        {
            bail!(
                "nobody was erased now, because this key may be meant for an earlier owner of the name; to \
                 erase the present owner, leave out --idempotency-key"
            );
        }
    }

    output::line(serde_json::to_string(&erased?)?);
    output::warn(format_args!(
        "{} is erased; keep this record for `oncekey restore --erasures`",
        view::name(user)
    ));
    Ok(())
}

fn confirm(user: &UserId) -> Result<()> {
    ensure!(
        io::stdin().is_terminal(),
        "there is no terminal to confirm the erasure: check the name, then pass --yes"
    );

    output::warn(format_args!(
        "This erases {} with all devices and keys, and cannot be undone. Type the name to confirm:",
        view::name(user)
    ));

    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    let answer = answer.trim_end_matches(['\r', '\n']);
    ensure!(answer == user.as_str(), "the names differ, so nothing was erased");
    Ok(())
}
