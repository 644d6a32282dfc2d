//! Turns an imported device into the writes that the device itself would have sent, and checks their keys.
//!
//! The first write registers the device. Each later one uploads a part of a pool, because a whole pool may not fit
//! into an entry of the log. They have the sequence numbers 1, 2, 3, …, and they all have the same digest, which no
//! request of a device can have. So the last write of a device shows how far its import has come, or that the device
//! has taken over.

use std::{collections::BTreeSet, ops::Range};

use oncekey_api::{Code, Problem, device, import};
use oncekey_state_machine::{
    command::{AddOneTimePreKeys, Credentials, Token, WriteTag},
    outcome::{PreKeyRef, Refusal},
    query::PlannedWrite,
};
use oncekey_types::{ByteString, RegistrationId, Seq, UnixSeconds, UserId, limits};
use oncekey_x3dh::Address;
use sha2::{Digest as _, Sha256};
use unicode_normalization::is_nfc;
use xxhash_rust::xxh3::xxh3_128;

use super::check;
use crate::http::{
    extract::NOT_NFC,
    reply::{at, over_limit},
};

/// Length of the keys of one upload in bytes. The rest of an entry is for signatures and a last-resort KeyPackage.
const PART_MAX_BYTES: usize = limits::ENTRY_MAX_BYTES / 2;

/// The writes that import one device.
pub(crate) struct ImportPlan {
    pub(crate) given: import::Device,
    digest: [u8; 32],
    /// One for each write after the first.
    parts: Vec<Part>,
}

/// Some one-time prekeys of the pool at this position.
struct Part {
    pool: usize,
    keys: Range<usize>,
}

impl ImportPlan {
    /// Splits the import into writes. It runs only the cheap checks, and those that span several writes.
    pub(crate) fn new(given: import::Device) -> Result<Self, Problem> {
        if !is_nfc(given.user.as_str()) {
            let detail = format!("the name of the user is invalid: {NOT_NFC}");
            return Err(Problem::with(Code::InvalidBody, detail, at("/user")));
        }
        check_pool_count(given.pools.len())?;
        let mut parts = Vec::new();
        let mut kinds = BTreeSet::new();
        for (position, pool) in given.pools.iter().enumerate() {
            if !kinds.insert(pool.kind) {
                let detail = format!("the kind {} has two pools; merge them", pool.kind);
                let pointer = format!("/pools/{position}/kind");
                return Err(Problem::with(Code::InvalidBody, detail, at(pointer)));
            }
            check_count_and_duplicates(position, pool)?;
            let keys = &pool.one_time_prekeys;
            let largest = keys.iter().map(|key| key.key.0.len()).max().unwrap_or_default();
            let size = (PART_MAX_BYTES / largest.max(1)).clamp(1, limits::UPLOAD_MAX);
            // An empty pool has a part, too, so that its device is asked to refill it.
            let starts = (0..keys.len().max(1)).step_by(size);
            let ranges = starts.map(|start| start..keys.len().min(start + size));
            parts.extend(ranges.map(|keys| Part { pool: position, keys }));
        }
        Ok(Self { digest: digest(&given), given, parts })
    }

    pub(crate) fn user(&self) -> UserId {
        self.given.user.clone()
    }

    /// The number of writes.
    pub(crate) fn len(&self) -> usize {
        1 + self.parts.len()
    }

    /// The tag of the write at this position, from 0.
    pub(crate) fn tag(&self, position: usize) -> WriteTag {
        WriteTag { seq: Seq(position as u64 + 1), digest: self.digest }
    }

    /// About how many signatures the write at this position has.
    pub(crate) fn signatures(&self, position: usize) -> usize {
        self.part(position).map_or(2, |part| part.keys.len())
    }

    /// Checks the keys of the write at this position, at the time `now`.
    pub(crate) fn write(&self, position: usize, now: UnixSeconds) -> Result<PlannedWrite, Problem> {
        let Some(part) = self.part(position) else { return self.register(now) };
        let given = &self.given;
        let pool = &self.given.pools[part.pool];
        let address = Address::new(&given.user, given.device);
        let owner = check::Owner::new(address, given.identity_key.clone(), check::Checks::All);
        let keys = pool.one_time_prekeys[part.keys.clone()].to_vec();
        let last_resort = pool.last_resort.clone().filter(|_| part.keys.start == 0);
        let upload = check::upload(&owner, pool.kind, keys, last_resort, now)
            .map_err(|problem| in_pool(part.pool, shifted(part.keys.start, problem)))?;
        Ok(PlannedWrite::Upload(AddOneTimePreKeys {
            user: self.user(),
            device: given.device,
            tag: self.tag(position),
            registration: RegistrationId(0),
            kind: pool.kind,
            // An upload may have no keys only if it replaces its pool.
            replace: part.keys.is_empty(),
            one_time_prekeys: upload.one_time,
            expires: upload.expires,
            last_resort: upload.last_resort,
            epoch: given.epoch,
        }))
    }

