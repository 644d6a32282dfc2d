//! Many clients at once, and how fast they get their keys.
//!
//! Each client sends its next fetch after the response to the last one.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use oncekey_server::process::cpu_time;
use serde::Serialize;
use tokio::{
    task::JoinSet,
    time::{sleep, sleep_until},
};

use crate::{client::Client, population::Population, target::Target};

#[derive(Clone, Copy, Debug)]
pub(crate) struct Plan {
    pub(crate) clients: u16,
    pub(crate) warm_up: Duration,
    pub(crate) duration: Duration,
    /// How long each client waits after a response.
    pub(crate) pause: Duration,
}

impl Plan {
    pub(crate) fn length(self) -> Duration {
        self.warm_up + self.duration
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Sample {
    /// When the key arrived, since the start of the load.
    pub(crate) at_us: u32,
    /// Latency, including retries.
    pub(crate) took_us: u32,
}

/// What was measured, or the median of several runs.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub(crate) struct Figures {
    pub(crate) per_second: f64,
    pub(crate) p50_ms: f64,
    pub(crate) p99_ms: f64,
    pub(crate) p999_ms: f64,
    /// Summed over all nodes; only known for local ones.
    pub(crate) server_cpu_ms_per_key: Option<f64>,
    pub(crate) busiest_cpu_ms_per_key: Option<f64>,
    pub(crate) client_cpu_ms_per_key: Option<f64>,
}

pub(crate) struct Load {
    pub(crate) started: Instant,
    clients: JoinSet<Result<Vec<Sample>>>,
    is_stopped: Arc<AtomicBool>,
}

impl Load {
    /// Starts clients that send fetches for the length of `plan`.
    pub(crate) fn start(target: &Arc<Target>, population: &Arc<Population>, plan: Plan) -> Self {
        let started = Instant::now();
        let (mut clients, is_stopped) = (JoinSet::new(), Arc::<AtomicBool>::default());
        for number in 0..plan.clients.into() {
            let mut client = Client::new(target, population, number);
            let (population, is_stopped) = (Arc::clone(population), Arc::clone(&is_stopped));
            clients.spawn(async move {
                let mut samples = Vec::new();
                while started.elapsed() < plan.length() && !is_stopped.load(Ordering::Relaxed) {
                    let Some(claim) = population.claim() else { break };
                    let sent = started.elapsed();
                    if client.fetch(claim).await?.is_some() {
                        let at = started.elapsed();
                        samples.push(Sample { at_us: micros(at), took_us: micros(at - sent) });
                    }
                    if !plan.pause.is_zero() {
                        sleep(plan.pause).await;
                    }
                }
                Ok(samples)
            });
        }
        Self { started, clients, is_stopped }
    }

    pub(crate) async fn wait_until(&self, time: Duration) {
        sleep_until((self.started + time).into()).await;
    }

    /// Lets the clients end after their next response.
    pub(crate) fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }

    pub(crate) async fn finish(self) -> Result<Vec<Vec<Sample>>> {
        self.clients.join_all().await.into_iter().collect()
    }
}

/// Measures the servers of `target`. CPU time is read at both ends of the measurement, without the warm-up;
/// `server_cpu` returns that of each server.
pub(crate) async fn measure(
    target: &Arc<Target>,
    population: &Arc<Population>,
    plan: Plan,
    server_cpu: impl Fn() -> Option<Vec<Duration>>,
) -> Result<Figures> {
    let load = Load::start(target, population, plan);
    let cpu = || (server_cpu(), cpu_time("self"));
    load.wait_until(plan.warm_up).await;
    let before = cpu();
    load.wait_until(plan.length()).await;
    let after = cpu();
    let samples = load.finish().await?.concat();
    let spent = |(after, before): (Duration, Duration)| after.saturating_sub(before);
    let servers = after.0.into_iter().flatten().zip(before.0.into_iter().flatten()).map(spent);
    figures(&samples, plan, &servers.collect::<Vec<_>>(), after.1.zip(before.1).map(spent))
}

fn figures(
    samples: &[Sample],
    plan: Plan,
    server_cpu: &[Duration],
    client_cpu: Option<Duration>,
) -> Result<Figures> {
    // If the keys ran out, the load ended with the last one.
    let last = samples.iter().map(|sample| sample.at_us).max().unwrap_or_default();
    let (start, end) = (micros(plan.warm_up), micros(plan.length()).min(last));
    let measured = samples.iter().filter(|sample| (start..end).contains(&sample.at_us));
    let mut latencies: Vec<_> = measured.map(|sample| sample.took_us).collect();
    ensure!(!latencies.is_empty(), "no key arrived after the warm-up");
    latencies.sort_unstable();
    let percentile = |per_mille: usize| {
        let rank = (latencies.len() * per_mille).div_ceil(1000);
        f64::from(latencies[rank.saturating_sub(1)]) / 1e3
    };
    let keys = f64::from(u32::try_from(latencies.len())?);
    let ms_per_key = |cpu: Duration| cpu.as_secs_f64() * 1e3 / keys;
    Ok(Figures {
        per_second: keys * 1e6 / f64::from(end - start),
        p50_ms: percentile(500),
        p99_ms: percentile(990),
        p999_ms: percentile(999),
        server_cpu_ms_per_key: server_cpu.iter().copied().map(ms_per_key).reduce(|a, b| a + b),
        busiest_cpu_ms_per_key: server_cpu.iter().copied().max().map(ms_per_key),
        client_cpu_ms_per_key: client_cpu.map(ms_per_key),
    })
}

impl Figures {
    pub(crate) fn median(runs: &[Self]) -> Self {
        let of = |figure: fn(&Self) -> f64| median(runs.iter().map(figure)).unwrap_or_default();
        let optional = |figure: fn(&Self) -> Option<f64>| median(runs.iter().filter_map(figure));
        Self {
            per_second: of(|run| run.per_second),
            p50_ms: of(|run| run.p50_ms),
            p99_ms: of(|run| run.p99_ms),
            p999_ms: of(|run| run.p999_ms),
            server_cpu_ms_per_key: optional(|run| run.server_cpu_ms_per_key),
            busiest_cpu_ms_per_key: optional(|run| run.busiest_cpu_ms_per_key),
            client_cpu_ms_per_key: optional(|run| run.client_cpu_ms_per_key),
        }
    }
}

/// The median, or the mean of the two values in the middle.
pub(crate) fn median(values: impl IntoIterator<Item = f64>) -> Option<f64> {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    let upper = *values.get(values.len() / 2)?;
    Some(f64::midpoint(values[(values.len() - 1) / 2], upper))
}

pub(crate) fn micros(duration: Duration) -> u32 {
    u32::try_from(duration.as_micros()).unwrap_or(u32::MAX)
}
