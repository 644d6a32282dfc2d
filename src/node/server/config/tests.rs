use std::path::Path;

use oncekey_types::NodeId;

use super::*;

const FILE: &str = r#"
[node]
id = 2
data_dir = "/var/lib/oncekey"

[auth]
issuer = "https://accounts.example"
audience = "oncekey"
jwks_file = "/etc/oncekey/jwks.json"

[advertise]
peer = "b:7080"
public = "b:8080"

[cluster]
join = ["a:7080", "b:7080", "c:7080"]
"#;

fn load(file: &str, env: &[(&str, &str)], flags: &[(&str, &str)]) -> Result<Config, String> {
    let env = env.iter().map(|(name, value)| (name.to_string(), value.to_string()));
    let flags = flags.iter().fold(Overrides::default(), |all, (key, value)| all.set(*key, *value));
    Config::from_sources(Some((Path::new("oncekey.toml"), file)), env, &flags)
        .map_err(|error| error.to_string())
}

#[test]
fn a_short_file_is_enough() {
    let config = load(FILE, &[], &[]).unwrap();
    assert_eq!(config.node.node, NodeId(2));
    assert_eq!(config.node.me, Member { peer: "b:7080".into(), public: "b:8080".into() });
    assert_eq!(config.node.join.len(), 3);
    assert_eq!(config.node.policy, Policy::default());
}

#[test]
fn one_setting_scales_both_the_burst_and_the_rate_of_a_limit() {
    let default = load(FILE, &[], &[]).unwrap();
    assert_eq!(default.addresses.units, UnitRate { per_s: 200, burst: 60_000 });
    assert_eq!(default.http.caller_units, UnitRate { per_s: 20, burst: 2000 });

    let flags = [("http.address_units_per_s", "400"), ("policy.per_caller_capacity", "12")];
    let doubled = load(FILE, &[], &flags).unwrap();
    assert_eq!(doubled.addresses.units, UnitRate { per_s: 400, burst: 120_000 });
    assert_eq!(doubled.node.policy.per_caller, BucketPolicy { capacity: 12, refill_ms: 300_000 });
}

