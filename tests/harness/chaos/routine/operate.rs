//! How each operation is carried out, with the commands that the pages in `docs/operate` give.

use std::{
    fs, io, mem,
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use clap::ValueEnum as _;
use oncekey_admin::issuer::Issuer;
use oncekey_api::cluster::Placement;
use oncekey_client::http::Tls;
use oncekey_local::wait::{self, Seen};
use oncekey_types::NodeId;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use tokio::time::sleep;

use super::{
    health,
    options::{Operation, Options},
    site::{REGIONS, Site, host_name},
    step::{HEADING, Step},
    users::Users,
};
use crate::{
    HISTORY,
    chaos::network::{self, HostId},
    damage::Damage,
    history::{Recorder, Summary},
    report::print,
    support::check_history,
};

/// An operator pauses a node for a longer absence, because self-repair begins after five minutes.
const UNPAUSED_MAX: Duration = Duration::from_secs(4 * 60);
/// The resolver waits five seconds for a name server, so it takes the second delay for an outage.
const RESOLVER_DELAYS: [Duration; 2] = [Duration::from_secs(3), Duration::from_secs(60)];
const REPLICAS: usize = REGIONS.len();
/// A node may delete a damaged file before anything reads it.
const DAMAGE_ATTEMPTS: usize = 3;
const NOTICE_LIMIT: Duration = Duration::from_secs(10);

struct Run<'a> {
    options: &'a Options,
    site: Site,
    users: Users,
    rng: StdRng,
    /// No host has this number or a higher one, so their addresses are free.
    unused_host: HostId,
    step_began: Instant,
    /// When the machine came back that was off in this step.
    booted: Option<Instant>,
    steps: &'a mut Vec<Step>,
}

/// Runs the scenario in `dir`, and adds each step to `steps` as it ends. A step that only exceeds a
/// limit does not end the run.
pub(super) async fn run(options: &Options, dir: &Path, steps: &mut Vec<Step>) -> Result<Summary> {
    let mut rng = StdRng::seed_from_u64(options.seed);
    let mut operations = options.operations.clone();
    if operations.is_empty() {
        operations = Operation::value_variants().to_vec();
        operations.shuffle(&mut rng);
    }
    print(&format!("seed {}: {}\n\n{HEADING}", options.seed, words(&operations)));

    let issuer = Issuer::create(dir)?;
    let recorder = Recorder::create(&dir.join(HISTORY), "routine operations")?;
    let site = Site::start(options, dir, recorder.clone()).await?;
    let tls = Tls::from_pem(&fs::read(dir.join("ca.pem"))?)?;
    let mut run = Run {
        options,
        users: Users::new(&site.endpoints(), tls, issuer, recorder.clone())?,
        site,
        rng,
        unused_host: 100,
        step_began: Instant::now(),
        booted: None,
        steps,
    };

    run.load().await.context("while the keys are loaded")?;
    for operation in operations {
        recorder.event("operation", None, operation.to_string());
        let result = run.operate(operation).await;
        // The log of a node that ended says more than the error that follows.
        run.site.check_running().and(result).with_context(|| format!("during {operation}"))?;
    }

    run.site.run("cluster check").await?;
    run.end_step("check of all replicas".to_owned(), &run.site.nodes(), 0).await?;
    run.users.settle().await?;
    run.site.check_running()?;
    Ok(check_history(&recorder)?.summary)
}

