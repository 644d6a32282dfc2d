//! Files as people and their tools really save them.

use std::{fs, process::Command};

use tempfile::{TempDir, tempdir};

use crate::text;

const SETTINGS: &str = r#"
node = { id = 1, data_dir = "data" }
auth = { issuer = "oncekey-dev", audience = "oncekey", jwks_file = "jwks.json" }
tls = { certificate = "node-1.pem", key = "node-1-key.pem", ca = "ca.pem", crl = "crl.pem" }
tlog = { name = "keys.example.org", key_file = "tlog.key" }
"#;
const CHECK: &str = "config check node.toml";

/// A folder in which commands run.
struct Folder(TempDir);

impl Folder {
    fn empty() -> Self {
        Self(tempdir().expect("a folder"))
    }

    /// A folder with all files of a node and its operator.
    fn of_a_node() -> Self {
        let folder = Self::empty();
        for command in ["certs ca", "certs node --id 1", "certs operator", "token key"] {
            folder.run(&format!("{command} --dir ."), 0);
        }
        folder.save("operator.pub", folder.run("backup key --out operator.jwk", 0));
        folder.save("tlog.key", format!("{}\n", "5a".repeat(32)));
        folder.save("node.toml", SETTINGS);
        folder
    }

    fn save(&self, name: &str, content: impl AsRef<[u8]>) {
        fs::write(self.0.path().join(name), content).expect("the folder is ours");
    }

    fn load(&self, name: &str) -> String {
        fs::read_to_string(self.0.path().join(name)).expect("the file is there")
    }

    /// Runs `oncekey` with the words of `line`, which must exit with `code`, and returns its
    /// output.
    fn run(&self, line: &str, code: i32) -> String {
        let (found, text) = self.attempt(env!("CARGO_BIN_EXE_oncekey"), line.split(' '));
        assert_eq!(found, Some(code), "{line}: {text}");
        text
    }

    fn shell(&self, script: &str) {
        let (code, text) = self.attempt("sh", ["-ec", script]);
        assert_eq!(code, Some(0), "{script}: {text}");
    }

    fn attempt<'a>(
        &self,
        program: &str,
        arguments: impl IntoIterator<Item = &'a str>,
    ) -> (Option<i32>, String) {
        let output = Command::new(program).args(arguments).current_dir(&self.0).output();
        let output = output.expect("the program runs");
        (output.status.code(), text(&output))
    }
}

fn member<'a>(jwk: &'a str, name: &str) -> &'a str {
    jwk.split('"').skip_while(|word| *word != name).nth(2).expect("the key has that member")
}

#[test]
fn the_public_key_of_an_operator_key_can_be_printed_again() {
    let folder = Folder::empty();
    let create = "backup key --out operator.jwk";
    let public = folder.run(create, 0);
    let jwk = folder.load("operator.jwk");
    assert_eq!(member(&jwk, "x"), public.trim());

    let oncekey = env!("CARGO_BIN_EXE_oncekey");
    folder.shell(&format!("if '{oncekey}' {create} > operator.pub; then exit 1; fi"));
    assert_eq!((folder.load("operator.pub"), folder.load("operator.jwk")), (public, jwk));
}

#[test]
fn files_from_windows_and_from_vaults_read_like_clean_ones() {
    let folder = Folder::of_a_node();
    let entries = fs::read_dir(&folder.0).expect("the folder is ours").flatten();
    let names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
    let files = Vec::from_iter(names.map(|name| (folder.load(&name), name)));

    let verify = "backup verify . --operator-key operator.pub";
    let commands = [(CHECK, 0), ("config tlog node.toml", 0), (verify, 1)];
    // A second after its creation, a certificate has a whole day less left.
    let outputs = || commands.map(|(line, code)| folder.run(line, code).replace("365 d", "364 d"));
    let clean = outputs();

    let forms: [fn(&str) -> Vec<u8>; 3] = [
        |text| format!("\u{feff}{}", text.replace('\n', "\r\n")).into(),
        |text| format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
        |text| text.trim_end().into(),
    ];
    for (form, id) in forms.into_iter().zip(2..) {
        for (text, name) in &files {
            folder.save(name, form(text));
        }
        assert_eq!(outputs(), clean, "form {id}");
        folder.run(&format!("certs node --dir . --id {id}"), 0);
        folder.run("certs revoke --dir . operator.pem", 0);
        folder.run("token mint --key issuer.jwk --user alice", 0);
    }
}

