//! One run: form a cluster, let faults come and go, keep some of them, repair those, lose nodes for
//! good, settle, drain, check.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use anyhow::Result;
use oncekey_harness::{check, history::History, simulate};
use parking_lot::Mutex;

use crate::{
    faults::Faults,
    lasting::Lasting,
    log::Messages,
    loss,
    plan::{Kind, Plan},
    promise::{Limit, Replicas, Watch, names},
    sweeps,
    workload::Stage,
    world::World,
};

/// Time for a cluster to form and to take its first writes, which may be a large state over a
/// narrow link.
const FORM_MAX: Duration = Duration::from_secs(120);
/// How long the lasting faults stay beyond the limit of the promise. A cluster that has got around
/// them must not undo that, for example by moving leadership back to a node that has answered for
/// ten seconds.
const LASTING_BEYOND: Duration = Duration::from_secs(15);
/// Time for all replicas to catch up under load, and for each split. It is many times what the
/// largest snapshot takes.
const CATCH_UP_MAX: Duration = Duration::from_secs(60);
/// Time for the last split to release users. The lasting faults begin even if it does not.
const RELEASE_MAX: Duration = Duration::from_secs(10);
/// Time for every call to get an outcome when the faults are over, and for the pools to be drained.
/// If no other node answers, a client cannot tell a dead node from a slow link. Then a large upload
/// waits for up to five minutes at a node that has lost its power, and as long again at each of the
/// next ones.
const SETTLE_MAX: Duration = Duration::from_secs(3 * 5 * 60 + 90);
/// Time for all replicas to apply the same entries then.
const CONVERGE_MAX: Duration = Duration::from_secs(20);
/// Time for the last erased accounts to be swept then. A leader looks for them every ten seconds.
const SWEEP_MAX: Duration = Duration::from_secs(30);
/// Time between two looks at the replicas.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Runs `plan`, with the messengers' files in `key_stores`. Returns the result, and the history as
/// in a file.
pub(crate) fn run(
    plan: Plan,
    key_stores: PathBuf,
    messages: &Messages,
    panics: &Mutex<Vec<String>>,
) -> Result<(simulate::Run, Vec<u8>)> {
    let history = Arc::new(Mutex::new(Vec::new()));
    let mut world = World::new(plan, key_stores, Arc::clone(&history), messages.clone())?;
    let mut run = Run { faults: Faults::new(&world), violations: Vec::new() };
    if let Err(error) = run.live(&mut world) {
        run.violations.push(format!("{error:#}"));
    }
    let simulated = world.now();
    world.recorder.check()?;
    let trace = world.trace.clone();
    run.violations.append(&mut world.witness.refused.lock());
    drop(world);

    let history = std::mem::take(&mut *history.lock());
    trace.add(simulated, 0, &history);
    let mut violations = run.violations;
    violations.extend(panics.lock().iter().cloned());
    let may_lose_state = [Kind::StateFault, Kind::StateLost].iter().any(|kind| plan.has(*kind));
    if !may_lose_state && messages.counts().keys().any(|message| message.contains("is damaged")) {
        violations.push("a node has taken an intact replica for a damaged one".to_owned());
    }
    let report = check::check(&History::read(&*history)?);
    // A run that a violation has ended early leaves some invariants unchecked, which is no further
    // violation.
    let is_complete = violations.is_empty();
    for finding in &report.findings {
        let messages =
            finding.violations.iter().chain(finding.not_checked.iter().filter(|_| is_complete));
        violations.extend(messages.map(|message| format!("{}: {message}", finding.invariant)));
    }
    let run = simulate::Run {
        world: plan.to_string(),
        trace: trace.hash(),
        simulated_ms: u64::try_from(simulated.as_millis())?,
        summary: report.summary,
        logged: messages.counts(),
        violations,
    };
    Ok((run, history))
}

struct Run {
    faults: Faults,
    violations: Vec<String>,
}

