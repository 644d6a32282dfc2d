//! How each fault is injected.
//!
//! A node that ends without being made to fails the run, and so does a cluster that does not work
//! again once it is healed. Faults that no cluster survives, such as two lost disks of three, are
//! not injected.

use std::{
    fs,
    path::Path,
    time::{Duration, Instant, UNIX_EPOCH},
};

use anyhow::{Context, Result, ensure};
use hyper::Method;
use oncekey_admin::http::Http;
use oncekey_api::{backup::Fence, cluster::Arm, path};
use oncekey_local::{
    Engine,
    wait::{self, Seen},
};
use oncekey_types::{NodeId, ShardId, Split};
use rand::{RngExt as _, seq::SliceRandom as _};

use super::{
    alarms,
    fault::{Fault, Queue},
    hosts, report,
    round::{LOG_ENTRIES_MAX, READY_LIMIT, Round},
    tools,
};
use crate::{damage::Damage, workload::RetryWindow};

/// Time for a node to reach a failpoint.
const FAILPOINT_LIMIT: Duration = Duration::from_secs(3);
/// Time for a node that is behind to be sent a snapshot, and for a split to reach a failpoint.
const TRANSFER_LIMIT: Duration = Duration::from_secs(30);
/// Time for a node to stop by itself, when its disk is full or it was replaced.
const EXIT_LIMIT: Duration = Duration::from_secs(120);
/// Fetches while a disk that will come back is put aside: entries for more than a whole log.
const AWAY: usize = 600;
/// Entries by which a node falls behind in an average shard, which fill several segments of the
/// log.
const BEHIND: u64 = 2 * LOG_ENTRIES_MAX as u64;
/// A split begins before one in so many faults, while there are fewer shards than this. More only
/// cost time.
const SPLIT_EVERY: u32 = 4;
const SHARDS_MAX: u16 = 6;
/// Exit code of a node whose disk is full. A service manager restarts the node after it.
const DISK_FULL: i32 = 1;

/// Power cuts of one round that has nothing else, and most fetches between two of them.
const POWER_CUTS: usize = 50;
const BETWEEN_MAX: usize = 120;

/// Where a fetch can be interrupted, in the order of its steps.
const FETCH: [&str; 7] = [
    "before_propose",
    "before_log_write",
    "before_log_sync",
    "before_log_ack",
    "before_apply",
    "before_outcome",
    "before_reply",
];
const VOTE: [&str; 2] = ["before_vote", "after_vote"];
const INSTALL: &str = "before_install";
const CHECKPOINT: [&str; 2] = ["before_checkpoint", "after_checkpoint"];

