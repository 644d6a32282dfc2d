//! The configuration of a node, from one TOML file, environment variables and flags.
//!
//! `settings.rs` declares every key with its default and its help, and `sources.rs` collects the
//! values into a [`Draft`]. This file validates the draft, and builds the typed [`Config`] that the
//! rest of the crate reads. The larger sections are validated in files of their own.
//!
//! The environment variable of `section.name` is `ONCEKEY_SECTION_NAME`. There are no secrets in a
//! configuration file, only the names of files with secrets.

pub mod auth;
mod common;
#[cfg(test)]
mod docs;
mod draft;
mod error;
pub(crate) mod host;
mod http;
mod schema;
mod settings;
pub(crate) mod shared;
mod sources;
mod tlog;
mod tls;

use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf, time::Duration};

use oncekey_api::backend_key::ListedKey;
use oncekey_raft::{EngineKind, Environment, Location, Member, NodeConfig, Protocols, Timing};
use oncekey_state_machine::{
    ClusterVersion,
    command::{BucketPolicy, Policy},
};
use oncekey_types::limits;
use tracing_subscriber::filter::Targets;

use crate::network;
use common::{address, admits_by_certificate, cluster_name, node_id};
use error::{all, both, gather};
use settings::Settings;
use sources::{DAY_MS, Setting, Sources};

pub use crate::tls::Tls;
pub use auth::Auth;
pub use draft::Draft;
pub(crate) use draft::ValidParts;
pub use error::Error;
pub use http::{AddressLimits, ForwardedHeader, Http, UnitRate};
pub use settings::example;
pub use tlog::Tlog;

