//! Every key of the configuration, with its type, its default and its help.
//!
//! This is the only place that declares the keys. Their doc comments are written for operators,
//! because `oncekey config` prints them, and `deploy/node.toml` and `docs/reference/settings.md`
//! are generated from them. After a change, regenerate both with
//! `UPDATE_EXPECT=1 cargo test -p oncekey-server --lib is_current`.
//!
//! When you add a key:
//!
//! - Check its range, and any rules that involve other keys, where [`Config`](super::Config) reads
//!   it.
//! - Exempt it in `shared.rs` if it may differ between nodes. Otherwise nodes compare its value, or
//!   the content of the file if the key's name ends in `_file`.
//! - If it is a limit that the state machine applies, also add it to the state machine's `Policy`,
//!   which is part of every log entry.

#![allow(
    rustdoc::bare_urls,
    rustdoc::invalid_html_tags,
    reason = "the help is plain text for a TOML file"
)]

use std::{net::SocketAddr, path::PathBuf};

use axum::http::Uri;

use super::{
    schema::{Key, Section, settings},
    sources::{Setting, Sources},
};

settings! {
    node: struct NodeSettings {
        /// ID of this node, 1 to 999. Do not reuse it after the node's disk is lost, unless
        /// cluster.admission is "certificate".
        id: u64,
        /// Directory for the write-ahead log, the state and the node's identity. Created if
        /// missing.
        data_dir: PathBuf,
        /// Region of this node, such as a data centre. The replicas of a shard are spread over
        /// regions, then over zones. `oncekey cluster regions` chooses which regions vote and lead.
        region: String,
        /// Availability zone of this node within its region.
        zone: String,
    }

    listen: struct ListenSettings {
        /// Address on which the node serves clients.
        public: SocketAddr = "127.0.0.1:8080",
        /// Address on which the node serves the other nodes.
        peer: SocketAddr = "127.0.0.1:7080",
        /// Address on which the node serves operators: health checks, metrics and the cluster API.
        /// Do not expose it to the public. With tls.certificate it uses TLS, and operators need a
        /// client certificate. Without it, every process on this machine is an operator.
        admin: SocketAddr = "127.0.0.1:9080",
    }

    advertise: struct AdvertiseSettings {
        /// Address at which clients reach this node. Default: listen.public.
        public: String,
        /// Address at which other nodes reach this node. Default: listen.peer.
        peer: String,
    }

    tls: struct TlsSettings {
        /// Certificate chain of this node, in PEM. It needs the subject alternative name
        /// node-<id>.<cluster.name>.oncekey, and must allow client and server authentication.
        /// Enables mutual TLS (mTLS) between nodes, TLS on listen.admin, and TLS on listen.public
        /// unless that is a loopback address. Required if other machines can reach the node.
        /// Certificate files are reloaded when they change, and on SIGHUP.
        certificate: PathBuf,
        /// Private key of tls.certificate, in PEM.
        key: PathBuf,
        /// CA certificates that sign the certificates of nodes and operators, in PEM. To rotate the
        /// CA, list both the old and the new one.
        ca: PathBuf,
        /// Certificate revocation lists (CRLs) of the CAs in tls.ca, in PEM, as
        /// `oncekey certs revoke` writes them.
        crl: PathBuf,
        /// Certificate chain that clients see in place of tls.certificate, such as one from a
        /// public CA, in PEM. Enables TLS on listen.public, also on a loopback address.
        public_certificate: PathBuf,
        /// Private key of tls.public_certificate, in PEM.
        public_key: PathBuf,
        /// Minimum TLS version on listen.public: "1.3", or "1.2" for a load balancer that does not
        /// support 1.3.
        min_version: String = "1.3",
        /// How often the node checks its certificate, key, CA and CRL files for changes.
        reload_interval_ms: u64 = 10_000,
        /// How many days before a certificate expires the node warns daily and raises an alarm. It
        /// does so only in the last quarter of the certificate's lifetime.
        expiry_warning_days: u64 = 14,
    }

    cluster: struct ClusterSettings {
        /// Name of the cluster. Nodes of other clusters are refused.
        name: String = "oncekey",
        /// Peer addresses of other nodes, such as ["10.0.0.2:7080", "10.0.0.3:7080"]. A new node
        /// asks to join their cluster. If they are not in a cluster yet, `oncekey cluster init`
        /// bootstraps one from all of them. The list may contain the node's own address, so it can
        /// be the same on all nodes.
        join: Vec<String>,
        /// How a new node is admitted. "operator": an operator runs `oncekey cluster join`.
        /// "certificate": a valid tls.certificate is enough, so the CA in tls.ca must issue
        /// certificates for this cluster only. A node that lost its disk then rejoins by itself,
        /// with its ID plus 1000. Must be the same on all nodes.
        admission: String = "operator",
        /// What a new cluster starts from: "nothing" or "backup". With "backup", the nodes serve
        /// clients only after `oncekey restore` has filled the cluster.
        starts_from: String = "nothing",
        /// How long a node may be unresponsive before its replicas are rebuilt on other nodes.
        /// Choose a time that is longer than a reboot. A repair that would concentrate voters in
        /// one region or zone waits six times as long. Must be the same on all nodes.
        repair_after_ms: u64 = 300_000,
    }

    storage: struct StorageSettings {
        /// Storage engine for the state: "fjall", which is our own code on the crate lsm-tree, or
        /// "sled". sled loses acknowledged data when the power fails.
        engine: String = "fjall",
        /// Size of the storage engine's cache. Fetches stay fast as long as it holds the devices
        /// that are being fetched, at about 2 kB per device.
        cache_bytes: u64 = 268_435_456,
        /// Size of one segment file of the write-ahead log, capped at 1/256 of the disk. A node
        /// keeps up to 128 segments for replicas that are down or catching up, or as many bytes as
        /// its state has if that is more.
        wal_segment_bytes: u64 = 67_108_864,
    }

    /// This section must be the same on all nodes.
    raft: struct RaftSettings {
        /// Heartbeat interval between nodes. Keep it well below raft.node_timeout_ms.
        heartbeat_ms: u64 = 50,
        /// How long a node may be unresponsive before it counts as down and other nodes take over
        /// the leadership of its shards. Must be at least 200. Nodes add their measured round-trip
        /// times, so distance needs no tuning. Raise it only if healthy processes pause for longer,
        /// as on overloaded hosts.
        node_timeout_ms: u64 = 300,
        /// Number of Raft log entries after which a shard writes a checkpoint and purges its log.
        log_entries_max: u64 = 20_000,
    }

    /// This section must be the same on all nodes, because each node applies its own values to the
    /// shards that it leads.
    policy: struct PolicySettings {
        /// How long the result of a fetch is kept, so that a retry with the same idempotency key
        /// gets the same prekeys. Keep it above five minutes, because a rate-limited caller may
        /// have to wait that long.
        retry_window_ms: u64 = 600_000,
        /// How many times one caller may fetch one device in a burst before one-time prekeys are
        /// withheld. A caller regains this many fetches per hour. Five fetches of KeyPackages count
        /// as one, and so do sixteen with an access key. 0: no limit, and no pool is rationed.
        per_caller_capacity: u32 = 6,
        /// Waiting period of an account key reset, during which the user's other devices can object
        /// to it. 0: a token with the reset scope takes over the account at once.
        account_key_reset_wait_ms: u64 = 0,
        /// Time after which an inactive device expires: fetches leave it out until it uploads a
        /// prekey again. Choose several times the interval at which your devices rotate their
        /// prekeys. 0: devices do not expire.
        device_expiry_ms: u64 = 0,
        /// Number of one-time prekeys in a pool at or below which the server always asks the device
        /// to upload more. For a large pool it asks earlier: when half of the pool, or 200 keys,
        /// are used.
        low_watermark: u32 = 20,
        /// Age at which the server asks a device to rotate its signed prekey.
        signed_prekey_due_ms: u64 = 604_800_000,
    }

    auth: struct AuthSettings {
        /// How clients are authenticated. "tokens": backends need a key, users need a JWT, and
        /// devices sign their requests. "open": no authentication, which is allowed on loopback
        /// addresses only.
        mode: String = "tokens",
        /// The keys with which your backend acts for any user, each as its SHA-256 hash and its
        /// rights: "HASH:fetch+write". The other rights are erase and diagnose. A hash alone may
        /// fetch, write and erase. `oncekey token backend` creates a key and its entry. A change in
        /// the file takes effect without a restart.
        backend_keys: Vec<String>,
        /// Issuer of the users' tokens, exactly as in their iss claim. Without one, only backends
        /// are served. The node finds the issuer's public keys through
        /// <issuer>/.well-known/openid-configuration.
        issuer: String,
        /// Audience that tokens must name, or a list of accepted audiences. Required with
        /// auth.issuer.
        audience: Vec<String>,
        /// The only signature algorithm to accept: RS256, RS384, RS512, PS256, PS384, PS512, ES256,
        /// ES384 or EdDSA. Default: the one that each key of the issuer names, and RS256 for an RSA
        /// key that names none.
        algorithm: String,
        /// File with the public keys of the issuer (JWKS), for an issuer without an OpenID
        /// configuration. Reloaded when it changes.
        jwks_file: PathBuf,
        /// URL of the issuer's public keys (JWKS), as an alternative to auth.jwks_file. It must use
        /// https, unless the server is on this machine.
        jwks_url: Uri,
        /// CA certificates for the server of auth.issuer or auth.jwks_url, in PEM. Default: those
        /// of the operating system. Read once at startup.
        jwks_ca: PathBuf,
        /// Token claim that holds the audience. Name a nested claim with a dot, such as
        /// app.audience.
        audience_claim: String = "aud",
        /// Token claim that holds the user's name. Users must not be able to change it. Name a
        /// nested claim with a dot.
        user_claim: String = "sub",
        /// Token claim that holds the device ID, if auth.devices is "token". Name a nested claim
        /// with a dot.
        device_claim: String = "device",
        /// Token claim that holds scopes or roles, or a list of such claims. The node looks there
        /// for auth.support_scope, auth.erase_scope and oncekey:reset-account-key. Name a nested
        /// claim with a dot, such as realm_access.roles.
        scope_claim: Vec<String> = vec!["scope", "scp"],
        /// Scope of a token that may run `oncekey user show`. Such a token cannot act as a user,
        /// even if it names one.
        support_scope: String = "oncekey:support",
        /// Scope of a token that may erase users and remove their devices. Such a token cannot act
        /// as a user, even if it names one.
        erase_scope: String = "oncekey:erase",
        /// How devices authenticate. "signature": they sign every request. "token": a device
        /// without an authentication key may use a token that names it in auth.device_claim.
        /// "user_token": such a device may use any token of its user. docs/operate/tokens.md
        /// explains what the two token modes give up. A backend works in every mode.
        devices: String = "signature",
        /// Host names (host or host:port) that clients use besides the public addresses of the
        /// nodes, such as that of a proxy. Signed requests to any other host are refused.
        allowed_hosts: Vec<String>,
    }

    http: struct HttpSettings {
        /// Time after which an idle connection is closed. Keep it above the idle timeouts of
        /// proxies and clients, or they send requests on connections that are being closed.
        idle_timeout_ms: u64 = 130_000,
        /// How long a fetch or lookup waits for a quorum. After this time it fails or, with
        /// `allow=stale`, a replica answers. The node adds six round trips to the farthest node.
        fetch_timeout_ms: u64 = 2000,
        /// How long a write or a linearizable read waits for a quorum. The node adds six round
        /// trips to the farthest node.
        write_timeout_ms: u64 = 5000,
        /// Maximum number of concurrent requests; a fetch counts once for each user. Further
        /// requests get a 503 with Retry-After.
        concurrency_max: usize = 1024,
        /// Rate limit of one user with a token, and of one device, in units per second, with bursts
        /// of ten times as many and at least 2000; http.address_units_per_s defines units. Replays
        /// of signed requests have a separate limit of a quarter of this rate. 0: no limit.
        caller_units_per_s: u32 = 20,
        /// Maximum number of open connections, half of which may be event streams. At the limit, a
        /// new connection evicts an idle one, or waits if there is none. The node lowers the limit
        /// by itself if its process may not open enough files.
        connections_max: usize = 8192,
        /// Maximum number of open connections from one client address. At the limit, a new
        /// connection evicts an idle one.
        address_connections_max: usize = 1024,
        /// Rate limit of one client address, in units per second, with bursts of 300 times as many
        /// and at least 2000. A request costs one unit, and one more for each further user that it
        /// fetches, each signature to check, each KiB of its body and each 4 KiB of its response.
        /// Unauthenticated requests have a separate limit of a quarter of this rate, with short bursts,
        /// and anonymous ones have another. An IPv6 address counts by its first 64 bits. 0: no limit.
        address_units_per_s: u32 = 200,
        /// Addresses and networks that are exempt from http.address_units_per_s and
        /// http.address_connections_max, such as witnesses. Requests with a backend key are always
        /// exempt.
        exempt_addresses: Vec<String> = vec!["127.0.0.0/8", "::1/128"],
        /// Addresses and networks of proxies in front of this node. Only they may set the client's
        /// address in http.forwarded_header.
        trusted_proxies: Vec<String> = Vec::<String>::new(),
        /// How trusted proxies pass on the client's address: in the header "x-forwarded-for" or
        /// "forwarded", which they must append to or replace; or with "proxy-protocol", version 1
        /// or 2, at the start of each connection.
        forwarded_header: String = "x-forwarded-for",
        /// Origins of the web pages that may call listen.public (CORS), such as
        /// ["https://app.example.org"], or ["*"] for all.
        allowed_origins: Vec<String> = Vec::<String>::new(),
        /// Duration of a graceful shutdown after SIGTERM. In the first half, health checks fail
        /// while the node goes on serving, so choose twice the time that your load balancer needs
        /// to notice. In the second half, requests in flight may finish. Ctrl-C (SIGINT) skips the
        /// first half.
        drain_timeout_ms: u64 = 10_000,
    }

    log: struct LogSettings {
        /// Log filter, such as "info,oncekey_raft=debug". openraft is off because it logs errors at
        /// every normal shutdown.
        filter: String = "info,openraft=off",
        /// Log format: "text" or "json".
        format: String = "text",
    }

    trace: struct TraceSettings {
        /// URL of an OpenTelemetry collector that accepts OTLP over HTTP, such as
        /// http://127.0.0.1:4318. Without it, nothing is traced.
        endpoint: String,
        /// Requests per million that are traced at random. Requests whose traceparent header has
        /// the sampled flag are always traced.
        sampled_per_million: u32 = 0,
    }

    tlog: struct TlogSettings {
        /// Name of the key transparency log, such as keys.example.org. Without it, the cluster has
        /// no such log. If you change it, witnesses and clients need new keys: see
        /// `oncekey config tlog`.
        name: String,
        /// File with the secret from which all keys of the transparency log are derived. It must be
        /// the same on all nodes, for the life of a log. Create it with
        /// `openssl rand -hex 32 > tlog.key`.
        key_file: PathBuf,
        /// Policy file (c2sp.org/tlog-policy) that names the transparency log, the witnesses that
        /// cosign it, and their quorum. Without it, nothing is published.
        policy_file: PathBuf,
        /// How often new device lists are published to the transparency log.
        publish_interval_ms: u64 = 10_000,
    }
}

/// Returns a configuration file in which each key is explained, and commented out with its default.
pub fn example() -> String {
    let head = "# The settings of an Oncekey node. Commented keys show their defaults. Environment\n\
                # variables override this file: ONCEKEY_NODE_ID overrides id in [node].\n";
    Settings::sections()
        .iter()
        .fold(head.to_owned(), |text, section| text + "\n" + &section.to_example())
}
