//! Applies a publish and discards its changes, so that a dry run follows the same rules as the
//! write.

use std::collections::HashMap;

use oncekey_types::{LogIndex, TimestampMs};
use serde::{Deserialize, Serialize};

use super::{Bounds, IdempotencyIndex, Machine, overlay::Overlay};
use crate::{
    ApplyFault, ClusterVersion,
    command::{Command, Policy, PublishKeys},
    outcome::Outcome,
    record::{idempotency::IdempotencyRecord, meta::MetaKey},
    state::StateRead,
};

/// A publish to try out, with the time and the limits that its batch would have.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DryRun {
    /// The wall clock of the node that asks.
    pub wall: TimestampMs,
    pub policy: Policy,
    pub publish: PublishKeys,
}

/// Returns the outcome that the publish would have in `state`, under at least this `version`.
pub(crate) fn outcome(
    state: &impl StateRead,
    dry_run: &DryRun,
    version: ClusterVersion,
) -> Result<Outcome, ApplyFault> {
    let mut no_retries = IdempotencyIndex::default();
    let mut machine = Machine::for_dry_run(state, dry_run.policy, dry_run.wall, &mut no_retries)?;
    machine.meta.version = machine.meta.version.max(version);
    machine.apply(&Command::PublishKeys(dry_run.publish.clone().into()))
}

impl<'a, S: StateRead> Machine<'a, S> {
    /// Creates a machine whose changes are never committed. Do not apply a fetch with it: dry runs
    /// have an empty idempotency index, so they would not recognize a retry.
    pub(super) fn for_dry_run(
        state: &'a S,
        policy: Policy,
        wall: TimestampMs,
        idempotency_index: &'a mut IdempotencyIndex,
    ) -> Result<Self, ApplyFault> {
        let mut records = Overlay::new(state, 0);
        let meta = records.read(&MetaKey)?.unwrap_or_default();

        Ok(Self {
            records,
            meta,
            policy,
            wall,
            bounds: &Bounds::STANDARD,
            idempotency_index,
            builds_bundles: true,
            record: IdempotencyRecord {
                expires: meta.time,
                tags: Vec::new(),
                taken: Vec::new(),
                index: LogIndex(0),
            },
            retried: HashMap::new(),
            signed_prekey_ages: Vec::new(),
        })
    }
}
