//! Certificates, tokens and operators' keys from the command line.

use std::{convert::Infallible, path::PathBuf, str::FromStr, time::Duration};

use anyhow::{Context, Result};
use clap::{Args, ValueHint};
use hyper::header::HeaderValue;
use oncekey_admin::nodes::Admin;
use oncekey_cli::input::{read, tls};
use oncekey_client::{http::Token, internal::Connector};
use oncekey_types::{ByteString, debug_only};
use oncekey_x3dh::keys::OperatorPublic;

/// A token that says who the caller is.
#[derive(Debug, Args)]
pub(crate) struct TokenArguments {
    /// Token from your account system, for nodes that require one. Other users of this machine can
    /// see command lines: prefer ONCEKEY_TOKEN or --token-file.
    #[arg(
        long,
        global = true,
        value_name = "TOKEN",
        env = "ONCEKEY_TOKEN",
        hide_env_values = true
    )]
    token: Option<SecretText>,
    /// File with the token. Overrides --token.
    #[arg(long, global = true, value_name = "FILE", env = "ONCEKEY_TOKEN_FILE",
          value_hint = ValueHint::FilePath)]
    pub(crate) token_file: Option<PathBuf>,
}

impl TokenArguments {
    pub(crate) fn token(&self) -> Result<Option<Token>> {
        self.token.as_ref().map(|text| text.0.parse().context("--token")).transpose()
    }
}

/// How an operator reaches the nodes.
#[derive(Debug, Args)]
pub(crate) struct OperatorAccess {
    /// CA certificates for https, in PEM, instead of the public CAs.
    #[arg(long, global = true, value_name = "FILE", env = "ONCEKEY_CA",
          value_hint = ValueHint::FilePath)]
    ca: Option<PathBuf>,
    #[command(flatten)]
    token: TokenArguments,
}

impl OperatorAccess {
    pub(crate) fn connector(&self) -> Result<Connector> {
        Ok(Connector::with_tls(tls(self.ca.as_deref())?))
    }

    pub(crate) fn authorization(&self) -> Result<Option<HeaderValue>> {
        let token = match &self.token.token_file {
            Some(file) => Some(read(file)?.parse().with_context(|| file.display().to_string())?),
            None => self.token.token()?,
        };
        Ok(token.as_ref().map(Token::bearer).transpose()?)
    }
}

/// The nodes that an operator's command asks in turn.
#[derive(Debug, Args)]
pub(crate) struct Nodes {
    /// URLs of admin listeners. One node is enough; with several, some may be down.
    #[arg(
        long,
        value_name = "URL,…",
        value_delimiter = ',',
        default_value = "http://127.0.0.1:9080"
    )]
    admin: Vec<String>,
    #[command(flatten)]
    access: OperatorAccess,
    /// How many seconds to retry while no node answers.
    #[arg(long, value_name = "S", default_value = "60",
          value_parser = clap::value_parser!(u64).range(1..=3600))]
    timeout_s: u64,
}

impl Nodes {
    pub(crate) fn open(&self) -> Result<Admin> {
        let timeout = Duration::from_secs(self.timeout_s);
        let admin = Admin::new(&self.admin, self.access.connector()?, timeout)?;
        Ok(admin.authorized(self.access.authorization()?))
    }
}

/// An operator's public key, in base64url.
#[derive(Clone, Debug)]
pub(crate) struct OperatorKey(pub(crate) OperatorPublic);

impl FromStr for OperatorKey {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let bytes =
            ByteString::from_text(text).context("a public key is 43 characters of base64url")?;
        Ok(Self(OperatorPublic::from_bytes(&bytes.0)?))
    }
}

/// An argument that is not printed. Clap shows arguments that it cannot parse, so it takes any text.
#[derive(Clone)]
struct SecretText(String);

impl FromStr for SecretText {
    type Err = Infallible;

    fn from_str(text: &str) -> Result<Self, Infallible> {
        Ok(Self(text.to_owned()))
    }
}

debug_only!(SecretText {});

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_token_is_not_printed() {
        let token = Some("hush hush".parse().unwrap());
        let arguments = TokenArguments { token, token_file: None };
        let error = arguments.token().unwrap_err();
        assert!(!format!("{arguments:?} {error:?}").contains("hush"));
    }
}
