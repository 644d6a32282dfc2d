//! Starts, stops and replaces nodes, and reports each of these events to the cluster's recorder.

use std::{fs, os::unix::process::ExitStatusExt as _, process::ExitStatus, time::Duration};

use anyhow::{Context as _, Result, anyhow, ensure};
use hyper::Method;
use oncekey_api::{
    check::{Check, CheckStatus},
    cluster as api, path,
};
use oncekey_types::{NodeId, limits};
use rustix::process::Signal;
use serde::Serialize;

use super::Cluster;
use crate::{
    events::{NodeEvent, NodeRecorder},
    ports::Port,
    process::{Process, describe, expect_success},
    setup::{Home, Host},
    wait::{self, Seen},
};

/// How long a node may take to shut down after a signal.
const STOP_LIMIT: Duration = Duration::from_secs(30);

/// A node ended unexpectedly.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct UnexpectedExit(pub String);

impl<R: NodeRecorder> Cluster<R> {
    /// Starts the nodes that do not run and waits until all are ready.
    pub async fn start_all(&mut self) -> Result<()> {
        if let Some(witness) = &mut self.witness {
            witness.start(&self.program)?;
        }
        for node in self.nodes() {
            if self.node(node)?.process.is_none() {
                self.launch(node)?;
            }
        }

        self.form().await?;
        self.wait_ready().await
    }

    /// Bootstraps the cluster and splits it into the planned number of shards, unless that was done
    /// before. The nodes must be running.
    pub async fn form(&mut self) -> Result<()> {
        if self.plan.is_formed {
            return Ok(());
        }

        let first = *self.nodes.keys().next().context("there are no nodes")?;
        let everywhere =
            u16::try_from(self.nodes.len())?.clamp(limits::REPLICAS_DEFAULT, limits::REPLICAS_MAX);
        let replicas = Some(self.setup.replicas.unwrap_or(everywhere));
        let request = api::Init { peers: Vec::new(), replicas };
        let url = format!("{}{}", self.admin(first), path::CLUSTER_INIT);

        // Retry the request, because the nodes may still be starting.
        let (http, limit) = (self.http.clone(), self.ready_limit);
        let formed = wait::until(limit, "the nodes to form a cluster", async || {
            self.check_running()?;
            let reply = http.json(Method::POST, &url, &[], &request).await;
            Ok(reply.and_then(|reply| reply.expect_success()).into())
        })
        .await;
        formed.with_context(|| self.with_log(first, "formed no cluster"))?;

        if self.plan.shards > 1 {
            self.split(Some(self.plan.shards)).await?;
            self.wait_split(self.ready_limit).await?;
        }

        self.plan.is_formed = true;
        self.plan.write(self.dir())
    }

    /// Asks the cluster to split into this number of `shards`, or into as many as fit its nodes.
    /// Returns once all running nodes know of the request. [`wait_split`](Self::wait_split) waits
    /// until it is carried out.
    pub async fn split(&self, shards: Option<u16>) -> Result<()> {
        let node = *self.running().first().context("no node runs")?;
        let request = api::Split { shards };
        let url = format!("{}{}", self.admin(node), path::CLUSTER_SPLIT);
        self.http.json(Method::POST, &url, &[], &request).await?.expect_success()?;

        // A node that has not heard of the request yet would tell `wait_split` that all is done.
        wait::until(self.ready_limit, "all nodes to know of the split", async || {
            for node in self.running() {
                let status = self.status(node).await?;
                let wanted = status.splitting.map(|split| usize::from(split.shards_wanted));
                let asked = usize::from(shards.unwrap_or(status.shards_that_fit));
                if wanted.unwrap_or(status.placement.len()) < asked {
                    return Ok(Seen::not_yet(format!("node {node} does not")));
                }
            }
            Ok(Seen::Done(()))
        })
        .await
    }

    /// Waits until every running node says that no split is running or due.
    pub async fn wait_split(&self, limit: Duration) -> Result<()> {
        wait::until(limit, "the splits to finish", async || {
            for node in self.running() {
                if let Some(splitting) = self.status(node).await?.splitting {
                    return Ok(Seen::not_yet(format!("node {node}: {splitting:?}")));
                }
            }
            Ok(Seen::Done(()))
        })
        .await
    }

