//! Starts the servers, and measures what the command line asks for.

use std::{fs, iter, path::Path, sync::Arc, thread};

use anyhow::{Context as _, Result, ensure};
use futures_util::future::join_all;
use oncekey_admin::{
    backend_key,
    issuer::{Claims, Issuer, KEY_FILE},
};
use oncekey_api::header::BACKEND_KEY_PREFIX;
use oncekey_cli::{input::tls, output};
use oncekey_local::{Builder, Certs, Cluster, Regions, binary, continents};
use oncekey_types::{NodeId, plural};

use crate::{
    args::{Arguments, NODES, ONCEKEY, Variant},
    counts,
    deployment::{Deployment, Servers},
    figures::{Figures, Timeline},
    growth, idle, import,
    load::Plan,
    load_balancer::LoadBalancer,
    operator,
    report::{GROWN, Report, Step},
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
        cpus: thread::available_parallelism().map_or(1, usize::from),
        debug_build: cfg!(debug_assertions),
        profile: arguments.profile,
        rate: arguments.rate,
        cpu_quota: arguments.cpu_quota,
        ..Report::default()
    };

    let mut deployments = if arguments.endpoints.is_empty() {
        check_free_disk(arguments)?;
        report.cache_bytes = Some(cache_bytes(arguments));
        report.sync_ms = Some(sync_ms(tempfile::tempdir()?.path(), NODES)?);
        start_all(arguments).await?
    } else {
        vec![remote(arguments)?]
    };

    let device_bytes = arguments.profile.device_bytes();
    let devices = (arguments.data_mb * 1_000_000).div_ceil(device_bytes);
    for deployment in &mut deployments {
        let name = deployment.name.clone();
        let publication = deployment.fill(devices).await.with_context(|| name.clone())?;
        output::line(format_args!("{name}: {} are stored", plural(devices, "device")));
        report.publications.push(publication);

        if name.ends_with(GROWN) {
            grow(deployment, arguments, &mut report).await?;
        }
    }

    measure(&mut deployments, arguments, &mut report).await?;
    report.data_mb = deployments[0].population.devices() as u64 * device_bytes / 1_000_000;

    // The fronts of the other stores use files of the first cluster, so that ends last.
    for deployment in deployments.into_iter().rev() {
        report.audits.insert(deployment.name.clone(), deployment.finish().await?);
    }
    Ok(report)
}

/// Takes `oncekey` through its sizes, and counts before and after each step that adds nodes.
async fn grow(oncekey: &mut Deployment, arguments: &Arguments, report: &mut Report) -> Result<()> {
    let adds_nodes = arguments.sizes() != [NODES];
    if adds_nodes {
        report.counts.push(counts::measure(oncekey, arguments).await?);
    }

    for &nodes in arguments.sizes() {
        report.growth.push(growth::grow(oncekey, nodes, arguments).await?);
        if adds_nodes {
            report.counts.push(counts::measure(oncekey, arguments).await?);
        }
    }
    Ok(())
}

