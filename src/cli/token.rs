//! `oncekey token`: keys for backends, and a small account system for development.

use std::{
    path::PathBuf,
    time::{Duration, SystemTime},
};

use anyhow::Result;
use clap::{
    Args, Subcommand, ValueHint,
    builder::{PossibleValuesParser, TypedValueParser as _},
};
use oncekey_admin::{
    backend_key::BackendKey,
    issuer::{AUDIENCE, Claims, ISSUER, Issuer, KEY_FILE, KEY_SET_FILE},
};
use oncekey_api::backend_key::Right;
use oncekey_cli::output;
use oncekey_types::{AnyDeviceId, UserId};

/// Create a key for your backend, or users' tokens for development.
///
/// In production, your account system issues the users' tokens. For development, `key` creates a
/// signing key and the JWK set for the nodes, and `mint` creates a token.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  oncekey token backend --rights fetch,write > backend.key
  oncekey token backend --rights diagnose > help-desk.key
  oncekey token key --dir ./issuer
  export ONCEKEY_TOKEN=$(oncekey token mint --key ./issuer/issuer.jwk --user alice)
  oncekey token mint --key ./issuer/issuer.jwk --user helpdesk --scope oncekey:support")]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Generate an API key for your backend.
    ///
    /// Prints the key on standard output, and the nodes' setting with its hash on standard error.
    /// Give each service a key of its own, with only the rights that it needs.
    Backend {
        /// What the key may do, for every user. fetch: fetch bundles, read users and count keys.
        /// write: publish and count keys, remove devices, and report failed handshakes. erase: erase
        /// users. diagnose: use `oncekey user show`.
        #[arg(
            long,
            value_name = "RIGHT,…",
            value_delimiter = ',',
            default_value = "fetch,write,erase",
            value_parser = PossibleValuesParser::new(Right::ALL.map(Right::as_str))
                .try_map(|name| name.parse::<Right>()),
        )]
        rights: Vec<Right>,
    },
    /// Generate a key that signs tokens, and the JWK set for the nodes' auth.jwks_file setting.
    Key {
        /// Directory to write both files to. Created if missing.
        #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
        dir: PathBuf,
    },
    Mint(Mint),
}

/// Create a signed token (JWT) and print it.
#[derive(Debug, Args)]
struct Mint {
    /// The private key that `oncekey token key` created.
    #[arg(long, value_name = "FILE", env = "ONCEKEY_ISSUER_KEY_FILE", value_hint = ValueHint::FilePath)]
    key: PathBuf,
    /// The user that the token authenticates: its `sub` claim.
    #[arg(long, value_name = "NAME")]
    user: UserId,
    /// Number or name of the device that the token authenticates. If the nodes' auth.devices
    /// setting is "token", that device does not have to sign its requests.
    #[arg(long, value_name = "ID")]
    device: Option<AnyDeviceId>,
    /// How long the token is valid.
    #[arg(long, value_name = "SECONDS", default_value = "3600")]
    lifetime_s: u32,
    /// Space-separated scopes. oncekey:reset-account-key lets a user reset a lost account key.
    /// oncekey:support allows only `oncekey user show`, and oncekey:erase allows only erasing users
    /// and removing devices.
    #[arg(long, value_name = "SCOPES", default_value = "")]
    scope: String,
    /// The token's `iss` claim, which must match the nodes' auth.issuer setting.
    #[arg(long, value_name = "ISSUER", env = "ONCEKEY_ISSUER", default_value = ISSUER)]
    issuer: String,
    /// The token's `aud` claim, which must match the nodes' auth.audience setting.
    #[arg(long, value_name = "AUDIENCE", default_value = AUDIENCE)]
    audience: String,
}

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    match &arguments.command {
        Command::Backend { rights } => {
            let key = BackendKey::generate();
            let listed = key.listed(rights.iter().copied());
            output::line(key.expose());
            output::warn(format_args!(
                "Give the key to your backend, and keep it secret. Logs and metrics call it {}.\n\
                 It may {} for every user; --rights chooses that. Configuration of the nodes:\n\n\
                 [auth]\nbackend_keys = [\"{listed}\"]",
                listed.name(),
                listed.rights_text().replace('+', ", "),
            ));
        }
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
