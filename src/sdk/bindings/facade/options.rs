//! The options with which an application opens a messenger, and their validation.

use std::time::Duration;

use oncekey_client::{
    self as client,
    config::{self, Reports},
    http,
};
use oncekey_types::{ByteString, limits};
use zeroize::Zeroizing;

use crate::{OncekeyError, Tokens, redacted::redacted, tokens};

/// The longest timeout that an option may have. Applications tend to pass their language's largest
/// duration to mean "forever", which would overflow the client's timers.
const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// The secret that encrypts a folder or a backup: a passphrase, or a random key for an application
/// that starts unattended.
#[cfg_attr(feature = "uniffi", derive(uniffi::Enum), uniffi::export(Debug, Display))]
pub enum StoreSecret {
    /// A string of 1 to 1,024 bytes, which is not normalized. Deriving the key from it takes up to
    /// about a second.
    Passphrase(String),
    /// 32 bytes from a secure random generator. Keep them outside the folder, for example in the
    /// system's keychain.
    Key(Vec<u8>),
}

redacted!(StoreSecret);

/// A set of defaults for the other options. `docs/build/presets.md` lists them.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(feature = "uniffi", derive(uniffi::Enum))]
pub enum Preset {
    /// Messages are sent even if a device has no one-time prekeys left, or an access key is
    /// refused.
    AvailabilityFirst,
    /// Messages wait for a one-time prekey, for a valid access key, and until a quorum and the
    /// transparency log (if one is configured) have confirmed a new contact's keys.
    SecurityFirst,
}

/// How a messenger reaches the key servers, and what it requires of them. An absent option has the
/// value of the `preset`.
#[cfg_attr(feature = "uniffi", derive(uniffi::Record))]
pub struct Options {
    /// The URL of the load balancer, or those of up to 64 nodes, as `https://host:port` or
    /// `http://host:port`. Without a scheme, only `localhost` and loopback addresses get no TLS.
    pub nodes: Vec<String>,
    /// Returns the user's token. It is called for every request, so cache the token. If it keeps
    /// throwing until the `deadline`, a call that needs a token fails with the error `Unavailable`.
    /// Leave it out only if the nodes require no authentication.
    #[cfg_attr(feature = "uniffi", uniffi(default = None))]
    pub tokens: Option<Tokens>,
    /// The only certificate authorities to trust, in PEM. The default is those of the system. A
    /// browser chooses them itself, and refuses this option.
    #[cfg_attr(feature = "uniffi", uniffi(default = None))]
    pub ca_certificate: Option<String>,
    /// The default is `AvailabilityFirst`.
    #[cfg_attr(feature = "uniffi", uniffi(default = None))]
    pub preset: Option<Preset>,
    /// The content of the operator's policy file for the transparency log. Ship it with the
    /// application; never load it from the servers.
    #[cfg_attr(feature = "uniffi", uniffi(default = None))]
    pub tlog_policy: Option<String>,
    /// The public key that `oncekey backup key` prints. With it, the messenger refuses the old
    /// nodes of a cluster that was restored from a backup.
    #[cfg_attr(feature = "uniffi", uniffi(default = None))]
    pub operator_key: Option<String>,
    /// Whether to report to the servers how many handshakes failed and why, without peers, times or
    /// keys. On by default.
    #[cfg_attr(feature = "uniffi", uniffi(default = true))]
    pub reports: bool,
    /// When the signed prekey is rotated, and how long its secret is kept.
    #[cfg_attr(feature = "uniffi", uniffi(default = None))]
    pub lifetimes: Option<Lifetimes>,
    /// How many one-time prekeys the device keeps on the servers.
    #[cfg_attr(feature = "uniffi", uniffi(default = None))]
    pub pool: Option<PoolPlan>,
    /// How many one-time KEM prekeys the device keeps on the servers; 40 by default. With 0, it
    /// publishes none, and senders use its last-resort KEM prekey.
    #[cfg_attr(feature = "uniffi", uniffi(default = None))]
    pub one_time_kem_prekeys: Option<u32>,
    /// Whether a request is repeated with the token if the servers refuse a contact's access key.
    /// The token shows them who is asking. If this is off, messages to that contact wait.
    #[cfg_attr(feature = "uniffi", uniffi(default = None))]
    pub token_fallback: Option<bool>,
    /// Whether a first message waits until its recipient has a one-time prekey.
    #[cfg_attr(feature = "uniffi", uniffi(default = None))]
    pub require_opk: Option<bool>,
    /// Whether to refuse a bundle without a KEM prekey. Both presets do.
    #[cfg_attr(feature = "uniffi", uniffi(default = None))]
    pub require_post_quantum: Option<bool>,
    /// Whether messages wait until the transparency log has a user's account key. It has no effect
    /// without the log's policy.
    #[cfg_attr(feature = "uniffi", uniffi(default = None))]
    pub require_log_proof: Option<bool>,
    /// Whether messages wait until a node with a quorum has returned a new contact's keys. A node
    /// without a quorum may have missed the removal of a device.
    #[cfg_attr(feature = "uniffi", uniffi(default = None))]
    pub require_quorum: Option<bool>,
    /// Whether a contact's new account key, once it is accepted, gets the messages that were
    /// waiting or unconfirmed. Otherwise they are reported as undelivered.
    #[cfg_attr(feature = "uniffi", uniffi(default = None))]
    pub carry_over_messages: Option<bool>,
    /// How long a user's device list stays trusted while it cannot be refreshed. After that,
    /// messages wait.
    #[cfg_attr(feature = "uniffi", uniffi(default = None))]
    pub max_list_age: Option<Duration>,
    /// How long a node may be silent during one attempt of a request; 4 seconds by default, and at
    /// most a day.
    #[cfg_attr(feature = "uniffi", uniffi(default = None))]
    pub attempt_timeout: Option<Duration>,
    /// The time limit for all attempts of a request, not counting the transfer over a slow link; 20
    /// seconds by default, and at most a day.
    #[cfg_attr(feature = "uniffi", uniffi(default = None))]
    pub deadline: Option<Duration>,
    /// The pauses between the attempts of a request.
    #[cfg_attr(feature = "uniffi", uniffi(default = None))]
    pub backoff: Option<Backoff>,
    /// Whether to prefer the nearest node that answers. On by default; otherwise each request
    /// begins with the first of `nodes`.
    #[cfg_attr(feature = "uniffi", uniffi(default = None))]
    pub nearest_first: Option<bool>,
    /// Whether to look briefly for a node with a quorum when the first response comes from a node
    /// without one. On by default.
    #[cfg_attr(feature = "uniffi", uniffi(default = None))]
    pub prefer_quorum: Option<bool>,
}

