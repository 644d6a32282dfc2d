//! Many clients at once, and how long their requests take.
//!
//! A client fetches the keys of a device, and then sends the uploads of that device if its refill is due. In a closed
//! loop, it goes on at once. At a fixed rate, it takes the next free time of a common schedule, and latency counts from
//! that time. So a stall also delays the first contacts that could not begin because all clients were waiting.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::Result;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep_until},
};

use crate::{
    client::Client,
    population::{Contact, Population},
    target::Target,
};

#[derive(Clone, Copy, Debug)]
pub(crate) struct Plan {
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
    pub(crate) fetches: Vec<Sample>,
    pub(crate) uploads: Vec<Sample>,
}

pub(crate) struct Load {
    schedule: Arc<Schedule>,
    clients: JoinSet<Result<Samples>>,
}

struct Schedule {
    plan: Plan,
    started: Instant,
    /// How many times the clients have taken, at a fixed rate.
    taken: AtomicU32,
    is_stopped: AtomicBool,
}

impl Load {
    /// Starts clients that run for the length of `plan`, or until the population has no first contacts left.
    pub(crate) fn start(target: &Arc<Target>, population: &Arc<Population>, plan: Plan) -> Self {
        let (taken, is_stopped) = Default::default();
        let schedule = Arc::new(Schedule { plan, started: Instant::now(), taken, is_stopped });
        let mut clients = JoinSet::new();
        for number in 0..plan.clients.into() {
            let mut client = Client::new(target, population, number);
            let (population, schedule) = (Arc::clone(population), Arc::clone(&schedule));
            clients.spawn(async move {
                let mut samples = Samples::default();
                while let Some(due) = schedule.next().await
                    && let Some(contact) = population.next()?
                {
                    schedule.first_contact(&mut client, &contact, due, &mut samples).await?;
                }
                Ok(samples)
            });
        }
        Self { schedule, clients }
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.schedule.started.elapsed()
    }

    pub(crate) async fn wait_until(&self, time: Duration) {
        sleep_until(self.schedule.started + time).await;
    }

    /// Lets the clients end after the first contacts that they have begun, and returns their samples.
    pub(crate) async fn stop(self) -> Result<Vec<Samples>> {
        self.schedule.is_stopped.store(true, Relaxed);
        self.finish().await
    }

    /// The samples of each client. The first error ends all clients, because others may wait for the one that failed.
    pub(crate) async fn finish(mut self) -> Result<Vec<Samples>> {
        let mut all = Vec::new();
        while let Some(samples) = self.clients.join_next().await {
            all.push(samples??);
        }
        Ok(all)
    }
}

impl Schedule {
    /// Waits for the next first contact, and returns when it was due. None if the load has ended.
    async fn next(&self) -> Option<Duration> {
        let due = match self.plan.rate {
            None => self.started.elapsed(),
            Some(rate) => Duration::from_secs(self.taken.fetch_add(1, Relaxed).into()) / rate,
        };
        let elapsed = self.started.elapsed();
        if due.max(elapsed) >= self.plan.length() {
            return None;
        }
        if due > elapsed {
            sleep_until(self.started + due).await;
        }
        (!self.is_stopped.load(Relaxed)).then_some(due)
    }

    async fn first_contact(
        &self,
        client: &mut Client,
        contact: &Contact,
        due: Duration,
        samples: &mut Samples,
    ) -> Result<()> {
        let Contact { member, earlier_refills, refill, .. } = contact;
        // With few devices, the fetches could otherwise outrun the refills and empty a pool.
        let mut refills = member.refills.subscribe();
        refills.wait_for(|done| done + 1 >= *earlier_refills).await?;
        client.fetch(contact).await?;
        samples.fetches.push(self.sample(due));
        if refill.is_empty() {
            return Ok(());
        }
        // The writes of a device must arrive in their order.
        refills.wait_for(|done| done == earlier_refills).await?;
        for upload in refill {
            let began = self.started.elapsed();
            client.upload(upload).await?;
            samples.uploads.push(self.sample(began));
        }
        member.refills.send_modify(|done| *done += 1);
        Ok(())
    }

    fn sample(&self, began: Duration) -> Sample {
        let at = self.started.elapsed();
        Sample { at, took: at.saturating_sub(began) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn after_a_stall_the_first_contacts_of_a_fixed_rate_keep_their_times() {
        let duration = Duration::from_secs(3600);
        let plan = Plan { clients: 1, rate: Some(10), warm_up: Duration::ZERO, duration };
        let (taken, is_stopped) = Default::default();
        let stall = Duration::from_secs(1);
        let schedule = Schedule { plan, started: Instant::now() - stall, taken, is_stopped };
        assert_eq!(schedule.next().await, Some(Duration::ZERO));
        assert_eq!(schedule.next().await, Some(Duration::from_millis(100)));
        assert!(schedule.sample(Duration::ZERO).took >= stall);
    }
}
