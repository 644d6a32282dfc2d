//! The faults that stay while the promise is checked. Nobody repairs them, so the cluster must get
//! around them.
//!
//! Each concerns one of a minority of the nodes, so the others are a healthy majority. A shard with
//! fewer replicas than there are nodes may lose its majority all the same.
//!
//! In every other run, requests arrive only at the other nodes, as they do behind a load balancer.
//! A sick node then has no failing request of its own by which it could notice its fault.

use std::{fmt, time::Duration};

use rand::{
    RngExt as _,
    seq::{IndexedRandom as _, SliceRandom as _},
};

use crate::{
    damage::Damage,
    network::Host,
    plan::{self, Kind},
    world::World,
};

const KINDS: [Kind; 11] = [
    Kind::Kill,
    Kind::PowerCut,
    Kind::Outage,
    Kind::CutLink,
    Kind::OneWay,
    Kind::CannotDial,
    Kind::Undiallable,
    Kind::LogHangs,
    Kind::StateHangs,
    Kind::LargePacketsLost,
    Kind::DiskNearlyFull,
];

pub(crate) struct Lasting {
    damages: Vec<Damage>,
    /// What is wrong, in words.
    described: Vec<String>,
}

impl Lasting {
    pub(crate) fn begin(world: &mut World) -> Self {
        let mut rng = plan::rng(world.plan.seed, "lasting faults");
        let kinds: Vec<_> = KINDS.into_iter().filter(|kind| world.plan.has(*kind)).collect();
        let (members, leaders) = (world.members(), world.leaders());
        let mut victims = members.clone();
        victims.shuffle(&mut rng);
        if rng.random_ratio(2, 3) {
            victims.sort_by_key(|id| !leaders.contains(id));
        }
        victims.truncate(rng.random_range(1..=(members.len() - 1) / 2));
        let mut lasting = Self { damages: Vec::new(), described: Vec::new() };
        if rng.random() {
            world.shared.avoided.lock().clone_from(&victims);
            lasting.described.push(format!("{} get no requests", crate::promise::names(&victims)));
        }
        for id in victims {
            let others: Vec<_> = members.iter().filter(|other| **other != id).collect();
            let count = if rng.random_ratio(1, 4) { 2 } else { 1 };
            for kind in kinds.sample(&mut rng, count) {
                let Some(other) = others.choose(&mut rng) else { continue };
                if let Some(damage) = Damage::draw(world, *kind, id, Host::Node(**other), &mut rng)
                {
                    damage.begin(world);
                    lasting.damages.push(damage);
                    lasting.described.push(damage.to_string());
                } else if world.living().contains(&id) && *kind == Kind::Kill {
                    world.kill(id, Duration::MAX, "it stays down");
                    lasting.described.push(format!("the process of node-{id} is gone"));
                } else if world.living().contains(&id) {
                    world.power_cut(id, Duration::MAX, rng.random(), "it stays down");
                    lasting.described.push(format!("node-{id} has no power"));
                }
            }
        }
        lasting.described.push(format!("the leaders were {}", crate::promise::names(&leaders)));
        lasting
    }

    pub(crate) fn repair(&self, world: &mut World) {
        self.damages.iter().for_each(|damage| damage.repair(world));
        world.shared.avoided.lock().clear();
        world.restart_all();
        world.event("heal", None, "the lasting faults");
    }
}

impl fmt::Display for Lasting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.described.join("; "))
    }
}
