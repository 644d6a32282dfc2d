//! How the model hands out keys, repeats its answers and limits callers.

use oncekey_types::{HashRange, UserHash, key::SignedPreKey};

use super::*;

impl Model {
    pub(super) fn fetch(
        &mut self,
        index: LogIndex,
        policy: &Policy,
        command: &Fetch,
    ) -> Result<Outcome, Refusal> {
        if let Some(requested) = command.devices.listed()
            && (requested.is_empty() || !requested.is_sorted_by(|a, b| a < b))
        {
            return Err(Refusal::Malformed { what: Malformed::Devices });
        }
        if let Caller::Anonymous(shown) = command.caller
            && self.access_key(&command.user).is_none_or(|key| key.hash != shown)
        {
            return Err(Refusal::WrongAccessKey);
        }
        let now = self.time;
        let mut answers =
            self.answers.iter().filter(|answer| answer.is_of(command) && now < answer.due);
        let of_user = answers.clone().find(|answer| answer.fetch.user == command.user);
        let alone = answers.find(|answer| !answer.fetch.is_one_of_many && !command.is_one_of_many);
        if let Some(before) = of_user.or(alone) {
            let Fetch { is_one_of_many, caller, .. } = before.fetch.clone();
            if before.fetch != (Fetch { is_one_of_many, caller, ..command.clone() }) {
                return Err(Refusal::IdempotencyKeyReused);
            }
            let mut fetched = Fetched { repeated: true, ..before.fetched.clone() };
            let user = &self.users[&command.user];
            fetched.device_list_seq = user.lists.last().map(|list| list.seq);
            fetched.bundles.retain(|bundle| user.devices.contains_key(&bundle.device));
            for bundle in &mut fetched.bundles {
                let device = &user.devices[&bundle.device];
                bundle.info = device.info.clone();
                bundle.keys_left = device.keys_left();
                if bundle.installation == device.installation {
                    continue;
                }
                bundle.installation = device.installation;
                for (_, result) in &mut bundle.one_time_prekeys {
                    *result = OneTimePreKeyResult::Withheld;
                }
            }
            return Ok(Outcome::Fetched(fetched));
        }
        self.hand_out(index, policy, command)
    }

    /// The users in `range` have moved from a view at the time `exported`. Their fetches that took
    /// keys and had not expired then, nor lost their user, count as made at `index`, and the others
    /// are forgotten. Returns those that have moved.
    pub(in super::super) fn move_retries(
        &mut self,
        range: HashRange,
        exported: u64,
        (index, due): (LogIndex, u64),
    ) -> Vec<Fetch> {
        let moves = |answer: &Answered| range.contains(UserHash::of(&answer.fetch.user));
        let has_key = |answer: &Answered| {
            let mut results =
                answer.fetched.bundles.iter().flat_map(|bundle| &bundle.one_time_prekeys);
            results.any(|(_, result)| matches!(result, OneTimePreKeyResult::Issued(_)))
        };
        self.answers.retain(|answer| {
            !moves(answer) || has_key(answer) && !answer.is_of_erased && exported < answer.due
        });
        let moved = self.answers.iter_mut().filter(|answer| moves(answer)).map(|answer| {
            answer.fetched.index = index;
            answer.due = due;
            answer.fetch.clone()
        });
        moved.collect()
    }

