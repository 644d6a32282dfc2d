//! Starts the servers, and measures what the command line asks for.

use std::{iter, path::Path, sync::Arc, thread};

use anyhow::{Context as _, Result, ensure};
use oncekey_admin::issuer::{Claims, Issuer, KEY_FILE};
use oncekey_cli::{input::tls, output, runtime::WORKER_THREADS};
use oncekey_local::{Certs, Cluster, Regions};
use oncekey_types::{NodeId, plural};

use crate::{
    args::{Arguments, NODES},
    deployment::{Deployment, Servers},
    failover,
    figures::Figures,
    growth, import,
    load::Plan,
    report::{ONCEKEY, Report, Step, throughput_ratio},
    resources::Sampler,
    rivals::{Rival, Running},
    target::{Credentials, TOKEN_LIFETIME, Target},
    usage::{REPLICAS, sync_ms},
    workload::{Profile, Workload},
};

/// The least `storage.cache_bytes` that a node accepts, and its default.
const CACHE_BYTES_MIN: u64 = 1 << 20;
const CACHE_BYTES_DEFAULT: u64 = 256 << 20;

pub(crate) async fn run(arguments: &Arguments) -> Result<Report> {
    let mut report = Report {
        command: Vec::from_iter(std::env::args()).join(" "),
        version: env!("CARGO_PKG_VERSION"),
        cpus: cores(),
        debug_build: cfg!(debug_assertions),
        rate: arguments.rate,
        ..Report::default()
    };
    let data_bytes = arguments.data_mb * 1_000_000;
    let mut oncekey = if arguments.endpoints.is_empty() {
        check_free_disk(arguments)?;
        let cache_bytes = (data_bytes / 4).clamp(CACHE_BYTES_MIN, CACHE_BYTES_DEFAULT);
        let cluster = start_nodes(arguments, cache_bytes).await?;
        report.cache_bytes = Some(cache_bytes);
        report.sync_ms = Some(sync_ms(cluster.dir(), NODES)?);
        local(arguments, cluster)?
    } else {
        remote(arguments)?
    };
    let mut rivals = Vec::new();
    for &rival in &arguments.rivals {
        rivals.push(start_rival(rival, &mut oncekey).await.with_context(|| rival.name())?);
    }

    let devices = data_bytes.div_ceil(Profile::PostQuantum.device_bytes());
    for deployment in iter::once(&oncekey).chain(&rivals) {
        let name = &deployment.name;
        let publication = deployment.fill(devices).await.with_context(|| name.clone())?;
        let (devices, per_second) = (plural(devices, "device"), publication.per_second);
        output::line(format_args!("{name}: {devices} are stored, {per_second:.0} a second"));
        report.publications.push(publication);
    }
    let sampler = match arguments.resources {
        Some(_) => Some(Sampler::start(oncekey.cluster()?)),
        None => None,
    };
    for &workload in arguments.workloads() {
        for &clients in &arguments.clients {
            let all = iter::once(&mut oncekey).chain(&mut rivals).collect();
            let plan = arguments.plan(workload, clients);
            report.steps.extend(compare(all, workload, plan, arguments.runs).await?);
        }
    }
    if let Some(sampler) = sampler {
        report.resources = sampler.stop()?;
    }
    for rival in rivals {
        report.audits.insert(rival.name.clone(), rival.finish().await?);
    }
    run_experiments(&mut oncekey, arguments, &mut report).await?;
    let published = oncekey.post_quantum.devices() as u64;
    report.data_mb = published * Profile::PostQuantum.device_bytes() / 1_000_000;
    report.audits.insert(oncekey.name.clone(), oncekey.finish().await?);
    Ok(report)
}

/// Fails if not even the keys fit. Logs and compactions need more, by a factor that depends on the store.
fn check_free_disk(arguments: &Arguments) -> Result<()> {
    let stores = 1 + arguments.rivals.iter().filter(|rival| rival.uses_disk()).count() as u64;
    let needed_mb = arguments.data_mb * u64::from(REPLICAS) * stores;
    let dir = std::env::temp_dir();
    let disk =
        rustix::fs::statvfs(&dir).with_context(|| format!("cannot use {}", dir.display()))?;
    let free_mb = disk.f_bavail * disk.f_frsize / 1_000_000;
    ensure!(
        needed_mb <= free_mb,
        "the keys alone need {needed_mb} MB for {REPLICAS} replicas of {}, but {} has {free_mb} MB free; lower \
         --data-mb or set TMPDIR",
        plural(stores, "store"),
        dir.display()
    );
    Ok(())
}

