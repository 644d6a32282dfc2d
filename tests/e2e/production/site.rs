//! The machines of the pages, their load balancer and their account system.
//!
//! Each machine is a folder that has only the files which a page copies there. Hosts become
//! different loopback addresses, so that a certificate must name the right one.

use std::{collections::BTreeMap, env, fs, net::SocketAddr, path::PathBuf, process::Command};

use anyhow::{Context, Result, bail, ensure};
use axum::{Router, routing::get};
use oncekey_admin::issuer::{Claims, Issuer};
use oncekey_local::{
    Process, binary, log_tail,
    ports::Port,
    wait::{self, Seen},
};
use rustix::process::Signal;
use serde_json::json;
use tempfile::TempDir;
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    time::timeout,
};

use crate::support::LIMIT;

const LOAD_BALANCER_IP: &str = "127.0.2.1";
const NODES_MAX: usize = 6;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Machine {
    Operator,
    Witness,
    /// The machine with this number in its host name.
    Node(usize),
}

impl Machine {
    fn host(self) -> String {
        match self {
            Self::Operator => "operator.example.org".to_owned(),
            Self::Witness => "witness.example.net".to_owned(),
            Self::Node(number) => format!("node-{number}.example.org"),
        }
    }

    fn ip(self) -> String {
        match self {
            Self::Operator => "127.0.0.1".to_owned(),
            Self::Witness => "127.0.2.2".to_owned(),
            Self::Node(number) => format!("127.0.1.{number}"),
        }
    }

    fn ports(self) -> &'static [u16] {
        match self {
            Self::Operator => &[],
            Self::Witness => &[7380],
            Self::Node(_) => &[7080, 8080, 9080],
        }
    }

    fn all() -> impl Iterator<Item = Self> {
        (1..=NODES_MAX).map(Self::Node).chain([Self::Operator, Self::Witness])
    }
}

pub(super) struct Site {
    servers: BTreeMap<Machine, Process>,
    dir: TempDir,
    /// The port that stands in for each port of a machine.
    ports: BTreeMap<(Machine, u16), Port>,
    load_balancer: SocketAddr,
    issuer: Issuer,
    issuer_url: String,
    /// The search path of the shells, which begins with the folder of the program.
    path: String,
    /// The `export` commands that the operator has typed so far.
    exports: Vec<String>,
}

impl Site {
    pub(super) async fn new() -> Result<Self> {
        let dir = tempfile::tempdir()?;
        std::os::unix::fs::symlink(binary::find()?.canonicalize()?, dir.path().join("oncekey"))?;
        let path = format!("{}:{}", dir.path().display(), env::var("PATH")?);

        let mut ports = BTreeMap::new();
        for machine in Machine::all() {
            fs::create_dir(dir.path().join(machine.host()))?;
            for port in machine.ports() {
                ports.insert((machine, *port), Port::any()?);
            }
        }
        let public = (1..=NODES_MAX).map(|number| ports[&(Machine::Node(number), 8080)].address());
        let load_balancer = balance(public.collect()).await?;

        let issuer = Issuer::create(&dir.path().join("issuer"))?;
        let issuer_url = serve_keys(&issuer).await?;
        let servers = BTreeMap::new();
        let exports = Vec::new();
        Ok(Self { servers, dir, ports, load_balancer, issuer, issuer_url, path, exports })
    }

    pub(super) fn file(&self, machine: Machine, name: &str) -> PathBuf {
        self.dir.path().join(machine.host()).join(name)
    }

    /// Copies files of the operator to `machine`. An `N` in a name stands for the node's number.
    pub(super) fn copy(&self, names: &[String], machine: Machine) -> Result<()> {
        for name in names {
            let name = match machine {
                Machine::Node(number) => name.replace('N', &number.to_string()),
                Machine::Operator | Machine::Witness => name.clone(),
            };
            fs::copy(self.file(Machine::Operator, &name), self.file(machine, &name))
                .with_context(|| format!("cannot copy {name} to {machine:?}"))?;
        }
        Ok(())
    }

    pub(super) fn token(&self, user: &str) -> String {
        self.issuer.token(&Claims { issuer: self.issuer_url.clone(), ..Claims::new(user) })
    }

