//! Follows `docs/operate/production.md`: a shell runs its commands, and then two devices use the cluster.
//!
//! Each machine is a folder that has only the files which the page copies there. The test changes nothing but host
//! names, ports and the folder for data. Hosts become different loopback addresses, so that a certificate must name
//! the right one.

use std::{collections::BTreeMap, env, fs, path::PathBuf, process::Command, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use axum::{Router, routing::get};
use oncekey_admin::{
    http::Http,
    issuer::{Claims, Issuer},
};
use oncekey_api::{path, user::User};
use oncekey_client::{
    http::{Tls, Token},
    internal::Connector,
};
use oncekey_local::{
    Process, binary, log_tail,
    ports::Port,
    wait::{self, Seen},
};
use rustix::process::Signal;
use serde_json::json;
use tempfile::TempDir;
use tokio::{net::TcpListener, time::timeout};

use crate::support::{LIMIT, file};

const OPERATOR: &str = "operator";
const WITNESS: &str = "witness.example.net";
const NODES: [&str; 3] = ["node-1.example.org", "node-2.example.org", "node-3.example.org"];
/// The hosts of the page, and their addresses here. The name of the log leads to node 2.
const HOSTS: [(&str, &str); 6] = [
    (NODES[0], "127.0.1.1"),
    (NODES[1], "127.0.1.2"),
    (NODES[2], "127.0.1.3"),
    ("node-$id.example.org", "127.0.1.$id"),
    ("keys.example.org", "127.0.1.4"),
    (WITNESS, "127.0.1.5"),
];
/// The page promises that it takes no more commands.
const COMMANDS_MAX: usize = 11;
/// The nodes publish the log every ten seconds, and a busy machine may need several rounds.
const LOG_LIMIT: Duration = Duration::from_secs(120);

/// The code blocks of the page, and the lists of files that it tells the reader to copy.
struct Page {
    create_keys: String,
    node_toml: String,
    write_policy: String,
    start_witness: String,
    policy_lines: String,
    start_node: String,
    form_cluster: String,
    witness_files: Vec<String>,
    node_files: Vec<String>,
}

impl Page {
    fn read() -> Result<Self> {
        let text = fs::read_to_string(file("docs/operate/production.md"))?;
        let mut blocks = text.split("```").skip(1).step_by(2);
        let mut block = || {
            let block = blocks.next().and_then(|block| block.split_once('\n'));
            block.map(|(_language, code)| code.to_owned()).context("the page lacks a code block")
        };
        let mut copies = text.split("\nCopy ").skip(1);
        let mut files = || {
            let (list, _) = copies.next()?.split_once(" to ")?;
            Some(list.split('`').skip(1).step_by(2).map(str::to_owned).collect())
        };
        let page = Self {
            create_keys: block()?,
            node_toml: block()?,
            write_policy: block()?,
            start_witness: block()?,
            policy_lines: block()?,
            start_node: block()?,
            form_cluster: block()?,
            witness_files: files().context("the page copies nothing to the witness")?,
            node_files: files().context("the page copies nothing to the nodes")?,
        };
        ensure!(blocks.next().is_none(), "the page has a code block that this test does not run");
        let lines = text.split("```sh").skip(1).filter_map(|rest| rest.split("```").next());
        let is_command = |line: &&str| !line.is_empty() && !line.starts_with([' ', '#']);
        let commands = lines.flat_map(str::lines).filter(is_command);
        let count = commands.filter(|line| !line.starts_with("export ")).count();
        ensure!(count <= COMMANDS_MAX, "the page has {count} commands");
        Ok(page)
    }

    /// The commands of step 4, except those that have one of `words`.
    fn form_cluster_without(&self, words: &[&str]) -> String {
        let is_wanted = |line: &&str| !words.iter().any(|word| line.contains(word));
        self.form_cluster.lines().filter(is_wanted).collect::<Vec<_>>().join("\n")
    }

    /// The configuration of node `id`, with the values from the comments.
    fn node_toml(&self, id: usize) -> Result<String> {
        let mut lines = Vec::new();
        for line in self.node_toml.lines() {
            match (line.split_once(" = "), line.split_once(" # ")) {
                (Some((key, _)), Some((_, values))) if id > 1 => {
                    let value = values.split(", ").nth(id - 2).context("a value is missing")?;
                    lines.push(format!("{key} = {value}"));
                }
                _ => lines.push(line.to_owned()),
            }
        }
        Ok(lines.join("\n"))
    }
}

/// The machines of the page, and the account system.
struct Site {
    dir: TempDir,
    /// The port that stands in for each port of a host.
    ports: BTreeMap<(&'static str, u16), Port>,
    issuer: Issuer,
    issuer_url: String,
    /// The search path of the shells, which begins with the folder of the program.
    path: String,
}

impl Site {
    async fn new() -> Result<Self> {
        let dir = tempfile::tempdir()?;
        for machine in [OPERATOR, WITNESS, "bin"].into_iter().chain(NODES) {
            fs::create_dir(dir.path().join(machine))?;
        }
        let bin = dir.path().join("bin");
        std::os::unix::fs::symlink(binary::find()?.canonicalize()?, bin.join("oncekey"))?;
        let path = format!("{}:{}", bin.display(), env::var("PATH")?);
        let mut ports = BTreeMap::from([((WITNESS, 7380), Port::any()?)]);
        for host in NODES {
            for port in [7080, 8080, 9080] {
                ports.insert((host, port), Port::any()?);
            }
        }
        let issuer = Issuer::create(&dir.path().join("issuer"))?;
        let issuer_url = serve_keys(&issuer).await?;
        Ok(Self { dir, ports, issuer, issuer_url, path })
    }

    fn file(&self, machine: &str, name: &str) -> PathBuf {
        self.dir.path().join(machine).join(name)
    }

    fn copy(&self, name: &str, machine: &str) -> Result<()> {
        let copied = fs::copy(self.file(OPERATOR, name), self.file(machine, name));
        copied.map(drop).with_context(|| format!("cannot copy {name} to {machine}"))
    }

    fn token(&self, claims: Claims) -> String {
        self.issuer.token(&Claims { issuer: self.issuer_url.clone(), ..claims })
    }

    /// Puts the addresses of this test into `text`, which is for `machine`.
    fn localize(&self, machine: &str, text: &str) -> String {
        let mut text = text.replace("https://accounts.example.org", &self.issuer_url);
        text = text.replace("/var/lib/oncekey", "data");
        for ((host, written), port) in &self.ports {
            let mut names = vec![*host];
            names.extend((*host == machine).then_some("0.0.0.0"));
            names.extend((*host == NODES[1]).then_some("keys.example.org"));
            for name in names {
                let address = format!("{name}:{}", port.address().port());
                text = text.replace(&format!("{name}:{written}"), &address);
            }
        }
        HOSTS.iter().fold(text, |text, (host, address)| text.replace(host, address))
    }

    fn shell(&self, machine: &str, script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-eu", "-c", &self.localize(machine, script)]);
        command.current_dir(self.file(machine, "")).env_clear().env("PATH", &self.path);
        command
    }

    /// Runs `script` on the operator's machine, and returns its output.
    async fn run(&self, script: &str) -> Result<String> {
        let mut command = tokio::process::Command::from(self.shell(OPERATOR, script));
        let output = timeout(2 * LIMIT, command.kill_on_drop(true).output()).await??;
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(output.status.success(), "{script}\nfailed:\n{text}");
        Ok(text)
    }

    /// Starts `script`, whose last command is a server, and waits until that listens on `port`.
    async fn start(&self, machine: &'static str, script: &str, port: u16) -> Result<Process> {
        // The server replaces the shell, so that it ends with the test.
        let last = script.rfind("oncekey ").context("the block has no command")?;
        let script = format!("{}exec {}", &script[..last], &script[last..]);
        let log = self.file(machine, "log");
        let mut process = Process::spawn(self.shell(machine, &script), &log)?;
        let address = self.ports[&(machine, port)].address();
        wait::until(LIMIT, &format!("{machine} to listen"), async || {
            if let Some(status) = process.ended()? {
                bail!("{machine} ended with {status}:\n{}", log_tail(&log, 30)?);
            }
            let connection = tokio::net::TcpStream::connect(address).await;
            Ok(Seen::when(connection.is_ok(), String::new))
        })
        .await?;
        Ok(process)
    }

    /// Runs a command of `oncekey device` for `user`, with what the page gives to an application.
    async fn device(&self, user: &str, command: &str) -> Result<String> {
        let token = self.token(Claims::new(user));
        let endpoints = "https://keys.example.org:8080";
        self.run(&format!(
            "export ONCEKEY_ENDPOINTS={endpoints} ONCEKEY_CA=ca.pem ONCEKEY_TLOG_POLICY=policy
             export ONCEKEY_OPERATOR_KEY=\"$(cat operator.pub)\"
             export ONCEKEY_HOME={user} ONCEKEY_PASSPHRASE=secret ONCEKEY_TOKEN={token}
             oncekey device {command}"
        ))
        .await
    }

    /// Waits until node 3 proves the device list of `user` with a cosigned log.
    async fn wait_published(&self, user: &str) -> Result<()> {
        let tls = Tls::from_pem(&fs::read(self.file(OPERATOR, "ca.pem"))?)?;
        let token: Token = self.token(Claims::new(user)).parse()?;
        let http = Http::default().with_connector(Connector::with_tls(tls));
        let http = http.authorized(Some(token.bearer()?));
        let url = format!("https://{}:8080{}", NODES[2], path::user(&user.parse()?));
        let url = self.localize(OPERATOR, &url);
        wait::until(LOG_LIMIT, &format!("{user} in the log"), async || {
            let reply = http.request(hyper::Method::GET, &url).await?;
            let proof = reply.parse::<User>().ok().and_then(|user| user.tlog);
            Ok(Seen::when(proof.is_some_and(|proof| proof.list().is_some()), || reply.text()))
        })
        .await
    }
}

/// Publishes the keys of `issuer` as an OpenID provider does, and returns its URL.
async fn serve_keys(issuer: &Issuer) -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}", listener.local_addr()?);
    let configuration = json!({ "issuer": url, "jwks_uri": format!("{url}/keys") }).to_string();
    let router = Router::new()
        .route("/.well-known/openid-configuration", get(configuration))
        .route("/keys", get(issuer.key_set().to_string()));
    tokio::spawn(axum::serve(listener, router).into_future());
    Ok(url)
}

