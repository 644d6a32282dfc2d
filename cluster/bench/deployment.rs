//! Servers that are measured, together with the devices that they store.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use anyhow::{Result, bail};
use oncekey_cli::{output, progress::Progress};
use oncekey_local::Cluster;
use oncekey_server::process::cpu_time;
use serde::Serialize;
use tokio::task::JoinSet;

use crate::{
    audit::Audit,
    client::Client,
    figures::Figures,
    load::{Load, Plan},
    mutex::lock,
    population::Population,
    rivals::Running,
    target::Target,
    usage::{Cost, Meter, Usage, disk_bytes, peak_memory_bytes, to_f64},
    workload::{CONTACTS_PER_DEVICE, Profile, Workload},
};

/// First contacts per second that a closed loop is prepared for, until one has run.
const RATE_ASSUMED: f64 = if cfg!(debug_assertions) { 100.0 } else { 8_000.0 };
/// A longer closed loop is preceded by a run of this length, so that no devices are published for [`RATE_ASSUMED`].
const CALIBRATION: Duration = Duration::from_secs(10);
/// How much faster than the fastest run so far the next one may be.
const RATE_MARGIN: f64 = 1.5;
/// Clients that publish devices, or fetch for the audit.
const CLIENTS: usize = 32;

pub(crate) enum Servers {
    /// Nodes that the benchmark has started.
    Local(Box<Cluster>),
    /// Nodes that the command line names.
    Remote,
    Rival(Running),
}

pub(crate) struct Deployment {
    pub(crate) name: String,
    pub(crate) target: Arc<Target>,
    pub(crate) servers: Servers,
    pub(crate) post_quantum: Arc<Population>,
    x25519_only: Arc<Population>,
    /// First contacts per second of the fastest run so far.
    fastest: BTreeMap<Workload, f64>,
}

/// What it took to publish the post-quantum devices.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Publication {
    pub(crate) server: String,
    pub(crate) devices: u64,
    pub(crate) per_second: f64,
    pub(crate) cost: Option<Cost>,
    /// For one device. It includes making and signing the keys, which may be what limits `per_second`.
    pub(crate) client_cpu_us: Option<f64>,
    /// Size of a device in the state engine of one node. What is still in the memtables is missing.
    pub(crate) disk_bytes_per_device: Option<f64>,
    /// Of the node that has used most.
    pub(crate) peak_memory_bytes: Option<u64>,
}

impl Deployment {
    pub(crate) fn new(name: String, target: Target, servers: Servers) -> Self {
        Self {
            name,
            target: Arc::new(target),
            servers,
            post_quantum: Arc::new(Population::new(Profile::PostQuantum)),
            x25519_only: Arc::new(Population::new(Profile::X25519Only)),
            fastest: BTreeMap::new(),
        }
    }

    pub(crate) fn cluster(&mut self) -> Result<&mut Cluster> {
        let Servers::Local(cluster) = &mut self.servers else {
            bail!("this needs nodes that the benchmark has started");
        };
        Ok(cluster)
    }

    /// Publishes so many post-quantum devices, and measures that.
    pub(crate) async fn fill(&self, devices: u64) -> Result<Publication> {
        let before = self.usage_when_idle().await;
        let started = Instant::now();
        let own_cpu = cpu_time("self");
        self.publish(&self.post_quantum, devices).await?;
        let client_cpu_us = own_cpu_us_since(own_cpu, devices);
        let per_second = to_f64(devices) / started.elapsed().as_secs_f64();
        if let Servers::Rival(rival) = &self.servers {
            rival.checkpoint().await?;
        }
        let cost = self.cost_since(before, devices, Profile::PostQuantum.device_bytes()).await;
        let mut publication = Publication {
            server: self.name.clone(),
            devices,
            per_second,
            cost,
            client_cpu_us,
            disk_bytes_per_device: None,
            peak_memory_bytes: None,
        };
        if let Servers::Local(cluster) = &self.servers {
            let sizes = state_bytes(cluster)?;
            let copies = devices * sizes.len() as u64;
            publication.disk_bytes_per_device = Some(to_f64(sizes.iter().sum()) / to_f64(copies));
            let peaks = process_ids(cluster).into_iter().filter_map(peak_memory_bytes);
            publication.peak_memory_bytes = peaks.max();
        }
        Ok(publication)
    }

