//! `oncekey token`: a small account system, for development.

use std::{
    path::PathBuf,
    time::{Duration, SystemTime},
};

use anyhow::Result;
use clap::{Args, Subcommand, ValueHint};
use oncekey_admin::issuer::{AUDIENCE, Claims, ISSUER, Issuer, KEY_FILE, KEY_SET_FILE};
use oncekey_cli::output;
use oncekey_types::{DeviceId, UserId};

/// Create signing keys and tokens, for development.
///
/// In production, your account system issues the tokens. For development, `key` creates a signing key
/// and the JWK set for the nodes, and `mint` creates a token.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  oncekey token key --dir ./issuer
  export ONCEKEY_TOKEN=$(oncekey token mint --key ./issuer/issuer.jwk --user alice)
  oncekey token mint --key ./issuer/issuer.jwk --user root --scope oncekey:operator")]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a key that signs tokens, and the key set for auth.jwks_file.
    Key {
        /// Directory for both. Created if missing.
        #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
        dir: PathBuf,
    },
    Mint(Mint),
}

/// Print a token.
#[derive(Debug, Args)]
struct Mint {
    /// The private key that `oncekey token key` created.
    #[arg(long, value_name = "FILE", env = "ONCEKEY_ISSUER_KEY_FILE", value_hint = ValueHint::FilePath)]
    key: PathBuf,
    /// The user.
    #[arg(long, value_name = "NAME")]
    user: UserId,
    /// A device that needs no signatures with this token, if auth.devices of the nodes is "token".
    #[arg(long, value_name = "N")]
    device: Option<DeviceId>,
    /// Lifetime in seconds.
    #[arg(long, value_name = "S", default_value = "3600")]
    lifetime_s: u32,
    /// Scopes, separated by spaces. oncekey:operator makes an operator's token, oncekey:reset-account-key lets a user
    /// replace a lost account key, and oncekey:backend lets a backend fetch for its users. oncekey:support allows only
    /// `oncekey user show`, and oncekey:erase only `oncekey user erase`.
    #[arg(long, value_name = "SCOPES", default_value = "")]
    scope: String,
    /// The claim iss: auth.issuer of the nodes.
    #[arg(long, value_name = "TEXT", env = "ONCEKEY_ISSUER", default_value = ISSUER)]
    issuer: String,
    /// The claim aud: auth.audience of the nodes.
    #[arg(long, value_name = "TEXT", default_value = AUDIENCE)]
    audience: String,
}

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    match &arguments.command {
        Command::Key { dir } => {
            Issuer::create(dir)?;
            output::line(format_args!(
                "{} signs tokens; keep it secret. Configuration of the nodes:\n\n\
                 [auth]\nissuer = \"{ISSUER}\"\naudience = \"{AUDIENCE}\"\njwks_file = \"{}\"",
                dir.join(KEY_FILE).display(),
                dir.join(KEY_SET_FILE).display(),
            ));
        }
        Command::Mint(mint) => {
            let claims = Claims {
                issuer: mint.issuer.clone(),
                audience: mint.audience.clone(),
                subject: mint.user.to_string(),
                device: mint.device,
                scope: mint.scope.clone(),
                issued: SystemTime::now(),
                lifetime: Duration::from_secs(mint.lifetime_s.into()),
            };
            output::line(Issuer::open(&mint.key)?.token(&claims));
        }
    }
    Ok(())
}