/// Takes steps 1 and 2 of the page, and returns the witness.
async fn prepare(site: &Site, page: &Page) -> Result<Process> {
    fs::write(site.file(OPERATOR, "operator.jwt"), site.token(Claims::operator()))?;
    site.run(&page.create_keys).await?;
    fs::write(site.file(OPERATOR, "node.toml"), site.localize(OPERATOR, &page.node_toml))?;
    site.run(&page.write_policy).await?;

    for name in &page.witness_files {
        site.copy(name, WITNESS)?;
    }
    let witness = site.start(WITNESS, &page.start_witness, 7380).await?;
    let key = wait::until(LIMIT, "the key of the witness", async || {
        let log = fs::read_to_string(site.file(WITNESS, "log"))?;
        let key = log.split_once('\n').map(|(first_line, _)| first_line.to_owned());
        Ok(key.context("it has printed nothing").into())
    })
    .await?;
    let policy = site.file(OPERATOR, "policy");
    let lines = site.localize(OPERATOR, &page.policy_lines).replace("KEY", &key);
    fs::write(&policy, fs::read_to_string(&policy)? + &lines)?;
    Ok(witness)
}

/// Takes step 3 of the page.
async fn start_nodes(site: &Site, page: &Page) -> Result<Vec<Process>> {
    let mut nodes = Vec::new();
    for (id, machine) in (1..).zip(NODES) {
        for name in &page.node_files {
            site.copy(&name.replace('N', &id.to_string()), machine)?;
        }
        fs::write(site.file(machine, "node.toml"), site.localize(machine, &page.node_toml(id)?))?;
        nodes.push(site.start(machine, &page.start_node, 9080).await?);
        // A node opens its ports before it has started.
        let health = format!("cd ../node-{id}.*; oncekey health --config node.toml --live");
        wait::until(LIMIT, "the node to start", async || Ok(site.run(&health).await.into()))
            .await?;
    }
    Ok(nodes)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs openssl"]
async fn the_page_leads_to_a_cluster_that_survives_the_loss_of_a_region() -> Result<()> {
    let page = Page::read()?;
    let site = Site::new().await?;
    let _witness = prepare(&site, &page).await?;
    let nodes = start_nodes(&site, &page).await?;
    site.run(&page.form_cluster_without(&["status"])).await?;
    // The status fails while there is an alarm, and a busy machine may cause one for a moment.
    let status = page.form_cluster_without(&["init", "backup --to"]);
    let formed =
        wait::until(LIMIT, "no alarm", async || Ok(site.run(&status).await.into())).await?;
    for region in ["us", "eu", "asia"] {
        ensure!(formed.split_whitespace().any(|word| word == region), "no {region}:\n{formed}");
    }

    nodes[0].signal(Signal::KILL)?;
    for user in ["alice", "bob"] {
        site.device(user, &format!("new --user {user} --preset security-first")).await?;
        site.device(user, "sync").await?;
    }
    for user in ["alice", "bob"] {
        site.wait_published(user).await?;
    }
    // With this preset, a device writes only to users whose keys the cosigned log proves.
    site.device("alice", "send bob hello").await?;
    let inbox = site.device("bob", "inbox").await?;
    ensure!(inbox.contains("hello"), "{inbox}");

    let taken = site.run(&page.form_cluster_without(&["init", "status"])).await?;
    ensure!(taken.contains("2 users with 2 devices"), "{taken}");
    Ok(())
}