/// Fails if not even the keys fit. Logs and compactions need more, by a factor that depends on the
/// store.
fn check_free_disk(arguments: &Arguments) -> Result<()> {
    let sizes = if arguments.grows() { 2 } else { 1 };
    let clusters = arguments.variants().len() * sizes + usize::from(arguments.load_balancer);
    let rivals = arguments.rivals.iter().filter(|rival| rival.uses_disk()).count();
    let stores = (clusters + rivals) as u64;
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

async fn measure(
    deployments: &mut [Deployment],
    arguments: &Arguments,
    report: &mut Report,
) -> Result<()> {
    if arguments.idle {
        let clusters = deployments.iter().filter(|deployment| !deployment.nodes().is_empty());
        let measuring = clusters.map(async |cluster| {
            let idle = idle::measure(&cluster.nodes(), arguments.runs, arguments.duration()).await;
            Some((cluster.name.clone(), idle?))
        });
        report.idle = join_all(measuring).await.into_iter().flatten().collect();
    }

    let sampler = match arguments.resources {
        Some(_) => Some(Sampler::start(deployments[0].cluster()?)),
        None => None,
    };
    for &workload in arguments.workloads() {
        report.steps.extend(compare(deployments, arguments.plan(workload), arguments.runs).await?);
    }
    if let Some(sampler) = sampler {
        report.resources = sampler.stop()?;
    }

    if let Some(devices) = arguments.import {
        let plan = arguments.plan(Workload::FixedRate);
        // One long run gives a steadier p99 to compare with than the median of short ones.
        let plan = Plan { duration: plan.duration * arguments.runs.into(), ..plan };
        report.import = Some(import::measure(&mut deployments[0], devices, plan).await?);
    }
    Ok(())
}

/// Measures the deployments in turns.
async fn compare(deployments: &mut [Deployment], plan: Plan, runs: u16) -> Result<Vec<Step>> {
    let mut figures = vec![(Vec::new(), Timeline::default()); deployments.len()];
    for _ in 0..runs {
        for (deployment, (figures, timeline)) in deployments.iter_mut().zip(&mut figures) {
            // A cluster that has grown keeps its number of clients for each node.
            let nodes = u16::try_from(deployment.nodes().len())?.max(NODES);
            let clients = u32::from(plan.clients) * u32::from(nodes) / u32::from(NODES);
            let plan = Plan { clients: clients.try_into()?, ..plan };

            let measured = deployment.measure(plan).await;
            let (run, rates) = measured.with_context(|| deployment.name.clone())?;
            output::line(format_args!(
                "{}: {:.0} a second, p99 {:.1} ms",
                deployment.name, run.per_second, run.fetch.p99_ms
            ));
            figures.push(run);
            *timeline = rates;
        }
    }

    let steps = deployments.iter().zip(figures).map(|(deployment, (runs, timeline))| Step {
        server: deployment.name.clone(),
        workload: plan.workload,
        median: Figures::median(&runs),
        runs,
        timeline,
    });
    Ok(steps.collect())
}

/// Starts all that is to be compared. The first deployment is the plain cluster.
async fn start_all(arguments: &Arguments) -> Result<Vec<Deployment>> {
    let mut all = Vec::new();

    for variant in &arguments.variants() {
        let grown = arguments.grows().then(|| format!("{}{GROWN}", variant.name));
        for name in iter::once(variant.name.clone()).chain(grown) {
            let cluster = start(arguments, nodes(arguments, variant)?).await?;
            // Latency depends on the leader's region, but a growing cluster must spread its
            // leaders.
            if arguments.continents && !arguments.grows() {
                continents::place_leaders(&cluster).await?;
            }

            all.push(local(arguments, name, cluster, None)?);
        }
    }

    if arguments.load_balancer {
        let nodes =
            nodes(arguments, &Variant::default())?.set("http.trusted_proxies", vec!["127.0.0.1"]);
        let cluster = start(arguments, nodes).await?;
        let load_balancer = LoadBalancer::start(&cluster).await?;
        all.push(local(arguments, format!("{ONCEKEY}-lb"), cluster, Some(load_balancer))?);
    }

    for &rival in &arguments.rivals {
        let started = start_rival(rival, &mut all[0]).await.with_context(|| rival.name())?;
        all.push(started);
    }
    Ok(all)
}

async fn start(arguments: &Arguments, nodes: Builder) -> Result<Cluster> {
    match arguments.backup.as_ref().zip(arguments.backup_key.as_ref()) {
        Some((folder, key)) => operator::start_restored(nodes, folder, key).await,
        None => nodes.start().await,
    }
}

/// The cache is small enough that most keys are not in it, as in a real cluster.
fn cache_bytes(arguments: &Arguments) -> u64 {
    (arguments.data_mb * 1_000_000 / 4).clamp(CACHE_BYTES_MIN, CACHE_BYTES_DEFAULT)
}

/// Configures nodes with TLS and authentication. Apart from their cache, they keep the default
/// settings and threads.
fn nodes(arguments: &Arguments, variant: &Variant) -> Result<Builder> {
    let mut builder = Cluster::builder().nodes(NODES).tls().authenticated();
    builder = builder.set("storage.cache_bytes", i64::try_from(cache_bytes(arguments))?);
    if arguments.continents {
        builder = builder.regions(Regions::continents()?);
    }

    for (variable, value) in &variant.variables {
        if variable == binary::VARIABLE {
            builder = builder.program(value);
        }
        for node in 1..=arguments.sizes().last().copied().unwrap_or(NODES) {
            builder = builder.variable(NodeId(node.into()), variable, value);
        }
    }
    Ok(builder)
}

fn local(
    arguments: &Arguments,
    name: String,
    cluster: Cluster,
    load_balancer: Option<LoadBalancer>,
) -> Result<Deployment> {
    let ca = cluster.certs().map(Certs::ca);
    let key = if arguments.profile == Profile::Backend { backend_key::FILE } else { KEY_FILE };
    let credentials = credentials(arguments, ca.as_deref(), Some(&cluster.dir().join(key)))?;
    let endpoints = match &load_balancer {
        Some(load_balancer) => vec![load_balancer.endpoint()],
        None => cluster.endpoints(),
    };

    let cluster = Box::new(cluster);
    let servers = Servers::Local { cluster, load_balancer, cpu_quota: arguments.cpu_quota };
    Ok(Deployment::new(name, arguments.profile, Target::new(&endpoints, credentials)?, servers))
}

fn remote(arguments: &Arguments) -> Result<Deployment> {
    let key = arguments.backend_key.as_deref().or(arguments.token_key.as_deref());
    let credentials = credentials(arguments, arguments.ca.file.as_deref(), key)?;
    let target = Target::new(&arguments.endpoints, credentials)?;
    Ok(Deployment::new(ONCEKEY.to_owned(), arguments.profile, target, Servers::Remote))
}

/// Starts a store whose front has the certificate of the nodes, and accepts their credentials.
async fn start_rival(rival: Rival, oncekey: &mut Deployment) -> Result<Deployment> {
    let running = Running::start(rival, oncekey.cluster()?).await?;
    let target = Target::new(&[running.endpoint()], Arc::clone(&oncekey.target.credentials))?;
    Ok(Deployment::new(rival.name(), oncekey.population.profile, target, Servers::Rival(running)))
}

/// The file `key` has a backend key, or for the library the key that signs tokens.
fn credentials(
    arguments: &Arguments,
    ca: Option<&Path>,
    key: Option<&Path>,
) -> Result<Arc<Credentials>> {
    if arguments.profile == Profile::Backend {
        let key = key.map(read_backend_key).transpose()?;
        return Ok(Arc::new(Credentials::of_backend(tls(ca)?, key.as_deref())));
    }

    let claims = Claims {
        issuer: arguments.token_issuer.clone(),
        audience: arguments.token_audience.clone(),
        lifetime: TOKEN_LIFETIME,
        ..Claims::new("")
    };
    let issuer = key.map(Issuer::open).transpose()?;
    Ok(Arc::new(Credentials::new(tls(ca)?, issuer.map(|issuer| (issuer, claims)))))
}

fn read_backend_key(file: &Path) -> Result<String> {
    // The errors name the file, so that name must not be a key.
    let name = file.to_string_lossy();
    ensure!(
        !name.starts_with(BACKEND_KEY_PREFIX),
        "--backend-key takes a file, not the key itself"
    );

    let text = fs::read_to_string(file).with_context(|| format!("cannot read {name}"))?;
    let key = text.trim();
    let is_key = key.starts_with(BACKEND_KEY_PREFIX) && !key.contains(char::is_whitespace);
    ensure!(is_key, "{name} must contain only a backend key, as from `oncekey token backend`");
    Ok(key.to_owned())
}
