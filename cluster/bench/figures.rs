//! The figures of one run, and their medians.

use std::time::Duration;

use anyhow::{Context as _, Result};
use serde::Serialize;

use crate::{
    load::{Plan, Sample, Samples},
    usage::{Cost, to_f64},
};

#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize)]
pub(crate) struct Latency {
    pub(crate) p50_ms: f64,
    pub(crate) p99_ms: f64,
    pub(crate) max_ms: f64,
}

/// What was measured, or the median of several runs.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize)]
pub(crate) struct Figures {
    /// First contacts, or polls.
    pub(crate) per_second: f64,
    pub(crate) fetch: Latency,
    /// Of the count or the lookup that follows a fetch.
    pub(crate) read: Option<Latency>,
    pub(crate) upload: Option<Latency>,
    /// Of one first contact; known only for servers on this machine.
    pub(crate) cost: Option<Cost>,
    pub(crate) client_cpu_us: Option<f64>,
    pub(crate) commands_per_entry: Option<f64>,
}

/// First contacts per second in each [`STEP`](Self::STEP) of a run after its warm-up.
#[derive(Clone, PartialEq, Debug, Default, Serialize)]
pub(crate) struct Timeline(pub(crate) Vec<f64>);

impl Timeline {
    pub(crate) const STEP: Duration = Duration::from_secs(10);
    const STEPS_PER_MINUTE: usize = 6;

    pub(crate) fn of(clients: &[Samples], plan: Plan) -> Self {
        let step_of = |time: Duration| usize::try_from(time.as_secs() / Self::STEP.as_secs()).ok();
        let mut counts = vec![0_u32; step_of(plan.duration).unwrap_or(0)];
        for sample in clients.iter().flat_map(|samples| &samples.fetches) {
            let step = sample.at.checked_sub(plan.warm_up).and_then(step_of);
            if let Some(count) = step.and_then(|step| counts.get_mut(step)) {
                *count += 1;
            }
        }
        Self(counts.into_iter().map(|count| f64::from(count) / Self::STEP.as_secs_f64()).collect())
    }

    /// The rate of the slowest minute as a share of the median minute. None for fewer than two.
    pub(crate) fn slowest_minute(&self) -> Option<f64> {
        let minutes = self.0.chunks_exact(Self::STEPS_PER_MINUTE);
        let minutes = Vec::from_iter(minutes.map(|minute| minute.iter().sum::<f64>()));
        let slowest = minutes.iter().copied().reduce(f64::min).filter(|_| minutes.len() > 1)?;
        Some(slowest / median(minutes)?)
    }
}

impl Latency {
    /// Of the responses that arrived after the `warm_up`, also after the end of a run: they may be
    /// the slowest.
    fn of<'a>(samples: impl Iterator<Item = &'a Sample>, warm_up: Duration) -> Option<Self> {
        let measured = samples.filter(|sample| sample.at >= warm_up);
        let mut times = Vec::from_iter(measured.map(|sample| sample.took));
        times.sort_unstable();

        let ms = |percent: usize| {
            let position = (times.len() * percent).div_ceil(100).checked_sub(1)?;
            Some(times[position].as_secs_f64() * 1e3)
        };
        Some(Self { p50_ms: ms(50)?, p99_ms: ms(99)?, max_ms: ms(100)? })
    }

    pub(crate) fn of_fetches(clients: &[Samples], warm_up: Duration) -> Result<Self> {
        let fetches = clients.iter().flat_map(|samples| &samples.fetches);
        Self::of(fetches, warm_up).context("no key arrived after the warm-up")
    }

    /// The medians of the percentiles, and the maximum of all runs.
    fn median(runs: &[Self]) -> Option<Self> {
        Some(Self {
            p50_ms: median(runs.iter().map(|run| run.p50_ms))?,
            p99_ms: median(runs.iter().map(|run| run.p99_ms))?,
            max_ms: runs.iter().map(|run| run.max_ms).reduce(f64::max)?,
        })
    }
}