    async fn publish(&self, population: &Arc<Population>, devices: u64) -> Result<()> {
        let first = u32::try_from(population.devices())?;
        let numbers = first..first + u32::try_from(devices)?;
        let work = Work::new("publishing devices", numbers);
        self.run_clients(population, |mut client| {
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

    /// Publishes more devices if they might not last for `plan`, and signs the refills that it will cause.
    pub(crate) async fn prepare(&self, workload: Workload, plan: Plan) -> Result<Arc<Population>> {
        let population = match workload.profile() {
            Profile::PostQuantum => &self.post_quantum,
            Profile::X25519Only => &self.x25519_only,
        };
        let fastest = self.fastest.get(&workload).copied().unwrap_or(RATE_ASSUMED);
        let rate = plan.rate.map_or(fastest, f64::from) * RATE_MARGIN;
        #[expect(clippy::cast_possible_truncation, reason = "an estimate")]
        let contacts = (rate * plan.length().as_secs_f64()).ceil() as u64;
        let missing = contacts.saturating_sub(population.contacts_left());
        self.publish(population, missing.div_ceil(CONTACTS_PER_DEVICE.into())).await?;
        population.prepare(contacts)?;
        Ok(Arc::clone(population))
    }

    /// Measures one run. Its cost includes the warm-up, and the work that the servers put off until afterwards.
    pub(crate) async fn measure(&mut self, workload: Workload, plan: Plan) -> Result<Figures> {
        if plan.rate.is_none()
            && plan.duration > CALIBRATION
            && !self.fastest.contains_key(&workload)
        {
            self.run(workload, Plan { warm_up: Duration::ZERO, duration: CALIBRATION, ..plan })
                .await?;
        }
        self.run(workload, plan).await
    }

    async fn run(&mut self, workload: Workload, plan: Plan) -> Result<Figures> {
        loop {
            let population = self.prepare(workload, plan).await?;
            let before = self.usage_when_idle().await;
            let (started, own_cpu) = (Instant::now(), cpu_time("self"));
            let samples = Load::start(&self.target, &population, plan).finish().await?;
            let contacts = samples.iter().map(|client| client.fetches.len() as u64).sum();
            let client_cpu_us = own_cpu_us_since(own_cpu, contacts);
            let fastest = self.fastest.entry(workload).or_default();
            *fastest = fastest.max(to_f64(contacts) / started.elapsed().as_secs_f64());
            // The run was too fast for the keys and has ended early, so it is repeated with more.
            if population.contacts_left() == 0 {
                output::warn("The keys have run out, so the run is repeated with more devices.");
                continue;
            }
            return Ok(Figures {
                cost: self.cost_since(before, contacts, population.profile.refill_bytes()).await,
                client_cpu_us,
                ..Figures::of(&samples, plan)?
            });
        }
    }

    pub(crate) async fn usage_when_idle(&self) -> Option<Usage> {
        let meter = match &self.servers {
            Servers::Local(cluster) => {
                Meter { processes: process_ids(cluster), dir: Some(cluster.dir().into()) }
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
        let audit = self.audit(&self.post_quantum).await? + self.audit(&self.x25519_only).await?;
        match self.servers {
            Servers::Local(cluster) => cluster.finish().await?,
            Servers::Remote => {}
            Servers::Rival(rival) => {
                if let Err(error) = rival.stop().await {
                    output::warn(format_args!("{} had to be killed: {error:#}", self.name));
                }
            }
        }
        Ok(audit)
    }

    async fn audit(&self, population: &Arc<Population>) -> Result<Audit> {
        let work = Work::new("checking devices", population.last_contacts().into_iter());
        self.run_clients(population, |mut client| {
            let work = Arc::clone(&work);
            async move {
                while let Some(contact) = work.next() {
                    client.fetch(&contact).await?;
                }
                Ok(())
            }
        })
        .await?;
        Ok(population.audit())
    }

    async fn run_clients<F>(
        &self,
        population: &Arc<Population>,
        run: impl Fn(Client) -> F,
    ) -> Result<()>
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let clients = (0..CLIENTS).map(|number| Client::new(&self.target, population, number));
        let mut tasks = JoinSet::from_iter(clients.map(run));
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

fn process_ids(cluster: &Cluster) -> Vec<u32> {
    cluster.nodes().into_iter().filter_map(|node| cluster.process_id(node)).collect()
}

/// The size of each node's state engine on disk.
pub(crate) fn state_bytes(cluster: &Cluster) -> Result<Vec<u64>> {
    let dirs = cluster.nodes().into_iter().filter_map(|node| cluster.data_dir(node));
    dirs.map(|dir| Ok(disk_bytes(&dir.join("state"))?)).collect()
}
