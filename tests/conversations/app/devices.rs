//! A user's own devices and their folders.

use std::sync::Arc;

use oncekey_client::{Error, Messenger, PairingCode, TrustEventKind};
use oncekey_types::PreKeyKind;
use rand::RngExt as _;

use crate::{
    calls::{BACKUP_SECRET, keys_of, secret},
    clock::SECOND,
    ledger::{Cause, Id, User},
    world::{Owner, Saved, USERS, World, folder},
};

impl World {
    /// The first device of a user that has this owner. It is installed and registered when it is
    /// first needed.
    pub(crate) async fn account(&mut self, user: User, owner: Owner) -> Id {
        let existing = self.select(|install| install.user == user && install.owner == owner).pop();
        let id = match existing {
            Some(id) => id,
            None => self.install(user, 1, owner).await,
        };
        self.insist(id, "syncs", async |messenger| messenger.sync().await).await;
        self.note_account_key(id).await;
        id
    }

    async fn note_account_key(&mut self, id: Id) {
        let keys = keys_of(&self.messenger(id)).await;
        self.ledger.account_keys.push(*keys.account().unwrap().public());
        self.installs[id].keys = keys;
        self.installs[id].primary = id;
    }

    pub(crate) async fn pairing_code(&self, id: Id) -> PairingCode {
        self.messenger(id).pairing_code().await.unwrap()
    }

    pub(crate) async fn add_device(&mut self, primary: Id, code: &PairingCode) -> Option<()> {
        self.insist(primary, "adds a device", async |messenger| messenger.add_device(code).await)
            .await
    }

    /// Installs a device and puts it on the list, in place of an earlier one with its number.
    pub(crate) async fn pair(&mut self, primary: Id, device: u32) -> Option<Id> {
        let new = self.install(self.user(primary), device, Owner::User).await;
        self.installs[new].primary = primary;
        // The new device waits for the contacts, so it makes no identified lookup of anyone whose
        // code was scanned.
        self.installs[new].memory.anonymous = self.installs[primary].memory.anonymous.clone();
        let code = self.pairing_code(new).await;
        if self.add_device(primary, &code).await.is_none() {
            self.violation(primary, "cannot add a device");
            self.installs[new].removed = Some(self.now());
            return None;
        }
        for old in self.select(|install| install.address == self.installs[new].address) {
            if old != new {
                self.note_removal(primary, old);
            }
        }
        Some(new)
    }

    /// Does what the guide says after a theft.
    pub(crate) async fn remove(&mut self, primary: Id, id: Id) {
        let device = self.installs[id].address.device().0;
        let what = format!("removes {}", self.name(id));
        let was_listed = self.installs[id].removed.is_none();
        let posted_before = self.ledger.envelopes.len();
        let removed = self.insist(primary, &what, async |messenger| {
            match messenger.remove_device(device).await {
                // The call is repeated after a crash, and had done its work.
                Err(Error::NoSuchDevice) => Ok(()),
                removed => removed,
            }
        });
        if removed.await.is_none() {
            return self.violation(primary, "cannot remove a device");
        }
        self.note_removal(primary, id);
        if was_listed {
            self.expect_notices_to_blocked(primary, posted_before).await;
        }
        if self.installs[id].is_compromised() {
            self.rotate_access_key(primary).await;
        }
    }

    /// The blocked users to whom `id` has written must be told of a removal, in an envelope after
    /// the first `posted_before`.
    async fn expect_notices_to_blocked(&mut self, id: Id, posted_before: usize) {
        let written_to = self.installs[id].memory.sessions.iter().map(|other| self.user(*other));
        let blocked = Vec::from_iter(written_to.filter(|peer| self.is_blocking(id, peer)));
        if blocked.is_empty() {
            return;
        }

        let faults = std::mem::take(&mut self.faults);
        self.sync(id).await;
        while self.post(id).await > Some(0) {}
        self.faults = faults;

        for peer in blocked {
            let mut posted = self.ledger.envelopes[posted_before..].iter();
            if !posted.any(|posted| posted.from == id && self.user(posted.to) == peer) {
                self.violation(id, &format!("hides a removal from a blocked user: {peer}"));
            }
        }
    }

    /// Installs a device that is not paired, and is about to reset the account key.
    pub(crate) async fn replacement_device(&mut self, user: User) -> Id {
        let device = 10 * u32::try_from(self.installs.len()).unwrap();
        self.install(user, device, Owner::User).await
    }

    /// Makes `new` its user's only device, with a new account key. The others must be warned while
    /// they can object.
    pub(crate) async fn reset_account_key(&mut self, new: Id) {
        let mut old = self
            .select(|install| install.user == self.user(new) && install.owner != Owner::Impostor);
        old.retain(|id| *id != new);
        let primary = self.installs[self.devices_of(self.user(new))[0]].primary;
        if primary != new {
            // It may never get the codes that the other devices have scanned, and what it has from
            // them ends.
            self.installs[new].memory.anonymous.clear();
        }
        // An older backup lacks the new key.
        self.installs[new].saved = None;
        self.ledger.causes.insert((self.user(new), Cause::NewAccountKey));
        let reset = async |messenger: &Messenger| messenger.reset_account_key().await;
        let mut outcome = self.insist(new, "resets the account key", reset).await;
        if let Some(Some(until)) = outcome {
            if primary != new {
                self.expect_warning_of_reset(primary).await;
            }
            self.pass(until.since(self.now()) + SECOND).await;
            outcome = self.insist(new, "resets the account key", reset).await;
        }
        if outcome != Some(None) {
            self.violation(new, "cannot reset the account key");
        }
        self.note_account_key(new).await;
        self.ledger.reset_since_backup.insert(self.user(new));
        old.into_iter().for_each(|id| self.note_removal(new, id));
        self.sync(new).await;
        if self.installs[primary].is_compromised() {
            self.rotate_access_key(new).await;
        }
    }