/// How long signed prekeys live. Fractions of a second are ignored.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(feature = "uniffi", derive(uniffi::Record))]
pub struct Lifetimes {
    /// The age at which an online device rotates its signed prekey; at least a second.
    pub rotate_after: Duration,
    /// How long senders accept a signed prekey; longer than `rotate_after`.
    pub valid_for: Duration,
    /// How long the private key of a rotated signed prekey is kept, for first messages that arrive
    /// late.
    pub retain_for: Duration,
}

/// The size of a device's pool of one-time prekeys.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(feature = "uniffi", derive(uniffi::Enum))]
pub enum PoolPlan {
    /// The pool is sized so that it runs out in fewer than one of 10,000 offline periods, but has
    /// at most 1,000 prekeys.
    Demand {
        /// How many devices start a session with this one per day.
        arrivals_per_day: u32,
        /// The longest offline period to prepare for.
        offline: Duration,
        /// The intended time between uploads while the device is online.
        upload_every: Duration,
    },
    /// The application chooses the size.
    Fixed {
        /// The device refills the pool when it has this many prekeys or fewer.
        watermark: u32,
        /// The size of the refilled pool: more than `watermark`, and at most 1,000.
        target: u32,
    },
}

/// Exponential backoff with jitter: each pause is random, below a bound that doubles with every
/// attempt.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(feature = "uniffi", derive(uniffi::Record))]
pub struct Backoff {
    /// The bound of the first pause; 100 ms by default.
    pub first: Duration,
    /// The highest bound; 5 seconds by default, and at most a day.
    pub cap: Duration,
}

