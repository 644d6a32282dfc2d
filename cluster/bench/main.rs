//! `oncekey-bench`: how fast one-time prekeys are handed out, what a killed leader costs, and whether
//! each key reached exactly one client.
//!
//! The clients often share the machine with the nodes, so the report
//! shows the CPU time of both. Other servers (`--noop`, `--rivals`) are measured right before the nodes in
//! each run: ratios compare neighbours in time.

mod args;
mod client;
mod connection;
mod designs;
mod failover;
mod growth;
mod idle_users;
mod load;
mod messages;
mod population;
mod publish;
mod report;
mod rival;
#[cfg(feature = "rivals")]
mod rivals;
mod server;
mod target;
mod usage;

use std::{
    collections::BTreeSet,
    fs,
    future::Future,
    process::ExitCode,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use clap::Parser as _;
use oncekey_cli::{
    logging, output,
    progress::Progress,
    runtime::{self, WORKER_THREADS},
};
use oncekey_local::Cluster;
use oncekey_server::{config::LogFormat, process::cpu_time};
use oncekey_types::{NodeId, plural};
use tokio::{runtime::Handle, task::JoinSet};

use self::{
    args::{Arguments, Command},
    client::Client,
    load::{Figures, Plan, measure},
    population::{Audit, KEYS_PER_USER, POOL_KEYS, Population},
    publish::publish,
    report::{Report, Step, Stored},
    rival::Rival,
    server::Server,
    target::Target,
    usage::{peak_memory_bytes, settled_bytes, sync_ms},
};

const NODES: u16 = 3;
/// Keys per second that are kept ready before any run.
const RATE_ASSUMED: f64 = if cfg!(debug_assertions) { 1_000.0 } else { 20_000.0 };
/// How much faster than the fastest run so far the next one may be.
const RATE_MARGIN: f64 = 1.5;
const FAILOVER_CLIENTS: u16 = 64;
const AUDIT_CLIENTS: usize = 64;
/// Users that are published at the same time.
const CONCURRENT_USERS: usize = 16;
/// Fewer keys stay in the memtables, so the state engines have nothing to write.
const SETTLE_KEYS_MIN: u64 = 10_000;
/// With fewer keys, the size on disk is not reported: too many of them are only in the log and the memtables.
const DISK_SIZE_KEYS_MIN: u64 = 2_000_000;
/// Keys that the no-op server can hand out: more than it will.
const NO_OP_USERS: u64 = 100_000;

// The clients allocate for every request, and should leave the CPU to the nodes.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    runtime::disable_core_dumps(true);
    runtime::raise_open_files_limit();
    let result = logging::start("error", LogFormat::Text).and_then(|()| match &arguments.command {
        None => run(&arguments),
        Some(Command::Server(arguments)) => server::run(arguments),
        Some(Command::Messages(arguments)) => {
            runtime::new()?.block_on(runtime::interruptible(messages::run(arguments)))
        }
        Some(Command::Designs(arguments)) => {
            runtime::new()?.block_on(runtime::interruptible(designs::run(arguments)))
        }
    });
    result.inspect_err(logging::error).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

fn run(arguments: &Arguments) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(arguments.threads.into())
        .enable_all()
        .build()
        .context("cannot start the async runtime")?;
    let report = runtime.block_on(runtime::interruptible(bench(arguments)));
    runtime.shutdown_background();
    let report = report?;
    output::line(&report);
    if let Some(path) = &arguments.json {
        fs::write(path, serde_json::to_vec_pretty(&report)?)
            .with_context(|| format!("cannot write {}", path.display()))?;
    }
    report.audit.verdict()
}

