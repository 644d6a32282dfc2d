//! The devices of a benchmark: which one is contacted next, when it refills its pools, and which
//! keys have arrived.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex},
};

use anyhow::Result;
use oncekey_types::{Epoch, OneTimePreKeyId, UserId};
use tokio::sync::watch;

use crate::{
    audit::Audit,
    device::{Device, FIRST_ID},
    mutex::lock,
    request::Request,
    target::Credentials,
    workload::{Profile, Refills},
};

/// The refills of so many first contacts take about half a gigabyte.
const PREPARED_MAX: u64 = 150_000;

/// The published devices of one deployment.
pub(crate) struct Population {
    pub(crate) profile: Profile,
    /// Random, so that the names are new to a cluster that was measured before.
    run: u64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    epoch: Epoch,
    members: Vec<Arc<Member>>,
    /// The devices that may be drawn, each with the number of its next first contact.
    available: Vec<(Arc<Member>, u32)>,
    /// First contacts that are drawn already.
    prepared: VecDeque<Contact>,
    contacts_left: u64,
    /// Refills that were signed during a run, because too few were prepared.
    late_refills: u64,
    audit: Audit,
}

pub(crate) struct Member {
    pub(crate) number: u32,
    pub(crate) device: Device,
    /// The header line with the token of its user, or with the key of its backend.
    pub(crate) token: String,
    /// How many refills the servers have acknowledged.
    pub(crate) refills: watch::Sender<u32>,
    /// For each pool, whether the key at each position has arrived.
    received: Mutex<Vec<Vec<bool>>>,
}

/// One fetch, and what the fetched device does afterwards.
pub(crate) struct Contact {
    pub(crate) member: Arc<Member>,
    /// How many first contacts with the device come before this one.
    pub(crate) number: u32,
    /// How many refills these cause.
    pub(crate) earlier_refills: u32,
    /// The publish that this one causes; mostly none.
    pub(crate) refill: Option<Request>,
}

impl Population {
    pub(crate) fn new(profile: Profile) -> Self {
        Self { profile, run: rand::random(), state: Mutex::default() }
    }

    /// A device that is not yet published.
    pub(crate) fn new_member(&self, number: u32, credentials: &Credentials) -> Result<Member> {
        let user = UserId::new(format!("bench-{:016x}-{number}", self.run))?;
        Ok(Member {
            number,
            token: credentials.header(user.as_str()),
            device: Device::new(user, self.profile),
            refills: watch::Sender::new(0),
            received: Mutex::new(vec![Vec::new(); self.profile.pools().len()]),
        })
    }

    /// Adds a device that is published.
    pub(crate) fn add(&self, member: Member) {
        let member = Arc::new(member);
        let mut state = lock(&self.state);
        state.members.push(Arc::clone(&member));
        state.available.push((member, 0));
        state.contacts_left += u64::from(self.profile.contacts_per_device());
    }

    pub(crate) fn random_member(&self) -> Arc<Member> {
        let members = &lock(&self.state).members;
        Arc::clone(&members[rand::random_range(0..members.len())])
    }

    pub(crate) fn devices(&self) -> usize {
        lock(&self.state).members.len()
    }

    pub(crate) fn contacts_left(&self) -> u64 {
        lock(&self.state).contacts_left
    }

    pub(crate) fn epoch(&self) -> Epoch {
        lock(&self.state).epoch
    }

    pub(crate) fn set_epoch(&self, epoch: Epoch) {
        lock(&self.state).epoch = epoch;
    }

    /// Signs the refills of the next `contacts` now, so that this takes no CPU time from the
    /// servers during a run.
    pub(crate) fn prepare(&self, contacts: u64) -> Result<()> {
        if !self.signs_refills() {
            return Ok(());
        }

        let mut state = lock(&self.state);
        for _ in state.prepared.len() as u64..contacts.min(PREPARED_MAX) {
            let Some(contact) = self.draw(&mut state)? else { break };
            state.prepared.push_back(contact);
        }
        Ok(())
    }

    /// The next first contact, or none if all devices have had their share.
    pub(crate) fn next(&self) -> Result<Option<Contact>> {
        let mut state = lock(&self.state);
        state.contacts_left = state.contacts_left.saturating_sub(1);
        if let Some(prepared) = state.prepared.pop_front() {
            return Ok(Some(prepared));
        }

        let contact = self.draw(&mut state)?;
        if self.signs_refills() && contact.as_ref().is_some_and(|contact| contact.refill.is_some())
        {
            state.late_refills += 1;
        }
        Ok(contact)
    }

    /// The devices of a backend share their keys, which are signed only once.
    fn signs_refills(&self) -> bool {
        self.profile != Profile::Backend
    }

    /// How many refills [`next`](Self::next) has had to sign since the last call of this.
    pub(crate) fn take_late_refills(&self) -> u64 {
        std::mem::take(&mut lock(&self.state).late_refills)
    }

    fn draw(&self, state: &mut State) -> Result<Option<Contact>> {
        if state.available.is_empty() {
            return Ok(None);
        }

        let position = rand::random_range(0..state.available.len());
        let (member, number) = state.available.swap_remove(position);
        if number + 1 < self.profile.contacts_per_device() {
            state.available.push((Arc::clone(&member), number + 1));
        }

        // Each device begins at another point of its cycle, so refills come evenly from the first
        // second on. Its first refill thus comes early, and may replace more keys than later ones.
        let cycle = self.profile.refills().contacts;
        let counted = number + member.number % cycle;
        let earlier_refills = counted / cycle;
        let mut refill = None;
        if (counted + 1).is_multiple_of(cycle) {
            refill = Some(member.device.refill(earlier_refills, state.epoch)?);
        }
        Ok(Some(Contact { member, number, earlier_refills, refill }))
    }