impl StoreSecret {
    pub(crate) fn parse(self) -> Result<client::StoreSecret, OncekeyError> {
        match self {
            Self::Passphrase(passphrase) => Ok(client::StoreSecret::passphrase(passphrase)?),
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
        let preset = preset.config();

        // We list every field instead of using `..preset`, so that a new field of `Config` fails to
        // compile here until it has an option.
        Ok(client::Config {
            lifetimes: self.lifetimes.map_or(Ok(preset.lifetimes), Lifetimes::parse)?,
            pool: self.pool.map_or(Ok(preset.pool), PoolPlan::parse)?,
            token_fallback: self.token_fallback.unwrap_or(preset.token_fallback),
            one_time_kem_prekeys: self.one_time_kem_prekeys.unwrap_or(preset.one_time_kem_prekeys),
            require_opk: self.require_opk.unwrap_or(preset.require_opk),
            require_post_quantum: self.require_post_quantum.unwrap_or(preset.require_post_quantum),
            require_log_proof: self.require_log_proof.unwrap_or(preset.require_log_proof),
            require_quorum: self.require_quorum.unwrap_or(preset.require_quorum),
            carry_over_messages: self.carry_over_messages.unwrap_or(preset.carry_over_messages),
            max_list_age: self.max_list_age.unwrap_or(preset.max_list_age),
            tlog_policy: policy.transpose()?,
            reports,
            // Only tests and simulations replace the system's clock.
            clock: preset.clock,
        })
    }

    fn set_retries(&self, config: &mut http::HttpConfig) -> Result<(), OncekeyError> {
        if let Some(timeout) = self.attempt_timeout {
            config.attempt_timeout = check_timeout("the attempt timeout", timeout)?;
        }
        if let Some(deadline) = self.deadline {
            config.deadline = check_timeout("the deadline", deadline)?;
        }
        if let Some(backoff) = self.backoff {
            config.backoff = backoff.parse()?;
        }

        config.nearest_first = self.nearest_first.unwrap_or(config.nearest_first);
        config.prefer_quorum = self.prefer_quorum.unwrap_or(config.prefer_quorum);
        Ok(())
    }

    /// Builds the HTTP transport to the nodes. `caller` identifies the user to nodes that run
    /// without authentication, and is ignored by all others.
    pub(crate) fn transport(&self, caller: &str) -> Result<http::HttpTransport, OncekeyError> {
        let nodes =
            self.nodes.iter().map(|node| parse("a node", node)).collect::<Result<_, _>>()?;
        let mut config = http::HttpConfig::new(nodes, parse("the address", caller)?)
            .map_err(|error| OncekeyError::InvalidArgument { detail: error.to_string() })?;
        self.set_retries(&mut config)?;

        if self.tokens.is_some() {
            config = config.with_tokens(tokens::ask_caller);
        }
        if let Some(text) = &self.operator_key {
            let rule = "it must be a public key in base64url";
            let key = ByteString::from_text(text.trim())
                .and_then(|bytes| http::OperatorPublic::from_bytes(&bytes.0).ok())
                .ok_or_else(|| OncekeyError::invalid("the operator's key", rule))?;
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
                "this platform chooses the certificate authorities itself; remove the option",
            )),
        }
    }
}

impl Lifetimes {
    fn parse(self) -> Result<config::Lifetimes, OncekeyError> {
        let lifetimes = config::Lifetimes {
            rotate_after_s: self.rotate_after.as_secs(),
            valid_for_s: self.valid_for.as_secs(),
            retain_for_s: self.retain_for.as_secs(),
        };

        if !(1..lifetimes.valid_for_s).contains(&lifetimes.rotate_after_s) {
            let rule = "it must be rotated after at least a second, and before it expires";
            return Err(OncekeyError::invalid("the signed prekey's lifetime", rule));
        }
        Ok(lifetimes)
    }
}

impl PoolPlan {
    fn parse(self) -> Result<config::PoolPlan, OncekeyError> {
        match self {
            Self::Demand { arrivals_per_day, offline, upload_every } => {
                let demand = config::Demand { arrivals_per_day, offline, upload_every };
                Ok(config::PoolPlan::new(&demand))
            }
            Self::Fixed { watermark, target } => {
                let limit = limits::POOL_MAX;
                if target <= watermark || target as usize > limit {
                    let rule =
                        format!("its target must be above its watermark, and at most {limit}");
                    return Err(OncekeyError::invalid("the pool", rule));
                }
                // The demand is unknown, so the plan promises no offline period in `covers_s`.
                Ok(config::PoolPlan { watermark, batch: target - watermark, target, covers_s: 0 })
            }
        }
    }
}

impl Backoff {
    fn parse(self) -> Result<http::Backoff, OncekeyError> {
        Ok(http::Backoff { first: self.first, cap: check_timeout("the backoff's cap", self.cap)? })
    }
}

fn check_timeout(option: &str, timeout: Duration) -> Result<Duration, OncekeyError> {
    if timeout.is_zero() || timeout > TIMEOUT_MAX {
        return Err(OncekeyError::invalid(option, "it must be more than zero, and at most a day"));
    }
    Ok(timeout)
}

/// Parses a string from the application. The error names the `argument`.
pub(crate) fn parse<T: std::str::FromStr<Err: std::fmt::Display>>(
    argument: &str,
    text: &str,
) -> Result<T, OncekeyError> {
    text.parse().map_err(|error| OncekeyError::invalid(argument, error))
}
