//! The configuration of a client.

use std::time::Duration;

use oncekey_http::runtime::SystemTime;
use oncekey_tlog::TlogPolicy;
use oncekey_trust::Policy;
use oncekey_types::TimestampMs;

use crate::protocol::{Lifetimes, PoolPlan};

/// How a client behaves; start from a [`Preset`](crate::Preset). The nodes and timeouts are in
/// [`http::HttpConfig`](crate::http::HttpConfig).
pub struct Config {
    /// When the signed prekey is rotated, and how long its secret is kept after that.
    pub lifetimes: Lifetimes,
    /// When [`maintain`](crate::handshake::Client::maintain) uploads one-time prekeys, and how
    /// many.
    pub pool: PoolPlan,
    /// How many one-time KEM prekeys the device keeps on the servers, where each takes 1.8 kB. The
    /// default is 40. [`maintain`](crate::handshake::Client::maintain) uploads more when a quarter
    /// of them are gone. When all are gone, senders use the last-resort KEM prekey. With 0, the
    /// device publishes none.
    pub one_time_kem_prekeys: u32,
    /// Whether to report to the servers why handshakes fail.
    pub reports: Reports,
    /// Refuse every bundle without a one-time prekey, even if the options of a fetch do not ask for
    /// that.
    pub require_opk: bool,
    /// Refuse every bundle without a KEM prekey. It is set by default, because every device of this
    /// library has one. Clear it only to write to devices of another implementation that has no
    /// PQXDH. First messages without a KEM prekey are refused in either case.
    pub require_post_quantum: bool,
    /// The servers' transparency log and its witnesses, against which the client checks device
    /// lists. Ship this policy with the application, and never take it from the servers. A cluster
    /// that is restored from a backup starts a new log. The policy covers that log too if the
    /// client has the [operator's key](crate::http::HttpConfig::with_operator_key).
    pub tlog_policy: Option<TlogPolicy>,
    /// Refuse the keys of a user until the transparency log has the account key. A
    /// [verified](crate::Verification::Verified) user needs no proof. It has no effect without a
    /// [`tlog_policy`](Self::tlog_policy).
    pub require_log_proof: bool,
    /// Use the keys of a new contact only after a node with a quorum has shown them, because any
    /// other node may have missed the removal of a device. This does not apply to a
    /// [verified](crate::Verification::Verified) user.
    pub require_quorum: bool,
    /// Send a contact's new account key, once it is accepted, the messages that were waiting for
    /// it, and those of the last week that no device of the contact has confirmed. Otherwise they
    /// fail with [`Reason::AccountChanged`](crate::Reason::AccountChanged), and the application
    /// decides whether to send them again. It is set by default.
    pub carry_over_messages: bool,
    /// Repeat a lookup or a fetch with this user's token if the servers refuse the contact's
    /// access key, or rate limit it for long. They then learn who asks about whom, which
    /// [`ContactInfo::lookups`](crate::ContactInfo::lookups) shows. It is set by default.
    ///
    /// Without it, messages to and from a contact whose key is refused wait with
    /// [`Reason::AccessKeyRefused`](crate::Reason::AccessKeyRefused).
    pub token_fallback: bool,
    /// How long the device trusts a user's device list that it cannot read again.
    ///
    /// Before any message to or from a user, the device reads that user's list again if its copy is
    /// 10 minutes old. So it normally stops writing to a removed device within 10 minutes. If the
    /// servers are down or hide the list, it keeps using its copy for this long, and after that,
    /// messages wait. The default is 7 days.
    pub max_list_age: Duration,
    /// The device's wall clock. While it is wrong, messages may wait, and calls report
    /// [`Error::ClockSkew`](crate::Error::ClockSkew). A wrong date does not make keys or messages
    /// expire at once: the device first waits until the servers confirm the date, or until the
    /// clock has run on from there for two weeks.
    pub clock: Box<dyn Fn() -> TimestampMs + Send + Sync>,
}

impl Config {
    /// The settings that decisions about trust depend on.
    pub(crate) fn policy(&self) -> Policy {
        Policy {
            has_log: self.tlog_policy.is_some(),
            require_log_proof: self.require_log_proof,
            require_quorum: self.require_quorum,
            carry_over_messages: self.carry_over_messages,
            token_fallback: self.token_fallback,
            max_list_age: self.max_list_age,
        }
    }
}

impl Default for Config {
    fn default() -> Self {
        Self {
            lifetimes: Lifetimes::default(),
            pool: PoolPlan::default(),
            one_time_kem_prekeys: 40,
            reports: Reports::default(),
            require_opk: false,
            require_post_quantum: true,
            tlog_policy: None,
            require_log_proof: false,
            require_quorum: false,
            carry_over_messages: true,
            token_fallback: true,
            max_list_age: Duration::from_secs(7 * 24 * 60 * 60),
            clock: Box::new(system_time),
        }
    }
}

/// Whether the servers learn why handshakes fail.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Reports {
    /// They get the number of failures by reason, and nothing else. It is how an operator learns
    /// that keys get lost, that a node hands one out twice, or that the cluster was rolled back.
    #[default]
    Enabled,
    /// They get nothing.
    Disabled,
}

pub(crate) fn system_time() -> TimestampMs {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    TimestampMs(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}
