//! The configuration of a node: one TOML file, the environment and flags.
//!
//! `deploy/node.toml` explains every key; the environment variable of `section.name` is
//! `ONCEKEY_SECTION_NAME`. There are no secrets in a configuration, only the names of files with secrets.

pub mod auth;
pub(crate) mod host;
mod http;
mod settings;
mod tlog;
mod tls;

use std::{net::SocketAddr, path::Path, time::Duration};

use oncekey_raft::{EngineKind, Environment, Location, Member, NodeConfig, Protocols, Timing};
use oncekey_state_machine::command::{BucketPolicy, Policy};
use oncekey_types::{NodeId, limits};

use settings::Settings;

pub use crate::tls::Tls;
pub use auth::Auth;
pub use http::{AddressLimits, ForwardedHeader, Http, UnitRate};
pub use settings::example;
pub use tlog::Tlog;

#[derive(Clone, Debug)]
pub struct Config {
    pub node: NodeConfig,
    pub public: SocketAddr,
    pub admin: SocketAddr,
    pub tls: Tls,
    pub auth: Auth,
    pub http: Http,
    pub addresses: AddressLimits,
    pub low_watermark: u32,
    pub signed_prekey_due: Duration,
    pub awaits_restore: bool,
    pub log: Log,
    pub trace: Trace,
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
    pub per_second_max: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogFormat {
    Text,
    Json,
}

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

impl Error {
    fn missing(key: &str) -> Self {
        Self(format!("{key} is not set"))
    }
}

/// Values from flags, which precede all others.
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

impl Config {
    /// Reads the file at `path`, when there is one, the process's environment and `overrides`.
    pub fn load(path: Option<&Path>, overrides: &Overrides) -> Result<Self, Error> {
        let read = |path: &Path| {
            let failed = |error| Error(format!("cannot read {}: {error}", path.display()));
            std::fs::read_to_string(path).map_err(failed)
        };
        let text = path.map(read).transpose()?;
        // A variable that is not Unicode cannot be one of ours.
        let env = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        Self::from_sources(path.zip(text.as_deref()), env, overrides)
    }

    /// The same from given sources: a file with its path, environment variables, flags.
    pub fn from_sources(
        file: Option<(&Path, &str)>,
        env: impl IntoIterator<Item = (String, String)>,
        overrides: &Overrides,
    ) -> Result<Self, Error> {
        let mut settings = Settings::defaults();
        if let Some((path, text)) = file {
            settings.add_file(path, text)?;
        }
        settings.add_env(env)?;
        for (key, value) in &overrides.0 {
            settings.add_flag(key, value)?;
        }
        Self::from_settings(&settings)
    }