    async fn expect_warning_of_reset(&mut self, id: Id) {
        let faults = std::mem::take(&mut self.faults);
        self.insist(id, "syncs", async |messenger| messenger.sync().await).await;
        self.faults = faults;
        let events = self.show_events(id).await;
        if !events.iter().any(|event| matches!(event.kind, TrustEventKind::AccountKeyReset { .. }))
        {
            self.violation(id, "is not warned of a reset of its account key");
        }
    }

    pub(crate) async fn change_secret(&mut self, id: Id) {
        let new = self.rng.random();
        self.messenger(id).change_secret(secret(&new)).await.unwrap();
        self.installs[id].secret = new;
        self.restart(id).await;
    }

    /// Makes both a backup and a copy of the folder.
    pub(crate) async fn save(&mut self, id: Id) {
        println!("  {} is saved", self.name(id));
        let backup = self.messenger(id).backup(secret(&BACKUP_SECRET)).await.unwrap();
        let install = &mut self.installs[id];
        let copy = folder();
        for file in std::fs::read_dir(&install.folder).unwrap().map(Result::unwrap) {
            std::fs::copy(file.path(), copy.path().join(file.file_name())).unwrap();
        }
        install.saved = Some(Saved {
            folder: copy,
            secret: install.secret,
            backup,
            memory: install.memory.clone(),
        });
    }

    /// Goes back to the backup or to the copy.
    pub(crate) async fn restore(&mut self, id: Id, saved: Saved) {
        // What only the inbox of the newer folder has would be lost with it.
        while self.read(id).await.is_none() {}
        if !self.chance(0.3) {
            return self.restore_backup(id, saved).await;
        }

        println!("  the folder of #{id} is replaced by its copy");
        self.note_restore(id, saved.memory);
        let install = &mut self.installs[id];
        install.messenger = None;
        install.secret = saved.secret;
        install.folder = saved.folder;
        self.ledger.causes.insert((install.user, Cause::OldFolder(id)));
        self.restart(id).await;
    }

    pub(crate) async fn restore_backup(&mut self, id: Id, saved: Saved) {
        println!("  #{id} is restored from its backup");
        // A sender may have begun a session with this prekey, and not have posted anything yet.
        let bundle =
            self.servers.bundle(&self.installs[id].address, &[PreKeyKind::MlKem1024]).await;
        let signed_prekey = bundle.and_then(|bundle| bundle.signed_prekey);
        self.ledger.discarded_prekeys.extend(signed_prekey.map(|prekey| (id, prekey.id.0)));

        self.note_restore(id, saved.memory);
        let config = self.config(self.installs[id].preset, &self.installs[id].skew);
        let install = &mut self.installs[id];
        install.messenger = None;
        install.secret = saved.secret;
        install.folder = folder();
        install.memory.written.clear();
        install.memory.acknowledged.clear();

        let backup = (saved.backup, secret(&BACKUP_SECRET));
        let nodes = install.link.transport();
        let restored =
            Messenger::restore(&install.folder, secret(&install.secret), nodes, backup, config);
        install.messenger = Some(Arc::new(Box::pin(restored).await.unwrap()));
        self.sync(id).await;
    }

    /// Logs out, and carries the last envelopes. Returns `None` if the device cannot log out.
    pub(crate) async fn log_out(&mut self, id: Id) -> Option<()> {
        self.turn(id).await;
        if self.insist(id, "logs out", async |messenger| messenger.log_out().await).await.is_none()
        {
            self.violation(id, "cannot log out");
            return None;
        }

        let messenger = self.messenger(id);
        for envelope in messenger.outbox().await.unwrap() {
            let posted = self.check_envelope(id, &envelope);
            // The application may stop first, and these envelopes are only in memory.
            if !self.chance(self.faults.interruptions) {
                self.carry(posted);
            }
        }
        let is_ended = matches!(Box::pin(messenger.sync()).await, Err(Error::LoggedOut));
        if !is_ended || USERS.into_iter().any(|user| self.has_on_disk(id, user)) {
            self.violation(id, "keeps its key store after a logout");
        }

        self.installs[id].logged_out = Some(self.now());
        for written in self.ledger.messages.values_mut() {
            written.deliveries.entry(id).and_modify(|delivery| delivery.has_met_logout = true);
        }
        Some(())
    }

    /// Random bytes can spell a short name, so this looks only for the long ones.
    pub(crate) fn has_on_disk(&self, id: Id, name: User) -> bool {
        let mut files = std::fs::read_dir(&self.installs[id].folder).unwrap().map(Result::unwrap);
        name.len() >= 5
            && files.any(|file| {
                String::from_utf8_lossy(&std::fs::read(file.path()).unwrap()).contains(name)
            })
    }
}
