//! How the model erases users.

use oncekey_types::IdempotencyKey;

use super::*;

/// What stays of the erased owners of a name.
#[derive(Clone, Debug, Default)]
pub(in super::super) struct Erased {
    pub(in super::super) erasures: Vec<IdempotencyKey>,
    keys: BTreeSet<Vec<u8>>,
    pub(super) prekeys: Vec<ByteString>,
    pub(super) registrations: u32,
    pub(super) resets: u32,
}

impl Model {
    pub(super) fn erase(&mut self, Erase { user: name, idempotency_key, .. }: &Erase) -> Outcome {
        let erased = self.erased.entry(name.clone()).or_default();
        if erased.erasures.contains(idempotency_key) {
            return self.erased_outcome(name);
        }
        erased.erasures.push(idempotency_key.clone());
        if let Some(mut user) = self.users.remove(name) {
            erased.keys.extend(user.lists.last().map(|list| list.signed.account_key.0.clone()));
            erased.keys.append(&mut user.identities);
            let size = self.bounds.used_keys as usize;
            let stored = user.uploaded.len().div_ceil(size).saturating_sub(8) * size;
            erased.prekeys.extend(user.uploaded.drain(stored..).map(|(.., key)| key));
            user.delete_lists();
            erased.registrations = user.registrations;
            erased.resets = user.resets;
        }
        self.deficits.retain(|(user, _), _| user != name);
        self.answers
            .iter_mut()
            .for_each(|answer| answer.is_of_erased |= answer.fetch.user == *name);
        self.erased_outcome(name)
    }

    fn erased_outcome(&self, name: &UserId) -> Outcome {
        let first_of_epoch = u32::try_from(self.epoch.0 / 1000).unwrap();
        let mut next = first_of_epoch.max(self.new_user(name).registrations + 1);
        if let Some(owner) = self.users.get(name) {
            let oldest = owner.devices.values().map(|device| device.registration().0).min();
            next = next.min(oldest.unwrap_or(owner.registrations));
        }
        Outcome::Erased { next_registration: RegistrationId(next) }
    }

    /// A user without devices, who may be the next owner of an erased name.
    pub(super) fn new_user(&self, name: &UserId) -> User {
        let Erased { registrations, resets, prekeys, .. } =
            self.erased.get(name).cloned().unwrap_or_default();
        User { registrations, resets, erased_prekeys: prekeys, ..User::default() }
    }

    pub(super) fn check_not_erased(&self, name: &UserId, key: &ByteString) -> Result<(), Refusal> {
        let is_erased = self.erased.get(name).is_some_and(|erased| erased.keys.contains(&key.0));
        if is_erased { Err(Refusal::KeyOfErasedUser) } else { Ok(()) }
    }
}
