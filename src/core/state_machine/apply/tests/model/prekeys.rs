//! How the model takes the prekeys of a publish.

use oncekey_types::key::SignedPreKey;

use super::*;

/// A publish that is being carried out.
struct Publishing<'a> {
    time: TimestampMs,
    is_first_version: bool,
    promises_new_keys: bool,
    device: &'a mut Device,
    handed_out: &'a mut BTreeSet<ByteString>,
    /// The keys that waited in any pool of the user when the publish began, and those that it adds.
    pooled: BTreeSet<ByteString>,
    reusable: &'a mut BTreeSet<ByteString>,
    events: &'a mut Vec<&'static str>,
    reply: Published,
}

impl User {
    pub(super) fn take_prekeys(
        &mut self,
        command: &PublishKeys,
        context: &Context,
    ) -> Result<Published, Refusal> {
        let pooled = self.waiting();
        let device = self.devices.get_mut(&command.device).expect("is registered");
        let is_import = |write: &PublishKeys| matches!(write.mode, PublishMode::Import { .. });
        let is_silent = device.last_write().0 < context.epoch.0.max(1);
        if is_silent && !device.writes.is_empty() && !context.is_first_version {
            device.first_uploads = Some(BTreeMap::new());
        }
        let names_restore = command.epoch.is_some_and(|epoch| !epoch.is_first());
        let promises_new_keys =
            is_import(command) || names_restore && !device.writes.iter().any(is_import);

        let mut publishing = Publishing {
            promises_new_keys,
            time: command.time,
            is_first_version: context.is_first_version,
            pooled,
            device,
            handed_out: &mut self.handed_out,
            reusable: &mut self.reusable,
            events: &mut self.events,
            reply: Published::default(),
        };
        if let Some(new) = &command.signed_prekey {
            publishing.rotate_signed_prekey(new, context.wall)?;
        }
        for (pool, upload) in command.pools.iter().enumerate() {
            publishing.upload(pool, upload, context.bounds.pool)?;
        }

        let Publishing { device, reply, .. } = publishing;
        device.info.registration_id = command.registration_id.or(device.info.registration_id);
        device.active = context.wall.to_seconds();
        device.writes.push(command.clone());
        device.first_version_writes += usize::from(context.is_first_version);
        Ok(Published { pools: device.summaries(false), ..reply })
    }
}

