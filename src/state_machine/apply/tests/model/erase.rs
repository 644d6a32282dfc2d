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
    pub(super) fn erase(&mut self, Erase { user: name, idempotency_key }: &Erase) -> Outcome {
        let erased = self.erased.entry(name.clone()).or_default();
        if erased.erasures.contains(idempotency_key) {
            return Outcome::Erased;
        }
        erased.erasures.push(idempotency_key.clone());
        if let Some(mut user) = self.users.remove(name) {
            erased.keys.extend(user.lists.last().map(|list| list.signed.account_key.0.clone()));
            erased.keys.append(&mut user.identities);
            let size = self.bounds.used_keys as usize;
            let stored = user.uploaded.len().div_ceil(size).saturating_sub(8) * size;
            erased.prekeys.extend(user.uploaded.drain(stored..).map(|(.., key)| key));
            user.delete_lists();
            (erased.registrations, erased.resets) = (user.registrations, user.resets);
        }
        self.deficits.retain(|(user, _), _| user != name);
        self.answers.iter_mut().for_each(|it| it.is_of_erased |= it.fetch.user == *name);
        Outcome::Erased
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
