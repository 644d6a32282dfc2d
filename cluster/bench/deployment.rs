//! Servers that are measured, together with the devices that they store.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use anyhow::{Result, bail};
use futures_util::future::try_join_all;
use oncekey_cli::{output, progress::Progress};
use oncekey_local::Cluster;
use oncekey_server::process::cpu_time;
use oncekey_state_machine::command::Policy;
use serde::Serialize;
use tokio::task::JoinSet;

use crate::{
    audit::Audit,
    client::Client,
    figures::{Figures, Timeline},
    load::{Load, Plan},
    load_balancer::LoadBalancer,
    metrics::Metrics,
    mutex::lock,
    population::Population,
    quota::CpuQuota,
    rivals::Running,
    target::Target,
    usage::{Cost, Meter, Usage, disk_bytes, peak_memory_bytes, to_f64},
    workload::{Profile, Workload},
};

/// First contacts per second that a closed loop is prepared for, until one has run.
const RATE_ASSUMED: f64 = if cfg!(debug_assertions) { 100.0 } else { 3_000.0 };
/// A longer closed loop is preceded by a run of this length, so that no devices are published for
/// [`RATE_ASSUMED`].
const CALIBRATION: Duration = Duration::from_secs(10);
/// How much faster than the fastest run so far the next one may be.
const RATE_MARGIN: f64 = 1.5;
/// Clients that publish devices, or fetch for the audit.
const CLIENTS: usize = 32;

pub(crate) enum Servers {
    /// Nodes that the benchmark has started.
    Local {
        cluster: Box<Cluster>,
        load_balancer: Option<LoadBalancer>,
        /// The percentage of a core that each node gets during a measured run.
        cpu_quota: Option<u16>,
    },
    /// Nodes that the command line names.
    Remote,
    Rival(Running),
}

pub(crate) struct Deployment {
    pub(crate) name: String,
    pub(crate) target: Arc<Target>,
    pub(crate) servers: Servers,
    pub(crate) population: Arc<Population>,
    /// First contacts per second of the fastest run so far.
    fastest: BTreeMap<Workload, f64>,
}

/// What it took to publish the devices.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Publication {
    pub(crate) server: String,
    pub(crate) devices: u64,
    pub(crate) per_second: f64,
    pub(crate) cost: Option<Cost>,
    /// For one device. It includes making and signing the keys, which may be what limits
    /// `per_second`.
    pub(crate) client_cpu_us: Option<f64>,
    /// Size of a device in the state engine of one node. What is still in the memtables is missing.
    pub(crate) disk_bytes_per_device: Option<f64>,
    /// Of the node that has used most.
    pub(crate) peak_memory_bytes: Option<u64>,
}

impl Deployment {
    pub(crate) fn new(name: String, profile: Profile, target: Target, servers: Servers) -> Self {
        Self {
            name,
            target: Arc::new(target),
            servers,
            population: Arc::new(Population::new(profile)),
            fastest: BTreeMap::new(),
        }
    }

    pub(crate) fn cluster(&mut self) -> Result<&mut Cluster> {
        let Servers::Local { cluster, .. } = &mut self.servers else {
            bail!("this needs nodes that the benchmark has started");
        };
        Ok(cluster)
    }

    /// Publishes so many devices, and measures that.
    pub(crate) async fn fill(&self, devices: u64) -> Result<Publication> {
        let before = self.usage_when_idle().await;
        let started = Instant::now();
        let own_cpu = cpu_time("self");
        self.publish(devices).await?;
        let client_cpu_us = own_cpu_us_since(own_cpu, devices);
        let per_second = to_f64(devices) / started.elapsed().as_secs_f64();

        if let Servers::Rival(rival) = &self.servers {
            rival.checkpoint().await?;
        }
        let cost = self.cost_since(before, devices, self.population.profile.device_bytes()).await;

        let mut publication = Publication {
            server: self.name.clone(),
            devices,
            per_second,
            cost,
            client_cpu_us,
            disk_bytes_per_device: None,
            peak_memory_bytes: None,
        };

        if let Servers::Local { cluster, .. } = &self.servers {
            let sizes = state_bytes(cluster)?;
            let copies = devices * sizes.len() as u64;
            publication.disk_bytes_per_device = Some(to_f64(sizes.iter().sum()) / to_f64(copies));
            let peaks = self.nodes().into_iter().filter_map(peak_memory_bytes);
            publication.peak_memory_bytes = peaks.max();
        }
        Ok(publication)
    }

