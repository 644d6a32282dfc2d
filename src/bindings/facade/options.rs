//! What an application chooses when it opens a messenger.

use oncekey_client::{self as client, config::Reports, http};
use oncekey_types::{ByteString, limits};
use zeroize::Zeroizing;

use crate::{OncekeyError, Tokens, redacted::redacted, tokens};

/// What encrypts a folder or a backup.
#[cfg_attr(feature = "uniffi", derive(uniffi::Enum), uniffi::export(Debug, Display))]
pub enum StoreSecret {
    /// A text of 1 to 1,024 bytes, which is not normalized. Opening with it takes a good part of a second.
    Passphrase(String),
    /// 32 bytes from a secure random generator, which the application keeps in the system's keychain.
    Key(Vec<u8>),
}

redacted!(StoreSecret);

/// Whether availability or security has priority. The client guide compares them.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(feature = "uniffi", derive(uniffi::Enum))]
pub enum Preset {
    /// Writes to a device without one-time prekeys, and to new devices of a contact.
    AvailabilityFirst,
    /// Messages wait for a one-time prekey, for confirmed keys, and until the user accepts a new device or session.
    SecurityFirst,
}

/// How a messenger reaches the key servers, and what it demands of them.
#[cfg_attr(feature = "uniffi", derive(uniffi::Record))]
pub struct Options {
    /// All nodes of the cluster, 1 to 64, as `https://host:port` or, without TLS, `host:port`.
    pub nodes: Vec<String>,
    /// Returns the user's token. It is called for every request, so cache the token. If it keeps throwing for 20
    /// seconds, a call that needs a token fails with the error `Token`. Only nodes that are open to everyone need none.
    #[cfg_attr(feature = "uniffi", uniffi(default = None))]
    pub tokens: Option<Tokens>,
    /// The only certificate authorities to trust, in PEM. The default is those that browsers trust.
    #[cfg_attr(feature = "uniffi", uniffi(default = None))]
    pub ca_certificate: Option<String>,
    /// By default, availability has priority.
    #[cfg_attr(feature = "uniffi", uniffi(default = None))]
    pub preset: Option<Preset>,
    /// The text of the operator's policy for the transparency log. Ship it with the application; never load it from
    /// the servers.
    #[cfg_attr(feature = "uniffi", uniffi(default = None))]
    pub tlog_policy: Option<String>,
    /// The public key that `oncekey backup key` prints. With it, nodes of a cluster that a restore has replaced are refused.
    #[cfg_attr(feature = "uniffi", uniffi(default = None))]
    pub operator_key: Option<String>,
    /// Whether to tell the servers how many handshakes have failed and why, without peers, times or keys.
    #[cfg_attr(feature = "uniffi", uniffi(default = true))]
    pub reports: bool,
}

impl StoreSecret {
    pub(crate) fn parse(self) -> Result<client::StoreSecret, OncekeyError> {
        match self {
            Self::Passphrase(text) => Ok(client::StoreSecret::passphrase(text)?),
            Self::Key(bytes) => match Zeroizing::new(bytes).as_slice().try_into() {
                Ok(key) => Ok(client::StoreSecret::Key(client::StoreKey::from_bytes(key))),
                Err(_) => Err(OncekeyError::invalid("the key", "it must have 32 bytes")),
            },
        }
    }
}

impl Options {
    pub(crate) fn config(&self) -> Result<client::Config, OncekeyError> {
        let preset = match self.preset {
            None | Some(Preset::AvailabilityFirst) => client::Preset::AvailabilityFirst,
            Some(Preset::SecurityFirst) => client::Preset::SecurityFirst,
        };
        let policy =
            self.tlog_policy.as_ref().map(|text| parse("the policy of the transparency log", text));
        let reports = if self.reports { Reports::Enabled } else { Reports::Disabled };
        Ok(client::Config { tlog_policy: policy.transpose()?, reports, ..preset.config() })
    }

    /// Only nodes that are open to everyone read the name of the `caller`, and they take only ASCII.
    pub(crate) fn transport(&self, caller: &str) -> Result<http::HttpTransport, OncekeyError> {
        let nodes =
            self.nodes.iter().map(|node| parse("a node", node)).collect::<Result<_, _>>()?;
        let caller = String::from_iter(caller.escape_default().take(limits::CALLER_ID_MAX_BYTES));
        let mut config = http::Config::new(nodes, parse("the address", &caller)?)
            .map_err(|error| OncekeyError::InvalidArgument { detail: error.to_string() })?;
        if self.tokens.is_some() {
            config = config.with_tokens(tokens::ask_caller);
        }
        if let Some(text) = &self.operator_key {
            let key = ByteString::from_text(text.trim())
                .and_then(|bytes| http::OperatorPublic::from_bytes(&bytes.0).ok())
                .ok_or_else(|| {
                    OncekeyError::invalid("the operator's key", "it is no public key in base64url")
                })?;
            config = config.with_operator_key(key);
        }
        match &self.ca_certificate {
            None => Ok(http::HttpTransport::new(config)),
            #[cfg(not(target_family = "wasm"))]
            Some(pem) => http::Tls::from_pem(pem.as_bytes())
                .map(|tls| http::HttpTransport::with_tls(config, tls))
                .map_err(|error| OncekeyError::invalid("the CA certificate", error)),
            #[cfg(target_family = "wasm")]
            Some(_) => Err(OncekeyError::invalid(
                "the CA certificate",
                "here the platform chooses the certificate authorities",
            )),
        }
    }
}

/// Parses a text of the application. The error names the `argument`.
pub(crate) fn parse<T: std::str::FromStr<Err: std::fmt::Display>>(
    argument: &str,
    text: &str,
) -> Result<T, OncekeyError> {
    text.parse().map_err(|error| OncekeyError::invalid(argument, error))
}