    fn from_settings(settings: &Settings) -> Result<Self, Error> {
        let node = node(settings)?;
        let tls = tls::tls(settings, &node)?;
        let public = address(settings, "listen.public")?;
        let admin = address(settings, "listen.admin")?;
        let auth = auth::auth(settings)?;
        tls::check_listeners(settings, [public, admin, node.peer_listen], &tls, &auth)?;
        Ok(Self {
            node,
            public,
            admin,
            tls,
            auth,
            http: Http::read(settings)?,
            addresses: AddressLimits::read(settings)?,
            low_watermark: settings.integer(
                "policy.low_watermark",
                0..=u32::try_from(limits::POOL_MAX).unwrap_or(u32::MAX),
            )?,
            signed_prekey_due: settings
                .milliseconds("policy.signed_prekey_due_ms", 1..=400 * DAY_MS)?,
            awaits_restore: settings
                .one_of("cluster.starts_from", &[("nothing", false), ("backup", true)])?,
            log: Log {
                filter: settings.parsed("log.filter")?,
                format: settings.one_of(
                    "log.format",
                    &[("text", LogFormat::Text), ("json", LogFormat::Json)],
                )?,
            },
            trace: trace(settings)?,
            tlog: tlog::tlog(settings)?,
        })
    }
}

fn node(settings: &Settings) -> Result<NodeConfig, Error> {
    let join: Vec<String> = settings.list("cluster.join")?;
    for peer in &join {
        host_port(peer).map_err(|reason| settings.error("cluster.join", reason))?;
    }
    Ok(NodeConfig {
        node: NodeId(settings.integer("node.id", 1..=NodeId::PLACES - 1)?),
        cluster: name(settings)?,
        data_dir: settings.parsed("node.data_dir")?,
        peer_listen: address(settings, "listen.peer")?,
        me: Member {
            peer: advertised(settings, "advertise.peer", "listen.peer")?,
            public: advertised(settings, "advertise.public", "listen.public")?,
        },
        join,
        admits_by_certificate: settings
            .one_of("cluster.admission", &[("operator", false), ("certificate", true)])?,
        location: Location {
            region: label(settings, "node.region")?,
            zone: label(settings, "node.zone")?,
        },
        protocols: Protocols::default(),
        shards: settings.integer("cluster.shards", 1..=limits::SHARDS_MAX)?,
        engine: engine(settings)?,
        state_cache_bytes: settings.integer("storage.cache_bytes", MIB..=1024 * GIB)?,
        policy: policy(settings)?,
        shared_settings: settings.shared()?,
        timing: timing(settings)?,
        wal_segment_bytes: settings.integer("storage.wal_segment_bytes", 8 * MIB..=GIB)?,
        log_entries_max: settings.integer("raft.log_entries_max", 100..=10_000_000)?,
        environment: Environment::default(),
    })
}

const MIB: u64 = 1024 * 1024;
const GIB: u64 = 1024 * MIB;
const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// The address under which others reach the listener `listen`.
fn advertised(
    settings: &Settings,
    key: &'static str,
    listen: &'static str,
) -> Result<String, Error> {
    if let Some(advertised) = settings.optional::<String>(key)? {
        host_port(&advertised).map_err(|reason| settings.error(key, reason))?;
        return Ok(advertised);
    }
    let address = address(settings, listen)?;
    if address.ip().is_unspecified() {
        let reason = format!("is {address}, to which nobody can connect: set {key}, too");
        return Err(settings.error(listen, reason));
    }
    Ok(address.to_string())
}

fn name(settings: &Settings) -> Result<String, Error> {
    let name: String = settings.parsed("cluster.name")?;
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if name.is_empty() || name.len() > limits::CLUSTER_NAME_MAX_BYTES || !name.bytes().all(plain) {
        let reason = format!(
            "must be 1 to {} letters, digits, '-', '_' or '.'",
            limits::CLUSTER_NAME_MAX_BYTES
        );
        return Err(settings.error("cluster.name", reason));
    }
    Ok(name)
}

fn label(settings: &Settings, key: &'static str) -> Result<String, Error> {
    let label: String = settings.optional(key)?.unwrap_or_default();
    if label.len() > limits::LABEL_MAX_BYTES || label.chars().any(char::is_control) {
        let reason = format!("must be at most {} printable bytes", limits::LABEL_MAX_BYTES);
        return Err(settings.error(key, reason));
    }
    Ok(label)
}

fn engine(settings: &Settings) -> Result<EngineKind, Error> {
    const KEY: &str = "storage.engine";
    if cfg!(not(feature = "sled")) && settings.parsed::<String>(KEY)? == "sled" {
        return Err(settings.error(KEY, "is sled; build this program with `--features sled`"));
    }
    let engines = [
        ("fjall", EngineKind::Fjall),
        #[cfg(feature = "sled")]
        ("sled", EngineKind::Sled),
    ];
    settings.one_of(KEY, &engines)
}

fn policy(settings: &Settings) -> Result<Policy, Error> {
    let bucket = |capacity, refill| {
        Ok(BucketPolicy {
            capacity: settings.integer(capacity, 0..=1_000_000)?,
            refill_ms: settings.integer(refill, 1..=DAY_MS)?,
        })
    };
    Ok(Policy {
        retry_window_ms: settings.integer("policy.retry_window_ms", 1000..=DAY_MS)?,
        per_caller: bucket("policy.per_caller_capacity", "policy.per_caller_refill_ms")?,
        per_target: bucket("policy.per_target_capacity", "policy.per_target_refill_ms")?,
        start_over_wait_ms: settings.integer("policy.start_over_wait_ms", 0..=400 * DAY_MS)?,
    })
}

fn timing(settings: &Settings) -> Result<Timing, Error> {
    let timing = Timing::new(
        settings.integer("raft.heartbeat_ms", 5..=60_000)?,
        settings.integer("raft.node_timeout_ms", 50..=600_000)?,
    );
    if timing.node_timeout_ms < 4 * timing.heartbeat_ms {
        let reason =
            format!("must be at least four times raft.heartbeat_ms, {}", timing.heartbeat_ms);
        return Err(settings.error("raft.node_timeout_ms", reason));
    }
    Ok(timing)
}

fn trace(settings: &Settings) -> Result<Trace, Error> {
    const KEY: &str = "trace.endpoint";
    let endpoint: Option<String> = settings.optional(KEY)?;
    if let Some(endpoint) = &endpoint {
        if !cfg!(feature = "otlp") {
            return Err(settings.error(KEY, "is set; build this program with `--features otlp`"));
        }
        let host = endpoint.strip_prefix("http://").unwrap_or_default();
        host_port(host.trim_end_matches('/'))
            .map_err(|_| settings.error(KEY, "must be http://host:port"))?;
    }
    Ok(Trace {
        endpoint,
        sampled_per_million: settings.integer("trace.sampled_per_million", 0..=1_000_000)?,
        per_second_max: settings.integer("trace.per_second_max", 0..=1_000_000)?,
    })
}

/// An address to listen on. Port 0 is refused: nobody would know where the node is.
fn address(settings: &Settings, key: &'static str) -> Result<SocketAddr, Error> {
    let address: SocketAddr = settings.parsed(key)?;
    if address.port() == 0 {
        return Err(settings.error(key, "has port 0"));
    }
    Ok(address)
}

pub(crate) fn host_port(address: &str) -> Result<(), String> {
    let valid = address
        .rsplit_once(':')
        .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok_and(|p| p != 0));
    if valid { Ok(()) } else { Err(format!("has {address:?}, which is not host:port")) }
}

#[cfg(test)]
mod tests;