#[test]
fn no_error_quotes_a_secret_that_is_in_the_wrong_place() {
    let folder = Folder::of_a_node();
    let jwk = folder.load("operator.jwk");
    let secret = member(&jwk, "d");
    let pem = format!("-----BEGIN PRIVATE KEY----- {secret} -----END PRIVATE KEY-----");
    folder.save("flat.pem", &pem);
    folder.save("quoted.jwk", format!("{jwk:?}"));
    folder.save("policy", format!("log {secret}"));

    let setting = |key: &str, value: &str| format!("{CHECK} --set {key}={value}");
    for line in [
        "config check operator.jwk".to_owned(),
        setting("tls.certificate", "flat.pem"),
        setting("tls.ca", "flat.pem"),
        setting("tls.key", secret),
        setting("tlog.key_file", secret),
        setting("tlog.policy_file", "policy"),
        setting("auth.allowed_hosts", secret),
        "cluster status --ca flat.pem".to_owned(),
        "cluster status --certificate flat.pem".to_owned(),
        "backup verify . --key quoted.jwk".to_owned(),
        format!("backup verify . --key {jwk}"),
        format!("backup verify . --operator-key {jwk}"),
        format!("backup verify s3://a:{secret}@b --key operator.jwk"),
        format!("cluster status --admin https://a:{secret}@b/c"),
        format!("cluster status --certificate -----BEGIN\n{secret}"),
        format!("{CHECK} --set {secret}"),
        format!("user show bob --token-file={secret}"),
    ] {
        let (code, text) = folder.attempt(env!("CARGO_BIN_EXE_oncekey"), line.split(' '));
        let in_decimal = format!("{:?}", &secret.as_bytes()[..4]);
        assert!(matches!(code, Some(1 | 2)), "{line}: {text}");
        assert!(
            !text.contains(secret) && !text.contains(in_decimal.trim_matches(['[', ']'])),
            "{text}"
        );
    }
}

#[test]
fn an_endless_file_is_refused() {
    let folder = Folder::of_a_node();
    folder.save("long.toml", "a.a.a = 1\n".repeat(30_000));
    for (line, code, cause) in [
        ("config check long.toml", 2, "limit of 256 KiB"),
        ("config check /dev/zero", 2, "limit of 2 MiB"),
        ("config check node.toml --set auth.jwks_file=/dev/zero", 2, "limit of 2 MiB"),
        ("cluster status --ca /dev/zero", 1, "limit of 2 MiB"),
        ("import /dev/zero", 1, "not text"),
        ("restore --from . --key operator.jwk --erasures /dev/zero", 1, "not text"),
    ] {
        let text = folder.run(line, code);
        assert!(text.contains(cause), "{line}: {text}");
    }
}

#[test]
fn a_node_asks_to_be_restarted_if_a_file_may_still_come() {
    let folder = Folder::of_a_node();
    folder.save("empty", "");
    for (setting, code) in [
        ("tls.certificate=late.pem", 1),
        ("tls.key=empty", 1),
        ("tls.key=ca-key.pem", 1),
        ("tlog.key_file=late.key", 1),
        ("node.id=2", 2),
        ("listen.admin=127.0.0.1:8080", 2),
    ] {
        folder.run(&format!("serve --config node.toml --set {setting}"), code);
    }
}

#[test]
fn a_ca_whose_files_were_joined_for_a_rotation_issues_and_revokes() {
    let folder = Folder::of_a_node();
    folder.run("certs revoke --dir . operator.pem", 0);
    folder.run("certs ca --dir new", 0);
    // Other tools create a CA without a list.
    folder.shell("rm new/crl.pem");
    assert!(folder.run("certs revoke --dir new node-1.pem", 1).contains("`oncekey certs ca`"));
    folder.run("certs ca --dir new", 0);
    let old_list = folder.load("crl.pem");
    for name in ["ca.pem", "crl.pem"] {
        let new = format!("new/{name}");
        folder.save(&new, folder.load(name).trim_end().to_owned() + &folder.load(&new));
    }

    let check = |id: u8| {
        folder.run(&format!("certs node --dir new --id {id}"), 0);
        format!(
            "{CHECK} --set node.id={id} --set tls.certificate=new/node-{id}.pem --set \
             tls.key=new/node-{id}-key.pem --set tls.ca=new/ca.pem --set tls.crl=new/crl.pem"
        )
    };
    let [kept, first, second] = [2, 3, 4].map(check);
    folder.save("two.pem", folder.load("new/node-3.pem") + &folder.load("new/node-4.pem"));
    folder.run("certs revoke --dir new two.pem", 0);

    folder.run(&kept, 0);
    assert!(folder.run(&first, 2).contains("is revoked"));
    assert!(folder.run(&second, 2).contains("is revoked"));
    assert!(folder.load("new/crl.pem").contains(&old_list));
}