/// A checked configuration. [`example`] explains the keys from which it is made.
#[derive(Clone, Debug)]
pub struct Config {
    pub node: NodeConfig,
    /// The address that serves clients.
    pub public: SocketAddr,
    /// The address that serves operators.
    pub admin: SocketAddr,
    pub tls: Tls,
    pub auth: Auth,
    pub backend_keys: Vec<ListedKey>,
    /// The file from which the backend keys are reloaded, if the configuration has one.
    pub file: Option<ConfigFile>,
    pub http: Http,
    pub addresses: AddressLimits,
    /// The origins that CORS allows, in the format of the `Origin` header. `*` allows all origins.
    pub allowed_origins: Vec<String>,
    /// A device is asked to upload more one-time prekeys when a pool has this many or fewer. For a
    /// large pool it is asked earlier.
    pub low_watermark: u32,
    /// A device is asked to rotate its signed prekey when the key reaches this age.
    pub signed_prekey_due: Duration,
    /// Whether the node serves clients only after a restore has filled the cluster.
    pub awaits_restore: bool,
    pub log: Log,
    pub trace: Trace,
    /// The settings of the transparency log, if the cluster has one.
    pub tlog: Option<Tlog>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Log {
    pub filter: String,
    pub format: LogFormat,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Trace {
    /// URL of the collector; without it, nothing is traced.
    pub endpoint: Option<String>,
    pub sampled_per_million: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogFormat {
    Text,
    Json,
}

/// Values from flags, which override all others.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Overrides(Vec<(String, String)>);

impl Overrides {
    /// Sets one key. Numbers and lists are written as in TOML.
    #[must_use]
    pub fn set(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.0.push((key.into(), value.into()));
        self
    }
}

/// A configuration file that can be read again, with the flags that override it.
#[derive(Clone, Debug)]
pub struct ConfigFile {
    path: PathBuf,
    overrides: Overrides,
    /// The settings of access with which the node has started.
    access: BTreeMap<&'static str, String>,
    /// The backend keys that the file had then, if a variable or a flag overrides them.
    overridden_keys: Option<toml::Value>,
}

impl Config {
    fn from_settings(settings: &Settings, sources: &Sources) -> Result<Self, Error> {
        let pool_max = u32::try_from(limits::POOL_MAX).unwrap_or(u32::MAX);
        let is_backup = [("nothing", false), ("backup", true)];
        let log_formats = [("text", LogFormat::Text), ("json", LogFormat::Json)];

        gather!(Self {
            node: node(settings, sources)?,
            public: address(&settings.listen.public)?,
            admin: address(&settings.listen.admin)?,
            tls: tls::tls(settings)?,
            auth: auth::auth(settings)?,
            backend_keys: auth::backend_keys(&settings.auth.backend_keys)?,
            file: None,
            http: Http::read(settings)?,
            addresses: AddressLimits::read(settings)?,
            allowed_origins: http::allowed_origins(settings)?,
            low_watermark: settings.policy.low_watermark.within(0..=pool_max)?,
            signed_prekey_due: settings
                .policy
                .signed_prekey_due_ms
                .milliseconds(1..=400 * DAY_MS)?,
            awaits_restore: settings.cluster.starts_from.one_of(&is_backup)?,
            log: gather!(Log {
                filter: log_filter(&settings.log.filter)?,
                format: settings.log.format.one_of(&log_formats)?,
            })?,
            trace: trace(settings)?,
            tlog: tlog::tlog(settings)?,
        })
    }
}

fn node(settings: &Settings, sources: &Sources) -> Result<NodeConfig, Error> {
    gather!(NodeConfig {
        node: node_id(settings)?,
        cluster: cluster_name(&settings.cluster.name)?,
        data_dir: settings.node.data_dir.parsed()?,
        peer_listen: address(&settings.listen.peer)?,
        me: gather!(Member {
            peer: advertised(&settings.advertise.peer, &settings.listen.peer)?,
            public: advertised(&settings.advertise.public, &settings.listen.public)?,
        })?,
        join: join(&settings.cluster.join)?,
        admits_by_certificate: admits_by_certificate(settings)?,
        location: gather!(Location {
            region: label(&settings.node.region)?,
            zone: label(&settings.node.zone)?,
        })?,
        protocols: Protocols::default(),
        supported_version: supported_version(),
        engine: engine(settings)?,
        state_cache_bytes: settings.storage.cache_bytes.within(MIB..=1024 * GIB)?,
        policy: policy(settings)?,
        shared_settings: shared::configured(sources),
        timing: timing(settings)?,
        wal_segment_bytes: settings.storage.wal_segment_bytes.within(1024..=GIB)?,
        log_entries_max: settings.raft.log_entries_max.within(10..=10_000_000)?,
        environment: Environment { network: network::system(), ..Environment::default() },
    })
}

/// Returns the highest cluster version that this program supports. A test build acts as the next
/// release if `ONCEKEY_TEST_VERSION` is `next`, so that upgrade tests need no second build.
fn supported_version() -> ClusterVersion {
    #[cfg(feature = "test-util")]
    if std::env::var_os("ONCEKEY_TEST_VERSION").is_some_and(|value| value == "next") {
        return ClusterVersion::TEST;
    }
    ClusterVersion::SUPPORTED
}

const MINUTE_MS: u64 = 60 * 1000;
const MIB: u64 = 1024 * 1024;
const GIB: u64 = 1024 * MIB;

fn join(setting: &Setting<Vec<String>>) -> Result<Vec<String>, Error> {
    let peers = setting.list()?;
    all(peers.iter().map(|peer| host_port(peer).map_err(|reason| setting.error(reason))))?;
    Ok(peers)
}

fn log_filter(setting: &Setting<String>) -> Result<String, Error> {
    let filter = setting.parsed()?;
    filter.parse::<Targets>().map_err(|error| setting.error(format!("is invalid: {error}")))?;
    Ok(filter)
}

/// Returns the address at which others reach a listener: `advertise` if it is set, or else
/// `listen`.
fn advertised(advertise: &Setting<String>, listen: &Setting<SocketAddr>) -> Result<String, Error> {
    if let Some(advertised) = advertise.optional()? {
        host_port(&advertised).map_err(|reason| advertise.error(reason))?;
        return Ok(advertised);
    }

    let address = address(listen)?;
    if address.ip().is_unspecified() {
        let reason =
            format!("is {address}, to which nobody can connect: set {}, too", advertise.key);
        return Err(listen.error(reason));
    }
    Ok(address.to_string())
}

fn label(setting: &Setting<String>) -> Result<String, Error> {
    let label: String = setting.optional()?.unwrap_or_default();
    if label.len() > limits::LABEL_MAX_BYTES || label.chars().any(char::is_control) {
        let reason = format!("must be at most {} printable bytes", limits::LABEL_MAX_BYTES);
        return Err(setting.error(reason));
    }
    Ok(label)
}

fn engine(settings: &Settings) -> Result<EngineKind, Error> {
    let setting = &settings.storage.engine;
    if cfg!(not(feature = "sled")) && setting.parsed()? == "sled" {
        return Err(setting.error("is sled; build `oncekey` with `--features full`"));
    }

    let engines = [
        ("fjall", EngineKind::Fjall),
        #[cfg(feature = "sled")]
        ("sled", EngineKind::Sled),
    ];
    setting.one_of(&engines)
}

fn policy(settings: &Settings) -> Result<Policy, Error> {
    let policy = &settings.policy;
    gather!(Policy {
        retry_window_ms: policy.retry_window_ms.within(1000..=DAY_MS)?,
        per_caller: bucket(&policy.per_caller_capacity, 60 * MINUTE_MS)?,
        account_key_reset_wait_ms: policy.account_key_reset_wait_ms.within(0..=400 * DAY_MS)?,
        device_expiry_ms: policy.device_expiry_ms.within(0..=4000 * DAY_MS)?,
    })
}

/// Reads the capacity of a token bucket that goes from empty to full in `fill_ms`.
fn bucket(capacity: &Setting<u32>, fill_ms: u64) -> Result<BucketPolicy, Error> {
    let capacity = capacity.within(0..=1_000_000)?;
    Ok(BucketPolicy { capacity, refill_ms: fill_ms / u64::from(capacity.max(1)) })
}

fn timing(settings: &Settings) -> Result<Timing, Error> {
    let repair_after_ms = settings.cluster.repair_after_ms.within(1_000..=400 * DAY_MS);
    let (timing, repair_after_ms) = both(liveness_timing(settings), repair_after_ms)?;
    if repair_after_ms < timing.node_timeout_ms {
        let reason = format!("must be at least raft.node_timeout_ms, {}", timing.node_timeout_ms);
        return Err(settings.cluster.repair_after_ms.error(reason));
    }
    Ok(Timing { repair_after_ms, ..timing })
}

fn liveness_timing(settings: &Settings) -> Result<Timing, Error> {
    let (heartbeat_ms, node_timeout_ms) = both(
        settings.raft.heartbeat_ms.within(5..=60_000),
        settings.raft.node_timeout_ms.within(50..=600_000),
    )?;

    if node_timeout_ms < 4 * heartbeat_ms {
        let reason = format!("must be at least {}, which is four heartbeats", 4 * heartbeat_ms);
        return Err(settings.raft.node_timeout_ms.error(reason));
    }
    Ok(Timing::new(heartbeat_ms, node_timeout_ms))
}

fn trace_endpoint(setting: &Setting<String>) -> Result<Option<String>, Error> {
    let endpoint: Option<String> = setting.optional()?;
    if let Some(endpoint) = &endpoint {
        if !cfg!(feature = "otlp") {
            return Err(setting.error("is set; build `oncekey` with `--features full`"));
        }
        let host = endpoint.strip_prefix("http://").unwrap_or_default();
        host_port(host.trim_end_matches('/'))
            .map_err(|_| setting.error("must be http://host:port"))?;
    }
    Ok(endpoint)
}

fn trace(settings: &Settings) -> Result<Trace, Error> {
    gather!(Trace {
        endpoint: trace_endpoint(&settings.trace.endpoint)?,
        sampled_per_million: settings.trace.sampled_per_million.within(0..=1_000_000)?,
    })
}

/// Checks that `address` is `host:port`. The error is a phrase that the caller puts after the name
/// of the setting.
pub(crate) fn host_port(address: &str) -> Result<(), String> {
    let valid = address
        .rsplit_once(':')
        .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok_and(|p| p != 0));
    if valid { Ok(()) } else { Err(format!("has {address:?}, which is not host:port")) }
}

#[cfg(test)]
mod tests;