async fn bench(arguments: &Arguments) -> Result<Report> {
    let cluster = if arguments.local { Some(start_nodes(arguments).await?) } else { None };
    let sync_ms = cluster.as_ref().map(|cluster| sync_ms(cluster.dir(), NODES)).transpose()?;
    let mut bench = Bench {
        target: Arc::new(Target::for_cluster(arguments, cluster.as_ref())?),
        cluster,
        population: Arc::new(arguments.population()),
        fastest: RATE_ASSUMED / RATE_MARGIN,
    };
    let mut report = Report {
        command: std::env::args().collect::<Vec<_>>().join(" "),
        version: env!("CARGO_PKG_VERSION"),
        cpus: std::thread::available_parallelism().map_or(1, usize::from),
        debug_build: cfg!(debug_assertions),
        sync_ms,
        stored: Vec::new(),
        steps: Vec::new(),
        failovers: Vec::new(),
        growth: None,
        audit: Audit::default(),
    };
    let plan = |clients| Plan {
        clients,
        warm_up: Duration::from_millis(arguments.warm_up_ms),
        duration: Duration::from_millis(arguments.duration_ms),
        pause: Duration::ZERO,
    };
    for keys in arguments.stored.iter().copied().collect::<BTreeSet<_>>() {
        let stored = bench.store(keys).await?;
        output::line(&stored);
        report.stored.push(stored);
        for clients in &arguments.clients {
            let steps = bench.step(plan(*clients), &arguments.rivals(), arguments.runs).await?;
            report.steps.extend(steps);
        }
    }
    let most = arguments.clients.iter().copied().max().unwrap_or(FAILOVER_CLIENTS);
    for _ in 0..arguments.kill_leader {
        let plan = Plan { duration: failover::DURATION, ..plan(most.min(FAILOVER_CLIENTS)) };
        bench.keep_ready(plan.length()).await?;
        let Bench { cluster, target, population, .. } = &mut bench;
        let cluster = cluster.as_mut().context("only local nodes can be killed")?;
        let failover = failover::kill_leader(cluster, target, population, plan).await?;
        output::line(format_args!(
            "killed node {}: {:.0} ms without a response",
            failover.node, failover.gap_ms
        ));
        report.failovers.push(failover);
    }
    if let Some(nodes) = arguments.grow {
        report.growth = Some(bench.grow(arguments, nodes).await?);
        for clients in &arguments.clients {
            let steps = bench.step(plan(clients * nodes / NODES), &[], arguments.runs).await?;
            let named =
                |step| Step { server: format!("oncekey, {}", plural(nodes, "node")), ..step };
            report.steps.extend(steps.into_iter().map(named));
        }
    }
    report.audit = bench.audit().await?;
    if let Some(cluster) = bench.cluster {
        cluster.finish().await?;
    }
    Ok(report)
}

/// Starts local nodes with the default configuration, apart from what the command line says.
async fn start_nodes(arguments: &Arguments) -> Result<Cluster> {
    let mut builder = Cluster::builder().nodes(NODES).engine(arguments.engine);
    if std::env::var_os(WORKER_THREADS).is_none() {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let share = (cores / usize::from(NODES)).max(1).to_string();
        for node in 1..=arguments.grow.unwrap_or(NODES) {
            builder = builder.variable(NodeId(node.into()), WORKER_THREADS, share.clone());
        }
    }
    if let Some(shards) = arguments.shards {
        builder = builder.shards(shards);
    }
    if arguments.tls {
        builder = builder.tls();
    }
    if arguments.tokens {
        // Each of the few callers sends more than a user would.
        builder = builder.authenticated().set("http.caller_units_per_s", 0);
    }
    let cluster = builder.start().await?;
    idle_users::restore(&cluster, arguments.idle_users).await?;
    Ok(cluster)
}

struct Bench {
    target: Arc<Target>,
    cluster: Option<Cluster>,
    population: Arc<Population>,
    /// Keys per second of the fastest run so far.
    fastest: f64,
}