    /// Sets the voting `regions`, in the order in which they are preferred for leaders. Returns
    /// when the cluster has accepted that; replicas and leaders move afterwards.
    pub async fn set_regions(&self, regions: &[impl AsRef<str>]) -> Result<()> {
        let voting = regions.iter().map(|region| region.as_ref().to_owned()).collect();
        let request = api::Regions { voting };
        let node = *self.running().first().context("no node runs")?;
        let url = format!("{}{}", self.admin(node), path::CLUSTER_REGIONS);

        // Retry, because the request is refused until the nodes have announced their regions.
        wait::until(self.ready_limit, "the voting regions to be accepted", async || {
            let reply = self.http.json(Method::POST, &url, &[], &request).await;
            Ok(reply.and_then(|reply| reply.expect_success()).into())
        })
        .await
    }

    /// Starts the process of `node` and does not wait for it.
    pub fn launch(&mut self, node: NodeId) -> Result<()> {
        let state = self.node(node)?;
        ensure!(state.process.is_none(), "node {node} runs already");
        state.process = Some(Process::start(&state.launch)?);
        state.ended = None;

        if let (Some(network), Some(process)) = (&self.network, self.process_id(node)) {
            network.started(node, process);
        }

        let public = self.plan.nodes.get(&node).map(|at| at.public.to_string());
        self.recorder.record(NodeEvent::Start, node, &public.unwrap_or_default());
        Ok(())
    }

    /// Sets an environment variable for `node`, which takes effect at its next start.
    pub fn set_variable(&mut self, node: NodeId, name: &str, value: &str) -> Result<()> {
        let environment = &mut self.node(node)?.launch.environment;
        environment.retain(|(known, _)| known != name);
        environment.push((name.to_owned(), value.to_owned()));
        Ok(())
    }

    /// Starts `node`, which must not be running, and waits until it is ready.
    pub async fn restart(&mut self, node: NodeId) -> Result<()> {
        self.launch(node)?;
        self.wait_ready_of(&[node]).await
    }

    /// Kills `node` with `SIGKILL`.
    pub fn kill(&mut self, node: NodeId) -> Result<()> {
        self.kill_for(node, NodeEvent::Kill)
    }

    /// Kills `node`, whose disk was just cut off, and records a power cut.
    pub fn lose_power(&mut self, node: NodeId) -> Result<()> {
        self.kill_for(node, NodeEvent::PowerCut)
    }

    fn kill_for(&mut self, node: NodeId, reason: NodeEvent) -> Result<()> {
        let process = self.take(node)?;
        self.recorder.record(reason, node, "");
        let status = process.kill()?;
        self.node(node)?.ended = Some(status);
        Ok(())
    }

    /// Shuts `node` down gracefully, and waits until it has exited. We send `SIGINT`, because after
    /// `SIGTERM` a node first waits for load balancers to notice.
    pub async fn stop(&mut self, node: NodeId) -> Result<()> {
        self.recorder.record(NodeEvent::Stop, node, "");
        self.signal(node, Signal::INT)?;
        self.wait_stopped(node).await
    }

    /// Shuts all nodes down at the same time. If some fail, it still stops the rest, and returns
    /// the first error.
    pub async fn stop_all(&mut self) -> Result<()> {
        let running = self.running();
        let mut result = Ok(());
        for node in &running {
            self.recorder.record(NodeEvent::Stop, *node, "");
            result = result.and(self.signal(*node, Signal::INT));
        }

        for node in running {
            let stopped = self.wait_stopped(node).await;
            result = result.and(stopped);
        }
        result
    }

    /// Freezes the process of `node` with `SIGSTOP`. This is unrelated to
    /// [`set_paused`](Self::set_paused).
    pub fn pause(&mut self, node: NodeId) -> Result<()> {
        self.recorder.record(NodeEvent::Pause, node, "");
        self.signal(node, Signal::STOP)
    }

    /// Lets a frozen `node` continue, with `SIGCONT`.
    pub fn resume(&mut self, node: NodeId) -> Result<()> {
        self.recorder.record(NodeEvent::Resume, node, "");
        self.signal(node, Signal::CONT)
    }

    /// Deletes the data of `node`, which must not be running, as if it had lost its disk.
    pub fn wipe(&mut self, node: NodeId) -> Result<()> {
        let state = self.node(node)?;
        ensure!(state.process.is_none(), "node {node} runs");
        let data_dir = state.data_dir.clone();

        self.recorder.record(NodeEvent::Wipe, node, "");
        fs::remove_dir_all(&data_dir)
            .with_context(|| format!("cannot remove {}", data_dir.display()))
    }