impl Run {
    fn live(&mut self, world: &mut World) -> Result<()> {
        // `oncekey cluster init` waits for all members as well.
        let is_formed = |world: &World| {
            world.shared.registered.load(Ordering::Relaxed)
                && world.is_whole()
                && world.unfinished_split().is_none()
        };
        if !self.until(world, FORM_MAX, is_formed)? {
            self.violations.push(format!(
                "the cluster did not form and take its first writes within {FORM_MAX:?}"
            ));
            return Ok(());
        }
        let begun = world.now();
        self.faults = Faults::new(world);
        while world.now() < begun + world.plan.safety {
            self.step(world)?;
            self.faults.step(world);
        }

        self.faults.end(world);
        // Of three voters, one that is gone or damaged and one with a lasting fault would leave no
        // majority.
        let needs_recovery =
            world.plan.nodes == 3 && world.is_replacing() || world.has_state_fault();
        if (world.plan.recovers_first || needs_recovery)
            && !self.recover(world, "the passing faults")?
        {
            return Ok(());
        }
        let lasting = self.keep_faults(world)?;
        lasting.repair(world);
        if !self.recover(world, &format!("the lasting faults ({lasting})"))? {
            return Ok(());
        }

        if world.plan.repair_after_ms.is_some() && !self.lose_for_good(world)? {
            return Ok(());
        }

        world.shared.enter(Stage::Ending);
        let drained = |world: &World| world.shared.drained.load(Ordering::Relaxed);
        if !self.until(world, SETTLE_MAX, drained)? {
            self.violations.push(format!("not everything was settled within {SETTLE_MAX:?}"));
            return Ok(());
        }
        let deadline = world.now() + CONVERGE_MAX;
        loop {
            self.wait(world)?;
            if world.compare_replicas()? {
                return self.finish_sweeps(world);
            }
            if world.now() > deadline {
                self.violations
                    .push(format!("the replicas did not converge within {CONVERGE_MAX:?}"));
                return Ok(());
            }
        }
    }

    /// Demands that no erased account stays unswept.
    fn finish_sweeps(&mut self, world: &mut World) -> Result<()> {
        let deadline = world.now() + SWEEP_MAX;
        while sweeps::unswept(world)? > 0 {
            if world.now() > deadline {
                self.violations.push(format!("erased accounts are unswept after {SWEEP_MAX:?}"));
                break;
            }
            self.wait(world)?;
        }
        Ok(())
    }

    /// Begins faults that nobody repairs, and demands the promise.
    fn keep_faults(&mut self, world: &mut World) -> Result<Lasting> {
        world.shared.enter(Stage::Lasting);
        if world.plan.splits_last {
            if world.splits.filled() == world.shards_wanted {
                world.request_shards(world.shards_wanted + 1);
            }
            self.until(world, RELEASE_MAX, |world| world.splits.has_users_in_transit())?;
        }
        let lasting = Lasting::begin(world);
        let mut watch = Watch::new(world, Limit::PROMISED);
        let end = world.now() + Limit::PROMISED.of(world) + LASTING_BEYOND;
        while world.now() < end {
            let violations = watch.look(world, &Replicas::of(world)).into_iter();
            self.violations.extend(
                violations.map(|violation| format!("{violation}. Lasting faults: {lasting}")),
            );
            self.wait(world)?;
        }
        if watch.was_promised {
            world.event(simulate::PROMISE_CHECKED, None, "");
        }
        if watch.was_reported {
            world.event(simulate::OUTAGE_REPORTED, None, "");
        }
        Ok(lasting)
    }