    /// Puts the addresses of this test into `text`, which is for `reader`.
    pub(super) fn localize(&self, reader: Machine, text: &str) -> String {
        let mut text = text
            .replace("https://accounts.example.org", &self.issuer_url)
            .replace("/var/lib/oncekey", "data")
            .replace("keys.example.org:8080", &self.load_balancer.to_string())
            .replace("keys.example.org", LOAD_BALANCER_IP)
            .replace("node-$id.example.org", "127.0.1.$id");
        for ((machine, written), port) in &self.ports {
            let host = machine.host();
            let port = port.address().port();
            text = text.replace(&format!("{host}:{written}"), &format!("{host}:{port}"));
            if *machine == reader {
                text = text.replace(&format!("0.0.0.0:{written}"), &format!("0.0.0.0:{port}"));
                text = text
                    .replace(&format!("\"127.0.0.1:{written}\""), &format!("\"127.0.0.1:{port}\""));
            }
        }
        Machine::all().fold(text, |text, machine| text.replace(&machine.host(), &machine.ip()))
    }

    fn shell(&self, machine: Machine, script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-eu", "-c", &self.localize(machine, script)]);
        command.current_dir(self.file(machine, "")).env_clear().env("PATH", &self.path);
        command
    }

    /// Runs `script` in a new shell, and returns its output.
    pub(super) async fn run_on(&self, machine: Machine, script: &str) -> Result<String> {
        let mut command = tokio::process::Command::from(self.shell(machine, script));
        let output = timeout(2 * LIMIT, command.kill_on_drop(true).output()).await;
        let output = output.with_context(|| format!("{script}\ndoes not end"))??;
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(output.status.success(), "{script}\nfailed:\n{text}");
        Ok(text)
    }

    /// Runs `script` in the operator's shell, which keeps its variables.
    pub(super) async fn run(&mut self, script: &str) -> Result<String> {
        let with_variables = format!("{}\n{script}", self.exports.join("\n"));
        let exports = script.lines().filter(|line| line.trim_start().starts_with("export "));
        self.exports.extend(exports.map(str::to_owned));
        self.run_on(Machine::Operator, &with_variables).await
    }

    /// Repeats the operator's `command` until it prints `words`, whatever its exit code is.
    pub(super) async fn wait_for(&mut self, command: &str, words: &str) -> Result<String> {
        wait::until(LIMIT, &format!("{words:?} from `{command}`"), async || {
            let output = self.run(&format!("{command} || true")).await?;
            Ok(if output.contains(words) { Seen::Done(output) } else { Seen::NotYet(output) })
        })
        .await
    }

    /// Starts `script`, whose last command is a server.
    pub(super) fn start(&mut self, machine: Machine, script: &str) -> Result<()> {
        // The server replaces the shell, so that it ends with the test.
        let last = script.rfind("oncekey ").context("the block has no command")?;
        let script = format!("{}exec {}", &script[..last], &script[last..]);
        let server = Process::spawn(self.shell(machine, &script), &self.file(machine, "log"))?;
        self.servers.insert(machine, server);
        Ok(())
    }

    /// Repeats `check` on `machine` until it succeeds. Fails if the machine's server ends.
    pub(super) async fn probe(&mut self, machine: Machine, check: &str) -> Result<String> {
        wait::until(LIMIT, &format!("`{check}` on {machine:?}"), async || {
            if let Some(status) = self.server(machine)?.ended()? {
                bail!("it ended with {status}:\n{}", log_tail(&self.file(machine, "log"), 30)?);
            }
            Ok(self.run_on(machine, check).await.into())
        })
        .await
    }

    fn server(&mut self, machine: Machine) -> Result<&mut Process> {
        self.servers.get_mut(&machine).with_context(|| format!("{machine:?} runs no server"))
    }

    pub(super) fn reload(&mut self, machine: Machine) -> Result<()> {
        self.server(machine)?.signal(Signal::HUP)
    }

    pub(super) async fn stop(&mut self, machine: Machine) -> Result<()> {
        let server = self.server(machine)?;
        server.signal(Signal::INT)?;
        server.wait(LIMIT).await.map(drop)
    }

    /// Kills the server of `machine`, and deletes all its files.
    pub(super) fn destroy(&mut self, machine: Machine) -> Result<()> {
        self.servers.remove(&machine);
        fs::remove_dir_all(self.file(machine, ""))?;
        Ok(fs::create_dir(self.file(machine, ""))?)
    }
}

/// Starts a TCP load balancer, and returns its address. It prefers the last of the `nodes` that is
/// up, so that clients use the machines that a procedure has added.
async fn balance(mut nodes: Vec<SocketAddr>) -> Result<SocketAddr> {
    nodes.reverse();
    let listener = TcpListener::bind((LOAD_BALANCER_IP, 0)).await?;
    let address = listener.local_addr()?;
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let Ok(mut node) = TcpStream::connect(nodes.as_slice()).await else { continue };
            tokio::spawn(async move { copy_bidirectional(&mut client, &mut node).await });
        }
    });
    Ok(address)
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