impl Bench {
    /// Publishes until the nodes hold `keys`, and waits until their engines are idle.
    async fn store(&mut self, keys: u64) -> Result<Stored> {
        let (started, cpu) = (Instant::now(), self.cpu());
        let missing = keys.saturating_sub(self.population.stored());
        self.publish(missing.div_ceil(self.population.pool.into())).await?;
        let keys = self.population.stored();
        let mut stored = Stored {
            keys,
            users: self.population.users(),
            published_s: started.elapsed().as_secs_f64(),
            server_cpu_s: cpu
                .zip(self.cpu())
                .map(|(before, after)| usage::seconds_between(&before, &after)),
            state_bytes_per_key: None,
            peak_memory_bytes: None,
        };
        if let Some(cluster) = &self.cluster {
            let nodes = cluster.nodes();
            if keys >= SETTLE_KEYS_MIN {
                #[expect(clippy::cast_precision_loss, reason = "exact to 2^53")]
                let per_key = settled_bytes(cluster, &nodes).await?.iter().sum::<u64>() as f64
                    / (keys * nodes.len() as u64) as f64;
                stored.state_bytes_per_key = (keys >= DISK_SIZE_KEYS_MIN).then_some(per_key);
            }
            let ids = nodes.iter().filter_map(|node| cluster.process_id(*node));
            stored.peak_memory_bytes = ids.filter_map(peak_memory_bytes).max();
        }
        Ok(stored)
    }

    async fn publish(&mut self, users: u64) -> Result<()> {
        let first = self.population.users();
        let nodes = self.target.transport()?;
        let pool = self.population.pool as usize;
        let devices = (first..first + usize::try_from(users)?).map(|number| {
            let name = self.population.name(number)?;
            let config = self.target.config(name.as_str(), number)?;
            Ok((nodes.with_config(config), name, self.population.access_key(number)))
        });
        for_each("publishing users", devices, move |(nodes, user, access_key)| {
            publish(nodes, user, pool, access_key)
        })
        .await?;
        let population = Arc::get_mut(&mut self.population);
        population.context("the population is in use")?.grow(users);
        Ok(())
    }

    /// Publishes more keys if they might not last for `length`.
    async fn keep_ready(&mut self, length: Duration) -> Result<()> {
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "a positive rate"
        )]
        let needed = (self.fastest * RATE_MARGIN * length.as_secs_f64()) as u64;
        let missing = needed.saturating_sub(self.population.unclaimed());
        let users = missing.div_ceil(self.population.keys_per_user().into());
        if users > 0 {
            output::line(format_args!(
                "adding {}, so that the next run has enough keys",
                plural(users, "user")
            ));
        }
        self.publish(users).await
    }

    fn cpu(&self) -> Option<Vec<Duration>> {
        usage::cpu_times(self.cluster.as_ref()?)
    }

    /// Grows the cluster to so many `nodes`. From then on, the clients use all of them.
    async fn grow(&mut self, arguments: &Arguments, nodes: u16) -> Result<growth::Growth> {
        let cluster = self.cluster.as_mut().context("only a local cluster can grow")?;
        let growth = growth::grow(cluster, nodes, &self.target, &self.population).await?;
        self.target = Arc::new(Target::for_cluster(arguments, Some(cluster))?);
        Ok(growth)
    }

    /// Measures the nodes and their rivals with one number of clients.
    async fn step(&mut self, plan: Plan, rivals: &[Rival], runs: u16) -> Result<Vec<Step>> {
        let mut oncekey = Vec::new();
        let mut others: Vec<_> = rivals.iter().map(|rival| (*rival, Vec::new())).collect();
        let mut stored = None;
        for _ in 0..runs {
            self.keep_ready(plan.length()).await?;
            let keys = self.population.unclaimed();
            stored.get_or_insert(self.population.stored());
            for (rival, runs) in &mut others {
                let run = measure_rival(*rival, keys, plan).await;
                runs.push(run.with_context(|| rival.name())?);
            }
            let run = measure(&self.target, &self.population, plan, || self.cpu()).await?;
            self.fastest = self.fastest.max(run.per_second);
            oncekey.push(run);
        }
        let load = (plan.clients, stored.unwrap_or_default());
        let others = others.into_iter();
        let others =
            others.map(|(rival, runs)| Step::new(rival.name(), load, runs, Some(&oncekey)));
        let mut steps: Vec<_> = others.collect();
        let Figures { per_second, p50_ms, p99_ms, .. } = Figures::median(&oncekey);
        output::line(format_args!(
            "{} {}: {per_second:.0} keys/s, p50 {p50_ms:.2} ms, p99 {p99_ms:.2} ms",
            plan.clients,
            if plan.clients == 1 { "client" } else { "clients" }
        ));
        steps.insert(0, Step::new("oncekey".to_owned(), load, oncekey, None));
        Ok(steps)
    }

    /// Fetches one more key of each user. Keys are handed out in order, so its id shows whether a key was
    /// used up that no client received.
    async fn audit(&self) -> Result<Audit> {
        let visited = self.population.visited();
        let progress = Progress::new("checking users", visited.len());
        let mut tasks = JoinSet::new();
        for (number, part) in
            visited.chunks(visited.len().div_ceil(AUDIT_CLIENTS).max(1)).enumerate()
        {
            let mut client = Client::new(&self.target, &self.population, number);
            let (part, population) = (part.to_vec(), Arc::clone(&self.population));
            let progress = progress.clone();
            tasks.spawn(async move {
                for (claim, received) in part {
                    let next = client.fetch(claim).await?;
                    if let Some(position) = next.and_then(|id| population.position(id)) {
                        let lost = u64::from(position.saturating_sub(received));
                        population.count(|audit| audit.undelivered += lost);
                    }
                    progress.advance(1);
                }
                anyhow::Ok(())
            });
        }
        tasks.join_all().await.into_iter().collect::<Result<()>>()?;
        progress.finish();
        Ok(self.population.audit())
    }
}