#[test]
#[ignore = "needs openssl"]
fn what_openssl_writes_works_or_is_refused_with_its_cause() {
    let folder = Folder::empty();
    folder.shell(
        "openssl ecparam -name prime256v1 -genkey -out ca-key.pem
         openssl req -x509 -key ca-key.pem -subj /O=Example/CN=CA -days 9 -text -out ca.pem
         : > index
         printf '[ca]\\ndefault_ca=it\\n[it]\\ndatabase=index\\ndefault_md=sha256\\n' > ca.cnf
         list='openssl ca -config ca.cnf -cert ca.pem -keyfile ca-key.pem -gencrl -crldays 9'
         $list -out old.pem
         echo 10 > number; echo crlnumber=number >> ca.cnf
         $list -out crl.pem
         cat /etc/ssl/certs/ca-certificates.crt ca.pem > bundle.pem
         openssl x509 -in ca.pem -outform der -out ca.der",
    );
    for command in ["node --id 1", "operator", "revoke operator.pem"] {
        folder.run(&format!("certs {command} --dir ."), 0);
    }
    folder.shell(
        "openssl verify -CAfile ca.pem -CRLfile crl.pem -crl_check node-1.pem
         openssl verify -CAfile ca.pem -CRLfile crl.pem -crl_check operator.pem 2>&1 | grep revoked
         openssl pkey -in node-1-key.pem -aes256 -passout pass:hush -out locked.pem
         openssl ec -in node-1-key.pem -aes256 -passout pass:hush -out legacy.pem
         openssl ec -in node-1-key.pem -out sec1.pem
         openssl pkcs12 -export -in node-1.pem -inkey node-1-key.pem -passout pass: |
           openssl pkcs12 -passin pass: -nodes -out unpacked.pem",
    );

    folder.save("node.toml", SETTINGS);
    folder.save("tlog.key", "5a".repeat(32));
    folder.run("token key --dir .", 0);
    for (setting, code, says) in [
        ("tls.ca=bundle.pem", 0, "with TLS"),
        ("tls.key=sec1.pem", 0, "with TLS"),
        ("tls.key=unpacked.pem", 0, "with TLS"),
        ("tls.key=locked.pem", 2, "encrypted"),
        ("tls.key=legacy.pem", 2, "encrypted"),
        ("tls.crl=old.pem", 2, "version 1"),
        ("tls.ca=ca.der", 2, "DER"),
    ] {
        let text = folder.run(&format!("{CHECK} --set {setting}"), code);
        assert!(text.contains(says), "{setting}: {text}");
    }
}

#[test]
#[ignore = "slow"]
fn a_byte_order_mark_is_no_part_of_a_passphrase_and_a_store_that_has_one_opens() {
    let folder = Folder::empty();
    folder.save("plain", "hush");
    folder.save("wrong", "hash");
    folder.save("marked", "\u{feff}hush\r\n");
    // Only one mark is removed, so this locks the store as release 0.1.0 did with `marked`.
    folder.save("twice", "\u{feff}\u{feff}hush");

    for (home, locked_with) in [("new", "marked"), ("old", "twice")] {
        let device = |file: &str| format!("device --home {home} --passphrase-file {file}");
        let created = folder.run(&format!("{} new --user a\nb\u{202e}", device(locked_with)), 0);
        assert!(created.starts_with(r"created a\nb\u{202e}/1"), "{created}");
        for (file, code) in [("plain", 0), ("marked", 0), ("wrong", 1)] {
            folder.run(&format!("{} trust", device(file)), code);
        }
    }
}