    fn hand_out(
        &mut self,
        index: LogIndex,
        policy: &Policy,
        command: &Fetch,
    ) -> Result<Outcome, Refusal> {
        let now = self.time;
        let wall = self.wall;
        let user = &self.users[&command.user];
        user.check_known()?;
        let all: Vec<AnyDeviceId> = user.devices.keys().copied().collect();
        let requested = command.devices.listed().unwrap_or(&all);
        let (requested, devices): (Vec<_>, Vec<_>) =
            requested.iter().partition(|device| all.contains(device));
        let skips_unknown = matches!(command.devices, Devices::Among(_));
        if let Some(&device) = devices.first().filter(|_| !skips_unknown) {
            let lists_all = devices.len() > 1 && self.version > ClusterVersion::FIRST;
            return Err(match lists_all {
                true => Refusal::UnknownDevices { devices },
                false => Refusal::UnknownDevice { device },
            });
        }
        let is_there = |id: &&AnyDeviceId| !user.devices[*id].has_expired(policy, wall);
        let requested: Vec<AnyDeviceId> = requested.iter().filter(is_there).copied().collect();
        let first = requested.iter().find(|id| user.serves(**id)).or(requested.first()).copied();
        if first.is_none() && !skips_unknown {
            return Err(Refusal::DevicesExpired);
        }
        let old = user.clone();
        let has = |id: AnyDeviceId, kind: PreKeyKind| {
            let device = &old.devices[&id];
            let is_valid = |signed: &SignedPreKey| {
                signed.expires.is_none_or(|expires| wall.to_seconds() < expires)
            };
            let is_usable = kind.is_key_package()
                || device.is_opaque()
                || device.info.signed_prekey.as_ref().is_some_and(is_valid);
            let has_keys = device.pool(kind).is_some_and(|pool| !pool.keys.is_empty());
            is_usable && old.serves(id) && has_keys
        };
        let mut needed = command.kinds.clone();
        if needed.contains(&PreKeyKind::X25519) {
            needed.retain(|kind| !kind.is_kem());
        }
        let lacks = |id| needed.iter().copied().find(|kind| !has(id, *kind));
        let offers = |id, kind| has(id, kind) && !old.devices[&id].reserves(kind, policy, command);
        let offers_all = |id| needed.iter().all(|kind| offers(id, *kind));
        let would_give =
            |id, kind| offers(id, kind) && (offers_all(id) || !command.require_one_time_prekey);

        // Each device that would give a key needs a token of its own.
        let mut granted = BTreeMap::new();
        for &id in &requested {
            let giving = Vec::from_iter(command.kinds.iter().filter(|kind| would_give(id, **kind)));
            let is_rationed = |kind: &&PreKeyKind| {
                old.devices[&id].pool(**kind).is_some_and(|pool| pool.is_rationed)
            };
            let charge = charge(policy, command, id, giving.iter().any(is_rationed));
            let has_token = charge.as_ref().is_none_or(|(key, cost)| {
                self.deficit(key) + cost
                    <= u64::from(policy.per_caller.capacity) * policy.per_caller.refill_ms
            });
            if !giving.is_empty() && has_token {
                granted.insert(id, charge);
            }
        }
        let gives = |id, kind| would_give(id, kind) && granted.contains_key(&id);

        if command.require_one_time_prekey
            && granted.is_empty()
            && let Some(first) = first
            && let Some(kind) = lacks(first).or(needed.first().copied())
        {
            let withheld = lacks(first).is_none();
            return Err(Refusal::OneTimePreKeyRequired { device: first, kind, withheld });
        }
        for (key, cost) in granted.values().flatten() {
            self.deficits.insert(key.clone(), (self.deficit(key) + cost, now));
        }

        let user = self.users.get_mut(&command.user).expect("was found");
        let mut bundles = Vec::new();
        for id in requested {
            let device = user.devices.get_mut(&id).expect("was found");
            let mut pop = |kind: PreKeyKind| {
                if gives(id, kind) {
                    let pool = device.pool_mut(kind);
                    let (prekey, added) = pool.keys.remove(0);
                    pool.taken.push((prekey.clone(), added));
                    user.handed_out.insert(prekey.key.clone());
                    OneTimePreKeyResult::Issued(prekey)
                } else if has(id, kind) {
                    OneTimePreKeyResult::Withheld
                } else {
                    OneTimePreKeyResult::Exhausted
                }
            };
            let one_time_prekeys = command.kinds.iter().map(|kind| (*kind, pop(*kind))).collect();
            let installation = device.installation;
            bundles.push(Bundle {
                device: id,
                installation,
                info: device.info.clone(),
                one_time_prekeys,
                keys_left: device.keys_left(),
                // No history is that long.
                is_abandoned: false,
            });
        }
        let device_list_seq = user.lists.last().map(|list| list.seq);
        let fetched = Fetched { index, repeated: false, device_list_seq, bundles };
        self.answers.push(Answered {
            fetch: command.clone(),
            due: now.saturating_add(policy.retry_window_ms),
            is_of_erased: false,
            fetched: fetched.clone(),
        });
        Ok(Outcome::Fetched(fetched))
    }

    fn deficit(&self, key: &(UserId, Bucket)) -> u64 {
        let (deficit, since) = self.deficits.get(key).copied().unwrap_or((0, self.time));
        deficit.saturating_sub(self.time - since)
    }
}

/// The bucket that a fetch of the device `target` is charged to, if any, and what it takes from it
/// in milliseconds of refill.
fn charge(
    policy: &Policy,
    command: &Fetch,
    target: AnyDeviceId,
    is_rationed: bool,
) -> Option<((UserId, Bucket), u64)> {
    let share = if command.kinds.iter().all(|kind| kind.is_key_package()) { 5 } else { 1 };
    let (caller, calling, share) = match command.caller.clone() {
        Caller::Identified(caller) => (Some(caller), None, share),
        Caller::Backend(Some(OnBehalfOf { user, device })) => (Some(user), device, share),
        Caller::Anonymous(_) if is_rationed => (None, None, 16),
        Caller::Anonymous(_) | Caller::Backend(None) => return None,
    };

    let key = (command.user.clone(), Bucket { caller, calling, target });
    is_on(policy.per_caller).then_some((key, policy.per_caller.refill_ms / share))
}

fn is_on(bucket: BucketPolicy) -> bool {
    bucket.capacity > 0 && bucket.refill_ms > 0
}

impl Device {
    /// Whether the next key of this `kind` is kept for other callers than that of `command`.
    fn reserves(&self, kind: PreKeyKind, policy: &Policy, command: &Fetch) -> bool {
        let Pool { keys, filled, is_rationed, .. } = self.pool(kind).expect("has keys");
        let is_limited = matches!(command.caller, Caller::Anonymous(_)) && is_on(policy.per_caller);
        *is_rationed && is_limited && (keys.len() == 1 || 2 * keys.len() as u32 <= *filled)
    }

    fn keys_left(&self) -> Vec<(PreKeyKind, u32)> {
        let is_used = |pool: &&Pool| pool.kind == PreKeyKind::X25519 || pool.uploads > 0;
        self.pools.iter().filter(is_used).map(|pool| (pool.kind, pool.keys.len() as u32)).collect()
    }
}
