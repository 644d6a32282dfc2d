//! The command line: what it says and how it ends.

#![expect(clippy::expect_used, reason = "a test may fail where it finds out")]

mod files;

use std::{
    fs,
    io::Write as _,
    net::TcpListener,
    os::{
        fd::OwnedFd,
        unix::{fs::PermissionsExt as _, net::UnixStream},
    },
    process::{Command, Output, Stdio},
};

use tempfile::{TempDir, tempdir};

const NODE: &str = "[node]\nid = 1\ndata_dir = \"{dir}/data\"\n";

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

/// Runs a command that must exit with `code`, and returns its output.
fn run(arguments: &[&str], code: i32) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_oncekey"))
        .args(arguments)
        .env_remove("RUST_LOG")
        .stdin(Stdio::null())
        .output()
        .expect("the binary runs");
    let text = text(&output);
    assert_eq!(output.status.code(), Some(code), "{arguments:?}: {text}");
    text
}

/// A folder with the configuration `text`, which may name the folder as `{dir}`.
fn configuration(text: &str) -> (TempDir, String) {
    let dir = tempdir().expect("a folder");
    let file = dir.path().join("node.toml");
    let text = text.replace("{dir}", &dir.path().display().to_string());
    fs::write(&file, text).expect("the folder is ours");
    (dir, file.display().to_string())
}

#[test]
fn commands_say_what_is_wrong_and_end_with_their_code() {
    let plan = ["device", "plan", "--taken", "70", "--over-days", "7"];
    for (arguments, code, says) in [
        (&[][..], 2, "Usage"),
        (&["fly"], 2, "fly"),
        (&["config"], 0, "[cluster]"),
        (&["completions", "bash"], 0, "oncekey"),
        (&["serve", "--config", "/nowhere/node.toml"], 2, "/nowhere/node.toml"),
        (&["cluster", "split", "--help"], 0, "Splits are permanent"),
        (&["cluster", "split", "--shards", "0"], 2, "0 is not in 1..=256"),
        (&["cluster", "split", "--shards", "257"], 2, "257 is not in 1..=256"),
        (
            &["config", "check", "/dev/null", "--set", "cluster.shards=4"],
            2,
            "shards is not a setting",
        ),
        (&plan, 0, "watermark 192"),
        (&[&plan[..], &["--json"]].concat(), 0, "\"watermark\":192"),
        (&plan[..4], 2, "--over-days"),
    ] {
        let text = run(arguments, code);
        assert!(text.contains(says), "{arguments:?}: {text}");
    }
    if cfg!(target_os = "linux") {
        let text = run(&["serve", "--parent", "1", "--config", "/nowhere/node.toml"], 1);
        assert!(text.contains("the parent 1 is gone"), "{text}");
    }
}

#[test]
fn help_lists_the_commands_but_no_secret_or_internal_option() {
    let help = run(&["--help"], 0);
    let device = run(&["device", "--help"], 0);
    assert!(!device.contains("--passphrase <"), "a passphrase is no argument\n{device}");
    for command in ["serve", "dev", "demo", "device", "token", "backup", "restore", "completions"] {
        assert!(help.contains(command), "no {command} in\n{help}");
        let help = run(&[command, "--help"], 0);
        assert!(!help.contains("--parent"), "{command} shows what is not for people");
    }
}

#[test]
#[ignore = "needs setsid"]
fn without_a_passphrase_and_a_terminal_no_device_is_created() {
    let home = tempdir().expect("a folder");
    let home = home.path().join("home").display().to_string();
    // In a session of its own there is no terminal to ask on.
    let mut command = Command::new("setsid");
    command.args(["--wait", env!("CARGO_BIN_EXE_oncekey"), "device", "--home", &home]);
    let command = command.args(["new", "--user", "alice"]).env_remove("ONCEKEY_PASSPHRASE");
    let output = command.stdin(Stdio::null()).output().expect("no setsid; run `cargo xtask setup`");
    assert_eq!(output.status.code(), Some(2), "{}", text(&output));
    assert!(text(&output).contains("ONCEKEY_PASSPHRASE is not set"), "{}", text(&output));
}