    async fn publish(&self, devices: u64) -> Result<()> {
        let first = u32::try_from(self.population.devices())?;
        let work = Work::new("publishing devices", first..first + u32::try_from(devices)?);

        self.run_clients(|client| {
            let work = Arc::clone(&work);
            async move {
                while let Some(number) = work.next() {
                    client.publish(number).await?;
                }
                Ok(())
            }
        })
        .await
    }

    /// Publishes more devices if they might not last for `plan`, and signs the refills that it will
    /// cause.
    pub(crate) async fn prepare(&self, plan: Plan) -> Result<()> {
        if plan.workload == Workload::Polls {
            return Ok(());
        }

        let fastest = self.fastest.get(&plan.workload).copied().unwrap_or(RATE_ASSUMED);
        let rate = plan.rate.map_or(fastest, f64::from) * RATE_MARGIN;
        #[expect(clippy::cast_possible_truncation, reason = "an estimate")]
        let contacts = (rate * plan.length().as_secs_f64()).ceil() as u64;

        let missing = contacts.saturating_sub(self.population.contacts_left());
        self.publish(missing.div_ceil(self.population.profile.contacts_per_device().into()))
            .await?;
        self.population.prepare(contacts)
    }

    /// Returns the clients for `plan`. Their handshakes would otherwise distort a short run.
    pub(crate) async fn connect(&self, plan: Plan) -> Result<Vec<Client>> {
        let clients = Client::many(&self.target, &self.population, plan.clients.into());
        if matches!(plan.workload, Workload::SteadyState | Workload::FixedRate) {
            try_join_all(clients.iter().map(Client::connect)).await?;
        }
        Ok(clients)
    }

    /// Measures one run. Its cost includes the warm-up, and the work that the servers put off until
    /// afterwards.
    pub(crate) async fn measure(&mut self, mut plan: Plan) -> Result<(Figures, Timeline)> {
        // Nodes keep the keys that they have handed out for as long as a fetch can be retried.
        let retry_window = Duration::from_millis(Policy::default().retry_window_ms);
        if plan.duration >= retry_window && !matches!(self.servers, Servers::Rival(_)) {
            plan.warm_up = plan.warm_up.max(retry_window);
        }

        let is_rate_known = plan.rate.is_some() || self.fastest.contains_key(&plan.workload);
        if !is_rate_known && plan.duration > CALIBRATION {
            self.run(Plan { warm_up: Duration::ZERO, duration: CALIBRATION, ..plan }).await?;
        }
        self.run(plan).await
    }

    async fn run(&mut self, plan: Plan) -> Result<(Figures, Timeline)> {
        loop {
            self.prepare(plan).await?;
            let clients = self.connect(plan).await?;
            let metrics_before = self.metrics().await?;
            let before = self.usage_when_idle().await;

            let quotas = self.limit_cpu()?;
            let started = Instant::now();
            let own_cpu = cpu_time("self");
            let samples = Load::start(clients, &self.population, plan).finish().await?;
            drop(quotas);

            let contacts = samples.iter().map(|client| client.fetches.len() as u64).sum();
            let client_cpu_us = own_cpu_us_since(own_cpu, contacts);
            let fastest = self.fastest.entry(plan.workload).or_default();
            *fastest = fastest.max(to_f64(contacts) / started.elapsed().as_secs_f64());

            let takes_keys = plan.workload != Workload::Polls;
            if takes_keys && self.population.contacts_left() == 0 {
                output::warn("The keys have run out, so the run is repeated with more devices.");
                continue;
            }

            let key_bytes = if takes_keys { self.population.profile.refill_bytes() } else { 0 };
            let cost = self.cost_since(before, contacts, key_bytes).await;
            let commands_per_entry =
                self.metrics().await?.since(&metrics_before).commands_per_entry();
            let figures = Figures::of(&samples, plan)?;
            let figures = Figures { cost, client_cpu_us, commands_per_entry, ..figures };
            return Ok((figures, Timeline::of(&samples, plan)));
        }
    }

