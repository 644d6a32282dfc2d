//! The arguments that several commands share: the addresses of the nodes, trusted keys, and
//! credentials.
//!
//! Each is defined once, with its environment variable, so that one set of variables serves all
//! commands.

use std::{
    convert::Infallible,
    path::{Path, PathBuf},
    str::FromStr,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Context, Result};
use clap::{Args, ValueHint};
use hyper::header::HeaderValue;
use oncekey_admin::{authorities, certificate::OperatorCertificate, key_file, nodes::Admin};
use oncekey_cli::{input::CaArgument, output};
use oncekey_client::{http::Token, internal::Connector};
use oncekey_http::{Tls, file};
use oncekey_server::tls::Validity;
use oncekey_types::{ByteString, UnixSeconds, debug_only};
use oncekey_x3dh::keys::{OperatorKeyPair, OperatorPublic};

use crate::exit::Usage;

const EXPIRY_WARNING: Duration = Duration::from_secs(14 * 24 * 60 * 60);

/// The bearer token that authenticates the caller.
#[derive(Debug, Args)]
pub(crate) struct TokenArguments {
    /// Bearer token from your account system, for nodes that require one. Other users of this
    /// machine can see command lines, so prefer ONCEKEY_TOKEN or --token-file.
    #[arg(
        long,
        global = true,
        value_name = "TOKEN",
        env = "ONCEKEY_TOKEN",
        hide_env_values = true
    )]
    token: Option<SecretText>,
    /// File that contains the bearer token. Overrides --token.
    #[arg(long, global = true, value_name = "FILE", env = "ONCEKEY_TOKEN_FILE", hide_env_values = true,
          value_hint = ValueHint::FilePath)]
    pub(crate) token_file: Option<PathBuf>,
}

impl TokenArguments {
    pub(crate) fn token(&self) -> Result<Option<Token>> {
        self.token.as_ref().map(|text| text.0.parse().context("--token")).transpose()
    }

    /// Returns the `Authorization` header for the token from `--token-file`, or else from
    /// `--token`.
    pub(crate) fn authorization(&self) -> Result<Option<HeaderValue>> {
        let token = match &self.token_file {
            Some(path) => Some(file::read_text(path)?.parse().with_context(|| file::name(path))?),
            None => self.token()?,
        };
        Ok(token.as_ref().map(Token::bearer).transpose()?)
    }
}

/// How an operator reaches the nodes.
#[derive(Debug, Args)]
pub(crate) struct OperatorAccess {
    /// Comma-separated URLs of the nodes' admin listeners. One is enough; if you list several, the
    /// command skips those that are down. Default: http://127.0.0.1:9080, or https with
    /// --certificate.
    #[arg(
        long,
        global = true,
        value_name = "URL,…",
        value_delimiter = ',',
        hide_env_values = true,
        env = "ONCEKEY_ADMIN"
    )]
    admin: Vec<String>,
    #[command(flatten)]
    ca: CaArgument,
    /// PEM file with the operator's certificate and its key, from `oncekey certs operator`. If they
    /// are in two files, separate these with a comma. A node without a certificate needs none.
    #[arg(long, global = true, value_name = "FILE", value_delimiter = ',',
          env = "ONCEKEY_CERTIFICATE", hide_env_values = true, value_hint = ValueHint::FilePath)]
    certificate: Vec<PathBuf>,
}

impl OperatorAccess {
    pub(crate) fn urls(&self) -> Result<Vec<String>, Usage> {
        if self.admin.is_empty() {
            let scheme = if self.certificate.is_empty() { "http" } else { "https" };
            return Ok(vec![format!("{scheme}://127.0.0.1:9080")]);
        }

        // Clap does not check this, because it would print a password in the URL.
        let has_scheme = |url: &str| url.starts_with("http://") || url.starts_with("https://");
        if !self.admin.iter().all(|url| has_scheme(url) && !url.contains('@')) {
            let rule =
                "each URL of --admin must begin with http:// or https://, and have no user name";
            return Err(Usage(rule.to_owned()));
        }
        Ok(self.admin.clone())
    }