    /// Records what a fetch has got from each pool of `member`.
    pub(crate) fn receive(&self, member: &Member, ids: &[Option<OneTimePreKeyId>]) {
        // A refill takes effect before it is acknowledged.
        let refilled = (*member.refills.borrow() + 1) * self.profile.refills().keys;
        let mut pools = lock(&member.received);
        let audit = &mut lock(&self.state).audit;

        for ((pool, received), id) in self.profile.pools().iter().zip(&mut *pools).zip(ids) {
            let Some(id) = id else {
                audit.withheld += 1;
                continue;
            };

            received.resize((pool.keys + refilled) as usize, false);
            match received.get_mut(id.0.wrapping_sub(FIRST_ID) as usize) {
                None => audit.never_published += 1,
                Some(true) => audit.delivered_twice += 1,
                Some(has_arrived) => {
                    *has_arrived = true;
                    audit.delivered += 1;
                }
            }
        }
    }

    pub(crate) fn count_retry(&self) {
        lock(&self.state).audit.retries += 1;
    }

    /// The devices that have been fetched. Fetch each once more, so that [`audit`](Self::audit)
    /// also sees a key that the last fetch has lost.
    pub(crate) fn contacted(&self) -> Vec<Arc<Member>> {
        let mut members = lock(&self.state).members.clone();
        members.retain(|member| lock(&member.received).iter().any(|pool| !pool.is_empty()));
        members
    }

    pub(crate) fn retries(&self) -> u64 {
        lock(&self.state).audit.retries
    }

    /// Keys are handed out in order, so a key is lost if a later one has arrived, unless a refill
    /// has replaced it. No fetch may be running.
    pub(crate) fn audit(&self) -> Audit {
        let Refills { keys, replace, .. } = self.profile.refills();
        let batch_keys = if replace { keys as usize } else { usize::MAX };
        let gaps_of_batch = |batch: &[bool]| {
            let before_last = batch.iter().rev().skip_while(|has_arrived| !**has_arrived);
            before_last.filter(|has_arrived| !**has_arrived).count() as u64
        };
        let gaps = |pool: &Vec<bool>| pool.chunks(batch_keys).map(gaps_of_batch).sum::<u64>();

        let members = lock(&self.state).members.clone();
        let lost = |member: &Arc<Member>| lock(&member.received).iter().map(gaps).sum::<u64>();
        let undelivered = members.iter().map(lost).sum();
        Audit { undelivered, ..lock(&self.state).audit }
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, iter};

    use super::*;

    fn population(profile: Profile, devices: u32) -> Population {
        let population = Population::new(profile);
        let credentials = Credentials::new(oncekey_client::http::Tls::system(), None);
        for number in 0..devices {
            population.add(population.new_member(number, &credentials).unwrap());
        }
        population
    }

    #[test]
    fn every_first_contact_is_drawn_once_whether_it_was_prepared_or_not() {
        let population = population(Profile::Library, 3);
        population.prepare(50).unwrap();
        let contacts = iter::from_fn(|| population.next().unwrap());
        let drawn = Vec::from_iter(contacts.map(|contact| (contact.member.number, contact.number)));
        assert_eq!(drawn.len(), 3 * Profile::Library.contacts_per_device() as usize);
        assert_eq!(BTreeSet::from_iter(&drawn).len(), drawn.len());
        assert_eq!(population.contacts_left(), 0);
    }

    #[test]
    fn a_tenth_of_the_first_contacts_cause_a_refill_even_if_no_device_has_had_ten() {
        let population = population(Profile::Library, 200);
        let contacts = iter::from_fn(|| population.next().unwrap()).take(400);
        let refills = contacts.filter(|contact| contact.refill.is_some()).count();
        assert!((10..=80).contains(&refills), "{refills} refills instead of about 40");
        assert_eq!(population.take_late_refills(), refills as u64, "none was prepared");
    }

    #[test]
    fn keys_that_arrive_twice_were_never_published_or_are_skipped_are_counted() {
        let population = population(Profile::Library, 2);
        let member = population.next().unwrap().unwrap().member;
        for id in [Some(2), Some(6), Some(3), Some(3), Some(1), Some(900), None] {
            population.receive(&member, &[id.map(OneTimePreKeyId)]);
        }

        let wanted = Audit {
            delivered: 3,
            retries: 0,
            delivered_twice: 1,
            never_published: 2,
            undelivered: 2,
            withheld: 1,
        };
        assert_eq!(population.audit(), wanted);
        assert_eq!(population.contacted().len(), 1);
    }

    #[test]
    fn keys_that_a_backend_has_replaced_are_not_lost() {
        let population = population(Profile::Backend, 1);
        let member = population.next().unwrap().unwrap().member;
        for position in [0, 1, 100, 102] {
            population.receive(&member, &[Some(OneTimePreKeyId(FIRST_ID + position))]);
        }

        assert_eq!(population.audit().undelivered, 1);
    }
}