impl Run<'_> {
    async fn load(&mut self) -> Result<()> {
        let loaded = self.users.start(self.options.data_bytes()).await;
        self.site.check_running().and(loaded)?;
        let name = format!("upload of {} MB", self.options.data_mb);
        self.end_step(name, &self.site.nodes(), 0).await
    }

    async fn operate(&mut self, operation: Operation) -> Result<()> {
        match operation {
            Operation::ShortReboot => self.short_reboot().await,
            Operation::LongReboot => self.long_reboot().await,
            Operation::RollingRestart => self.rolling_restart().await,
            Operation::Replacement => self.replace_all().await,
            Operation::Growth => self.grow().await,
            Operation::DamagedFile => self.damage_file().await,
            Operation::AddressChange => self.change_addresses().await,
            Operation::SlowResolver => self.slow_resolver().await,
        }
    }

    async fn short_reboot(&mut self) -> Result<()> {
        let leader = self.placement().await?.iter().find_map(|shard| shard.leader);
        let node = leader.context("no shard has a leader")?;
        let absence = Duration::from_secs(self.rng.random_range(2..=20));
        self.site.cut_power(node)?;
        self.boot_after(node, absence).await?;
        self.end_step(format!("power cut of node {node} for {absence:?}"), &[node], 0).await
    }

    async fn long_reboot(&mut self) -> Result<()> {
        let node = self.shuffled_nodes()[0];
        let absence = Duration::from_secs(self.options.reboot_seconds);
        let is_paused = absence > UNPAUSED_MAX && self.site.nodes().len() > REPLICAS;
        if is_paused {
            self.site.run(&format!("cluster pause {node}")).await?;
        }
        self.site.shut_down(node).await?;
        self.boot_after(node, absence).await?;
        if is_paused {
            self.site.run(&format!("cluster resume {node}")).await?;
        }
        self.end_step(format!("reboot of node {node} for {absence:?}"), &[node], 0).await
    }

    /// Meanwhile clients get only the other nodes, as from a load balancer with health checks.
    /// Otherwise they would wait for the absent machine, and write less for it to miss.
    async fn boot_after(&mut self, node: NodeId, absence: Duration) -> Result<()> {
        let mut others = self.site.endpoints();
        others.retain(|url| !url.contains(&host_name(node)));
        self.users.set_endpoints(&others)?;
        sleep(absence).await;

        self.site.boot(node)?;
        self.booted = Some(Instant::now());
        self.users.set_endpoints(&self.site.endpoints())
    }

    async fn rolling_restart(&mut self) -> Result<()> {
        let nodes = self.shuffled_nodes();
        for node in &nodes {
            self.site.restart(*node).await?;
        }
        self.end_step("rolling restart".to_owned(), &nodes, 0).await
    }

    async fn replace_all(&mut self) -> Result<()> {
        for (position, old) in self.shuffled_nodes().into_iter().enumerate() {
            let is_lost = position % 2 == 0;
            let region = self.site.regions[&old];
            let needed_bytes = self.replica_sizes(&[old]).await?.iter().sum();
            if is_lost {
                self.site.cut_power(old)?;
            }
            self.site.retire(old);
            self.users.set_endpoints(&self.site.endpoints())?;

            let new = self.add_joining(&[region]).await?[0];
            self.site.run(&format!("cluster replace {old} {new}")).await?;
            self.site.remove_machine(old)?;
            self.users.set_endpoints(&self.site.endpoints())?;

            let state = if is_lost { "lost" } else { "running" };
            let name = format!("node {new} replaces the {state} node {old}");
            self.end_step(name, &[new], needed_bytes).await?;
        }
        Ok(())
    }

    async fn grow(&mut self) -> Result<()> {
        let new = self.add_joining(&REGIONS).await?;
        self.site.run(&format!("cluster join {}", words(&new))).await?;
        self.users.set_endpoints(&self.site.endpoints())?;
        // One split relieves the disks. The default of eight shards would take three times as long.
        self.site.run("cluster split --shards 2").await?;

        let moved_bytes = self.replica_sizes(&new).await?.iter().sum();
        let nodes = self.site.nodes();
        self.end_step(format!("growth to {} nodes", nodes.len()), &nodes, moved_bytes).await
    }

    /// Starts a new node in each of `regions`, and waits until the status shows them.
    async fn add_joining(&mut self, regions: &[&'static str]) -> Result<Vec<NodeId>> {
        let member = self.site.nodes()[0];
        let new = self.site.add_nodes(regions).await?;
        wait::until(self.options.time_limit(), "the new nodes to ask to join", async || {
            self.site.check_running()?;
            let members = self.site.status(member).await?.members;
            let shown = members.iter().filter(|member| new.contains(&member.id)).count();
            Ok(Seen::when(shown == new.len(), || format!("the status shows {shown} of them")))
        })
        .await?;
        Ok(new)
    }

    async fn damage_file(&mut self) -> Result<()> {
        let node = self.shuffled_nodes()[0];
        let needed_bytes = self.replica_sizes(&[node]).await?.into_iter().max();
        self.damage_until_noticed(node).await?;
        health::wait_replicated(&mut self.site, REPLICAS, self.options.time_limit()).await?;
        // The alarm stays for a day after the repair, or until the node restarts.
        self.site.restart(node).await?;
        let name = format!("damaged file on node {node}");
        self.end_step(name, &[node], needed_bytes.unwrap_or_default()).await
    }

    async fn damage_until_noticed(&mut self, node: NodeId) -> Result<()> {
        let state = self.site.hosts.disk_of(node)?.data_dir().join("state");
        for _ in 0..DAMAGE_ATTEMPTS {
            match Damage::scatter(&state) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                damaged => damaged?,
            }
            if self.reports_damage(node).await {
                return Ok(());
            }
            // No fetch has read a damaged record, so it takes a scrub.
            let checked = self.site.run("cluster check").await;
            if self.reports_damage(node).await {
                return Ok(());
            }
            checked.context("no alarm explains the failed check")?;
        }
        bail!("node {node} has noticed none of {DAMAGE_ATTEMPTS} damaged files")
    }

    async fn reports_damage(&self, node: NodeId) -> bool {
        let reported = wait::until(NOTICE_LIMIT, "the alarm", async || {
            let alarms = self.site.status(node).await?.alarms;
            let is_raised = alarms.iter().any(|alarm| alarm.name == "replica_damaged");
            Ok(Seen::when(is_raised, String::new))
        });
        reported.await.is_ok()
    }

    async fn change_addresses(&mut self) -> Result<()> {
        let nodes = self.shuffled_nodes();
        let (rebooted, running) = (nodes[0], nodes[1]);
        self.site.shut_down(rebooted).await?;
        self.change_address(rebooted)?;
        self.boot_after(rebooted, Duration::ZERO).await?;
        self.end_step(format!("new address of node {rebooted} in a reboot"), &[rebooted], 0)
            .await?;

        self.change_address(running)?;
        self.end_step(format!("new address of the running node {running}"), &[running], 0).await
    }

    fn change_address(&mut self, node: NodeId) -> Result<()> {
        let address = network::address(self.unused_host);
        self.unused_host += 1;
        self.site.hosts.network.set_address(self.site.hosts.host_of(node)?, address)?;
        self.site.dns.set(host_name(node), address);
        Ok(())
    }

    async fn slow_resolver(&mut self) -> Result<()> {
        for (node, delay) in self.shuffled_nodes().into_iter().zip(RESOLVER_DELAYS) {
            let name = format!("restart of node {node} while a name server takes {delay:?}");
            self.site.dns.delay_first_server(delay);
            self.site.restart(node).await.with_context(|| name.clone())?;
            self.end_step(name, &[node], 0).await?;
        }
        self.site.dns.delay_first_server(Duration::ZERO);
        Ok(())
    }

    /// Waits until the cluster has recovered, and measures all that has happened since the last
    /// step. The `affected` nodes had to copy `needed_bytes` of keys.
    async fn end_step(
        &mut self,
        name: String,
        affected: &[NodeId],
        needed_bytes: u64,
    ) -> Result<()> {
        health::wait_replicated(&mut self.site, REPLICAS, self.options.time_limit()).await?;
        let until_replicated = self.booted.take().unwrap_or(self.step_began).elapsed();
        let uncleared_alarms = health::uncleared_alarms(&self.site).await?;
        let traffic = self.users.take_traffic().await?;
        let mut step = Step {
            name,
            duration: mem::replace(&mut self.step_began, Instant::now()).elapsed(),
            until_replicated,
            needed_bytes,
            traffic,
            uncleared_alarms,
            ..Step::default()
        };

        for node in self.site.nodes() {
            let memory_bytes = self.site.take_peak_memory(node)?;
            let hosts = &self.site.hosts;
            let usage =
                if affected.contains(&node) { &mut step.affected } else { &mut step.others };
            usage.nodes += 1;
            usage.received_bytes += hosts.network.take_received(hosts.host_of(node)?)?;
            usage.memory_bytes = usage.memory_bytes.max(memory_bytes);
            let used_percent = hosts.disk_of(node)?.used_percent()?;
            step.fullest_disk_percent = step.fullest_disk_percent.max(used_percent);
        }

        print(&step.to_string());
        for violation in step.violations() {
            print(&format!("FAILED: {violation}"));
        }
        self.steps.push(step);
        Ok(())
    }

    /// The bytes of keys in each replica on `nodes`.
    async fn replica_sizes(&self, nodes: &[NodeId]) -> Result<Vec<u64>> {
        let mut sizes = Vec::new();
        for shard in self.placement().await? {
            let bytes = self.options.data_bytes() * u64::from(shard.users_per_million) / 1_000_000;
            sizes.extend(shard.replicas.iter().filter(|node| nodes.contains(node)).map(|_| bytes));
        }
        Ok(sizes)
    }

    async fn placement(&self) -> Result<Vec<Placement>> {
        Ok(self.site.status(self.site.nodes()[0]).await?.placement)
    }

    fn shuffled_nodes(&mut self) -> Vec<NodeId> {
        let mut nodes = self.site.nodes();
        nodes.shuffle(&mut self.rng);
        nodes
    }
}

fn words(items: &[impl ToString]) -> String {
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
}
