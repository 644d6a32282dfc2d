//! A running local cluster: the addresses, files and status of its nodes.

pub(crate) mod lifecycle;

use std::{
    collections::BTreeMap,
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::ExitStatus,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use hyper::Method;
use oncekey_admin::{backend_key::BackendKey, http::Http, issuer::Issuer};
use oncekey_api::{cluster as api, path};
use oncekey_client::{config::TlogPolicy, http::HttpConfig};
use oncekey_types::{NodeId, ShardId, ShardMap, UserId};

use crate::{
    certs::Certs,
    events::NodeRecorder,
    network::Network,
    plan::{Engine, Plan, node_dir},
    process::{Launch, Process, log_tail},
    setup::{Folder, Home, Setup},
    wait::{self, Seen},
    witness::Witness,
};

/// How long to wait for a shard to elect a leader.
const LEADER_LIMIT: Duration = Duration::from_secs(120);
/// Lines of a log shown with an error.
const TAIL_LINES: usize = 25;

/// A cluster of real processes on this machine, which are killed when it is dropped.
///
/// Only [`finish`](Cluster::finish) removes a temporary folder, so all logs are still there after a
/// failure. An error about a node includes the end of that node's log.
#[derive(Debug)]
pub struct Cluster<R = ()> {
    pub(crate) folder: Folder,
    pub(crate) plan: Plan,
    pub(crate) nodes: BTreeMap<NodeId, Node>,
    pub(crate) program: PathBuf,
    pub(crate) certs: Option<Certs>,
    pub(crate) issuer: Option<Arc<Issuer>>,
    pub(crate) backend_key: Option<BackendKey>,
    pub(crate) witness: Option<Witness>,
    pub(crate) network: Option<Network>,
    pub(crate) setup: Setup,
    /// How long a node may take to become ready.
    pub(crate) ready_limit: Duration,
    pub(crate) http: Http,
    pub(crate) recorder: R,
    /// The highest id of any retired node, so that no new node reuses it.
    pub(crate) retired: Option<NodeId>,
}

#[derive(Debug)]
pub(crate) struct Node {
    launch: Launch,
    data_dir: PathBuf,
    process: Option<Process>,
    /// How the last process ended.
    ended: Option<ExitStatus>,
    /// Keeps the node's ports reserved, even while it is down.
    _home: Home,
}

impl<R: NodeRecorder> Cluster<R> {
    /// The issuer of users' tokens, if the nodes require credentials.
    pub fn issuer(&self) -> Option<&Arc<Issuer>> {
        self.issuer.as_ref()
    }

    /// The key of a backend, if the nodes require credentials.
    pub fn backend_key(&self) -> Option<&str> {
        self.backend_key.as_ref().map(BackendKey::expose)
    }

    /// Adds tokens of `user` to `config`, if the nodes require them.
    pub fn as_user(&self, config: HttpConfig, user: &str) -> HttpConfig {
        match &self.issuer {
            Some(issuer) => config.with_tokens(issuer.source(user)),
            None => config,
        }
    }

    /// The nodes, in the order of their ids.
    pub fn nodes(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    /// The nodes that were started and have not been seen to exit.
    pub fn running(&self) -> Vec<NodeId> {
        self.nodes.iter().filter(|(_, node)| node.process.is_some()).map(|(id, _)| *id).collect()
    }

    pub fn recorder(&self) -> &R {
        &self.recorder
    }

    pub fn engine(&self) -> Engine {
        self.plan.engine
    }

    /// The folder that holds plan, configurations, logs and data.
    pub fn dir(&self) -> &Path {
        self.folder.path()
    }

    /// The URL at which `node` serves clients.
    pub fn endpoint(&self, node: NodeId) -> String {
        self.url(self.public_address(node))
    }

    pub fn public_address(&self, node: NodeId) -> SocketAddr {
        self.plan.nodes[&node].public
    }

    fn url(&self, public: SocketAddr) -> String {
        let scheme = if self.certs.is_some() { "https" } else { "http" };
        format!("{scheme}://{public}")
    }

    /// A client for the admin listeners, with the operator's certificate if they need one.
    pub fn http(&self) -> &Http {
        &self.http
    }

    /// Operates the nodes with the operator's certificate of `certs` from now on, and trusts the
    /// CAs in the file `ca`.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be used.
    pub fn operate_with(&mut self, certs: &Certs, ca: &Path) -> Result<()> {
        self.http = certs.operator_client(ca)?;
        Ok(())
    }

    /// The certificates of the cluster, when it was built with [`tls`](crate::Builder::tls).
    pub fn certs(&self) -> Option<&Certs> {
        self.certs.as_ref()
    }

    /// The links between the nodes and to their clients, which can be cut.
    pub fn network(&self) -> Result<&Network> {
        self.network.as_ref().context("the cluster was built without regions")
    }

    /// The path of the transparency log's policy, which clients need. It is `None` without a
    /// [witness](crate::Builder::witnessed).
    pub fn tlog_policy_file(&self) -> Option<PathBuf> {
        self.witness.as_ref().map(Witness::policy_file)
    }

    /// The parsed policy of the transparency log, if the cluster has one.
    pub fn tlog_policy(&self) -> Result<Option<TlogPolicy>> {
        self.tlog_policy_file().map(|file| Ok(fs::read_to_string(file)?.parse()?)).transpose()
    }

    /// Returns the witness's log messages about checkpoints that it refused to cosign. A correct
    /// cluster causes none.
    pub fn witness_refusals(&self) -> Result<String> {
        let Some(witness) = &self.witness else { return Ok(String::new()) };
        let log = fs::read_to_string(witness.log())?;
        // Refusals are logged as errors, while an unreachable node is only a warning.
        Ok(log.split_inclusive('\n').filter(|line| line.contains("ERROR")).collect())
    }

    /// The folder that holds configuration, log and certificates of `node`.
    pub fn node_dir(&self, node: NodeId) -> PathBuf {
        node_dir(self.dir(), node)
    }

    /// URLs that serve clients, in the order of the nodes.
    pub fn endpoints(&self) -> Vec<String> {
        self.plan.nodes.keys().map(|node| self.endpoint(*node)).collect()
    }

    /// The URLs at which clients in `region` reach the nodes, nearest first. Connections to them
    /// have the latency from that region, and break when it is [cut off](Network::cut_off).
    pub fn endpoints_from(&self, region: &str) -> Result<Vec<String>> {
        let network = self.network()?;
        let regions = network.regions();
        let mut nodes: Vec<_> =
            self.plan.nodes.iter().map(|(node, at)| (regions.of(*node), at.public)).collect();
        nodes.sort_by_key(|(home, _)| regions.round_trip(region, home));

        let routes = nodes.into_iter().map(|(home, public)| network.route(region, home, public));
        routes.map(|route| Ok(self.url(route?))).collect()
    }

    /// The URL of the admin listener of `node`.
    pub fn admin(&self, node: NodeId) -> String {
        let scheme = if self.certs.is_some() { "https" } else { "http" };
        format!("{scheme}://{}", self.plan.nodes[&node].admin)
    }

    /// Address at which `node` serves the other nodes.
    pub fn peer(&self, node: NodeId) -> String {
        self.plan.nodes[&node].peer.to_string()
    }

    pub fn log(&self, node: NodeId) -> PathBuf {
        node_dir(self.dir(), node).join("node.log")
    }

    /// The process id of `node`, when its process runs.
    pub fn process_id(&self, node: NodeId) -> Option<u32> {
        self.nodes.get(&node)?.process.as_ref().map(Process::id)
    }

    /// The folder that holds the data of `node`.
    pub fn data_dir(&self, node: NodeId) -> Option<&Path> {
        self.nodes.get(&node).map(|node| node.data_dir.as_path())
    }

    /// The cluster as `node` sees it.
    pub async fn status(&self, node: NodeId) -> Result<api::Cluster> {
        let url = format!("{}{}", self.admin(node), path::CLUSTER);
        self.http.request(Method::GET, &url).await?.parse()
    }

    /// Like [`status`](Self::status), with a digest of each replica's state.
    pub async fn states(&self, node: NodeId) -> Result<api::Cluster> {
        let url = format!("{}{}?{}", self.admin(node), path::CLUSTER, api::WITH_STATE);
        self.http.request(Method::GET, &url).await?.parse()
    }

    /// Returns the shard that owns `user`, or that will once a running split has finished.
    pub async fn shard_of(&self, user: &UserId) -> Result<ShardId> {
        let mut count = self.plan.shards;
        for node in self.running() {
            if let Ok(status) = self.status(node).await {
                count = count.max(status.placement.len().try_into()?);
                break;
            }
        }

        Ok(ShardMap::new(count)?.shard_of(user))
    }

    /// Waits until a running node reports itself as the leader of the shard of `user`, and returns
    /// that node.
    pub async fn leader_of(&self, user: &UserId) -> Result<NodeId> {
        let shard = self.shard_of(user).await?;

        wait::until(LEADER_LIMIT, &format!("shard {shard} to have a leader"), async || {
            let mut seen = Vec::new();
            // A deposed leader may still consider itself the leader, so take the highest term.
            let mut best = None;
            for node in self.running() {
                match self.status(node).await {
                    Ok(status) => {
                        let shard = status.shards.iter().find(|status| status.shard == shard);
                        let Some(shard) = shard else { continue };
                        if shard.leader == Some(node) {
                            best = best.max(Some((shard.term, node)));
                        }
                        seen.push(format!(
                            "node {node}: {:?} in term {}",
                            shard.leader, shard.term
                        ));
                    }
                    Err(error) => seen.push(format!("node {node}: {error:#}")),
                }
            }

            Ok(match best {
                Some((_, leader)) => Seen::Done(leader),
                None => Seen::not_yet(seen.join("; ")),
            })
        })
        .await
    }

    pub fn log_tail(&self, node: NodeId, lines: usize) -> Result<String> {
        log_tail(&self.log(node), lines)
    }

    /// Shuts all nodes down gracefully, and removes the folder if it is temporary.
    ///
    /// # Errors
    ///
    /// Fails if a process has exited unexpectedly or a node does not stop cleanly, in which case
    /// the folder stays. Also fails if the folder cannot be removed.
    pub async fn finish(mut self) -> Result<()> {
        self.check_running()?;
        self.stop_all().await?;

        if let Folder::Temporary(dir) = &mut self.folder {
            let path = dir.path().to_owned();
            dir.disable_cleanup(true);
            fs::remove_dir_all(&path)
                .with_context(|| format!("cannot remove {}", path.display()))?;
            self.nodes.clear();
        }
        Ok(())
    }

    /// Kills all nodes, and removes the folder if it is temporary.
    pub fn discard(mut self) {
        self.nodes.clear();
    }

    /// Writes the configuration of a node that is in the plan, and adds the node without starting
    /// it.
    pub(crate) fn add(&mut self, id: NodeId, home: Home) -> Result<()> {
        let dir = node_dir(self.dir(), id);

        let mut environment = self.setup.environment.get(&id).cloned().unwrap_or_default();
        let mut data_dir = self.setup.data_dirs.get(&id).cloned();
        let mut enter = Vec::new();
        if let Home::Host(host) = &home {
            environment.extend_from_slice(&host.environment);
            enter.clone_from(&host.enter);
            data_dir = data_dir.or_else(|| Some(host.data_dir.clone()));
        }
        let data_dir = data_dir.unwrap_or_else(|| dir.join("data"));

        // Add the settings that differ from node to node.
        fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let config = dir.join("node.toml");
        let mut settings = self.setup.settings.clone();
        if let Some(certs) = &self.certs {
            settings.extend(certs.settings(id, &dir)?);
        }
        if let Some(network) = &mut self.network {
            ensure!(matches!(home, Home::Ports(_)), "a node in a region cannot have its own host");
            // The proxy takes the planned address, which is the one that the other nodes are told
            // to join.
            let planned = self.plan.nodes[&id].peer;
            settings.insert("listen.peer".into(), network.add(id, planned)?.to_string().into());
            settings.insert("advertise.peer".into(), planned.to_string().into());
            settings.insert("node.region".into(), network.regions().of(id).into());
        }
        if self.setup.exposed {
            let port = self.plan.nodes[&id].admin.port();
            settings.insert("listen.admin".into(), format!("0.0.0.0:{port}").into());
        }

        fs::write(&config, self.plan.config(id, &data_dir, &settings)?)
            .with_context(|| format!("cannot write {}", config.display()))?;

        let own_program = match &home {
            Home::Host(host) => host.program.clone(),
            Home::Ports(_) => None,
        };
        let launch = Launch {
            enter,
            program: own_program.unwrap_or_else(|| self.program.clone()),
            config,
            log: dir.join("node.log"),
            environment,
        };
        let node = Node { launch, data_dir, process: None, ended: None, _home: home };
        self.nodes.insert(id, node);
        Ok(())
    }

    fn node(&mut self, node: NodeId) -> Result<&mut Node> {
        self.nodes.get_mut(&node).with_context(|| format!("no node {node}"))
    }

    /// Makes an error message about `node` that ends with the last lines of its log.
    fn with_log(&self, node: NodeId, what: &str) -> String {
        let tail = self.log_tail(node, TAIL_LINES).unwrap_or_else(|error| format!("{error:#}"));
        let log = self.log(node);
        if tail.is_empty() {
            return format!(
                "node {node} {what}; {} is empty, so its disk may be full",
                log.display()
            );
        }
        format!("node {node} {what}; the end of {}:\n{tail}\n", log.display())
    }
}

impl<R> Drop for Cluster<R> {
    fn drop(&mut self) {
        if self.nodes.is_empty() {
            return;
        }

        // Kill the nodes. A temporary folder that `finish` has not removed stays for debugging.
        self.nodes.clear();
        if let Folder::Temporary(dir) = &mut self.folder {
            dir.disable_cleanup(true);
            #[expect(clippy::print_stderr, reason = "the folder helps to explain a failed run")]
            {
                eprintln!(
                    "configurations, logs and data of the nodes are in {}",
                    dir.path().display()
                );
            }
        }
    }
}