#[test]
fn an_unknown_key_is_reported_in_one_line_with_its_file() {
    let (_dir, file) = configuration(&format!("{NODE}colour = 3\n[auth]\nmode = \"open\"\n"));
    let error = run(&["serve", "--config", &file], 2);
    let wanted =
        format!("error: node.colour is not a setting; `oncekey config` lists them ({file})");
    assert_eq!(error.trim_end(), wanted);
}

#[test]
fn an_admin_url_without_a_scheme_is_a_usage_error() {
    let error = run(&["cluster", "status", "--admin", "127.0.0.1:9080"], 2);
    assert!(error.contains("must begin with http:// or https://"), "{error}");
}

#[test]
#[ignore = "slow"]
fn a_command_says_why_it_retries_before_it_gives_up() {
    // Nothing can listen on port 0.
    let show = ["user", "show", "bob", "--admin", "http://127.0.0.1:0", "--timeout-s", "5"];
    let text = run(&show, 1);
    let warnings = Vec::from_iter(text.lines().filter(|line| line.contains("the request yet")));
    assert!(matches!(warnings[..], [line] if line.contains("http://127.0.0.1:0: ")), "{text}");
}

#[test]
fn a_node_without_authentication_does_not_start() {
    let (dir, file) = configuration(NODE);
    let error = run(&["serve", "--config", &file], 2);
    assert!(error.contains("authentication is not configured"), "{error}");
    assert!(!dir.path().join("data").exists(), "the data folder was made");
}

#[test]
fn a_configuration_is_checked_without_starting_the_node() {
    let (dir, file) = configuration(&format!("{NODE}[auth]\nmode = \"open\"\n"));
    let check = ["config", "check", &file, "--set", "log.filter=oncekey=info"];
    let text = run(&check, 0);
    assert!(text.contains("data is empty: the node waits for `oncekey cluster init`"), "{text}");
    let join = ["--set", "cluster.join=[\"nowhere.invalid:1\"]"];
    let text = run(&[&check[..], &join].concat(), 2);
    assert!(text.contains("nowhere.invalid:1 cannot be resolved"), "{text}");

    let taken = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = taken.local_addr().expect("an address").to_string();
    let set = format!("listen.public={address}");
    let error = run(&["serve", "--config", &file, "--set", &set], 1);
    assert!(error.contains(&address), "{error}");
    assert!(!dir.path().join("data").exists(), "the data folder was made");
}

#[test]
fn one_check_finds_the_faults_of_keys_and_of_what_they_refer_to() {
    let (dir, file) = configuration(&format!(
        r#"{NODE}colour = 3
        [advertise]
        public = "b.example:443"
        [cluster]
        join = ["nowhere.invalid:1"]
        [http]
        concurrency_max = 1
        [auth]
        issuer = "accounts"
        audience = "oncekey"
        jwks_file = "{{dir}}/no-jwks.json"
        [tls]
        certificate = "{{dir}}/node-2.pem"
        key = "{{dir}}/node-2-key.pem"
        ca = "{{dir}}/no-ca.pem"
        crl = "{{dir}}/no-crl.pem"
        [listen]
        public = "0.0.0.0:8080""#
    ));
    let dir = dir.path().display().to_string();
    run(&["certs", "ca", "--dir", &dir], 0);
    run(
        &["certs", "node", "--dir", &dir, "--id", "2", "--name", "*.a.example", "--name", "::1"],
        0,
    );
    let text = run(&["config", "check", &file], 2);
    for fault in [
        "node.colour is not a setting",
        "http.concurrency_max is 1",
        "is not valid for the advertised host b.example",
        "no-ca.pem: No such file",
        "no-crl.pem: No such file",
        "is that of node 2, this is node 1",
        "no-jwks.json",
        "nowhere.invalid:1 cannot be resolved",
        "has 8 problems",
    ] {
        assert!(text.contains(fault), "no {fault:?} in\n{text}");
    }
    for address in ["one.a.example:8080", "https://ONE.a.example:443", "[::1]:8080"] {
        let set = format!("advertise.public={address}");
        let text = run(&["config", "check", &file, "--set", &set], 2);
        assert!(text.contains("has 7 problems"), "{text}");
    }
}

