//! Tries writes on a copy of the state, so that a dry run is judged by the same rules as the writes themselves.

use std::collections::HashMap;

use oncekey_types::{LogIndex, RegistrationId, TimestampMs, UserId};
use serde::{Deserialize, Serialize};

use super::{Bounds, BundleMode, IdempotencyIndex, Machine, overlay::Overlay};
use crate::{
    ApplyFault,
    command::{AddOneTimePreKeys, Command, Policy, Register},
    outcome::{Outcome, Refusal},
    record::{idempotency::IdempotencyRecord, meta::MetaKey},
    state::StateRead,
};

/// The writes of one device for a dry run, in order.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DryRun {
    pub user: UserId,
    /// As in a [`Batch`](crate::command::Batch).
    pub wall: TimestampMs,
    pub policy: Policy,
    /// The device's registration, unless the first write makes it.
    pub registration: Option<RegistrationId>,
    pub writes: Vec<PlannedWrite>,
}

/// A write that is planned before the registration of its device is known.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum PlannedWrite {
    Register(Box<Register>),
    /// An upload whose `registration` is filled in when the command is built.
    Upload(AddOneTimePreKeys),
}

impl PlannedWrite {
    /// The command for a device that has this `registration` by now.
    pub fn command(self, registration: Option<RegistrationId>) -> Command {
        match self {
            Self::Register(register) => Command::Register(register),
            Self::Upload(upload) => Command::AddOneTimePreKeys(AddOneTimePreKeys {
                registration: registration.unwrap_or(upload.registration),
                ..upload
            }),
        }
    }
}

/// The position of the first write that would be refused, and why.
pub(crate) fn first_refusal(
    state: &impl StateRead,
    dry_run: &DryRun,
) -> Result<Option<(usize, Refusal)>, ApplyFault> {
    let mut no_retries = IdempotencyIndex::default();
    let mut machine = Machine::for_dry_run(state, dry_run.policy, dry_run.wall, &mut no_retries)?;
    let mut registration = dry_run.registration;
    for (position, write) in dry_run.writes.iter().enumerate() {
        match machine.apply(&write.clone().command(registration))? {
            Outcome::Refused(refusal) => return Ok(Some((position, refusal))),
            Outcome::Registered(registered) => registration = Some(registered.registration),
            _ => {}
        }
    }
    Ok(None)
}

impl<'a, S: StateRead> Machine<'a, S> {
    /// A machine whose changes nobody commits. It must apply no fetch, because it knows no idempotency records.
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
            bundle_mode: BundleMode::Build,
            record: IdempotencyRecord {
                expires: meta.time,
                tags: Vec::new(),
                taken: Vec::new(),
                index: LogIndex(0),
            },
            retried: HashMap::new(),
            observations: Vec::new(),
        })
    }
}