    /// Returns a connector that trusts `--ca` and presents the operator's certificate, if one is
    /// given. Warns if that certificate expires soon.
    pub(crate) fn connector(&self) -> Result<Connector> {
        let tls = self.ca.file.as_deref().map(authorities::trusting).transpose()?;
        let tls = tls.unwrap_or_else(Tls::system);
        if self.certificate.is_empty() {
            return Ok(Connector::with_tls(tls));
        }

        let certificate = OperatorCertificate::read(&self.certificate)?;
        let (_, parsed) = x509_parser::parse_x509_certificate(certificate.der())?;
        let now = UnixSeconds(UNIX_EPOCH.elapsed()?.as_secs());
        if parsed.validity().is_valid() && Validity::of(&parsed).is_expiring(now, EXPIRY_WARNING) {
            output::warn(format_args!(
                "warning: your certificate expires on {}; renew it with `oncekey certs operator`",
                parsed.validity().not_after.to_datetime().date()
            ));
        }

        Ok(Connector::with_tls(certificate.add_to(tls)))
    }
}

/// The nodes that an operator's command asks in turn.
#[derive(Debug, Args)]
pub(crate) struct Nodes {
    #[command(flatten)]
    access: OperatorAccess,
    /// How long to keep retrying while no node responds.
    #[arg(long, value_name = "SECONDS", default_value = "60",
          value_parser = clap::value_parser!(u64).range(1..=3600))]
    timeout_s: u64,
}

impl Nodes {
    pub(crate) fn open(&self) -> Result<Admin> {
        let timeout = Duration::from_secs(self.timeout_s);
        Ok(Admin::new(&self.access.urls()?, self.access.connector()?, timeout)?)
    }
}

/// The public key with which backups and restored clusters are verified.
#[derive(Debug, Args)]
pub(crate) struct OperatorKeyArgument {
    /// The operator's public key, as printed by `oncekey backup key`, or a file that contains it.
    /// A backup or a restored cluster is accepted only if this key has signed it.
    #[arg(
        long,
        value_name = "KEY",
        env = "ONCEKEY_OPERATOR_KEY",
        allow_hyphen_values = true,
        hide_env_values = true
    )]
    pub(crate) operator_key: Option<OperatorKey>,
}

impl OperatorKeyArgument {
    /// Returns this key if it is given, and otherwise the public key of `private`.
    pub(crate) fn or_from(&self, private: &OperatorKeyFile) -> Result<OperatorPublic> {
        match (&self.operator_key, &private.key) {
            (Some(public), _) => Ok(public.0),
            (None, Some(_)) => Ok(*private.open()?.public()),
            (None, None) => {
                let missing = "the operator's key is missing: set --operator-key or --key";
                Err(Usage(missing.to_owned()).into())
            }
        }
    }
}

/// The private key that signs backups and restored clusters.
#[derive(Debug, Args)]
pub(crate) struct OperatorKeyFile {
    /// File with the operator's private key, which signs backups and the epoch of a restored
    /// cluster.
    #[arg(long, value_name = "FILE", env = "ONCEKEY_OPERATOR_KEY_FILE", hide_env_values = true,
          value_hint = ValueHint::FilePath)]
    key: Option<PathBuf>,
}

impl OperatorKeyFile {
    pub(crate) fn open(&self) -> Result<OperatorKeyPair> {
        let missing =
            "the operator's private key is missing: set --key or ONCEKEY_OPERATOR_KEY_FILE";
        let file = self.key.as_deref().ok_or_else(|| Usage(missing.to_owned()))?;
        Ok(OperatorKeyPair::from_seed(&*key_file::open(file)?))
    }
}

/// The transparency log that devices and witnesses check.
#[derive(Debug, Args)]
pub(crate) struct TlogPolicyArgument {
    /// The key transparency policy that the operator publishes, which names the transparency log
    /// and its witnesses. With it, a device checks that everyone is shown the same keys for a user.
    /// A device reads the file again for each command.
    #[arg(long, alias = "policy", value_name = "FILE", env = "ONCEKEY_TLOG_POLICY",
          value_hint = ValueHint::FilePath)]
    pub(crate) tlog_policy: Option<PathBuf>,
}

/// An operator's public key, in base64url.
#[derive(Clone, Debug)]
pub(crate) struct OperatorKey(pub(crate) OperatorPublic);

impl FromStr for OperatorKey {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let path = Path::new(text);
        let key = if path.exists() { file::read_text(path)? } else { text.to_owned().into() };

        // The error does not quote the file, which may be the private key.
        let bytes = ByteString::from_text(key.trim()).context(
            "expected the 43 characters that `oncekey backup key` has printed, or a file with them",
        )?;
        Ok(Self(OperatorPublic::from_bytes(&bytes.0)?))
    }
}

/// A secret argument that is never printed. Parsing accepts any text, because clap would print an
/// argument that it cannot parse.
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