/// Does `work` for some items at a time, each on a thread of its own, because making keys takes CPU time.
async fn for_each<T: Send + 'static, F: Future<Output = Result<()>>>(
    what: &'static str,
    items: impl ExactSizeIterator<Item = Result<T>>,
    work: impl Fn(T) -> F + Copy + Send + 'static,
) -> Result<()> {
    let progress = Progress::new(what, items.len());
    let mut tasks = JoinSet::new();
    let started = async {
        for item in items {
            if tasks.len() == CONCURRENT_USERS {
                tasks.join_next().await.transpose()?.transpose()?;
            }
            let (item, runtime, progress) = (item?, Handle::current(), progress.clone());
            tasks.spawn_blocking(move || {
                runtime.block_on(work(item))?;
                progress.advance(1);
                anyhow::Ok(())
            });
        }
        anyhow::Ok(())
    }
    .await;
    // All of them end before the runtime does, also after an error.
    let ended: Result<Vec<()>> = tasks.join_all().await.into_iter().collect();
    started.and(ended)?;
    progress.finish();
    Ok(())
}

/// Measures `rival` while it holds about as many `keys` as the nodes.
async fn measure_rival(rival: Rival, keys: u64, plan: Plan) -> Result<Figures> {
    let is_no_op = rival == Rival::NoOp;
    let users = if is_no_op { NO_OP_USERS } else { keys.div_ceil(KEYS_PER_USER.into()).max(1) };
    #[cfg(feature = "rivals")]
    let (mut stores, port) = rivals::start(rival, u32::try_from(users)?).await?;
    #[cfg(not(feature = "rivals"))]
    let port = 0;
    let server = Server::start(rival, port).await?;
    let target = Arc::new(Target::for_server(server.address)?);
    let population = Arc::new(Population::new(users, POOL_KEYS));
    // That of a store is not known.
    let cpu = || if is_no_op { Some(vec![cpu_time(server.id()?)?]) } else { None };
    let run = measure(&target, &population, plan, cpu).await?;
    let Audit { delivered_twice, never_published, refused, .. } = population.audit();
    ensure!(
        is_no_op || delivered_twice + never_published + refused == 0,
        "{} delivered twice, {never_published} never published, {refused} refused",
        plural(delivered_twice, "key")
    );
    drop(server);
    #[cfg(feature = "rivals")]
    stores.stop().await?;
    Ok(run)
}