    /// Starts a new node, which asks all others to join. It gets ready when it
    /// [replaces](Self::replace) another node or is [let in](Self::let_in).
    pub fn launch_joining(&mut self) -> Result<NodeId> {
        let ports = [Port::any()?, Port::any()?, Port::any()?];
        self.join(Home::Ports(ports))
    }

    /// Like [`launch_joining`](Self::launch_joining), but runs the node on a `host` of its own.
    pub fn launch_joining_on(&mut self, host: Host) -> Result<NodeId> {
        self.join(Home::Host(host))
    }

    /// Moves `node`, which must not be running, to new ports. Its configuration is rewritten with
    /// the current addresses of the other nodes.
    pub fn relocate(&mut self, node: NodeId) -> Result<()> {
        ensure!(self.node(node)?.process.is_none(), "node {node} runs");
        let home = Home::Ports([Port::any()?, Port::any()?, Port::any()?]);
        self.plan.nodes.insert(node, home.addresses());
        self.plan.write(self.dir())?;
        self.add(node, home)
    }

    /// Forgets `node`, which must not run. Its id is not used again.
    pub fn retire(&mut self, node: NodeId) -> Result<()> {
        ensure!(self.node(node)?.process.is_none(), "node {node} runs");

        self.retired = self.retired.max(Some(node));
        self.nodes.remove(&node);
        if let Some(network) = &mut self.network {
            network.remove(node);
        }
        self.plan.nodes.remove(&node);
        self.plan.write(self.dir())
    }

    fn join(&mut self, home: Home) -> Result<NodeId> {
        let last = self.nodes.keys().next_back().copied().max(self.retired);
        let node = NodeId(last.unwrap_or(NodeId(0)).0 + 1);

        self.plan.nodes.insert(node, home.addresses());
        self.plan.write(self.dir())?;
        self.add(node, home)?;
        self.launch(node)?;
        Ok(node)
    }

    /// Replaces the node `old` with `new`, through the node `via`.
    pub async fn replace(&self, old: NodeId, new: NodeId, via: NodeId) -> Result<()> {
        let request = api::Replace { old, new };
        let note = format!("node {new} replaces node {old}");
        self.change(new, via, note, path::CLUSTER_REPLACE, &request).await
    }

    /// Admits `node`, which has asked to join, through the node `via`.
    pub async fn let_in(&self, node: NodeId, via: NodeId) -> Result<()> {
        let note = format!("node {node} joins");
        let request = api::Join { node: Some(api::NodeIds::One(node)) };
        self.change(node, via, note, path::CLUSTER_JOIN, &request).await
    }

    /// Asks the node `via` to drain `node`, and does not wait for its removal. The drain is forced,
    /// so it may leave fewer nodes than a shard should have replicas.
    pub async fn drain(&self, node: NodeId, via: NodeId) -> Result<()> {
        let note = format!("node {node} is drained");
        let request = api::Drain { node: api::NodeIds::One(node), force: true };
        self.change(node, via, note, path::CLUSTER_DRAIN, &request).await
    }

    /// Keeps `node` from leading, as `oncekey cluster pause` does, or lets it lead again.
    pub async fn set_paused(&self, node: NodeId, paused: bool) -> Result<()> {
        let note = format!("node {node} is {}", if paused { "paused" } else { "resumed" });
        self.change(node, node, note, path::CLUSTER_PAUSE, &api::Pause { node, paused }).await
    }

    /// Sends a membership change about `node` to the node `via`, and retries until it is accepted.
    async fn change(
        &self,
        node: NodeId,
        via: NodeId,
        note: String,
        path: &str,
        request: &(impl Serialize + Sync),
    ) -> Result<()> {
        let url = format!("{}{path}", self.admin(via));
        let http = self.http.clone().timeout(self.ready_limit);
        self.recorder.record(NodeEvent::Membership, node, &note);

        wait::until(self.ready_limit, &note, async || {
            let reply = http.json(Method::POST, &url, &[], request).await;
            Ok(reply.and_then(|reply| reply.expect_success()).into())
        })
        .await
        .with_context(|| self.with_log(via, "did not carry out the change"))
    }

    pub async fn wait_ready(&mut self) -> Result<()> {
        let running = self.running();
        self.wait_ready_of(&running).await
    }