/// Measures the deployments in turns. The first is Oncekey.
async fn compare(
    mut deployments: Vec<&mut Deployment>,
    workload: Workload,
    plan: Plan,
    runs: u16,
) -> Result<Vec<Step>> {
    let mut figures = vec![Vec::new(); deployments.len()];
    for _ in 0..runs {
        for (deployment, figures) in deployments.iter_mut().zip(&mut figures) {
            let run = deployment.measure(workload, plan).await;
            let run = run.with_context(|| deployment.name.clone())?;
            let (name, per_second, p99_ms) = (&deployment.name, run.per_second, run.fetch.p99_ms);
            output::line(format_args!(
                "{name}: {per_second:.0} a second, fetches at p99 {p99_ms:.1} ms"
            ));
            figures.push(run);
        }
    }
    let steps = deployments.iter().zip(&figures).map(|(deployment, runs)| Step {
        server: deployment.name.clone(),
        workload,
        clients: plan.clients,
        median: Figures::median(runs),
        runs: runs.clone(),
        oncekey_ratio: throughput_ratio(&figures[0], runs).filter(|_| deployment.name != ONCEKEY),
    });
    Ok(steps.collect())
}

async fn run_experiments(
    oncekey: &mut Deployment,
    arguments: &Arguments,
    report: &mut Report,
) -> Result<()> {
    let plan = |workload| arguments.plan(workload, arguments.most_clients());
    for _ in 0..arguments.kill_leader.unwrap_or_default() {
        let failover = failover::kill_leader(oncekey, plan(Workload::SteadyState)).await?;
        let (node, gap_ms) = (failover.node, failover.gap_ms);
        output::line(format_args!("killed node {node}: {gap_ms:.0} ms without a response"));
        report.failovers.push(failover);
    }
    if let Some(devices) = arguments.import {
        let plan = plan(Workload::FixedRate);
        // One long run gives a steadier p99 to compare with than the median of short ones.
        let plan = Plan { duration: plan.duration * arguments.runs.into(), ..plan };
        report.import = Some(import::measure(oncekey, devices, plan).await?);
    }
    if arguments.grows() {
        report.growth = Some(growth::grow(oncekey, arguments).await?);
    }
    Ok(())
}

/// Starts nodes that share the cores of this machine, and otherwise have the default configuration.
async fn start_nodes(arguments: &Arguments, cache_bytes: u64) -> Result<Cluster> {
    let mut builder =
        Cluster::builder().nodes(NODES).engine(arguments.engine).tls().authenticated();
    builder = builder.set("storage.cache_bytes", i64::try_from(cache_bytes)?);
    if std::env::var_os(WORKER_THREADS).is_none() {
        let share = (cores() / usize::from(NODES)).max(1).to_string();
        for node in 1..=arguments.grow.unwrap_or(NODES) {
            builder = builder.variable(NodeId(node.into()), WORKER_THREADS, share.clone());
        }
    }
    if arguments.continents {
        builder = builder.regions(Regions::continents()?);
    }
    builder.start().await
}

fn local(arguments: &Arguments, cluster: Cluster) -> Result<Deployment> {
    let (ca, key) = (cluster.certs().map(Certs::ca), cluster.dir().join(KEY_FILE));
    let credentials = credentials(arguments, ca.as_deref(), Some(&key))?;
    let target = Target::new(&cluster.endpoints(), credentials)?;
    Ok(Deployment::new(ONCEKEY.to_owned(), target, Servers::Local(Box::new(cluster))))
}

fn remote(arguments: &Arguments) -> Result<Deployment> {
    let credentials =
        credentials(arguments, arguments.ca.file.as_deref(), arguments.token_key.as_deref())?;
    let target = Target::new(&arguments.endpoints, credentials)?;
    Ok(Deployment::new(ONCEKEY.to_owned(), target, Servers::Remote))
}

/// Starts a store whose front has the certificate of the nodes, and trusts their issuer.
async fn start_rival(rival: Rival, oncekey: &mut Deployment) -> Result<Deployment> {
    let running = Running::start(rival, oncekey.cluster()?).await?;
    let target = Target::new(&[running.endpoint()], Arc::clone(&oncekey.target.credentials))?;
    Ok(Deployment::new(rival.name(), target, Servers::Rival(running)))
}

fn credentials(
    arguments: &Arguments,
    ca: Option<&Path>,
    token_key: Option<&Path>,
) -> Result<Arc<Credentials>> {
    let claims = Claims {
        issuer: arguments.token_issuer.clone(),
        audience: arguments.token_audience.clone(),
        lifetime: TOKEN_LIFETIME,
        ..Claims::new("")
    };
    let issuer = token_key.map(Issuer::open).transpose()?;
    Ok(Arc::new(Credentials::new(tls(ca)?, issuer.map(|issuer| (issuer, claims)))))
}

fn cores() -> usize {
    thread::available_parallelism().map_or(1, usize::from)
}