impl Publishing<'_> {
    fn supersede(&mut self, part: PublishPart, by: TimestampMs) {
        self.reply.superseded.push(Superseded { part, by });
    }

    /// Later cluster versions refuse a publish that is `late`.
    fn refuse_if(&self, late: bool) -> Result<(), Refusal> {
        let time = self.time;
        let earliest = self.device.after_writes().max(time.next());
        let refusal = Refusal::StaleWrite { time, earliest, event: LaterEvent::PreKeys };
        if late && !self.is_first_version { Err(refusal) } else { Ok(()) }
    }

    /// The time of the pool's latest replacement. Under later cluster versions, one that is no
    /// later than the installation does not count.
    fn replaced(&self, kind: PreKeyKind) -> TimestampMs {
        let counts = |(position, write): &(usize, &PublishKeys)| {
            write.pools.iter().any(|pool| pool.kind == kind && pool.replace)
                && (*position < self.device.first_version_writes || write.time > self.began())
        };
        let replacements = self.device.writes.iter().enumerate().filter(counts);
        replacements.map(|(_, write)| write.time).max().unwrap_or_default()
    }

    fn began(&self) -> TimestampMs {
        self.device.first.1.max(self.device.reinstalled)
    }

    fn is_one_time(&self, key: &ByteString) -> bool {
        self.pooled.contains(key) || self.handed_out.contains(key)
    }

    fn admit_reusable(&mut self, key: &ByteString, part: PublishPart) -> Result<(), Refusal> {
        if self.is_one_time(key) {
            return Err(Refusal::OneTimePreKeyReused { part });
        }
        self.reusable.insert(key.clone());
        Ok(())
    }

    /// The time of the device's latest upload of this `kind` that `matches`, or zero.
    fn latest_upload(&self, kind: PreKeyKind, matches: fn(&PoolUpload) -> bool) -> TimestampMs {
        self.device
            .latest(|write| write.pools.iter().any(|pool| pool.kind == kind && matches(pool)))
    }

    fn rotate_signed_prekey(
        &mut self,
        new: &SignedPreKey,
        wall: TimestampMs,
    ) -> Result<(), Refusal> {
        let part = PublishPart::SignedPreKey;
        let old = self.device.info.signed_prekey.clone();
        let differs = old.as_ref().is_none_or(|old| old.id != new.id || old.key != new.key);

        let by = self.device.latest(|write| write.signed_prekey.is_some());
        self.refuse_if(by >= self.time && old.is_some_and(|old| old != *new))?;
        if by > self.time {
            if differs {
                self.supersede(part, by);
            }
            return Ok(());
        }

        self.admit_reusable(&new.key, part)?;
        if let Some(kem) = &new.kem {
            self.admit_reusable(&kem.key, part)?;
        }

        self.device.info.signed_prekey = Some(new.clone());
        self.device.pool_mut(PreKeyKind::X25519);
        if differs {
            self.device.signed_at = wall;
        }
        Ok(())
    }

    /// Returns whether the last-resort prekey has changed.
    fn rotate_last_resort(&mut self, pool: usize, new: &LastResort) -> Result<bool, Refusal> {
        let part = PublishPart::LastResort { pool };
        let mut info = self.device.info.clone();
        let differs = !info.last_resort.contains(new);
        info.last_resort.retain(|other| other.kind != new.kind);
        info.last_resort.push(new.clone());

        let by = self.latest_upload(new.kind, |other| other.last_resort.is_some());
        let has_other = differs && self.device.last_resort_id(new.kind).is_some();
        self.refuse_if(by >= self.time && has_other)?;
        if by > self.time {
            if differs {
                self.supersede(part, by);
            }
            return Ok(false);
        }

        self.admit_reusable(&new.prekey.key, part)?;
        self.device.info = info;
        Ok(differs)
    }

    /// Applies the `upload` at the position `pool` of its publish.
    fn upload(&mut self, pool: usize, upload: &PoolUpload, limit: u32) -> Result<(), Refusal> {
        let time = self.time;
        let kind = upload.kind;
        let mut new_ids = Vec::new();
        if let Some(new) = &upload.last_resort
            && self.rotate_last_resort(pool, new)?
            && !self.device.is_opaque()
        {
            new_ids.push(new.prekey.id);
        }

        let old = self.device.pool(kind).cloned();
        let has_pool = old.is_some() || upload.prekeys().count() > 0;
        let mut stored = old.unwrap_or(Pool { kind, ..Pool::default() });

        let by = self.replaced(kind).max(stored.overwritten);
        let is_superseded = by > time;
        if is_superseded && (upload.replace || !upload.one_time_prekeys.is_empty()) {
            self.refuse_if(true)?;
            self.supersede(PublishPart::OneTimePreKeys { pool }, by);
        }
        let is_replaced = |added| upload.replace && !is_superseded && added < time;

        let uploaded = if is_superseded { &[][..] } else { &upload.one_time_prekeys };
        let first_uploads = self.device.first_uploads.as_mut();
        let is_first_upload = first_uploads
            .filter(|_| !uploaded.is_empty() && !self.promises_new_keys)
            .is_some_and(|first_uploads| time <= *first_uploads.entry(kind).or_insert(time));
        let mut entering: Vec<OneTimePreKey> = Vec::new();
        let mut resent = Vec::new();
        for (position, prekey) in uploaded.iter().enumerate() {
            let part = PublishPart::OneTimePreKey { pool, position };
            let is_new = !self.is_one_time(&prekey.key) && !self.reusable.contains(&prekey.key);

            // A replacement keeps the waiting keys that it has, at its own place in the pool.
            let mut waiting = stored.keys.iter().filter(|(other, _)| other.key == prekey.key);
            let is_kept = waiting.any(|(_, added)| is_replaced(*added));
            if let Some(by) = self.overwritten_at(&stored, prekey, is_new || is_kept, part)? {
                self.supersede(part, by);
                continue;
            }

            if is_new && is_first_upload {
                self.events.push("a first upload is only remembered");
                self.handed_out.insert(prekey.key.clone());
                self.reply.skipped += 1;
                new_ids.push(prekey.id);
                continue;
            }

            self.reply.added += u32::from(is_new);
            self.reply.skipped += u32::from(!is_new);
            if self.handed_out.contains(&prekey.key) {
                self.events.push("a handed-out key is skipped");
            }

            if is_new || is_kept && entering.iter().all(|other| other.key != prekey.key) {
                self.pooled.insert(prekey.key.clone());
                new_ids.push(prekey.id);
                entering.push(prekey.clone());
            } else {
                resent.push(&prekey.key);
            }
        }

        let is_overwritten = |id| self.device.has_id(kind, id) && new_ids.contains(&id);
        let later = || stored.taken.iter().chain(&stored.keys).filter(|(_, added)| *added >= time);
        self.refuse_if(later().any(|(prekey, _)| is_overwritten(prekey.id)))?;
        let is_spared = |(prekey, _): &(OneTimePreKey, TimestampMs)| {
            let is_same = |other: &OneTimePreKey| other.id == prekey.id && other.key == prekey.key;
            !upload.one_time_prekeys.iter().any(is_same)
        };
        self.refuse_if(upload.replace && later().any(is_spared))?;

        let before = stored.keys.clone();
        let is_dropped = |(prekey, added): &(OneTimePreKey, TimestampMs)| {
            is_replaced(*added) || is_overwritten(prekey.id)
        };
        while let Some(position) = stored.keys.iter().rposition(is_dropped) {
            let (_, added) = stored.keys.swap_remove(position);
            if !is_replaced(added) {
                stored.overwritten = stored.overwritten.max(added.next().min(time));
                self.events.push("an id is overwritten");
            }
        }

        let key_time = if self.is_first_version { time } else { time.max(self.began()) };
        for (_, added) in stored.keys.iter_mut().filter(|(prekey, _)| resent.contains(&&prekey.key))
        {
            *added = key_time.max(*added);
        }

        let count = stored.keys.len() as u32;
        let given = entering.len() as u32;
        if count + given > limit {
            return Err(Refusal::PoolFull { kind: upload.kind, count, given, limit });
        }
        if given > 0 || stored.keys != before {
            self.forget_taken(&mut stored);
        }
        if given > 0 {
            stored.keys.extend(entering.into_iter().map(|prekey| (prekey, key_time)));
            stored.filled = count + given;
            stored.uploads += 1;
            stored.is_rationed = upload.rationed;
        }
        if has_pool {
            *self.device.pool_mut(kind) = stored;
        }
        Ok(())
    }

    /// A publish that changes the `pool` forgets the handed-out keys of much earlier ones.
    fn forget_taken(&mut self, pool: &mut Pool) {
        pool.taken.retain(|_| !self.is_first_version);
        while let Some(&(_, added)) = pool.taken.first()
            && self.time.0 > added.0 + 120_000
        {
            pool.taken.remove(0);
            pool.overwritten = pool.overwritten.max(added.next());
            self.events.push("a handed-out key is forgotten");
        }
    }

    /// The time of a later publish that has given the id of `prekey` to another key, if any.
    fn overwritten_at(
        &self,
        pool: &Pool,
        prekey: &OneTimePreKey,
        may_enter: bool,
        part: PublishPart,
    ) -> Result<Option<TimestampMs>, Refusal> {
        if !self.device.has_id(pool.kind, prekey.id) {
            return Ok(None);
        }

        let mut later =
            pool.keys.iter().filter(|(_, added)| self.is_first_version && *added > self.time);
        let later = later.rfind(|(other, _)| other.id == prekey.id);
        if let Some(&(_, by)) = later.filter(|(other, _)| other.key != prekey.key) {
            return Ok(Some(by));
        }

        let mut last_resort = self.device.info.last_resort.iter();
        let has_id = last_resort.any(|key| key.kind == pool.kind && key.prekey.id == prekey.id)
            && !self.device.is_opaque();
        let by = self.latest_upload(pool.kind, |other| other.last_resort.is_some());
        if !may_enter || !has_id {
            Ok(None)
        } else if self.is_first_version && by > self.time {
            Ok(Some(by))
        } else {
            Err(Refusal::IdOfLastResort { part, id: prekey.id })
        }
    }
}

impl Device {
    /// Whether a key of this `kind` is known to the app by its `id`.
    fn has_id(&self, kind: PreKeyKind, id: OneTimePreKeyId) -> bool {
        if self.is_opaque() { id.0 > 0 } else { !kind.is_key_package() }
    }
}