#[test]
fn a_token_is_minted_with_a_key_that_is_made_once() {
    let dir = tempdir().expect("a folder");
    let issuer = dir.path().join("issuer").display().to_string();
    let make = ["token", "key", "--dir", &issuer];
    assert!(run(&make, 0).contains("jwks_file = "));
    run(&make, 1);
    let key = format!("{issuer}/issuer.jwk");
    let token = run(&["token", "mint", "--key", &key, "--user", "alice"], 0);
    assert_eq!(token.trim().split('.').count(), 3, "{token}");
}

#[test]
fn a_folder_of_somebody_else_is_not_used_for_a_cluster() {
    let (dir, _file) = configuration("");
    let error = run(&["dev", "--dir", &dir.path().display().to_string()], 1);
    assert!(error.contains("is not empty and has no cluster"), "{error}");
}

#[test]
fn certificates_are_created_with_their_configuration_and_never_replaced() {
    let folder = tempdir().expect("a folder");
    let dir = folder.path().join("certs");
    let place = ["--dir", &dir.display().to_string()];
    let certs = |arguments: &[&str], code| run(&[&["certs"][..], arguments, &place].concat(), code);
    let node = ["node", "--cluster", "Prod", "--id", "3"];
    let server = ["server", "--name", "a.example", "--name", "10.0.0.1", "--file-name", "public"];
    assert!(certs(&node, 1).contains("create a CA with `oncekey certs ca`"));
    for (arguments, says) in [
        (&["ca"][..], "Created a CA"),
        (&node, "node-3.prod.oncekey, valid until 20"),
        (&server, "a.example, 10.0.0.1, valid until 20"),
    ] {
        let text = certs(arguments, 0);
        assert!(text.contains(says) && (arguments == ["ca"] || text.contains("[tls]")), "{text}");
        let error = certs(arguments, 1);
        assert!(error.contains("already exists and will not be overwritten"), "{error}");
    }
    let mode = |file: &str| {
        let metadata = fs::metadata(dir.join(file)).expect("a file was written");
        metadata.permissions().mode() & 0o777
    };
    assert_eq!(mode(""), 0o700);
    certs(&["operator"], 0);
    certs(&["operator"], 1);
    assert_eq!(mode("operator.pem"), 0o600);
    for name in ["ca", "node-3", "public"] {
        assert_eq!(mode(&format!("{name}-key.pem")), 0o600);
        assert!(mode(&format!("{name}.pem")) & 0o444 != 0);
    }
    // A certificate that is left without its key is not given another one.
    let key = fs::read(dir.join("node-3-key.pem")).expect("a key was written");
    fs::remove_file(dir.join("node-3.pem")).expect("the folder is ours");
    certs(&node, 1);
    assert_eq!(fs::read(dir.join("node-3-key.pem")).expect("the key stays"), key);
}

#[test]
fn a_node_and_a_witness_can_end_while_nobody_reads_their_log() {
    let (_reader, mut log) = UnixStream::pair().expect("a socket");
    log.set_nonblocking(true).expect("a socket");
    while log.write(&[0; 1024]).is_ok() {}
    log.set_nonblocking(false).expect("a socket");

    let start = |arguments: &str| {
        let log = OwnedFd::from(log.try_clone().expect("a socket"));
        let mut command = Command::new(env!("CARGO_BIN_EXE_oncekey"));
        command.args(arguments.split(' ')).stderr(log).spawn().expect("the binary runs")
    };
    for mut child in ["serve", "witness --name a --dir /nowhere"].map(start) {
        assert_eq!(child.wait().expect("it has started").code(), Some(2));
    }
}
