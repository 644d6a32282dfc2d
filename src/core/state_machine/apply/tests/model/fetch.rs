//! How the model hands out keys, repeats its answers and limits callers.

use oncekey_types::{HashRange, UserHash, key::SignedPreKey};

use super::*;

/// A bucket, and what a fetch takes from it, in milliseconds of refill.
type Bucket = ((UserId, Payer), BucketPolicy, u64);

impl Model {
    pub(super) fn fetch(
        &mut self,
        index: LogIndex,
        policy: &Policy,
        command: &Fetch,
    ) -> Result<Outcome, Refusal> {
        if let Some(requested) = &command.devices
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
                if bundle.registration == device.registration {
                    continue;
                }
                bundle.registration = device.registration;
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
        let all: Vec<DeviceId> = user.devices.keys().copied().collect();
        let requested = command.devices.as_ref().unwrap_or(&all);
        if let Some(&device) = requested.iter().find(|device| !all.contains(device)) {
            return Err(Refusal::UnknownDevice { device });
        }
        let is_there = |id: &&DeviceId| !user.devices[*id].has_expired(policy, wall);
        let requested: Vec<DeviceId> = requested.iter().filter(is_there).copied().collect();
        let first = *requested
            .iter()
            .find(|id| user.serves(**id))
            .or(requested.first())
            .ok_or(Refusal::DevicesExpired)?;
        let old = user.clone();
        let has = |id: DeviceId, kind: PreKeyKind| {
            let device = &old.devices[&id];
            let is_valid = |signed: &SignedPreKey| {
                signed.expires.is_none_or(|expires| wall.to_seconds() < expires)
            };
            let is_usable =
                kind.is_key_package() || device.info.signed_prekey.as_ref().is_some_and(is_valid);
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
        let gives =
            |id, kind| offers(id, kind) && (offers_all(id) || !command.require_one_time_prekey);
        let any = requested.iter().any(|id| command.kinds.iter().any(|kind| gives(*id, *kind)));
        let withheld = any && !self.has_tokens(policy, command);
        let lacking = lacks(first).filter(|_| !withheld);
        let without = lacking.or(command.kinds.first().copied()).filter(|_| withheld || !any);
        if let Some(kind) = without.filter(|_| command.require_one_time_prekey) {
            let withheld = lacking.is_none();
            return Err(Refusal::OneTimePreKeyRequired { device: first, kind, withheld });
        }
        if any && !withheld {
            self.take_tokens(policy, command);
        }
        let user = self.users.get_mut(&command.user).expect("was found");
        let mut bundles = Vec::new();
        for id in requested {
            let device = user.devices.get_mut(&id).expect("was found");
            let mut pop = |kind: PreKeyKind| {
                if gives(id, kind) && !withheld {
                    let (prekey, _) = device.pool_mut(kind).keys.remove(0);
                    user.handed_out.insert(prekey.key.clone());
                    OneTimePreKeyResult::Issued(prekey)
                } else if withheld || has(id, kind) {
                    OneTimePreKeyResult::Withheld
                } else {
                    OneTimePreKeyResult::Exhausted
                }
            };
            let one_time_prekeys = command.kinds.iter().map(|kind| (*kind, pop(*kind))).collect();
            let registration = device.registration;
            bundles.push(Bundle {
                device: id,
                registration,
                info: device.info.clone(),
                one_time_prekeys,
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

    fn has_tokens(&self, policy: &Policy, command: &Fetch) -> bool {
        buckets(policy, command).into_iter().all(|(key, bucket, cost)| {
            self.deficit(&key) + cost <= u64::from(bucket.capacity) * bucket.refill_ms
        })
    }

    fn take_tokens(&mut self, policy: &Policy, command: &Fetch) {
        for (key, _, cost) in buckets(policy, command) {
            let deficit = self.deficit(&key) + cost;
            self.deficits.insert(key, (deficit, self.time));
        }
    }

    fn deficit(&self, key: &(UserId, Payer)) -> u64 {
        let (deficit, since) = self.deficits.get(key).copied().unwrap_or((0, self.time));
        deficit.saturating_sub(self.time - since)
    }
}

fn buckets(policy: &Policy, command: &Fetch) -> Vec<Bucket> {
    let of = |payer| (command.user.clone(), payer);
    let Policy { per_caller, per_target, .. } = *policy;
    let own = match &command.caller {
        Caller::Identified(caller) => {
            let share = if command.kinds.iter().all(|kind| kind.is_key_package()) { 5 } else { 1 };
            Some((of(Payer::Identified(caller.clone())), per_caller, per_caller.refill_ms / share))
        }
        Caller::Anonymous(_) => Some((of(Payer::Anonymous), per_target, 2 * per_target.refill_ms)),
        Caller::Backend => None,
    };
    let both = own.into_iter().chain([(of(Payer::All), per_target, per_target.refill_ms)]);
    both.filter(|(_, bucket, _)| is_on(*bucket)).collect()
}

fn is_on(bucket: BucketPolicy) -> bool {
    bucket.capacity > 0 && bucket.refill_ms > 0
}

impl Device {
    /// Whether the next key of this `kind` is kept for other callers than that of `command`.
    fn reserves(&self, kind: PreKeyKind, policy: &Policy, command: &Fetch) -> bool {
        let Pool { keys, filled, .. } = self.pool(kind).expect("has keys");
        let is_limited = matches!(command.caller, Caller::Anonymous(_)) && is_on(policy.per_target);
        is_limited && (keys.len() == 1 || 2 * keys.len() as u32 <= *filled)
    }
}