    fn register(&self, now: UnixSeconds) -> Result<PlannedWrite, Problem> {
        let given = &self.given;
        let body = device::Register {
            seq: self.tag(0).seq,
            follows: None,
            registration_id: given.registration_id,
            identity_key: given.identity_key.clone(),
            authentication_key: ByteString::default(),
            authentication_signature: ByteString::default(),
            signed_prekey: given.signed_prekey.clone(),
            one_time_prekeys: Vec::new(),
            device_list: None,
            epoch: given.epoch,
        };
        let by = Credentials { signer: None, token: Token::Import };
        let command = check::register(self.user(), given.device, self.digest, body, by, now)?;
        Ok(PlannedWrite::Register(command.into()))
    }

    /// Turns the state machine's refusal of the write at `position` into a problem that points into the import's body.
    pub(crate) fn explain(&self, position: usize, mut refusal: Refusal) -> Problem {
        let part = self.part(position);
        match &mut refusal {
            Refusal::AccountSigns => {
                let detail =
                    "the devices of this user sign their requests, and an imported device cannot";
                return Problem::with(Code::ImportConflict, detail, at("/user"));
            }
            Refusal::EpochMismatch { current, .. } => {
                let detail = format!(
                    "the cluster is in epoch {current}; one that was restored from a backup may have handed out \
                     these keys before, so set `epoch` only if they were never imported"
                );
                return Problem::with(Code::EpochChanged, detail, at("/epoch"));
            }
            Refusal::PreKeyIdsUsed { item: PreKeyRef::OneTimePreKey(key), .. }
            | Refusal::KeysReused { item: PreKeyRef::OneTimePreKey(key), .. } => {
                *key += part.map_or(0, |part| part.keys.start);
            }
            _ => {}
        }
        match part {
            Some(part) => in_pool(part.pool, refusal.into()),
            None => refusal.into(),
        }
    }

    /// None for the registration.
    fn part(&self, position: usize) -> Option<&Part> {
        self.parts.get(position.checked_sub(1)?)
    }
}

/// The state machine has the same limit, but the dry run of a much longer plan would not fit into a message to the leader.
fn check_pool_count(count: usize) -> Result<(), Problem> {
    let limit = limits::PREKEY_KINDS_MAX;
    if count > limit {
        let detail = format!("the device has {count} pools, but at most {limit} are allowed");
        return Err(over_limit("/pools", limit, detail));
    }
    Ok(())
}

/// Duplicates are refused, because the state machine would mistake a part that equals the previous one for a retry,
/// and the import would never end.
fn check_count_and_duplicates(position: usize, pool: &import::Pool) -> Result<(), Problem> {
    let keys = &pool.one_time_prekeys;
    let pointer = format!("/pools/{position}/one_time_prekeys");
    let count = keys.len();
    let limit = limits::POOL_MAX;
    if count > limit {
        let detail =
            format!("the pool has {count} one-time prekeys; export only the newest {limit}");
        return Err(over_limit(pointer, limit, detail));
    }
    let mut seen = BTreeSet::new();
    let Some(again) = keys.iter().position(|key| !seen.insert(key.id)) else { return Ok(()) };
    let detail = format!("the id {} appears twice in this pool", keys[again].id);
    Err(Problem::with(Code::PreKeyIdUsed, detail, at(format!("{pointer}/{again}/id"))))
}

/// Covers the public keys and their ids. It leaves out the times of the signed prekey, which an export may take from
/// its clock, so that another export of the same keys continues the import.
///
/// The keys are shortened with a fast hash first. A device that crafts a collision harms only itself: a second export
/// of its own keys is mistaken for the first.
fn digest(given: &import::Device) -> [u8; 32] {
    let mut hash = Sha256::new_with_prefix(b"oncekey import v1");
    let mut add = |number: u64, bytes: &[u8]| {
        hash.update(number.to_be_bytes());
        hash.update(xxh3_128(bytes).to_be_bytes());
    };
    add(given.epoch.0, &given.identity_key.key.0);
    add(given.registration_id.map_or(u64::MAX, |id| id.0.into()), &[]);
    if let Some(signed) = &given.signed_prekey {
        add(signed.id.0.into(), &signed.key.0);
        if let Some((id, key)) = signed.last_resort() {
            add(id.0.into(), &key.0);
        }
    }
    for pool in &given.pools {
        add(pool.one_time_prekeys.len() as u64, &pool.kind.number().to_be_bytes());
        for key in pool.one_time_prekeys.iter().chain(&pool.last_resort) {
            add(key.id.0.into(), &key.key.0);
        }
    }
    hash.finalize().into()
}

/// Makes the JSON pointer of `problem` relative to the whole pool, instead of the part that begins at `start`.
fn shifted(start: usize, mut problem: Problem) -> Problem {
    let shift = |pointer: &str| {
        let (key, field) = pointer.strip_prefix("/one_time_prekeys/")?.split_once('/')?;
        Some(format!("/one_time_prekeys/{}/{field}", start + key.parse::<usize>().ok()?))
    };
    if let Some(pointer) = problem.extensions.pointer.as_deref().and_then(shift) {
        problem.extensions.pointer = Some(pointer);
    }
    problem
}

fn in_pool(position: usize, problem: Problem) -> Problem {
    check::prefix_pointer(&format!("/pools/{position}"), problem)
}