    /// Waits until each of `nodes` reports that it is ready.
    ///
    /// # Errors
    ///
    /// Fails with [`UnexpectedExit`] if one of them exits, and also if one is not ready in time.
    pub async fn wait_ready_of(&mut self, nodes: &[NodeId]) -> Result<()> {
        for node in nodes {
            let url = format!("{}{}", self.admin(*node), path::READYZ);
            let (http, limit) = (self.http.clone(), self.ready_limit);
            let waited = wait::until(limit, &format!("node {node} to be ready"), async || {
                if let Some(status) = self.exit_status(*node)? {
                    let text = format!("it ended with {}", describe(status));
                    return Err(UnexpectedExit(text).into());
                }

                let reply = http.request(Method::GET, &url).await;
                Ok(reply.and_then(|reply| reply.expect_success()).into())
            })
            .await;
            waited.with_context(|| self.with_log(*node, "is not ready"))?;
        }
        Ok(())
    }

    /// Checks the cluster again and again, as `oncekey cluster check` does, until all replicas are
    /// intact.
    pub async fn wait_intact(&self) -> Result<()> {
        let node = *self.running().first().context("no node runs")?;
        let url = format!("{}{}", self.admin(node), path::CLUSTER_CHECK);
        let mut check = Check { id: rand::random() };

        wait::until(self.ready_limit, "all replicas to be intact", async || {
            let status: CheckStatus =
                self.http.json(Method::POST, &url, &[], &check).await?.parse()?;

            // The same id polls the running check, and a new id starts the next one.
            if !status.is_running() {
                check.id = rand::random();
            }
            Ok(Seen::when(status.has_passed(), || format!("{status:?}")))
        })
        .await
    }

    /// Waits until `node` ends by itself.
    pub async fn wait_exit(&mut self, node: NodeId, limit: Duration) -> Result<ExitStatus> {
        let mut process = self.take(node)?;
        let status =
            process.wait(limit).await.with_context(|| self.with_log(node, "does not end"))?;

        self.recorder.record(NodeEvent::Exit, node, &describe(status));
        self.node(node)?.ended = Some(status);
        Ok(status)
    }

    /// Waits until `node` kills itself at a failpoint, and records that as a kill. Returns `false`
    /// if the node is still running after `limit`.
    pub async fn wait_killed(&mut self, node: NodeId, note: &str, limit: Duration) -> Result<bool> {
        let mut process = self.take(node)?;
        let Ok(status) = process.wait(limit).await else {
            self.node(node)?.process = Some(process);
            return Ok(false);
        };

        self.recorder.record(NodeEvent::Kill, node, note);
        self.node(node)?.ended = Some(status);
        if status.signal() != Some(Signal::KILL.as_raw()) {
            let text = self.with_log(node, "was not killed but ended");
            return Err(UnexpectedExit(text).into());
        }
        Ok(true)
    }

    /// How the process of `node` ended, when it has.
    pub fn exit_status(&mut self, node: NodeId) -> Result<Option<ExitStatus>> {
        let state = self.node(node)?;
        if let Some(process) = &mut state.process
            && let Some(status) = process.ended()?
        {
            state.ended = Some(status);
            state.process = None;
            self.recorder.record(NodeEvent::Exit, node, &describe(status));
            return Ok(Some(status));
        }
        Ok(state.ended)
    }

    /// Checks that no process of the cluster has exited by itself.
    ///
    /// # Errors
    ///
    /// Fails with [`UnexpectedExit`] if a node has exited, and with a plain message if the witness
    /// has.
    pub fn check_running(&mut self) -> Result<()> {
        if let Some(witness) = &mut self.witness {
            witness.check_running()?;
        }

        for node in self.running() {
            let Some(status) = self.exit_status(node)? else { continue };

            // A killed node had no time to log anything, so its last lines would only mislead.
            let text = if status.signal() == Some(Signal::KILL.as_raw()) {
                format!("node {node} was killed (signal 9)")
            } else {
                self.with_log(node, &format!("ended with {}", describe(status)))
            };
            return Err(UnexpectedExit(text).into());
        }
        Ok(())
    }

    fn take(&mut self, node: NodeId) -> Result<Process> {
        self.node(node)?.process.take().with_context(|| format!("node {node} does not run"))
    }

    fn signal(&mut self, node: NodeId, signal: Signal) -> Result<()> {
        let process = self.node(node)?.process.as_ref();
        process.ok_or_else(|| anyhow!("node {node} does not run"))?.signal(signal)
    }

    async fn wait_stopped(&mut self, node: NodeId) -> Result<()> {
        let status = self.wait_exit(node, STOP_LIMIT).await?;
        expect_success(status).with_context(|| self.with_log(node, "did not stop cleanly"))
    }
}