    /// Demands that keys flow soon after the `faults` were repaired, that all replicas catch up
    /// under load, and that all splits finish. Returns whether they have.
    fn recover(&mut self, world: &mut World, faults: &str) -> Result<bool> {
        world.shared.enter(Stage::Recovery);
        let repaired = world.now();
        let after = format!("after the repair of {faults} at {repaired:.1?}");
        let wanted = Replicas::of(world).committed();
        let mut watch = Watch::new(world, Limit::AFTER_REPAIR);
        let splits = world.shards_wanted.saturating_sub(world.splits.filled());
        let limit = CATCH_UP_MAX * u32::from(splits.max(1));
        loop {
            let replicas = Replicas::of(world);
            let violations = watch.look(world, &replicas).into_iter();
            self.violations.extend(violations.map(|violation| format!("{violation}, {after}")));
            // Once every node has served, only the promise is demanded while replicas catch up.
            if watch.has_served {
                watch.set_limit(world, Limit::PROMISED);
            }
            match replicas.behind(world, &wanted).or_else(|| world.unfinished_split()) {
                None if watch.has_served => return Ok(true),
                behind if world.now() > repaired + limit => {
                    let behind = behind.as_deref().unwrap_or("not all nodes hand out keys");
                    self.violations.push(format!("{behind}, {limit:?} {after}"));
                    return Ok(false);
                }
                _ => self.wait(world)?,
            }
        }
    }

    /// Loses a node or a region for good. Demands that all replicas are rebuilt although the
    /// operator only supplies enough machines, and that the lost nodes can be drained afterwards.
    /// Returns whether that has happened.
    fn lose_for_good(&mut self, world: &mut World) -> Result<bool> {
        world.shared.enter(Stage::Lasting);
        let limit = loss::longest_wait(world) + CATCH_UP_MAX;
        if !self.demand(world, limit, "the repair of all faults", |world| loss::unrest(world))? {
            return Ok(false);
        }
        let victims = loss::inflict(world);
        let event = format!("the loss of {}", names(&victims));
        let rebuilt = self.demand(world, limit, &event, |world| {
            world.add_missing_node();
            loss::missing_replica(world)
        })?;
        if !rebuilt {
            return Ok(false);
        }
        *world.shared.to_drain.lock() = victims;
        self.demand(world, CATCH_UP_MAX, &format!("the drain that followed {event}"), |world| {
            Replicas::of(world).behind(world, &BTreeMap::new())
        })
    }

    /// Demands the promise until nothing is `missing`, which must be within the `limit` after the
    /// `event`. Returns whether it was.
    fn demand(
        &mut self,
        world: &mut World,
        limit: Duration,
        event: &str,
        missing: impl Fn(&mut World) -> Option<String>,
    ) -> Result<bool> {
        let began = world.now();
        let after = format!("after {event} at {began:.1?}");
        let mut watch = Watch::new(world, Limit::PROMISED);
        while let Some(missing) = missing(world) {
            if world.now() > began + limit {
                self.violations.push(format!("{missing}, {limit:?} {after}"));
                return Ok(false);
            }
            // Machines that are added so late have no probes.
            let mut probed = world.living();
            probed.retain(|id| world.shared.is_probed(*id));
            let violations = watch.look(world, &Replicas::among(world, &probed)).into_iter();
            self.violations.extend(violations.map(|violation| format!("{violation}, {after}")));
            self.wait(world)?;
        }
        Ok(true)
    }

    /// Steps until the next look.
    fn wait(&mut self, world: &mut World) -> Result<()> {
        let look = world.now() + LOOK_EVERY;
        self.until(world, LOOK_EVERY, |world| world.now() >= look).map(drop)
    }

    /// Steps until `is_done`, for at most `limit`. Returns whether it is.
    fn until(
        &mut self,
        world: &mut World,
        limit: Duration,
        is_done: impl Fn(&World) -> bool,
    ) -> Result<bool> {
        let deadline = world.now() + limit;
        while !is_done(world) {
            if world.now() > deadline {
                return Ok(false);
            }
            self.step(world)?;
        }
        Ok(true)
    }

    fn step(&mut self, world: &mut World) -> Result<()> {
        world.step()?;
        for (id, why) in world.restart_due() {
            self.violations.extend(self.faults.ended(world, id, &why));
        }
        Ok(())
    }
}
