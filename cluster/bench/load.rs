//! Many clients at once, and how long their requests take.
//!
//! A client plays the sender of a first message, and then its recipient, who may refill its pools.
//! In a closed loop, it goes on at once. At a fixed rate, it takes the next free time of a common
//! schedule, and latency counts from that time. So a stall also delays the first contacts that
//! could not begin because all clients were waiting.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::Result;
use oncekey_cli::output;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep_until},
};

use crate::{
    client::Client,
    mutex::lock,
    population::{Contact, Population},
    workload::{Profile, Workload},
};

/// How long after the end of a load its overdue first contacts are still begun. Servers that cannot
/// keep up with the rate would otherwise take arbitrarily long.
const DRAIN_MAX: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug)]
pub(crate) struct Plan {
    pub(crate) workload: Workload,
    pub(crate) clients: u16,
    /// First contacts per second; none in a closed loop.
    pub(crate) rate: Option<u32>,
    pub(crate) warm_up: Duration,
    pub(crate) duration: Duration,
}

impl Plan {
    pub(crate) fn length(self) -> Duration {
        self.warm_up.saturating_add(self.duration)
    }

    /// The same load until it is [stopped](Load::stop).
    pub(crate) fn endless(self) -> Self {
        Self { duration: Duration::MAX, ..self }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Sample {
    /// When the response arrived, since the start of the load.
    pub(crate) at: Duration,
    /// Latency, including retries.
    pub(crate) took: Duration,
}

#[derive(Default)]
pub(crate) struct Samples {
    /// Each is a fetch together with any concurrent lookup, or else a poll.
    pub(crate) fetches: Vec<Sample>,
    /// The count or the lookup of each recipient.
    pub(crate) reads: Vec<Sample>,
    pub(crate) uploads: Vec<Sample>,
}

pub(crate) struct Load {
    schedule: Arc<Schedule>,
    population: Arc<Population>,
    clients: JoinSet<Result<Samples>>,
}

struct Schedule {
    plan: Plan,
    started: Instant,
    /// How many times the clients have taken, at a fixed rate.
    taken: AtomicU32,
    /// No first contact is due from this time on.
    end: Mutex<Duration>,
}

impl Load {
    /// Starts clients that run for the length of `plan`, or until the population has no first
    /// contacts left.
    pub(crate) fn start(clients: Vec<Client>, population: &Arc<Population>, plan: Plan) -> Self {
        let schedule = Arc::new(Schedule::new(plan, Instant::now()));
        let mut tasks = JoinSet::new();
        for client in clients {
            let worker = Worker {
                client,
                profile: population.profile,
                schedule: Arc::clone(&schedule),
                samples: Samples::default(),
            };
            tasks.spawn(worker.run(Arc::clone(population)));
        }
        Self { schedule, population: Arc::clone(population), clients: tasks }
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.schedule.started.elapsed()
    }

    pub(crate) async fn wait_until(&self, time: Duration) {
        sleep_until(self.schedule.started + time).await;
    }

    /// Lets the clients end after the first contacts that are due by now, and returns their
    /// samples.
    pub(crate) async fn stop(self) -> Result<Vec<Samples>> {
        *lock(&self.schedule.end) = self.elapsed();
        self.finish().await
    }

    /// The samples of each client. The first error ends all clients, because others may wait for
    /// the one that failed.
    pub(crate) async fn finish(mut self) -> Result<Vec<Samples>> {
        let mut all = Vec::new();
        while let Some(samples) = self.clients.join_next().await {
            all.push(samples??);
        }

        let late_refills = self.population.take_late_refills();
        if late_refills > 0 {
            output::warn(format_args!(
                "Refills that were signed during this run, which held up all clients: {late_refills}."
            ));
        }
        Ok(all)
    }
}

impl Schedule {
    fn new(plan: Plan, started: Instant) -> Self {
        Self { plan, started, taken: AtomicU32::new(0), end: Mutex::new(plan.length()) }
    }

    /// Waits for the next first contact, and returns when it was due. None if the load has ended.
    async fn next(&self) -> Option<Duration> {
        let due = match self.plan.rate {
            None => self.started.elapsed(),
            Some(rate) => Duration::from_secs(self.taken.fetch_add(1, Relaxed).into()) / rate,
        };

        if self.includes(due) && due > self.started.elapsed() {
            sleep_until(self.started + due).await;
        }
        self.includes(due).then_some(due)
    }

    /// Whether the first contact that is `due` at this time is to be made.
    fn includes(&self, due: Duration) -> bool {
        let end = *lock(&self.end);
        due < end && self.started.elapsed() < end.saturating_add(DRAIN_MAX)
    }

    fn sample(&self, began: Duration) -> Sample {
        let at = self.started.elapsed();
        Sample { at, took: at.saturating_sub(began) }
    }
}

/// The task of one client.
struct Worker {
    client: Client,
    profile: Profile,
    schedule: Arc<Schedule>,
    samples: Samples,
}

impl Worker {
    async fn run(mut self, population: Arc<Population>) -> Result<Samples> {
        while let Some(due) = self.schedule.next().await {
            if self.schedule.plan.workload == Workload::Polls {
                self.client.poll().await?;
                self.samples.fetches.push(self.schedule.sample(due));
                continue;
            }

            let Some(contact) = population.next()? else { break };
            self.send(&contact).await?;
            self.samples.fetches.push(self.schedule.sample(due));

            let began = self.schedule.started.elapsed();
            self.client.read_as_recipient(&contact.member).await?;
            self.samples.reads.push(self.schedule.sample(began));

            self.refill_if_due(contact).await?;
        }
        Ok(self.samples)
    }

    async fn send(&mut self, contact: &Contact) -> Result<()> {
        let Contact { member, number, earlier_refills, .. } = contact;
        // With few devices, the fetches could otherwise outrun the refills and empty a pool. That
        // of the library has enough keys for one refill to be late.
        let late_refills_max = u32::from(self.profile == Profile::Library);
        member
            .refills
            .subscribe()
            .wait_for(|done| done + late_refills_max >= *earlier_refills)
            .await?;

        let token = if self.schedule.plan.workload == Workload::NewConnections {
            &self.client.wake_up_as(&format!("bench-sender-{}-{number}", member.number))
        } else {
            self.client.target.credentials.caller_header(member.number + number)
        };
        self.client.fetch(member, token).await
    }

    async fn refill_if_due(&mut self, contact: Contact) -> Result<()> {
        let Contact { member, earlier_refills, refill, .. } = contact;
        let Some(refill) = refill else { return Ok(()) };

        // The audit expects the keys of a pool in the order of their ids.
        member.refills.subscribe().wait_for(|done| *done == earlier_refills).await?;

        let token = if self.schedule.plan.workload == Workload::NewConnections {
            &self.client.wake_up_as(member.device.user().as_str())
        } else {
            &member.token
        };
        // A backend has just counted the keys.
        if self.profile == Profile::Library {
            self.client.call(member.device.count().with_header(token)).await?;
        }

        let began = self.schedule.started.elapsed();
        self.client.call(refill.with_header(token)).await?;
        self.samples.uploads.push(self.schedule.sample(began));
        member.refills.send_modify(|done| *done += 1);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn after_a_stall_the_first_contacts_of_a_fixed_rate_keep_their_times() {
        let duration = Duration::from_secs(3600);
        let workload = Workload::FixedRate;
        let plan = Plan { workload, clients: 1, rate: Some(10), warm_up: Duration::ZERO, duration };
        let stall = Duration::from_secs(1);
        let schedule = Schedule::new(plan, Instant::now() - stall);
        assert_eq!(schedule.next().await, Some(Duration::ZERO));
        assert_eq!(schedule.next().await, Some(Duration::from_millis(100)));
        assert!(schedule.sample(Duration::ZERO).took >= stall);
    }

    #[tokio::test]
    async fn overdue_first_contacts_are_made_after_the_end_but_not_forever() {
        let duration = Duration::from_secs(1);
        let workload = Workload::FixedRate;
        let plan = Plan { workload, clients: 1, rate: Some(1), warm_up: Duration::ZERO, duration };
        let ended = Schedule::new(plan, Instant::now() - duration);
        assert_eq!(ended.next().await, Some(Duration::ZERO));
        assert_eq!(ended.next().await, None);
        let drained = Schedule::new(plan, Instant::now() - duration - DRAIN_MAX);
        assert_eq!(drained.next().await, None);
    }
}