#[test]
fn a_flag_precedes_the_environment_and_that_the_file() {
    let file = format!("{FILE}\n[raft]\nheartbeat_ms = 30\nnode_timeout_ms = 400\n");
    let env = [("ONCEKEY_RAFT_HEARTBEAT_MS", "40"), ("ONCEKEY_RAFT_NODE_TIMEOUT_MS", "900")];
    let timing = load(&file, &env, &[("raft.heartbeat_ms", "70")]).unwrap().node.timing;
    assert_eq!(timing, Timing::new(70, 900));

    let alike = load(&file, &env, &[("policy.per_caller_capacity", "7")]).unwrap().node;
    let shared = ["raft.heartbeat_ms", "raft.node_timeout_ms", "policy.per_caller_capacity"];
    assert_eq!(shared.map(|key| &alike.shared_settings[key]), ["40", "900", "7"]);

    let env = [("ONCEKEY_CLUSTER_JOIN", r#"["a:7080", "b:7080"]"#)];
    let file = "[node]\nid = 4\ndata_dir = \"/tmp/x\"\n[auth]\nmode = \"open\"";
    let config = load(file, &env, &[]).unwrap();
    assert_eq!(config.node.join, ["a:7080", "b:7080"]);
    assert_eq!(config.node.me.public, "127.0.0.1:8080");
}

#[test]
fn every_error_names_its_key_and_where_it_came_from() {
    let in_file = |text: &str| load(&format!("{FILE}{text}"), &[], &[]);
    let in_env = |name, value| load(FILE, &[(name, value)], &[]);
    for (got, want) in [
        (
            in_file("[http]\nbody = 1"),
            "http.body is not a setting; `oncekey config` lists them (oncekey.toml)",
        ),
        (
            in_file("[htp]\nx = 1"),
            "htp.x is not a setting; `oncekey config` lists them (oncekey.toml)",
        ),
        (
            load(&format!("id = 1{FILE}"), &[], &[]),
            "id is not a setting; `oncekey config` lists them (oncekey.toml)",
        ),
        (load(&FILE.replace("id = 2", ""), &[], &[]), "node.id is not set"),
        (
            in_env("ONCEKEY_LOG_LEVEL", "debug"),
            "log.level is not a setting; `oncekey config` lists them (environment variable ONCEKEY_LOG_LEVEL)",
        ),
        (
            in_env("ONCEKEY_LOG", "debug"),
            "log is not a setting; `oncekey config` lists them (environment variable ONCEKEY_LOG)",
        ),
    ] {
        assert_eq!(got.expect_err(want), want);
    }
    for (key, value, want) in [
        ("node.name", "x", "node.name is not a setting; `oncekey config` lists them"),
        ("node.id", "0", "node.id is 0, but must be 1 to 999"),
        ("node.id", "one", "node.id must be a whole number"),
        ("raft.heartbeat_ms", "5s", "raft.heartbeat_ms must be a whole number of milliseconds"),
        ("node.id", "\"1\"", "node.id must be a whole number"),
        ("http.concurrency_max", "63", "http.concurrency_max is 63, but must be 64 to 1000000"),
        ("cluster.join", "[\"a\"]", "cluster.join has \"a\", which is not host:port"),
        ("listen.public", "localhost", "listen.public invalid socket address syntax"),
        ("listen.public", "127.0.0.1:0", "listen.public has port 0"),
        ("advertise.peer", "z:0", "advertise.peer has \"z:0\", which is not host:port"),
        ("storage.engine", "rocks", "storage.engine must be \"fjall\" or \"sled\""),
        ("cluster.name", "a b", "cluster.name must be 1 to 64 letters, digits, '-', '_' or '.'"),
        ("auth.mode", "closed", "auth.mode must be \"tokens\" or \"open\""),
        ("auth.jwks_url", "https://x/y", "auth.jwks_url and auth.jwks_file exclude each other"),
        ("auth.jwks_ca", "ca.pem", "auth.jwks_ca and auth.jwks_file exclude each other"),
        ("auth.audience", "[]", "auth.audience is an empty list"),
        ("auth.erase_scope", "", "auth.erase_scope is empty"),
        ("tls.min_version", "1.1", "tls.min_version must be \"1.3\" or \"1.2\""),
    ] {
        assert_eq!(load(FILE, &[], &[(key, value)]).expect_err(want), format!("{want} (flag)"));
    }
    let error = load(FILE, &[], &[("raft.heartbeat_ms", "100")]).unwrap_err();
    assert_eq!(
        error,
        "raft.node_timeout_ms must be at least 400, which is four heartbeats (default)"
    );
    let error = load(FILE, &[], &[("cluster.admission", "certificate")]).unwrap_err();
    assert!(
        error.starts_with("cluster.admission is \"certificate\", but nodes have none"),
        "{error}"
    );
    let error = load("[node]\nid = = 1", &[], &[]).unwrap_err();
    assert!(error.starts_with("oncekey.toml is not valid TOML"), "{error}");
    assert!(error.contains("line 2"), "{error}");
    let file = "[node]\nid = 4\ndata_dir = \"x\"";
    let error = load(file, &[], &[("listen.peer", "0.0.0.0:7080")]).unwrap_err();
    assert!(error.contains("nobody can connect: set advertise.peer, too (flag)"), "{error}");
}

#[test]
fn all_faults_are_reported_at_once_and_each_only_once() {
    let faults = [
        ("node.colour", "red"),
        ("htp.x", "1"),
        ("node.id", "0"),
        ("node.zone", "\n"),
        ("listen.peer", "nowhere"),
        ("cluster.name", "a b"),
        ("raft.heartbeat_ms", "\"fast\""),
        ("raft.node_timeout_ms", "1"),
        ("policy.per_caller_capacity", "-1"),
        ("tls.public_certificate", "x.pem"),
        ("tls.reload_interval_ms", "0"),
        ("listen.admin", "0.0.0.0:9080"),
        ("auth.audience", "[]"),
        ("http.idle_timeout_ms", "0"),
        ("http.trusted_proxies", "[\"proxy\"]"),
        ("log.filter", "oncekey=loud"),
        ("log.format", "xml"),
        ("tlog.key_file", "tlog.key"),
    ];
    let error = load(FILE, &[], &faults).unwrap_err();
    let mut reported: Vec<_> = error.lines().filter_map(|line| line.split(' ').next()).collect();
    reported.sort_unstable();
    let mut keys = faults.map(|(key, _)| key);
    keys.sort_unstable();
    assert_eq!(reported, keys, "{error}");
}

#[test]
fn variables_of_services_and_of_the_program_are_ignored() {
    let names = "SERVICE_HOST PORT HTTP_SERVICE_HOST HTTP_SERVICE_PORT_WEB HTTP_PORT CLUSTER_PORT_8080_TCP_ADDR TOKEN TOKEN_FILE CA ADMIN HOME ENDPOINTS PASSPHRASE PASSPHRASE_FILE BIN";
    for name in names.split(' ') {
        let foreign = format!("ONCEKEY_{name}");
        load(FILE, &[(&foreign, "debug")], &[]).unwrap_or_else(|error| panic!("{error}"));
    }
}

#[test]
fn a_node_without_authentication_stays_on_loopback() {
    let bare = FILE.replace("issuer", "# ").replace("audience", "# ").replace("jwks_file", "# ");
    let error = load(&bare, &[], &[]).unwrap_err();
    assert!(error.starts_with("authentication is not configured: set auth.issuer,"), "{error}");
    let half = FILE.replace("audience", "# ");
    assert_eq!(load(&half, &[], &[]).unwrap_err(), "auth.audience is not set");
    let keyless = FILE.replace("jwks_file", "# ");
    for issuer in ["accounts", "http://accounts.example"] {
        let error = load(&keyless, &[], &[("auth.issuer", issuer)]).unwrap_err();
        assert!(error.starts_with("auth.issuer is not a URL with https://"), "{error}");
    }
    for url in ["ftp://x/y", "http://accounts.example/keys", "http://localhost.evil/keys"] {
        let error = load(&keyless, &[], &[("auth.jwks_url", url)]).unwrap_err();
        assert!(error.starts_with("auth.jwks_url must begin with https://;"), "{error}");
    }
    for url in ["https://accounts.example/keys", "http://127.0.0.1:80/keys", "http://[::1]/k"] {
        load(&keyless, &[], &[("auth.jwks_url", url)]).unwrap();
    }

    let open = ("auth.mode", "open");
    assert_eq!(load(&bare, &[], &[open]).unwrap().auth, Auth::Open);
    let tls = ["tls.certificate", "tls.key", "tls.ca"];
    let tls = tls.map(|key| (key, "x.pem"));
    for key in ["listen.public", "listen.admin"] {
        let reachable = [&tls[..], &[(key, "0.0.0.0:8080")]].concat();
        assert!(load(FILE, &[], &reachable).is_ok(), "with tokens");
        let error = load(&bare, &[], &[&reachable[..], &[open]].concat()).unwrap_err();
        assert!(
            error.starts_with("auth.mode is open, which is allowed on loopback only"),
            "{error}"
        );
    }
}

#[test]
fn a_backend_key_needs_no_issuer_and_is_not_shown_if_it_is_given_for_its_hash() {
    let without_issuer = FILE.replace("issuer", "# ");
    let with_keys = |keys: &str| load(&without_issuer, &[("ONCEKEY_AUTH_BACKEND_KEYS", keys)], &[]);

    let hash = "aB".repeat(32);
    for keys in [&hash, &format!("[{hash:?}]")] {
        let config = with_keys(keys).unwrap();
        assert_eq!(config.auth, Auth::BackendsOnly);
        assert_eq!(config.backend_keys, [hash.parse().unwrap()]);
    }

    let error = with_keys(&format!("['{hash}:fetch', '{hash}']")).unwrap_err();
    assert!(error.contains("lists the key abababab twice"), "{error}");
    assert!(with_keys("[]").unwrap_err().starts_with("authentication is not configured"));

    for keys in ["secret", "[secret]", "['secret']", "", "abab"] {
        let error = with_keys(keys).unwrap_err();
        assert!(error.starts_with("auth.backend_keys must list the SHA-256"), "{error}");
        assert!(!error.contains("secret"), "{error}");
    }
}

#[test]
fn origins_are_written_as_browsers_send_them() {
    let read = |origin: &str| {
        let config = load(FILE, &[], &[("http.allowed_origins", &format!("[{origin:?}]"))]);
        config.map(|config| config.allowed_origins.concat())
    };
    for origin in ["*", "http://localhost:5173", "http://[::1]:443", "capacitor://localhost"] {
        assert_eq!(read(origin).as_deref(), Ok(origin));
    }
    assert_eq!(read("HTTPS://App.Example:443/").as_deref(), Ok("https://app.example"));
    for origin in ["", "null", "app.example", "https://app.example/chat", "https://*.example"] {
        assert!(read(origin).unwrap_err().starts_with("http.allowed_origins has"), "{origin}");
    }
}

#[test]
fn every_listener_beyond_loopback_needs_its_certificate() {
    let keys = "tls.certificate, tls.key and tls.ca";
    for (listener, address) in [
        ("listen.public", "0.0.0.0:8080"),
        ("listen.public", "[::]:8080"),
        ("listen.admin", "10.0.0.1:9080"),
        ("listen.peer", "10.0.0.1:7080"),
    ] {
        let error = load(FILE, &[], &[(listener, address)]).unwrap_err();
        assert!(error.starts_with(&format!("{listener} is {address}, ")), "{error}");
        assert!(error.contains(keys), "{error}");
        let files = keys.split([',', ' ']).filter(|word| word.starts_with("tls."));
        let mut flags: Vec<_> = files.map(|key| (key, "x.pem")).collect();
        flags.push((listener, address));
        load(FILE, &[], &flags).unwrap();
    }
    for address in ["127.8.8.8:8080", "[::1]:8080", "[::ffff:127.0.0.1]:8080"] {
        load(FILE, &[], &[("listen.public", address)]).unwrap();
    }
}

#[test]
fn a_certificate_without_its_key_is_refused() {
    for (given, missing) in [
        ("tls.certificate", "tls.key"),
        ("tls.key", "tls.certificate"),
        ("tls.public_key", "tls.public_certificate"),
        ("tls.ca", "tls.certificate"),
        ("tls.crl", "tls.certificate"),
    ] {
        let error = load(FILE, &[], &[(given, "x.pem")]).unwrap_err();
        assert_eq!(error, format!("{given} is set without {missing} (flag)"));
    }
    let peer = ["tls.certificate", "tls.key", "tls.ca"].map(|key| (key, "x.pem"));
    let error = load(FILE, &[], &[&peer[..], &[("cluster.name", "a..b")]].concat()).unwrap_err();
    assert!(error.starts_with("cluster.name cannot be part of a DNS name"), "{error}");
}

/// Regenerate the file with `UPDATE_EXPECT=1 cargo test -p oncekey-server --lib is_current`.
#[test]
fn the_example_in_deploy_is_current() {
    expect_test::expect_file!["../../../../deploy/node.toml"].assert_eq(&example());
}

#[test]
fn the_files_in_deploy_are_valid() {
    let env = [
        ("ONCEKEY_NODE_ID", "2"),
        ("ONCEKEY_NODE_DATA_DIR", "/var/lib/oncekey"),
        ("ONCEKEY_ADVERTISE_PEER", "node-2:7080"),
        ("ONCEKEY_ADVERTISE_PUBLIC", "node-2:8080"),
        ("ONCEKEY_AUTH_ISSUER", "https://accounts.example"),
        ("ONCEKEY_AUTH_AUDIENCE", "oncekey"),
        ("ONCEKEY_AUTH_JWKS_FILE", "jwks.json"),
    ];
    // With its defaults as values, the example changes nothing.
    let is_default =
        |line: &str| line.split_once(" = ").is_some_and(|(name, _)| !name.contains(' '));
    let example = example();
    let lines = example.lines().map(|line| match line.strip_prefix("# ") {
        Some(key) if is_default(key) => format!("{key}\n"),
        _ => format!("{line}\n"),
    });
    let file: String = lines.collect();
    assert!(file.contains("\nsampled_per_million = 0\n"), "{file}");
    let mut explicit = load(&file, &env, &[]).unwrap();
    let default = load("", &env, &[]).unwrap();
    let differs = |key: &String, value: &mut String| *value != shared::DEFAULTS[key.as_str()];
    explicit.node.shared_settings.retain(differs);
    assert_eq!(format!("{explicit:?}"), format!("{default:?}"));

    let compose = load(include_str!("../../../../deploy/compose/node.toml"), &env, &[]).unwrap();
    assert_eq!((compose.node.node, compose.node.join.len()), (NodeId(2), 3));
}
