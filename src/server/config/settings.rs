//! Every key of the configuration, with its type, its default and its help.
//!
//! This is the only place that declares them. The doc comments are written for operators, because `oncekey config`
//! prints them, and `deploy/node.toml` is a copy of that. After a change, regenerate the copy with
//! `UPDATE_EXPECT=1 cargo test -p oncekey-server --lib is_current`. A key's range, and its rules together with other
//! keys, are checked where [`Config`](super::Config) reads it.
//!
//! The keys of `raft` and `policy` must be integers with a default, because nodes compare them (`Sources::shared`). A
//! limit that the state machine applies also goes into its `Policy`, which is part of every log entry.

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
        /// Number of this node, 1 to 999. Do not reuse it after the node's disk is lost, unless
        /// cluster.admission is certificate.
        id: u64,
        /// Directory for log, state and identity. Created if missing.
        data_dir: PathBuf,
        /// Region of this node, such as a data centre. The replicas of a shard are spread over regions, then
        /// over zones. `oncekey cluster regions` chooses which regions vote and lead.
        region: String,
        /// Availability zone of this node within its region.
        zone: String,
    }

    listen: struct ListenSettings {
        /// Address that serves clients.
        public: SocketAddr = "127.0.0.1:8080",
        /// Address that serves the other nodes.
        peer: SocketAddr = "127.0.0.1:7080",
        /// Address for operators: health, metrics, cluster. Do not expose it to the public.
        admin: SocketAddr = "127.0.0.1:9080",
    }

    advertise: struct AdvertiseSettings {
        /// Address under which clients reach this node. Default: listen.public.
        public: String,
        /// Address under which other nodes reach this node. Default: listen.peer.
        peer: String,
    }

    tls: struct TlsSettings {
        /// Certificate chain for clients, in PEM, the node's own certificate first. Enables TLS on
        /// listen.public; required if that is not a loopback address. Certificate files are reloaded when
        /// they change, and on SIGHUP.
        certificate: PathBuf,
        /// Private key of tls.certificate, in PEM.
        key: PathBuf,
        /// Oldest version of TLS on listen.public: "1.3", or "1.2" for a load balancer that has no newer one.
        min_version: String = "1.3",
        /// The same for operators and listen.admin.
        admin_certificate: PathBuf,
        /// Private key of tls.admin_certificate.
        admin_key: PathBuf,
        /// Certificate of this node for connections to other nodes, with the subject alternative name
        /// node-<id>.<cluster.name>.oncekey, for client and server authentication. Enables mutual TLS between
        /// nodes; required if listen.peer is not a loopback address.
        peer_certificate: PathBuf,
        /// Private key of tls.peer_certificate.
        peer_key: PathBuf,
        /// CA certificates that sign the nodes' certificates, in PEM. Use several to replace one CA by
        /// another.
        peer_ca: PathBuf,
        /// Certificate revocation lists (CRL) of these CAs, in PEM.
        peer_crl: PathBuf,
        /// Timeout of a TLS handshake.
        handshake_timeout_ms: u64 = 30_000,
        /// How often the files of this section are checked for changes.
        reload_interval_ms: u64 = 10_000,
        /// Warn in the log, once a day, this many days before a certificate expires.
        expiry_warning_days: u64 = 14,
    }

    cluster: struct ClusterSettings {
        /// Name of the cluster. Nodes of other clusters are refused.
        name: String = "oncekey",
        /// Peer addresses of other nodes, such as ["10.0.0.2:7080", "10.0.0.3:7080"]. A new node asks to join
        /// their cluster. If they have none, `oncekey cluster init` forms one of all these nodes. The list may
        /// contain the node's own address, so it can be the same on all nodes.
        join: Vec<String>,
        /// Who admits a new node. operator: an operator, with `oncekey cluster join`. certificate: nobody, a
        /// valid tls.peer_certificate is enough; so the CA in tls.peer_ca must issue certificates to your nodes
        /// only. A node that lost its disk then joins again by itself, with its id plus 1000. Must be the same
        /// on all nodes.
        admission: String = "operator",
        /// What a new cluster is made from: nothing, or backup. With backup, the nodes serve clients only
        /// once `oncekey restore` has filled the cluster.
        starts_from: String = "nothing",
        /// Time without a response after which the replicas of a node are rebuilt on others. Longer than a
        /// reboot. A repair that concentrates voters in one region or zone waits six times as long. Must be the
        /// same on all nodes.
        repair_after_ms: u64 = 300_000,
    }

    storage: struct StorageSettings {
        /// Engine that keeps the state: fjall or sled. sled loses acknowledged data when the power fails.
        engine: String = "fjall",
        /// Size of the state engine's cache. Fetches stay fast while it holds the devices that are fetched:
        /// about 2 kB for each device.
        cache_bytes: u64 = 268_435_456,
        /// Size of one file of the write-ahead log. For a replica that catches up, a leader keeps up to 128.
        wal_segment_bytes: u64 = 67_108_864,
    }

    /// This section must be the same on all nodes.
    raft: struct RaftSettings {
        /// Heartbeat interval between nodes.
        heartbeat_ms: u64 = 50,
        /// Time without a response after which a node counts as lost and others lead its shards. At least
        /// four heartbeats. Nodes measure their round trips and add time for them, so distance needs no
        /// setting. Raise it only if healthy processes pause for longer, as on overloaded hosts.
        node_timeout_ms: u64 = 300,
        /// Log entries of a shard after which it writes a checkpoint and purges its log.
        log_entries_max: u64 = 20_000,
    }

    /// This section must be the same on all nodes: a limit holds for the shards that a node leads.
    policy: struct PolicySettings {
        /// How long the result of a fetch is kept, so that retries get the same keys. Keep it above five minutes: a
        /// caller who is over the rate limit may have to wait that long.
        retry_window_ms: u64 = 600_000,
        /// Fetches of one user by one caller before one-time prekeys are withheld. 0: no limit.
        per_caller_capacity: u32 = 6,
        /// Time after which the caller may make one more such fetch.
        per_caller_refill_ms: u64 = 600_000,
        /// Fetches of one user by all callers before one-time prekeys are withheld. 0: no limit.
        per_target_capacity: u32 = 200,
        /// Time after which one more such fetch is possible.
        per_target_refill_ms: u64 = 30_000,
        /// Time in which a user's other devices can object to a new account key.
        account_key_reset_wait_ms: u64 = 259_200_000,
        /// Time after which an inactive device expires: fetches leave it out until it uploads a prekey again. Choose
        /// several times the interval at which your devices replace their prekeys. 0: devices do not expire.
        device_expiry_ms: u64 = 0,
        /// Size of a pool at or below which the server always asks its device to upload more. It asks earlier if the
        /// pool is large: when half of it, or 200 keys, are gone.
        low_watermark: u32 = 20,
        /// Age at which the server asks a device to replace its signed prekey.
        signed_prekey_due_ms: u64 = 604_800_000,
    }

    auth: struct AuthSettings {
        /// tokens: users and operators need a token, devices sign their requests. open: no authentication, on
        /// loopback addresses only.
        mode: String = "tokens",
        /// Issuer of the tokens, exactly as their claim iss has it. Required if auth.mode is tokens. The node finds
        /// the issuer's public keys through <issuer>/.well-known/openid-configuration.
        issuer: String,
        /// Audience of the tokens, or a list of which a token must name one. Required if auth.mode is tokens.
        audience: Vec<String>,
        /// The only signature algorithm to accept: RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384 or EdDSA.
        /// Default: the one that each key of the issuer names, and RS256 for an RSA key that names none.
        algorithm: String,
        /// File with the public keys of the issuer (JWKS), for an issuer without an OpenID configuration. Reloaded
        /// when it changes.
        jwks_file: PathBuf,
        /// URL of these keys, in place of the file: https, or http on this machine.
        jwks_url: Uri,
        /// CA certificates for the server of auth.issuer or auth.jwks_url, in PEM. Default: those of the operating
        /// system. Read once at startup.
        jwks_ca: PathBuf,
        /// How often the keys are fetched. A token with an unknown key also triggers a fetch, at most every ten
        /// seconds.
        jwks_refresh_ms: u64 = 600_000,
        /// The claim with the audience. Write a claim within another one with a dot, here and below, such as
        /// realm_access.roles.
        audience_claim: String = "aud",
        /// The claim with the user's name. Users must not be able to change it.
        user_claim: String = "sub",
        /// The claim with the number of a device, if auth.devices is token.
        device_claim: String = "device",
        /// The claim with scopes or roles, or a list of such claims. The scopes below are looked for there.
        scope_claim: Vec<String> = vec!["scope", "scp"],
        /// How far the clocks of issuers and this node may be apart, in whole seconds. Those of devices may be ten
        /// minutes off.
        clock_skew_ms: u64 = 30_000,
        /// The scope that makes a token an operator's.
        operator_scope: String = "oncekey:operator",
        /// Scope of a token with which a user who lost the account key may reset the account key with a new one.
        account_key_reset_scope: String = "oncekey:reset-account-key",
        /// Scope of a backend's token, with which it may fetch for the user in the header Oncekey-On-Behalf-Of.
        backend_scope: String = "oncekey:backend",
        /// Scope of a token that may run `oncekey user show`. Such a token is not a user's, whomever it names.
        support_scope: String = "oncekey:support",
        /// Scope of a token that may erase users. Such a token is not a user's, whomever it names.
        erase_scope: String = "oncekey:erase",
        /// How devices authenticate. signature: they sign every request. token: for users whose devices do not sign,
        /// a token that names the device in auth.device_claim is enough. user_token: any token of the user is
        /// enough for them. docs/operate/tokens.md says what these two give up.
        devices: String = "signature",
        /// Names (host or host:port) that clients use besides the public addresses of the nodes, such as a
        /// proxy's. Signed requests to any other host are refused.
        allowed_hosts: Vec<String>,
    }

    http: struct HttpSettings {
        /// Largest body of a request, up to 65536.
        body_max_bytes: usize = 65_536,
        /// Timeout of a request header.
        header_timeout_ms: u64 = 30_000,
        /// Time after which a connection without a request is closed. Longer than proxies and clients keep
        /// idle connections, or they send requests on connections that are being closed.
        idle_timeout_ms: u64 = 130_000,
        /// Time for a client to send each 8 KiB of a request body.
        body_timeout_ms: u64 = 30_000,
        /// Time for a client to read each 8 KiB of a response.
        send_timeout_ms: u64 = 30_000,
        /// Time for a fetch to commit before it is answered from this node without one-time prekeys.
        /// Six round trips to the farthest node are added to this and to the next timeout.
        fetch_timeout_ms: u64 = 2000,
        /// Timeout of all other requests.
        write_timeout_ms: u64 = 5000,
        /// Concurrent requests; a fetch counts once for each user. More get a 503 with Retry-After.
        concurrency_max: usize = 1024,
        /// Rate limit of one user with a token, and of one device, in units per second. Replays of signed
        /// requests have a quarter of it for themselves. 0: no limit.
        caller_units_per_s: u32 = 20,
        /// Burst of one user or device, in units.
        caller_units_burst: u32 = 2000,
        /// Open connections. At the limit, a new one replaces an idle one, or waits if there is none. The node
        /// lowers this by itself if its process may not open enough files.
        connections_max: usize = 8192,
        /// Open event streams, at most half of http.connections_max. Devices without a stream poll instead.
        event_streams_max: usize = 4096,
        /// Open connections per client address. At the limit, a new one replaces an idle one.
        address_connections_max: usize = 1024,
        /// Rate limit of one client address, in units per second. A request costs one unit, and one more for
        /// each further user that it fetches, each signature to check, each KiB of its body and each 4 KiB of
        /// its reply. Requests without valid credentials have a quarter of it for themselves. An IPv6 address
        /// counts by its first 64 bits. 0: no limit.
        address_units_per_s: u32 = 200,
        /// Burst of one client address, in units.
        address_units_burst: u32 = 2000,
        /// Addresses and networks without these limits, such as servers that fetch for many users, and
        /// witnesses.
        exempt_addresses: Vec<String> = vec!["127.0.0.0/8", "::1/128"],
        /// Addresses and networks of proxies in front of this node. Only they may set the client's address in
        /// http.forwarded_header.
        trusted_proxies: Vec<String> = Vec::<String>::new(),
        /// Header in which trusted proxies name the client: x-forwarded-for or forwarded, which they must add to or
        /// replace; or proxy-protocol, for version 1 or 2 of the PROXY protocol at the start of each connection.
        forwarded_header: String = "x-forwarded-for",
        /// Origins of the web pages that may call listen.public, such as ["https://app.example.org"], or ["*"] for
        /// all.
        allowed_origins: Vec<String> = Vec::<String>::new(),
        /// Time for requests to finish at shutdown.
        drain_timeout_ms: u64 = 10_000,
    }

    log: struct LogSettings {
        /// Log filter, such as "info,oncekey_raft=debug". openraft is off because it logs errors at every
        /// normal shutdown.
        filter: String = "info,openraft=off",
        /// Form of the log: text or json.
        format: String = "text",
    }

    trace: struct TraceSettings {
        /// URL of an OpenTelemetry collector that takes OTLP over HTTP, such as http://127.0.0.1:4318.
        /// Nothing is traced when absent.
        endpoint: String,
        /// Requests per million that are traced at random. Requests whose traceparent header has the sampled
        /// flag are always traced.
        sampled_per_million: u32 = 0,
        /// Maximum number of traced requests per second.
        per_second_max: u32 = 100,
    }

    tlog: struct TlogSettings {
        /// Name of the transparency log, such as keys.example.org. Without it, there is none. If you change
        /// it, witnesses and clients need new keys: see `oncekey config tlog`.
        name: String,
        /// File with the secret from which all keys of the log are derived. The same on all nodes; it can
        /// never change: openssl rand -hex 32 > tlog.key
        key_file: PathBuf,
        /// Policy file: the log, the witnesses that cosign it, and a quorum (c2sp.org/tlog-policy).
        policy_file: PathBuf,
        /// How often new device lists are published.
        publish_interval_ms: u64 = 10_000,
    }
}

/// Returns a configuration file in which every key is explained, and commented out with its default.
pub fn example() -> String {
    let head = "# Every key of an Oncekey node. Commented keys show their defaults. Environment variables override\n\
                # this file: ONCEKEY_NODE_ID overrides id in [node].\n";
    Settings::sections()
        .iter()
        .fold(head.to_owned(), |text, section| text + "\n" + &section.to_example())
}