impl Figures {
    /// The throughput and the latencies, without costs.
    pub(crate) fn of(clients: &[Samples], plan: Plan) -> Result<Self> {
        let fetches = clients.iter().flat_map(|samples| &samples.fetches);
        let measured = fetches.filter(|sample| (plan.warm_up..plan.length()).contains(&sample.at));
        let reads = clients.iter().flat_map(|samples| &samples.reads);
        let uploads = clients.iter().flat_map(|samples| &samples.uploads);
        Ok(Self {
            per_second: to_f64(measured.count() as u64) / plan.duration.as_secs_f64(),
            fetch: Latency::of_fetches(clients, plan.warm_up)?,
            read: Latency::of(reads, plan.warm_up),
            upload: Latency::of(uploads, plan.warm_up),
            ..Self::default()
        })
    }

    pub(crate) fn median(runs: &[Self]) -> Self {
        let fetches = Vec::from_iter(runs.iter().map(|run| run.fetch));
        let reads = Vec::from_iter(runs.iter().filter_map(|run| run.read));
        let uploads = Vec::from_iter(runs.iter().filter_map(|run| run.upload));

        let costs = || runs.iter().filter_map(|run| run.cost);
        let cost = || {
            Some(Cost {
                cpu_us: median(costs().map(|cost| cost.cpu_us))?,
                busiest_cpu_us: median(costs().map(|cost| cost.busiest_cpu_us))?,
                front_cpu_us: median(costs().filter_map(|cost| cost.front_cpu_us)),
                write_amplification: median(costs().filter_map(|cost| cost.write_amplification)),
            })
        };

        Self {
            per_second: median(runs.iter().map(|run| run.per_second)).unwrap_or_default(),
            fetch: Latency::median(&fetches).unwrap_or_default(),
            read: Latency::median(&reads),
            upload: Latency::median(&uploads),
            cost: cost(),
            client_cpu_us: median(runs.iter().filter_map(|run| run.client_cpu_us)),
            commands_per_entry: median(runs.iter().filter_map(|run| run.commands_per_entry)),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_after_the_end_counts_for_latency_but_not_for_throughput() {
        let s = Duration::from_secs;
        let workload = crate::workload::Workload::SteadyState;
        let plan = Plan { workload, clients: 1, rate: None, warm_up: s(2), duration: s(4) };
        let fetches =
            [(1, 9), (2, 1), (3, 1), (8, 5)].map(|(at, took)| Sample { at: s(at), took: s(took) });
        let figures =
            Figures::of(&[Samples { fetches: fetches.into(), ..Samples::default() }], plan)
                .unwrap();
        assert_eq!(figures.per_second, 0.5);
        assert_eq!(figures.fetch, Latency { p50_ms: 1e3, p99_ms: 5e3, max_ms: 5e3 });
    }

    #[test]
    fn a_timeline_leaves_out_the_warm_up_and_shows_the_slowest_minute() {
        let s = Duration::from_secs;
        let workload = crate::workload::Workload::SteadyState;
        let plan = Plan { workload, clients: 1, rate: None, warm_up: s(30), duration: s(180) };
        let seconds = (0..230).filter(|second| !(90..120).contains(second));
        let fetches = seconds.map(|at| Sample { at: s(at), took: s(0) }).collect();
        let timeline = Timeline::of(&[Samples { fetches, ..Samples::default() }], plan);
        assert_eq!(timeline.0, [&[1.0; 6][..], &[0.0; 3], &[1.0; 9]].concat());
        assert_eq!(timeline.slowest_minute(), Some(0.5));
    }

    #[test]
    fn the_maximum_of_several_runs_is_not_a_median() {
        let runs = [1.0, 9.0, 2.0].map(|ms| Latency { p50_ms: ms, p99_ms: ms, max_ms: ms });
        assert_eq!(Latency::median(&runs), Some(Latency { p50_ms: 2.0, p99_ms: 2.0, max_ms: 9.0 }));
    }
}
