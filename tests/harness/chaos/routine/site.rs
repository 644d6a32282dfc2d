//! The machines of the production page, and the commands of their operator.
//!
//! The nodes' configuration is read from the page itself. It differs only in what the page tells
//! its reader to fill in, and in that the keys of the account system come from a file.

use std::{
    collections::BTreeMap,
    env, fs,
    path::{Path, PathBuf},
    process::{Command, ExitStatus},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use oncekey_admin::issuer;
use oncekey_api::cluster::Cluster as Status;
use oncekey_local::{
    NodeEvent, NodeRecorder as _, Process, UnexpectedExit, binary, log_tail,
    wait::{self, Seen},
};
use oncekey_types::NodeId;
use rustix::process::Signal;

use super::options::Options;
use crate::{
    WORKSPACE,
    chaos::{dns::Dns, hosts::Hosts, network},
    history::Recorder,
};

pub(super) const REGIONS: [&str; 3] = ["us", "eu", "asia"];

const PAGE: &str = "docs/operate/production.md";
const PEER_PORT: u16 = 7080;
/// The time that Kubernetes gives a process to stop.
const STOP_LIMIT: Duration = Duration::from_secs(30);
/// The time for a restarted node to be ready.
const READY_LIMIT: Duration = Duration::from_secs(90);
/// An error shows so many lines of a log.
const TAIL_LINES: usize = 12;

pub(super) struct Site {
    pub(super) hosts: Hosts,
    pub(super) dns: Dns,
    /// The region of each node that is in service.
    pub(super) regions: BTreeMap<NodeId, &'static str>,
    processes: BTreeMap<NodeId, Process>,
    /// The peak memory of processes that were stopped since it was last taken.
    stopped_peaks: BTreeMap<NodeId, u64>,
    /// It has the certificates, configurations and logs.
    dir: PathBuf,
    program: PathBuf,
    /// The page's `node.toml` of node 1, with the settings for tokens.
    template: String,
    disk_bytes: u64,
    command_limit: Duration,
    recorder: Recorder,
}

impl Site {
    /// Forms a cluster with one node in each region. `dir` must have the keys of the account
    /// system.
    pub(super) async fn start(options: &Options, dir: &Path, recorder: Recorder) -> Result<Self> {
        let page = fs::read_to_string(Path::new(WORKSPACE).join(PAGE)).context(PAGE)?;
        let disks = options.out.join("disks");
        let mut site = Self {
            hosts: Hosts::new(&disks, 0)?,
            dns: Dns::start(&disks).await?,
            regions: BTreeMap::new(),
            processes: BTreeMap::new(),
            stopped_peaks: BTreeMap::new(),
            dir: dir.to_owned(),
            program: binary::find()?.canonicalize()?,
            template: template_for_apps(&page)
                .context("the production page lacks a configuration")?,
            disk_bytes: options.disk_bytes(),
            command_limit: options.time_limit(),
            recorder,
        };

        site.run("certs ca --dir .").await?;
        site.run("certs operator --dir .").await?;
        site.add_nodes(&REGIONS).await?;
        site.run("cluster init").await?;
        Ok(site)
    }

    pub(super) fn nodes(&self) -> Vec<NodeId> {
        self.regions.keys().copied().collect()
    }

    pub(super) fn endpoints(&self) -> Vec<String> {
        self.regions.keys().map(|node| format!("https://{}:8080", host_name(*node))).collect()
    }

    /// Starts a node on a new machine in each of `regions`, and waits until they answer.
    pub(super) async fn add_nodes(&mut self, regions: &[&'static str]) -> Result<Vec<NodeId>> {
        let mut nodes = Vec::new();
        for region in regions {
            let node = self.hosts.add(self.disk_bytes)?;
            let host = self.hosts.host_of(node)?;
            let name = host_name(node);
            self.run(&format!("certs node --dir . --id {node} --name {name}")).await?;
            self.hosts.network.count_received(host, PEER_PORT)?;
            self.dns.set(name, network::address(host));
            self.regions.insert(node, region);
            nodes.push(node);
        }

        for node in &nodes {
            self.launch(*node)?;
            wait::until(READY_LIMIT, &format!("node {node} to answer"), async || {
                self.check_running()?;
                Ok(self.status(*node).await.into())
            })
            .await?;
        }
        Ok(nodes)
    }

    /// Takes `node` out of service. Its process, if it has one, may end from now on.
    pub(super) fn retire(&mut self, node: NodeId) {
        self.regions.remove(&node);
    }

    /// Removes the machine of a retired node, with its name and its disk.
    pub(super) fn remove_machine(&mut self, node: NodeId) -> Result<()> {
        self.processes.remove(&node);
        self.dns.remove(&host_name(node));
        self.hosts.network.unplug(self.hosts.host_of(node)?)?;
        self.hosts.remove_disk(node)
    }

    fn launch(&mut self, node: NodeId) -> Result<()> {
        fs::write(self.dir.join(config_file(node)), self.config(node)?)?;
        let command = self.on_host(node, "serve")?;
        self.processes.insert(node, Process::spawn(command, &self.log(node))?);
        self.recorder.record(NodeEvent::Start, node, &format!("{}:8080", host_name(node)));
        Ok(())
    }

    fn config(&self, node: NodeId) -> Result<String> {
        let data_dir = self.hosts.disk_of(node)?.data_dir();
        let peers = self.regions.keys().map(|peer| format!("{}:{PEER_PORT}", host_name(*peer)));
        let peers: Vec<_> = peers.collect();
        let lines = self.template.lines().map(|line| match line.split(' ').next() {
            Some("id") => format!("id = {node}"),
            Some("region") => format!("region = {:?}", self.regions[&node]),
            Some("data_dir") => format!("data_dir = {data_dir:?}"),
            Some("join") => format!("join = {peers:?}"),
            Some("issuer") => {
                format!("issuer = {:?}\njwks_file = {:?}", issuer::ISSUER, issuer::KEY_SET_FILE)
            }
            _ => line.replace("node-1", &format!("node-{node}")),
        });
        Ok(lines.collect::<Vec<_>>().join("\n"))
    }

    async fn stop(&mut self, node: NodeId) -> Result<()> {
        self.check_running()?;
        let peak = self.take_peak_memory(node)?;
        self.stopped_peaks.insert(node, peak);

        let mut process = self.processes.remove(&node).context("the node does not run")?;
        self.recorder.record(NodeEvent::Stop, node, "");
        process.signal(Signal::TERM)?;
        let status = process.wait(STOP_LIMIT).await;
        let status = status.with_context(|| format!("node {node} does not stop"))?;
        ensure!(status.success(), self.unexpected_exit(node, status));
        Ok(())
    }

    /// Restarts the process of `node`, and waits until it is ready.
    pub(super) async fn restart(&mut self, node: NodeId) -> Result<()> {
        self.stop(node).await?;
        self.launch(node)?;
        wait::until(READY_LIMIT, &format!("node {node} to be ready"), async || {
            self.check_running()?;
            Ok(output_of(self.on_host(node, "health")?).await.map(drop).into())
        })
        .await
    }

    pub(super) async fn shut_down(&mut self, node: NodeId) -> Result<()> {
        self.stop(node).await?;
        self.hosts.network.unplug(self.hosts.host_of(node)?)
    }

    pub(super) fn cut_power(&mut self, node: NodeId) -> Result<()> {
        self.recorder.record(NodeEvent::PowerCut, node, "");
        self.hosts.network.unplug(self.hosts.host_of(node)?)?;
        self.hosts.disk_of(node)?.cut()?;
        self.processes.remove(&node);
        Ok(())
    }

    pub(super) fn boot(&mut self, node: NodeId) -> Result<()> {
        self.hosts.disk_of(node)?.restore()?;
        self.hosts.network.plug_in(self.hosts.host_of(node)?)?;
        self.launch(node)
    }

    /// Fails if a node in service has ended by itself.
    pub(super) fn check_running(&mut self) -> Result<()> {
        for node in self.nodes() {
            if let Some(process) = self.processes.get_mut(&node)
                && let Some(status) = process.ended()?
            {
                return Err(self.unexpected_exit(node, status).into());
            }
        }
        Ok(())
    }

    fn unexpected_exit(&self, node: NodeId, status: ExitStatus) -> UnexpectedExit {
        let log = log_tail(&self.log(node), TAIL_LINES).unwrap_or_default();
        UnexpectedExit(format!("node {node} ended with {status}\n{log}"))
    }

    /// The most resident memory that `node` has had since the last call, in bytes.
    pub(super) fn take_peak_memory(&mut self, node: NodeId) -> Result<u64> {
        const RESET_PEAK: &str = "5";
        let process = self.processes.get(&node).context("the node does not run")?.id();
        let status = fs::read_to_string(format!("/proc/{process}/status"))?;
        fs::write(format!("/proc/{process}/clear_refs"), RESET_PEAK)?;
        let kib = status.split_whitespace().skip_while(|word| *word != "VmHWM:").nth(1);
        let peak = 1024 * kib.context("the node has ended")?.parse::<u64>()?;
        Ok(peak.max(self.stopped_peaks.remove(&node).unwrap_or_default()))
    }

    /// Runs `oncekey` with `arguments` on the operator's machine. It must succeed.
    pub(super) async fn run(&mut self, arguments: &str) -> Result<()> {
        self.recorder.event("command", None, arguments);
        let log = self.dir.join("operator.log");
        let mut process = Process::spawn(self.operator(&self.nodes(), arguments), &log)?;
        let status =
            wait::until(self.command_limit, &format!("`oncekey {arguments}`"), async || {
                self.check_running()?;
                Ok(match process.ended()? {
                    Some(status) => Seen::Done(status),
                    None => Seen::not_yet(log_tail(&log, 1)?),
                })
            })
            .await?;
        ensure!(status.success(), "`oncekey {arguments}` failed\n{}", log_tail(&log, TAIL_LINES)?);
        Ok(())
    }

    pub(super) async fn status(&self, node: NodeId) -> Result<Status> {
        let output = output_of(self.operator(&[node], "cluster status --json")).await;
        Ok(serde_json::from_slice(&output.with_context(|| format!("node {node} has no status"))?)?)
    }

    /// A command of `oncekey` on the machine of `node`, with its configuration.
    fn on_host(&self, node: NodeId, name: &str) -> Result<Command> {
        let enter = network::enter(self.hosts.host_of(node)?);
        let mut command = self.command(Path::new(&enter[0]));
        command.args(&enter[1..]).arg(&self.program).args([name, "--config", &config_file(node)]);
        Ok(command)
    }

    fn operator(&self, nodes: &[NodeId], arguments: &str) -> Command {
        let urls = nodes.iter().map(|node| format!("https://{}:9080", host_name(*node)));
        let mut command = self.command(&self.program);
        command.args(arguments.split(' '));
        command.env("ONCEKEY_ADMIN", urls.collect::<Vec<_>>().join(","));
        command.env("ONCEKEY_CA", "ca.pem").env("ONCEKEY_CERTIFICATE", "operator.pem");
        command
    }

    /// The command inherits no variable that could change a setting.
    fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        command.current_dir(&self.dir).env_clear();
        command.env("PATH", env::var_os("PATH").unwrap_or_default());
        command
    }

    fn log(&self, node: NodeId) -> PathBuf {
        self.dir.join(format!("node-{node}.log"))
    }
}

pub(super) fn host_name(node: NodeId) -> String {
    format!("node-{node}.example.org")
}

fn config_file(node: NodeId) -> String {
    format!("node-{node}.toml")
}

async fn output_of(command: Command) -> Result<Vec<u8>> {
    let output = tokio::process::Command::from(command).kill_on_drop(true).output().await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(output.stdout)
}

/// The `node.toml` of `page`, with the section `[auth]` that the page gives for apps with tokens.
fn template_for_apps(page: &str) -> Option<String> {
    let mut blocks = page.split("```").filter_map(|block| block.strip_prefix("toml\n"));
    let (node, _) = blocks.next()?.split_once("[auth]")?;
    let auth = blocks.find(|block| block.contains("issuer = "))?;
    Some(format!("{node}{auth}"))
}