impl Round<'_> {
    /// Injects faults for `duration`, then checks the history.
    pub(super) async fn chaos(
        mut self,
        duration: Duration,
        queue: &mut Queue,
    ) -> Result<report::Round> {
        let began = Instant::now();
        while began.elapsed() < duration {
            if let Err(error) = self.step(queue).await {
                // The log of a node that ended says more than the timeout that follows.
                self.cluster.check_running()?;
                let last = &self.faults[self.faults.len().saturating_sub(12)..];
                return Err(error.context(format!("after {}", last.join(", "))));
            }
        }
        self.end(began.elapsed()).await
    }

    /// Cuts the power of one node, a leader or all nodes, at most `most` times, then checks the
    /// history.
    pub(super) async fn power_cuts(mut self, most: usize) -> Result<report::Round> {
        for _ in 0..most.min(POWER_CUTS) {
            let fetches = self.rng.random_range(1..BETWEEN_MAX);
            self.clients.progress(fetches, READY_LIMIT).await?;
            self.cluster.check_running()?;
            let all = self.rng.random_ratio(4, 10);
            self.inject(if all { Fault::PowerCutAll } else { Fault::PowerCut }).await?;
            self.pause(0, 150).await;
            self.cluster.start_all().await?;
        }
        self.end(Duration::ZERO).await
    }

    /// One fault or two, perhaps during a split, and the healing.
    async fn step(&mut self, queue: &mut Queue) -> Result<()> {
        if self.shards < SHARDS_MAX && self.rng.random_ratio(1, SPLIT_EVERY) {
            let node = self.any_node()?;
            self.request_split(node).await?;
            self.pause(0, 600).await;
        }
        if self.retry_window == RetryWindow::Short && self.rng.random() {
            self.inject(Fault::Pause).await.context("during a long pause")?;
        }
        let fault = queue.next(&mut self.rng, |_| true).context("no faults to choose from")?;
        self.inject(fault).await.with_context(|| format!("during {fault}"))?;
        if fault.lasts() {
            self.pause(200, 1200).await;
            if self.rng.random()
                && let Some(second) = queue.next(&mut self.rng, Fault::is_quick)
            {
                let injected = self.inject(second).await;
                injected.with_context(|| format!("during {second} and {fault}"))?;
                self.pause(100, 800).await;
            }
            self.pause(100, 1500).await;
            let checked = alarms::check(&self.cluster, self.clients.any_user(&mut self.rng)).await;
            checked.with_context(|| format!("during {fault}"))?;
        }
        self.heal().await.with_context(|| format!("healing after {fault}"))
    }

    async fn inject(&mut self, fault: Fault) -> Result<()> {
        let mut is_injected = true;
        match fault {
            Fault::LeaderMidPop => is_injected = self.kill_leader_mid_fetch().await?,
            Fault::VoterMidVote => is_injected = self.kill_voter_mid_vote().await?,
            Fault::MidCheckpoint => {
                let (node, point) = (self.any_node()?, self.any_of(&CHECKPOINT));
                is_injected = self.die_at(node, point, 1).await?;
            }
            Fault::MidInstall => is_injected = self.kill_mid_install().await?,
            Fault::BeforeTargetStart
            | Fault::AfterRelease
            | Fault::AfterIngest
            | Fault::BeforeSplitFinish => is_injected = self.kill_mid_split(fault).await?,
            Fault::Kill => {
                let node = self.any_node()?;
                self.cluster.kill(node)?;
                self.pause(0, 1000).await;
            }
            Fault::KillAll => {
                for node in self.cluster.running() {
                    self.cluster.kill(node)?;
                }
            }
            Fault::Stop => {
                let node = self.any_node()?;
                self.cluster.stop(node).await?;
            }
            Fault::Pause => {
                let node = self.any_node_or_leader().await?;
                self.cluster.pause(node)?;
                let (shortest_ms, longest_ms) = match self.retry_window {
                    RetryWindow::Long => (200, 3000),
                    RetryWindow::Short => RetryWindow::FREEZE_MS.into_inner(),
                };
                self.pause(shortest_ms, longest_ms).await;
                self.cluster.resume(node)?;
            }
            Fault::Partition => self.partition()?,
            Fault::OneWay => self.cut_one_way()?,
            Fault::LeaderCutOff => self.cut_off_leader().await?,
            Fault::Loss => self.lose_packets()?,
            Fault::Delay => self.delay_packets()?,
            Fault::PowerCut => {
                let node = self.any_node_or_leader().await?;
                self.cut_power(&[node])?;
            }
            Fault::PowerCutAll => self.cut_power(&self.cluster.running())?,
            Fault::DiskFull => self.fill_disk().await?,
            Fault::Clock => is_injected = self.move_clocks()?,
            Fault::Regions => self.reorder_regions().await?,
            Fault::Fence => self.fence().await?,
            Fault::OldState => {
                let node = self.any_node()?;
                let state = self.hosts.disk_of(node)?.data_dir().join("state");
                self.bring_back(node, &state).await?;
            }
            Fault::DamagedState => is_injected = self.damage_state().await?,
            Fault::DivergedState => is_injected = self.diverge().await?,
            Fault::OldDisk => {
                let node = self.any_node()?;
                let data = self.hosts.disk_of(node)?.data_dir();
                self.bring_back(node, &data).await?;
                self.expect_refusal(node).await?;
                self.replace(node).await?;
            }
            Fault::Replace => {
                let node = self.any_node()?;
                self.cluster.kill(node)?;
                self.replace(node).await?;
            }
        }
        self.faults.push(if is_injected { fault.to_string() } else { format!("{fault} (missed)") });
        Ok(())
    }

    fn event(&self, kind: &str, node: Option<NodeId>, note: impl Into<String>) {
        self.cluster.recorder().event(kind, node, note);
    }

    fn any_of<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.rng.random_range(0..choices.len())]
    }

    async fn any_node_or_leader(&mut self) -> Result<NodeId> {
        if self.rng.random() { self.any_node() } else { self.any_leader().await }
    }

    /// At any moment when the nodes have no failpoints.
    async fn kill_leader_mid_fetch(&mut self) -> Result<bool> {
        let node = self.any_leader().await?;
        if !self.has_failpoints {
            self.clients.progress(1, READY_LIMIT).await?;
            self.cluster.kill(node)?;
            return Ok(true);
        }
        let (point, count) = (self.any_of(&FETCH), self.rng.random_range(1..20));
        let is_reached = self.die_at(node, point, count).await?;
        self.pause(0, 500).await;
        Ok(is_reached)
    }

    /// No node may acknowledge a write during a fence, not even one that has just missed it.
    async fn fence(&mut self) -> Result<()> {
        let paused = self.any_node_or_leader().await?;
        let other = self.cluster.running().into_iter().find(|node| *node != paused);
        let url = self.cluster.admin(other.context("no other node runs")?) + path::CLUSTER_FENCE;
        let http = Http::with_timeout(READY_LIMIT);
        let set = async |fenced| http.json(Method::POST, &url, &[], &Fence { fenced }).await;

        self.cluster.pause(paused)?;
        set(true).await?.expect_success()?;
        self.cluster.resume(paused)?;

        for node in [paused].into_iter().chain(self.cluster.running()) {
            let now = UNIX_EPOCH.elapsed()?.as_millis();
            let removal =
                format!("{}/v1/users/nobody/devices/1?time={now}", self.cluster.admin(node));
            let reply = http.request(Method::DELETE, &removal).await?;
            ensure!(reply.status.is_server_error(), "fenced node {node} answers {}", reply.status);
        }
        set(false).await?.expect_success()
    }

    async fn kill_voter_mid_vote(&mut self) -> Result<bool> {
        let leader = self.any_leader().await?;
        let mut others = self.cluster.running();
        others.retain(|node| *node != leader);
        ensure!(!others.is_empty(), "no node is left to vote");
        let (voter, point) = (self.any_of(&others), self.any_of(&VOTE));
        self.arm(voter, point, 1).await?;
        self.cluster.kill(leader)?;
        self.wait_for(voter, point, FAILPOINT_LIMIT).await
    }

    /// Keeps a node away until the logs of the others begin after its own, and kills it when it has
    /// fetched what it missed.
    async fn kill_mid_install(&mut self) -> Result<bool> {
        let node = self.any_node()?;
        let (host, others) = self.hosts.split(node)?;
        let goal = self.log_entries(&[node]).await? + BEHIND * u64::from(self.shards);
        self.cluster.kill(node)?;
        wait::until(READY_LIMIT, &format!("node {node} to fall behind"), async || {
            let longest = self.log_entries(&self.cluster.running()).await?;
            Ok(Seen::when(longest >= goal, || format!("the others have {longest} of {goal}")))
        })
        .await?;
        // The others keep the log until their disks need the space.
        for other in self.cluster.running() {
            self.hosts.disk_of(other)?.fill_to_reserve()?;
        }
        self.pause(2000, 3000).await;
        for other in self.cluster.running() {
            self.hosts.disk_of(other)?.free()?;
        }
        // Alone, so that it fetches nothing before it is armed.
        self.hosts.network.part(&[host], &others)?;
        self.cluster.launch(node)?;
        self.arm(node, INSTALL, 1).await?;
        self.hosts.network.heal()?;
        self.wait_for(node, INSTALL, TRANSFER_LIMIT).await
    }

    /// Begins a split, and has the node die that reaches the failpoint of the same name as `fault`.
    async fn kill_mid_split(&mut self, fault: Fault) -> Result<bool> {
        self.finish_splits().await?;
        let source = Split::creating(ShardId(self.shards)).context("no split is next")?.source;
        let any = self.any_node()?;
        let node = wait::until(READY_LIMIT, "the leaders of a split", async || {
            let status = self.cluster.status(any).await?;
            let node = match fault {
                Fault::BeforeTargetStart => Some(any),
                Fault::BeforeSplitFinish => status.membership_leader,
                _ => status
                    .placement
                    .iter()
                    .find(|placed| placed.shard == source)
                    .and_then(|placed| placed.leader),
            };
            Ok(node.map_or_else(|| Seen::not_yet("there is none".to_owned()), Seen::Done))
        })
        .await?;
        let point = fault.to_string().replace('-', "_");
        self.arm(node, &point, 1).await?;
        let other = self.cluster.running().into_iter().find(|other| *other != node);
        self.request_split(other.context("no other node runs")?).await?;
        let is_reached = self.wait_for(node, &point, TRANSFER_LIMIT).await?;
        self.pause(0, 1500).await;
        Ok(is_reached)
    }

    /// Has `node` die when it reaches `point` for the `count`-th time. False when it does not.
    async fn die_at(&mut self, node: NodeId, point: &str, count: u32) -> Result<bool> {
        self.arm(node, point, count).await?;
        self.wait_for(node, point, FAILPOINT_LIMIT).await
    }

    async fn arm(&mut self, node: NodeId, point: &str, count: u32) -> Result<()> {
        ensure!(
            self.has_failpoints,
            "this fault needs a server with the feature failpoints: omit --server, or choose other --faults"
        );
        let url = self.failpoint(node, point);
        wait::until(READY_LIMIT, &format!("node {node} to arm {point}"), async || {
            // Packets to it may be lost.
            match Http::default().json(Method::PUT, &url, &[], &Arm { count }).await {
                Ok(reply) => reply.expect_success().map(Seen::Done),
                Err(error) => Ok(Seen::not_yet(format!("{error:#}"))),
            }
        })
        .await
    }

    async fn wait_for(&mut self, node: NodeId, point: &str, limit: Duration) -> Result<bool> {
        if self.cluster.wait_killed(node, point, limit).await? {
            self.faults.push(format!("died at {point}"));
            return Ok(true);
        }
        // It may die just now, and then does not answer.
        let disarmed = Http::default().request(Method::DELETE, &self.failpoint(node, point)).await;
        if disarmed.is_err() {
            self.cluster.wait_killed(node, point, FAILPOINT_LIMIT).await?;
        }
        Ok(false)
    }

    fn failpoint(&self, node: NodeId, point: &str) -> String {
        format!("{}{}", self.cluster.admin(node), path::FAILPOINT.replace("{name}", point))
    }

    fn partition(&mut self) -> Result<()> {
        let mut hosts: Vec<_> = self.hosts.network.hosts().collect();
        hosts.shuffle(&mut self.rng);
        let (one, other) = hosts.split_at(self.rng.random_range(1..hosts.len()));
        self.event("partition", None, format!("{one:?} and {other:?}"));
        self.hosts.network.part(one, other)
    }

    fn lose_packets(&mut self) -> Result<()> {
        let (percent, network) = (self.rng.random_range(2..25), &self.hosts.network);
        network.hosts().try_for_each(|host| network.lose(host, percent))?;
        self.event("loss", None, format!("{percent} %"));
        Ok(())
    }

    fn delay_packets(&mut self) -> Result<()> {
        let longest = Duration::from_millis(self.rng.random_range(5..120));
        for host in self.hosts.network.hosts() {
            self.hosts.network.delay(host, longest, self.rng.random())?;
        }
        self.event("delay", None, format!("up to {longest:?}"));
        Ok(())
    }

    fn cut_one_way(&mut self) -> Result<()> {
        let node = self.any_node()?;
        let (host, others) = self.hosts.split(node)?;
        let network = &self.hosts.network;
        let is_heard: bool = self.rng.random();
        others.iter().try_for_each(|other| match is_heard {
            true => network.cut(*other, host),
            false => network.cut(host, *other),
        })?;
        self.event("one_way", Some(node), if is_heard { "hears nobody" } else { "is not heard" });
        Ok(())
    }

    async fn cut_off_leader(&mut self) -> Result<()> {
        let leader = self.any_leader().await?;
        let (host, mut others) = self.hosts.split(leader)?;
        others.shuffle(&mut self.rng);
        // The leader keeps fewer than make a quorum.
        let with_leader = self.rng.random_range(0..=(others.len() - 1) / 2);
        let (kept, cut) = others.split_at(with_leader);
        self.hosts.network.part(&[kept, &[host]].concat(), cut)?;
        self.event("partition", Some(leader), "with the minority");
        Ok(())
    }

    /// Cuts the power of `nodes` at once. Their disks are mounted again when it returns.
    fn cut_power(&mut self, nodes: &[NodeId]) -> Result<()> {
        // A process that continues for a moment sees that every write fails; a paused one sees
        // nothing.
        if self.rng.random() {
            nodes.iter().try_for_each(|node| self.cluster.pause(*node))?;
        }
        nodes.iter().try_for_each(|node| self.hosts.disk_of(*node)?.cut())?;
        nodes.iter().try_for_each(|node| self.cluster.lose_power(*node))?;
        nodes.iter().try_for_each(|node| self.hosts.disk_of(*node)?.restore())
    }

    async fn fill_disk(&mut self) -> Result<()> {
        let node = self.any_node()?;
        self.event("disk_full", Some(node), "");
        self.hosts.disk_of(node)?.fill_to_reserve()?;
        // This is the duration of the fault, which the node must survive under load.
        tokio::time::sleep(Duration::from_secs(2)).await;
        ensure!(self.cluster.exit_status(node)?.is_none(), "node {node} stopped in its reserve");

        // The node gives back its log and its garbage, so the disk is filled again and again.
        let ended = wait::until(EXIT_LIMIT, "the node with a full disk to stop", async || {
            self.hosts.disk_of(node)?.fill()?;
            let status = self.cluster.exit_status(node)?;
            Ok(status.map_or_else(|| Seen::not_yet("it runs"), Seen::Done))
        })
        .await;
        self.hosts.disk_of(node)?.free()?;
        let status = ended?;
        let log = self.cluster.log_tail(node, 20)?;
        ensure!(
            status.code() == Some(DISK_FULL) && log.contains("space left"),
            "node {node} with a full disk: {status}\n{log}"
        );
        Ok(())
    }

    fn move_clocks(&mut self) -> Result<bool> {
        let Some(clocks) = &self.hosts.clocks else { return Ok(false) };
        // Nodes that verify signatures would refuse them as expired, which clients take as final.
        if self.cluster.issuer().is_some() {
            return Ok(false);
        }

        let mut notes = Vec::new();
        for host in self.hosts.network.hosts() {
            let setting = match self.rng.random_range(0..5) {
                0 => format!("+{}", self.rng.random_range(1..1000)),
                1 => format!("-{}", self.rng.random_range(1..1000)),
                2 => "+0 x3".to_owned(),
                _ => continue,
            };
            clocks.set(host, &setting)?;
            notes.push(format!("host {host}: {setting}"));
        }
        self.event("clock", None, notes.join(", "));
        Ok(!notes.is_empty())
    }

    async fn reorder_regions(&mut self) -> Result<()> {
        let mut regions: Vec<_> = self.hosts.network.hosts().map(hosts::region).collect();
        regions.shuffle(&mut self.rng);
        self.event("regions", None, regions.join(" "));
        self.cluster.set_regions(&regions).await
    }

    async fn damage_state(&mut self) -> Result<bool> {
        // sled has one file for all shards, and the node stops if it cannot read that.
        if self.cluster.engine() == Engine::Sled {
            return Ok(false);
        }
        let node = self.any_node_or_leader().await?;
        let state = self.hosts.disk_of(node)?.data_dir().join("state");
        let damage = Damage::inflict(&state, &state.with_extension("earlier"), &mut self.rng)?;
        self.event("damage", Some(node), damage.to_string());
        self.await_repair(node).await?;
        Ok(true)
    }

    async fn diverge(&mut self) -> Result<bool> {
        if !self.has_failpoints {
            return Ok(false);
        }
        // A replica that still needs a snapshot could not break the tie.
        self.cluster.wait_intact().await?;
        let node = self.any_node_or_leader().await?;
        let url = format!("{}{}", self.cluster.admin(node), path::DIVERGE);
        Http::default().request(Method::POST, &url).await?.expect_success()?;
        self.event("divergence", Some(node), "");
        self.await_repair(node).await?;
        Ok(true)
    }

    /// Perhaps kills `node` around its repair, and waits for that, because the next fault may take
    /// another copy.
    async fn await_repair(&mut self, node: NodeId) -> Result<()> {
        self.pause(0, 800).await;
        if self.rng.random() {
            self.cluster.kill(node)?;
            self.cluster.restart(node).await?;
        }
        self.cluster.wait_intact().await
    }

    /// Brings `folder` of `node` back to its state of some time ago. The node is down afterwards.
    async fn bring_back(&mut self, node: NodeId, folder: &Path) -> Result<()> {
        let disk = self.hosts.disk_of(node)?.path().to_owned();
        let aside = disk.join("aside");
        self.cluster.kill(node)?;
        tools::run(&["cp", "-a", tools::text(folder)?, tools::text(&aside)?])?;
        self.cluster.restart(node).await?;
        self.clients.progress(AWAY, READY_LIMIT).await?;
        // Only a node that has caught up has something to forget.
        let goal = self.log_entries(&self.cluster.running()).await?;
        wait::until(READY_LIMIT, &format!("node {node} to catch up"), async || {
            let entries = self.log_entries(&[node]).await?;
            Ok(Seen::when(entries >= goal, || format!("it has {entries} of {goal} entries")))
        })
        .await?;
        self.cluster.kill(node)?;
        fs::remove_dir_all(folder)?;
        fs::rename(&aside, folder)?;
        self.event("old_copy", Some(node), folder.display().to_string());
        // A later power cut must not undo it.
        tools::run(&["sync", "-f", tools::text(&disk)?])
    }

    /// Entries in the longest log of `nodes`, all shards together, purged ones included.
    async fn log_entries(&self, nodes: &[NodeId]) -> Result<u64> {
        let mut longest = 0;
        for node in nodes {
            let shards = self.cluster.status(*node).await?.shards;
            longest = shards.iter().map(|shard| shard.last_log).sum::<u64>().max(longest);
        }
        Ok(longest)
    }

    /// Replaces `old`, which is down, by a new node on an empty disk.
    async fn replace(&mut self, old: NodeId) -> Result<()> {
        let data = self.hosts.disk_of(old)?.data_dir();
        if data.exists() {
            fs::remove_dir_all(&data)?;
        }
        self.event("wipe", Some(old), "");
        self.expect_refusal(old).await?;
        fs::remove_dir_all(&data)?;
        let via = self.any_node()?;
        let new = self.cluster.launch_joining_on(self.hosts.host(old)?)?;
        self.cluster.replace(old, new, via).await?;
        self.cluster.wait_ready_of(&[new]).await?;
        self.hosts.replace(old, new)?;
        self.cluster.retire(old)
    }

    /// Starts `node`, which must stop with the advice to replace it.
    async fn expect_refusal(&mut self, node: NodeId) -> Result<()> {
        self.cluster.launch(node)?;
        let status = self.cluster.wait_exit(node, EXIT_LIMIT).await?;
        let log = self.cluster.log_tail(node, 20)?;
        ensure!(
            !status.success() && log.contains("must not vote under its old id"),
            "node {node} ended with {status}, for another reason:\n{log}"
        );
        Ok(())
    }
}