    /// The process ids of the local nodes.
    pub(crate) fn nodes(&self) -> Vec<u32> {
        let Servers::Local { cluster, .. } = &self.servers else { return Vec::new() };
        cluster.nodes().into_iter().filter_map(|node| cluster.process_id(node)).collect()
    }

    fn limit_cpu(&self) -> Result<Vec<CpuQuota>> {
        let Servers::Local { cpu_quota: Some(percent), .. } = self.servers else {
            return Ok(Vec::new());
        };
        self.nodes().into_iter().map(|node| CpuQuota::apply(node, percent)).collect()
    }

    pub(crate) async fn metrics(&self) -> Result<Metrics> {
        match &self.servers {
            Servers::Local { cluster, .. } => Metrics::read(cluster).await,
            Servers::Remote | Servers::Rival(_) => Ok(Metrics::default()),
        }
    }

    async fn usage_when_idle(&self) -> Option<Usage> {
        let meter = match &self.servers {
            Servers::Local { cluster, load_balancer, .. } => {
                let mut processes = self.nodes();
                processes.extend(load_balancer.as_ref().map(|balancer| balancer.process.id()));
                let has_front = load_balancer.is_some();
                Meter { processes, has_front, dir: Some(cluster.dir().into()) }
            }
            Servers::Remote => return None,
            Servers::Rival(rival) => rival.meter(),
        };
        meter.read_when_idle().await
    }

    async fn cost_since(
        &self,
        before: Option<Usage>,
        operations: u64,
        key_bytes: u64,
    ) -> Option<Cost> {
        Some(self.usage_when_idle().await?.cost_since(&before?, operations, key_bytes))
    }

    /// Audits the keys that were fetched, and stops the servers.
    pub(crate) async fn finish(self) -> Result<Audit> {
        let audit = self.audit().await?;

        match self.servers {
            Servers::Local { cluster, .. } => cluster.finish().await?,
            Servers::Remote => {}
            Servers::Rival(rival) => {
                if let Err(error) = rival.stop().await {
                    output::warn(format_args!("{} had to be killed: {error:#}", self.name));
                }
            }
        }
        Ok(audit)
    }

    async fn audit(&self) -> Result<Audit> {
        let work = Work::new("checking devices", self.population.contacted().into_iter());
        self.run_clients(|client| {
            let work = Arc::clone(&work);
            async move {
                while let Some(member) = work.next() {
                    client.fetch(&member, &member.token).await?;
                }
                Ok(())
            }
        })
        .await?;
        Ok(self.population.audit())
    }

    async fn run_clients<F>(&self, run: impl Fn(Client) -> F) -> Result<()>
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let clients = Client::many(&self.target, &self.population, CLIENTS);
        let mut tasks = JoinSet::from_iter(clients.into_iter().map(run));
        while let Some(result) = tasks.join_next().await {
            result??;
        }
        Ok(())
    }
}

/// Items that several clients share, with their progress.
struct Work<I> {
    items: Mutex<I>,
    progress: Progress,
}

impl<I: ExactSizeIterator> Work<I> {
    fn new(what: &'static str, items: I) -> Arc<Self> {
        Arc::new(Self { progress: Progress::new(what, items.len()), items: Mutex::new(items) })
    }

    fn next(&self) -> Option<I::Item> {
        let item = lock(&self.items).next();
        match item {
            Some(_) => self.progress.advance(1),
            None => self.progress.finish(),
        }
        item
    }
}

/// The CPU time of this program for each of so many `operations`, since it was `before`.
fn own_cpu_us_since(before: Option<Duration>, operations: u64) -> Option<f64> {
    let spent = cpu_time("self")? - before?;
    Some(spent.as_secs_f64() * 1e6 / to_f64(operations))
}

/// The size of each node's state engine on disk.
pub(crate) fn state_bytes(cluster: &Cluster) -> Result<Vec<u64>> {
    let dirs = cluster.nodes().into_iter().filter_map(|node| cluster.data_dir(node));
    dirs.map(|dir| Ok(disk_bytes(&dir.join("state"))?)).collect()
}
